//! Switches a member to another generation.
//!
//! A member leaves its generation only after it has downloaded a snapshot of the target generation.
//! Until then, its own state may be the best surviving copy. Once it has the snapshot, the member
//! can continue even if all members of the target generation fail.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::stages::Goal;
use crate::generations::creating::CreationState;
use crate::generations::merging::{SwitchReason, SwitchTarget};
use crate::snapshots::{CatchUp, CatchUpOutput, Gap};
use crate::{
    Ancestor, ConflictDecision, Discarded, Envelope, Event, Index, Member, Message, ReadError,
    Recovery, SessionOwner, Snapshot, Version,
};

/// A pending generation switch, which is downloading the target's snapshot.
pub(crate) struct GenerationSwitch {
    target: SwitchTarget,
    pub(super) catch_up: CatchUp,
}

impl GenerationSwitch {
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.catch_up.poll_timeout()
    }
}

impl GroupMachine {
    /// Returns whether a message comes from the source of the pending generation switch.
    pub(crate) fn is_from_switch_source(&self, envelope: &Envelope, from: Member) -> bool {
        self.switch.as_ref().is_some_and(|switch| {
            let SwitchTarget {
                source, generation, ..
            } = switch.target;
            source == from && envelope.generation == Some(generation)
        })
    }

    /// Handles a part of the target's snapshot, or the response that no suitable snapshot exists.
    pub(crate) fn on_switch_message(&mut self, now: Instant, from: Member, message: Message) {
        let Some(switch) = &mut self.switch else {
            return;
        };
        let is_recovery = switch.target.reason == SwitchReason::Recovered;
        match message {
            Message::Manifest(None) if !is_recovery => self.try_next_source(now),
            Message::Manifest(manifest) => {
                self.group.merging.record_progress(now);
                let manifest = manifest.map(|manifest| *manifest);
                switch.catch_up.manifest(now, from.peer, manifest);
            }
            Message::Chunk {
                position,
                number,
                bytes,
            } => {
                self.group.merging.record_progress(now);
                let catch_up = &mut switch.catch_up;
                catch_up.chunk(now, from.peer, position, number, bytes);
            }
            _ => {}
        }
    }

    /// Postpones the timeouts that wait for `peer`, whose data is arriving.
    pub(super) fn on_receiving(&mut self, now: Instant, peer: PeerId) {
        // A deposed leader still serves a catch-up, which must not delay the next election.
        if self.catch_up.is_none() && self.event_fetch.is_none() {
            self.group.raft.on_receiving(&mut self.group.ctx, now, peer);
        }
        for catch_up in self.catch_ups() {
            catch_up.receiving(now, peer);
        }
        if let Some(fetch) = &mut self.event_fetch {
            fetch.receiving(now, peer);
        }
    }

    fn try_next_source(&mut self, now: Instant) {
        self.switch = None;
        let next = now + self.group.config.heartbeat_interval;
        self.group.merging.record_failure(next);
    }

    /// Selects a target generation, downloads its snapshot, and switches once the download is
    /// complete.
    pub(crate) fn advance_generation_switch(&mut self, now: Instant) {
        if self.is_switching() || self.group.keeps_generation() {
            return;
        }
        let group = &self.group;
        let is_wanted = |switch: &GenerationSwitch| {
            switch.catch_up.has_sources()
                && !switch.catch_up.is_complete()
                && group.is_valid_switch_target(now, &switch.target)
        };
        if !self.switch.as_ref().is_some_and(is_wanted) {
            let target = self.group.successor_generation(now);
            let target = target.or_else(|| self.group.next_switch_target(now));
            self.switch = target.map(|to| self.start_switch(now, to));
        }
        let Some(switch) = &mut self.switch else {
            return;
        };
        let above = match switch.target.reason {
            SwitchReason::Sealed(seal) => Some(seal.summary),
            SwitchReason::Recovered => None,
        };
        while let Some((peer, message)) = switch.catch_up.poll_message() {
            let message = match message {
                Message::FetchManifest => Message::FetchState {
                    above: above.map(Box::new),
                },
                message => message,
            };
            // The source drops a request that overtakes this member's first hello. A hello waits
            // for the pending writes, so the request must wait for them too.
            self.group.send_due_hellos(now);
            self.group.send_durably(peer, message);
        }
        if let Some(CatchUpOutput::Snapshot(snapshot)) = switch.catch_up.poll_output() {
            let target = switch.target;
            self.switch = None;
            self.begin_switch(now, target, snapshot);
        }
    }

    fn start_switch(&self, now: Instant, target: SwitchTarget) -> GenerationSwitch {
        let SwitchTarget {
            source, generation, ..
        } = target;
        let gap = Gap {
            generation,
            have: Index::ZERO,
            target: Index(1),
            is_canonical: self.replica.is_canonical(),
            buffer_len: self.download_buffer_len(),
        };
        let sources = [(source, gap.target)];
        let config = &self.group.config;
        let catch_up = CatchUp::of_snapshot(now, config, &gap, &sources, source.peer);
        GenerationSwitch { target, catch_up }
    }

    /// Checks the downloaded `snapshot`, and starts the stages of the switch to its generation.
    fn begin_switch(&mut self, now: Instant, target: SwitchTarget, snapshot: Snapshot) {
        let Some(parent) = self.group.raft.generation() else {
            return;
        };
        let Some(downloaded) = self.check_download(snapshot) else {
            return;
        };
        let theirs = &downloaded.header.conflict_state;
        let summary = theirs.summary(target.generation);
        let ancestor = match target.reason {
            SwitchReason::Recovered => match theirs.ancestor(&parent) {
                Some(ancestor) => Some(ancestor),
                // The snapshot does not descend from this generation, although its source claimed
                // so.
                None => return,
            },
            // Repeat the comparison of the two generations with the downloaded snapshot. A lagging
            // source may send a snapshot that predates the writes or the rank with which its
            // generation won. Switching to that snapshot could discard the last copy of this
            // member's state.
            SwitchReason::Sealed(seal)
                if seal.summary.decision(&summary, &self.group.config)
                    != ConflictDecision::Switch
                    && !mutant!(self.group.config, LeavesWithLosingState) =>
            {
                return self.try_next_source(now);
            }
            SwitchReason::Sealed(_) => None,
        };
        let goal = Goal::Switch(Box::new((target, downloaded, ancestor)));
        self.begin_transition(now, goal);
    }

    /// Returns whether a generation that was recovered from `ancestor` certainly contains every
    /// entry that this member knows to be committed.
    ///
    /// This holds if this member made its promise for the recovery attempt that created the
    /// generation, which the digests show. Having made a promise is not enough. It may belong to an
    /// earlier attempt that failed, and a generation from a later attempt, forced or not, may lack
    /// those entries.
    pub(super) fn is_included_in(&self, ancestor: &Ancestor) -> bool {
        let promise_digest = self.group.recovering.promise_digest();
        let is_ours = promise_digest == ancestor.promise_digest
            || mutant!(self.group.config, PromiseDigestNotChecked);
        self.replica.applied().index == Index::ZERO || (promise_digest.is_some() && is_ours)
    }

    /// Joins the generation of `snapshot` as a learner in a new incarnation. The member had applied
    /// its old log up to `index`, with this many client `commands`, and `state` is the result.
    pub(super) fn finish_switch(
        &mut self,
        now: Instant,
        (target, ancestor): (SwitchTarget, Option<Ancestor>),
        snapshot: &Arc<Snapshot>,
        (index, commands): (Index, u64),
        state: Option<Vec<Bytes>>,
    ) {
        let Some(parent) = self.group.raft.generation() else {
            return;
        };
        let mut total_commands = commands;
        if let SwitchReason::Sealed(seal) = target.reason {
            self.group.raft.record_left(seal);
            total_commands = seal.commands.max(commands);
        }
        let owner = SessionOwner {
            member: Member {
                peer: self.group.raft.me().peer,
                incarnation: self.group.next_incarnation(),
            },
            run: self.group.raft.run(),
            is_client: false,
        };
        self.enter(now, snapshot, owner);
        if let Some(ancestor) = ancestor {
            self.client.reset_as(owner);
            self.complete_calls();
            self.reads.generation_left();
            self.report_recovery(index, &ancestor, state);
        } else {
            let into = target.generation;
            self.client.discard(owner, parent, into);
            self.complete_calls();
            let outputs = &mut self.group.ctx.outputs;
            self.reads.fail_all(ReadError::Discarded, outputs);
            self.group.event(Event::Discarded(Box::new(Discarded {
                version: Version {
                    generation: parent,
                    index,
                },
                into,
                commands,
                total_commands,
                state: state.unwrap_or_default(),
            })));
            self.group.event(Event::Joined(into));
        }
        self.group.report_voting_change();
    }

    /// Starts the incarnation of `owner` in the generation of `snapshot`, which is all that the
    /// member stores afterwards.
    pub(super) fn enter(&mut self, now: Instant, snapshot: &Arc<Snapshot>, owner: SessionOwner) {
        self.replica.set_owner(owner);
        let applied = (self.replica.conflict_state(), self.replica.commands());
        let incarnation = owner.member.incarnation;
        self.group
            .enter(now, incarnation, &snapshot.manifest, applied);
        self.reset_transfers();
        self.record_restored(snapshot);
        self.report_missing_events();
        self.save_snapshot(now, snapshot, true);
        // The hard state is persisted in the same write that discards the log.
        self.group.raft.persist_hard_state(&mut self.group.ctx);
        self.group.creating = CreationState::new(self.group.ctx.disk.latest());
    }

    /// Reports that the group continues in a generation that was recovered from `ancestor`, in
    /// which this member had `applied` its log.
    pub(super) fn report_recovery(
        &mut self,
        applied: Index,
        ancestor: &Ancestor,
        state: Option<Vec<Bytes>>,
    ) {
        let Some(generation) = self.group.raft.generation() else {
            return;
        };
        self.group.event(Event::Recovered(Box::new(Recovery {
            parent: Version {
                generation: ancestor.generation,
                index: applied,
            },
            generation,
            at: ancestor.at,
            is_proved: ancestor.promise_digest.is_some(),
            state,
        })));
        self.group.event(Event::Joined(generation));
    }
}
