//! Feeds a [`Consumer`] from a replicated sequence, whose messages have the same offsets at all
//! sources.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use smalti_base::id::{PeerId, StreamId};
use smalti_messaging::datum::Datum;
use smalti_messaging::streams::ProducerPosition;
use smalti_messaging::streams::capacity::Capacity;
use smalti_messaging::streams::consumer::{AttemptId, Event};
use smalti_messaging::streams::history::Position;
use smalti_messaging::streams::segment::Segment;
use tokio_util::sync::CancellationToken;

use super::consumer::Consumer;
use super::handle::Streams;
use super::inbox::{ConsumerInbox, Delivery};
use super::shared::stop_reason;
use super::subscription::Subscription;
use super::subscription_table::{
    SubscriptionCounters, SubscriptionRow, SubscriptionState, SubscriptionTable, entry,
};
use crate::meters::{Direction, StreamMeter};
use crate::task::Tasks;
use crate::task::events::{BACKLOG, EventSender};
use crate::task::stopped::Stopped;
use crate::watch;

/// A feed has only one subscription at a time.
const ATTEMPT: AttemptId = AttemptId(0);

/// The producing end of a consumer. Dropping it stops the consumer.
pub(crate) struct ConsumerFeed {
    streams: Streams,
    /// The key of the single entry in the consumer's position.
    key: PeerId,
    inbox: Arc<ConsumerInbox>,
    table: watch::Sender<SubscriptionTable>,
    events: EventSender<Event>,
    meter: Arc<StreamMeter>,
    /// The counters of the current source and of the earlier ones.
    counters: BTreeMap<PeerId, Arc<SubscriptionCounters>>,
    /// The source of the last segment, with that segment's history.
    subscription: Option<Arc<Subscription>>,
    /// Cancelled when the consumer is dropped or the node shuts down.
    pub(crate) close: CancellationToken,
    /// The reason that the consumer reports, if it is not closed by the application.
    pub(crate) failure: Option<Stopped>,
}

impl Streams {
    /// Creates a consumer of `stream` that starts at `position`, and its feed.
    pub(crate) fn feed<D: Datum>(
        &self,
        stream: StreamId,
        name: &str,
        position: Position,
        skips_undecodable: bool,
    ) -> (Consumer<D>, ConsumerFeed) {
        let events = EventSender::new(BACKLOG);
        let capacity = Capacity::default().varied(self.0.tasks.runtime().variation().queue_len);
        let mut parts = self.consumer_parts(stream, capacity, events.downgrade());
        parts.position = position;
        parts.skips_undecodable = skips_undecodable;
        let feed = ConsumerFeed {
            streams: self.clone(),
            key: ConsumerFeed::position_key(stream),
            inbox: parts.inbox.clone(),
            table: parts.table.clone(),
            events,
            meter: self.0.meters.open((stream, Direction::Consumed), name),
            counters: BTreeMap::new(),
            subscription: None,
            close: parts.close.clone(),
            failure: None,
        };
        (parts.into(), feed)
    }
}

impl ConsumerFeed {
    /// Returns the key under which a [`Position`] stores the position in `stream`.
    pub(crate) const fn position_key(stream: StreamId) -> PeerId {
        PeerId::from_bytes(*stream.as_bytes())
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        self.streams.tasks()
    }

    /// Returns the reason why the consumer has stopped itself, if it has.
    pub(crate) fn stopped(&self) -> Option<Stopped> {
        self.table.stopped()
    }

    /// Reports `event` to the application.
    pub(crate) fn emit(&self, event: Event) {
        self.events.send(event);
    }

    fn counters(&mut self, peer: PeerId) -> Arc<SubscriptionCounters> {
        let new = || Arc::new(SubscriptionCounters::new(self.meter.clone()));
        self.counters.entry(peer).or_insert_with(new).clone()
    }

    /// Sets the current source, which the consumer's statistics and conditions show.
    pub(crate) fn set_source(&mut self, source: Option<PeerId>) {
        let catalog = self.streams.0.discovery.catalog();
        // The statistics must continue to show the missed messages of a source that has left.
        self.counters
            .retain(|peer, it| it.has_missed() || catalog.get(peer).is_some());
        source.map(|peer| self.counters(peer));
        let mut table = SubscriptionTable::default();
        for (peer, counters) in &self.counters {
            let is_source = source == Some(*peer);
            let row = SubscriptionRow {
                entry: entry(&catalog, peer),
                state: if is_source {
                    SubscriptionState::Subscribed
                } else {
                    SubscriptionState::Standby
                },
                is_best_effort: false,
                since: is_source.then(|| self.tasks().runtime().now()),
                counters: counters.clone(),
            };
            table.set((*peer, 0), row);
        }
        table.set_online(source.is_some());
        self.table.send_replace(table);
    }

    /// Reports that `peer` lacks the next `messages` messages.
    pub(crate) fn miss(&mut self, peer: PeerId, messages: u64) {
        self.counters(peer).miss(messages);
        self.emit(Event::Lagged { peer, messages });
    }

    /// Delivers `segment`, after which the consumer is at `position`. Waits for capacity.
    pub(crate) async fn push(
        &mut self,
        peer: PeerId,
        position: ProducerPosition,
        segment: Segment,
    ) {
        let is_same = |it: &Arc<Subscription>| {
            it.peer == peer && it.instance.get() == Some(&position.instance)
        };
        let from = self.subscription.take().filter(is_same).unwrap_or_else(|| {
            self.inbox.begin(ATTEMPT, position);
            let mut from = Subscription::new(ATTEMPT, peer, self.counters(peer));
            from.position_key = self.key;
            Arc::new(from.for_run(position.instance))
        });
        self.subscription = Some(from.clone());
        from.counters.add(segment.left().into(), segment.len());
        let mut delivery = Some(Delivery { segment, from });
        poll_fn(|cx| self.inbox.poll_push(cx, ATTEMPT, &mut delivery)).await;
    }
}

impl Drop for ConsumerFeed {
    fn drop(&mut self) {
        self.set_source(None);
        let closed = || stop_reason(&self.streams.0.shutdown);
        self.table.end(self.failure.take().unwrap_or_else(closed));
        self.inbox.close();
    }
}
