//! The clients on each node, which submit operations and record their outcomes.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::driver::{CallId, Input, Outcome, ReadId};
use smalti_consensus::entries::CommandsBuilder;
use smalti_consensus::ids::{Generation, Index};
use smalti_consensus::testing::{Command, CommandId, Harness, Operation, value_of};
use smalti_sim::rng::{Streams, below, chance, exponential};
use smalti_sim::time::SimTime;
use smalti_sim::{NodeIndex, OperationId};

use super::cluster::{RaftContext, RaftEvent};
use super::peers::peer;
use super::{excuses, rare};
use crate::Coverage;

/// The rate and the mix of client operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RaftWorkload {
    /// The average time between two operations of one node.
    pub(super) every: Duration,
    /// The maximum number of pending operations per node.
    pub(super) pending_max: usize,
    /// The number of registers.
    pub(super) keys: u8,
    /// The share of operations that are linearizable reads, in parts per million.
    pub(super) reads_ppm: u32,
    /// The share of writes that submit a batch of commands, in parts per million.
    pub(super) batch_ppm: u32,
    /// The share of operations that also cancel a pending call, in parts per million.
    pub(super) cancel_ppm: u32,
    /// The share of operations that also perform an admin action, in parts per million. A leader
    /// transfers leadership or removes a voter. Any other node changes its leadership preference.
    pub(super) transfer_ppm: u32,
    /// The maximum total number of operations of all nodes.
    pub(super) operations_max: u64,
}

/// The maximum number of commands in a batch.
const BATCH_MAX: u64 = 16;

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallOutcome {
    /// The command is pending.
    Pending,
    /// The command was applied and returned the previous value.
    Applied {
        generation: Generation,
        index: Index,
        before: u64,
        at: SimTime,
    },
    /// The command was applied before this time, but its output was lost.
    OutputLost(SimTime),
    /// The command was never applied.
    NotApplied,
    /// The outcome is unknown, or the command's generation was discarded.
    Unknown,
}

/// A command that a client has submitted.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteCall {
    pub(super) node: NodeIndex,
    pub(super) command: Command,
    pub(super) called: SimTime,
    pub(super) is_cancelled: bool,
    pub(super) end: CallOutcome,
}

/// A linearizable read.
#[derive(Clone, Debug)]
pub(super) struct ReadCall {
    pub(super) key: u8,
    pub(super) called: SimTime,
    /// Whether the node was the leader when the read was requested.
    was_leader: bool,
    /// The result, if the read has completed.
    pub(super) result: Option<ReadResult>,
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadResult {
    pub(super) generation: Generation,
    /// The applied index of the state that was read.
    pub(super) index: Index,
    pub(super) value: u64,
    pub(super) at: SimTime,
}

/// The client on one node.
struct RaftClient {
    /// The number of operations that have been due so far.
    acts: u32,
    /// The client id for the node's current boot.
    id: u32,
    commands: u32,
    pending: Vec<CallId>,
    pending_reads: usize,
    /// The reads of the node's current boot, indexed by read id. Read ids restart at zero with each
    /// boot.
    reads: Vec<usize>,
    rng: ChaCha8Rng,
}

/// The clients of all nodes.
pub(super) struct RaftClients {
    pub(super) workload: RaftWorkload,
    clients: Vec<RaftClient>,
    pub(super) calls: Vec<WriteCall>,
    pub(super) reads: Vec<ReadCall>,
    /// The operations that are enabled, or `None` if all are.
    allowed: Option<BTreeSet<OperationId>>,
    pub(super) done: Vec<OperationId>,
    operations: u64,
    values: u64,
    /// The time at which the clients stop.
    pub(super) until: SimTime,
    /// The time of the latest request that can transfer the leadership.
    pub(super) transferred_at: SimTime,
    /// The latest time at which an operator removed a voter that may be alive.
    pub(super) forced_at: SimTime,
}

impl RaftClients {
    pub(super) fn new(
        streams: &Streams,
        nodes: u32,
        workload: RaftWorkload,
        allowed: Option<BTreeSet<OperationId>>,
        until: SimTime,
    ) -> Self {
        let clients = (0..nodes).map(|node| RaftClient {
            acts: 0,
            id: 0,
            commands: 0,
            pending: Vec::new(),
            pending_reads: 0,
            reads: Vec::new(),
            rng: streams.stream(&format!("client {node}")),
        });
        Self {
            workload,
            clients: clients.collect(),
            calls: Vec::new(),
            reads: Vec::new(),
            allowed,
            done: Vec::new(),
            operations: 0,
            values: 0,
            until,
            transferred_at: SimTime::ZERO,
            forced_at: SimTime::ZERO,
        }
    }

    /// Resets the client of a node that has started, in the given boot.
    pub(super) fn started(&mut self, node: NodeIndex, boot: u32) {
        let client = &mut self.clients[node.0 as usize];
        client.id = (boot << 8) | node.0;
        client.commands = 0;
        client.pending_reads = 0;
        client.reads.clear();
    }

    /// Marks the outcomes of a crashed node's pending calls as unknown.
    pub(super) fn crashed(&mut self, node: NodeIndex) {
        let client = &mut self.clients[node.0 as usize];
        for call in client.pending.drain(..) {
            self.calls[call.0 as usize].end = CallOutcome::Unknown;
        }
    }

    /// Runs the operation of `node` that is due, and returns the time of the next one.
    pub(super) fn act(
        &mut self,
        node: NodeIndex,
        leads: bool,
        configured: LeadershipPreference,
        harness: &mut Harness,
        ctx: &mut RaftContext,
    ) -> Option<SimTime> {
        if self.operations >= self.workload.operations_max || ctx.now() >= self.until {
            return None;
        }
        let workload = self.workload;
        let client = &mut self.clients[node.0 as usize];
        // The mean of the distribution is about 1.5 half-lives, so this yields a mean of `every`.
        let half_life = workload.every.as_nanos() as u64 / 3 * 2;
        let next = Duration::from_nanos(exponential(&mut client.rng, half_life).max(1));
        let id = OperationId {
            host: node,
            boot: 0,
            point: None,
            number: client.acts,
        };
        client.acts += 1;
        // Each operation has its own generator, so that skipping others does not affect it.
        let own = ChaCha8Rng::seed_from_u64(client.rng.next_u64());
        let operation_enabled = self.allowed.as_ref().is_none_or(|it| it.contains(&id));
        if operation_enabled && ctx.is_up(node) {
            self.done.push(id);
            let of_client = std::mem::replace(&mut client.rng, own);
            self.operate(node, leads, configured, harness, ctx);
            self.clients[node.0 as usize].rng = of_client;
        }
        Some(ctx.now() + next)
    }

    /// Submits a random operation on a running node.
    fn operate(
        &mut self,
        node: NodeIndex,
        leads: bool,
        configured: LeadershipPreference,
        harness: &mut Harness,
        ctx: &mut RaftContext,
    ) {
        let workload = self.workload;
        let nodes = self.clients.len() as u32;
        let client = &mut self.clients[node.0 as usize];
        if chance(&mut client.rng, workload.cancel_ppm) && !client.pending.is_empty() {
            let slot = below(&mut client.rng, client.pending.len() as u64) as usize;
            let call = client.pending[slot];
            self.calls[call.0 as usize].is_cancelled = true;
            submit(node, Input::Cancel(call), harness, ctx);
        }
        let is_administered = chance(&mut client.rng, workload.transfer_ppm);
        if is_administered {
            self.transferred_at = ctx.now();
        }
        if is_administered && !leads && configured == LeadershipPreference::Normal {
            // With a factor of 1, the preference affects leadership transfers but does not lengthen
            // the election timeout, so the time limits of the checks still hold.
            let preference = if client.acts.is_multiple_of(2) {
                LeadershipPreference::Reluctant { factor: 1 }
            } else {
                configured
            };
            submit(node, Input::SetPreference(preference), harness, ctx);
        }
        if is_administered && leads {
            // The chosen voter may be alive. This models an operator who removes a voter that is
            // merely unreachable.
            let is_removal = client.acts.is_multiple_of(2);
            let wanted = client.acts / 2;
            let wanted = NodeIndex(wanted % nodes);
            let input = if is_removal {
                self.forced_at = ctx.now();
                Input::Remove(peer(wanted))
            } else {
                Input::TransferLeadership((client.acts % 4 == 1).then(|| peer(wanted)))
            };
            submit(node, input, harness, ctx);
        }
        let is_read = chance(&mut client.rng, workload.reads_ppm);
        let key = below(&mut client.rng, u64::from(workload.keys)) as u8;
        if client.pending.len() + client.pending_reads < workload.pending_max {
            if is_read {
                self.operations += 1;
                self.read(node, key, leads, harness, ctx);
            } else if chance(&mut client.rng, workload.batch_ppm) {
                self.write_many(node, harness, ctx);
            } else {
                self.operations += 1;
                self.write(node, key, harness, ctx);
            }
        }
    }

    /// Requests a linearizable read on `node`.
    pub(super) fn read(
        &mut self,
        node: NodeIndex,
        key: u8,
        was_leader: bool,
        harness: &mut Harness,
        ctx: &mut RaftContext,
    ) {
        let client = &mut self.clients[node.0 as usize];
        let id = ReadId(client.reads.len() as u64);
        client.reads.push(self.reads.len());
        client.pending_reads += 1;
        self.reads.push(ReadCall {
            key,
            called: ctx.now(),
            was_leader,
            result: None,
        });
        // Half of the reads wait for the replica, and the others behave like those of a gateway.
        let timeout = Duration::from_secs(id.0 % 2 * 30);
        submit(node, Input::Read(id, timeout), harness, ctx);
    }

    /// Submits a random command for the register `key` on `node`.
    pub(super) fn write(
        &mut self,
        node: NodeIndex,
        key: u8,
        harness: &mut Harness,
        ctx: &mut RaftContext,
    ) -> CallId {
        let (call, command) = self.call(node, key, ctx.now());
        submit(node, Input::Execute(call, command.encode()), harness, ctx);
        call
    }

    /// Submits a batch of commands for random registers on `node`, within the remaining budget of
    /// operations.
    fn write_many(&mut self, node: NodeIndex, harness: &mut Harness, ctx: &mut RaftContext) {
        let left = self.workload.operations_max - self.operations;
        let count = 1 + below(&mut self.clients[node.0 as usize].rng, left.min(BATCH_MAX));
        self.operations += count;
        let first = CallId(self.calls.len() as u64);
        let mut commands = CommandsBuilder::default();
        for _ in 0..count {
            let client = &mut self.clients[node.0 as usize];
            let key = below(&mut client.rng, u64::from(self.workload.keys)) as u8;
            let (_, command) = self.call(node, key, ctx.now());
            commands.push(&command.encode());
        }
        submit(
            node,
            Input::ExecuteMany(first, commands.take()),
            harness,
            ctx,
        );
    }

    /// Generates and records a random command of `node` for the register `key`.
    fn call(&mut self, node: NodeIndex, key: u8, now: SimTime) -> (CallId, Command) {
        let client = &mut self.clients[node.0 as usize];
        client.commands += 1;
        self.values += 1;
        let value = self.values;
        let operation = match below(&mut client.rng, 4) {
            0 => Operation::Put(value),
            1 => Operation::Append(value),
            2 => Operation::Add(value),
            _ => Operation::Swap(below(&mut client.rng, value), value),
        };
        let id = CommandId {
            client: client.id,
            number: client.commands,
        };
        let command = Command { id, key, operation };
        let call = CallId(self.calls.len() as u64);
        client.pending.push(call);
        self.calls.push(WriteCall {
            node,
            command,
            called: now,
            is_cancelled: false,
            end: CallOutcome::Pending,
        });
        (call, command)
    }

    /// Records the outcome of a call.
    pub(super) fn completed(
        &mut self,
        node: NodeIndex,
        id: CallId,
        outcome: &Outcome,
        now: SimTime,
        coverage: &mut Coverage,
    ) {
        let client = &mut self.clients[node.0 as usize];
        client.pending.retain(|pending| *pending != id);
        let call = &mut self.calls[id.0 as usize];
        coverage.reach(excuses::REQUESTS);
        call.end = match outcome {
            Outcome::Applied(version, outputs) => {
                let output = outputs.get(0).unwrap_or_default();
                if call.is_cancelled {
                    coverage.reach(rare::CANCELLED_TOO_LATE);
                }
                CallOutcome::Applied {
                    generation: version.generation,
                    index: version.index,
                    before: value_of(&output).expect("outputs are eight bytes"),
                    at: now,
                }
            }
            Outcome::OutputLost { .. } => {
                coverage.reach(rare::OUTPUT_LOST);
                CallOutcome::OutputLost(now)
            }
            Outcome::Cancelled => {
                assert!(
                    call.is_cancelled,
                    "{id:?} ends as cancelled, but was never cancelled"
                );
                coverage.reach(rare::CANCELLED);
                CallOutcome::NotApplied
            }
            Outcome::Rejected(_) => CallOutcome::NotApplied,
            Outcome::Discarded { .. } => {
                coverage.reach(rare::CALL_DISCARDED);
                CallOutcome::Unknown
            }
            Outcome::Unknown => CallOutcome::Unknown,
        };
    }

    /// Records the result of a read, which `result` returns for its key.
    pub(super) fn read_ready(
        &mut self,
        node: NodeIndex,
        id: ReadId,
        result: impl Fn(u8) -> ReadResult,
        leads: bool,
        coverage: &mut Coverage,
    ) {
        let client = &mut self.clients[node.0 as usize];
        let read = &mut self.reads[client.reads[id.0 as usize]];
        if read.was_leader && !leads {
            coverage.reach(rare::READ_AFTER_LEADING);
        }
        coverage.reach(excuses::REQUESTS);
        read.result = Some(result(read.key));
        client.pending_reads -= 1;
    }

    /// Records a failed read, and returns the time at which it was requested.
    pub(super) fn read_failed(
        &mut self,
        node: NodeIndex,
        id: ReadId,
        coverage: &mut Coverage,
    ) -> SimTime {
        let client = &mut self.clients[node.0 as usize];
        client.pending_reads -= 1;
        coverage.reach(excuses::REQUESTS);
        coverage.reach(rare::READ_FAILED);
        self.reads[client.reads[id.0 as usize]].called
    }

    /// Returns whether `node` has a pending call or read.
    pub(super) fn has_pending(&self, node: NodeIndex) -> bool {
        let client = &self.clients[node.0 as usize];
        !client.pending.is_empty() || client.pending_reads > 0
    }

    /// Schedules the first operation of every node.
    pub(super) fn begin(&self, ctx: &mut RaftContext) {
        for node in 0..self.clients.len() as u32 {
            ctx.schedule(ctx.now(), RaftEvent::Client(NodeIndex(node)));
        }
    }
}

/// Delivers a request of an application or an operator, and records it in the harness.
pub(super) fn submit(node: NodeIndex, input: Input, harness: &mut Harness, ctx: &mut RaftContext) {
    harness.input(&peer(node), &input);
    ctx.deliver(node, input);
}
