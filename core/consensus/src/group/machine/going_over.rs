//! Switches a member to another generation.
//!
//! A member leaves its generation only after it has downloaded a snapshot of the other one. Until
//! then, its own state may be the best surviving copy. With the snapshot, the member does not
//! depend on the survival of the other generation's members.

use std::sync::Arc;

use smalti_base::id::Incarnation;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::creating::Creating;
use crate::group::merging::{Destination, Why};
use crate::raft::{CatchUp, Gained, Gap};
use crate::replica::Origin;
use crate::{
    Ancestor, Discarded, Envelope, Event, Generation, Index, Member, Message, Owner, ReadError,
    Recovery, Seal, Snapshot, StateMachine, StopReason, Verdict, Version,
};

/// A pending generation switch, which is downloading the target's snapshot.
pub(crate) struct Following {
    destination: Destination,
    catch_up: CatchUp,
}

impl Following {
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.catch_up.handle_timeout(now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.catch_up.poll_timeout()
    }
}

impl<S: StateMachine> GroupMachine<S> {
    /// Returns whether a message comes from the source of the pending generation switch.
    pub(crate) fn follows(&self, envelope: &Envelope, from: Member) -> bool {
        self.following.as_ref().is_some_and(|following| {
            let Destination {
                source, generation, ..
            } = following.destination;
            source == from && envelope.generation == Some(generation)
        })
    }

    /// Handles a part of the target's snapshot, or the response that no suitable snapshot exists.
    pub(crate) fn destination_message(&mut self, now: Instant, from: Member, message: Message) {
        let Some(following) = &mut self.following else {
            return;
        };
        let is_continued = following.destination.why == Why::Continued;
        match message {
            Message::Manifest(None) if !is_continued => self.try_another(now),
            Message::Manifest(manifest) => {
                self.group.merging.helped(now);
                let manifest = manifest.map(|manifest| *manifest);
                following.catch_up.manifest(now, from.peer, manifest);
            }
            Message::Chunk {
                position,
                number,
                bytes,
            } => {
                self.group.merging.helped(now);
                let catch_up = &mut following.catch_up;
                catch_up.chunk(now, from.peer, position, number, bytes);
            }
            _ => {}
        }
    }

    fn try_another(&mut self, now: Instant) {
        self.following = None;
        let next = now + self.group.config.heartbeat_interval;
        self.group.merging.refused(next);
    }

    /// Selects a target generation, downloads its snapshot, and switches once the download is
    /// complete.
    pub(crate) fn go_on_following(&mut self, now: Instant) {
        let group = &self.group;
        let is_wanted = |following: &Following| {
            following.catch_up.has_sources()
                && !following.catch_up.is_complete()
                && group.is_destination(now, &following.destination)
        };
        if !self.following.as_ref().is_some_and(is_wanted) {
            let destination = self.group.successor(now);
            let destination = destination.or_else(|| self.group.refuge());
            let destination = destination.or_else(|| self.group.next_destination(now));
            self.following = destination.map(|to| self.begin_to_follow(now, to));
        }
        let Some(following) = &mut self.following else {
            return;
        };
        let above = match following.destination.why {
            Why::Ended(seal) => Some(seal.summary),
            Why::Continued | Why::Deserted => None,
        };
        while let Some((peer, message)) = following.catch_up.poll_message() {
            let message = match message {
                Message::FetchManifest => Message::FetchState {
                    above: above.map(Box::new),
                },
                message => message,
            };
            self.group.send(peer, message);
        }
        if let Some(Gained::Snapshot(snapshot)) = following.catch_up.poll_gained() {
            let destination = following.destination;
            self.go_over(now, &destination, snapshot);
        }
    }

    fn begin_to_follow(&self, now: Instant, destination: Destination) -> Following {
        let Destination {
            source, generation, ..
        } = destination;
        let gap = Gap {
            generation,
            have: Index::ZERO,
            target: Index(1),
            is_canonical: self.replica.state().is_canonical(),
        };
        // Pretend that the source has compacted its log, so that the catch-up requests a snapshot
        // and no entries.
        let first_retained = Index(2);
        let sources = [(source, gap.target)];
        let config = &self.group.config;
        let catch_up = CatchUp::new(now, config, &gap, &sources, source.peer, first_retained);
        Following {
            destination,
            catch_up,
        }
    }

    /// Leaves the current generation for the generation of the downloaded `snapshot`.
    fn go_over(&mut self, now: Instant, destination: &Destination, snapshot: Snapshot) {
        let Some(parent) = self.group.raft.generation() else {
            return;
        };
        let snapshot = Arc::new(snapshot);
        let origin = match Origin::of(&snapshot) {
            Ok(origin) => origin,
            Err(error) => return self.group.stop(StopReason::Snapshot(error.0)),
        };
        match destination.why {
            Why::Continued => match origin.ancestor(&parent) {
                Some(ancestor) => self.follow_recovery(now, parent, &ancestor, &snapshot),
                // The snapshot does not descend from this generation, although its source claimed
                // so.
                None => self.following = None,
            },
            // A source that lags may lack the writes or the rank to which this generation has
            // yielded, and the member's own state may be the last copy.
            Why::Ended(seal)
                if seal.summary.verdict(&origin.summary, &self.group.config) != Verdict::Switch
                    && !mutant!(self.group.config, LeavesWithLosingState) =>
            {
                self.try_another(now);
            }
            Why::Ended(seal) => self.discard(now, parent, Some(seal), &snapshot),
            Why::Deserted => self.discard(now, parent, None, &snapshot),
        }
    }

    /// Switches to a generation that was recovered from the current one.
    fn follow_recovery(
        &mut self,
        now: Instant,
        parent: Generation,
        ancestor: &Ancestor,
        snapshot: &Arc<Snapshot>,
    ) {
        let applied = self.replica.applied().index;
        // A generation that was created under this member's promise contains every entry that the
        // member knows to be committed. However, the promise may belong to another attempt that
        // failed. A generation that was created later, with or without proof, may lack those
        // entries.
        let word = self.group.recovering.word();
        let is_ours = word == ancestor.word || mutant!(self.group.config, WordOfOthers);
        let is_included = applied == Index::ZERO || (word.is_some() && is_ours);
        let state = (!is_included).then(|| self.replica.chunks());
        let Some(owner) = self.enter_with(now, snapshot) else {
            return;
        };
        self.client.begin_anew(owner);
        self.complete_calls();
        self.asking.generation_left();
        self.tell_recovered(parent, applied, ancestor, state);
        self.group.note_voting();
    }

    /// Discards the current generation and joins the generation of `snapshot`.
    fn discard(
        &mut self,
        now: Instant,
        parent: Generation,
        seal: Option<Seal>,
        snapshot: &Arc<Snapshot>,
    ) {
        let (index, commands) = (self.replica.applied().index, self.replica.commands());
        let state = self.replica.chunks();
        if let Some(seal) = seal {
            self.group.raft.note_left(seal);
        }
        let Some(owner) = self.enter_with(now, snapshot) else {
            return;
        };
        let into = snapshot.manifest.generation;
        self.client.discard(owner, parent, into);
        self.complete_calls();
        let outputs = &mut self.group.ctx.outputs;
        self.asking.fail_all(ReadError::Discarded, outputs);
        self.group.event(Event::Discarded(Box::new(Discarded {
            version: Version {
                generation: parent,
                index,
            },
            into,
            commands,
            total_commands: seal.map_or(commands, |seal| seal.commands.max(commands)),
            state,
        })));
        self.group.event(Event::Joined(into));
        self.group.note_voting();
    }

    /// Joins the generation of `snapshot` as a learner in a new incarnation, which stores only the
    /// snapshot. Stops the member and returns `None` if the backup or the restore fails.
    fn enter_with(&mut self, now: Instant, snapshot: &Arc<Snapshot>) -> Option<Owner> {
        if let Err(reason) = self.back_up_log() {
            self.group.stop(reason);
            return None;
        }
        let incarnation = self.group.next_incarnation();
        let owner = Owner {
            member: Member {
                peer: self.group.raft.me().peer,
                incarnation,
            },
            run: self.group.raft.run(),
        };
        if let Err(error) = self.replica.go_over(owner, snapshot) {
            self.group.stop(StopReason::Snapshot(error.0));
            return None;
        }
        self.enter(now, snapshot, incarnation);
        Some(owner)
    }

    /// Starts a new incarnation in the generation of `snapshot`.
    pub(crate) fn enter(
        &mut self,
        now: Instant,
        snapshot: &Arc<Snapshot>,
        incarnation: Incarnation,
    ) {
        let (standing, commands) = (self.replica.standing(), self.replica.commands());
        self.group
            .enter(now, incarnation, &snapshot.manifest, (standing, commands));
        self.forget_transfers();
        self.shelf.put(now, Arc::clone(snapshot));
        self.saving.installed(snapshot, true, &mut self.group.ctx);
        // The hard state is persisted in the same write that discards the log.
        self.group.raft.persist_hard_state(&mut self.group.ctx);
        self.group.creating = Creating::new(self.group.ctx.disk.latest());
    }

    /// Reports that the group continues in a generation that was recovered from `parent`.
    pub(crate) fn tell_recovered(
        &mut self,
        parent: Generation,
        applied: Index,
        ancestor: &Ancestor,
        state: Option<Vec<bytes::Bytes>>,
    ) {
        let Some(generation) = self.group.raft.generation() else {
            return;
        };
        self.group.event(Event::Recovered(Box::new(Recovery {
            parent: Version {
                generation: parent,
                index: applied,
            },
            generation,
            at: ancestor.at,
            is_proved: ancestor.word.is_some(),
            state,
        })));
        self.group.event(Event::Joined(generation));
    }
}
