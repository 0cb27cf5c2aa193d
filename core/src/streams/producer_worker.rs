//! The task that executes the outputs of a producer's state machine, and starts its writers.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_discovery::Catalog;
use smalti_messaging::streams::losses::Loss;
use smalti_messaging::streams::producer::{
    self as machine, Acceptance, Input, Output, SubscriptionId, SubscriptionRequest,
};
use smalti_messaging::streams::{ProducerInstance, Reply, is_closing};
use tokio::sync::mpsc;

use super::fanout::{DrivenFanout, FanoutMachine};
use super::handle::Streams;
use super::request::Event;
use super::shared::{ProducerCore, stop_reason};
use super::shared_sender::SendChannel;
use super::subscription_table::{
    SubscriptionCounters, SubscriptionKey, SubscriptionRow, SubscriptionState, SubscriptionTable,
    entry,
};
use super::writer::{AcceptedSubscription, serve, wait};
use crate::discovery::{CatalogWatch, Discovery, PeerCondition, PeerPredicate, satisfies};
use crate::meters::StreamMeter;
use crate::runtime::oneshot;
use crate::task::driver::{MachineHost, drive};
use crate::task::events::EventSender;
use crate::task::warn_limited;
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
    discovery: &Discovery,
    start: ProducerWorkerParams,
) -> (mpsc::Sender<Event>, impl Future<Output = ()> + Send + use<>) {
    let (events, queue) = mpsc::channel(EVENTS_MAX);
    let ProducerWorkerParams {
        core,
        app_events,
        predicates,
        gate,
        online_when,
        invites_as,
        generation,
        streams,
        meter,
    } = start;
    let tasks = core.tasks.clone();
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
        let waiting = streams.clone().wait_for_consumers(core.clone(), instance);
        let waiting = core.retire.clone().run_until_cancelled_owned(waiting);
        let events = events.clone();
        tasks.spawn("wait for consumers", async move {
            if let Some(missing) = waiting.await {
                // Sending fails only if the producer has ended.
                let _ = events.send(Event::Input(Input::Answered { missing })).await;
            }
        });
    }
    let online = online_when.is_met(&table);
    core.fanout.update(|machine| machine.set_online(online));
    let machine = DrivenFanout {
        fanout: core.fanout.clone(),
        tasks: tasks.clone(),
    };
    let worker = ProducerWorker {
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
        waiting: BTreeMap::new(),
        next_id: 0,
        table,
        table_changed: true,
        resumed: None,
        result: None,
        draining: false,
        ended: false,
    };
    (events, drive(&tasks, machine, worker, queue))
}

/// Forwards catalog changes, the notifications of other tasks and the close signals to the worker.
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
            never = check_waits(&core) => match never {},
        }
        let _ = events.send(Event::Input(Input::Retire)).await;
        streams.0.shutdown.cancelled().await;
        let _ = events.send(Event::Input(Input::ShutDown)).await;
        streams.0.abort.cancelled().await;
        let _ = events.send(Event::Input(Input::Abort)).await;
    };
    let forwarding = async {
        loop {
            core.fanout.worker.notified().await;
            let _ = events.send(Event::MachineChanged).await;
        }
    };
    crate::select! {
        () = events.closed() => {},
        () = stages => {},
        () = forwarding => {},
    }
}

/// Logs a warning for each wait of the senders that lasts too long.
async fn check_waits(core: &ProducerCore) -> Infallible {
    let mut known = None;
    loop {
        let wait = poll_fn(|cx| core.fanout.update(|it| it.poll_wait(cx.waker(), known))).await;
        known = Some(wait);
        let until = wait.since + SEND_WARNING_TIME;
        core.tasks
            .runtime()
            .sleep_until(until, "check senders")
            .await;
        if let Some(reason) = core.fanout.update(|it| it.reason_for(wait, &core.tasks)) {
            let stream = core.stream.label();
            warn_limited!(core.tasks, %stream, %reason, "a send has waited for 10 s");
        }
    }
}

/// Logs a warning for each field that the criteria of a consumer compare but the messages lack.
async fn check_fields(core: &ProducerCore) -> Infallible {
    let runtime = core.tasks.runtime();
    loop {
        let lacking =
            poll_fn(|cx| core.fanout.update(|it| it.poll_lacking_fields(cx.waker()))).await;
        let until = runtime.now() + FIELD_CHECK_TIME;
        runtime.sleep_until(until, "check fields").await;
        for field in lacking {
            if core.fanout.update(|it| it.finish_field_check(&field)) {
                tracing::warn!(
                    stream = %core.stream.label(),
                    ?field,
                    "a consumer's criteria compare a field that no recent message has"
                );
            }
        }
    }
}

struct ProducerWorker {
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
    /// Wakes the task of each consumer on the waiting list.
    waiting: BTreeMap<SubscriptionId, oneshot::Sender<AcceptedSubscription>>,
    next_id: u64,
    /// The subscriptions as the application sees them, which is published at the end of a turn.
    table: SubscriptionTable,
    table_changed: bool,
    /// The response to [`Output::CheckConnections`].
    resumed: Option<Input<Arc<SendChannel>>>,
    /// The result of `close`, which is published at the end of the turn.
    result: Option<Result<(), Loss>>,
    draining: bool,
    ended: bool,
}

impl MachineHost for ProducerWorker {
    type Machine = DrivenFanout;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input<Arc<SendChannel>>> {
        match event {
            Event::IncomingRequest(request) => {
                let id = SubscriptionId(self.next_id);
                self.next_id += 1;
                Some(Input::Subscribe(Box::new(SubscriptionRequest {
                    id,
                    is_authorized: self.accepts(&request.peer),
                    peer: request.peer,
                    channel: request.channel,
                    subscribe: request.subscribe,
                    start_at: request.start_at,
                    message_type: request.message_type,
                })))
            }
            Event::Input(input) => {
                match &input {
                    Input::Ended(id) => drop(self.waiting.remove(id)),
                    Input::Answered { .. } => {
                        self.table.awaits_answer = false;
                        self.table_changed = true;
                    }
                    _ => {}
                }
                Some(input)
            }
            Event::Catalog(catalog) => {
                let before = std::mem::replace(&mut self.catalog, catalog);
                let mut touched = self.catalog.touched_since(&before);
                self.table_changed |= self.table.refresh(&self.catalog, &touched);
                if self.predicates.is_empty() {
                    return None;
                }
                let fanout = &self.core.fanout;
                fanout.read(|machine| touched.retain(|peer| machine.has_peer(*peer)));
                Some(self.rejected(touched))
            }
            Event::TicketsChanged => {
                Some(self.rejected(self.core.fanout.read(FanoutMachine::peers)))
            }
            Event::MachineChanged => None,
        }
    }

    fn carry_out(&mut self, output: Output<Arc<SendChannel>>) {
        match output {
            Output::Accept(acceptance) => self.accept(acceptance),
            Output::Wait { id, channel, max } => self.add_to_waiting_list(id, channel, max),
            Output::Refuse(channel, refusal) => channel.refuse(refusal),
            Output::Disconnect(channel, code) => channel.end(code),
            Output::Leaving { id, peer } => self.remove_row(id, peer),
            Output::Evicted(peer) => self.warn_of_eviction(peer),
            Output::CheckConnections => {
                let pauses = self.core.tasks.long_pauses();
                let fanout = &self.core.fanout;
                let lost = fanout.read(|machine| machine.find_channels(|it| !it.is_connected()));
                self.resumed = Some(Input::Resumed { pauses, lost });
                self.table_changed = true;
            }
            Output::Drain => {
                self.draining = true;
                self.table_changed = true;
                self.streams.retired(self.core.stream, self.generation);
            }
            Output::Closed(result) => self.result = Some(result),
            Output::Ended => self.ended = true,
            Output::Event(event) => self.emit(event),
        }
    }

    fn follow_up(&mut self) -> Option<Input<Arc<SendChannel>>> {
        self.resumed.take()
    }

    fn end_turn(&mut self, _: &DrivenFanout) -> ControlFlow<()> {
        if std::mem::take(&mut self.table_changed) {
            let online = !self.draining && self.online_when.is_met(&self.table);
            self.table.set_online(online);
            self.core.fanout.update(|it| it.set_online(online));
            self.core.table.send_replace(self.table.clone());
        }
        self.publish_result();
        if self.ended {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl ProducerWorker {
    fn emit(&mut self, event: machine::Event) {
        match &event {
            machine::Event::Unsubscribed { id, peer, .. } => self.remove_row(*id, *peer),
            machine::Event::Refused { peer, refusal } if !is_closing(refusal) => {
                let stream = self.core.stream.label();
                let peer = peer.short();
                let reason = refusal;
                warn_limited!(self.core.tasks, %stream, %peer, %reason, "refused a consumer");
            }
            _ => {}
        }
        tracing::debug!(stream = %self.core.stream.short(), ?event, "producer");
        self.app_events.send(event);
    }

    fn remove_row(&mut self, id: SubscriptionId, peer: PeerId) {
        self.table.remove(&key(peer, id));
        self.table_changed = true;
    }

    /// Passes a new result of `close` to the handles, and logs a loss that none of them returns.
    fn publish_result(&mut self) {
        let Some(result) = self.result.take() else {
            return;
        };
        if let Err(loss) = result
            && !self.core.fanout.read(FanoutMachine::has_closing_handle)
        {
            let stream = self.core.stream.label();
            warn_limited!(self.core.tasks, %stream, %loss, "the producer has ended with a loss");
        }
        self.core.fanout.update(|it| it.set_result(result));
    }

    fn warn_of_eviction(&self, peer: PeerId) {
        let stream = self.core.stream.label();
        let peer = peer.short();
        warn_limited!(
            self.core.tasks,
            %stream,
            %peer,
            "disconnected a slow consumer, which misses messages; use `with_history`, \
             `with_queue_limit` or `disconnect_lagging(false)`"
        );
    }

    /// Evaluates the predicates and tickets of `peers`, without holding the lock.
    fn rejected(&self, mut peers: BTreeSet<PeerId>) -> Input<Arc<SendChannel>> {
        peers.retain(|peer| !self.accepts(peer));
        Input::Rejected(peers)
    }

    fn accepts(&self, peer: &PeerId) -> bool {
        if self.gate.as_ref().is_some_and(|gate| !gate.admits(peer)) {
            return false;
        }
        self.predicates.is_empty() || satisfies(&self.catalog, peer, &self.predicates)
    }

    fn accept(&mut self, acceptance: Acceptance<Arc<SendChannel>>) {
        let Acceptance { id, peer, .. } = acceptance;
        acceptance.channel.admit();
        let counters = Arc::new(SubscriptionCounters::new(self.meter.clone()));
        let row = SubscriptionRow {
            entry: entry(&self.catalog, &peer),
            state: SubscriptionState::Subscribed,
            is_best_effort: acceptance.is_best_effort,
            since: Some(self.core.tasks.runtime().now()),
            counters: counters.clone(),
        };
        self.table.set(key(peer, id), row);
        self.table_changed = true;
        let grant = AcceptedSubscription {
            core: self.core.clone(),
            id,
            start: acceptance.start,
            criteria: acceptance.criteria,
            lacks_history: acceptance.lacks_history,
            folding: self.core.folding.clone().filter(|_| acceptance.is_view),
            counters,
            channel: acceptance.channel,
            events: self.events.clone(),
        };
        match self.waiting.remove(&id) {
            // Sending fails if the consumer has just left, and its task then reports the end.
            Some(waiting) => drop(waiting.send(grant)),
            None => self
                .core
                .tasks
                .spawn("stream writer", async move { serve(&grant).await }),
        }
    }

    fn add_to_waiting_list(&mut self, id: SubscriptionId, channel: Arc<SendChannel>, max: u64) {
        channel.admit();
        channel.reply(Reply::Waiting { max });
        let (accept, accepted) = oneshot::channel();
        self.waiting.insert(id, accept);
        let events = self.events.clone();
        self.core.tasks.spawn("waiting consumer", async move {
            wait(&channel, accepted).await;
            // The state machine ignores this input if it has ended the request itself.
            let _ = events.send(Event::Input(Input::Ended(id))).await;
        });
    }
}

impl Drop for ProducerWorker {
    /// Cleans up, even if the node stops before the producer is closed.
    fn drop(&mut self) {
        self.streams.retired(self.core.stream, self.generation);
        let core = &self.core;
        let outputs = core.fanout.update(|machine| {
            machine.handle(Input::Cancel, &core.tasks);
            Vec::from_iter(std::iter::from_fn(|| machine.poll_output()))
        });
        for output in outputs {
            match output {
                Output::Disconnect(channel, code) => channel.end(code),
                Output::Closed(result) => self.result = Some(result),
                // The executor may have stopped, so no task is started.
                _ => {}
            }
        }
        self.publish_result();
        self.core.table.send_replace(SubscriptionTable::default());
        self.core.table.end(stop_reason(&self.streams.0.shutdown));
    }
}

const fn key(peer: PeerId, id: SubscriptionId) -> SubscriptionKey {
    (peer, id.0)
}
