//! The producer's state machine, which owns its subscriptions and its queue.
//!
//! The tasks of a producer share the state machine under one lock:
//!
//! | Task | Operations | Module |
//! | --- | --- | --- |
//! | The worker | Passes in the inputs, and executes the outputs | This one |
//! | The handles | Send messages, and close | `sending` |
//! | The writers, the fold, the undelivered sink | Take messages | `taking` |
//!
//! An operation that must wait stores the waker of its task. After each operation, the caller wakes
//! the tasks that [`take_woken`](ProducerMachine::take_woken) returns, and also the worker if there
//! are outputs. Senders lock the state machine once per message, and writers once per batch.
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

mod interface;
mod queue;
mod selected;
mod send_queue;
mod sending;
mod subscriptions;
mod taking;
mod undelivered;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;
use smalti_base::wire::CloseCode;

pub use self::interface::{
    Acceptance, CONSUMERS_MAX, Config, Event, HandleId, Input, NextBatch, Output, ProducerClock,
    PushError, SendMode, SendWait, SubscriptionId, SubscriptionRequest, WAITING_MAX, WaitReason,
};
use self::queue::MessageQueue;
use self::subscriptions::{MessageSource, Subscription, Subscriptions};
use super::criteria::CRITERIA_MAX;
use super::history::Cursor;
use super::losses::{Loss, LossCause, Losses, SubscriptionStart};
use super::slow_consumers::{ReadState, RuleConfig, SlowConsumerRule, SubscriptionKind};
use super::{ProducerInstance, ProducerPosition, StartAt, SubscriptionRefusal, UnsubscribeReason};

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
///
/// `C` is the channel to a consumer, and `W` is the waker of a task. The state machine only stores
/// and returns their values.
#[cfg_attr(test, derive(Clone))]
pub struct ProducerMachine<C, W> {
    config: Config,
    instance: ProducerInstance,
    phase: Phase,
    subscriptions: Subscriptions<C>,
    queue: MessageQueue<W>,
    rule: SlowConsumerRule,
    /// `None` once the drain has ended for the ordinary consumers.
    losses: Option<Losses>,
    /// The result of `close`, once the worker has published it.
    result: Option<Result<(), Loss>>,
    /// Whether the application's condition was met at its last evaluation.
    is_online: bool,
    /// Whether the senders that can wait must do so, even if the producer is online.
    is_held: bool,
    is_shutting_down: bool,
    /// The number of handles that wait in `close`.
    closing_handles: usize,
    /// The number of the node's long pauses whose subscriptions have been removed, or `None` while
    /// the worker checks the connections.
    handled_pauses: Option<u64>,
    /// The last wait of the senders.
    wait: Option<SendWait>,
    /// The handles that wait for room or in `close`.
    handles: BTreeMap<HandleId, W>,
    /// The task that waits until a sender waits.
    wait_watcher: Option<W>,
    /// The task that waits for an undelivered message.
    sink: Option<W>,
    woken: Vec<W>,
    outputs: VecDeque<Output<C>>,
}

impl<C: Clone, W: Clone> ProducerMachine<C, W> {
    /// Creates a producer that is offline. `instance` must be a new random id.
    #[must_use]
    pub fn new(config: Config, instance: ProducerInstance, clock: &impl ProducerClock) -> Self {
        Self {
            instance,
            phase: Phase::Serving,
            subscriptions: Subscriptions::new(),
            queue: MessageQueue::new(&config),
            rule: SlowConsumerRule::new(RuleConfig {
                limit: config.queue_limit,
                disconnect_lagging: config.disconnect_lagging,
                needs_consumer: config.needs_consumer,
            }),
            losses: Some(Losses::default()),
            result: None,
            is_online: false,
            is_held: config.awaits_consumers,
            is_shutting_down: false,
            closing_handles: 0,
            handled_pauses: Some(clock.long_pauses()),
            wait: None,
            handles: BTreeMap::new(),
            wait_watcher: None,
            sink: None,
            woken: Vec::new(),
            outputs: VecDeque::new(),
            config,
        }
    }

    /// Processes an input from the worker.
    pub fn handle(&mut self, input: Input<C>, clock: &impl ProducerClock) {
        match input {
            Input::Subscribe(request) => match self.admit(&request) {
                Ok(()) => self.subscribe(*request, clock),
                Err(refusal) => self.refuse(*request, refusal),
            },
            Input::Rejected(peers) => peers.into_iter().for_each(|peer| self.reject(peer)),
            Input::Ended(id) => drop(self.remove(id, None)),
            Input::Lost(id) => self.lose(id),
            Input::Leave(id) => {
                self.subscriptions.remove_waiting(id);
                self.finish(id);
            }
            Input::Reported(id, state) => {
                // A late report must not outlive its subscription.
                if self.subscriptions.accepted().contains_key(&id) {
                    self.rule.record(id, state);
                    self.wake_handles();
                }
            }
            Input::Answered { missing } => {
                if let Some(losses) = &mut self.losses {
                    missing
                        .into_iter()
                        .for_each(|it| losses.record_unanswered(it));
                }
                self.is_held = false;
                self.wake_handles();
            }
            Input::Resumed { pauses, lost } => {
                lost.into_iter().for_each(|id| self.lose(id));
                self.handled_pauses = Some(pauses);
            }
            Input::Retire => self.retire(clock.now()),
            Input::ShutDown => {
                self.restart_drain_timeout(clock.now());
                self.is_shutting_down = true;
            }
            Input::Abort if self.is_closed() => self.abort(CloseCode::STREAM_TOO_SLOW),
            Input::Abort => {}
            Input::Cancel => {
                self.retire(clock.now());
                self.abort(CloseCode::CANCELLED);
            }
        }
        // Admit waiting consumers last, so that they cannot take the slot of a consumer that is
        // resubscribing.
        self.admit_waiting(clock);
        self.advance_drain();
    }

    /// Ends the drain if its timeout has expired at `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|until| until <= now) {
            // The consumers lose their queued messages, so the code must not indicate a clean end.
            self.abort(CloseCode::STREAM_TOO_SLOW);
            self.advance_drain();
        }
    }

    /// Returns the deadline of the drain, if it has one.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<Instant> {
        match self.phase {
            Phase::Draining { until } if !self.is_drain_awaited() => Some(until),
            Phase::Serving | Phase::Draining { .. } | Phase::Ended => None,
        }
    }

    /// Returns the next action for the worker.
    pub fn poll_output(&mut self) -> Option<Output<C>> {
        self.outputs.pop_front()
    }

    /// Returns whether the worker has outputs to execute.
    #[must_use]
    pub fn has_outputs(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// Takes the wakers of the tasks that can continue.
    #[inline]
    pub fn take_woken(&mut self) -> Vec<W> {
        if self.sink.is_some() && !self.must_sink_wait() {
            self.woken.extend(self.sink.take());
        }
        std::mem::take(&mut self.woken)
    }

    /// Sets whether the application's condition is met.
    ///
    /// The worker must call this method after every change of the subscriptions, and after
    /// [`Input::Resumed`]. The senders are woken only then, so that the end of a subscription does
    /// not release them before the condition has been evaluated without it.
    pub fn set_online(&mut self, is_online: bool) {
        self.is_online = is_online;
        self.wake_handles();
    }

    /// Passes the result of [`Output::Closed`] to the handles, unless they have one. The worker
    /// first publishes the end of the subscriptions, which the application may inspect next.
    pub fn set_result(&mut self, result: Result<(), Loss>) {
        self.result.get_or_insert(result);
        self.wake_handles();
    }

    /// Returns the nodes of the subscribed and the waiting consumers.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<PeerId> {
        self.subscriptions.peers().collect()
    }

    /// Returns whether a node has a subscribed or a waiting consumer.
    #[must_use]
    pub fn has_peer(&self, peer: PeerId) -> bool {
        self.subscriptions.of_peer(peer).next().is_some()
    }

    /// Returns the subscriptions and the waiting requests whose channel satisfies `is_selected`.
    pub fn find_channels(&self, is_selected: impl Fn(&C) -> bool) -> Vec<SubscriptionId> {
        let accepted = self.subscriptions.accepted().iter();
        let waiting = self.subscriptions.waiting().iter();
        let accepted = accepted.map(|(id, it)| (*id, &it.channel));
        let all = accepted.chain(waiting.map(|(id, it)| (*id, &it.channel)));
        all.filter_map(|(id, channel)| is_selected(channel).then_some(id))
            .collect()
    }

    #[inline]
    fn wake_handles(&mut self) {
        if !self.handles.is_empty() {
            self.woken
                .extend(std::mem::take(&mut self.handles).into_values());
        }
    }

    const fn is_closed(&self) -> bool {
        !matches!(self.phase, Phase::Serving)
    }

    const fn is_drain_awaited(&self) -> bool {
        self.has_closing_handle() && !self.is_shutting_down
    }

    /// Sets the deadline of the drain before the wait of a handle ceases to suspend it.
    fn restart_drain_timeout(&mut self, now: Instant) {
        if self.is_drain_awaited()
            && let Phase::Draining { until } = &mut self.phase
        {
            *until = now + self.config.drain_timeout;
        }
    }

    fn max_consumers(&self) -> usize {
        self.config.max_consumers.min(CONSUMERS_MAX)
    }

    fn admit(&self, request: &SubscriptionRequest<C>) -> Result<(), SubscriptionRefusal> {
        if self.is_closed() {
            return Err(SubscriptionRefusal::ShuttingDown);
        }
        if !request.is_authorized {
            return Err(SubscriptionRefusal::Rejected);
        }
        // Safety: unrelated types can have the same default id, and a consumer ignores unknown
        // fields, so it could decode the messages of another type without an error. The refusal
        // reveals the producer's type, so this check follows the authorization.
        if let (Some(produced), Some(consumed)) = (&self.config.message_type, &request.message_type)
            && !mutant!(StreamTypeIgnored)
        {
            produced.admit(consumed)?;
        }
        // Criteria that cannot be indexed are evaluated for every message.
        match &request.subscribe.criteria {
            Some(new) if !self.queue.selected.index().has_room_for(new) => {
                let max = CRITERIA_MAX as u64;
                Err(SubscriptionRefusal::TooManyCriteria { max })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Assigns a slot or a position in the waiting list to an admitted consumer.
    fn subscribe(&mut self, request: SubscriptionRequest<C>, clock: &impl ProducerClock) {
        let subscriptions = &self.subscriptions;
        let is_best_effort = request.subscribe.is_best_effort;
        let replaced = subscriptions.of_consumer(&request.consumer());
        let waits = replaced.is_some_and(|id| subscriptions.waiting().contains_key(&id));
        // After a restart of its node, the number may belong to another kind of consumer.
        let previous = replaced.and_then(|id| subscriptions.accepted().get(&id));
        let has_slot = previous.is_some_and(|it| it.is_best_effort() == is_best_effort);
        let used = if is_best_effort {
            subscriptions.count(SubscriptionKind::BestEffort)
        } else {
            subscriptions.used_slots()
        };
        let is_full = used >= self.max_consumers() && !has_slot;
        let max = self.max_consumers() as u64;
        let max_waiting = self.config.max_waiting.min(WAITING_MAX);
        let can_wait = subscriptions.waiting().len() - usize::from(waits) < max_waiting;
        if is_full && (is_best_effort || !can_wait) {
            return self.refuse(request, SubscriptionRefusal::NoCapacity { max });
        }
        // The consumer is resubscribing, so its previous subscription is stale.
        if let Some(replaced) = replaced {
            self.disconnect(replaced, CloseCode::REPLACED, LossCause::ConnectionLost);
        }
        if !is_full {
            return self.accept(request, clock);
        }
        let SubscriptionRequest { id, peer, .. } = request;
        let channel = request.channel.clone();
        self.subscriptions.insert_waiting(request);
        self.outputs.push_back(Output::Wait { id, channel, max });
        self.emit(Event::Waiting { id, peer });
    }

    fn accept(&mut self, request: SubscriptionRequest<C>, clock: &impl ProducerClock) {
        let consumer = request.consumer();
        let SubscriptionRequest {
            id,
            peer,
            channel,
            subscribe,
            start_at,
            ..
        } = request;
        let is_view = matches!(start_at, StartAt::State(_));
        // The state of a view includes every message.
        let criteria = subscribe.criteria.filter(|_| !is_view);
        let selected = criteria.as_ref().map(|criteria| {
            self.queue.fields.add(criteria);
            self.queue.selected.acquire(criteria)
        });
        let first_retained = self.first_retained(start_at, clock);
        let start = ProducerPosition {
            instance: self.instance,
            next: first_retained.unwrap_or(self.queue.next),
        };
        let is_best_effort = subscribe.is_best_effort;
        if !is_best_effort && let Some(losses) = &mut self.losses {
            let start = if start.next == 0 || is_view {
                SubscriptionStart::Beginning
            } else if start_at == StartAt::At(start) {
                SubscriptionStart::Resumed
            } else {
                SubscriptionStart::Later
            };
            losses.start(consumer, start);
        }
        let subscription = Subscription {
            consumer,
            channel: channel.clone(),
            kind: if is_best_effort {
                SubscriptionKind::BestEffort
            } else {
                SubscriptionKind::Ordinary
            },
            is_view,
            selected,
            source: match first_retained {
                Some(next) => MessageSource::History(Cursor::new(next)),
                None => MessageSource::Queue(self.queue.join(selected)),
            },
        };
        self.subscriptions.insert(id, subscription);
        self.outputs.push_back(Output::Accept(Acceptance {
            id,
            peer,
            channel,
            start,
            criteria,
            is_best_effort,
            is_view,
            lacks_history: start_at != StartAt::Now && first_retained.is_none(),
        }));
        self.emit(Event::Subscribed { id, peer });
    }

    /// Returns the first sequence number of a subscription that starts in the history.
    fn first_retained(&mut self, start_at: StartAt, clock: &impl ProducerClock) -> Option<u64> {
        if start_at == StartAt::Now {
            return None;
        }
        self.queue.all.seal();
        let start_at = start_at.within_run(self.instance);
        Some(
            self.history()?
                .first(&start_at, self.queue.next, clock.wall()),
        )
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    fn refuse(&mut self, request: SubscriptionRequest<C>, refusal: SubscriptionRefusal) {
        let SubscriptionRequest { peer, channel, .. } = request;
        self.outputs
            .push_back(Output::Refuse(channel, refusal.clone()));
        self.emit(Event::Refused { peer, refusal });
    }

    /// Assigns free slots to waiting consumers in FIFO order.
    fn admit_waiting(&mut self, clock: &impl ProducerClock) {
        while self.subscriptions.used_slots() < self.max_consumers()
            && let Some(request) = self.subscriptions.pop_waiting()
        {
            match self.admit(&request) {
                Ok(()) => self.accept(request, clock),
                Err(refusal) => self.refuse(request, refusal),
            }
        }
    }

    /// Ends the subscriptions and the waiting requests of a node.
    fn reject(&mut self, peer: PeerId) {
        for id in Vec::from_iter(self.subscriptions.of_peer(peer)) {
            match self.subscriptions.remove_waiting(id) {
                Some(request) => self.refuse(request, SubscriptionRefusal::Rejected),
                None => self.disconnect(id, CloseCode::STREAM_REJECTED, LossCause::Rejected),
            }
        }
    }

    /// Removes a subscription with its queued messages, or a waiting request. Returns its channel.
    fn remove(&mut self, id: SubscriptionId, code: Option<CloseCode>) -> Option<C> {
        if let Some(request) = self.subscriptions.remove_waiting(id) {
            return Some(request.channel);
        }
        let subscription = self.subscriptions.remove(id)?;
        if let MessageSource::Queue(cursor) = &subscription.source {
            self.queue.leave(id, subscription.selected, cursor);
        }
        if let Some(number) = subscription.selected {
            self.queue.selected.release(number);
        }
        self.rule.record(id, ReadState::Reading);
        let peer = subscription.consumer.peer;
        let reason = code.map(UnsubscribeReason::of);
        self.emit(Event::Unsubscribed { id, peer, reason });
        Some(subscription.channel)
    }

    /// Records that a subscription ends against the will of its consumer.
    fn interrupt(&mut self, id: SubscriptionId, cause: LossCause) {
        if let Some(losses) = &mut self.losses
            && let Some(subscription) = self.subscriptions.accepted().get(&id)
            && !subscription.is_best_effort()
        {
            losses.interrupt(subscription.consumer, cause);
        }
    }

    fn lose(&mut self, id: SubscriptionId) {
        self.interrupt(id, LossCause::ConnectionLost);
        self.remove(id, None);
    }

    fn disconnect(&mut self, id: SubscriptionId, code: CloseCode, cause: LossCause) {
        self.interrupt(id, cause);
        let channel = self.remove(id, Some(code));
        self.outputs
            .extend(channel.map(|channel| Output::Disconnect(channel, code)));
    }

    /// Stops accepting messages and subscriptions. The writers still take the queued messages.
    fn retire(&mut self, now: Instant) {
        if self.is_closed() {
            return;
        }
        let until = now + self.config.drain_timeout;
        self.phase = Phase::Draining { until };
        self.outputs.push_back(Output::Drain);
        while let Some(request) = self.subscriptions.pop_waiting() {
            self.refuse(request, SubscriptionRefusal::ShuttingDown);
        }
        self.wake_handles();
        self.woken.extend(self.queue.take_idle());
    }

    /// Disconnects the remaining consumers of a drain.
    fn abort(&mut self, code: CloseCode) {
        while let Some(&id) = self.subscriptions.accepted().keys().next() {
            self.disconnect(id, code, LossCause::DrainExpired);
        }
    }

    fn advance_drain(&mut self) {
        if !matches!(self.phase, Phase::Draining { .. }) {
            return;
        }
        // Liveness: the consumer may never read again, and no limit ends the wait of `close`.
        while self.config.disconnect_lagging
            && let Some(id) = self.rule.first_stopped()
        {
            self.disconnect(id, CloseCode::STREAM_TOO_SLOW, LossCause::Stopped);
        }
        if self.subscriptions.used_slots() == 0
            && let Some(losses) = self.losses.take()
        {
            let result = losses.any().map_or(Ok(()), Err);
            self.outputs.push_back(Output::Closed(result));
        }
        if self.subscriptions.accepted().is_empty() {
            self.phase = Phase::Ended;
            self.outputs.push_back(Output::Ended);
        }
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        let subscriptions = &self.subscriptions;
        subscriptions.check_invariants();
        let used_slots = subscriptions.used_slots();
        assert!(
            subscriptions.waiting().is_empty() || used_slots >= self.max_consumers(),
            "no consumer waits while a slot is free"
        );
        assert!(
            subscriptions.waiting().len() <= self.config.max_waiting.min(WAITING_MAX),
            "the waiting list is within its limit"
        );
        let best_effort = subscriptions.count(SubscriptionKind::BestEffort);
        assert!(
            used_slots.max(best_effort) <= self.max_consumers(),
            "the number of subscriptions is within the limit"
        );
        let accepted = subscriptions.accepted();
        let mut users = BTreeMap::new();
        for number in accepted.values().filter_map(|it| it.selected) {
            *users.entry(number).or_default() += 1;
        }
        let index = self.queue.selected.index();
        let counted = |(_, number)| (number, self.queue.get(Some(number)).users);
        assert!(
            index.unindexed() <= CRITERIA_MAX && users == index.iter().map(counted).collect(),
            "the criteria counts are correct and within the limit"
        );
        assert!(
            !accepted.is_empty() || self.queue.bytes() == 0,
            "only subscriptions occupy the queue"
        );
        assert!(
            self.phase != Phase::Ended || accepted.is_empty(),
            "an ended producer has no subscriptions"
        );
    }
}
