//! The task that drives a consumer's state machine and spawns a reader for each subscription.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::id::PeerId;
use smalti_base::liveness::Traffic;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::{Catalog, PeerEntry};
use smalti_messaging::streams::consumer::{
    AttemptId, Candidate, ConsumerMachine, Cost, Input, Output, State,
};
use smalti_messaging::streams::is_closing;
use smalti_messaging::streams::lag::Reporter;
use smalti_messaging::streams::{StartAt, Subscribe, consumer as machine};
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use super::handle::Streams;
use super::inbox::ConsumerInbox;
use super::invitations::RegisteredConsumer;
use super::preference;
use super::preference::Preference;
use super::reader::SubscriptionReader;
use super::shared::stop_reason;
use super::subscription::{Event, Subscription};
use super::subscription_table::{
    SubscriptionCounters, SubscriptionRow, SubscriptionState, SubscriptionTable, entry,
};
use crate::connections::{Connections, PeerWatch};
use crate::discovery::PeerCondition;
use crate::discovery::{CatalogWatch, Discovery, PeerPredicate, satisfies};
use crate::meters::StreamMeter;
use crate::observer;
use crate::runtime::{TimeSource, oneshot};
use crate::task::driver::{MachineHost, drive};
use crate::task::{Tasks, warn_limited};
use crate::tickets::{Decisions, Gate, changes};
use crate::watch;

/// The capacity of the worker's event queue. Readers wait while it is full.
const EVENTS_MAX: usize = 256;

/// The parameters of a consumer's worker.
pub(super) struct ConsumerWorkerParams {
    pub(super) subscribe: Subscribe,
    pub(super) machine: ConsumerMachine,
    pub(super) predicates: Vec<PeerPredicate>,
    pub(super) excludes_local: bool,
    pub(super) has_producer_limit: bool,
    pub(super) gate: Option<Gate>,
    pub(super) preferences: Vec<Preference>,
    pub(super) online_when: PeerCondition,
    pub(super) inbox: Arc<ConsumerInbox>,
    pub(super) table: watch::Sender<SubscriptionTable>,
    pub(super) app_events: broadcast::Sender<machine::Event>,
    pub(super) meter: Arc<StreamMeter>,
    /// Cancelled to close the consumer.
    pub(super) close: CancellationToken,
}

/// Starts the worker.
pub(super) fn start(streams: &Streams, start: ConsumerWorkerParams) {
    let tasks = streams.tasks();
    let connections = &streams.0.connections;
    let discovery = &streams.0.discovery;
    let (events, queue) = mpsc::channel(EVENTS_MAX);
    if !start.subscribe.is_best_effort {
        let consumer = RegisteredConsumer {
            events: events.clone(),
            gate: start.gate.clone(),
        };
        streams.register_consumer(start.subscribe.stream, start.subscribe.consumer, consumer);
    }
    let catalog = match start
        .preferences
        .iter()
        .any(|it| matches!(it, Preference::Near))
    {
        true => discovery.catalog_watch_with_rtts(),
        false => discovery.catalog_watch_for(&start.predicates),
    };
    tasks.spawn(
        "consumer catalog watch",
        watch(start.close, catalog, events.clone()),
    );
    if let Some(gate) = &start.gate {
        let mut decisions = gate.decisions();
        let events = events.clone();
        tasks.spawn("watch tickets of producers", async move {
            while decisions.changed().await.is_ok() {
                let decided = decisions.borrow().clone();
                if events.send(Event::TicketsChanged(decided)).await.is_err() {
                    return;
                }
            }
        });
    }
    if start.has_producer_limit {
        let mut suspects = connections.liveness().subscribe();
        let events = events.clone();
        tasks.spawn("watch suspected producers", async move {
            loop {
                let current = BTreeSet::clone(&suspects.borrow_and_update());
                let _ = events.send(Event::Suspects(current)).await;
                crate::select! {
                    () = events.closed() => return,
                    changed = suspects.changed() => if changed.is_err() {
                        return;
                    },
                }
            }
        });
    }
    let worker = ConsumerWorker {
        excludes_local: start.excludes_local,
        watches: BTreeMap::new(),
        streams: streams.clone(),
        answers: BTreeMap::new(),
        tasks: tasks.clone(),
        connections: connections.clone(),
        discovery: discovery.clone(),
        subscribe: start.subscribe,
        predicates: start.predicates,
        gate: start.gate,
        decisions: Decisions::new(),
        preferences: start.preferences,
        online_when: start.online_when,
        inbox: start.inbox,
        published: start.table,
        app_events: start.app_events,
        events,
        catalog: Catalog::default(),
        listed: BTreeSet::new(),
        attempts: BTreeMap::new(),
        counters: BTreeMap::new(),
        meter: start.meter,
        since: BTreeMap::new(),
        table: SubscriptionTable::default(),
        table_changed: true,
        changed: BTreeSet::new(),
        follow_ups: VecDeque::new(),
        closed: false,
    };
    let driver = tasks.clone();
    let machine = start.machine;
    tasks.spawn("consumer", async move {
        drive(&driver, machine, worker, queue).await;
    });
}

/// Forwards catalog changes and the close signal to the worker.
async fn watch(close: CancellationToken, mut catalog: CatalogWatch, events: mpsc::Sender<Event>) {
    let mut event = Event::CatalogChanged;
    loop {
        let is_last = matches!(event, Event::Close);
        if events.send(event).await.is_err() || is_last {
            return;
        }
        event = crate::select! {
            () = close.cancelled() => Event::Close,
            changed = catalog.changed() => match changed {
                Ok(_) => Event::CatalogChanged,
                Err(_) => Event::Close,
            },
        };
    }
}

struct ConsumerWorker {
    excludes_local: bool,
    /// The producers that the failure detector watches for this consumer.
    watches: BTreeMap<PeerId, Option<PeerWatch>>,
    streams: Streams,
    /// The producers that wait for this consumer's answer to their invitations.
    answers: BTreeMap<PeerId, oneshot::Sender<()>>,
    tasks: Tasks,
    connections: Connections,
    discovery: Discovery,
    subscribe: Subscribe,
    predicates: Vec<PeerPredicate>,
    gate: Option<Gate>,
    /// The ticket validation results that were last reported to the state machine.
    decisions: Decisions,
    preferences: Vec<Preference>,
    online_when: PeerCondition,
    inbox: Arc<ConsumerInbox>,
    published: watch::Sender<SubscriptionTable>,
    app_events: broadcast::Sender<machine::Event>,
    events: mpsc::Sender<Event>,
    catalog: Catalog,
    /// The peers that produce the stream.
    listed: BTreeSet<PeerId>,
    attempts: BTreeMap<AttemptId, Arc<Subscription>>,
    /// The counters of each producer in the subscription table.
    counters: BTreeMap<PeerId, Arc<SubscriptionCounters>>,
    meter: Arc<StreamMeter>,
    since: BTreeMap<PeerId, Instant>,
    table: SubscriptionTable,
    table_changed: bool,
    /// The producers whose row in the subscription table is out of date.
    changed: BTreeSet<PeerId>,
    follow_ups: VecDeque<Input>,
    closed: bool,
}

impl MachineHost for ConsumerWorker {
    type Machine = ConsumerMachine;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        match event {
            Event::CatalogChanged => {
                let touched = self.read_catalog();
                Some(self.catalog_changed(touched))
            }
            Event::Invited {
                peer,
                instance,
                answer,
            } => {
                // The invitation can overtake the notifications about the entry and the tickets.
                let mut touched = self.read_catalog();
                touched.insert(peer);
                self.answers.insert(peer, answer);
                self.follow_ups.push_back(Input::Invited { peer, instance });
                Some(self.catalog_changed(touched))
            }
            Event::TicketsChanged(decisions) => {
                let touched = changes(&self.decisions, &decisions);
                self.decisions = decisions;
                Some(self.catalog_changed(touched))
            }
            Event::Suspects(suspects) => Some(Input::Suspects(suspects)),
            Event::Waiting { attempt, max } => Some(Input::Waiting { attempt, max }),
            Event::Accepted {
                attempt,
                accepted,
                age,
            } => Some(Input::Subscribed {
                attempt,
                accepted,
                age,
            }),
            Event::Connected(attempt) => Some(Input::Connected(attempt)),
            Event::Live(attempt) => Some(Input::Live(attempt)),
            Event::Refused { attempt, refusal } => {
                self.attempts.remove(&attempt);
                Some(Input::Refused { attempt, refusal })
            }
            Event::Ended { attempt, code } => {
                self.attempts.remove(&attempt)?;
                Some(Input::Lost {
                    attempt,
                    span: self.inbox.end(attempt),
                    code,
                })
            }
            Event::Missing { attempt, messages } => Some(Input::Missing { attempt, messages }),
            Event::Flush(done) => {
                // Sending fails only if the subscription has ended.
                let _ = done.send(());
                None
            }
            Event::Close => {
                self.closed = true;
                Some(Input::Close)
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Subscribe {
                attempt,
                peer,
                start_at,
            } => self.subscribe(attempt, peer, start_at),
            Output::Leave(attempt) => {
                if let Some(subscription) = self.attempts.get(&attempt) {
                    subscription.leave.cancel();
                }
            }
            Output::Review => {
                let catalog = self.discovery.catalog();
                let costs = self.listed.iter().filter_map(|peer| {
                    let entry = catalog.get(peer)?;
                    let cost = self.cost(&catalog, entry);
                    Some((*peer, cost))
                });
                self.follow_ups.push_back(Input::Reviewed(costs.collect()));
            }
            Output::Answer(peer) => {
                if let Some(answer) = self.answers.remove(&peer) {
                    // Sending fails only if the producer no longer waits.
                    let _ = answer.send(());
                }
            }
            Output::Changed(peer) => {
                self.changed.insert(peer);
            }
            Output::Unsubscribe(attempt) => {
                if let Some(subscription) = self.attempts.remove(&attempt) {
                    subscription.cancelled.cancel();
                }
                let span = self.inbox.end(attempt);
                self.follow_ups.push_back(Input::Lost {
                    attempt,
                    span,
                    code: None,
                });
            }
            Output::Event(event) => {
                let stream = self.subscribe.stream;
                match &event {
                    machine::Event::Subscribed { peer } => {
                        observer::report(observer::Event::Subscribed(stream, *peer));
                        self.since
                            .insert(*peer, TimeSource::now(&**self.tasks.runtime()));
                    }
                    machine::Event::Unsubscribed { peer, .. } => {
                        self.since.remove(peer);
                    }
                    machine::Event::Lagged { peer, messages } => {
                        observer::report(observer::Event::MessagesMissed(stream));
                        self.counters(*peer).miss(*messages);
                    }
                    machine::Event::Refused { peer, refusal } if !is_closing(refusal) => {
                        let stream = stream.label();
                        let peer = peer.short();
                        let reason = refusal;
                        warn_limited!(self.tasks, %stream, %peer, %reason, "subscription refused");
                    }
                    machine::Event::HistoryLost { peer } => tracing::info!(
                        stream = %stream.label(),
                        peer = %peer.short(),
                        "producer no longer has the consumer's position; messages may be missing"
                    ),
                    _ => {}
                }
                tracing::debug!(stream = %stream.short(), ?event, "consumer");
                // Sending fails only if there are no receivers.
                let _ = self.app_events.send(event);
            }
        }
    }

    fn follow_up(&mut self) -> Option<Input> {
        self.follow_ups.pop_front()
    }

    fn end_turn(&mut self, machine: &ConsumerMachine) -> ControlFlow<()> {
        if std::mem::take(&mut self.table_changed) || !self.changed.is_empty() {
            self.publish(machine);
            let watched = machine.watched();
            let liveness = self.connections.liveness();
            self.watches.retain(|peer, _| watched.contains(peer));
            for peer in watched {
                self.watches
                    .entry(peer)
                    .or_insert_with(|| liveness.watch(peer, Traffic::Probes));
            }
        }
        if self.closed {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl ConsumerWorker {
    /// Reads the current catalog, and returns the peers that may have changed.
    fn read_catalog(&mut self) -> BTreeSet<PeerId> {
        let before = std::mem::replace(&mut self.catalog, self.discovery.catalog());
        let touched = self.catalog.touched_since(&before);
        self.table_changed |= self.table.refresh(&self.catalog, &touched);
        if let (Some(before), Some(now)) = (before.local(), self.catalog.local())
            && !now.has_same_content(before)
        {
            self.follow_ups.push_back(Input::LocalChanged);
        }
        touched
    }

    /// Returns the catalog update for the peers in `touched`.
    fn catalog_changed(&mut self, touched: BTreeSet<PeerId>) -> Input {
        let mut listed = Vec::new();
        let mut unlisted = Vec::new();
        let mut far = Vec::new();
        for peer in touched {
            match self.candidate(&peer) {
                Some(candidate) => {
                    self.listed.insert(peer);
                    listed.push(candidate);
                }
                None if !self.listed.remove(&peer) => {}
                None if self.catalog.exceeds_max_rtt(&peer) => far.push(peer),
                None => unlisted.push(peer),
            }
        }
        Input::CatalogChanged {
            listed,
            unlisted,
            far,
        }
    }

    /// Returns `peer` as a candidate if it produces the stream.
    fn candidate(&self, peer: &PeerId) -> Option<Candidate> {
        if self.excludes_local && *peer == self.discovery.local_id() {
            return None;
        }
        let entry = self.catalog.get(peer)?;
        entry.streams().get(&self.subscribe.stream)?;
        Some(Candidate {
            peer: *peer,
            version: entry.version(),
            accepted: satisfies(&self.catalog, peer, &self.predicates)
                && self.gate.as_ref().is_none_or(|gate| gate.admits(peer)),
            cost: self.cost(&self.catalog, entry),
        })
    }

    fn cost(&self, catalog: &Catalog, entry: &PeerEntry) -> Cost {
        let is_local = *entry.id() == self.discovery.local_id();
        let rtt = is_local.then_some(Duration::ZERO);
        preference::cost(&self.preferences, entry, rtt.or(catalog.rtt(entry.id())))
    }

    fn counters(&mut self, peer: PeerId) -> &Arc<SubscriptionCounters> {
        let new = || Arc::new(SubscriptionCounters::new(self.meter.clone()));
        self.counters.entry(peer).or_insert_with(new)
    }

    fn subscribe(&mut self, attempt: AttemptId, peer: PeerId, start_at: StartAt) {
        let subscription = Arc::new(Subscription::new(
            attempt,
            peer,
            self.counters(peer).clone(),
        ));
        self.attempts.insert(attempt, subscription.clone());
        let reader = SubscriptionReader {
            tasks: self.tasks.clone(),
            receivers: self.streams.0.receivers.clone(),
            subscribe: self.subscribe.clone(),
            start_at,
            tickets: self.discovery.ticket_version(),
            state: BytesMut::new(),
            reporter: Reporter::default(),
            subscription,
            inbox: self.inbox.clone(),
            events: self.events.clone(),
        };
        self.tasks.spawn("stream reader", reader.run());
    }

    /// Updates the subscription table and publishes it to the application.
    fn publish(&mut self, machine: &ConsumerMachine) {
        for peer in std::mem::take(&mut self.changed) {
            let Some(state) = machine.state(&peer) else {
                self.table.remove(&(peer, 0));
                if let Some(counters) = self.counters.remove(&peer) {
                    counters.set_refusal(None);
                }
                continue;
            };
            match &state {
                State::BackingOff { refusal, .. } => {
                    self.counters(peer).set_refusal(refusal.clone());
                }
                // A refusal applies until the next attempt has a result.
                State::Connecting => {}
                _ => self.counters(peer).set_refusal(None),
            }
            let state = match state {
                State::Standby => SubscriptionState::Standby,
                State::Connecting => SubscriptionState::Connecting,
                State::Waiting => SubscriptionState::Waiting,
                State::Subscribed => SubscriptionState::Subscribed,
                State::Leaving => SubscriptionState::Leaving,
                State::BackingOff { .. } => SubscriptionState::BackingOff,
            };
            let row = SubscriptionRow {
                entry: entry(&self.catalog, &peer),
                state,
                is_best_effort: false,
                since: self.since.get(&peer).copied(),
                counters: self.counters(peer).clone(),
            };
            self.table.set((peer, 0), row);
        }
        let online = !self.closed && self.online_when.is_met(&self.table);
        self.table.set_online(online);
        self.table.awaits_answer = machine.awaits_answer(&self.connections.liveness().suspects());
        self.published.send_replace(self.table.clone());
    }
}

impl Drop for ConsumerWorker {
    /// Cleans up, even if the node stops before the consumer is closed.
    fn drop(&mut self) {
        (self.streams).unregister_consumer(self.subscribe.stream, self.subscribe.consumer);
        for subscription in self.attempts.values() {
            subscription.cancelled.cancel();
        }
        self.counters.values().for_each(|it| it.set_refusal(None));
        self.published.send_replace(SubscriptionTable::default());
        // Set the stop reason before closing the inbox, so that the reason is available as soon as
        // the application sees that the inbox is closed.
        self.published.end(stop_reason(&self.streams.0.shutdown));
        self.inbox.close();
    }
}
