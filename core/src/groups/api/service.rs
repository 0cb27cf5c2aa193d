//! The checks and the reads that a gateway performs for its clients.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::{value, wire};
use smalti_consensus::clients::{GatewayMessage, MESSAGE_LEN_MAX, ReadAnswer, WindowGrowth};
use smalti_consensus::{Version, VersionLimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::commands::CommandQueue;
use super::registry::Groups;
use crate::groups::state::adapter::Adapter;
use crate::groups::state::machine::StateMachine;
use crate::groups::worker::query::{self, Consistency};
use crate::runtime::BoxFuture;

/// The maximum size of one part of a result in bytes, which leaves room for its header.
const PART_LEN_MAX: usize = MESSAGE_LEN_MAX - 64;

/// The number of messages that the reads of one client can queue.
const QUEUED_RESULTS_MAX: usize = 64;

/// The size in bytes above which a part is large. Only one large part is queued at a time.
const SMALL_PART_LEN_MAX: usize = 4 << 10;

/// The number of reads of one client that can hold a view or a large result at the same time.
const LONG_READS_MAX: usize = 4;

/// The version that a read has seen, if it matters for later reads.
pub(crate) type ServiceResult = Result<Option<Version>, ServiceError>;

/// The part of a gateway that depends on the kind of its group.
pub(crate) trait ClientService: Send + Sync + 'static {
    /// Checks that the members, which have these `versions`, can decode `command`.
    fn check(&self, command: &[u8], versions: VersionLimit) -> Result<(), CommandRefusal>;

    /// Answers `query` if its result is short and available. Otherwise, [`read`](Self::read) must.
    fn read_now(&self, _query: &[u8]) -> Result<Option<ReadAnswer>, ServiceError> {
        Ok(None)
    }

    /// Returns whether large results may fill the path to a client.
    fn window_growth(&self) -> WindowGrowth {
        WindowGrowth::Adaptive
    }

    /// Returns the watches for one stream, or `None` if the group has none.
    fn watches(&self) -> Option<Box<dyn ClientWatches>> {
        None
    }

    /// Answers `query` from the local replica.
    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult>;
}

/// The reason why a gateway does not forward a command.
pub(crate) enum CommandRefusal {
    /// No member can decode the command.
    Invalid(String),
    /// This member would ignore a part of the command, and an older one may not.
    Lossy,
}

/// The watches of one client. Each of them ends with its first answer.
pub(crate) trait ClientWatches: Send {
    fn add(&mut self, id: u64, keys: &[u8], since: Option<Version>) -> Result<(), ServiceError>;

    /// See [`ClientMessage::Target`](smalti_consensus::clients::ClientMessage::Target).
    fn set_target(&mut self, id: u64, target: Version);

    fn remove(&mut self, id: u64);

    /// Makes [`poll`](Self::poll) report the progress once all watches are idle.
    fn request_progress(&mut self);

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<WatchEvent>;
}

/// An event of [`ClientWatches`].
pub(crate) enum WatchEvent {
    /// The next changes of a watch, or no version if it has lagged.
    Answer(u64, ReadAnswer),
    /// A watch has reached its target without a change, and continues after this version.
    Reached(u64, Version),
    /// No watch has a change up to this version.
    Progress(Version),
}

/// The reason why a member does not answer a query.
pub(crate) enum ServiceError {
    /// No member would answer the query.
    Invalid(String),
    /// The member has stopped.
    Unavailable,
}

impl From<String> for ServiceError {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

impl From<wire::WireDecodeError> for ServiceError {
    fn from(error: wire::WireDecodeError) -> Self {
        Self::Invalid(format!("the query is malformed: {error}"))
    }
}

/// The destination of the parts of a result.
pub(in crate::groups) enum ReadOutput {
    /// A handle of the member has made the read.
    Local(Vec<Bytes>),
    /// The id of a client's read, and the queue of its stream.
    Remote(u64, ResultSender),
}

/// A message of a read. A large part holds the permit to encode, until the stream takes the part.
pub(in crate::groups) type QueuedResult = (GatewayMessage, Option<OwnedSemaphorePermit>);

/// The queue from the reads of one client to its stream, in which small results form batches.
#[derive(Clone)]
pub(in crate::groups) struct ResultSender {
    pub(in crate::groups) messages: mpsc::Sender<QueuedResult>,
    /// The single permit to encode a part.
    encoding: Arc<Semaphore>,
    long_reads: Arc<Semaphore>,
}

impl ResultSender {
    pub(in crate::groups) fn channel() -> (Self, mpsc::Receiver<QueuedResult>) {
        let (messages, receiver) = mpsc::channel(QUEUED_RESULTS_MAX);
        let encoding = Arc::new(Semaphore::new(1));
        let long_reads = Arc::new(Semaphore::new(LONG_READS_MAX));
        (
            Self {
                messages,
                encoding,
                long_reads,
            },
            receiver,
        )
    }
}

/// A read that a member is answering.
pub(crate) struct ReadContext<'a> {
    pub(crate) groups: &'a Groups,
    pub(crate) queue: &'a CommandQueue,
    /// Whether the reader has write access.
    pub(crate) may_write: bool,
    pub(in crate::groups) output: ReadOutput,
}

impl ReadContext<'_> {
    /// Checks that the read may wait for a grant or for messages.
    ///
    /// Such a read is evaluated again after each write. Only a writer can hold a lease or claim a
    /// message, so a reader must not cause that work.
    pub(crate) fn check_may_wait(&self) -> Result<(), ServiceError> {
        let refusal = || ServiceError::Invalid("the query requires the write key".to_owned());
        self.may_write.then_some(()).ok_or_else(refusal)
    }

    /// Waits until the read may take a view or produce a large result, which it may retain until it
    /// drops the permit. A slow client could otherwise retain one version for each of its reads.
    pub(crate) async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        match &self.output {
            ReadOutput::Local(_) => None,
            ReadOutput::Remote(_, results) => results.long_reads.clone().acquire_owned().await.ok(),
        }
    }

    /// Sends the next part. `part` is called only once the stream's queue has room, so that the
    /// waiting reads of a slow client hold no encoded results.
    pub(crate) async fn send<T: Serialize>(
        &mut self,
        part: impl FnOnce() -> T,
    ) -> Result<(), ServiceError> {
        let encode = || {
            wire::encode(&part())
                .map(Bytes::from)
                .map_err(|it| it.to_string())
        };
        match &mut self.output {
            ReadOutput::Local(parts) => parts.push(encode()?),
            ReadOutput::Remote(id, results) => {
                let slot = results.messages.reserve().await;
                let slot = slot.map_err(|_| ServiceError::Unavailable)?;
                let permit = results.encoding.clone().acquire_owned().await.ok();
                let part = encode()?;
                if part.len() > PART_LEN_MAX {
                    return Err(
                        format!("the result exceeds the maximum of {PART_LEN_MAX} bytes").into(),
                    );
                }
                let permit = permit.filter(|_| part.len() > SMALL_PART_LEN_MAX);
                slot.send((GatewayMessage::Part(*id, part), permit));
            }
        }
        Ok(())
    }
}

/// Decodes a query of `M`, runs it, and encodes its result.
pub(super) type QueryHandler<M> = fn(&M, &[u8]) -> Result<Bytes, String>;

/// The [`QueryHandler`] of a state machine whose queries are serializable.
pub(super) fn answer<M: StateMachine<Query: DeserializeOwned, QueryResult: Serialize>>(
    machine: &M,
    query: &[u8],
) -> Result<Bytes, String> {
    let query = value::decode(query).map_err(|error| error.to_string())?;
    let mut out = BytesMut::new();
    value::encode(&machine.query(query), &mut out).map_err(|error| error.to_string())?;
    Ok(out.freeze())
}

/// The service of an application's state machine.
pub(super) struct MachineService<M>(pub(super) Option<QueryHandler<M>>);

impl<M: StateMachine> ClientService for MachineService<M> {
    fn check(&self, command: &[u8], versions: VersionLimit) -> Result<(), CommandRefusal> {
        let checked = catch_unwind(AssertUnwindSafe(|| Adapter::<M>::check(command, versions)));
        let panicked = || CommandRefusal::Invalid("decoding the command has panicked".to_owned());
        checked.unwrap_or_else(|_| Err(panicked()))
    }

    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult> {
        Box::pin(async move {
            let unsupported =
                || "the member has not called `GroupBuilder::serve_queries`".to_owned();
            let answer = self.0.ok_or_else(unsupported)?;
            let query = query.to_vec();
            // A panic would stop this member, and the client would repeat its query at each other
            // one. A query cannot change the state, so the member can continue.
            let query = query::erase(move |it: &Adapter<M>| {
                let answered = catch_unwind(AssertUnwindSafe(|| answer(&it.machine, &query)));
                answered.unwrap_or_else(|_| Err("the query has panicked on the gateway".to_owned()))
            });
            let _turn = read.turn().await;
            let queried = read.queue.query(Consistency::Weak, query).await;
            let queried = queried.map_err(|_| ServiceError::Unavailable)?;
            let result = queried.result?;
            read.send(|| result).await?;
            Ok(queried.version)
        })
    }
}
