//! The incarnations that peers have announced to a member, and the rollbacks that their hellos
//! reveal.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_consensus::entries::Configuration;
use smalti_consensus::ids::{Index, Member, Run, Runs};
use smalti_consensus::messages::{Envelope, Message};

use super::MemberView;
use super::log::ObservedLog;
use crate::raft::peers::{self, NODES_MAX};

/// The run in the last hello of each node.
pub(in crate::raft) type LastRuns = [Option<Run>; NODES_MAX];

/// The sender of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageSource {
    pub(super) member: Member,
    run: Run,
}

impl MessageSource {
    pub(super) const fn new(peer: PeerId, envelope: &Envelope) -> Self {
        let incarnation = envelope.from;
        Self {
            member: Member { peer, incarnation },
            run: envelope.run,
        }
    }
}

/// A run of a voter, and the earlier runs that its store had recorded.
struct AnnouncedRun {
    run: Run,
    history: Runs,
}

impl AnnouncedRun {
    /// Returns whether neither run precedes the other, so that the store was rolled back.
    fn has_forked_from(&self, other: &Self) -> bool {
        self.history.lack(self.run.boot, other.run) && other.history.lack(other.run.boot, self.run)
    }
}

/// The runs that a voter has announced since it last gained its vote.
struct VoterRuns {
    /// The number of demotions of the voter at that time.
    demotions: Option<u32>,
    /// The runs that precede any rollback.
    trusted: Vec<AnnouncedRun>,
    /// The runs that have forked from a trusted one.
    rolled_back: Vec<Run>,
}

/// The hellos that a member has received.
#[derive(Default)]
pub(super) struct KnownSenders {
    /// The incarnations that the peers have announced on their current bonds.
    announced: Vec<Member>,
    last_runs: LastRuns,
    voters: BTreeMap<Member, VoterRuns>,
}

impl KnownSenders {
    pub(super) const fn last_runs(&self) -> &LastRuns {
        &self.last_runs
    }

    pub(super) fn forget_bond(&mut self, peer: &PeerId) {
        self.announced.retain(|member| member.peer != *peer);
    }

    pub(super) fn forget_rollbacks(&mut self) {
        self.voters.clear();
    }

    pub(super) fn record_hello(
        &mut self,
        MessageSource { member, run }: MessageSource,
        history: Runs,
        log: &ObservedLog,
        commit: Index,
    ) {
        if !self.announced.contains(&member) {
            self.announced.push(member);
        }
        self.last_runs[peers::node(&member.peer).0 as usize] = Some(run);
        let configuration = log.configuration();
        // An uncommitted configuration may already follow the demotion that ends the distrust.
        if !configuration.voters.contains(&member) || log.has_pending_change(commit) {
            return;
        }
        let runs = self.voters.entry(member).or_insert_with(|| VoterRuns {
            demotions: configuration.demotions.get(&member.peer).copied(),
            trusted: Vec::new(),
            rolled_back: Vec::new(),
        });
        if runs.rolled_back.contains(&run) || runs.trusted.iter().any(|it| it.run == run) {
            return;
        }
        let announced = AnnouncedRun { run, history };
        if runs.trusted.iter().any(|it| announced.has_forked_from(it)) {
            runs.rolled_back.push(run);
        } else {
            runs.trusted.push(announced);
        }
    }

    /// Trusts the members again that have been demoted, because no quorum depends on their lost
    /// votes and acknowledgements any longer.
    pub(super) fn configuration_changed(&mut self, configuration: &Configuration) {
        self.voters.retain(|member, runs| {
            configuration.voters.contains(member)
                && configuration.demotions.get(&member.peer).copied() == runs.demotions
        });
    }

    /// Returns whether the member knows that `source` has started from a rolled-back store.
    pub(super) fn is_rolled_back(&self, source: &MessageSource) -> bool {
        let runs = self.voters.get(&source.member);
        runs.is_some_and(|runs| runs.rolled_back.contains(&source.run))
    }

    /// Returns whether a message is for another incarnation, from an incarnation that its peer has
    /// not announced, or from another generation.
    pub(super) fn is_foreign(
        &self,
        source: MessageSource,
        envelope: &Envelope,
        view: &MemberView,
    ) -> bool {
        let is_for_any_generation = match envelope.message {
            Message::Hello(_) => return false,
            // A member that switches to another generation fetches that generation's state first.
            Message::Merge(_)
            | Message::Recovery(_)
            | Message::FetchState { .. }
            | Message::Manifest(_)
            | Message::FetchChunk { .. }
            | Message::Chunk { .. }
            | Message::FetchEvents { .. }
            | Message::Events { .. } => true,
            _ => false,
        };
        let is_ours = view.generation.is_some() && envelope.generation == view.generation;
        envelope.to != Some(view.me.incarnation)
            || !self.announced.contains(&source.member)
            || !(is_ours || is_for_any_generation)
    }
}
