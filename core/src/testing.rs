//! A state machine for tests, and the private decoders that tests and fuzz targets need.
//!
//! This module requires the `testing` feature. Applications do not need it.

mod audit;
mod formats;
mod inner_messages;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_base::wire::{decode, encode};

pub use self::audit::audit_store;
pub use self::formats::visit_formats;
pub use self::inner_messages::{Flood, INNER_MESSAGES, InnerMessage, send_query, with_list};
use crate::admin::{inspection, protocol};
pub use crate::groups::clients::request_events;
use crate::groups::{ApplyContext, Serialized, StateMachine, Version};
use crate::relays;
pub use crate::store::records::{Extent, FORMAT_VERSION, FileId, FileKind, RecordReader};

/// Returns the number of tasks that a node runs for its groups, clients and leases.
#[must_use]
pub fn group_tasks(network: &crate::Network) -> usize {
    network.groups().context().task_count() + network.session_tasks().tasks.count()
}

/// Decodes a message and encodes it again. Returns `None` if the bytes are not a message.
pub type Transcoder = fn(&[u8]) -> Option<Vec<u8>>;

/// The transcoder for the messages of the admin protocol.
pub const ADMIN: Transcoder = transcode::<protocol::AdminMessage>;
/// The transcoder for the reports of an inspection.
pub const INSPECTION: Transcoder = transcode::<inspection::Report>;
/// The transcoder for the messages of a client to its gateway.
pub const CLIENT: Transcoder = transcode::<smalti_consensus::clients::ClientMessage>;
/// The transcoder for the messages of a gateway to its client.
pub const GATEWAY: Transcoder = transcode::<smalti_consensus::clients::GatewayMessage>;
/// The transcoder for the messages between a relay and its clients.
pub const RELAY: Transcoder = transcode::<relays::RelayMessage>;

/// The [`Transcoder`] for `T`.
///
/// # Panics
/// Panics if a decoded value cannot be encoded.
#[must_use]
pub fn transcode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    let value: T = decode(bytes).ok()?;
    Some(encode(&value).expect("a decoded value can be encoded"))
}

/// A state machine that sums its commands. It panics with "unlucky" on the command 13, and refuses
/// its state with "a hundred" if the sum is 100.
#[derive(Default)]
pub struct Counter {
    sum: u32,
    /// The last published sum.
    pub published: Arc<AtomicU32>,
}

impl StateMachine for Counter {
    type Command = u32;
    type Output = u32;
    type Query = ();
    type QueryResult = u32;
    type Snapshot = Serialized<u32>;

    fn signature(&self) -> UniqueId {
        unique_id!("counter of the tests")
    }
    fn apply(&mut self, number: u32, _context: ApplyContext) -> u32 {
        if number == 13 {
            // `resume_unwind` bypasses the panic hook, so a simulation does not fail the run.
            std::panic::resume_unwind(Box::new("unlucky"));
        }
        self.sum += number;
        self.sum
    }
    fn query(&self, (): ()) -> u32 {
        self.sum
    }
    fn snapshot(&self) -> Serialized<u32> {
        Serialized(self.sum)
    }
    fn restore(&mut self, Serialized(sum): Serialized<u32>) {
        self.sum = sum;
    }
    fn refusal(&self) -> Option<String> {
        (self.sum == 100).then(|| "a hundred".to_owned())
    }
    fn publish(&self, _version: Option<Version>) {
        self.published.store(self.sum, Ordering::Relaxed);
    }
}
