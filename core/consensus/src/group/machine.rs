//! [`GroupMachine`], which owns the components of a node and runs its turns.

use std::cell::Cell;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::time::Instant;

use super::held_events::HeldEvents;
use super::lifecycle::Lifecycle;
use super::stage::{Ending, Stage};
use super::transfer::TransferRequest;
use super::transitions::AbandonedGenerations;
use crate::application::ReplicatedState;
use crate::config::Config;
use crate::context::Context;
use crate::driver::{Event, Identity, Input, MemberOptions, Output, ReadError};
use crate::entries::{Capabilities, SessionOwner};
use crate::ids::Term;
use crate::member::{Exit, GroupMember, Replacement};
use crate::node::{LocalNode, SEARCH_TIMEOUT, report_deletions};
use crate::raft::InputKind;
use crate::raft::{Log, Raft};
use crate::replica::Replica;
use crate::snapshots::EventFetch;
use crate::storage::{InstallError, Recovered, RestoreError, StorageError};

/// The number of invariant checks between two full scans of the log.
const FULL_CHECK_EVERY: u32 = 1_024;

/// The sans-IO state machine of one group member.
///
/// A driver runs it like any other [`Machine`], but may also pass several inputs before it drains
/// the outputs. Those inputs are then batched into one disk write and one append for each member.
/// The processing of such a batch is called a *turn*.
pub struct GroupMachine {
    pub(super) node: LocalNode,
    pub(super) stage: Stage,
    pub(super) lifecycle: Lifecycle,
    pub(super) transfer: Option<TransferRequest>,
    pub(super) abandoned: AbandonedGenerations,
    pub(super) held_events: Option<HeldEvents>,
    /// The application's state before any command. It is retained from a restart until the member
    /// is first ready.
    pub(super) initial_state: Option<Vec<Bytes>>,
    pub(super) now: Instant,
    /// Whether an input or a timeout was handled since the outputs were last drained.
    pub(super) is_turn_open: bool,
    checks: Cell<u32>,
}

/// Checks the recovered data, and restores `replica` from its snapshot. A corrupt snapshot is
/// removed and recorded as damage.
fn restore(
    replica: &mut Replica,
    capabilities: Capabilities,
    recovered: &mut Recovered,
) -> Result<(), InstallError> {
    recovered.check().map_err(RestoreError)?;
    let mut entries = recovered.entries.iter();
    if let Some(difference) = entries.find_map(|entry| capabilities.difference_from(entry)) {
        return Err(RestoreError(difference.to_string()).into());
    }
    match recovered.snapshot.as_ref().map(|it| replica.install(it)) {
        Some(Err(InstallError::Storage(error @ StorageError::Corrupt { .. }))) => {
            recovered.snapshot = None;
            recovered.entries.clear();
            recovered.damage = Some(error.to_string());
            Ok(())
        }
        Some(Ok(())) => match capabilities.difference(&replica.rules()) {
            Some(difference) => Err(RestoreError(difference.to_string()).into()),
            None => Ok(()),
        },
        failed => failed.unwrap_or(Ok(())),
    }
}

impl GroupMachine {
    /// Creates a member that starts at `now` from the `recovered` contents of its store.
    ///
    /// `state` is the application's state before any command. `rng` must differ from the generator
    /// of every earlier incarnation, and `config` must be [valid](Config::validate).
    ///
    /// # Errors
    ///
    /// Returns an error if the recovered data belongs to another state machine, was written by a
    /// later version of the library, or has a log that does not continue from its snapshot. Also
    /// fails if the disk fails. A corrupt snapshot suspends the member instead.
    pub fn new(
        now: Instant,
        identity: Identity,
        config: Config,
        options: MemberOptions,
        mut recovered: Option<Recovered>,
        state: Box<dyn ReplicatedState>,
        rng: ChaCha8Rng,
    ) -> Result<Self, InstallError> {
        let capabilities = Capabilities {
            machine: state.signature(),
            supported_release: options.supported_release,
            requires_tickets: options.requires_tickets,
        };
        // The incarnation depends on whether the snapshot is intact, so the member sets the owner.
        let owner = SessionOwner::client(identity.peer, 0);
        let mut replica = Replica::new(config.clone(), owner, state)
            .with_supported_release(options.supported_release);
        let stored = recovered.as_ref().and_then(|it| it.hard_state.generation);
        let initial_state = stored.map(|_| replica.chunks());
        if let Some(recovered) = &mut recovered {
            restore(&mut replica, capabilities, recovered)?;
        }
        let mut ctx = Context::new(
            config,
            &identity,
            &options,
            capabilities,
            recovered.as_ref(),
            rng,
        );
        let raft = ctx
            .generation()
            .and(recovered.as_ref())
            .map(|recovered| Raft::new(&mut ctx, now, Log::recovered(recovered)));
        ctx.begin_run();
        if let Some(damage) = recovered.as_mut().and_then(|it| it.damage.take()) {
            ctx.event(Event::Suspended(damage));
        }
        let mut node = LocalNode::new(ctx, &identity, options, &replica);
        let snapshot = recovered.and_then(|recovered| recovered.snapshot);
        let stage = match node.ctx.generation().zip(raft) {
            Some((generation, raft)) => {
                let mut member =
                    GroupMember::new(now, &mut node, generation, raft, replica, snapshot.as_ref());
                member.record_restart();
                Stage::Member(member)
            }
            None => Stage::forming(now, replica),
        };
        let reconnect_by = stage.member().map(|_| now + SEARCH_TIMEOUT);
        let mut machine = Self {
            node,
            stage,
            lifecycle: Lifecycle::new(options.checks_readiness, reconnect_by),
            transfer: None,
            abandoned: AbandonedGenerations::default(),
            held_events: options.holds_events.then(HeldEvents::default),
            initial_state,
            now,
            is_turn_open: true,
            checks: Cell::new(0),
        };
        machine.update_topology();
        if snapshot.is_some() {
            machine.record_events();
        }
        report_deletions(&mut machine.node.ctx);
        Ok(machine)
    }

    /// Processes the effects of all inputs and timeouts since the last turn. Each step can change
    /// the stage.
    fn turn(&mut self) {
        self.advance_replacement();
        let result = self.advance();
        self.follow(result);
        if let Stage::Replacing(_) = self.stage {
            self.wait_for_replacement();
        }
        if let Stage::Stopped(..) = self.stage {
            let node = &mut self.node;
            node.calls.client_mut().stop();
            node.calls.complete(&mut node.ctx);
            node.reads
                .fail_all(ReadError::Stopped, &mut node.ctx.outputs);
        }
    }

    /// Performs the turn of a node that participates in its group.
    fn advance(&mut self) -> Result<(), Exit> {
        let now = self.now;
        match &mut self.stage {
            Stage::Member(member) => member.advance_log(now, &mut self.node)?,
            Stage::Forming { .. } => self.wait_for_generation(),
            Stage::Replacing(_) | Stage::Stopped(..) => return Ok(()),
        }
        let node = &mut self.node;
        let stage = &mut self.stage;
        self.lifecycle.advance_start(now, node, stage);
        match stage.active() {
            Some(member) => member.send_due_hellos(now, node),
            None => node.send_due_hellos(now, |_, _, _| {}),
        }
        stage.update_claim(node);
        if let Some(member) = stage.active_mut() {
            member.use_log(now, node);
        }
        node.fetch_events(now, stage.raft().and_then(Raft::leader));
        node.events.advance(&mut node.ctx);
        node.ctx.flush();
        node.versions
            .update(&mut node.ctx, stage.raft(), stage.replica());
        if let Some(member) = stage.active_mut() {
            member.compare_digests(node)?;
            self.initial_state.take_if(|_| member.has_current_log(node));
        }
        self.end_transfer();
        self.advance_departure();
        self.update_topology();
        Ok(())
    }

    /// Handles the timeouts of the local requests, while the node has no generation.
    fn wait_for_generation(&mut self) {
        let node = &mut self.node;
        node.calls.fence(&mut node.ctx, None);
        node.calls.client_mut().outgoing(self.now, None, Term::ZERO);
        node.deletion.poll_attempt(self.now, &node.ctx.config);
        self.expire_requests();
    }

    /// Serves the local requests of a node that is replacing its state.
    fn wait_for_replacement(&mut self) {
        self.expire_requests();
        self.end_transfer();
        self.node.events.write(&mut self.node.ctx);
        self.node.ctx.flush();
        // Leaving earlier could remove the only copy of the state that the member is recovering.
        if self
            .lifecycle
            .poll_timeout()
            .is_some_and(|at| at <= self.now)
        {
            self.advance_departure();
        }
    }

    /// Ends the reads and calls that end without a leader.
    fn expire_requests(&mut self) {
        let node = &mut self.node;
        let retry = node.ctx.config.query_timeout;
        node.reads.outgoing(self.now, None, Term::ZERO, retry);
        node.reads.expire(self.now, &mut node.ctx.outputs);
        node.calls.complete(&mut node.ctx);
    }

    fn end_transfer(&mut self) {
        let ctx = &mut self.node.ctx;
        let raft = self.stage.raft();
        self.transfer.take_if(|it| it.report(self.now, ctx, raft));
    }

    fn advance_departure(&mut self) {
        match self
            .lifecycle
            .advance_departure(self.now, &mut self.node, &mut self.stage)
        {
            Some(Ending::Halted) => self.shut_down(),
            Some(_) => self.depart(),
            None => {}
        }
    }

    pub(super) fn update_topology(&mut self) {
        if self.node.topology.is_reader() && self.stage.participates() {
            let conditions = self.stage.leaf_conditions(&self.node);
            self.node
                .topology
                .update(self.now, &self.node.ctx, &conditions);
        }
    }

    /// Starts the strong read of the readiness check if one is due, and returns whether it did.
    fn check_readiness(&mut self) -> bool {
        let now = self.now;
        let node = &mut self.node;
        let leadership = self.stage.active().and_then(GroupMember::leadership);
        let timeout = node.ctx.config.query_timeout;
        let readiness = node.readiness.as_mut();
        let has_started =
            readiness.is_some_and(|it| it.update(now, leadership, &mut node.reads, timeout));
        if let Some(member) = self.stage.active_mut().filter(|_| has_started) {
            member
                .raft_mut()
                .record_input(&node.ctx, now, InputKind::Waking);
            member.expect_leader_response(now, &mut node.ctx);
        }
        has_started
    }

    /// Lends the state to the next job that needs it. Returns whether there are further outputs.
    ///
    /// This runs after all other outputs, because the driver reads the state when it handles them.
    fn start_state_job(&mut self) -> bool {
        let ctx = &mut self.node.ctx;
        let result = match &mut self.stage {
            Stage::Member(member) => Ok(member.start_state_job(self.now, ctx)),
            Stage::Replacing(replacement) => replacement.start_state_job(self.now, ctx),
            Stage::Forming { .. } | Stage::Stopped(..) => Ok(false),
        };
        result.unwrap_or_else(|reason| {
            self.stop(reason);
            self.is_turn_open = true;
            true
        })
    }
}

impl Machine for GroupMachine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.now = now;
        self.is_turn_open = true;
        let result = self.on_input(now, input);
        self.follow(result);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.is_turn_open = true;
        if self.stage.participates()
            && let Some(fetch) = self.node.events.pending_fetch_mut()
        {
            fetch.handle_timeout(now);
        }
        if let Some(member) = self.stage.active_mut() {
            let result = member.handle_timeout(now, &mut self.node);
            self.follow(result);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        fn earliest<const N: usize>(
            deadlines: [(Option<Instant>, &'static str); N],
        ) -> Option<(Instant, &'static str)> {
            let pending = deadlines.into_iter();
            pending.filter_map(|(at, label)| Some((at?, label))).min()
        }
        let node = &self.node;
        let stage = &self.stage;
        let transfer = self.transfer.map(TransferRequest::deadline);
        let restore = stage.replacement().and_then(Replacement::poll_timeout);
        let requests = earliest([
            (restore, "repeated restore"),
            (node.reads.poll_timeout(), "reads"),
            (transfer, "transfer result"),
            (self.lifecycle.poll_timeout(), "departure"),
        ]);
        if !stage.participates() {
            return requests.filter(|_| stage.ending().is_none());
        }
        let fetch = node.events.pending_fetch();
        let topology = node
            .topology
            .poll_timeout(&node.ctx.config, || stage.leaf_conditions(node));
        let peers = earliest([
            (node.handshakes.poll_timeout(), "hello"),
            (topology, "bonds between readers"),
            (node.calls.client().poll_timeout(), "calls"),
            (node.deletion.poll_timeout(), "deletion"),
            (fetch.and_then(EventFetch::poll_timeout), "missing events"),
        ]);
        let member = stage
            .active()
            .and_then(|member| member.poll_timeout(self.now, node));
        [requests, peers, member].into_iter().flatten().min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        loop {
            let output = match &mut self.held_events {
                Some(held) => held.next_output(&mut self.node.ctx),
                None => self.node.ctx.outputs.pop_front(),
            };
            if output.is_some() {
                return output;
            }
            if self.is_turn_open {
                self.turn();
                self.is_turn_open = self.check_deletion() || self.check_readiness();
            } else if !self.start_state_job() {
                return None;
            }
        }
    }

    fn check_invariants(&self) {
        let checks = self.checks.get().wrapping_add(1);
        self.checks.set(checks);
        if let Some(member) = self.stage.active() {
            member.check(checks.is_multiple_of(FULL_CHECK_EVERY));
        }
    }
}
