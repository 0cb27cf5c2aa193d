//! Serves the clients of an application's state machine.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::time::Duration;
use smalti_base::{mutant, value};
use smalti_consensus::application::VersionLimit;
use smalti_consensus::ids::Version;

use crate::groups::member::feature::Feature;
use crate::groups::member::local::LocalMember;
use crate::groups::member::machine_query::MachineQuery;
use crate::groups::member::query::{self, Consistency};
use crate::groups::member::service::{ClientService, ReadContext, ServiceError, ServiceResult};
use crate::groups::member::wait::changed_since;
use crate::groups::state::adapter::Adapter;
use crate::groups::state::codec::{CommandCodec, CommandRefusal};
use crate::groups::state::machine::StateMachine;
use crate::runtime::BoxFuture;

const DECODER_PANICKED: &str = "decoding the command has panicked";

/// The encoded query of a client.
pub(super) enum EncodedQuery {
    /// A query of the application, which may have another version and further fields.
    Typed(Bytes),
    /// A query of an operator, in which an unknown field is a mistake.
    Handwritten(Bytes),
}

/// Decodes a query of `M`, runs it, and encodes its result.
pub(super) type QueryHandler<M> = fn(&M, &EncodedQuery) -> Result<Bytes, String>;

/// The [`QueryHandler`] of a state machine whose queries are serializable.
pub(super) fn answer<M: StateMachine<Query: DeserializeOwned, QueryResult: Serialize>>(
    machine: &M,
    query: &EncodedQuery,
) -> Result<Bytes, String> {
    let query = match query {
        EncodedQuery::Typed(bytes) => value::decode(bytes),
        EncodedQuery::Handwritten(bytes) => value::decode_strict(bytes),
    };
    let query = query.map_err(|error| error.to_string())?;
    let mut out = BytesMut::new();
    value::encode(&machine.query(query), &mut out).map_err(|error| error.to_string())?;
    Ok(out.freeze())
}

/// Returns a handwritten command in the encoding of [`Group::execute`](super::group::Group).
///
/// Only the state machine knows which version the command requires. With a lower one, the command
/// would stop the older members.
fn encode_command<M: StateMachine>(command: &[u8]) -> Result<Bytes, String> {
    let command = value::decode_handwritten(command).map_err(|error| error.to_string())?;
    let mut out = BytesMut::new();
    Adapter::<M>::encode(&command, &mut out).map_err(|error| error.to_string())?;
    Ok(out.freeze())
}

/// The service of an application's state machine.
pub(super) struct MachineService<M>(pub(super) Option<QueryHandler<M>>);

impl<M: StateMachine> MachineService<M> {
    /// Runs `query` once. If `after` is set, the query first waits for another version.
    async fn query(
        &self,
        query: EncodedQuery,
        after: Option<Version>,
        read: &mut ReadContext<'_>,
    ) -> ServiceResult {
        let unsupported = || "the member has not called `GroupBuilder::serve_queries`".to_owned();
        let answer = self.0.ok_or_else(unsupported)?;
        // A panic would stop this member, and the client would repeat its query at each other one.
        // A query cannot change the state, so the member can continue.
        let query = query::erase(move |it: &Adapter<M>| {
            let answered = catch_unwind(AssertUnwindSafe(|| answer(&it.machine, &query)));
            answered.unwrap_or_else(|_| Err("the query has panicked on the gateway".to_owned()))
        });
        // Liveness: a client has few turns, so waits that held them would block its other reads.
        let waits_in_turn = mutant!(WaiterHoldsTurn);
        if waits_in_turn {
            read.turn().await;
        }
        if let Some(seen) = after {
            let changed = changed_since(&read.inbox.queue, seen);
            changed.await.map_err(|_| ServiceError::Unavailable)?;
        }
        if !waits_in_turn {
            read.turn().await;
        }
        let queried = read.inbox.query(Consistency::Weak, Duration::ZERO, query);
        let queried = queried.await.map_err(|_| ServiceError::Unavailable)?;
        let result = queried.result?;
        read.send(|| result).await?;
        Ok(queried.version)
    }
}

impl<M: StateMachine> Feature for MachineService<M> {
    fn service(self: Arc<Self>, _member: &LocalMember) -> Option<Arc<dyn ClientService>> {
        Some(self)
    }
}

impl<M: StateMachine> ClientService for MachineService<M> {
    fn check(&self, command: &[u8], versions: VersionLimit) -> Result<(), CommandRefusal> {
        let checked = catch_unwind(AssertUnwindSafe(|| Adapter::<M>::check(command, versions)));
        checked.unwrap_or_else(|_| Err(CommandRefusal::Invalid(DECODER_PANICKED.to_owned())))
    }

    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult> {
        Box::pin(async move {
            let (query, after) = match MachineQuery::decode(query)? {
                None => (EncodedQuery::Typed(Bytes::copy_from_slice(query)), None),
                Some(MachineQuery::After(seen, query)) => (EncodedQuery::Typed(query), Some(seen)),
                Some(MachineQuery::Strict(query)) => (EncodedQuery::Handwritten(query), None),
                Some(MachineQuery::Encode(command)) => {
                    let encoded = catch_unwind(AssertUnwindSafe(|| encode_command::<M>(&command)));
                    let encoded = encoded.unwrap_or_else(|_| Err(DECODER_PANICKED.to_owned()))?;
                    return read.send(|| encoded).await.map(|()| None);
                }
            };
            self.query(query, after, read).await
        })
    }
}
