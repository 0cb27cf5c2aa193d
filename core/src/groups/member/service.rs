//! The checks and the reads that a gateway performs for its clients.

use std::task::{Context, Poll};

use bytes::Bytes;
use serde::Serialize;
use smalti_base::wire;
use smalti_consensus::application::VersionLimit;
use smalti_consensus::clients::{MESSAGE_LEN_MAX, ReadAnswer};
use smalti_consensus::ids::Version;

use super::inbox::MemberInbox;
use crate::groups::state::codec::CommandRefusal;
use crate::runtime::BoxFuture;

/// The maximum size of one part of a result in bytes, which leaves room for its header.
const PART_LEN_MAX: usize = MESSAGE_LEN_MAX - 64;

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

/// The watches of one client. Each of them ends with its first answer.
pub(crate) trait ClientWatches: Send {
    fn add(&mut self, id: u64, keys: &[u8], since: Option<Version>) -> Result<(), ServiceError>;

    /// See [`ClientMessage::Target`](smalti_consensus::clients::ClientMessage::Target).
    fn set_target(&mut self, id: u64, target: Version);

    fn remove(&mut self, id: u64);

    /// Makes [`poll`](Self::poll) report the progress once all watches are idle.
    fn request_progress(&mut self);

    /// Returns the next event. A watch whose answer could exceed `len_max` bytes is postponed until
    /// a call has no limit.
    fn poll(&mut self, cx: &mut Context<'_>, len_max: Option<usize>) -> Poll<WatchEvent>;
}

/// An event of [`ClientWatches`].
pub(crate) enum WatchEvent {
    /// The next changes of a watch, or no version if it has lagged.
    Answer(u64, ReadAnswer),
    /// A watch has reached its target without a change, and continues after this version.
    Reached(u64, Version),
    /// A watch has changes, which exceed the limit on an answer.
    Postponed(u64),
    /// Only postponed watches have a change up to this version.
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
pub(in crate::groups) enum ReadOutput<'a> {
    /// A handle of the member has made the read.
    Local(Vec<Bytes>),
    /// A client has made the read.
    Remote(&'a mut dyn RemoteOutput),
}

/// The path from one read to its client.
pub(in crate::groups) trait RemoteOutput: Send {
    /// See [`ReadContext::turn`].
    fn turn(&mut self) -> BoxFuture<'_, ()>;

    /// Sends the next part, and waits until the path has room for another one.
    fn send(&mut self, part: Bytes) -> BoxFuture<'_, Result<(), ServiceError>>;
}

/// A read that a member is answering.
pub(crate) struct ReadContext<'a> {
    pub(crate) inbox: &'a MemberInbox,
    /// Whether the reader has write access.
    pub(crate) may_write: bool,
    pub(in crate::groups) output: ReadOutput<'a>,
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

    /// Waits until the read may take a view, or produce a result that is much larger than its
    /// query. A slow client could otherwise retain a version or a result for each of its reads. The
    /// turn ends with the read.
    pub(crate) async fn turn(&mut self) {
        if let ReadOutput::Remote(output) = &mut self.output {
            output.turn().await;
        }
    }

    /// Sends the next part. `part` is called before any wait, so it can take a lock.
    pub(crate) async fn send<T: Serialize>(
        &mut self,
        part: impl FnOnce() -> T,
    ) -> Result<(), ServiceError> {
        let part = Bytes::from(wire::encode(&part()).map_err(|it| it.to_string())?);
        match &mut self.output {
            ReadOutput::Local(parts) => parts.push(part),
            ReadOutput::Remote(_) if part.len() > PART_LEN_MAX => {
                let reason = format!("the result exceeds the maximum of {PART_LEN_MAX} bytes");
                return Err(reason.into());
            }
            ReadOutput::Remote(output) => output.send(part).await?,
        }
        Ok(())
    }
}
