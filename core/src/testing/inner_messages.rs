//! Evaluates the queries, commands and replies that travel inside other messages, so that a test or
//! a fuzzer can measure the memory that one of them costs.

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::wire;
use smalti_collections::leases::WAITING_CLAIMS_MAX;
use smalti_collections::log::{BATCH_MAX, ConsumerSettings, LogControl, LogRefusal, LogState};
use smalti_collections::remote::{CollectionReply, ElementTypes, KEY_CANDIDATES_MAX};
use smalti_collections::select::SELECTORS_MAX;
use smalti_collections::{COMMAND_ITEMS_MAX, Collection, CollectionMachine, Command, Response};
use smalti_consensus::application::{ApplyContext, Effects};
use smalti_consensus::ids::{Index, Term};

use crate::collections::kinds::TypedLeases;
use crate::collections::{Map, PriorityQueue, Vec as Items};
use crate::groups::{Gateway, GroupAccess, QueryError, ReadMode};
use crate::logs::{LogOperation, LogQuery, LogReply};

/// The memory in bytes that a query may take regardless of its size. Every reader can send queries.
const QUERY_BYTES: usize = 1 << 20;

/// The memory in bytes that a command or a reply may take regardless of its size. Only writers can
/// send them.
const WRITE_BYTES: usize = 64 << 20;

/// The further memory in bytes that each byte of a message may take.
const BYTES_PER_BYTE: usize = 8;

/// A kind of query, command or reply.
#[derive(Clone, Copy, Debug)]
pub struct InnerMessage {
    /// The name of the kind, for file names.
    pub name: &'static str,
    /// Handles a message as its receiver does, and returns whether the message is well formed.
    pub evaluate: fn(&[u8]) -> bool,
    /// Messages that consist almost entirely of one list.
    pub floods: &'static [Flood],
    fixed_bytes: usize,
}

impl InnerMessage {
    /// Returns the limit on the peak of the heap in bytes while a message of `len` bytes is
    /// evaluated.
    #[must_use]
    pub const fn allocation_max(&self, len: usize) -> usize {
        self.fixed_bytes + BYTES_PER_BYTE * len
    }
}

/// A message with a list of equal elements.
#[derive(Clone, Copy, Debug)]
pub struct Flood {
    /// The bytes before the length of the list.
    pub prefix: &'static [u8],
    /// The encoding of each element.
    pub element: &'static [u8],
    /// The bytes after the list.
    pub suffix: &'static [u8],
    /// The largest number of elements with which the message is well formed.
    pub count_max: usize,
}

impl Flood {
    const fn new(prefix: &'static [u8], element: &'static [u8], count_max: usize) -> Self {
        Self {
            prefix,
            element,
            suffix: &[],
            count_max,
        }
    }

    const fn followed_by(self, suffix: &'static [u8]) -> Self {
        Self { suffix, ..self }
    }
}

/// Returns a message in which a list of `count` times `element` follows `prefix`.
///
/// # Panics
/// Never panics, because a number can always be encoded.
#[must_use]
pub fn with_list(prefix: &[u8], element: &[u8], count: usize, suffix: &[u8]) -> Vec<u8> {
    let len = wire::encode(&count).expect("a number can be encoded");
    [prefix, &len, &element.repeat(count), suffix].concat()
}

/// Sends any `query` to the gateway, and waits for its answer.
///
/// # Errors
/// Fails if the gateway refuses the query or does not answer in time.
pub async fn send_query(gateway: &Gateway, query: &impl Serialize) -> Result<(), QueryError> {
    let answer = GroupAccess::client(gateway).read(ReadMode::Weak, query);
    answer.await.map(drop)
}

/// All kinds of inner messages.
pub const INNER_MESSAGES: [InnerMessage; 11] = [
    InnerMessage {
        name: "map-query",
        evaluate: query::<Map<String, u64>>,
        // Empty candidates for a key, and selectors of the empty string.
        floods: &[
            Flood::new(&[1], &[0], KEY_CANDIDATES_MAX),
            Flood::new(&[4], &[0, 1, 0xa0], SELECTORS_MAX),
        ],
        fixed_bytes: QUERY_BYTES,
    },
    InnerMessage {
        name: "lease-query",
        evaluate: query::<TypedLeases<u64, ()>>,
        // Claims that wait for a grant.
        floods: &[Flood::new(&[3, 0], &[0], WAITING_CLAIMS_MAX)],
        fixed_bytes: QUERY_BYTES,
    },
    InnerMessage {
        name: "log-query",
        evaluate: decodes::<LogQuery>,
        // The offsets of messages.
        floods: &[Flood::new(&[6], &[0; 8], BATCH_MAX)],
        fixed_bytes: QUERY_BYTES,
    },
    InnerMessage {
        name: "map-command",
        evaluate: command::<Map<String, u64>>,
        floods: &[
            // Operations that clear the map.
            Flood::new(&[0, 0, 0, 0], &[5], COMMAND_ITEMS_MAX),
            // Conditions.
            Flood::new(&[0, 0], &[0, 0], COMMAND_ITEMS_MAX).followed_by(&[0, 0]),
        ],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "vec-command",
        evaluate: command::<Items<u64>>,
        // One operation that appends numbers, and one that appends undecodable values.
        floods: &[
            Flood::new(&[0, 0, 0, 0, 1, 8], &[1, 7], COMMAND_ITEMS_MAX - 1),
            Flood::new(&[0, 0, 0, 0, 1, 8], &[0], 0),
        ],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "queue-command",
        evaluate: command::<PriorityQueue<u64, u64, u64>>,
        // Operations that clear the queue.
        floods: &[Flood::new(&[0, 0, 0, 0], &[11], COMMAND_ITEMS_MAX)],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "lease-command",
        evaluate: command::<TypedLeases<u64, ()>>,
        // Sessions that have expired, and operations that expire no session.
        floods: &[
            Flood::new(&[0, 0, 0, 0, 1, 1], &[0, 0], 1_024),
            Flood::new(&[0, 0, 0, 0], &[1, 0], COMMAND_ITEMS_MAX),
        ],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "log-command",
        evaluate: log_command,
        floods: &[
            // Acknowledgements.
            Flood::new(&[1, 1, b'a', 3], &[0; 4], BATCH_MAX),
            // Releases of dropped consumers.
            Flood::new(&[2, 0, 0, 1, 0, 0], &[3, 0], 8_192).followed_by(&[0, 0]),
        ],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "collection-reply",
        evaluate: decodes::<CollectionReply>,
        // Empty rows, without and with a selector.
        floods: &[
            Flood::new(&[2], &[0; 4], 2_048),
            Flood::new(&[5], &[0; 5], 2_048),
        ],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "collection-response",
        evaluate: decodes::<Response>,
        // Empty results.
        floods: &[Flood::new(&[0], &[0], COMMAND_ITEMS_MAX).followed_by(&[0])],
        fixed_bytes: WRITE_BYTES,
    },
    InnerMessage {
        name: "log-response",
        evaluate: decodes::<Result<LogReply, LogRefusal>>,
        // Grants for unknown consumer groups.
        floods: &[Flood::new(&[0, 2, 1], &[2], 12_288)],
        fixed_bytes: WRITE_BYTES,
    },
];

fn decodes<T: DeserializeOwned>(message: &[u8]) -> bool {
    wire::decode::<T>(message).is_ok()
}

/// Answers a query as a gateway does.
fn query<C: Collection>(message: &[u8]) -> bool {
    let contents = CollectionMachine::new::<C>().freeze();
    let answer = |query| ElementTypes::of(C::empty()).short_answer(&contents, &query);
    wire::decode(message).map(answer).is_ok()
}

/// Checks a command as a gateway does, and then applies it as a member does.
fn command<C: Collection>(message: &[u8]) -> bool {
    let is_valid = ElementTypes::of(C::empty()).check(message).is_ok();
    if is_valid {
        let command = Command::decode(message).expect("the check has decoded the command");
        CollectionMachine::new::<C>().apply(ApplyContext::new(Index(1), Term(1)), &command);
    }
    is_valid
}

/// Applies a command to a log that has the consumer group `a`.
fn log_command(mut message: &[u8]) -> bool {
    let Ok(operation) = wire::take(&mut message) else {
        return false;
    };

    let effects = Effects::default();
    let context = effects.context(Index(1), Term(1));
    let mut log = LogState::default();
    let join = LogControl::Join(None, ConsumerSettings::default());
    let joined = log.control("a".to_owned(), join, context);
    joined.expect("an empty log accepts a consumer group");
    match operation {
        LogOperation::Append { id, .. } => _ = log.append(id, message, context),
        LogOperation::Control(name, control) => _ = log.control(name, control, context),
        LogOperation::Work(command) => _ = log.work(command, context),
    }
    true
}
