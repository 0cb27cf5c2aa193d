//! Answers the queries of clients, and checks their commands.

use std::sync::{Arc, Weak};

use smalti_base::{mutant, wire};
use smalti_collections::remote::{
    CollectionQuery, CollectionReply, ElementTypes, RowQuery, first_elements, next_rows,
    next_selected,
};
use smalti_consensus::application::VersionLimit;
use smalti_consensus::clients::FRAGMENT_LEN;
use smalti_consensus::ids::Version;

use super::gateway_watches::{GatewayWatches, encode_reply};
use super::replica::ReplicaShared;
use crate::groups::{
    ClientService, ClientWatches, CommandRefusal, Condition, GroupStorage, ReadAnswer, ReadContext,
    ServiceError, ServiceResult,
};
use crate::runtime::BoxFuture;

/// The service of a collection's member. It does not keep the collection open.
pub(super) struct CollectionService {
    types: Arc<ElementTypes>,
    storage: GroupStorage,
    shared: Weak<ReplicaShared>,
}

impl ClientService for CollectionService {
    /// Members store the bytes of a value as they are, so a gateway loses nothing.
    fn check(&self, command: &[u8], _: VersionLimit) -> Result<(), CommandRefusal> {
        self.types.check(command).map_err(CommandRefusal::Invalid)?;
        // Safety: an in-memory group can restart empty while a client is still running, and would
        // then grant that client's lease to a second holder.
        if !self.storage.is_durable()
            && self.types.may_hold_leases(command)
            && !mutant!(ClientAcquiresInMemory)
        {
            let reason = "a client can acquire only durable leases";
            return Err(CommandRefusal::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    fn read_now(&self, query: &[u8]) -> Result<Option<ReadAnswer>, ServiceError> {
        let answer = self.short_answer(&wire::decode(query)?)?;
        let answer = answer
            .filter(|(reply, _)| wire::encoded_len(reply).is_ok_and(|len| len <= FRAGMENT_LEN));
        Ok(answer.map(|(reply, version)| ReadAnswer {
            version,
            parts: vec![encode_reply(&reply)],
        }))
    }

    fn watches(&self) -> Option<Box<dyn ClientWatches>> {
        let shared = self.shared.upgrade()?;
        Some(Box::new(GatewayWatches::open(self.types.clone(), shared)))
    }

    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult> {
        Box::pin(async move { self.answer(wire::decode(query)?, read).await })
    }
}

impl CollectionService {
    pub(super) fn new(
        types: Arc<ElementTypes>,
        storage: GroupStorage,
        shared: &Arc<ReplicaShared>,
    ) -> Self {
        Self {
            types,
            storage,
            shared: Arc::downgrade(shared),
        }
    }

    fn shared(&self) -> Result<Arc<ReplicaShared>, ServiceError> {
        self.shared.upgrade().ok_or(ServiceError::Unavailable)
    }

    /// Answers a query, unless it must wait or its result has several parts.
    fn short_answer(
        &self,
        query: &CollectionQuery,
    ) -> Result<Option<(CollectionReply, Option<Version>)>, ServiceError> {
        let (contents, version) = self.shared()?.snapshot.current();
        let reply = self.types.short_answer(&contents, query)?;
        Ok(reply.map(|reply| (reply, version)))
    }

    async fn answer(&self, query: CollectionQuery, read: &mut ReadContext<'_>) -> ServiceResult {
        match query {
            CollectionQuery::Rows(RowQuery {
                keys,
                limit,
                with_values,
            }) => {
                read.turn().await;
                let (contents, version) = self.shared()?.snapshot.current();
                let keys = self.types.keys(&keys)?;
                let mut changes = first_elements(&contents, keys, limit).peekable();
                while changes.peek().is_some() {
                    read.send(|| next_rows(&mut changes, with_values)).await?;
                }
                Ok(version)
            }
            CollectionQuery::Select(selectors) => {
                read.turn().await;
                let (contents, version) = self.shared()?.snapshot.current();
                let mut rows = self.types.select(&contents, &selectors)?.peekable();
                while rows.peek().is_some() {
                    read.send(|| next_selected(&mut rows)).await?;
                }
                Ok(version)
            }
            CollectionQuery::ReleaseBlocker(release) => {
                let blocker = read.inbox.release_blocker(release).await;
                let blocker = blocker.map_err(|_| ServiceError::Unavailable)?;
                read.send(|| CollectionReply::ReleaseBlocker(blocker))
                    .await?;
                Ok(None)
            }
            CollectionQuery::Count(_) | CollectionQuery::Key(_) | CollectionQuery::Grants(..) => {
                self.wait_for_answer(&query, read).await
            }
        }
    }

    /// Answers a query with a short result, as soon as it has one.
    async fn wait_for_answer(
        &self,
        query: &CollectionQuery,
        read: &mut ReadContext<'_>,
    ) -> ServiceResult {
        loop {
            // The applied index of the status does not advance while a value is undecodable.
            let updated = Condition::counted(
                self.shared()?.snapshot.published(),
                &read.inbox.queue.status,
            );
            if let Some((reply, version)) = self.short_answer(query)? {
                return read.send(|| reply).await.map(|()| version);
            }
            read.check_may_wait()?;
            updated.await.map_err(|_| ServiceError::Unavailable)?;
        }
    }
}
