//! The task that drives a producer's state machine and spawns a writer for each subscription.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use smalti_base::id::{PeerId, UniqueId};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::CloseCode;
use smalti_discovery::Catalog;
use smalti_messaging::streams::losses::{Loss, LossCause, SubscriptionStart};
use smalti_messaging::streams::producer::{Input, Output, ProducerMachine, SubscriptionId};
use smalti_messaging::streams::{Criteria, ProducerPosition, Reply, StartAt, producer as machine};
use smalti_messaging::streams::{ProducerInstance, is_closing};
use tokio::sync::mpsc;

use super::fanout::QueueStatus;
use super::handle::Streams;
use super::request::{Event, SubscriptionRequest};
use super::shared::{ProducerCore, stop_reason};
use super::shared_sender::SendChannel;
use super::subscription_table::{
    SubscriptionCounters, SubscriptionKey, SubscriptionRow, SubscriptionState, SubscriptionTable,
    entry,
};
use super::writer::{AcceptedSubscription, serve, wait};
use crate::discovery::PeerCondition;
use crate::discovery::{CatalogWatch, Discovery, PeerPredicate, satisfies};
use crate::meters::StreamMeter;
use crate::runtime::{TimeSource, oneshot};
use crate::task::driver::{MachineHost, drive};
use crate::task::events::EventSender;
use crate::task::{Tasks, warn_limited};
use crate::tickets::Gate;

/// The capacity of the worker's event queue. Subscription requests wait while it is full.
const EVENTS_MAX: usize = 256;

/// The time for which the messages must lack a field before a warning is logged. Some fields exist
/// only in some messages, such as those of an enum's variants.
const FIELD_CHECK_TIME: Duration = Duration::from_secs(2);

/// The time for which a sender waits before a warning is logged.
const SEND_WARNING_TIME: Duration = Duration::from_secs(10);

/// The parameters of a producer's worker.
pub(super) struct ProducerWorkerParams {
    pub(super) core: Arc<ProducerCore>,
    pub(super) app_events: EventSender<machine::Event>,
    pub(super) machine: ProducerMachine,
    pub(super) predicates: Vec<PeerPredicate>,
    pub(super) gate: Option<Gate>,
    pub(super) online_when: PeerCondition,
    /// The producer's run, if it waits for the known consumers before its first `send`.
    pub(super) invites_as: Option<ProducerInstance>,
    /// Distinguishes this producer from later producers of the same stream.
    pub(super) generation: u64,
    pub(super) streams: Streams,
    pub(super) meter: Arc<StreamMeter>,
}

/// Starts the helper tasks, and returns the event queue and the worker, which the caller spawns.
pub(super) fn start(
    tasks: &Tasks,
    discovery: &Discovery,
    start: ProducerWorkerParams,
) -> (mpsc::Sender<Event>, impl Future<Output = ()> + Send + use<>) {
    let (events, queue) = mpsc::channel(EVENTS_MAX);
    let ProducerWorkerParams {
        core,
        app_events,
        machine,
        predicates,
        gate,
        online_when,
        invites_as,
        generation,
        streams,
        meter,
    } = start;
    tasks.spawn(
        "producer catalog watch",
        watch(
            core.clone(),
            discovery.catalog_watch_for(&predicates),
            streams.clone(),
            events.clone(),
        ),
    );
    if let Some(gate) = &gate {
        let mut decisions = gate.decisions();
        let events = events.clone();
        tasks.spawn("watch tickets of consumers", async move {
            while decisions.changed().await.is_ok() {
                if events.send(Event::TicketsChanged).await.is_err() {
                    return;
                }
            }
        });
    }
    let mut table = SubscriptionTable::default();
    if let Some(instance) = invites_as {
        table.awaits_answer = true;
        core.fanout.hold_senders();
        let waiting = streams.clone().wait_for_consumers(core.clone(), instance);
        let waiting = core.retire.clone().run_until_cancelled_owned(waiting);
        let events = events.clone();
        tasks.spawn("wait for consumers", async move {
            if let Some(unanswered) = waiting.await {
                // Sending fails only if the producer has ended.
                let _ = events.send(Event::ConsumersAnswered(unanswered)).await;
            }
        });
    }
    let online = online_when.is_met(&table);
    core.fanout.set_online(online);
    let pauses = tasks.long_pauses();
    core.fanout.watch_pauses(tasks.clone(), pauses);
    let worker = ProducerWorker {
        tasks: tasks.clone(),
        core,
        app_events,
        streams,
        meter,
        generation,
        predicates,
        gate,
        online_when,
        catalog: discovery.catalog(),
        events: events.clone(),
        requests: BTreeMap::new(),
        waiting: BTreeMap::new(),
        live: BTreeMap::new(),
        finishing: Vec::new(),
        leaving: Vec::new(),
        next_id: 0,
        table,
        table_changed: true,
        follow_ups: VecDeque::new(),
        result: None,
        pauses,
        has_resumed: false,
        draining: false,
        ended: false,
    };
    let driver = tasks.clone();
    let running = async move {
        drive(&driver, machine, worker, queue).await;
    };
    (events, running)
}

/// Forwards catalog changes, the notices of the queue and the close signals to the worker.
async fn watch(
    core: Arc<ProducerCore>,
    mut catalog: CatalogWatch,
    streams: Streams,
    events: mpsc::Sender<Event>,
) {
    let serving = async {
        while let Ok(catalog) = catalog.changed().await {
            // Sending fails only if the producer has ended.
            let _ = events.send(Event::Catalog(catalog)).await;
        }
    };
    let stages = async {
        crate::select! {
            () = core.retire.cancelled() => {},
            () = serving => {},
            never = check_fields(&core) => match never {},
            never = check_waits(&core, &events) => match never {},
        }
        let _ = events.send(Event::Retire).await;
        streams.0.shutdown.cancelled().await;
        let _ = events.send(Event::Review).await;
        streams.0.abort.cancelled().await;
        let _ = events.send(Event::Abort).await;
    };
    let reviewing = async {
        loop {
            core.fanout.worker.notified().await;
            let _ = events.send(Event::Review).await;
        }
    };
    crate::select! {
        () = events.closed() => {},
        () = stages => {},
        () = reviewing => {},
    }
}

/// Reports each wait of the senders that lasts too long.
async fn check_waits(
    core: &ProducerCore,
    events: &mpsc::Sender<Event>,
) -> std::convert::Infallible {
    let mut known = None;
    loop {
        let wait = poll_fn(|cx| core.fanout.poll_wait(cx, known)).await;
        known = Some(wait);
        let until = wait.since + SEND_WARNING_TIME;
        core.runtime.sleep_until(until, "check senders").await;
        if let Some(status) = core.fanout.reason_for(wait) {
            // Sending fails only if the producer has ended.
            let _ = events.send(Event::SendWaits(status)).await;
        }
    }
}

/// Logs a warning for each field that the criteria of a consumer compare but the messages lack.
async fn check_fields(core: &ProducerCore) -> std::convert::Infallible {
    loop {
        let lacking = poll_fn(|cx| core.fanout.poll_lacking_fields(cx)).await;
        let until = TimeSource::now(&*core.runtime) + FIELD_CHECK_TIME;
        core.runtime.sleep_until(until, "check fields").await;
        for field in lacking {
            if core.fanout.finish_field_check(&field) {
                tracing::warn!(
                    stream = %core.stream.label(),
                    ?field,
                    "a consumer's criteria compare a field that no recent message has"
                );
            }
        }
    }
}

/// An accepted subscription.
struct ActiveSubscription {
    peer: PeerId,
    is_best_effort: bool,
    is_view: bool,
    channel: Arc<SendChannel>,
}

/// The result of starting a subscription in the history.
#[derive(Clone, Copy)]
enum HistoryStart {
    NotRequested,
    Unavailable,
    /// The subscription starts at this sequence number.
    From(u64),
}

struct ProducerWorker {
    tasks: Tasks,
    core: Arc<ProducerCore>,
    app_events: EventSender<machine::Event>,
    streams: Streams,
    meter: Arc<StreamMeter>,
    generation: u64,
    predicates: Vec<PeerPredicate>,
    gate: Option<Gate>,
    online_when: PeerCondition,
    catalog: Catalog,
    events: mpsc::Sender<Event>,
    /// The requests that the state machine has neither accepted nor refused yet.
    requests: BTreeMap<SubscriptionId, SubscriptionRequest>,
    /// The tasks of the requests that are on the waiting list.
    waiting: BTreeMap<SubscriptionId, oneshot::Sender<AcceptedSubscription>>,
    live: BTreeMap<SubscriptionId, ActiveSubscription>,
    /// The subscriptions that began a graceful close in this turn.
    finishing: Vec<SubscriptionId>,
    /// The subscriptions that ended in this turn and are still registered in the queue.
    leaving: Vec<SubscriptionId>,
    next_id: u64,
    table: SubscriptionTable,
    table_changed: bool,
    follow_ups: VecDeque<Input>,
    /// The result of `close`, which is reported at the end of the turn.
    result: Option<Result<(), Loss>>,
    /// The number of the node's long pauses whose subscriptions have been removed.
    pauses: u64,
    /// Whether `pauses` has changed in this turn.
    has_resumed: bool,
    draining: bool,
    ended: bool,
}

impl MachineHost for ProducerWorker {
    type Machine = ProducerMachine;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        match event {
            Event::SubscriptionRequest(request) => {
                let request = *request;
                let id = SubscriptionId(self.next_id);
                self.next_id += 1;
                let input = Input::Subscribe {
                    id,
                    peer: request.peer,
                    request: request.subscribe.clone(),
                    message_type: request.message_type.clone(),
                    accepted: self.accepts(&request.peer),
                };
                self.requests.insert(id, request);
                Some(input)
            }
            Event::Ended(id) => self.end(id, Input::Ended(id)),
            Event::Lost(id) => self.end(id, Input::Lost(id)),
            Event::Reported(id, report) => {
                // A late report must not outlive its subscription.
                self.live.get(&id)?;
                self.core.fanout.record_report(id, report);
                Some(Input::Reported(id, report))
            }
            Event::Leave(id) => Some(Input::Leave(id)),
            Event::Catalog(catalog) => {
                let before = std::mem::replace(&mut self.catalog, catalog);
                let touched = self.catalog.touched_since(&before);
                self.table_changed |= self.table.refresh(&self.catalog, &touched);
                if self.predicates.is_empty() {
                    return None;
                }
                Some(self.evaluate_consumers(|peer| touched.contains(peer)))
            }
            Event::TicketsChanged => Some(self.evaluate_consumers(|_| true)),
            Event::Review => {
                self.review();
                self.review_pauses();
                self.follow_ups.pop_front()
            }
            Event::SendWaits(status) => {
                self.warn_of_wait(status);
                None
            }
            Event::ConsumersAnswered(unanswered) => {
                self.follow_ups
                    .extend(unanswered.into_iter().map(Input::Unanswered));
                self.table.awaits_answer = false;
                self.table_changed = true;
                self.core.fanout.release_senders();
                self.follow_ups.pop_front()
            }
            Event::Retire => {
                // The queue evicts no consumer once it is closed, so no notice is left behind.
                self.core.fanout.close();
                self.review();
                self.follow_ups.push_back(Input::Retire);
                self.follow_ups.pop_front()
            }
            Event::Abort => Some(Input::Abort),
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Accept { id, instance } => self.accept(id, instance),
            Output::Wait { id, max } => self.add_to_waiting_list(id, max),
            Output::Finish(id) => {
                // A leaving consumer receives no new messages, so it no longer counts as
                // subscribed.
                if let Some(live) = self.live.get(&id) {
                    self.table.remove(&key(live.peer, id));
                    self.table_changed = true;
                    self.finishing.push(id);
                }
            }
            Output::Refuse { id, refusal } => {
                if let Some(request) = self.requests.remove(&id) {
                    request.channel.refuse(refusal);
                }
                self.waiting.remove(&id);
            }
            Output::Disconnect { id, code } => {
                if let Some(request) = self.requests.remove(&id) {
                    request.channel.end(code);
                }
                if let Some(live) = self.live.remove(&id) {
                    if code == CloseCode::STREAM_TOO_SLOW && !live.is_best_effort && !self.draining
                    {
                        self.warn_of_eviction(live.peer);
                    }
                    live.channel.end(code);
                }
                self.waiting.remove(&id);
                self.leaving.push(id);
            }
            Output::Drain => {
                self.draining = true;
                self.table_changed = true;
                self.streams.retired(self.core.stream, self.generation);
            }
            Output::Closed(result) => self.result = Some(result),
            Output::Ended => self.ended = true,
            Output::Event(event) => {
                if let machine::Event::Unsubscribed { id, peer, .. } = &event {
                    self.table.remove(&key(*peer, *id));
                    self.table_changed = true;
                }
                if let machine::Event::Refused { peer, refusal } = &event
                    && !is_closing(refusal)
                {
                    let stream = self.core.stream.label();
                    let peer = peer.short();
                    let reason = refusal;
                    warn_limited!(self.tasks, %stream, %peer, %reason, "refused a consumer");
                }
                tracing::debug!(stream = %self.core.stream.short(), ?event, "producer");
                self.app_events.send(event);
            }
        }
    }

    fn follow_up(&mut self) -> Option<Input> {
        self.follow_ups.pop_front()
    }

    fn end_turn(&mut self, _: &ProducerMachine) -> ControlFlow<()> {
        if std::mem::take(&mut self.table_changed) {
            let online = !self.draining && self.online_when.is_met(&self.table);
            self.table.set_online(online);
            self.core.fanout.set_online(online);
            self.core.table.send_replace(self.table.clone());
        }
        // Remove subscriptions from the queue only after updating the online status. Otherwise the
        // queue could be online without a subscription, and a `Sink` would send messages that no
        // consumer receives.
        for id in self.finishing.drain(..) {
            self.core.fanout.finish(id);
        }
        for id in self.leaving.drain(..) {
            self.core.fanout.unsubscribe(id);
        }
        if std::mem::take(&mut self.has_resumed) {
            let tasks = self.tasks.clone();
            self.core.fanout.watch_pauses(tasks, self.pauses);
        }
        if let Some(result) = self.result.take() {
            self.report(result);
        }
        if self.ended {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl ProducerWorker {
    /// Queues the notices of the queue, and whether a handle waits in `close`.
    fn review(&mut self) {
        let mut notices = self.core.fanout.take_notices();
        // A view repairs a gap with a new snapshot.
        notices.retain(|notice| match notice {
            Input::HistoryExceeded(id) => self.live.get(id).is_some_and(|it| !it.is_view),
            _ => true,
        });
        self.follow_ups.extend(notices);
        let is_closing = self.core.closing.load(Ordering::Acquire) > 0;
        self.follow_ups
            .push_back(if is_closing && !self.streams.0.shutdown.is_cancelled() {
                Input::Closing
            } else {
                Input::NotClosing
            });
    }

    /// Removes the subscriptions whose connections a long pause has closed.
    fn review_pauses(&mut self) {
        let pauses = self.tasks.long_pauses();
        if std::mem::replace(&mut self.pauses, pauses) == pauses {
            return;
        }
        self.has_resumed = true;
        let lost = self
            .live
            .iter()
            .filter(|(_, it)| !it.channel.is_connected());
        for id in Vec::from_iter(lost.map(|(id, _)| *id)) {
            self.live.remove(&id);
            self.leaving.push(id);
            self.follow_ups.push_back(Input::Lost(id));
        }
    }

    /// Removes a subscription whose channel has ended, and returns the next input.
    fn end(&mut self, id: SubscriptionId, input: Input) -> Option<Input> {
        // A gap must be known before the end that may complete the drain.
        self.review();
        self.requests.remove(&id);
        self.waiting.remove(&id);
        self.live.remove(&id);
        self.leaving.push(id);
        self.follow_ups.push_back(input);
        self.follow_ups.pop_front()
    }

    /// Sets the result of `close`, and logs a loss that no handle will return.
    fn report(&self, result: Result<(), Loss>) {
        if let Err(loss) = result
            && self.core.closing.load(Ordering::Acquire) == 0
        {
            let stream = self.core.stream.label();
            warn_limited!(self.tasks, %stream, %loss, "the producer has ended with a loss");
        }
        self.core.fanout.set_result(result);
    }

    fn warn_of_eviction(&self, peer: PeerId) {
        let stream = self.core.stream.label();
        let peer = peer.short();
        warn_limited!(
            self.tasks,
            %stream,
            %peer,
            "disconnected a slow consumer, which misses messages; use `with_history`, \
             `with_queue_limit` or `disconnect_lagging(false)`"
        );
    }

    fn warn_of_wait(&self, status: QueueStatus) {
        let reason = match status {
            QueueStatus::Closed => return,
            QueueStatus::Free => "the known consumers have not subscribed yet".to_owned(),
            QueueStatus::Offline if self.table.subscribed() == 0 => {
                "the stream has no consumer".to_owned()
            }
            QueueStatus::Offline => "the condition of `online_when` is not met".to_owned(),
            QueueStatus::Full(id) => match id.and_then(|id| self.live.get(&id)) {
                Some(live) => format!("a consumer on node {} is not reading", live.peer.short()),
                None => "the fold or the undelivered sink is behind".to_owned(),
            },
        };
        let stream = self.core.stream.label();
        warn_limited!(self.tasks, %stream, %reason, "a send has waited for 10 s");
    }

    /// Evaluates the predicates and tickets of the consumers whose node satisfies
    /// `should_evaluate`.
    fn evaluate_consumers(&self, should_evaluate: impl Fn(&PeerId) -> bool) -> Input {
        let waiting = self.requests.values().map(|request| request.peer);
        let peers = self.live.values().map(|live| live.peer).chain(waiting);
        let peers: BTreeSet<PeerId> = peers.filter(|peer| should_evaluate(peer)).collect();
        Input::PredicateResults(peers.iter().map(|it| (*it, self.accepts(it))).collect())
    }

    fn accepts(&self, peer: &PeerId) -> bool {
        if self.gate.as_ref().is_some_and(|gate| !gate.admits(peer)) {
            return false;
        }
        self.predicates.is_empty() || satisfies(&self.catalog, peer, &self.predicates)
    }

    fn accept(&mut self, id: SubscriptionId, instance: UniqueId) {
        let Some(SubscriptionRequest {
            peer,
            subscribe,
            start_at,
            channel,
            ..
        }) = self.requests.remove(&id)
        else {
            return;
        };
        channel.admit();
        let counters = Arc::new(SubscriptionCounters::new(self.meter.clone()));
        let criteria = subscribe.criteria;
        let is_best_effort = subscribe.is_best_effort;
        if is_best_effort {
            self.core.fanout.mark_best_effort(id);
        }
        let history_start = self.start_in_history(id, criteria.as_ref(), start_at, instance);
        let next = match history_start {
            HistoryStart::From(next) => next,
            HistoryStart::NotRequested | HistoryStart::Unavailable => {
                self.core.fanout.subscribe(id, criteria.clone())
            }
        };
        let is_view = matches!(start_at, StartAt::State(_));
        let start = match start_at {
            _ if next == 0 || is_view => SubscriptionStart::Beginning,
            StartAt::At(position) if position == (ProducerPosition { instance, next }) => {
                SubscriptionStart::Resumed
            }
            _ => SubscriptionStart::Later,
        };
        self.follow_ups.push_front(Input::Started(id, start));
        let row = SubscriptionRow {
            entry: entry(&self.catalog, &peer),
            state: SubscriptionState::Subscribed,
            is_best_effort,
            since: Some(TimeSource::now(&*self.core.runtime)),
            counters: counters.clone(),
        };
        self.table.set(key(peer, id), row);
        self.table_changed = true;
        self.live.insert(
            id,
            ActiveSubscription {
                peer,
                is_best_effort,
                is_view,
                channel: channel.clone(),
            },
        );
        let grant = AcceptedSubscription {
            tasks: self.tasks.clone(),
            core: self.core.clone(),
            id,
            start: ProducerPosition { instance, next },
            criteria,
            lacks_history: matches!(history_start, HistoryStart::Unavailable),
            folding: self.core.folding.clone().filter(|_| is_view),
            counters,
            channel,
            events: self.events.clone(),
        };
        match self.waiting.remove(&id) {
            // Sending fails if the consumer has just left, and its task then reports the end.
            Some(waiting) => drop(waiting.send(grant)),
            None => self.tasks.spawn("stream writer", serve(grant)),
        }
    }

    /// Adds a subscription that reads from the history, if it requests past messages and a history
    /// exists.
    fn start_in_history(
        &self,
        id: SubscriptionId,
        criteria: Option<&Criteria>,
        start_at: StartAt,
        instance: UniqueId,
    ) -> HistoryStart {
        let core = &self.core;
        if start_at == StartAt::Now {
            return HistoryStart::NotRequested;
        }
        if let (StartAt::State(_), Some(_)) = (start_at, &core.folding) {
            // The start position is set later, from the snapshot that the view receives.
            let now = WallTime::default();
            let next = core.fanout.subscribe_from(id, None, &start_at, now);
            return next.map_or(HistoryStart::Unavailable, HistoryStart::From);
        }
        let start_at = start_at.within_run(instance);
        let now = TimeSource::wall(&*core.runtime);
        let first = core.fanout.subscribe_from(id, criteria, &start_at, now);
        first.map_or(HistoryStart::Unavailable, HistoryStart::From)
    }

    fn add_to_waiting_list(&mut self, id: SubscriptionId, max: u64) {
        let Some(channel) = self.requests.get(&id).map(|it| it.channel.clone()) else {
            return;
        };
        channel.admit();
        channel.reply(Reply::Waiting { max });
        let (accept, accepted) = oneshot::channel();
        self.waiting.insert(id, accept);
        let events = self.events.clone();
        self.tasks.spawn("waiting consumer", async move {
            wait(&channel, accepted).await;
            // This event is redundant if the state machine ended the request.
            let _ = events.send(Event::Ended(id)).await;
        });
    }
}

impl Drop for ProducerWorker {
    /// Cleans up, even if the node stops before the producer is closed.
    fn drop(&mut self) {
        self.streams.retired(self.core.stream, self.generation);
        self.core.fanout.close();
        let mut ordinary = self.live.values().filter(|live| !live.is_best_effort);
        let loss = ordinary.next().map(|live| Loss {
            peer: live.peer,
            cause: LossCause::DrainExpired,
        });
        self.report(loss.map_or(Ok(()), Err));
        for (id, live) in &self.live {
            live.channel.end(CloseCode::CANCELLED);
            self.core.fanout.unsubscribe(*id);
        }
        for id in &self.leaving {
            self.core.fanout.unsubscribe(*id);
        }
        self.core.table.send_replace(SubscriptionTable::default());
        self.core.table.end(stop_reason(&self.streams.0.shutdown));
    }
}

const fn key(peer: PeerId, id: SubscriptionId) -> SubscriptionKey {
    (peer, id.0)
}
