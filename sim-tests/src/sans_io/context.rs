//! The part of the event loop that an environment can access.

use std::collections::VecDeque;
use std::time::Duration;

use smalti_base::time::{Instant, WallTime};
use smalti_sim::NodeIndex;
use smalti_sim::internal::{FaultLayer, NodeClock};
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;
use smalti_sim::trace::{EventKind, Trace};

use super::queue::EventQueue;

/// An entry in the event queue.
pub(super) enum Scheduled<I, T> {
    /// An input for a node, which is delivered even if the node has restarted.
    Input(NodeIndex, I),
    /// An input that is delivered only to the given boot of the node.
    Reply(NodeIndex, u32, I),
    /// A wake-up to check the node's deadline.
    Timer(NodeIndex, u32),
    /// The end of a slow node's processing delay for one input. Ignored if the node has crashed
    /// since.
    SlowInput(NodeIndex, u32),
    /// An event for the environment.
    Event(T),
    /// A scheduled fault, identified by its index.
    Fault(usize),
}

pub(super) struct NodeStatus {
    pub(super) up: bool,
    pub(super) paused: bool,
    pub(super) boot: u32,
    pub(super) clock: NodeClock,
}

/// The services that the event loop provides to an [`Environment`](super::Environment).
///
/// The context gives access to the clocks, the event queue, the network faults, the random streams
/// and the trace. `I` is the input type of the state machines, and `T` is the event type of the
/// environment. See the [module documentation](super) for an example.
pub struct Context<I, T> {
    pub(super) now: SimTime,
    pub(super) queue: EventQueue<Scheduled<I, T>>,
    pub(super) due: VecDeque<(NodeIndex, I)>,
    pub(super) nodes: Vec<NodeStatus>,
    pub(super) faults: FaultLayer,
    pub(super) streams: Streams,
    pub(super) trace: Trace,
}

impl<I, T> std::fmt::Debug for Context<I, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

impl<I, T> Context<I, T> {
    /// Returns the current simulated time.
    #[must_use]
    pub const fn now(&self) -> SimTime {
        self.now
    }

    /// Returns the time on the monotonic clock of `node`.
    ///
    /// # Panics
    ///
    /// Panics if `node` does not exist.
    #[must_use]
    pub fn monotonic(&self, node: NodeIndex) -> Instant {
        self.nodes[node.0 as usize].clock.monotonic(self.now)
    }

    /// Returns the time on the wall clock of `node`.
    ///
    /// # Panics
    ///
    /// Panics if `node` does not exist.
    #[must_use]
    pub fn wall(&self, node: NodeIndex) -> WallTime {
        self.nodes[node.0 as usize].clock.wall(self.now)
    }

    /// Returns the boot number of `node`, which starts at zero and increases with each crash.
    ///
    /// # Panics
    ///
    /// Panics if `node` does not exist.
    #[must_use]
    pub fn boot(&self, node: NodeIndex) -> u32 {
        self.nodes[node.0 as usize].boot
    }

    /// Returns `true` if `node` is running. A paused node counts as running.
    #[must_use]
    pub fn is_up(&self, node: NodeIndex) -> bool {
        self.nodes
            .get(node.0 as usize)
            .is_some_and(|status| status.up)
    }

    /// Returns `true` if `node` is paused.
    #[must_use]
    pub fn is_paused(&self, node: NodeIndex) -> bool {
        self.nodes
            .get(node.0 as usize)
            .is_some_and(|status| status.paused)
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn nodes_count(&self) -> u32 {
        // The count fits, because node indices are `u32`.
        self.nodes.len() as u32
    }

    /// Returns the layer that applies network faults.
    pub const fn faults(&mut self) -> &mut FaultLayer {
        &mut self.faults
    }

    /// Returns the random streams of the run.
    #[must_use]
    pub const fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Returns the random streams for the current boot of `node`, for use by its state machine.
    ///
    /// # Panics
    ///
    /// Panics if `node` does not exist.
    #[must_use]
    pub fn streams_of(&self, node: NodeIndex) -> Streams {
        self.streams
            .branch(&format!("{node} life {}", self.boot(node)))
    }

    /// Delivers `input` to `node` at the current time, after the current step. The input is dropped
    /// if the node is down.
    pub fn deliver(&mut self, node: NodeIndex, input: I) {
        self.due.push_back((node, input));
    }

    /// Delivers `input` to `node` after `delay`. Like a network packet, the input arrives even if
    /// the node has restarted in the meantime.
    pub fn deliver_after(&mut self, delay: Duration, node: NodeIndex, input: I) {
        self.queue
            .push(self.now + delay, Scheduled::Input(node, input));
    }

    /// Delivers `input` to `node` at time `at`, even if the node has restarted in the meantime.
    pub fn deliver_at(&mut self, at: SimTime, node: NodeIndex, input: I) {
        self.queue
            .push(at.max(self.now), Scheduled::Input(node, input));
    }

    /// Delivers `input` to `node` after `delay`. Like the result of a disk write, the input is
    /// dropped if the node crashes first.
    ///
    /// # Panics
    ///
    /// Panics if `node` does not exist.
    pub fn reply_after(&mut self, delay: Duration, node: NodeIndex, input: I) {
        let boot = self.boot(node);
        self.queue
            .push(self.now + delay, Scheduled::Reply(node, boot, input));
    }

    /// Schedules a call of [`Environment::event`](super::Environment::event) with `event` at time
    /// `at`.
    pub fn schedule(&mut self, at: SimTime, event: T) {
        self.queue.push(at.max(self.now), Scheduled::Event(event));
    }

    /// Records a custom event in the trace. Inputs and timeouts are recorded automatically.
    pub fn trace(
        &mut self,
        node: NodeIndex,
        kind: EventKind,
        digest: u64,
        describe: impl FnOnce() -> String,
    ) {
        self.trace.record(self.now, node, kind, digest, describe);
    }
}
