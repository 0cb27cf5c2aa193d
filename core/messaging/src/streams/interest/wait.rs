//! Decides when a new producer may send its first message.
//!
//! The wait has two steps. First, the catalog must have been synced, because it would otherwise
//! lack consumers. Then each node that it lists at that time must answer or fail.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::{Machine, mutant};
use smalti_discovery::SyncState;

/// The time after which a node that has not answered its invitation has failed.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The parts of the catalog that a [`ConsumerWait`] needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownNodes {
    /// The live nodes that consume the stream.
    pub consumers: BTreeSet<PeerId>,
    /// A live node other than this one, if the catalog has any.
    pub any_peer: Option<PeerId>,
    /// Whether the catalog has been synced since this node started.
    pub sync: SyncState,
}

/// An input of a [`ConsumerWait`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitInput {
    /// The current catalog.
    Catalog(KnownNodes),
    /// A requested sync has failed. The catalog reports one that has succeeded.
    SyncFailed,
    /// A consumer on this other node has subscribed.
    Subscribed(PeerId),
    /// The producer has come online.
    Online,
    /// The peers that the failure detector suspects now.
    Suspects(Arc<BTreeSet<PeerId>>),
    /// All consumers of the node have subscribed or declined.
    Answered(PeerId),
    /// The node has closed the invitation's connection as idle or replaced.
    Interrupted(PeerId),
    /// The invitation of the node has failed.
    Failed(PeerId),
}

/// The reason why a producer does not wait for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationFailure {
    /// The dial or the connection has failed.
    #[error("the node is unreachable")]
    Unreachable,
    /// The failure detector suspects the node.
    #[error("the node is unresponsive")]
    Suspected,
    /// The node has not answered within [`ANSWER_TIMEOUT`].
    #[error("its consumers have not subscribed within 10 s")]
    TimedOut,
}

/// An action for the driver of a [`ConsumerWait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitOutput {
    /// Sync the catalog with the node, and report the end.
    Sync(PeerId),
    /// Send an [`Invitation`](super::Invitation) to the node, and report the result.
    Invite(PeerId),
    /// The consumers of the node may miss the first messages.
    Skipped(PeerId, InvitationFailure),
    /// The producer may send. This is the last output.
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InvitationState {
    /// The node has until this time to answer.
    Pending(Instant),
    Answered,
    Failed(InvitationFailure),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum WaitStage {
    Syncing,
    /// The set is fixed, so that nodes which keep starting cannot prolong the wait.
    Awaiting(BTreeSet<PeerId>),
    Ended,
}

/// The wait of a new producer for the listed consumers. See the [module](super).
#[derive(Clone, Debug)]
pub struct ConsumerWait {
    stage: WaitStage,
    /// `None` until the first catalog has been reported.
    known: Option<KnownNodes>,
    subscriber: Option<PeerId>,
    /// The peers with which a sync was requested, which are at most one subscriber and one other.
    syncing: BTreeSet<PeerId>,
    has_sync_failed: bool,
    is_online: bool,
    invitations: BTreeMap<PeerId, InvitationState>,
    suspects: Arc<BTreeSet<PeerId>>,
    outputs: VecDeque<WaitOutput>,
}

impl Default for ConsumerWait {
    fn default() -> Self {
        Self {
            stage: WaitStage::Syncing,
            known: None,
            subscriber: None,
            syncing: BTreeSet::new(),
            has_sync_failed: false,
            is_online: false,
            invitations: BTreeMap::new(),
            suspects: Arc::default(),
            outputs: VecDeque::new(),
        }
    }
}

impl ConsumerWait {
    /// Invites the listed nodes, and starts a sync or fixes the awaited nodes.
    fn advance_sync(&mut self, now: Instant) {
        let Some(known) = &self.known else {
            return;
        };
        for peer in &known.consumers {
            self.invitations.entry(*peer).or_insert_with(|| {
                self.outputs.push_back(WaitOutput::Invite(*peer));
                InvitationState::Pending(now + ANSWER_TIMEOUT)
            });
        }
        // A subscriber is certainly running, unlike another peer whose dial may be pending.
        let other = known.any_peer.filter(|_| self.syncing.is_empty());
        let source = self.subscriber.or(other);
        // An offline producer cannot send anyway, and its first subscriber may know the others.
        let is_alone = known.sync == SyncState::Isolated
            && source.is_none()
            && self.syncing.is_empty()
            && self.is_online;
        // Safety: a catalog that has never been synced lacks the consumers of most nodes.
        let is_synced = known.sync == SyncState::Synced || mutant!(UnsyncedCatalogTrusted);
        if is_synced || self.has_sync_failed || is_alone {
            self.stage = WaitStage::Awaiting(known.consumers.clone());
        } else if let Some(peer) = source.filter(|peer| self.syncing.insert(*peer)) {
            self.outputs.push_back(WaitOutput::Sync(peer));
        }
    }

    fn end_if_decided(&mut self) {
        let WaitStage::Awaiting(awaited) = &self.stage else {
            return;
        };
        let mut skipped = Vec::new();
        for peer in awaited {
            let failure = match self.invitations.get(peer) {
                Some(InvitationState::Answered) => continue,
                Some(InvitationState::Failed(failure)) => *failure,
                _ if self.suspects.contains(peer) => InvitationFailure::Suspected,
                _ if mutant!(KnownConsumersNotAwaited) => continue,
                // Safety: the first messages would otherwise reach only the fastest consumers.
                _ => return,
            };
            skipped.push(WaitOutput::Skipped(*peer, failure));
        }
        self.outputs.extend(skipped);
        self.outputs.push_back(WaitOutput::Ended);
        self.stage = WaitStage::Ended;
        self.invitations.clear();
    }
}

impl Machine for ConsumerWait {
    type Input = WaitInput;
    type Output = WaitOutput;

    fn handle(&mut self, now: Instant, input: WaitInput) {
        match input {
            WaitInput::Catalog(known) => self.known = Some(known),
            WaitInput::SyncFailed => self.has_sync_failed = true,
            WaitInput::Subscribed(peer) => self.subscriber = self.subscriber.or(Some(peer)),
            WaitInput::Online => self.is_online = true,
            WaitInput::Suspects(suspects) => self.suspects = suspects,
            WaitInput::Answered(peer) => {
                let invitation = self.invitations.entry(peer);
                invitation.and_modify(|state| *state = InvitationState::Answered);
            }
            // Safety: a healthy node closes a connection without knowing that an invitation is in
            // transit. The first deadline still applies.
            WaitInput::Interrupted(peer) if !mutant!(InterruptedInvitationFails) => {
                if let Some(InvitationState::Pending(_)) = self.invitations.get(&peer) {
                    self.outputs.push_back(WaitOutput::Invite(peer));
                }
            }
            WaitInput::Interrupted(peer) | WaitInput::Failed(peer) => {
                if let Some(state @ InvitationState::Pending(_)) = self.invitations.get_mut(&peer) {
                    *state = InvitationState::Failed(InvitationFailure::Unreachable);
                }
            }
        }
        if self.stage == WaitStage::Syncing {
            self.advance_sync(now);
        }
        self.end_if_decided();
    }

    fn handle_timeout(&mut self, now: Instant) {
        for state in self.invitations.values_mut() {
            if matches!(state, InvitationState::Pending(until) if *until <= now) {
                *state = InvitationState::Failed(InvitationFailure::TimedOut);
            }
        }
        self.end_if_decided();
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let deadlines = self.invitations.values().filter_map(|state| match state {
            InvitationState::Pending(until) => Some((*until, "wait for consumers")),
            InvitationState::Answered | InvitationState::Failed(_) => None,
        });
        deadlines.min()
    }

    fn poll_output(&mut self) -> Option<WaitOutput> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        assert!(self.syncing.len() <= 2, "the wait starts at most two syncs");
    }
}
