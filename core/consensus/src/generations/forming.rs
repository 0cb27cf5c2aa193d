//! Joins and leaves generations. A node is a new member in each generation that it enters.

use rand::Rng;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::{Instant, WallTime};

use super::creating::CreationState;
use crate::group::state::{Group, GroupStage, MergeState, RecoveryState};
use crate::raft::RaftPeer;
use crate::replica::ConflictState;
use crate::{Event, Generation, Genesis, Hello, Index, Manifest, Member, Position, Term};

/// The number of dead generations that a node remembers, so that it does not rejoin them. If it
/// remembered only one, members without a log could alternate between two dead generations forever.
const LEFT_MAX: usize = 16;

impl Group {
    /// Joins the generation of the peer that has sent `hello`, if this node belongs to none.
    ///
    /// The generation need not have a leader.
    pub(crate) fn join_generation_of(&mut self, now: Instant, id: PeerId, hello: &Hello) {
        let Some(generation) = self.ctx.peers.get(&id).and_then(|peer| peer.generation) else {
            return;
        };
        // Do not rejoin a generation that this node has left, unless the peer has a log. Otherwise,
        // members without a log would keep drawing each other back into a dead generation.
        let has_log = hello.leader.is_some() || hello.commit.max(hello.recovered) > Index::ZERO;
        let is_dead = self.raft.deletions().contains(&generation)
            || (self.left.contains(&generation) && !has_log);
        if self.raft.generation().is_some() || is_dead {
            return;
        }
        self.raft.join(&mut self.ctx, now, generation);
        self.stage = GroupStage::Member;
        self.recovering = RecoveryState::new(now);
        self.broadcast_new_hello(now);
        self.event(Event::Joined(generation));
    }

    /// Leaves a generation that has lost its quorum, provided that this member's log is empty. In
    /// addition, either `is_log_lost` must be set, or a peer must have committed entries in another
    /// generation.
    ///
    /// The member has acknowledged nothing, so its departure is equivalent to a crash. Without this
    /// rule, a node that joined a dying generation would wait forever.
    pub(super) fn leave_if_empty(&mut self, now: Instant, is_log_lost: bool) {
        let is_elsewhere = |peer: &RaftPeer| {
            peer.generation.is_some()
                && peer.generation != self.raft.generation()
                && peer.commit > Index::ZERO
        };
        if self.raft.last() == Position::ZERO
            && (is_log_lost || self.ctx.peers.values().any(is_elsewhere))
        {
            self.leave_generation(now);
        }
    }

    /// Discards the log and continues in no generation.
    pub(crate) fn leave_generation(&mut self, now: Instant) {
        let Some(left) = self.raft.generation() else {
            return;
        };
        // The write that discards the log also stores a new incarnation. The node therefore never
        // acts as the old incarnation again, and cannot contradict the votes that it has cast.
        let incarnation = self.next_incarnation();
        self.reincarnate(now, incarnation, None);
        self.stage = GroupStage::Forming;
        self.left.insert(0, left);
        self.left.truncate(LEFT_MAX);
        self.ctx.disk.reset();
        self.raft.persist_hard_state(&mut self.ctx);
        self.creating = CreationState::new(self.ctx.disk.latest());
        self.broadcast_new_hello(now);
        self.event(Event::LeftGeneration(left));
    }

    /// Generates a new random incarnation.
    pub(crate) fn next_incarnation(&mut self) -> Incarnation {
        Incarnation::from_rng(&mut self.ctx.rng)
    }

    /// Replaces the Raft state with that of a new member, which has cast no vote and stores only
    /// `snapshot`. The caller must update the disk.
    fn reincarnate(&mut self, now: Instant, incarnation: Incarnation, snapshot: Option<&Manifest>) {
        if self.raft.leader().is_some() {
            self.event(Event::Leader(Term::ZERO, None));
        }
        self.raft = self.raft.next(incarnation, snapshot);
        self.set_generation_status(&ConflictState::default());
        self.creating = CreationState::default();
        self.merging = MergeState::default();
        self.recovering = RecoveryState::new(now);
        (self.applied, self.commands) = (Index::ZERO, 0);
        self.voters_before_failure = 0;
        for handshake in self.handshakes.values_mut() {
            handshake.pong = 0;
        }
    }

    /// Joins another generation as a learner that stores only the snapshot of `manifest`. The
    /// caller must persist the snapshot and then the hard state in a single write.
    pub(crate) fn enter(
        &mut self,
        now: Instant,
        incarnation: Incarnation,
        manifest: &Manifest,
        (conflict_state, commands): (&ConflictState, u64),
    ) {
        self.reincarnate(now, incarnation, Some(manifest));
        self.stage = GroupStage::Member;
        self.set_generation_status(conflict_state);
        (self.applied, self.commands) = (manifest.position.index, commands);
        self.ctx.disk.drop_held();
        self.raft.reset_election_timer(&mut self.ctx, now);
        self.broadcast_new_hello(now);
    }

    /// Returns the genesis entry of a generation that continues `parent`. Its only voter is this
    /// node, in a new incarnation.
    pub(crate) fn recovery_genesis(&mut self, parent: Generation) -> Genesis {
        let mut nonce = [0; 32];
        self.ctx.rng.fill_bytes(&mut nonce);
        let creator = Member {
            peer: self.raft.me().peer,
            incarnation: self.next_incarnation(),
        };
        Genesis {
            retention: crate::Retention::default(),
            group: self.id,
            nonce,
            rules: self.recovery_rules(),
            creator,
            parent: Some(parent),
            // A recovered generation starts from a snapshot, which holds its epoch and age.
            epoch: 0,
            created_at: WallTime::default(),
        }
    }
}
