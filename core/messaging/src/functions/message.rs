//! The wire messages of the RPC protocol, and the catalog extension that lists a node's functions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, FunctionId};
use smalti_base::text::DisplayText;
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_base::wire::{Alpn, bounded_list};
pub use smalti_discovery::FUNCTIONS_MAX;
use smalti_discovery::{EntryVersion, PeerEntry};

/// The ALPN of the RPC protocol.
pub const FUNCTIONS_ALPN: Alpn = Alpn::new("/smalti/functions/1");
/// The maximum size in bytes of an encoded request, reply or error.
pub const PAYLOAD_LEN_MAX: usize = 16 << 20;
/// The maximum size in bytes of a request or reply on a shared stream.
pub const SHARED_LEN_MAX: usize = 16 << 10;
/// The maximum [size](metadata_len) of a call's metadata.
pub const METADATA_LEN_MAX: usize = 8 << 10;
/// The number of empty entries that have the maximum [size](metadata_len).
const METADATA_ENTRIES_MAX: usize = METADATA_LEN_MAX / 32;
/// The maximum size in bytes of a message, without a payload that follows it.
pub const CALL_LEN_MAX: usize = SHARED_LEN_MAX + METADATA_LEN_MAX + 1_024;

/// Returns the size of metadata in bytes. As in HTTP/2, each entry counts 32 further bytes.
#[must_use]
pub fn metadata_len(metadata: &BTreeMap<String, String>) -> usize {
    metadata
        .iter()
        .map(|(key, value)| key.len() + value.len() + 32)
        .sum()
}

/// Identifies a call on a shared stream. The ids increase.
pub type CallId = u64;

/// A message of the [protocol](super).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// Starts the stream of one call. The request follows without further encoding.
    Call(Box<Call>),
    /// Starts the stream of a call that has [moved](Self::Moved), with its token.
    Fetch(u64),
    /// A response on the stream of one call. Its payload, if any, follows without further encoding.
    Response(Response),
    /// Starts a shared stream.
    Share,
    /// A call on a shared stream.
    Start {
        /// The id of the call.
        id: CallId,
        /// The header.
        call: Box<Call>,
        /// The encoded request.
        request: Bytes,
    },
    /// The caller no longer waits for this call of a shared stream.
    Cancel(CallId),
    /// The only response to a call of a shared stream.
    Answer {
        /// The id of the call.
        id: CallId,
        /// The response.
        response: Response,
        /// The encoded reply or error, if the response has one.
        payload: Bytes,
    },
    /// The responses to a call of a shared stream require a stream, which the caller must open.
    Moved {
        /// The id of the call.
        id: CallId,
        /// The handler's id of the call.
        token: u64,
    },
    /// The only message of a stream, after which the sender opens no stream for a new call on this
    /// connection.
    GoAway,
}

/// A handler's response to a call.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Response {
    /// The handler has not started the function and will not start it.
    Refused(CallRefusal),
    /// A reply follows, and it is not the last one.
    Item,
    /// The last reply follows.
    Last,
    /// No more replies follow.
    End,
    /// An application error follows, and then the stream ends.
    Failed,
    /// The function has run, but has not produced a reply. Nothing follows.
    NoReply,
    /// The function has run, but its reply or error cannot be sent for this reason. Nothing
    /// follows.
    Unencodable(DisplayText),
    /// The handler has cancelled the call, because the caller's ticket has expired.
    TicketExpired,
    /// The call has ended without a result, for example at its deadline.
    Aborted,
}

impl Response {
    /// Returns whether this response fits on a shared stream with a payload of `len` bytes. Large
    /// and streamed replies would delay the other calls.
    #[must_use]
    pub fn fits_shared_stream(&self, len: usize) -> bool {
        *self != Self::Item && len <= SHARED_LEN_MAX
    }
}

/// The header of a call, which precedes the request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Call {
    /// The function.
    pub function: FunctionId,
    /// The combined schema digest of the caller's request, reply and error types.
    pub schema: Digest,
    /// The size of the request in bytes.
    pub len: u32,
    /// The time until the caller's deadline. It is a duration because the nodes' clocks differ.
    pub left: Duration,
    /// The number of earlier attempts that were lost after a handler may have started them. Refused
    /// attempts do not count.
    pub attempt: u32,
    /// The version of the caller's catalog entry that announced its current tickets, or `None` if
    /// it has no tickets. The handler may reject the call only after it has validated the tickets
    /// of this version or a later one.
    pub tickets: Option<EntryVersion>,
    /// Whether the call may queue if the handler is full. Otherwise the handler refuses it.
    pub may_wait: bool,
    /// The application's metadata.
    #[serde(deserialize_with = "bounded_list::map::<_, _, _, METADATA_ENTRIES_MAX>")]
    pub metadata: BTreeMap<String, String>,
}

/// The reason why a handler refused a call without starting the function.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::functions; }
/// use smalti::functions::CallRefusal;
///
/// fn requires_upgrade(refusal: &CallRefusal) -> bool {
///     matches!(refusal, CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_))
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum CallRefusal {
    /// The node does not serve the function, or no longer serves it.
    #[error("the node does not serve this function")]
    UnknownFunction,
    /// The handler has reached its concurrency limit and cannot queue the call.
    #[error("the handler is at capacity")]
    Busy,
    /// The caller's node has no ticket that the handler accepts.
    #[error("the handler does not accept this node")]
    Rejected,
    /// The handler cannot decode the request as its own request type, for this reason.
    #[error("the handler cannot read the request: {0}")]
    Undecodable(DisplayText),
    /// The handler's request, reply or error type has another
    /// [schema digest](crate::datum::Datum::schema), so at least one side has a custom encoding.
    #[error("the handler's types have another encoding; check `Datum::schema`")]
    IncompatibleSchema,
    /// The call was still in the handler's queue shortly before its deadline.
    #[error("the handler had no free slot before the deadline")]
    QueueTimeout,
    /// The metadata exceeds 8 KiB. The caller detects this without sending the call.
    #[error("the metadata exceeds the maximum of {METADATA_LEN_MAX} bytes")]
    MetadataTooLarge,
}

/// The functions that a node serves according to its catalog entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedFunctions(
    #[serde(deserialize_with = "bounded_list::set::<_, _, FUNCTIONS_MAX>")] BTreeSet<FunctionId>,
);

impl ServedFunctions {
    /// The key of this list among the [extensions](PeerEntry::extensions) of an entry.
    pub const EXTENSION: u16 = smalti_discovery::FUNCTIONS_EXTENSION;

    /// Returns the functions that `entry` lists. The result is empty if the list cannot be decoded.
    #[must_use]
    pub fn of(entry: &PeerEntry) -> Self {
        entry.extension(Self::EXTENSION)
    }

    /// Creates a list of functions.
    #[must_use]
    pub fn new(functions: impl IntoIterator<Item = FunctionId>) -> Self {
        Self(functions.into_iter().collect())
    }

    /// Returns whether the node serves `function`.
    #[must_use]
    pub fn contains(&self, function: &FunctionId) -> bool {
        self.0.contains(function)
    }

    /// Returns the ids of all functions.
    pub fn functions(&self) -> impl Iterator<Item = FunctionId> {
        self.0.iter().copied()
    }

    /// Encodes the list for a catalog entry, or returns `None` if the list is empty.
    pub fn to_bytes(&self) -> Option<Bytes> {
        let bytes = wire::encode(self).expect("a set of ids can always be encoded");
        (!self.0.is_empty()).then(|| bytes.into())
    }
}
