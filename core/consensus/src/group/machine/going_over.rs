//! Going over to another generation, with its state in hand.
//!
//! A member leaves its generation only once it has the state of the other one: until then its own may be the best that is
//! left, and nobody depends on the other one to live on.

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

/// The state of another generation, on its way.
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
    /// Whether a message belongs to the state that is fetched from another generation.
    pub(crate) fn follows(&self, envelope: &Envelope, from: Member) -> bool {
        self.following.as_ref().is_some_and(|following| {
            let Destination {
                source, generation, ..
            } = following.destination;
            source == from && envelope.generation == Some(generation)
        })
    }

    /// A part of that state has come, or the news that there is none for us.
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

    /// Fetches the state of the generation that this member is to go over to, and goes over with it.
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
        // The state is wanted as a whole: none of its entries is asked for.
        let first_retained = Index(2);
        let sources = [(source, gap.target)];
        let config = &self.group.config;
        let catch_up = CatchUp::new(now, config, &gap, &sources, source.peer, first_retained);
        Following {
            destination,
            catch_up,
        }
    }

    /// Leaves the present generation, with the state of another one in hand.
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
                // It is not what its source has said it is.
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

    /// Goes on in a generation that continues the present one.
    fn follow_recovery(
        &mut self,
        now: Instant,
        parent: Generation,
        ancestor: &Ancestor,
        snapshot: &Arc<Snapshot>,
    ) {
        let applied = self.replica.applied().index;
        // All that this member knows to be committed is in what was created by its word. But that may have been on another
        // attempt, which came to nothing: members that have created a generation since, by proof or without, need not know of it.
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

    /// Discards the present generation for another one.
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

    /// Becomes a learner of the generation of `snapshot`, in another incarnation and with nothing but that. `None` where the
    /// state machine cannot read it: the member has stopped then.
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

    /// Begins another incarnation in the generation of `snapshot`.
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
        // In the write that drops the log.
        self.group.raft.persist_hard_state(&mut self.group.ctx);
        self.group.creating = Creating::new(self.group.ctx.disk.latest());
    }

    /// Tells that the group goes on in a generation that continues `parent`.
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
