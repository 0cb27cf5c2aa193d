//! Generates the worlds of streams and calls.
//!
//! Several defects need three or four particular steps in a row, and a long wait. Random steps
//! rarely form such a sequence, so a seed can also select one *episode* with random details.

use super::actions::{ARGUMENTS, Argument, FunctionCall, NodeAction, StepAction, StreamCall};
use super::generator::{Dice, FAULTS};
use super::streams::steps::ProducerSettings;
use super::world::{NodeSettings, Subject, WorldSetup, WorldStep};

const PAUSE: StepAction = StepAction::Node(NodeAction::Pause);

pub(super) fn setup(subject: Subject, nodes: Option<usize>, dice: &mut Dice) -> WorldSetup {
    let count = dice.pick(&[1, 2, 2, 2, 2, 3, 3, 3, 3, 4]);
    let latency_ms = dice.pick(&[
        None,
        Some(2),
        Some(10),
        Some(40),
        Some(90),
        Some(200),
        Some(200),
    ]);
    let is_stream = subject == Subject::Stream;
    let limit = dice.pick(&[128 << 10, 128 << 10, 512 << 10, 1 << 20]);
    WorldSetup {
        subject,
        nodes: vec![NodeSettings::Defaults; nodes.unwrap_or(count)],
        latency_ms,
        // More jitter than this makes the nodes suspect each other.
        has_jitter: latency_ms.is_some_and(|it| it < 100) && dice.percent(30),
        bandwidth: dice
            .percent(15)
            .then_some(if is_stream { 400_000 } else { 50_000 }),
        queue_limit: (is_stream && dice.percent(85)).then_some(limit),
        bootstrap: dice.usual_list(),
        is_diskless: dice.percent(70),
        has_lowered_limits: dice.percent(30),
        uses_turmoil: dice.percent(10),
        ..WorldSetup::default()
    }
}

/// Returns all actions that a world with `subject` can have.
pub(super) fn actions_of(subject: Subject) -> Vec<StepAction> {
    let mut all = Vec::from_iter(NodeAction::without_rollback());
    match subject {
        Subject::Stream => all.extend(StreamCall::ALL.iter().copied().map(StepAction::Stream)),
        _ => all.extend(FunctionCall::ALL.iter().copied().map(StepAction::Function)),
    }
    all
}

/// Returns the share of the seeds that enable `action`, in percent. Long waits and bulk transfers
/// are expensive to simulate, so they occur mostly in episodes.
const fn share_of(action: StepAction) -> u64 {
    match action {
        StepAction::Stream(StreamCall::Flood | StreamCall::SendBulk | StreamCall::ReadSteadily)
        | StepAction::Function(FunctionCall::Download) => 0,
        StepAction::Node(NodeAction::Pause | NodeAction::Repair)
        | StepAction::Stream(StreamCall::Stall | StreamCall::Burst)
        | StepAction::Function(
            FunctionCall::StreamSlowly | FunctionCall::StreamSteadily | FunctionCall::CallLong,
        ) => 12,
        _ => 35,
    }
}

struct StepWriter<'a> {
    setup: &'a WorldSetup,
    dice: &'a mut Dice,
    steps: Vec<WorldStep>,
}

pub(super) fn steps(setup: &WorldSetup, dice: &mut Dice) -> Vec<WorldStep> {
    let is_stream = setup.subject == Subject::Stream;
    let mut enabled = if is_stream {
        let usual = [StreamCall::Send, StreamCall::Send, StreamCall::Close];
        usual.map(StepAction::Stream).to_vec()
    } else {
        vec![StepAction::Function(FunctionCall::Call); 2]
    };
    // Half of the seeds have no fault that could excuse anything.
    let has_faults = dice.percent(50);
    for action in actions_of(setup.subject) {
        let is_fault = matches!(action, StepAction::Node(it) if FAULTS.contains(&it));
        if dice.percent(share_of(action)) && (has_faults || !is_fault) {
            enabled.push(action);
        }
    }
    let mut writer = StepWriter {
        setup,
        dice,
        steps: Vec::new(),
    };
    writer.opening();
    if writer.dice.percent(60) {
        writer.random_steps(&enabled, 10);
    }
    let has_default_sizes = setup.queue_limit.is_none() && setup.bandwidth.is_none();
    match is_stream {
        true if has_default_sizes && writer.dice.percent(30) => writer.bulk_episode(),
        true => writer.stream_episode(),
        false => writer.call_episode(),
    }
    writer.random_steps(&enabled, 12);
    writer.steps
}

impl StepWriter<'_> {
    fn node(&mut self) -> usize {
        self.dice.below(self.setup.nodes.len())
    }

    /// Selects a node other than `node`, if there is one.
    fn other_node(&mut self, node: usize) -> usize {
        let nodes = self.setup.nodes.len();
        (node + 1 + self.dice.below(nodes.max(2) - 1)) % nodes
    }

    /// Adds a step whose random argument satisfies `fits`.
    fn add_if(&mut self, node: usize, action: StepAction, fits: impl Fn(Argument) -> bool) {
        let arguments = Vec::from_iter((0..ARGUMENTS).filter(|it| fits(Argument(*it))));
        self.steps.push(WorldStep {
            argument: self.dice.pick(&arguments),
            ..WorldStep::new(node, action)
        });
    }

    fn add(&mut self, node: usize, action: StepAction) {
        self.add_if(node, action, |_| true);
    }

    fn add_stream(&mut self, node: usize, choices: &[StreamCall]) {
        let call = self.dice.pick(choices);
        self.add(node, StepAction::Stream(call));
    }

    fn add_function(&mut self, node: usize, choices: &[FunctionCall]) {
        let call = self.dice.pick(choices);
        self.add(node, StepAction::Function(call));
    }

    /// Sets the time between the last step and the next one.
    fn then_after(&mut self, choices_ms: &[u64]) {
        let delay = self.dice.pick(choices_ms);
        self.steps.last_mut().expect("a step exists").next_after_ms = Some(delay);
    }

    /// Sometimes removes all steps, whose consumers or handlers could prevent a situation.
    fn maybe_start_over(&mut self) {
        if self.dice.percent(60) {
            self.steps.clear();
        }
    }

    fn restart(&mut self, node: usize) {
        let is_brief = |it: Argument| it.outage().is_some_and(|it| it.as_secs() == 0);
        self.add_if(node, StepAction::Node(NodeAction::Shutdown), is_brief);
    }

    /// Starts most worlds with consumers or handlers, because the other calls would only wait.
    fn opening(&mut self) {
        use FunctionCall::{Serve, ServeOneSlot, ServeToCompletion};
        let mut node = self.node();
        for _ in 0..self.dice.pick(&[0, 1, 1, 2, 2, 2, 3, 3]) {
            node = self.other_node(node);
            match self.setup.subject {
                Subject::Stream => self.add_stream(node, &[StreamCall::Consume]),
                _ => self.add_function(node, &[Serve, Serve, ServeOneSlot, ServeToCompletion]),
            }
        }
        // The book promises more once all nodes know them.
        if !self.steps.is_empty() && self.dice.percent(50) {
            self.then_after(&[5_100]);
        }
    }

    fn random_steps(&mut self, enabled: &[StepAction], count_max: usize) {
        let cancelled_percent = self.dice.pick(&[0, 0, 30]);
        let hurried_percent = self.dice.pick(&[0, 40, 80]);
        let mut node = self.node();
        for _ in 0..self.dice.below(count_max + 1) {
            if self.dice.percent(40) {
                node = self.node();
            }
            let action = self.dice.pick(enabled);
            self.add(node, action);
            if self.dice.percent(hurried_percent) {
                self.then_after(&[0, 0, 0, 10, 30, 100, 400]);
            }
            if !matches!(action, StepAction::Node(_)) && self.dice.percent(cancelled_percent) {
                let delay = self.dice.pick(&[0, 1, 15, 40, 100, 300]);
                self.steps
                    .last_mut()
                    .expect("a step exists")
                    .cancel_after_ms = Some(delay);
            }
        }
    }

    /// Sends messages of one size to two equally slow consumers.
    fn bulk_episode(&mut self) {
        use StreamCall::{Filter, ReadSteadily, SendBulk};
        self.steps.clear();
        let node = self.node();
        let far = self.other_node(node);
        let anywhere = self.node();
        let near = self.dice.pick(&[node, node, anywhere]);
        // A node buffers more for a slow consumer if another one of its consumers has room.
        if self.dice.percent(30) {
            self.add_if(near, StepAction::Stream(Filter), Argument::is_idle_topic);
        }
        self.add_stream(near, &[ReadSteadily]);
        self.add_stream(far, &[ReadSteadily]);
        self.then_after(&[5_100]);
        let fits = |it| ProducerSettings::of(it).is_default();
        self.add_if(node, StepAction::Stream(SendBulk), fits);
    }

    fn stream_episode(&mut self) {
        use StreamCall::{
            Burst, Close, Consume, DropProducer, Filter, Flood, Pace, ReadSlowly, Send, Stall, Tap,
        };
        let node = self.node();
        let other = self.other_node(node);
        match self.dice.below(100) {
            // A job starts, sends and exits.
            0..20 => {
                self.restart(node);
                self.add_stream(node, &[Send, Send, Pace]);
                self.add_stream(node, &[Close, Close, DropProducer]);
                if self.dice.percent(50) {
                    self.restart(node);
                }
            }
            // A fault begins shortly before the last messages.
            20..32 => {
                self.add_stream(other, &[Consume]);
                self.add_stream(node, &[Pace]);
                let fault = StepAction::Node(self.dice.pick(&FAULTS));
                let faulty = self.dice.pick(&[other, other, node]);
                self.add(faulty, fault);
                self.then_after(&[0, 100, 1_000]);
                self.add_stream(node, &[Send, Pace, Burst]);
                self.add_stream(node, &[Close, Send]);
                self.then_after(&[100, 11_000, 13_000]);
            }
            // One consumer falls behind by more than all buffers hold.
            32..42 => {
                self.maybe_start_over();
                let slow = self.dice.pick(&[other, other, node]);
                let neighbour = self.dice.pick(&[node, node, other]);
                match self.dice.below(4) {
                    0 => self.steps.clear(),
                    1 => self.add_if(
                        neighbour,
                        StepAction::Stream(Filter),
                        Argument::is_idle_topic,
                    ),
                    _ => self.add_stream(neighbour, &[Consume, Consume, Filter, Tap]),
                }
                self.add_stream(slow, &[Consume, ReadSlowly, ReadSlowly, ReadSlowly, Tap]);
                let is_any = self.dice.percent(50);
                let fits = |it| is_any || ProducerSettings::of(it).is_default();
                self.add_if(node, StepAction::Stream(Pace), fits);
                let stall_min = self.dice.pick(&[None, Some(0), Some(11)]);
                if let Some(seconds) = stall_min {
                    let fits = |it: Argument| it.handle() == 0 && it.pause().as_secs() >= seconds;
                    self.add_if(slow, StepAction::Stream(Stall), fits);
                }
                self.add_stream(node, &[Flood]);
                self.then_after(&[2_000 + 1_000 * stall_min.unwrap_or(0)]);
                self.add_stream(node, &[Close, Pace]);
            }
            // A new producer meets the close of an idle connection.
            42..47 => {
                self.add_stream(other, &[Consume]);
                self.add_stream(node, &[Pace]);
                self.add_stream(node, &[Close]);
                self.add_if(node, PAUSE, |it| it.pause().as_secs() >= 9);
                self.add_stream(node, &[Send]);
            }
            _ => {}
        }
    }

    fn call_episode(&mut self) {
        use FunctionCall::{
            Call, CallLarge, CallLater, CallLong, CallMany, CallRemote, Download, Probe, Serve,
            ServeOneSlot, ServeSlotPerNode, Stream, StreamSlowly, StreamSteadily,
        };
        let node = self.node();
        let handler = self.other_node(node);
        let calls = [Call, CallRemote, CallMany, CallLarge, Stream];

        match self.dice.below(100) {
            // A call meets the close of an idle connection.
            0..15 => {
                self.add_function(handler, &[Serve]);
                self.add_function(node, &[CallRemote, Stream, Stream, Stream]);
                self.add_if(node, PAUSE, |it| it.pause().as_secs() >= 9);
                self.add_function(node, &calls);
            }
            // Calls meet the shutdown of their handler.
            15..30 => {
                self.add_function(handler, &[Serve, ServeOneSlot]);
                self.add_function(node, &[CallRemote, CallLong, CallMany]);
                self.restart(handler);
                for _ in 0..4 {
                    self.then_after(&[0, 10, 30, 100, 200]);
                    self.add_function(node, &calls);
                }
            }
            // A process calls immediately after a freeze.
            30..36 => {
                self.add_function(handler, &[Serve]);
                self.add_function(node, &[Call, CallLong]);
                self.add_function(node, &[CallLater]);
                self.then_after(&[100]);
                let freeze = StepAction::Node(NodeAction::Freeze);
                self.add_if(node, freeze, |it| {
                    it.outage().is_some_and(|it| it.as_secs() > 10)
                });
                self.then_after(&[11_500]);
                self.add_function(node, &calls);
            }
            // A handler crashes, and stays down.
            36..40 => {
                self.add_function(handler, &[Serve]);
                self.add_function(node, &calls);
                let crash = StepAction::Node(NodeAction::Crash);
                self.add_if(handler, crash, |it| it.outage().is_none());
                self.then_after(&[27_000]);
                self.add_function(node, &[Probe]);
            }
            // The last node occupies a handler, which another node then calls.
            roll if roll < 46 || self.setup.bandwidth.is_some() && roll < 65 => {
                self.maybe_start_over();
                let slow = self.setup.nodes.len() - 1;
                self.add_function(0, &[ServeOneSlot, ServeSlotPerNode]);
                if self.setup.bandwidth.is_some() && self.dice.percent(50) {
                    self.add_function(slow, &[Download]);
                    self.then_after(&[1_000, 23_000, 23_000]);
                } else {
                    for _ in 0..self.dice.pick(&[1, 4]) {
                        self.add_function(slow, &[StreamSlowly]);
                        self.then_after(&[100]);
                    }
                }
                self.add_function(node, &calls);
            }
            // The handler of a stream with an idle timeout fails, and the caller's node serves too.
            65..77 => {
                self.maybe_start_over();
                self.add_function(handler, &[Serve]);
                self.then_after(&[1_000]);
                let is_idempotent = |it: Argument| it.key() == 0;
                self.add_if(node, StepAction::Function(StreamSteadily), is_idempotent);
                self.then_after(&[1_500]);
                self.add_function(node, &[Serve]);
                self.then_after(&[0, 400, 1_000]);
                let fault =
                    self.dice
                        .pick(&[NodeAction::Crash, NodeAction::Crash, NodeAction::Freeze]);
                self.add_if(handler, StepAction::Node(fault), |it| {
                    it.outage().is_none_or(|it| it.as_secs() > 0)
                });
            }
            _ => {}
        }
    }
}
