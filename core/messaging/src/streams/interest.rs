//! Lets a new producer wait for the consumers that already exist.
//!
//! Each node lists the streams that it consumes in its catalog entry, as NATS propagates the
//! interest of its subscribers. A new producer sends an [`Invitation`] to each listed node. The
//! node answers once each of its consumers has subscribed or declined. Until then, the producer's
//! first messages would reach only the consumers that were fastest to subscribe.

mod wait;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::StreamId;
use smalti_base::wire::PeerAddr;
use smalti_discovery::{EntryVersion, LocalChange, PeerEntry};

pub use self::wait::{
    ANSWER_TIMEOUT, ConsumerWait, InvitationFailure, KnownNodes, WaitInput, WaitOutput,
};
use super::ProducerInstance;

/// The number of the catalog extension that lists the consumed streams, as concatenated ids.
const EXTENSION: u16 = 5;
/// The maximum number of consumed streams in a catalog entry.
const LISTED_MAX: usize = 128;

/// A new producer's request that the consumers of a node subscribe now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The stream.
    pub stream: StreamId,
    /// The new run of the producer. A consumer can still be subscribed to the previous one.
    pub instance: ProducerInstance,
    /// The address of the producer's node, which may not be in the receiver's catalog yet.
    pub address: PeerAddr,
    /// The version of the producer's tickets, or `None` if it has none.
    pub tickets: Option<EntryVersion>,
}

/// Returns whether `entry` lists `stream` as consumed.
#[must_use]
pub fn is_consumed(entry: &PeerEntry, stream: &StreamId) -> bool {
    let listed = entry.extensions().get(&EXTENSION);
    listed.is_some_and(|ids| ids.as_chunks().0.contains(stream.as_bytes()))
}

/// The streams that this node lists as consumed.
///
/// A stream stays listed after its last consumer is dropped, until the list must change anyway or
/// an invitation finds no consumer. Short-lived consumers therefore cause no gossip.
#[derive(Debug, Default)]
pub struct ConsumedStreams {
    listed: BTreeSet<StreamId>,
}

impl ConsumedStreams {
    /// Returns whether `stream` is listed.
    #[must_use]
    pub fn contains(&self, stream: &StreamId) -> bool {
        self.listed.contains(stream)
    }

    /// Returns whether one of the `consumed` streams is not listed.
    #[must_use]
    pub fn lacks_any<T>(&self, consumed: &BTreeMap<StreamId, T>) -> bool {
        consumed.keys().any(|stream| !self.contains(stream))
    }

    /// Lists as many of the `consumed` streams as fit, and no others. Streams that are already
    /// listed take precedence. Returns the change of the catalog entry, if there is one.
    pub fn update<T>(&mut self, consumed: &BTreeMap<StreamId, T>) -> Option<LocalChange> {
        let before = self.listed.clone();
        self.listed.retain(|stream| consumed.contains_key(stream));
        let unlisted = consumed.keys().filter(|stream| !before.contains(stream));
        let room = LISTED_MAX - self.listed.len();
        self.listed.extend(unlisted.take(room));
        if self.listed == before {
            return None;
        }
        let ids = self.listed.iter().flat_map(|stream| *stream.as_bytes());
        Some(if self.listed.is_empty() {
            LocalChange::RemoveExtension(EXTENSION)
        } else {
            LocalChange::SetExtension(EXTENSION, ids.collect::<Bytes>())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_beyond_the_limit_is_listed_once_a_slot_is_free() {
        let id = |number: usize| StreamId::from_bytes([number as u8; 32]);
        let mut consumed: BTreeMap<_, _> = (1..=LISTED_MAX).map(|it| (id(it), ())).collect();
        let mut streams = ConsumedStreams::default();
        assert!(streams.update(&consumed).is_some());
        consumed.insert(id(0), ());
        assert!(streams.update(&consumed).is_none());
        consumed.remove(&id(7));
        assert!(streams.lacks_any(&consumed));
        assert!(streams.update(&consumed).is_some());
        assert!(streams.contains(&id(0)) && !streams.contains(&id(7)));
    }
}
