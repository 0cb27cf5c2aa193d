//! The event loop.

use std::collections::VecDeque;
use std::time::Duration;

use smalti_base::Machine;
use smalti_base::time::Instant;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule, LinkFaults};
use smalti_sim::internal::{FaultLayer, NodeClock, digest};
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;
use smalti_sim::trace::{EventKind, Trace};

use super::context::{NodeStatus, Scheduled};
use super::queue::EventQueue;
use super::step_limit::StepLimiter;
use super::{Context, Environment};

/// The maximum number of inputs queued for a paused or slow node. Further inputs are dropped, as
/// with a full socket buffer.
const BACKLOG_MAX: usize = 65_536;

struct EventLoopNode<M: Machine> {
    /// The state machine, or `None` while the node is down.
    machine: Option<M>,
    /// The time of the earliest queued wake-up. Later queued wake-ups are stale.
    wake_at: SimTime,
    crash_after: Option<u32>,
    /// The inputs that arrived while the node was paused.
    backlog: VecDeque<M::Input>,
    /// The processing time per input, which is zero unless the node is slow.
    cost: Duration,
    /// Whether the node is processing an input, which ends with a [`Scheduled::SlowInput`].
    is_busy: bool,
    /// The inputs waiting to be processed by a slow node.
    queued: VecDeque<M::Input>,
}

/// A deterministic event loop that runs one state machine per node in an [`Environment`].
///
/// See the [module documentation](super) for an example.
pub struct EventLoop<M: Machine, E: Environment<M>> {
    nodes: Vec<EventLoopNode<M>>,
    environment: E,
    context: Context<M::Input, E::Event>,
    scheduled_faults: Vec<FaultEvent>,
    recorded_faults: Vec<FaultEvent>,
    step_limiter: StepLimiter,
}

impl<M: Machine, E: Environment<M>> std::fmt::Debug for EventLoop<M, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventLoop").finish_non_exhaustive()
    }
}

impl<M: Machine, E: Environment<M>> EventLoop<M, E> {
    /// Creates an event loop with no nodes and no faults. All randomness is derived from `seed`.
    #[must_use]
    pub fn new(seed: u64, environment: E) -> Self {
        let streams = Streams::new(seed);
        let context = Context {
            now: SimTime::ZERO,
            queue: EventQueue::new(),
            due: VecDeque::new(),
            nodes: Vec::new(),
            faults: FaultLayer::new(&streams, LinkFaults::default()),
            streams,
            trace: Trace::new(),
        };
        Self {
            nodes: Vec::new(),
            environment,
            context,
            scheduled_faults: Vec::new(),
            recorded_faults: Vec::new(),
            step_limiter: StepLimiter::default(),
        }
    }

    /// Sets the maximum number of inputs, timeouts and environment events per simulated second,
    /// across all nodes. The default is 10 million.
    ///
    /// A run that exceeds the limit panics with a diagnostic. This detects a livelock that would
    /// otherwise consume hours of CPU time. Set the limit to several times the value that
    /// [`EventLoop::busiest_second`] returns for a correct run.
    pub const fn limit_steps(&mut self, steps: u64) {
        self.step_limiter.limit(steps);
    }

    /// Returns the number of inputs, timeouts and environment events in the busiest simulated
    /// second so far.
    #[must_use]
    pub const fn busiest_second(&self) -> u64 {
        self.step_limiter.peak()
    }

    /// Adds a node, starts it immediately and returns its index.
    pub fn add_node(&mut self) -> NodeIndex {
        let node = NodeIndex(self.context.nodes_count());
        self.nodes.push(EventLoopNode {
            machine: None,
            wake_at: SimTime::NEVER,
            crash_after: None,
            backlog: VecDeque::new(),
            cost: Duration::ZERO,
            is_busy: false,
            queued: VecDeque::new(),
        });
        let clock = NodeClock::new();
        self.context.nodes.push(NodeStatus {
            up: false,
            paused: false,
            boot: 0,
            clock,
        });
        self.start(node);
        self.deliver_due();
        node
    }

    /// Applies the link properties of `schedule` and schedules its faults.
    pub fn add_faults(&mut self, schedule: &FaultSchedule) {
        self.apply(Fault::Links(schedule.links));
        for event in &schedule.events {
            let index = self.scheduled_faults.len();
            self.scheduled_faults.push(event.clone());
            self.context
                .queue
                .push(event.at.max(self.context.now), Scheduled::Fault(index));
        }
    }

    /// Injects `fault` immediately.
    pub fn apply(&mut self, fault: Fault) {
        self.inject(fault);
        self.deliver_due();
    }

    /// Delivers `input` to `node` immediately.
    pub fn input(&mut self, node: NodeIndex, input: M::Input) {
        self.context.deliver(node, input);
        self.deliver_due();
    }

    /// Schedules the delivery of `input` to `node` at time `at`.
    pub fn input_at(&mut self, at: SimTime, node: NodeIndex, input: M::Input) {
        self.context.deliver_at(at, node, input);
    }

    /// Advances the time to the next event and processes it. Returns `false` if the queue is empty.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated or the [step limit](Self::limit_steps) is exceeded.
    pub fn step(&mut self) -> bool {
        let Some((at, scheduled)) = self.context.queue.pop() else {
            return false;
        };
        self.context.now = at;
        match scheduled {
            Scheduled::Input(node, input) => self.arrive(node, input),
            Scheduled::Reply(node, boot, input) => {
                if self.context.boot(node) == boot {
                    self.arrive(node, input);
                }
            }
            Scheduled::Timer(node, boot) => {
                if self.context.boot(node) == boot && self.nodes[node.0 as usize].wake_at == at {
                    self.nodes[node.0 as usize].wake_at = SimTime::NEVER;
                    self.wake(node);
                }
            }
            Scheduled::SlowInput(node, boot) => {
                if self.context.boot(node) == boot {
                    self.finish_slow_input(node);
                }
            }
            Scheduled::Event(event) => {
                self.step_limiter
                    .count(at, None, || "an event of the environment".to_owned());
                self.environment.event(event, &mut self.context);
            }
            Scheduled::Fault(index) => {
                let fault = self.scheduled_faults[index].fault.clone();
                self.inject(fault);
            }
        }
        self.deliver_due();
        true
    }

    /// Processes all events up to and including time `until`, and advances the clock to that time.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`step`](Self::step).
    pub fn run_until(&mut self, until: SimTime) {
        while self
            .context
            .queue
            .next_time()
            .is_some_and(|next| next <= until)
        {
            self.step();
        }
        self.context.now = self.context.now.max(until);
    }

    /// Processes events until `done` returns `true`, checking it after each step. Returns `false`
    /// if the time reaches `limit` first.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`step`](Self::step).
    pub fn run_until_holds(&mut self, limit: SimTime, done: impl Fn(&Self) -> bool) -> bool {
        while !done(self) {
            if self
                .context
                .queue
                .next_time()
                .is_none_or(|next| next > limit)
            {
                self.context.now = self.context.now.max(limit);
                return false;
            }
            self.step();
        }
        true
    }

    /// Returns the current simulated time.
    #[must_use]
    pub const fn now(&self) -> SimTime {
        self.context.now
    }

    /// Returns the state machine of `node`, or `None` if the node is down.
    #[must_use]
    pub fn machine(&self, node: NodeIndex) -> Option<&M> {
        self.nodes.get(node.0 as usize)?.machine.as_ref()
    }

    /// Returns the state machines of all running nodes.
    pub fn machines(&self) -> impl Iterator<Item = (NodeIndex, &M)> {
        let numbered = (0..).map(NodeIndex).zip(&self.nodes);
        numbered.filter_map(|(index, node)| Some((index, node.machine.as_ref()?)))
    }

    /// Returns the environment.
    #[must_use]
    pub const fn environment(&self) -> &E {
        &self.environment
    }

    /// Returns the environment and its context, for example to schedule an event from a test.
    pub const fn environment_mut(&mut self) -> (&mut E, &mut Context<M::Input, E::Event>) {
        (&mut self.environment, &mut self.context)
    }

    /// Returns the environment's context.
    #[must_use]
    pub const fn context(&self) -> &Context<M::Input, E::Event> {
        &self.context
    }

    /// Returns the trace of the run so far.
    #[must_use]
    pub const fn trace(&self) -> &Trace {
        &self.context.trace
    }

    /// Returns the trace mutably, for example to enable the recording of lines.
    pub const fn trace_mut(&mut self) -> &mut Trace {
        &mut self.context.trace
    }

    /// Returns all faults injected so far, with their times. They can be replayed as a schedule.
    #[must_use]
    pub fn recorded_faults(&self) -> &[FaultEvent] {
        &self.recorded_faults
    }

    /// Delivers the inputs that are due immediately, until none is left. Every step does this, so
    /// call it only after using [`Context::deliver`] outside of a step.
    pub fn deliver_due(&mut self) {
        while let Some((node, input)) = self.context.due.pop_front() {
            self.arrive(node, input);
        }
    }

    fn start(&mut self, node: NodeIndex) {
        let now = self.context.now;
        let status = &mut self.context.nodes[node.0 as usize];
        status.up = true;
        status.clock.restart(now);
        let boot = status.boot;
        self.context
            .trace(node, EventKind::Start, u64::from(boot), || {
                format!("boot {boot}")
            });
        let machine = self.environment.start(node, boot, &mut self.context);
        self.nodes[node.0 as usize].machine = Some(machine);
        self.drain(node);
    }

    fn arrive(&mut self, index: NodeIndex, input: M::Input) {
        let Some(node) = self.nodes.get_mut(index.0 as usize) else {
            return;
        };
        // An input must not overtake those that were queued while the node was slow.
        if node.cost.is_zero() && node.queued.is_empty() {
            return self.handle(index, input);
        }
        if node.machine.is_some() && node.queued.len() < BACKLOG_MAX {
            node.queued.push_back(input);
            self.begin_slow_input(index);
        }
    }

    /// Starts the processing delay for a slow node's next input, unless the node is busy.
    fn begin_slow_input(&mut self, index: NodeIndex) {
        let node = &mut self.nodes[index.0 as usize];
        if !node.queued.is_empty() && !std::mem::replace(&mut node.is_busy, true) {
            let turn = Scheduled::SlowInput(index, self.context.boot(index));
            self.context.queue.push(self.context.now + node.cost, turn);
        }
    }

    fn finish_slow_input(&mut self, index: NodeIndex) {
        let node = &mut self.nodes[index.0 as usize];
        node.is_busy = false;
        if let Some(input) = node.queued.pop_front() {
            self.handle(index, input);
        }
        self.begin_slow_input(index);
    }

    fn handle(&mut self, index: NodeIndex, input: M::Input) {
        let node = &mut self.nodes[index.0 as usize];
        let status = &self.context.nodes[index.0 as usize];
        if status.paused {
            if status.up && node.backlog.len() < BACKLOG_MAX {
                node.backlog.push_back(input);
            }
            return;
        }
        let Some(machine) = &mut node.machine else {
            return;
        };
        let now = status.clock.monotonic(self.context.now);
        let context = &mut self.context;
        self.step_limiter.count(context.now, Some(index), || {
            format!("an input of {index}: {}", E::describe(&input))
        });
        context.trace.record(
            context.now,
            index,
            EventKind::Input,
            E::digest(&input),
            || E::describe(&input),
        );
        machine.handle(now, input);
        self.drain(index);
    }

    /// Fires the timeout of `index` if it has expired, or schedules another wake-up if the deadline
    /// has moved.
    fn wake(&mut self, index: NodeIndex) {
        let node = &mut self.nodes[index.0 as usize];
        let status = &self.context.nodes[index.0 as usize];
        let Some(machine) = &mut node.machine else {
            return;
        };
        // A paused node checks its deadline when it resumes.
        if status.paused {
            return;
        }
        let now = status.clock.monotonic(self.context.now);
        match machine.poll_timeout() {
            Some((deadline, reason)) if deadline <= now => {
                let context = &mut self.context;
                let time = context.now;
                self.step_limiter.count(time, Some(index), || {
                    format!("a timeout of {index}: {reason}")
                });
                context
                    .trace
                    .record(time, index, EventKind::Timer, digest(reason), || {
                        reason.to_owned()
                    });
                machine.handle_timeout(now);
                self.drain(index);
            }
            Some((deadline, _)) => self.wake_at(index, deadline),
            None => {}
        }
    }

    /// Executes the outputs of the state machine, checks invariants and schedules the next wake-up.
    fn drain(&mut self, index: NodeIndex) {
        let node = &mut self.nodes[index.0 as usize];
        let Some(machine) = &mut node.machine else {
            return;
        };
        while let Some(output) = machine.poll_output() {
            if let Some(left) = &mut node.crash_after {
                if *left == 0 {
                    self.crash(index);
                    return;
                }
                *left -= 1;
            }
            self.environment.output(index, output, &mut self.context);
        }
        machine.check_invariants();
        self.environment.stepped(index, machine, &mut self.context);
        if let Some((deadline, _)) = machine.poll_timeout() {
            self.wake_at(index, deadline);
        }
    }

    fn wake_at(&mut self, index: NodeIndex, deadline: Instant) {
        if deadline == Instant::FAR_FUTURE {
            return;
        }
        let status = &self.context.nodes[index.0 as usize];
        let at = status.clock.when(deadline).max(self.context.now);
        let boot = status.boot;
        let node = &mut self.nodes[index.0 as usize];
        // Queue a wake-up only if the deadline has moved earlier. If it was postponed, which is the
        // common case, the existing wake-up fires early and reschedules itself.
        if at < node.wake_at {
            node.wake_at = at;
            self.context.queue.push(at, Scheduled::Timer(index, boot));
        }
    }

    fn inject(&mut self, fault: Fault) {
        let now = self.context.now;
        let context = &mut self.context;
        context.faults.apply(&fault);
        let text = fault.to_string();
        context.trace.record(
            now,
            NodeIndex(u32::MAX),
            EventKind::Fault,
            digest(&text),
            || text,
        );
        match &fault {
            Fault::CrashAfter(index, outputs) => {
                if let Some(node) = self.nodes.get_mut(index.0 as usize) {
                    node.crash_after = Some(*outputs);
                }
            }
            Fault::Restart(index) => self.restart(*index),
            Fault::Pause(index) => {
                if let Some(status) = self.context.nodes.get_mut(index.0 as usize) {
                    status.paused = status.up;
                }
            }
            Fault::Resume(index) => self.resume(*index),
            Fault::SlowNode(index, cost) => {
                if let Some(node) = self.nodes.get_mut(index.0 as usize) {
                    node.cost = *cost;
                }
            }
            Fault::Drift(index, ppm) => {
                if let Some(status) = self.context.nodes.get_mut(index.0 as usize) {
                    status.clock.set_drift(now, *ppm);
                    // The deadline is unchanged on the node's clock, but now maps to a different
                    // simulated time.
                    self.nodes[index.0 as usize].wake_at = SimTime::NEVER;
                    self.reschedule_wakeup(*index);
                }
            }
            Fault::Jump(index, micros) => {
                if let Some(status) = self.context.nodes.get_mut(index.0 as usize) {
                    status.clock.jump(*micros);
                }
            }
            Fault::Crash(index) | Fault::Terminate(index) => self.crash(*index),
            // The fault layer applies the network faults, and the environment applies the rest.
            _ => {}
        }
        // Notify the environment, except for a crash. `crash` sends that notification itself,
        // because it is also called for crashes in the middle of a step.
        if !matches!(fault, Fault::Crash(_) | Fault::Terminate(_)) {
            self.environment.fault(&fault, &mut self.context);
        }
        self.recorded_faults.push(FaultEvent { at: now, fault });
    }

    fn crash(&mut self, index: NodeIndex) {
        let Some(node) = self.nodes.get_mut(index.0 as usize) else {
            return;
        };
        node.crash_after = None;
        if node.machine.take().is_none() {
            return;
        }
        node.wake_at = SimTime::NEVER;
        node.backlog.clear();
        node.queued.clear();
        node.is_busy = false;
        let status = &mut self.context.nodes[index.0 as usize];
        status.up = false;
        status.paused = false;
        // Increment the boot number now, so that pending replies are dropped.
        status.boot += 1;
        self.context
            .trace(index, EventKind::Fault, 0, || "is down".to_owned());
        self.environment
            .fault(&Fault::Crash(index), &mut self.context);
    }

    fn restart(&mut self, index: NodeIndex) {
        let Some(node) = self.nodes.get_mut(index.0 as usize) else {
            return;
        };
        node.crash_after = None;
        if node.machine.is_none() {
            self.start(index);
        }
    }

    fn resume(&mut self, index: NodeIndex) {
        let Some(status) = self.context.nodes.get_mut(index.0 as usize) else {
            return;
        };
        if std::mem::take(&mut status.paused) {
            let node = &mut self.nodes[index.0 as usize];
            // The inputs in `queued` arrived after those in `backlog`.
            for input in node.backlog.drain(..).chain(node.queued.drain(..)) {
                self.context.deliver(index, input);
            }
            node.wake_at = SimTime::NEVER;
            self.reschedule_wakeup(index);
        }
    }

    fn reschedule_wakeup(&mut self, index: NodeIndex) {
        let machine = self.nodes[index.0 as usize].machine.as_ref();
        if let Some((deadline, _)) = machine.and_then(Machine::poll_timeout) {
            self.wake_at(index, deadline);
        }
    }
}
