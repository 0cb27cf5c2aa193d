//! Runs several state machines on one virtual clock, and carries their messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::DerefMut;

use crate::Machine;
use crate::time::{Duration, Instant};

/// The maximum number of outputs of one step. More indicate a livelock.
const OUTPUTS_MAX: usize = 4_096;

/// A message in flight. A packet from a node to itself is a local event, such as a finished write.
#[derive(Clone, Debug)]
pub struct Packet<T> {
    /// The sending node.
    pub from: usize,
    /// The receiving node.
    pub to: usize,
    /// The contents.
    pub payload: T,
}

/// The clock, the nodes and the packets of a test. An [`Adapter`] runs them.
pub struct Network<M, T> {
    /// The time on all nodes.
    pub now: Instant,
    /// The state machines of the running nodes.
    pub machines: BTreeMap<usize, M>,
    /// The packets that are due, oldest first.
    pub wire: VecDeque<Packet<T>>,
    /// The links that lose their packets, as pairs of sender and receiver.
    pub blocked_links: BTreeSet<(usize, usize)>,
    /// The links whose packets stay on the wire, as pairs of sender and receiver.
    pub held_links: BTreeSet<(usize, usize)>,
    /// The packets that are not due yet, ordered by their time and then by their number.
    delayed: BTreeMap<(Instant, u64), Packet<T>>,
    delayed_count: u64,
    /// The time at which each paused node resumes.
    paused: BTreeMap<usize, Instant>,
}

impl<M, T> Default for Network<M, T> {
    fn default() -> Self {
        Self {
            now: Instant::ZERO,
            machines: BTreeMap::new(),
            wire: VecDeque::new(),
            blocked_links: BTreeSet::new(),
            held_links: BTreeSet::new(),
            delayed: BTreeMap::new(),
            delayed_count: 0,
            paused: BTreeMap::new(),
        }
    }
}

impl<M, T> Network<M, T> {
    /// Returns the state machine of a node, or `None` if the node is down.
    #[must_use]
    pub fn machine(&self, node: usize) -> Option<&M> {
        self.machines.get(&node)
    }

    /// Returns whether a node is running.
    #[must_use]
    pub fn is_up(&self, node: usize) -> bool {
        self.machines.contains_key(&node)
    }

    /// Returns the running nodes in ascending order.
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        self.machines.keys().copied().collect()
    }

    /// Drops the state machine of a node, and returns whether the node was running. The packets in
    /// flight remain.
    pub fn stop(&mut self, node: usize) -> bool {
        self.paused.remove(&node);
        self.machines.remove(&node).is_some()
    }

    /// Defers the timeouts and the packets of a node for at least `time`. The node then handles its
    /// timeouts first, which is the order in which it could mistake its peers for failed.
    pub fn pause(&mut self, node: usize, time: Duration) {
        let until = self.paused.entry(node).or_insert(self.now);
        *until = (*until).max(self.now + time);
    }

    /// Returns whether a node is paused.
    #[must_use]
    pub fn is_paused(&self, node: usize) -> bool {
        self.paused.contains_key(&node)
    }

    /// Returns whether a held link or a paused receiver prevents the delivery of a packet.
    #[must_use]
    pub fn is_held(&self, packet: &Packet<T>) -> bool {
        self.held_links.contains(&(packet.from, packet.to)) || self.is_paused(packet.to)
    }

    /// Sends a packet without latency.
    pub fn post(&mut self, from: usize, to: usize, payload: T) {
        self.wire.push_back(Packet { from, to, payload });
    }

    /// Sends a packet that is due at `at`. Packets with equal times stay in order.
    pub fn post_at(&mut self, at: Instant, from: usize, to: usize, payload: T) {
        self.delayed_count += 1;
        let packet = Packet { from, to, payload };
        self.delayed.insert((at, self.delayed_count), packet);
    }

    /// Loses the matching packets in flight, whether or not they are due.
    pub fn lose(&mut self, is_lost: impl Fn(&Packet<T>) -> bool) {
        self.wire.retain(|packet| !is_lost(packet));
        self.delayed.retain(|_, packet| !is_lost(packet));
    }
}

/// Connects a protocol to the [`Network`] that it dereferences to.
///
/// An adapter implements [`output`](Self::output) and [`arrive`](Self::arrive), and may override
/// the methods up to [`ring`](Self::ring). The remaining methods are the driver, which tests call.
/// Like a real network, the driver ignores inputs for a node that is down.
///
/// # Panics
/// Every method that runs a state machine panics if an invariant is violated, or on a livelock.
pub trait Adapter<M: Machine, T>: DerefMut<Target = Network<M, T>> {
    /// The maximum number of deliveries in one call of [`settle`](Self::settle), and of events in
    /// one call of [`run`](Self::run).
    const EVENTS_MAX: usize = 100_000;

    /// Performs an output of a node, for example by posting a packet.
    fn output(&mut self, node: usize, output: M::Output);

    /// Handles a packet that has arrived, usually by passing an input to its receiver.
    fn arrive(&mut self, packet: Packet<T>);

    /// Observes an input before the state machine receives it.
    fn before_input(&mut self, _node: usize, _input: &M::Input) {}

    /// Observes a step before its first output.
    fn before_outputs(&mut self, _node: usize) {}

    /// Checks a step after its last output. This method may start further steps.
    fn after_outputs(&mut self, node: usize) {
        self.machines[&node].check_invariants();
    }

    /// Returns the index on the wire of the packet to deliver next.
    fn next_packet(&self) -> Option<usize> {
        self.wire.iter().position(|packet| !self.is_held(packet))
    }

    /// Returns the deadline of a timer that the adapter itself has for a running node.
    fn alarm(&self, _node: usize) -> Option<Instant> {
        None
    }

    /// Handles an expired [`alarm`](Self::alarm).
    fn ring(&mut self, _node: usize) {}

    /// Runs one step of a node with a single input.
    fn input(&mut self, node: usize, input: M::Input) {
        self.inputs(node, [input]);
    }

    /// Runs one step of a node, which handles all inputs before it emits any output.
    fn inputs(&mut self, node: usize, inputs: impl IntoIterator<Item = M::Input>) {
        if self.is_up(node) {
            for input in inputs {
                self.before_input(node, &input);
                let now = self.now;
                running(self, node).handle(now, input);
            }
            self.drain(node);
        }
    }

    /// Performs the pending outputs of a running node, and checks the step.
    fn drain(&mut self, node: usize) {
        self.before_outputs(node);
        for _ in 0..=OUTPUTS_MAX {
            let Some(output) = running(self, node).poll_output() else {
                return self.after_outputs(node);
            };
            self.output(node, output);
        }
        panic!("a step has too many outputs");
    }

    /// Returns the deadline of every running node that has one, with the node.
    fn deadlines(&self) -> Vec<(Instant, usize)> {
        let deadlines = self.machines.iter().filter_map(|(&node, machine)| {
            let timeout = machine.poll_timeout().map(|(at, _)| at);
            let earliest = timeout.into_iter().chain(self.alarm(node)).min();
            Some((self.paused.get(&node).copied().or(earliest)?, node))
        });
        deadlines.collect()
    }

    /// Advances the clock to `at` if that is later, and runs the expired timers of a running node.
    fn fire(&mut self, at: Instant, node: usize) {
        let now = self.now.max(at);
        self.now = now;
        self.paused.remove(&node);
        if self.alarm(node).is_some_and(|at| at <= now) {
            return self.ring(node);
        }
        running(self, node).handle_timeout(now);
        self.drain(node);
    }

    /// Removes the packet at `index` from the wire, and delivers it unless its link is blocked.
    fn transfer(&mut self, index: usize) {
        let packet = self.wire.remove(index).expect("the packet is on the wire");
        if !self.blocked_links.contains(&(packet.from, packet.to)) {
            self.arrive(packet);
        }
    }

    /// Delivers packets without advancing the clock, until only held packets are on the wire.
    fn settle(&mut self) {
        for _ in 0..Self::EVENTS_MAX {
            match self.next_packet() {
                Some(index) => self.transfer(index),
                None => return,
            }
        }
        panic!("livelock: the nodes exchange messages without end");
    }

    /// Advances the clock to the next delayed packet or timeout, handles that event, and settles.
    /// Returns `false` if no event is due by `until`. A packet precedes a simultaneous timeout.
    fn run_next(&mut self, until: Instant) -> bool {
        let timeout = self.deadlines().into_iter().min();
        let timeout = timeout.filter(|(at, _)| *at <= until);
        let limit = timeout.map_or(until, |(at, _)| at.max(self.now));
        if let Some(entry) = self.delayed.first_entry().filter(|it| it.key().0 <= limit) {
            let ((at, _), packet) = entry.remove_entry();
            self.now = self.now.max(at);
            self.wire.push_back(packet);
        } else if let Some((at, node)) = timeout {
            self.fire(at, node);
        } else {
            return false;
        }
        self.settle();
        true
    }

    /// Advances the clock by `time`, and handles all packets and timeouts in order.
    fn run(&mut self, time: Duration) {
        let until = self.now + time;
        self.settle();
        let is_done = (0..Self::EVENTS_MAX).any(|_| !self.run_next(until));
        assert!(is_done, "livelock: timers keep expiring");
        self.now = until;
    }

    /// Advances the clock by `time` without delivering packets. Only the timers of `nodes` expire.
    fn run_timers(&mut self, time: Duration, nodes: &[usize]) {
        let until = self.now + time;
        for _ in 0..Self::EVENTS_MAX {
            let is_due = |(at, node): &(Instant, usize)| *at <= until && nodes.contains(node);
            let Some((at, node)) = self.deadlines().into_iter().filter(is_due).min() else {
                self.now = until;
                return;
            };
            self.fire(at, node);
        }
        panic!("livelock: timers keep expiring");
    }
}

fn running<M, T>(network: &mut Network<M, T>, node: usize) -> &mut M {
    let machine = network.machines.get_mut(&node);
    machine.expect("the node is running")
}

/// Implements `Deref` and `DerefMut` for a type by forwarding to one of its fields. An [`Adapter`]
/// requires both traits.
#[macro_export]
macro_rules! deref_to {
    ($name:ident$(<$generic:ident>)?, $field:ident: $target:ty) => {
        impl$(<$generic>)? ::std::ops::Deref for $name$(<$generic>)? {
            type Target = $target;

            fn deref(&self) -> &$target {
                &self.$field
            }
        }

        impl$(<$generic>)? ::std::ops::DerefMut for $name$(<$generic>)? {
            fn deref_mut(&mut self) -> &mut $target {
                &mut self.$field
            }
        }
    };
}
