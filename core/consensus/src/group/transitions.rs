//! The changes between the stages of a node: creating, joining and leaving a generation, deleting
//! the group, and stopping.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::machine::GroupMachine;
use super::stage::{Ending, Stage};
use crate::driver::{Creation, Event, Output, StopReason};
use crate::entries::Genesis;
use crate::generations::{GenerationConfirmation, admits_members};
use crate::ids::{Generation, Index, Member, Term};
use crate::member::{Exit, Goal, GroupMember, Replacement, ReplacementEnd, first_rules};
use crate::messages::{Hello, Message};
use crate::node::{record_deletions, send_deletions};
use crate::raft::{Log, Raft};
use crate::replica::Replica;

/// The number of dead generations that a node remembers. If it remembered only one, members without
/// a log could alternate between two dead generations forever.
const ABANDONED_MAX: usize = 16;

/// The generations that this run has left without a successor, the latest first.
#[derive(Default)]
pub(super) struct AbandonedGenerations(Vec<Generation>);

impl GroupMachine {
    /// Changes the stage if the member cannot continue.
    pub(super) fn follow(&mut self, result: Result<(), Exit>) {
        match result {
            Ok(()) => {}
            Err(Exit::Stop(reason)) => self.stop(reason),
            Err(Exit::Abandon) => {
                if let Some(member) = self.stage.active_mut() {
                    let replica = member.take_initial_replica();
                    self.leave_generation(replica);
                }
            }
            Err(Exit::Replace(goal)) => self.stage.change(|stage| match stage {
                Stage::Member(member) => {
                    Stage::Replacing(Box::new(Replacement::new(&mut self.node, member, goal)))
                }
                _ => unreachable!("only a member replaces its state"),
            }),
        }
    }

    // ---- Entering a generation ----

    /// Turns a forming node into a member of `generation`, in its current incarnation.
    fn enter(&mut self, now: Instant, generation: Generation) {
        let Stage::Forming { replica, .. } = &mut self.stage else {
            return;
        };
        let node = &mut self.node;
        node.ctx.set_generation(generation);
        let raft = Raft::new(&mut node.ctx, now, Log::default());
        self.stage = Stage::Member(GroupMember::new(
            now,
            node,
            generation,
            raft,
            replica.take_initial(),
            None,
        ));
        node.handshakes.announce(now);
        node.ctx.event(Event::Joined(generation));
    }

    /// Creates a generation with this node as its only voter.
    pub(super) fn create(&mut self, now: Instant, creation: Creation) {
        let (&Stage::Forming { since, .. }, true) =
            (&self.stage, self.stage.is_candidate(&self.node))
        else {
            return;
        };
        let ctx = &mut self.node.ctx;
        // A random nonce makes each generation unique, even if one node creates the group
        // repeatedly. Otherwise, the node could mistake delayed messages of an earlier generation
        // for messages of the new one.
        let nonce = if mutant!(ctx.config, GenerationWithoutFreshBytes) {
            [0; 32]
        } else {
            ctx.nonce()
        };
        let genesis = Genesis {
            group: self.node.group,
            nonce,
            creator: ctx.me(),
            parent: None,
            epoch: creation.epoch,
            created_at: creation.time,
            rules: first_rules(ctx),
            retention: self.node.options.retention,
        };
        let confirmation = if creation.is_restore {
            GenerationConfirmation::Restoring
        } else {
            GenerationConfirmation::Awaited
        };
        ctx.end_suspension();
        self.enter(now, genesis.generation());
        if let Some(member) = self.stage.active_mut() {
            // The group's clock starts at the time when its creator began to look for the group.
            member.observe_time(since, &self.node);
            let ctx = &mut self.node.ctx;
            member.raft_mut().append_genesis(ctx, genesis);
            ctx.mark_generation_write();
            member.lead_as_creator(now, ctx, confirmation);
        }
    }

    /// Makes a forming node join `generation`, to which the sender of `hello` belongs. The
    /// generation need not have a leader.
    pub(super) fn join(&mut self, now: Instant, generation: Generation, hello: &Hello) {
        // Do not rejoin a generation that this node has left, unless the peer has a log. Otherwise,
        // members without a log would keep drawing each other back into a dead generation.
        let has_log = hello.leader.is_some() || hello.commit.max(hello.recovered) > Index::ZERO;
        let is_dead = self.node.ctx.hard_state().deletions.contains(&generation)
            || (self.abandoned.0.contains(&generation) && !has_log);
        if is_dead || !admits_members(&self.node.ctx.config, hello.winner) {
            return;
        }
        self.enter(now, generation);
        if let Some(member) = self.stage.active_mut() {
            member.on_clock_report(now, &self.node, hello.clock);
        }
    }

    // ---- Leaving a generation ----

    /// Starts the next stage of a replacement, or enters the next generation after the last one.
    pub(super) fn advance_replacement(&mut self) {
        if let Stage::Replacing(replacement) = &mut self.stage
            && let Some((member, result)) = replacement.advance(self.now, &mut self.node)
        {
            self.stage = Stage::Member(member);
            self.follow(result.map_err(Exit::Stop));
        }
    }

    /// Discards the log, and continues with the initial `replica` in no generation.
    fn leave_generation(&mut self, replica: Replica) {
        let Some(member) = self.stage.member() else {
            return;
        };
        let left = member.generation();
        let node = &mut self.node;
        if member.raft().leader().is_some() {
            node.ctx.event(Event::Leader(Term::ZERO, None));
        }
        self.stage = Stage::forming(self.now, replica);
        self.abandoned.0.insert(0, left);
        self.abandoned.0.truncate(ABANDONED_MAX);
        let incarnation = node.ctx.next_incarnation();
        node.ctx.disk.reset();
        node.begin_incarnation(self.now, incarnation);
        let owner = node.session_owner();
        node.calls.client_mut().continue_as(owner);
        node.ctx.event(Event::LeftGeneration(left));
        self.record_events();
    }

    /// Queues and publishes the events of the current replica.
    pub(super) fn record_events(&mut self) {
        let node = &mut self.node;
        let stage = &self.stage;
        if let Err(reason) = node
            .events
            .record(&mut node.ctx, stage.replica(), stage.log())
        {
            self.stop(reason);
        }
    }

    // ---- Deletion ----

    /// Ends the node's generation if it was deleted. Returns whether the stage has changed.
    pub(super) fn check_deletion(&mut self) -> bool {
        let member = match &mut self.stage {
            Stage::Member(member) => member,
            // Without a log, a passive member has nothing to preserve.
            Stage::Forming { .. } if self.node.ctx.is_passive => return self.abandon(),
            // A node that is leaving its generation repeats this check in the next one.
            _ => return false,
        };
        if !member.check_deletion(&self.node.ctx) {
            return false;
        }
        // A member may have missed the deletion while it was down. If it has not served the old
        // state since its restart, it continues as if it had started without stored state.
        let may_continue = !self.node.ctx.is_passive && !self.node.deletion.is_pending();
        let is_initial = member.has_initial_state();
        self.announce_deletion();
        match (self.initial_state.take(), self.stage.active_mut()) {
            (_, Some(member)) if may_continue && is_initial => {
                let replica = Box::new(member.take_initial_replica());
                self.finish_reset(ReplacementEnd::Reset(replica));
            }
            (Some(initial), _) if may_continue => {
                self.follow(Err(Exit::Replace(Goal::Reset(initial))));
            }
            _ => self.stop_deleted(),
        }
        true
    }

    /// Records the deletion of the node's generation. Notifies the connected members, because they
    /// cannot learn the commit index from a member that has erased its log.
    fn announce_deletion(&mut self) {
        let (ctx, Some(member)) = (&mut self.node.ctx, self.stage.member()) else {
            return;
        };
        record_deletions(ctx, &member.own_deletion(ctx));
        for peer in ctx.bonded_peers() {
            send_deletions(ctx, peer);
        }
    }

    /// Leaves a deleted generation if the state is the initial one, and otherwise stops.
    pub(super) fn finish_reset(&mut self, end: ReplacementEnd) {
        let ReplacementEnd::Reset(replica) = end else {
            return self.stop_deleted();
        };
        // A suspended member defers its writes, and the events must wait for the one that leaves.
        self.node.ctx.end_suspension();
        self.leave_generation(*replica);
        self.node.events.tracker_mut().delete();
    }

    pub(super) fn stop_deleted(&mut self) {
        self.node.ctx.erase();
        self.stop(StopReason::Deleted);
    }

    /// Ends a node that stores no data, and returns whether it did. The record of any deletions
    /// remains.
    pub(super) fn abandon(&mut self) -> bool {
        let hard_state = self.node.ctx.hard_state();
        if hard_state.generation.is_some() || hard_state.is_suspended {
            return false;
        }
        if hard_state.deletions.is_empty() {
            self.depart();
        } else {
            self.stop_deleted();
        }
        true
    }

    // ---- Stopping ----

    /// Ends the member permanently and immediately, even if the group needs it.
    pub(super) fn depart(&mut self) {
        let ctx = &mut self.node.ctx;
        let members: Vec<Member> = ctx.members().map(|(member, _)| member).collect();
        for member in members {
            ctx.send_durably(member.peer, Message::Leave);
        }
        self.stop(StopReason::Left);
    }

    /// Stops like a crash, but stores the remaining events.
    pub(super) fn shut_down(&mut self) {
        self.stop(StopReason::ShutDown);
        self.node.events.write_last(&mut self.node.ctx);
    }

    pub(super) fn stop(&mut self, reason: StopReason) {
        let ending = match reason {
            StopReason::Left => Ending::Left,
            StopReason::Deleted => Ending::Deleted,
            _ => Ending::Halted,
        };
        let can_write = ending == Ending::Halted && !matches!(reason, StopReason::Storage(_));
        if let Some(member) = self.stage.active_mut().filter(|_| can_write) {
            member.on_halted(&mut self.node.ctx);
        }
        self.stage
            .change(|last| Stage::Stopped(ending, Box::new(last)));
        self.node.ctx.outputs.push_back(Output::Stopped(reason));
    }
}
