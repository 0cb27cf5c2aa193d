//! Lets a new producer wait for the consumers that already exist.
//!
//! Each node lists the streams that it consumes in its catalog entry, as NATS propagates the
//! interest of its subscribers. A new producer sends an [`Invitation`] to each listed node. The
//! node answers once each of its consumers has subscribed or declined. Until then, the producer's
//! first messages would reach only the consumers that were fastest to subscribe.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{PeerId, StreamId};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;
use smalti_base::{Machine, mutant};
use smalti_discovery::{EntryVersion, LocalChange, PeerEntry};

use super::ProducerInstance;

/// The number of the catalog extension that lists the consumed streams, as concatenated ids.
const EXTENSION: u16 = 5;
/// The maximum number of consumed streams in a catalog entry.
const LISTED_MAX: usize = 128;
/// The maximum time for which a new producer waits.
pub const WAIT_MAX: Duration = Duration::from_secs(2);
/// The delay before a failed invitation is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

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

/// An input of a [`ConsumerWait`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitInput {
    /// The current catalog.
    Catalog {
        /// The nodes that consume the stream and are probably running.
        nodes: BTreeSet<PeerId>,
        /// Whether the catalog has been synced since this node started.
        is_synced: bool,
    },
    /// The peers that the failure detector suspects now.
    Suspects(Arc<BTreeSet<PeerId>>),
    /// All consumers of the node have subscribed or declined.
    Answered(PeerId),
    /// The invitation of the node has failed.
    Failed(PeerId),
}

/// An action for the driver of a [`ConsumerWait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitOutput {
    /// Send an [`Invitation`] to the node, and report the result.
    Invite(PeerId),
    /// The producer may send. This is the last output.
    Ended,
}

/// The wait of a new producer for the listed consumers. See the [module](self).
#[derive(Debug)]
pub struct ConsumerWait {
    /// The deadline of the wait, or `None` once it has ended.
    until: Option<Instant>,
    is_synced: bool,
    invited: BTreeSet<PeerId>,
    /// The listed nodes that have not answered.
    awaited: BTreeSet<PeerId>,
    answered: BTreeSet<PeerId>,
    suspects: Arc<BTreeSet<PeerId>>,
    /// The failed invitations with the times at which they are repeated, in order.
    retries: VecDeque<(Instant, PeerId)>,
    outputs: VecDeque<WaitOutput>,
}

impl ConsumerWait {
    /// Starts the wait of a producer that is created at `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            until: Some(now + WAIT_MAX),
            is_synced: false,
            invited: BTreeSet::new(),
            awaited: BTreeSet::new(),
            answered: BTreeSet::new(),
            suspects: Arc::default(),
            retries: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    fn end(&mut self) {
        self.until = None;
        self.retries.clear();
        self.outputs.push_back(WaitOutput::Ended);
    }
}

impl Machine for ConsumerWait {
    type Input = WaitInput;
    type Output = WaitOutput;

    fn handle(&mut self, now: Instant, input: WaitInput) {
        if self.until.is_none() {
            return;
        }
        match input {
            WaitInput::Catalog { nodes, is_synced } => {
                self.is_synced = is_synced;
                self.awaited = &nodes - &self.answered;
                for peer in nodes {
                    if self.invited.insert(peer) {
                        self.outputs.push_back(WaitOutput::Invite(peer));
                    }
                }
            }
            WaitInput::Suspects(suspects) => self.suspects = suspects,
            WaitInput::Answered(peer) => {
                self.awaited.remove(&peer);
                self.answered.insert(peer);
            }
            // A node behind a NAT may be reachable once it has connected to this one.
            WaitInput::Failed(peer) => self.retries.push_back((now + RETRY_DELAY, peer)),
        }
        // Safety: the first messages would otherwise reach only the fastest consumers.
        let has_all_answers = self.is_synced && self.awaited.is_subset(&self.suspects);
        if has_all_answers || mutant!(KnownConsumersNotAwaited) {
            self.end();
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.until.is_some_and(|until| until <= now) {
            self.end();
        }
        let due = self.retries.partition_point(|(at, _)| *at <= now);
        let peers = self.retries.drain(..due).map(|(_, peer)| peer);
        self.outputs.extend(peers.map(WaitOutput::Invite));
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let retry = self.retries.front().map(|(at, _)| (*at, "invite again"));
        let end = self.until.map(|until| (until, "wait for consumers"));
        retry.into_iter().chain(end).min()
    }

    fn poll_output(&mut self) -> Option<WaitOutput> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        assert!(
            self.awaited.is_subset(&self.invited),
            "an awaited node has been invited"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerId = PeerId::from_bytes([1; 32]);
    const B: PeerId = PeerId::from_bytes([2; 32]);

    fn catalog(nodes: &[PeerId], is_synced: bool) -> WaitInput {
        let nodes = nodes.iter().copied().collect();
        WaitInput::Catalog { nodes, is_synced }
    }

    fn outputs(wait: &mut ConsumerWait) -> Vec<WaitOutput> {
        wait.check_invariants();
        std::iter::from_fn(|| wait.poll_output()).collect()
    }

    fn handle(wait: &mut ConsumerWait, input: WaitInput) -> Vec<WaitOutput> {
        wait.handle(Instant::ZERO, input);
        outputs(wait)
    }

    #[test]
    fn the_wait_ends_once_each_node_has_answered_is_suspected_or_is_unlisted() {
        let suspects = WaitInput::Suspects(Arc::new([B].into()));
        for last in [WaitInput::Answered(B), suspects, catalog(&[A], true)] {
            let wait = &mut ConsumerWait::new(Instant::ZERO);
            assert_eq!(handle(wait, catalog(&[A], false)), [WaitOutput::Invite(A)]);
            assert_eq!(handle(wait, WaitInput::Answered(A)), []);
            let synced = catalog(&[A, B], true);
            assert_eq!(handle(wait, synced), [WaitOutput::Invite(B)]);
            assert_eq!(handle(wait, last), [WaitOutput::Ended]);
            assert_eq!(handle(wait, catalog(&[A, B], true)), []);
            assert_eq!(wait.poll_timeout(), None);
        }
    }

    #[test]
    fn a_failed_invitation_is_repeated_until_the_deadline() {
        let wait = &mut ConsumerWait::new(Instant::ZERO);
        handle(wait, catalog(&[A], true));
        assert_eq!(handle(wait, WaitInput::Failed(A)), []);
        for expected in [WaitOutput::Invite(A), WaitOutput::Ended] {
            let (at, _) = wait.poll_timeout().unwrap();
            wait.handle_timeout(at);
            assert_eq!(outputs(wait), [expected]);
            assert_eq!(
                at == Instant::ZERO + WAIT_MAX,
                expected == WaitOutput::Ended
            );
        }
    }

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
