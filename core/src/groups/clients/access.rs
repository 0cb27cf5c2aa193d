//! Commands and reads that work the same on a member and on a client.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::wire::{self, WireVersion};
use smalti_consensus::application::ReplicatedState;

use super::handle::{Gateway, GatewayHold, WatchSlot};
use crate::groups::member::inbox::MemberInbox;
use crate::groups::member::query;
use crate::groups::member::service::ReadOutput;
use crate::groups::{
    ClientService, CommandSender, Consistency, Group, Groups, Queried, QueryError, ReadAnswer,
    ReadContext, ReadMode, ServiceError,
};
use crate::runtime::BoxFuture;

/// A node's use of a group, either as a member or as a client. It counts as a handle.
#[derive(Clone)]
pub(crate) struct GroupAccess {
    pub(crate) commands: CommandSender,
    pub(crate) groups: Groups,
    reads: ReadPath,
}

#[derive(Clone)]
enum ReadPath {
    Member(MemberInbox, Arc<dyn ClientService>),
    Client(Gateway),
}

impl GroupAccess {
    /// Returns the access of a member, whose reads use `service`.
    pub(crate) fn member(group: &Group, service: Arc<dyn ClientService>) -> Self {
        Self {
            commands: group.commands(),
            groups: group.groups().clone(),
            reads: ReadPath::Member(group.opened.inbox.clone(), service),
        }
    }

    pub(crate) fn client(gateway: &Gateway) -> Self {
        Self {
            commands: gateway.commands(),
            groups: gateway.groups().clone(),
            reads: ReadPath::Client(gateway.clone()),
        }
    }

    /// Returns whether this node is a client of an in-memory group.
    pub(crate) fn is_client_of_in_memory_group(&self) -> bool {
        matches!(&self.reads, ReadPath::Client(gateway) if gateway.is_in_memory())
    }

    /// Requires a fast failover until the result is dropped. A member has no gateway.
    pub(crate) fn hold_gateway(&self) -> Option<GatewayHold> {
        match &self.reads {
            ReadPath::Client(gateway) => Some(GatewayHold::new(gateway)),
            ReadPath::Member(..) => None,
        }
    }

    /// Reserves the slots for a watch of a client, whose encoded keys have `len` bytes.
    pub(crate) fn watch_slot(&self, len: usize) -> Result<WatchSlot, QueryError> {
        match &self.reads {
            ReadPath::Client(gateway) => gateway.watch_slot(len),
            ReadPath::Member(..) => unreachable!("a member watches its own replica"),
        }
    }

    /// Calls `read` with the state of a member, as a linearizable read. Cancel safe.
    pub(crate) async fn read_state<S: ReplicatedState, R: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<Queried<R>, QueryError> {
        let ReadPath::Member(inbox, _) = &self.reads else {
            unreachable!("a client has no state");
        };
        let timeout = self.commands.command_timeout;
        inbox
            .query(Consistency::Strong, timeout, query::erase(read))
            .await
    }

    /// Runs a query of the group's [`ClientService`]. Cancel safe.
    pub(crate) fn read(
        &self,
        mode: ReadMode,
        query: &impl Serialize,
    ) -> BoxFuture<'static, Result<ReadAnswer, QueryError>> {
        self.read_since(WireVersion::V17, mode, query)
    }

    /// Like [`read`](Self::read), for a query that gateways serve since the wire version `since`.
    pub(crate) fn read_since(
        &self,
        since: WireVersion,
        mode: ReadMode,
        query: &impl Serialize,
    ) -> BoxFuture<'static, Result<ReadAnswer, QueryError>> {
        let query = wire::encode(query).expect("numbers and byte strings can always be encoded");
        let access = self.clone();
        Box::pin(async move {
            let (inbox, service) = match &access.reads {
                ReadPath::Member(inbox, service) => (inbox, service),
                ReadPath::Client(gateway) if since > WireVersion::V17 => {
                    return gateway.read_since(since, mode, query.into()).await;
                }
                ReadPath::Client(gateway) => return gateway.read(mode, query.into()).await,
            };

            if mode == ReadMode::Strong {
                inbox.catch_up(access.commands.command_timeout).await?;
            }
            let output = ReadOutput::Local(Vec::new());
            let mut context = ReadContext {
                inbox,
                may_write: true,
                output,
            };
            match (service.read(&query, &mut context).await, context.output) {
                (Ok(version), ReadOutput::Local(parts)) => Ok(ReadAnswer { version, parts }),
                (Err(ServiceError::Invalid(reason)), _) => Err(QueryError::Invalid(reason)),
                _ => Err(QueryError::Stopped(inbox.queue.stop_reason())),
            }
        })
    }
}

/// Decodes the parts of a result.
pub(crate) fn decode_parts<T: DeserializeOwned>(answer: ReadAnswer) -> Result<Vec<T>, QueryError> {
    let parts = answer.parts.into_iter().map(|part| wire::decode(&part));
    let parts = parts.collect::<Result<_, _>>();
    parts.map_err(|error| QueryError::Invalid(format!("the result is malformed: {error}")))
}
