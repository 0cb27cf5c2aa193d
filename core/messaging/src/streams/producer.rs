//! The producer's state machine, which admits consumers, drains on close and reports losses.
//!
//! The producer's worker task drives the state machine. It reports each subscription request,
//! together with the result of the application's predicates, and executes the outputs. Messages
//! bypass the state machine, through a queue that all subscriptions share. That queue applies the
//! [rule for slow consumers](super::slow_consumers), and reports its evictions.
//!
//! If the producer is at capacity, new consumers join a FIFO waiting list. Admission is therefore
//! fair, and consumers do not need to poll.
//!
//! Best-effort subscriptions have separate slots and no waiting list, so they displace no consumer.
//!
//! The drain has no timeout while the application waits in `close`. It ends for each consumer with
//! its acknowledgement, the loss of its connection, or its report that it has stopped reading.
//!
//! ```text
//!             Retire                 last subscription ended, or drain timeout
//!   Serving ----------> Draining ------------------------------------------------> Ended
//! ```

#[cfg(test)]
mod closing_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;

use super::criteria::{CRITERIA_MAX, CriteriaIndex};
use super::losses::{ConsumerKey, Loss, LossCause, Losses, SubscriptionStart};
use super::message::UnsubscribeReason;
use super::slow_consumers::ReadState;
use super::{Criteria, MessageType, ProducerInstance, Subscribe, SubscriptionRefusal};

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
    /// Whether the drain disconnects a consumer that has stopped reading. Defaults to `true`.
    pub disconnect_lagging: bool,
    /// The time that consumers have to receive the queued messages once the application no longer
    /// waits for that. Defaults to 5 s. Consumers that take longer are disconnected as too slow.
    pub drain_timeout: Duration,
    /// The message type, if the producer uses its default stream id. Defaults to `None`, which
    /// accepts consumers of any type.
    pub message_type: Option<MessageType>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            max_consumers: CONSUMERS_MAX,
            max_waiting: WAITING_MAX,
            disconnect_lagging: true,
            drain_timeout: Duration::from_secs(5),
            message_type: None,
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
        /// The consumer's message type, if the consumer uses its default stream id.
        message_type: Option<MessageType>,
        /// Whether the application's predicates accept the peer.
        accepted: bool,
    },
    /// The new predicate results for subscribed or waiting peers whose entries have changed.
    PredicateResults(BTreeMap<PeerId, bool>),
    /// The response to [`Output::Accept`], which precedes any other input.
    Started(SubscriptionId, SubscriptionStart),
    /// A subscribed or waiting consumer has acknowledged the end of the stream, or has
    /// unsubscribed. This input is optional if the state machine ended the subscription.
    Ended(SubscriptionId),
    /// A subscription has ended in any other way.
    Lost(SubscriptionId),
    /// A consumer is unsubscribing gracefully, and receives only the messages that are already
    /// queued.
    Leave(SubscriptionId),
    /// A consumer has reported whether its application reads.
    Reported(SubscriptionId, ReadState),
    /// The queue has removed a slow consumer.
    Evicted(SubscriptionId),
    /// The history no longer had the next messages of a consumer.
    HistoryExceeded(SubscriptionId),
    /// A node has not answered its invitation in time.
    Unanswered(PeerId),
    /// The last handle was dropped, or the node is shutting down.
    Retire,
    /// A handle waits for the end of the drain.
    Closing,
    /// No handle waits for the end of the drain, or the node is shutting down.
    NotClosing,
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
    /// Stop accepting messages, and finish each subscription after its queued messages.
    Drain,
    /// The drain has ended for all ordinary consumers. This is the result of `close`.
    Closed(Result<(), Loss>),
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
    consumer: ConsumerKey,
    criteria: Option<Criteria>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Serving,
    /// The deadline applies unless a handle waits in `close`.
    Draining {
        until: Instant,
    },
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
    by_consumer: BTreeMap<ConsumerKey, SubscriptionId>,
    /// The number of subscriptions that use each distinct set of criteria.
    criteria: CriteriaIndex<usize>,
    /// The subscriptions whose application has stopped reading.
    stopped: BTreeSet<SubscriptionId>,
    /// `None` once the result of `close` has been reported.
    losses: Option<Losses>,
    /// Whether a handle waits in `close`.
    is_closing: bool,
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
            stopped: BTreeSet::new(),
            losses: Some(Losses::default()),
            is_closing: false,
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

    /// Assigns a slot or a position in the waiting list to an admitted consumer.
    fn subscribe(&mut self, id: SubscriptionId, peer: PeerId, request: &Subscribe) {
        let number = request.consumer;
        let consumer_key = ConsumerKey { peer, number };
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
            self.disconnect(replaced, CloseCode::REPLACED, LossCause::ConnectionLost);
        }
        let subscription = Subscription {
            consumer: consumer_key,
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

    fn admit(
        &self,
        request: &Subscribe,
        message_type: Option<&MessageType>,
        accepted: bool,
    ) -> Result<(), SubscriptionRefusal> {
        if self.phase != Phase::Serving {
            return Err(SubscriptionRefusal::ShuttingDown);
        }
        if !accepted {
            return Err(SubscriptionRefusal::Rejected);
        }
        // Safety: unrelated types can have the same default id, and a consumer ignores unknown
        // fields, so it could decode the messages of another type without an error. The refusal
        // reveals the producer's type, so this check follows the authorization.
        if let (Some(produced), Some(consumed)) = (&self.config.message_type, message_type)
            && !mutant!(StreamTypeIgnored)
        {
            produced.admit(consumed)?;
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
        let peer = subscription.consumer.peer;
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
                    self.refuse(id, subscription.consumer.peer, refusal);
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
            .filter(|(_, waiting)| is_refused(&waiting.consumer.peer))
            .map(|(&id, _)| id)
            .collect();
        for id in refused {
            if let Some(waiting) = self.waiting.remove(&id) {
                self.unindex(&waiting);
                self.refuse(id, waiting.consumer.peer, refusal.clone());
            }
        }
    }

    fn unindex(&mut self, subscription: &Subscription) {
        self.by_consumer.remove(&subscription.consumer);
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
        self.stopped.remove(&id);
        if let Some(criteria) = &subscription.criteria
            && let Some(number) = self.criteria.find(criteria)
            && let Some(count) = self.criteria.get_mut(number)
        {
            *count -= 1;
            if *count == 0 {
                self.criteria.remove(number);
            }
        }
        let peer = subscription.consumer.peer;
        let reason = code.map(UnsubscribeReason::of);
        self.outputs
            .push_back(Output::Event(Event::Unsubscribed { id, peer, reason }));
    }

    /// Calls `update` with the consumer of `id`, if that is an ordinary subscription.
    fn update_losses(&mut self, id: SubscriptionId, update: impl FnOnce(&mut Losses, ConsumerKey)) {
        if let Some(losses) = &mut self.losses
            && let Some(subscription) = self.subscriptions.get(&id)
            && !self.best_effort.contains(&id)
        {
            update(losses, subscription.consumer);
        }
    }

    fn disconnect(&mut self, id: SubscriptionId, code: CloseCode, cause: LossCause) {
        if self.subscriptions.contains_key(&id) || self.waiting.contains_key(&id) {
            self.update_losses(id, |losses, consumer| losses.interrupt(consumer, cause));
            self.outputs.push_back(Output::Disconnect { id, code });
            self.remove(id, Some(code));
        }
    }

    /// Ends the drain by disconnecting the remaining consumers.
    fn abort(&mut self) {
        for id in Vec::from_iter(self.subscriptions.keys().copied()) {
            // The consumer loses its queued messages, so the close code must not indicate a clean
            // end.
            self.disconnect(id, CloseCode::STREAM_TOO_SLOW, LossCause::DrainExpired);
        }
    }

    fn advance_drain(&mut self) {
        if !matches!(self.phase, Phase::Draining { .. }) {
            return;
        }
        // Liveness: the consumer may never read again, and no limit ends the wait of `close`.
        if self.config.disconnect_lagging {
            for id in std::mem::take(&mut self.stopped) {
                self.disconnect(id, CloseCode::STREAM_TOO_SLOW, LossCause::Stopped);
            }
        }
        if self.used_slots() == 0
            && let Some(losses) = self.losses.take()
        {
            let result = losses.any().map_or(Ok(()), Err);
            self.outputs.push_back(Output::Closed(result));
        }
        if self.subscriptions.is_empty() {
            self.phase = Phase::Ended;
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
                message_type,
                accepted,
            } => match self.admit(&request, message_type.as_ref(), accepted) {
                Ok(()) => self.subscribe(id, peer, &request),
                Err(refusal) => self.refuse(id, peer, refusal),
            },
            Input::PredicateResults(results) => {
                let rejected: Vec<SubscriptionId> = self
                    .subscriptions
                    .iter()
                    .filter(|(_, subscription)| {
                        results.get(&subscription.consumer.peer) == Some(&false)
                    })
                    .map(|(&id, _)| id)
                    .collect();
                for id in rejected {
                    self.disconnect(id, CloseCode::STREAM_REJECTED, LossCause::Rejected);
                }
                self.refuse_waiting(&SubscriptionRefusal::Rejected, |peer| {
                    results.get(peer) == Some(&false)
                });
            }
            Input::Started(id, start) => {
                self.update_losses(id, |losses, consumer| losses.start(consumer, start));
            }
            Input::Ended(id) => self.remove(id, None),
            Input::Lost(id) => {
                let cause = LossCause::ConnectionLost;
                self.update_losses(id, |losses, consumer| losses.interrupt(consumer, cause));
                self.remove(id, None);
            }
            Input::Leave(id) => {
                if self.subscriptions.contains_key(&id) {
                    self.outputs.push_back(Output::Finish(id));
                } else {
                    self.remove(id, None);
                }
            }
            Input::Reported(id, ReadState::Stopped) if self.subscriptions.contains_key(&id) => {
                self.stopped.insert(id);
            }
            Input::Reported(id, _) => {
                self.stopped.remove(&id);
            }
            Input::Evicted(id) => {
                self.disconnect(id, CloseCode::STREAM_TOO_SLOW, LossCause::TooSlow);
            }
            Input::HistoryExceeded(id) => {
                let cause = LossCause::HistoryExceeded;
                self.update_losses(id, |losses, ConsumerKey { peer, .. }| {
                    losses.record(Loss { peer, cause });
                });
            }
            Input::Unanswered(peer) => {
                if let Some(losses) = &mut self.losses {
                    losses.record_unanswered(peer);
                }
            }
            Input::Closing => self.is_closing = true,
            Input::NotClosing => {
                if std::mem::take(&mut self.is_closing)
                    && let Phase::Draining { until } = &mut self.phase
                {
                    *until = now + self.config.drain_timeout;
                }
            }
            Input::Abort if matches!(self.phase, Phase::Draining { .. }) => self.abort(),
            Input::Abort => {}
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
        self.advance_drain();
    }

    fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|(until, _)| until <= now) {
            self.abort();
            self.advance_drain();
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match self.phase {
            Phase::Draining { until } if !self.is_closing => Some((until, "drain")),
            Phase::Serving | Phase::Draining { .. } | Phase::Ended => None,
        }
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
