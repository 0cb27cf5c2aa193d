//! The task that drives a consumer's state machine and spawns a reader for each subscription.

mod candidates;
mod status;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::BytesMut;
use smalti_base::id::PeerId;
use smalti_base::liveness::Traffic;
use smalti_messaging::streams::consumer::{AttemptId, ConsumerMachine, Input, Output};
use smalti_messaging::streams::{MessageType, StartAt, Subscribe, consumer as machine, is_closing};
use tokio_util::sync::CancellationToken;

use self::candidates::ProducerCandidates;
pub(super) use self::candidates::ProducerCriteria;
use self::status::StatusPublisher;
use super::handle::Streams;
use super::inbox::ConsumerInbox;
use super::invitations::RegisteredConsumer;
use super::preference::Preference;
use super::reader::SubscriptionReader;
use super::shared::stop_reason;
use super::subscription::{ConsumerQueue, Event, Subscription};
use super::subscription_table::SubscriptionTable;
use crate::connections::PeerWatch;
use crate::discovery::{CatalogWatch, PeerCondition};
use crate::meters::StreamMeter;
use crate::runtime::{TimeSource, oneshot};
use crate::task::driver::{MachineHost, drive};
use crate::task::events::EventSender;
use crate::task::warn_limited;
use crate::{observer, watch};

/// The parameters of a consumer's worker.
pub(super) struct ConsumerWorkerParams {
    pub(super) subscribe: Subscribe,
    /// The message type, if the consumer uses its default stream id.
    pub(super) message_type: Option<MessageType>,
    pub(super) machine: ConsumerMachine,
    pub(super) criteria: ProducerCriteria,
    pub(super) has_producer_limit: bool,
    pub(super) online_when: PeerCondition,
    pub(super) inbox: Arc<ConsumerInbox>,
    pub(super) table: watch::Sender<SubscriptionTable>,
    pub(super) app_events: EventSender<machine::Event>,
    pub(super) meter: Arc<StreamMeter>,
    /// Cancelled to close the consumer.
    pub(super) close: CancellationToken,
}

/// Starts the worker.
pub(super) fn start(streams: &Streams, start: ConsumerWorkerParams) {
    let tasks = streams.tasks();
    let connections = &streams.0.connections;
    let discovery = &streams.0.discovery;
    let (events, queue) = ConsumerQueue::new();
    if !start.subscribe.is_best_effort {
        let consumer = RegisteredConsumer {
            events: events.clone(),
            gate: start.criteria.gate.clone(),
        };
        streams.register_consumer(start.subscribe.stream, start.subscribe.consumer, consumer);
    }
    // With a limit, the selection depends on whether a producer has a round-trip time.
    let catalog = if start.has_producer_limit
        || start
            .criteria
            .preferences
            .iter()
            .any(|it| matches!(it, Preference::Near))
    {
        discovery.catalog_watch_with_rtts()
    } else {
        discovery.catalog_watch_for(&start.criteria.predicates)
    };
    tasks.spawn(
        "consumer catalog watch",
        watch(start.close, catalog, events.clone()),
    );
    if let Some(gate) = &start.criteria.gate {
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
        streams: streams.clone(),
        candidates: ProducerCandidates::new(
            discovery.clone(),
            start.subscribe.stream,
            start.criteria,
        ),
        status: StatusPublisher::new(start.table, start.online_when, start.meter),
        subscribe: start.subscribe,
        message_type: start.message_type,
        inbox: start.inbox,
        app_events: start.app_events,
        events,
        attempts: BTreeMap::new(),
        watches: BTreeMap::new(),
        answers: BTreeMap::new(),
        follow_ups: VecDeque::new(),
    };
    tasks.spawn("consumer", drive(tasks, start.machine, worker, queue));
}

/// Forwards catalog changes and the close signal to the worker.
async fn watch(close: CancellationToken, mut catalog: CatalogWatch, events: ConsumerQueue) {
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
    streams: Streams,
    candidates: ProducerCandidates,
    status: StatusPublisher,
    subscribe: Subscribe,
    message_type: Option<MessageType>,
    inbox: Arc<ConsumerInbox>,
    app_events: EventSender<machine::Event>,
    events: ConsumerQueue,
    attempts: BTreeMap<AttemptId, Arc<Subscription>>,
    /// The producers that the failure detector watches for this consumer.
    watches: BTreeMap<PeerId, Option<PeerWatch>>,
    /// The producers that wait for this consumer's answer to their invitations.
    answers: BTreeMap<PeerId, oneshot::Sender<()>>,
    follow_ups: VecDeque<Input>,
}

impl MachineHost for ConsumerWorker {
    type Machine = ConsumerMachine;
    type Event = Box<Event>;

    fn input(&mut self, event: Box<Event>) -> Option<Input> {
        match *event {
            Event::CatalogChanged => {
                let touched = self.read_catalog();
                Some(self.candidates.evaluate(touched))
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
                Some(self.candidates.evaluate(touched))
            }
            Event::TicketsChanged(decisions) => Some(self.candidates.set_decisions(decisions)),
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
                self.status.close();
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
            Output::Drain(attempt) => self.inbox.drain(attempt),
            Output::Review => self.follow_ups.push_back(self.candidates.review()),
            Output::Answer(peer) => {
                if let Some(answer) = self.answers.remove(&peer) {
                    // Sending fails only if the producer no longer waits.
                    let _ = answer.send(());
                }
            }
            Output::Changed(peer) => self.status.mark_changed(peer),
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
                        self.status.record_subscribed(
                            *peer,
                            TimeSource::now(&**self.streams.tasks().runtime()),
                        );
                    }
                    machine::Event::Unsubscribed { peer, .. } => {
                        self.status.record_unsubscribed(peer);
                    }
                    machine::Event::Lagged { peer, messages } => {
                        observer::report(observer::Event::MessagesMissed(stream));
                        self.status.counters(*peer).miss(*messages);
                    }
                    machine::Event::Refused { peer, refusal } if !is_closing(refusal) => {
                        let stream = stream.label();
                        let peer = peer.short();
                        let reason = refusal;
                        let tasks = self.streams.tasks();
                        warn_limited!(tasks, %stream, %peer, %reason, "subscription refused");
                    }
                    machine::Event::HistoryLost { peer } => tracing::info!(
                        stream = %stream.label(),
                        peer = %peer.short(),
                        "producer no longer has the consumer's position; messages may be missing"
                    ),
                    _ => {}
                }
                tracing::debug!(stream = %stream.short(), ?event, "consumer");
                self.app_events.send(event);
            }
        }
    }

    fn follow_up(&mut self) -> Option<Input> {
        self.follow_ups.pop_front()
    }

    fn end_turn(&mut self, machine: &ConsumerMachine) -> ControlFlow<()> {
        if self.status.has_changed() {
            let liveness = self.streams.0.connections.liveness();
            self.status
                .publish(machine, self.candidates.catalog(), &liveness.suspects());
            let watched = machine.watched();
            self.watches.retain(|peer, _| watched.contains(peer));
            for peer in watched {
                self.watches
                    .entry(peer)
                    .or_insert_with(|| liveness.watch(peer, Traffic::Probes));
            }
        }
        if self.status.is_closed() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl ConsumerWorker {
    /// Reads the current catalog, and returns the peers that may have changed.
    fn read_catalog(&mut self) -> BTreeSet<PeerId> {
        let update = self.candidates.read_catalog();
        self.status
            .refresh(self.candidates.catalog(), &update.touched);
        if update.has_local_changed {
            self.follow_ups.push_back(Input::LocalChanged);
        }
        update.touched
    }

    fn subscribe(&mut self, attempt: AttemptId, peer: PeerId, start_at: StartAt) {
        let subscription = Arc::new(Subscription::new(
            attempt,
            peer,
            self.status.counters(peer).clone(),
        ));
        self.attempts.insert(attempt, subscription.clone());
        let mut reader = SubscriptionReader {
            tasks: self.streams.tasks().clone(),
            receivers: self.streams.0.receivers.clone(),
            subscribe: self.subscribe.clone(),
            message_type: self.message_type.clone(),
            start_at,
            tickets: self.streams.0.discovery.ticket_version(),
            state: BytesMut::new(),
            subscription,
            inbox: self.inbox.clone(),
            events: self.events.clone(),
        };
        // A method that takes the reader by value would store it twice in its future.
        let reading = async move { reader.run().await };
        self.streams.tasks().spawn("stream reader", reading);
    }
}

impl Drop for ConsumerWorker {
    /// Cleans up, even if the node stops before the consumer is closed.
    fn drop(&mut self) {
        self.streams
            .unregister_consumer(self.subscribe.stream, self.subscribe.consumer);
        for subscription in self.attempts.values() {
            subscription.cancelled.cancel();
        }
        // Set the stop reason before closing the inbox, so that the reason is available as soon as
        // the application sees that the inbox is closed.
        self.status.end(stop_reason(&self.streams.0.shutdown));
        self.inbox.close();
    }
}
