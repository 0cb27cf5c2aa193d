//! Tests the event loop and its networks with toy state machines.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use smalti_base::Machine;
use smalti_base::time::Instant;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultPlan, FaultSchedule, LinkFaults};
use smalti_sim::internal::digest;
use smalti_sim::rng::{Streams, below};
use smalti_sim::time::SimTime;
use smalti_sim::trace::Trace;

use super::*;

const A: NodeIndex = NodeIndex(0);
const B: NodeIndex = NodeIndex(1);

const fn at(millis: u64) -> SimTime {
    SimTime::from_nanos(millis * 1_000_000)
}

/// A state machine that executes link commands and records its inputs with their times.
#[derive(Default)]
struct LinkClient {
    outputs: VecDeque<LinkCommand>,
    received: Vec<(Instant, LinkInput<u32>)>,
    deadline: Option<Instant>,
    woken: Vec<Instant>,
    refuses: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum LinkCommand {
    Connect(NodeIndex),
    Send(LinkId, u32),
    SendAll(LinkId, u32),
    Close(LinkId),
    Finish(LinkId),
    WakeAfter(u64),
    Refuse,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ClientInput {
    LinkCommand(LinkCommand),
    Link(LinkInput<u32>),
}

impl Machine for LinkClient {
    type Input = ClientInput;
    type Output = LinkCommand;

    fn handle(&mut self, now: Instant, input: ClientInput) {
        match input {
            ClientInput::LinkCommand(LinkCommand::WakeAfter(millis)) => {
                self.deadline = Some(now + Duration::from_millis(millis));
            }
            ClientInput::LinkCommand(LinkCommand::SendAll(link, count)) => {
                self.outputs
                    .extend((0..count).map(|number| LinkCommand::Send(link, number)));
            }
            ClientInput::LinkCommand(LinkCommand::Refuse) => self.refuses = true,
            ClientInput::LinkCommand(command) => self.outputs.push_back(command),
            ClientInput::Link(input) => {
                if let (true, LinkInput::Incoming(link, _)) = (self.refuses, &input) {
                    self.outputs.push_back(LinkCommand::Close(*link));
                }
                self.received.push((now, input));
            }
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.deadline = None;
            self.woken.push(now);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.deadline.map(|deadline| (deadline, "alarm"))
    }

    fn poll_output(&mut self) -> Option<LinkCommand> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {}
}

#[derive(Default)]
struct LinkEnvironment {
    links: Links<u32>,
    last: Option<LinkId>,
    sent: u32,
    /// If set, messages are replaced by consecutive numbers for each link and sender.
    numbered: Option<BTreeMap<(LinkId, NodeIndex), u32>>,
}

impl Environment<LinkClient> for LinkEnvironment {
    type Event = LinkEvent<u32>;

    fn start(
        &mut self,
        _: NodeIndex,
        _: u32,
        _: &mut Context<ClientInput, Self::Event>,
    ) -> LinkClient {
        LinkClient::default()
    }

    fn output(
        &mut self,
        node: NodeIndex,
        command: LinkCommand,
        context: &mut Context<ClientInput, Self::Event>,
    ) {
        match command {
            LinkCommand::Connect(to) => self.last = Some(self.links.connect(node, to, context)),
            LinkCommand::Send(link, number) => {
                self.sent += 1;
                let next = self
                    .numbered
                    .as_mut()
                    .map(|next| next.entry((link, node)).or_default());
                let number = next.map_or(number, |next| std::mem::replace(next, *next + 1));
                self.links.send(link, node, number, 100, context);
            }
            LinkCommand::Close(link) => self.links.close(link, node, context),
            LinkCommand::Finish(link) => self.links.finish(link, node, context),
            LinkCommand::SendAll(..) | LinkCommand::WakeAfter(_) | LinkCommand::Refuse => {}
        }
    }

    fn event(&mut self, event: Self::Event, context: &mut Context<ClientInput, Self::Event>) {
        if let Some((node, input)) = self.links.handle(event, context) {
            context.deliver(node, ClientInput::Link(input));
        }
    }

    fn fault(&mut self, fault: &Fault, context: &mut Context<ClientInput, Self::Event>) {
        self.links.fault(fault, context);
    }

    fn digest(input: &ClientInput) -> u64 {
        digest(input)
    }

    fn describe(input: &ClientInput) -> String {
        format!("{input:?}")
    }
}

type LinkSimulation = EventLoop<LinkClient, LinkEnvironment>;

fn two_nodes(links: LinkFaults) -> LinkSimulation {
    let mut sim = EventLoop::new(1, LinkEnvironment::default());
    sim.add_node();
    sim.add_node();
    sim.apply(Fault::Links(links));
    sim
}

/// Creates two nodes with 10 ms of latency, and an open link from the first to the second.
fn linked() -> (LinkSimulation, LinkId) {
    linked_over(LinkFaults::constant(Duration::from_millis(10)))
}

fn linked_over(links: LinkFaults) -> (LinkSimulation, LinkId) {
    let mut sim = two_nodes(links);
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Connect(B)));
    sim.run_until(at(1_000));
    let link = sim.environment().last.unwrap();
    assert!(received(&sim, B).contains(&LinkInput::Incoming(link, A)));
    assert!(received(&sim, A).contains(&LinkInput::Opened(link, B)));
    (sim, link)
}

fn received(sim: &LinkSimulation, node: NodeIndex) -> Vec<LinkInput<u32>> {
    sim.machine(node)
        .unwrap()
        .received
        .iter()
        .map(|(_, input)| input.clone())
        .collect()
}

fn numbers(sim: &LinkSimulation, node: NodeIndex) -> Vec<u32> {
    let number = |input: LinkInput<u32>| match input {
        LinkInput::Message(_, _, number) => Some(number),
        _ => None,
    };
    received(sim, node).into_iter().filter_map(number).collect()
}

/// Returns the time in milliseconds at which the end at `node` closed, and the reason.
fn closed(sim: &LinkSimulation, node: NodeIndex) -> Option<(u64, LinkClosed)> {
    sim.machine(node)?
        .received
        .iter()
        .find_map(|(when, input)| match input {
            LinkInput::Closed(_, _, reason) | LinkInput::Failed(_, _, reason) => {
                Some((when.as_nanos() / 1_000_000, *reason))
            }
            _ => None,
        })
}

#[test]
fn a_link_opens_after_one_round_trip() {
    let (sim, _) = linked();
    assert_eq!(sim.machine(B).unwrap().received[0].0.as_nanos(), 10_000_000);
    assert_eq!(sim.machine(A).unwrap().received[0].0.as_nanos(), 20_000_000);
}

#[test]
fn messages_stay_ordered_under_loss_and_reordering() {
    let rough = LinkFaults::default()
        .with_loss_ppm(100_000)
        .with_reorder_ppm(300_000)
        .with_reorder_delay(Duration::from_millis(200));
    let (mut sim, link) = linked_over(rough);
    sim.input(A, ClientInput::LinkCommand(LinkCommand::SendAll(link, 500)));
    sim.run_until(at(30_000));
    assert_eq!(numbers(&sim, B), (0..500).collect::<Vec<_>>());
}

#[test]
fn packet_loss_appears_as_delay() {
    let (mut sim, link) = linked();
    let lossy = LinkFaults::constant(Duration::from_millis(10)).with_loss_ppm(500_000);
    sim.apply(Fault::Links(lossy));
    let mut late = 0;
    for round in 0..100 {
        let sent = at(1_000 + round * 2_000);
        sim.input_at(
            sent,
            A,
            ClientInput::LinkCommand(LinkCommand::Send(link, 0)),
        );
        sim.run_until(sent + Duration::from_millis(11));
        late += usize::from(numbers(&sim, B).len() < round as usize + 1);
        sim.run_until(sent + Duration::from_millis(1_999));
    }
    assert!((25..75).contains(&late), "{late}");
    assert_eq!(closed(&sim, A), None);
}

#[test]
fn a_short_partition_only_delays() {
    let (mut sim, link) = linked();
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 1)));
    sim.apply(Fault::Partition(vec![A], vec![B]));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 2)));
    sim.run_until(at(6_000));
    // The message that was already in flight arrived.
    assert_eq!(numbers(&sim, B), [1]);
    sim.apply(Fault::RepairAll);
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 3)));
    sim.run_until(at(60_000));
    assert_eq!(numbers(&sim, B), [1, 2, 3]);
    assert_eq!((closed(&sim, A), closed(&sim, B)), (None, None));
}

#[test]
fn a_long_partition_closes_both_ends_and_the_tail_is_lost() {
    let (mut sim, link) = linked();
    sim.apply(Fault::Partition(vec![A], vec![B]));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 1)));
    sim.run_until(at(20_000));
    sim.apply(Fault::RepairAll);
    sim.run_until(at(60_000));
    assert!(numbers(&sim, B).is_empty());
    assert_eq!(closed(&sim, A), Some((11_000, LinkClosed::TimedOut)));
    assert_eq!(closed(&sim, B), Some((11_000, LinkClosed::TimedOut)));
    assert!(sim.environment().links.is_empty());
}

#[test]
fn one_way_partition_closes_receiving_end_first() {
    let (mut sim, link) = linked();
    sim.apply(Fault::PartitionOneWay(vec![A], vec![B]));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 1)));
    sim.input(B, ClientInput::LinkCommand(LinkCommand::Send(link, 2)));
    sim.run_until(at(60_000));
    assert_eq!((numbers(&sim, A), numbers(&sim, B)), (vec![2], vec![]));
    assert_eq!(closed(&sim, B), Some((11_000, LinkClosed::TimedOut)));
    assert_eq!(closed(&sim, A), Some((21_000, LinkClosed::TimedOut)));
}

#[test]
fn timed_out_end_resets_peer_after_partition_heals() {
    let (mut sim, _) = linked();
    sim.apply(Fault::PartitionOneWay(vec![A], vec![B]));
    sim.run_until(at(12_000));
    sim.apply(Fault::RepairAll);
    sim.run_until(at(60_000));
    assert_eq!(closed(&sim, A), Some((12_020, LinkClosed::Reset)));
}

#[test]
fn messages_sent_before_crash_arrive_and_peer_times_out() {
    let (mut sim, link) = linked();
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 1)));
    sim.apply(Fault::Crash(A));
    sim.run_until(at(60_000));
    assert_eq!(numbers(&sim, B), [1]);
    assert_eq!(closed(&sim, B), Some((11_000, LinkClosed::TimedOut)));
    assert!(sim.machine(A).is_none());
}

#[test]
fn restarted_node_resets_links_of_previous_boot() {
    let (mut sim, link) = linked();
    sim.apply(Fault::Crash(A));
    sim.run_until(at(2_000));
    sim.apply(Fault::Restart(A));
    sim.input(B, ClientInput::LinkCommand(LinkCommand::Send(link, 1)));
    sim.run_until(at(60_000));
    assert_eq!(closed(&sim, B), Some((2_020, LinkClosed::Reset)));
    assert_eq!(received(&sim, A), []);
}

#[test]
fn crash_can_occur_between_outputs_of_one_step() {
    let (mut sim, link) = linked();
    sim.apply(Fault::CrashAfter(A, 3));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::SendAll(link, 10)));
    assert_eq!(sim.environment().sent, 3);
    assert!(sim.machine(A).is_none());
    sim.run_until(at(2_000));
    assert_eq!(numbers(&sim, B), [0, 1, 2]);
}

#[test]
fn a_node_that_is_down_is_dialled_until_it_is_up_again() {
    let mut sim = two_nodes(LinkFaults::constant(Duration::from_millis(10)));
    sim.apply(Fault::Crash(B));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Connect(B)));
    let link = sim.environment().last.unwrap();
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 7)));
    sim.run_until(at(2_000));
    sim.apply(Fault::Restart(B));
    sim.run_until(at(4_000));
    assert_eq!(received(&sim, A), [LinkInput::Opened(link, B)]);
    assert_eq!(
        received(&sim, B),
        [LinkInput::Incoming(link, A), LinkInput::Message(link, A, 7)]
    );
}

#[test]
fn dial_to_unreachable_node_times_out() {
    let mut sim = two_nodes(LinkFaults::constant(Duration::from_millis(10)));
    sim.apply(Fault::PartitionOneWay(vec![B], vec![A]));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Connect(B)));
    sim.run_until(at(60_000));
    assert_eq!(closed(&sim, A), Some((5_000, LinkClosed::Unreachable)));
    assert_eq!(closed(&sim, B), Some((15_000, LinkClosed::TimedOut)));
    assert!(sim.environment().links.is_empty());
}

#[test]
fn a_refused_link_never_opens() {
    let mut sim = two_nodes(LinkFaults::constant(Duration::from_millis(10)));
    sim.input(B, ClientInput::LinkCommand(LinkCommand::Refuse));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Connect(B)));
    sim.run_until(at(60_000));
    let link = sim.environment().last.unwrap();
    assert_eq!(
        received(&sim, A),
        [LinkInput::Failed(link, B, LinkClosed::Refused)]
    );
}

#[test]
fn finish_delivers_all_messages_but_close_may_not() {
    let (mut sim, link) = linked();
    sim.input(A, ClientInput::LinkCommand(LinkCommand::SendAll(link, 100)));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Finish(link)));
    sim.run_until(at(60_000));
    assert_eq!(numbers(&sim, B).len(), 100);
    assert_eq!(
        received(&sim, B).last(),
        Some(&LinkInput::Finished(link, A))
    );

    let (mut sim, link) =
        linked_over(LinkFaults::constant(Duration::from_millis(10)).with_loss_ppm(500_000));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::SendAll(link, 100)));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Close(link)));
    sim.run_until(at(60_000));
    assert!(numbers(&sim, B).len() < 100);
    assert_eq!(closed(&sim, B).unwrap().1, LinkClosed::ByPeer);
}

#[test]
fn queue_overflow_closes_link() {
    let (mut sim, link) = linked();
    sim.input(
        A,
        ClientInput::LinkCommand(LinkCommand::SendAll(link, 2_000)),
    );
    sim.run_until(at(60_000));
    assert_eq!(closed(&sim, A).unwrap().1, LinkClosed::Overflow);
    assert!(numbers(&sim, B).len() <= 1_024);
    assert!(closed(&sim, B).is_some());
}

#[test]
fn paused_node_receives_backlog_on_resume() {
    let (mut sim, link) = linked();
    sim.input(B, ClientInput::LinkCommand(LinkCommand::WakeAfter(500)));
    sim.apply(Fault::Pause(B));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::SendAll(link, 3)));
    sim.run_until(at(4_000));
    assert!(numbers(&sim, B).is_empty());
    sim.apply(Fault::Resume(B));
    sim.run_until(at(4_001));
    assert_eq!(numbers(&sim, B), [0, 1, 2]);
    assert_eq!(
        sim.machine(B).unwrap().woken,
        [Instant::from_nanos(4_000_000_000)]
    );
    sim.run_until(at(60_000));
    assert_eq!(closed(&sim, A), None);
}

#[test]
fn slow_node_processes_inputs_sequentially_and_in_order() {
    let (mut sim, link) = linked();
    let begun = sim.now();
    let received_after = |sim: &mut LinkSimulation, millis| {
        sim.run_until(begun + Duration::from_millis(millis));
        numbers(sim, B)
    };
    sim.apply(Fault::SlowNode(B, Duration::from_millis(100)));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::SendAll(link, 5)));
    assert!(received_after(&mut sim, 99).is_empty());
    assert_eq!(received_after(&mut sim, 250), [0, 1]);
    sim.apply(Fault::Pause(B));
    assert_eq!(received_after(&mut sim, 350), [0, 1]);
    sim.apply(Fault::Resume(B));
    assert_eq!(received_after(&mut sim, 399), [0, 1]);
    assert_eq!(received_after(&mut sim, 450), [0, 1, 2]);
    // The node finishes the current input at the slow rate, and then catches up.
    sim.apply(Fault::SlowNode(B, Duration::ZERO));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Send(link, 5)));
    assert_eq!(received_after(&mut sim, 499), [0, 1, 2]);
    assert_eq!(received_after(&mut sim, 550), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_clock_that_runs_fast_wakes_early() {
    let mut sim = two_nodes(LinkFaults::default());
    sim.apply(Fault::Drift(B, 100_000));
    sim.input(A, ClientInput::LinkCommand(LinkCommand::WakeAfter(1_100)));
    sim.input(B, ClientInput::LinkCommand(LinkCommand::WakeAfter(1_100)));
    sim.run_until(at(1_000));
    assert!(sim.machine(A).unwrap().woken.is_empty());
    assert_eq!(sim.machine(B).unwrap().woken.len(), 1);
    sim.run_until(at(1_100));
    assert_eq!(sim.machine(A).unwrap().woken.len(), 1);
}

#[test]
fn postponed_deadline_fires_once() {
    let mut sim = two_nodes(LinkFaults::default());
    for round in 0..10 {
        sim.input_at(
            at(round * 10),
            A,
            ClientInput::LinkCommand(LinkCommand::WakeAfter(50)),
        );
    }
    sim.run_until(at(1_000));
    assert_eq!(
        sim.machine(A).unwrap().woken,
        [Instant::from_nanos(140_000_000)]
    );
}

#[test]
#[should_panic(expected = "without any time passing")]
fn livelock_without_time_passing_is_reported() {
    let mut sim = two_nodes(LinkFaults::default());
    for number in 0..2_000_000 {
        sim.input_at(
            at(1),
            A,
            ClientInput::LinkCommand(LinkCommand::Send(LinkId::for_test(number), 0)),
        );
    }
    sim.run_until(at(2));
}

/// A state machine that replies to every message. Two of them exchange one message per millisecond
/// forever.
struct Echo {
    outputs: Vec<u64>,
}

impl Machine for Echo {
    type Input = u64;
    type Output = u64;

    fn handle(&mut self, _: Instant, number: u64) {
        self.outputs.push(number + 1);
    }

    fn handle_timeout(&mut self, _: Instant) {}

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        None
    }

    fn poll_output(&mut self) -> Option<u64> {
        self.outputs.pop()
    }

    fn check_invariants(&self) {}
}

struct EchoEnvironment;

impl Environment<Echo> for EchoEnvironment {
    type Event = ();

    fn start(&mut self, _: NodeIndex, _: u32, _: &mut Context<u64, ()>) -> Echo {
        Echo {
            outputs: Vec::new(),
        }
    }

    fn output(&mut self, node: NodeIndex, number: u64, context: &mut Context<u64, ()>) {
        let other = NodeIndex(1 - node.0);
        context.deliver_after(Duration::from_millis(1), other, number);
    }

    fn event(&mut self, (): (), _: &mut Context<u64, ()>) {}

    fn digest(input: &u64) -> u64 {
        *input
    }

    fn describe(input: &u64) -> String {
        format!("echo {input}")
    }
}

fn echoes(limit: u64) -> EventLoop<Echo, EchoEnvironment> {
    let mut sim = EventLoop::new(1, EchoEnvironment);
    sim.limit_steps(limit);
    sim.add_node();
    sim.add_node();
    sim.input(A, 0);
    sim.run_until(at(5_500));
    sim
}

#[test]
fn run_within_step_limit_continues() {
    assert_eq!(echoes(1_000).busiest_second(), 1_000);
}

#[test]
#[should_panic(
    expected = "more than 999 steps in one simulated second: n1 took 500 of them, and the last \
                was an input of n1: echo 999"
)]
fn exceeding_step_limit_reports_node_and_input() {
    echoes(999);
}

/// Runs eight nodes with random link traffic under the faults derived from `seed`, or under
/// `schedule` if it is set.
fn run_random_traffic(seed: u64, schedule: Option<&FaultSchedule>) -> LinkSimulation {
    let numbered = Some(BTreeMap::new());
    let mut sim = EventLoop::new(
        seed,
        LinkEnvironment {
            numbered,
            ..LinkEnvironment::default()
        },
    );
    for _ in 0..8 {
        sim.add_node();
    }
    let streams = Streams::new(seed);
    let generated = FaultPlan::swarm(&mut streams.stream("plan")).schedule(&streams, 8, at(60_000));
    sim.add_faults(schedule.unwrap_or(&generated));
    let mut rng = streams.stream("workload");
    for _ in 0..2_000 {
        let when = at(below(&mut rng, 60_000));
        let node = NodeIndex(below(&mut rng, 8) as u32);
        let peer = NodeIndex(below(&mut rng, 8) as u32);
        sim.run_until(when.max(sim.now()));
        let link = sim.machine(node).and_then(|client| {
            client
                .received
                .iter()
                .rev()
                .find_map(|(_, input)| match input {
                    LinkInput::Opened(link, _) | LinkInput::Incoming(link, _) => Some(*link),
                    _ => None,
                })
        });
        let command = match (below(&mut rng, 4), link) {
            (0, _) | (_, None) => LinkCommand::Connect(peer),
            (1, Some(link)) if below(&mut rng, 4) == 0 => LinkCommand::Close(link),
            (1, Some(link)) => LinkCommand::SendAll(link, 20),
            (2, Some(link)) if below(&mut rng, 4) == 0 => LinkCommand::Finish(link),
            (_, Some(link)) => LinkCommand::Send(link, below(&mut rng, 1_000) as u32),
        };
        sim.input(node, ClientInput::LinkCommand(command));
    }
    sim.run_until(at(200_000));
    sim
}

#[test]
fn trace_is_determined_by_seed() {
    let first = run_random_traffic(7, None);
    assert!(first.trace().events() > 2_000);
    assert_eq!(
        first.trace().hash(),
        run_random_traffic(7, None).trace().hash()
    );
    assert_ne!(
        first.trace().hash(),
        run_random_traffic(8, None).trace().hash()
    );
}

#[test]
fn a_run_is_replayed_from_its_recorded_faults() {
    for seed in 0..5 {
        let first = run_random_traffic(seed, None);
        let again = FaultSchedule::from_recorded(first.recorded_faults());
        let second = run_random_traffic(seed, Some(&again));
        assert_eq!(first.recorded_faults(), second.recorded_faults());
        assert_eq!(first.trace().hash(), second.trace().hash());
    }
}

#[test]
fn link_opens_once_and_delivers_without_gaps_under_faults() {
    let mut messages = 0;
    for seed in 0..100 {
        let sim = run_random_traffic(seed, None);
        for (_, client) in sim.machines() {
            let mut open = BTreeMap::new();
            for (_, input) in &client.received {
                match input {
                    LinkInput::Incoming(link, _) | LinkInput::Opened(link, _) => {
                        assert_eq!(open.insert(*link, 0), None, "seed {seed}: opened twice");
                    }
                    LinkInput::Message(link, _, number) => {
                        messages += 1;
                        let expected = open
                            .get_mut(link)
                            .expect("messages arrive only on open links");
                        assert_eq!(number, expected, "seed {seed} {link:?}");
                        *expected += 1;
                    }
                    LinkInput::Closed(link, ..) | LinkInput::Finished(link, _) => {
                        assert!(open.remove(link).is_some(), "seed {seed}: closed twice");
                    }
                    LinkInput::Failed(link, ..) => assert!(!open.contains_key(link)),
                }
            }
        }
    }
    assert!(messages > 40_000, "{messages}");
}

#[test]
fn the_trace_is_the_same_in_every_build_and_process() {
    assert_eq!(
        run_random_traffic(3, None).trace().hash(),
        6_746_028_434_456_241_771
    );
}

#[test]
fn recorded_trace_describes_inputs() {
    let mut sim = two_nodes(LinkFaults::default());
    sim.trace_mut().record_lines(0..10);
    sim.input(A, ClientInput::LinkCommand(LinkCommand::Connect(B)));
    let trace: &Trace = sim.trace();
    assert!(
        trace.lines().iter().any(|line| line.contains("Connect")),
        "{:?}",
        trace.lines()
    );
}

/// A state machine that counts how often it receives each number.
#[derive(Default)]
struct InputCounter(BTreeMap<u32, u32>);

impl Machine for InputCounter {
    type Input = u32;
    type Output = ();

    fn handle(&mut self, _: Instant, number: u32) {
        *self.0.entry(number).or_default() += 1;
    }

    fn handle_timeout(&mut self, _: Instant) {}

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        None
    }

    fn poll_output(&mut self) -> Option<()> {
        None
    }

    fn check_invariants(&self) {}
}

struct NullEnvironment;

impl Environment<InputCounter> for NullEnvironment {
    type Event = ();

    fn start(&mut self, _: NodeIndex, _: u32, _: &mut Context<u32, ()>) -> InputCounter {
        InputCounter::default()
    }

    fn output(&mut self, _: NodeIndex, (): (), _: &mut Context<u32, ()>) {}

    fn event(&mut self, (): (), _: &mut Context<u32, ()>) {}

    fn digest(input: &u32) -> u64 {
        u64::from(*input)
    }
}

#[test]
fn restart_drops_replies_but_not_datagrams() {
    let mut sim = EventLoop::new(1, NullEnvironment);
    let node = sim.add_node();
    let (_, context) = sim.environment_mut();
    context.reply_after(Duration::from_secs(2), node, 1);
    context.deliver_after(Duration::from_secs(2), node, 2);
    sim.run_until(at(1_000));
    sim.apply(Fault::Crash(node));
    sim.apply(Fault::Restart(node));
    sim.run_until(at(3_000));
    assert_eq!(
        sim.machine(node)
            .unwrap()
            .0
            .keys()
            .copied()
            .collect::<Vec<_>>(),
        [2]
    );
}
