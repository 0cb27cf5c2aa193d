//! What callers and handlers say to each other, and what the catalog says of functions.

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

/// The protocol of calls.
pub const FUNCTIONS_ALPN: Alpn = Alpn::new("/smalti/functions/1");
/// The longest request, reply or error, encoded, in bytes.
pub const PAYLOAD_LEN_MAX: usize = 16 << 20;
/// The longest message that is no payload, in bytes: it may describe types.
pub const CALL_LEN_MAX: usize = 128 << 10;

/// Names a call to its handler, so that it knows a repetition.
pub type Key = [u8; 16];

/// One thing that is said. Payloads follow as they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The caller's first message. The request follows.
    Call(Box<Call>),
    /// The handler has not begun, and never will.
    Refused(CallRefusal),
    /// The types of what follows, where the caller has others.
    Described(Types),
    /// A reply follows, and more after it.
    Item,
    /// The last reply follows.
    Last,
    /// No more replies follow.
    End,
    /// An error of the application follows, and nothing else.
    Failed,
    /// The function has run, and there is no reply that could be sent. Nothing follows.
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

/// What is wanted, but for the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The function.
    pub function: FunctionId,
    /// The fingerprint of its types, as the caller has them.
    pub schema: Digest,
    /// The type of the request, where the handler is known to have other types.
    pub request: Option<Described>,
    /// How many bytes the request has.
    pub len: u32,
    /// How long the caller still waits. Not until when: clocks differ.
    pub left: Duration,
    /// How many earlier attempts were lost after a handler may have begun them. Refused attempts do not count.
    pub attempt: u32,
    /// Its name, where it has one.
    pub key: Option<Key>,
    /// It was sent before, and nobody knows what became of it.
    pub repeats: Option<Repeats>,
    /// The version of the caller's catalog entry that announced its current tickets, or `None` if
    /// it has no tickets. The handler does not reject the call based on older tickets.
    pub tickets: Option<EntryVersion>,
    /// Whether the call may queue if the handler is full. Otherwise the handler refuses it.
    pub may_wait: bool,
}

/// An earlier attempt of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeats {
    /// The run of the handler's node that it was sent to.
    pub run: Incarnation,
    /// How long ago that was.
    pub ago: Duration,
}

/// The types of what a handler says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Types {
    /// Of replies.
    pub reply: Described,
    /// Of errors.
    pub error: Described,
}

/// A type, for whoever may have another one in its place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Described {
    /// Its fingerprint.
    digest: Digest,
    /// Its schema; empty where it has none.
    schema: Bytes,
}

impl Described {
    /// This type.
    #[must_use]
    pub fn of<D: Datum>() -> Self {
        let schema = D::description().and_then(Schema::to_bytes);
        Self {
            digest: D::schema(),
            schema: schema.unwrap_or_default().into(),
        }
    }

    /// How long the description is, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.schema.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.schema.is_empty()
    }

    /// Reads a value of this type as a `D`.
    ///
    /// # Errors
    /// Where the two differ too much, or nobody has described this one: the encoding has no names in it, so that it could be read as something else.
    pub fn read<D: Datum>(&self, bytes: Bytes) -> Result<D, DecodeError> {
        if self.digest == D::schema() {
            return D::decode(bytes);
        }
        if self.is_empty() {
            return Err(DecodeError::custom(
                "it is of another type, which is not described",
            ));
        }
        let schema = Schema::from_bytes(&self.schema).map_err(DecodeError::Codec)?;
        D::decode_as(bytes, &schema)
    }

    /// Where a `D` differs from this type first; `None` where that is not known.
    #[must_use]
    pub fn difference<D: Datum>(&self) -> Option<Difference> {
        let schema = Schema::from_bytes(&self.schema).ok()?;
        D::fit(&schema).differences.into_iter().next()
    }
}

/// Why a handler has not begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum CallRefusal {
    /// The node does not serve the function (any more).
    #[error("the node does not serve this function")]
    UnknownFunction,
    /// It has as many calls as it may, and as many wait as may.
    #[error("the handler has no room for another call")]
    Busy,
    /// The caller's node has no ticket that the handler takes.
    #[error("the handler does not accept this node")]
    Rejected,
    /// The handler's type cannot read the request.
    #[error("the handler cannot read the request: {0}")]
    IncompatibleSchema(Difference),
    /// The handler's node has restarted since the first attempt, or no longer keeps outcomes from that time. So it cannot tell whether the function has run.
    #[error("the handler does not know what became of an earlier attempt")]
    Forgotten,
    /// The handler has other types, and needs to know that of the request.
    #[error("the handler has other types")]
    SchemaRequired,
    /// The function gives several replies, and keeps none for repetitions.
    #[error("a function with several replies takes no keys")]
    KeyRefused,
    /// The idempotency key has already been used for a different request.
    #[error("the idempotency key has already been used for a different request")]
    KeyReused,
}

/// The functions that a node serves, with the fingerprints of their types, as its entry in the catalog has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered(BTreeMap<FunctionId, Digest>);

impl Offered {
    /// The number under which they are in an [entry](PeerEntry::extensions).
    pub const EXTENSION: u16 = smalti_discovery::FUNCTIONS_EXTENSION;

    /// What `entry` says. What cannot be read names no functions.
    #[must_use]
    pub fn of(entry: &PeerEntry) -> Self {
        entry.extension(Self::EXTENSION)
    }

    /// These.
    #[must_use]
    pub fn new(functions: impl IntoIterator<Item = (FunctionId, Digest)>) -> Self {
        Self(functions.into_iter().collect())
    }

    /// The fingerprint of a function's types, if it is served.
    #[must_use]
    pub fn get(&self, function: &FunctionId) -> Option<Digest> {
        self.0.get(function).copied()
    }

    /// All of them.
    pub fn functions(&self) -> impl Iterator<Item = FunctionId> {
        self.0.keys().copied()
    }

    /// As they are in an entry; `None` where there are none.
    pub fn to_bytes(&self) -> Option<Bytes> {
        let bytes = wire::encode(self).expect("a map of ids can always be encoded");
        (!self.0.is_empty()).then(|| bytes.into())
    }
}
