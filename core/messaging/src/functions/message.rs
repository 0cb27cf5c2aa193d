//! The wire messages of the RPC protocol, and the catalog extension that lists a node's functions.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, FunctionId, Incarnation};
use smalti_base::schema::{Difference, Schema};
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_base::wire::Alpn;
pub use smalti_discovery::FUNCTIONS_MAX;
use smalti_discovery::{EntryVersion, PeerEntry};

use crate::datum::{Datum, DecodeError};

/// The ALPN of the RPC protocol.
pub const FUNCTIONS_ALPN: Alpn = Alpn::new("/smalti/functions/1");
/// The maximum size in bytes of an encoded request, reply or error.
pub const PAYLOAD_LEN_MAX: usize = 16 << 20;
/// The maximum size in bytes of a control message, which may contain schemas.
pub const CALL_LEN_MAX: usize = 128 << 10;

/// An idempotency key, which lets a handler recognize a retry of a call.
pub type Key = [u8; 16];

/// A control message. Payloads follow their control message without further encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The caller's first message. The request follows.
    Call(Box<Call>),
    /// The handler has not started the function and will not start it.
    Refused(CallRefusal),
    /// The schemas of the replies and errors that follow. Sent only if the caller has other types.
    Described(ReplyTypes),
    /// A reply follows, and it is not the last one.
    Item,
    /// The last reply follows.
    Last,
    /// No more replies follow.
    End,
    /// An application error follows, and then the stream ends.
    Failed,
    /// The function has run, but its reply cannot be sent. Nothing follows.
    NoReply,
    /// Requests the next free slot of a handler, without committing a job to that handler.
    Reserve {
        /// The function.
        function: FunctionId,
        /// See [`Call::tickets`].
        tickets: Option<EntryVersion>,
    },
    /// The handler holds a slot for the call that follows on this stream.
    Reserved {
        /// The number of further slots that are free.
        spare: u32,
    },
}

/// The header of a call, which precedes the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The function.
    pub function: FunctionId,
    /// The digest of the caller's request, reply and error types.
    pub schema: Digest,
    /// The schema of the request, if the handler is known to have other types.
    pub request: Option<Described>,
    /// The size of the request in bytes.
    pub len: u32,
    /// The time until the caller's deadline. It is a duration because the nodes' clocks differ.
    pub left: Duration,
    /// The number of earlier attempts that were lost after a handler may have started them. Refused
    /// attempts do not count.
    pub attempt: u32,
    /// The idempotency key, if the call has one.
    pub key: Option<Key>,
    /// The first attempt, if this call is a retry and the outcome of that attempt is unknown.
    pub repeats: Option<PriorAttempt>,
    /// The version of the caller's catalog entry that announced its current tickets, or `None` if
    /// it has no tickets. The handler may reject the call only after it has validated the tickets
    /// of this version or a later one.
    pub tickets: Option<EntryVersion>,
    /// Whether the call may queue if the handler is full. Otherwise the handler refuses it.
    pub may_wait: bool,
}

/// An earlier attempt of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PriorAttempt {
    /// The incarnation of the handler's node that the attempt was sent to.
    pub run: Incarnation,
    /// The time since the attempt was sent.
    pub ago: Duration,
}

/// The reply and error types of a handler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyTypes {
    /// The reply type.
    pub reply: Described,
    /// The error type.
    pub error: Described,
}

/// The description of a type, for a peer that may use a different type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Described {
    /// The schema digest.
    digest: Digest,
    /// The encoded schema, which is empty if the type has no description.
    schema: Bytes,
}

impl Described {
    /// Returns the description of `D`.
    #[must_use]
    pub fn of<D: Datum>() -> Self {
        let schema = D::description().and_then(Schema::to_bytes);
        Self {
            digest: D::schema(),
            schema: schema.unwrap_or_default().into(),
        }
    }

    /// Returns the size of the encoded schema in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.schema.len()
    }

    /// Returns whether the type has no schema.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.schema.is_empty()
    }

    /// Decodes a value of the described type as a `D`.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or the types are incompatible. It also fails if the
    /// described type differs from `D` and has no schema, because the encoding contains no field
    /// names and could be misinterpreted.
    pub fn read<D: Datum>(&self, bytes: Bytes) -> Result<D, DecodeError> {
        if self.digest == D::schema() {
            return D::decode(bytes);
        }
        if self.is_empty() {
            return Err(DecodeError::custom(
                "the value has a different type, which has no schema description",
            ));
        }
        let schema = Schema::from_bytes(&self.schema).map_err(DecodeError::Codec)?;
        D::decode_as(bytes, &schema)
    }

    /// Returns the first difference between `D` and the described type, if one is known.
    #[must_use]
    pub fn difference<D: Datum>(&self) -> Option<Difference> {
        let schema = Schema::from_bytes(&self.schema).ok()?;
        D::fit(&schema).differences.into_iter().next()
    }
}

/// The reason why a handler refused a call without starting the function.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::functions; }
/// use smalti::functions::CallRefusal;
///
/// fn requires_upgrade(refusal: &CallRefusal) -> bool {
///     matches!(refusal, CallRefusal::IncompatibleSchema(_))
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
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
    /// The handler cannot decode the request as its own request type.
    #[error("the handler cannot read the request: {0}")]
    IncompatibleSchema(Difference),
    /// The handler cannot determine whether an earlier attempt has run. Its node has restarted
    /// since the first attempt, or it no longer retains outcomes from that time.
    #[error("the handler does not know the outcome of an earlier attempt")]
    Forgotten,
    /// The handler has different types, and requires the schema of the request.
    #[error("the handler has different types and requires the request's schema")]
    SchemaRequired,
    /// The function streams its replies and does not store them, so it does not support idempotency
    /// keys.
    #[error("a function with streaming replies does not support idempotency keys")]
    KeyRefused,
    /// The idempotency key has already been used for a different request.
    #[error("the idempotency key has already been used for a different request")]
    KeyReused,
}

/// The functions that a node serves and the digests of their types, as listed in the node's catalog
/// entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedFunctions(BTreeMap<FunctionId, Digest>);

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
    pub fn new(functions: impl IntoIterator<Item = (FunctionId, Digest)>) -> Self {
        Self(functions.into_iter().collect())
    }

    /// Returns the digest of a function's types, if the node serves the function.
    #[must_use]
    pub fn get(&self, function: &FunctionId) -> Option<Digest> {
        self.0.get(function).copied()
    }

    /// Returns the ids of all functions.
    pub fn functions(&self) -> impl Iterator<Item = FunctionId> {
        self.0.keys().copied()
    }

    /// Encodes the list for a catalog entry, or returns `None` if the list is empty.
    pub fn to_bytes(&self) -> Option<Bytes> {
        let bytes = wire::encode(self).expect("a map of ids can always be encoded");
        (!self.0.is_empty()).then(|| bytes.into())
    }
}
