//! The producer's state machine, which admits consumers, disconnects slow ones and drains on close.
//!
//! The producer's worker task drives the state machine. It reports each subscription request,
//! together with the result of the application's predicates, and executes the outputs. Messages
//! bypass the state machine, through a queue that all subscriptions share. The state machine is
//! notified when the queue becomes full, and then inspects the queue periodically until no sender
//! waits. The module [`lag`](super::lag) describes the rules for slow consumers.
//!
//! If the producer is at capacity, new consumers join a FIFO waiting list. Admission is therefore
//! fair, and consumers do not need to poll.
//!
//! Best-effort subscriptions have separate slots and no waiting list, so they displace no consumer.
//!
//! The drain timeout restarts for as long as the application waits in `close`. Only the rule for a
//! consumer that has stopped reading applies in that time.
//!
//! ```text
//!             Retire                 last subscription ended, or drain timeout
//!   Serving ----------> Draining ------------------------------------------------> Ended
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;

use super::criteria::{CRITERIA_MAX, CriteriaIndex};
use super::lag::{Action, INTERVAL, LagDetector, Observation};
use super::message::UnsubscribeReason;
use super::{ConsumerNumber, Criteria, ProducerInstance, Subscribe, SubscriptionRefusal};

/// The upper bound of [`Config::max_consumers`].
pub const CONSUMERS_MAX: usize = 131_072;
/// The upper bound of [`Config::max_waiting`].
pub const WAITING_MAX: usize = 1_024;

/// The configuration of a producer.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The maximum number of consumers. The default and upper bound is [`CONSUMERS_MAX`].
    pub max_consumers: usize,
    /// The maximum length of the waiting list. The default and upper bound is [`WAITING_MAX`].
    /// Further consumers are refused and retry later.
    pub max_waiting: usize,
    /// Whether a [lagging](super::lag) consumer is disconnected. Defaults to `true`.
    pub disconnect_lagging: bool,
    /// The time that consumers have to receive the queued messages once the application no longer
    /// waits for that. Defaults to 5 s. Consumers that take longer are disconnected as too slow.
    pub drain_timeout: Duration,
    /// Whether the producer has a history. If so, a lagging consumer catches up from the history
    /// instead of being disconnected. Defaults to `false`.
    pub has_history: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            max_consumers: CONSUMERS_MAX,
            max_waiting: WAITING_MAX,
            disconnect_lagging: true,
            drain_timeout: Duration::from_secs(5),
            has_history: false,
        }
    }
}

/// The id of a subscription or subscription request, which is unique within its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub u64);

/// An input of the producer's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A consumer requests a subscription.
    Subscribe {
        /// The unique id of the request, and of the subscription if the request is accepted.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
        /// The request.
        request: Subscribe,
        /// Whether the application's predicates accept the peer.
        accepted: bool,
    },
    /// The new predicate results for subscribed or waiting peers whose entries have changed.
    PredicateResults(BTreeMap<PeerId, bool>),
    /// The stream of a subscribed or waiting consumer has ended. This input is optional if the
    /// state machine ended the subscription.
    Ended(SubscriptionId),
    /// A consumer is unsubscribing gracefully, and receives only the messages that are already
    /// queued.
    Leave(SubscriptionId),
    /// The queue is full. This input need not be repeated until [`Examined`](Self::Examined) has
    /// reported that no sender waits.
    QueueFull,
    /// The response to [`Output::Examine`], which lists the live subscriptions, or is `None` if no
    /// handle waits for capacity or for the end of the drain.
    Examined(Option<Vec<Observation>>),
    /// The last handle was dropped, or the node is shutting down.
    Retire,
    /// A handle waits for the end of the drain.
    Closing,
    /// The node cannot wait any longer for the end of the drain.
    Abort,
}

/// An action for the producer's worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Start a subscription, and reply with `instance` and the sequence number of its first
    /// message.
    Accept {
        /// The subscription.
        id: SubscriptionId,
        /// The run of the producer that the sequence numbers belong to.
        instance: ProducerInstance,
    },
    /// Notify a consumer that it is on the waiting list. [`Accept`](Self::Accept) or
    /// [`Refuse`](Self::Refuse) follows, unless the request ends first.
    Wait {
        /// The request.
        id: SubscriptionId,
        /// The maximum number of consumers.
        max: u64,
    },
    /// Finish a subscription after the messages that are currently queued for it.
    Finish(SubscriptionId),
    /// Remove a subscription from the live queue, and serve it from the history until it has caught
    /// up.
    SwitchToHistory(SubscriptionId),
    /// Refuse a new or waiting request.
    Refuse {
        /// The request.
        id: SubscriptionId,
        /// The reason for the refusal.
        refusal: SubscriptionRefusal,
    },
    /// End a subscription or waiting request immediately, and discard its queued messages.
    Disconnect {
        /// The subscription.
        id: SubscriptionId,
        /// The close code for the consumer.
        code: CloseCode,
    },
    /// Inspect the queue, and respond immediately with [`Input::Examined`].
    Examine,
    /// Request a report from a consumer.
    Probe(SubscriptionId),
    /// Accept this many messages beyond the capacity of a subscription's queue.
    Extend(SubscriptionId, u64),
    /// Stop accepting messages, and finish each subscription after its queued messages.
    Drain,
    /// The producer has ended. It has no subscriptions and accepts no new ones.
    Ended,
    /// Report an event to the application.
    Event(Event),
}

/// An event in the subscriptions of a producer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A consumer has subscribed.
    Subscribed {
        /// The subscription.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
    },
    /// A subscription has ended.
    Unsubscribed {
        /// The subscription.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
        /// The reason, or `None` if the consumer left or is unreachable.
        reason: Option<UnsubscribeReason>,
    },
    /// A consumer has joined the waiting list. It is accepted or refused later, unless it cancels
    /// the request first.
    Waiting {
        /// The id that the subscription will have.
        id: SubscriptionId,
        /// The consumer's node.
        peer: PeerId,
    },
    /// A consumer was refused, or cannot decode any of the messages.
    Refused {
        /// The consumer's node.
        peer: PeerId,
        /// The reason for the refusal.
        refusal: SubscriptionRefusal,
    },
}

#[derive(Debug)]
struct Subscription {
    peer: PeerId,
    consumer: ConsumerNumber,
    criteria: Option<Criteria>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Serving,
    Draining { until: Instant },
    Ended,
}

/// The state machine of one producer. See the [module](self).
#[derive(Debug)]
pub struct ProducerMachine {
    config: Config,
    instance: ProducerInstance,
    phase: Phase,
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    /// The waiting list, in order of arrival.
    waiting: BTreeMap<SubscriptionId, Subscription>,
    /// The best-effort subscriptions, which are also in `subscriptions`.
    best_effort: BTreeSet<SubscriptionId>,
    /// An index of both `subscriptions` and `waiting`.
    by_consumer: BTreeMap<(PeerId, ConsumerNumber), SubscriptionId>,
    /// The number of subscriptions that use each distinct set of criteria.
    criteria: CriteriaIndex<usize>,
    /// The time of the next inspection, or `None` while no sender waits.
    examine_at: Option<Instant>,
    lag: LagDetector,
    outputs: VecDeque<Output>,
}

impl ProducerMachine {
    /// Creates a producer. `instance` must be a new random id.
    #[must_use]
    pub fn new(config: Config, instance: ProducerInstance) -> Self {
        Self {
            config,
            instance,
            phase: Phase::Serving,
            subscriptions: BTreeMap::new(),
            waiting: BTreeMap::new(),
            best_effort: BTreeSet::new(),
            by_consumer: BTreeMap::new(),
            criteria: CriteriaIndex::default(),
            examine_at: None,
            lag: LagDetector::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the number of subscriptions.
    #[must_use]
    pub fn subscriptions(&self) -> usize {
        self.subscriptions.len()
    }

    fn max_consumers(&self) -> usize {
        self.config.max_consumers.min(CONSUMERS_MAX)
    }

    /// Returns the number of subscriptions that are not best effort.
    fn used_slots(&self) -> usize {
        self.subscriptions.len() - self.best_effort.len()
    }

    fn subscribe(&mut self, id: SubscriptionId, peer: PeerId, request: &Subscribe, accepted: bool) {
        if let Err(refusal) = self.admit(request, accepted) {
            self.refuse(id, peer, refusal);
            return;
        }
        let consumer_key = (peer, request.consumer);
        let replaced = self.by_consumer.get(&consumer_key).copied();
        let waits = replaced.is_some_and(|id| self.waiting.contains_key(&id));
        // After a restart of its node, the number may belong to another kind of consumer.
        let is_same_kind = |id| self.best_effort.contains(&id) == request.is_best_effort;
        let has_slot = !waits && replaced.is_some_and(is_same_kind);
        let max = self.max_consumers();
        let used = if request.is_best_effort {
            self.best_effort.len()
        } else {
            self.used_slots()
        };
        let is_full = used >= max && !has_slot;
        let max_waiting = self.config.max_waiting.min(WAITING_MAX);
        let can_wait = self.waiting.len() - usize::from(waits) < max_waiting;
        if is_full && (request.is_best_effort || !can_wait) {
            let max = max as u64;
            self.refuse(id, peer, SubscriptionRefusal::NoCapacity { max });
            return;
        }
        // The consumer is resubscribing, so its previous subscription is stale.
        if let Some(replaced) = replaced {
            self.disconnect(replaced, CloseCode::REPLACED);
        }
        let subscription = Subscription {
            peer,
            consumer: request.consumer,
            criteria: request.criteria.clone(),
        };
        self.by_consumer.insert(consumer_key, id);
        if is_full {
            self.waiting.insert(id, subscription);
            let max = max as u64;
            self.outputs.push_back(Output::Wait { id, max });
            self.outputs
                .push_back(Output::Event(Event::Waiting { id, peer }));
        } else {
            if request.is_best_effort {
                self.best_effort.insert(id);
            }
            self.accept(id, subscription);
        }
    }

    fn admit(&self, request: &Subscribe, accepted: bool) -> Result<(), SubscriptionRefusal> {
        if self.phase != Phase::Serving {
            return Err(SubscriptionRefusal::ShuttingDown);
        }
        if !accepted {
            return Err(SubscriptionRefusal::Rejected);
        }
        self.admit_criteria(request.criteria.as_ref())
    }

    /// Limits the criteria that cannot be indexed, because each one is evaluated for every message.
    fn admit_criteria(&self, criteria: Option<&Criteria>) -> Result<(), SubscriptionRefusal> {
        match criteria {
            Some(new) if !self.criteria.has_room_for(new) => {
                let max = CRITERIA_MAX as u64;
                Err(SubscriptionRefusal::TooManyCriteria { max })
            }
            Some(_) | None => Ok(()),
        }
    }

    fn accept(&mut self, id: SubscriptionId, subscription: Subscription) {
        let peer = subscription.peer;
        if let Some(criteria) = &subscription.criteria {
            let number = self.criteria.insert(Arc::new(criteria.clone()), || 0);
            if let Some(count) = self.criteria.get_mut(number) {
                *count += 1;
            }
        }
        let previous = self.subscriptions.insert(id, subscription);
        debug_assert!(previous.is_none(), "subscription ids are unique");
        self.outputs.push_back(Output::Accept {
            id,
            instance: self.instance,
        });
        self.outputs
            .push_back(Output::Event(Event::Subscribed { id, peer }));
    }

    fn refuse(&mut self, id: SubscriptionId, peer: PeerId, refusal: SubscriptionRefusal) {
        self.outputs.push_back(Output::Refuse {
            id,
            refusal: refusal.clone(),
        });
        self.outputs
            .push_back(Output::Event(Event::Refused { peer, refusal }));
    }

    /// Assigns free slots to waiting consumers in FIFO order.
    fn admit_waiting(&mut self) {
        while self.phase == Phase::Serving
            && self.used_slots() < self.max_consumers()
            && let Some((id, subscription)) = self.waiting.pop_first()
        {
            match self.admit_criteria(subscription.criteria.as_ref()) {
                Ok(()) => self.accept(id, subscription),
                Err(refusal) => {
                    self.unindex(&subscription);
                    self.refuse(id, subscription.peer, refusal);
                }
            }
        }
    }

    /// Refuses the waiting consumers whose node satisfies `is_refused`.
    fn refuse_waiting(
        &mut self,
        refusal: &SubscriptionRefusal,
        is_refused: impl Fn(&PeerId) -> bool,
    ) {
        let refused: Vec<SubscriptionId> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| is_refused(&waiting.peer))
            .map(|(&id, _)| id)
            .collect();
        for id in refused {
            if let Some(waiting) = self.waiting.remove(&id) {
                self.unindex(&waiting);
                self.refuse(id, waiting.peer, refusal.clone());
            }
        }
    }

    fn unindex(&mut self, subscription: &Subscription) {
        self.by_consumer
            .remove(&(subscription.peer, subscription.consumer));
    }

    /// Removes a subscription or waiting request.
    fn remove(&mut self, id: SubscriptionId, code: Option<CloseCode>) {
        if let Some(waiting) = self.waiting.remove(&id) {
            self.unindex(&waiting);
        }
        let Some(subscription) = self.subscriptions.remove(&id) else {
            return;
        };
        self.unindex(&subscription);
        self.best_effort.remove(&id);
        if let Some(criteria) = &subscription.criteria
            && let Some(number) = self.criteria.find(criteria)
            && let Some(count) = self.criteria.get_mut(number)
        {
            *count -= 1;
            if *count == 0 {
                self.criteria.remove(number);
            }
        }
        let peer = subscription.peer;
        let reason = code.map(UnsubscribeReason::of);
        self.outputs
            .push_back(Output::Event(Event::Unsubscribed { id, peer, reason }));
    }

    fn disconnect(&mut self, id: SubscriptionId, code: CloseCode) {
        if self.subscriptions.contains_key(&id) || self.waiting.contains_key(&id) {
            self.outputs.push_back(Output::Disconnect { id, code });
            self.remove(id, Some(code));
        }
    }

    fn examined(&mut self, now: Instant, observations: Vec<Observation>) {
        if let Phase::Draining { until } = &mut self.phase {
            *until = now + self.config.drain_timeout;
        }
        for (id, action) in self.lag.examine(now, observations) {
            match action {
                Action::Drop if !self.config.disconnect_lagging => {}
                Action::Probe => self.outputs.push_back(Output::Probe(id)),
                Action::Extend(messages) => self.outputs.push_back(Output::Extend(id, messages)),
                Action::Drop if self.can_switch_to_history(id) => {
                    self.outputs.push_back(Output::SwitchToHistory(id));
                }
                Action::Drop => self.disconnect(id, CloseCode::STREAM_TOO_SLOW),
            }
        }
    }

    /// Returns whether a subscription can catch up from the history, which ends with the drain.
    fn can_switch_to_history(&self, id: SubscriptionId) -> bool {
        self.config.has_history
            && self.phase == Phase::Serving
            && self.subscriptions.contains_key(&id)
    }

    /// Ends the drain by disconnecting the remaining consumers.
    fn abort(&mut self) {
        for id in Vec::from_iter(self.subscriptions.keys().copied()) {
            // The consumer loses its queued messages, so the close code must not indicate a clean
            // end.
            self.disconnect(id, CloseCode::STREAM_TOO_SLOW);
        }
    }

    fn end_if_drained(&mut self) {
        if matches!(self.phase, Phase::Draining { .. }) && self.subscriptions.is_empty() {
            self.phase = Phase::Ended;
            self.examine_at = None;
            self.outputs.push_back(Output::Ended);
        }
    }
}

impl smalti_base::Machine for ProducerMachine {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Subscribe {
                id,
                peer,
                request,
                accepted,
            } => {
                self.subscribe(id, peer, &request, accepted);
            }
            Input::PredicateResults(results) => {
                let rejected: Vec<SubscriptionId> = self
                    .subscriptions
                    .iter()
                    .filter(|(_, subscription)| results.get(&subscription.peer) == Some(&false))
                    .map(|(&id, _)| id)
                    .collect();
                for id in rejected {
                    self.disconnect(id, CloseCode::STREAM_REJECTED);
                }
                self.refuse_waiting(&SubscriptionRefusal::Rejected, |peer| {
                    results.get(peer) == Some(&false)
                });
            }
            Input::Ended(id) => self.remove(id, None),
            Input::Leave(id) => {
                if self.subscriptions.contains_key(&id) {
                    self.outputs.push_back(Output::Finish(id));
                } else {
                    self.remove(id, None);
                }
            }
            Input::QueueFull => {
                if self.config.disconnect_lagging && self.phase != Phase::Ended {
                    // An immediate inspection would count even the shortest wait as an interval.
                    self.examine_at.get_or_insert(now + INTERVAL);
                }
            }
            Input::Closing | Input::Abort if !matches!(self.phase, Phase::Draining { .. }) => {}
            Input::Closing => self.examine_at = Some(now + INTERVAL),
            Input::Abort => self.abort(),
            Input::Examined(Some(observations)) => self.examined(now, observations),
            Input::Examined(None) => self.examine_at = None,
            Input::Retire => {
                if self.phase == Phase::Serving {
                    self.phase = Phase::Draining {
                        until: now + self.config.drain_timeout,
                    };
                    self.outputs.push_back(Output::Drain);
                    self.refuse_waiting(&SubscriptionRefusal::ShuttingDown, |_| true);
                }
            }
        }
        // Admit waiting consumers last, so that they cannot take the slot of a consumer that is
        // resubscribing.
        self.admit_waiting();
        self.end_if_drained();
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.examine_at.is_some_and(|at| at <= now) {
            self.examine_at = Some(now + INTERVAL);
            self.outputs.push_back(Output::Examine);
        }
        // While a handle waits, the inspection extends the deadline, even after a pause.
        if let Phase::Draining { until } = self.phase
            && now >= until
            && self.examine_at.is_none()
        {
            self.abort();
            self.end_if_drained();
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let drain = match self.phase {
            Phase::Draining { until } if self.examine_at.is_none() => Some((until, "drain")),
            Phase::Serving | Phase::Draining { .. } | Phase::Ended => None,
        };
        let lag = self.examine_at.map(|at| (at, "lag"));
        lag.into_iter().chain(drain).min()
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn check_invariants(&self) {
        assert_eq!(
            self.subscriptions.len() + self.waiting.len(),
            self.by_consumer.len(),
            "a consumer has at most one subscription"
        );
        assert!(
            self.waiting.is_empty() || self.used_slots() >= self.max_consumers(),
            "no consumer waits while a slot is free"
        );
        assert!(
            self.waiting.len() <= self.config.max_waiting.min(WAITING_MAX),
            "the waiting list is within its limit"
        );
        let mut criteria = BTreeMap::<&Criteria, usize>::new();
        for subscription in self.subscriptions.values() {
            if let Some(one) = &subscription.criteria {
                *criteria.entry(one).or_default() += 1;
            }
        }
        let counted = |(one, number)| Some((one, *self.criteria.get(number)?.1));
        assert!(
            self.criteria.unindexed() <= CRITERIA_MAX
                && criteria
                    .into_iter()
                    .eq(self.criteria.iter().filter_map(counted)),
            "the criteria counts are correct and within the limit"
        );
        assert!(
            self.used_slots().max(self.best_effort.len()) <= self.max_consumers(),
            "the number of subscriptions is within the limit"
        );
        assert!(
            self.phase != Phase::Ended
                || (self.subscriptions.is_empty() && self.poll_timeout().is_none()),
            "an ended producer has no subscriptions or timers"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use smalti_base::Machine as _;
    use smalti_base::id::{Digest, StreamId};

    use super::*;
    use crate::streams::lag::{Report, STALL_TIMEOUT};

    const INSTANCE: ProducerInstance = ProducerInstance::from_bytes([2; 32]);

    fn machine(config: Config) -> ProducerMachine {
        ProducerMachine::new(config, INSTANCE)
    }

    fn peer(n: u8) -> PeerId {
        PeerId::from_bytes([n; 32])
    }

    fn subscribe_input(id: u64, peer_number: u8, consumer: u64) -> Input {
        Input::Subscribe {
            id: SubscriptionId(id),
            peer: peer(peer_number),
            request: Subscribe {
                stream: StreamId::from("prices"),
                schema: Digest::from_bytes([1; 32]),
                consumer: ConsumerNumber(consumer),
                criteria: None,
                is_best_effort: false,
            },
            accepted: true,
        }
    }

    /// Handles `input` and returns the outputs other than events.
    fn handle(machine: &mut ProducerMachine, now: Instant, input: Input) -> Vec<Output> {
        machine.handle(now, input);
        drain(machine)
    }

    fn drain(machine: &mut ProducerMachine) -> Vec<Output> {
        machine.check_invariants();
        std::iter::from_fn(|| machine.poll_output())
            .filter(|output| !matches!(output, Output::Event(_)))
            .collect()
    }

    fn accept(id: u64) -> Output {
        Output::Accept {
            id: SubscriptionId(id),
            instance: INSTANCE,
        }
    }

    fn refuse(id: u64, refusal: SubscriptionRefusal) -> Output {
        Output::Refuse {
            id: SubscriptionId(id),
            refusal,
        }
    }

    fn disconnect(id: u64, code: CloseCode) -> Output {
        Output::Disconnect {
            id: SubscriptionId(id),
            code,
        }
    }

    fn wait(id: u64, max: u64) -> Output {
        Output::Wait {
            id: SubscriptionId(id),
            max,
        }
    }

    fn ended(id: u64) -> Input {
        Input::Ended(SubscriptionId(id))
    }

    #[test]
    fn consumers_beyond_the_capacity_wait_and_are_admitted_in_fifo_order() {
        let mut machine = machine(Config {
            max_consumers: 2,
            max_waiting: 3,
            ..Config::default()
        });
        let now = Instant::ZERO;
        assert_eq!(
            handle(&mut machine, now, subscribe_input(0, 1, 0)),
            [accept(0)]
        );
        assert_eq!(
            handle(&mut machine, now, subscribe_input(1, 1, 1)),
            [accept(1)]
        );
        for (id, peer) in [(2, 2), (3, 3), (4, 4)] {
            assert_eq!(
                handle(&mut machine, now, subscribe_input(id, peer, 0)),
                [wait(id, 2)]
            );
        }
        let full = SubscriptionRefusal::NoCapacity { max: 2 };
        assert_eq!(
            handle(&mut machine, now, subscribe_input(5, 5, 0)),
            [refuse(5, full)]
        );
        // A waiting consumer that repeats its request moves to the end of the list.
        assert_eq!(
            handle(&mut machine, now, subscribe_input(6, 2, 0)),
            [disconnect(2, CloseCode::REPLACED), wait(6, 2)]
        );
        assert_eq!(handle(&mut machine, now, ended(0)), [accept(3)]);
        // A consumer that cancels its request is skipped.
        assert_eq!(handle(&mut machine, now, ended(4)), []);
        assert_eq!(handle(&mut machine, now, ended(1)), [accept(6)]);
        assert_eq!(handle(&mut machine, now, ended(3)), []);
        assert_eq!(
            handle(&mut machine, now, subscribe_input(7, 7, 0)),
            [accept(7)]
        );
    }

    #[test]
    fn a_waiting_consumer_is_refused_when_it_can_no_longer_be_admitted() {
        let mut machine = machine(Config {
            max_consumers: 1,
            ..Config::default()
        });
        let now = Instant::ZERO;
        for (id, peer) in [(0, 1), (1, 2), (2, 3), (3, 4)] {
            handle(&mut machine, now, subscribe_input(id, peer, 0));
        }
        let results = BTreeMap::from([(peer(2), false), (peer(3), true)]);
        assert_eq!(
            handle(&mut machine, now, Input::PredicateResults(results)),
            [refuse(1, SubscriptionRefusal::Rejected)]
        );
        // A waiting consumer that leaves is removed without any output.
        assert_eq!(
            handle(&mut machine, now, Input::Leave(SubscriptionId(2))),
            []
        );
        assert_eq!(
            handle(&mut machine, now, Input::Retire),
            [Output::Drain, refuse(3, SubscriptionRefusal::ShuttingDown)]
        );
        assert_eq!(handle(&mut machine, now, ended(0)), [Output::Ended]);
    }

    #[test]
    fn a_leaving_consumer_holds_its_slot_until_it_has_finished() {
        let mut machine = machine(Config {
            max_consumers: 1,
            ..Config::default()
        });
        let now = Instant::ZERO;
        handle(&mut machine, now, subscribe_input(0, 1, 0));
        handle(&mut machine, now, subscribe_input(1, 2, 0));
        let id = SubscriptionId(0);
        assert_eq!(
            handle(&mut machine, now, Input::Leave(id)),
            [Output::Finish(id)]
        );
        assert_eq!(handle(&mut machine, now, ended(0)), [accept(1)]);
    }

    #[test]
    fn unindexed_criteria_are_limited_and_equal_ones_are_shared() {
        let mut machine = machine(Config::default());
        let with_criteria = |id: u64, number: u64| {
            let mut input = subscribe_input(id, 1, id);
            if let Input::Subscribe { request, .. } = &mut input {
                request.criteria = Some(Criteria::field("n").above(number));
            }
            input
        };
        let now = Instant::ZERO;
        let max = CRITERIA_MAX as u64;
        for id in 0..max {
            assert_eq!(
                handle(&mut machine, now, with_criteria(id, id)),
                [accept(id)]
            );
        }
        let refusal = SubscriptionRefusal::TooManyCriteria { max };
        assert_eq!(
            handle(&mut machine, now, with_criteria(max, max)),
            [refuse(max, refusal)]
        );
        assert_eq!(
            handle(&mut machine, now, with_criteria(max + 1, 0)),
            [accept(max + 1)]
        );
        assert_eq!(
            handle(&mut machine, now, subscribe_input(max + 2, 2, 0)),
            [accept(max + 2)]
        );
        let mut indexed = subscribe_input(1_000, 3, 0);
        if let Input::Subscribe { request, .. } = &mut indexed {
            request.criteria = Some(Criteria::field("n").is(1));
        }
        assert_eq!(handle(&mut machine, now, indexed), [accept(1_000)]);
        handle(&mut machine, now, ended(1));
        assert_eq!(
            handle(&mut machine, now, with_criteria(max + 3, max)),
            [accept(max + 3)]
        );
    }

    #[test]
    fn a_resubscribing_consumer_replaces_its_subscription() {
        let mut machine = machine(Config {
            max_consumers: 1,
            ..Config::default()
        });
        let now = Instant::ZERO;
        assert_eq!(
            handle(&mut machine, now, subscribe_input(0, 1, 7)),
            [accept(0)]
        );
        assert_eq!(
            handle(&mut machine, now, subscribe_input(1, 1, 7)),
            [disconnect(0, CloseCode::REPLACED), accept(1)]
        );
        // A late end of the old subscription does not affect the new one.
        assert_eq!(
            handle(&mut machine, now, Input::Ended(SubscriptionId(0))),
            []
        );
        assert_eq!(machine.subscriptions(), 1);
    }

    #[test]
    fn refusals_include_their_reason() {
        let mut rejected = subscribe_input(0, 1, 0);
        if let Input::Subscribe { accepted, .. } = &mut rejected {
            *accepted = false;
        }
        let refused = handle(&mut machine(Config::default()), Instant::ZERO, rejected);
        assert_eq!(refused, [refuse(0, SubscriptionRefusal::Rejected)]);
        let mut retired = machine(Config::default());
        handle(&mut retired, Instant::ZERO, Input::Retire);
        let refused = handle(&mut retired, Instant::ZERO, subscribe_input(0, 1, 0));
        assert_eq!(refused, [refuse(0, SubscriptionRefusal::ShuttingDown)]);
    }

    #[test]
    fn a_peer_that_is_no_longer_accepted_loses_all_its_subscriptions() {
        let mut machine = machine(Config::default());
        let now = Instant::ZERO;
        for input in [
            subscribe_input(0, 1, 0),
            subscribe_input(1, 1, 1),
            subscribe_input(2, 2, 0),
        ] {
            handle(&mut machine, now, input);
        }
        let results = BTreeMap::from([(peer(1), false), (peer(2), true), (peer(3), false)]);
        assert_eq!(
            handle(&mut machine, now, Input::PredicateResults(results)),
            [
                disconnect(0, CloseCode::STREAM_REJECTED),
                disconnect(1, CloseCode::STREAM_REJECTED)
            ]
        );
    }

    /// Returns an inspection at which the subscription `id` blocks the queue and reads nothing.
    fn examined(is_waiting: bool, id: u64) -> Input {
        let observation = Observation {
            id: SubscriptionId(id),
            is_blocking: true,
            taken: 0,
            report: Report::default(),
            written: 0,
            grace: Duration::ZERO,
        };
        Input::Examined(is_waiting.then(|| vec![observation]))
    }

    #[test]
    fn a_lagging_consumer_is_disconnected_or_served_from_the_history() {
        for (has_history, expected) in [
            (false, disconnect(0, CloseCode::STREAM_TOO_SLOW)),
            (true, Output::SwitchToHistory(SubscriptionId(0))),
        ] {
            let mut machine = machine(Config {
                has_history,
                ..Config::default()
            });
            handle(&mut machine, Instant::ZERO, subscribe_input(0, 1, 0));
            let mut now = Instant::ZERO;
            let mut outputs = Vec::new();
            handle(&mut machine, now, Input::QueueFull);
            while outputs.is_empty() {
                now = machine.poll_timeout().unwrap().0;
                machine.handle_timeout(now);
                assert_eq!(drain(&mut machine), [Output::Examine]);
                outputs = handle(&mut machine, now, examined(true, 0));
            }
            assert_eq!(outputs, [expected]);
            assert_eq!(now, Instant::ZERO + INTERVAL + STALL_TIMEOUT);
            handle(&mut machine, now, examined(false, 0));
            assert_eq!(machine.poll_timeout(), None);
        }
    }

    #[test]
    fn the_queue_is_not_inspected_if_lagging_is_allowed() {
        let mut patient = machine(Config {
            disconnect_lagging: false,
            ..Config::default()
        });
        handle(&mut patient, Instant::ZERO, subscribe_input(0, 1, 0));
        assert_eq!(handle(&mut patient, Instant::ZERO, Input::QueueFull), []);
        assert_eq!(patient.poll_timeout(), None);
    }

    #[test]
    fn a_retired_producer_drains_and_ends_with_its_last_consumer_or_the_timeout() {
        let now = Instant::ZERO;
        assert_eq!(
            handle(&mut machine(Config::default()), now, Input::Retire),
            [Output::Drain, Output::Ended]
        );
        let mut taken = machine(Config::default());
        handle(&mut taken, now, subscribe_input(0, 1, 0));
        assert_eq!(handle(&mut taken, now, Input::Retire), [Output::Drain]);
        assert_eq!(handle(&mut taken, now, Input::Retire), []);
        assert_eq!(
            handle(&mut taken, now, Input::Ended(SubscriptionId(0))),
            [Output::Ended]
        );
        let mut stuck = machine(Config::default());
        handle(&mut stuck, now, subscribe_input(0, 1, 0));
        handle(&mut stuck, now, Input::Retire);
        let (deadline, reason) = stuck.poll_timeout().unwrap();
        assert_eq!((deadline, reason), (now + Duration::from_secs(5), "drain"));
        stuck.handle_timeout(deadline);
        assert_eq!(
            drain(&mut stuck),
            [disconnect(0, CloseCode::STREAM_TOO_SLOW), Output::Ended]
        );
        assert_eq!(stuck.poll_timeout(), None);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Subscribe {
            peer: u8,
            consumer: u64,
            accepted: bool,
        },
        End(u64),
        Leave(u64),
        PredicateResult(u8, bool),
        Full,
        Examined(bool, u64),
        Wait(u64),
        Retire,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            8 => (0..4u8, 0..3u64, prop::bool::weighted(0.8)).prop_map(
                |(peer, consumer, accepted)| Step::Subscribe { peer, consumer, accepted }
            ),
            4 => (0..30u64).prop_map(Step::End),
            1 => (0..30u64).prop_map(Step::Leave),
            2 => (0..4u8, any::<bool>()).prop_map(|(peer, is_accepted)| Step::PredicateResult(peer, is_accepted)),
            1 => Just(Step::Full),
            2 => (any::<bool>(), 0..30u64).prop_map(|(full, id)| Step::Examined(full, id)),
            2 => (0..3_000u64).prop_map(Step::Wait),
            1 => Just(Step::Retire),
        ];
        prop::collection::vec(step, 0..60)
    }

    proptest! {
        /// Each request gets exactly one immediate reply. If that reply puts the request on the
        /// waiting list, at most one more reply follows. The outputs, the events and the state
        /// machine agree on the set of subscriptions.
        #[test]
        fn requests_are_answered_once_and_outputs_agree(steps in steps(), has_history: bool) {
            let config = Config { max_consumers: 4, max_waiting: 3, has_history, ..Config::default() };
            let mut machine = machine(config);
            let mut now = Instant::ZERO;
            let mut live = BTreeSet::new();
            let mut reported = BTreeSet::new();
            let mut waiting = BTreeSet::new();
            let mut ended = false;
            for (n, step) in steps.into_iter().enumerate() {
                let id = n as u64;
                let mut unanswered = None;
                match step {
                    Step::Subscribe { peer: number, consumer, accepted: is_accepted } => {
                        unanswered = Some(SubscriptionId(id));
                        let mut input = subscribe_input(id, number, consumer);
                        if let Input::Subscribe { accepted, .. } = &mut input {
                            *accepted = is_accepted;
                        }
                        machine.handle(now, input);
                    }
                    Step::End(id) => {
                        live.remove(&SubscriptionId(id));
                        waiting.remove(&SubscriptionId(id));
                        machine.handle(now, Input::Ended(SubscriptionId(id)));
                    }
                    Step::Leave(id) => {
                        waiting.remove(&SubscriptionId(id));
                        machine.handle(now, Input::Leave(SubscriptionId(id)));
                    }
                    Step::PredicateResult(number, is_accepted) => {
                        machine.handle(now, Input::PredicateResults(BTreeMap::from([(peer(number), is_accepted)])));
                    }
                    Step::Full => machine.handle(now, Input::QueueFull),
                    Step::Examined(full, id) => machine.handle(now, examined(full, id)),
                    Step::Wait(millis) => {
                        now += Duration::from_millis(millis);
                        machine.handle_timeout(now);
                    }
                    Step::Retire => machine.handle(now, Input::Retire),
                }
                machine.check_invariants();
                while let Some(output) = machine.poll_output() {
                    let refuses = matches!(
                        output,
                        Output::Refuse { .. } | Output::Event(Event::Refused { .. })
                    );
                    prop_assert!(!ended || refuses);
                    match output {
                        Output::Accept { id, .. } => {
                            prop_assert!(waiting.remove(&id) || unanswered.take() == Some(id));
                            live.insert(id);
                        }
                        Output::Refuse { id, .. } => {
                            prop_assert!(waiting.remove(&id) || unanswered.take() == Some(id));
                        }
                        Output::Wait { id, .. } => {
                            prop_assert_eq!(unanswered.take(), Some(id));
                            waiting.insert(id);
                        }
                        Output::Disconnect { id, .. } => {
                            prop_assert!(live.remove(&id) || waiting.remove(&id));
                        }
                        Output::Finish(id) => prop_assert!(live.contains(&id)),
                        Output::Ended => ended = true,
                        Output::SwitchToHistory(id) => prop_assert!(has_history && live.contains(&id)),
                        Output::Examine | Output::Probe(_) | Output::Extend(..) | Output::Drain => {}
                        Output::Event(Event::Waiting { id, .. }) => {
                            prop_assert!(waiting.contains(&id));
                        }
                        Output::Event(Event::Subscribed { id, .. }) => {
                            prop_assert!(reported.insert(id));
                        }
                        Output::Event(Event::Unsubscribed { id, .. }) => {
                            prop_assert!(reported.remove(&id));
                        }
                        Output::Event(Event::Refused { .. }) => {}
                    }
                }
                prop_assert_eq!(unanswered, None);
                prop_assert_eq!(&live, &reported);
                prop_assert_eq!(live.len(), machine.subscriptions());
                prop_assert!(!ended || live.is_empty() && waiting.is_empty());
            }
        }
    }
}
