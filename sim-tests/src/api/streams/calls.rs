//! The calls on a stream, and their recording.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti::streams::{ConsumerEvent, Events, Fold, Retention, Start, StreamView, TrySendError};
use smalti::{Consumer, Criteria, Error, Producer};
use smalti_core::select;
use smalti_sim::sleep;
use tokio::sync::{RwLock, mpsc};
use tokio::task::spawn_local;

use super::records::{Arrival, CloseRecord, ConsumerRecord, ProducerRecord, SentMessage};
use super::steps::{self, ConsumerKind, LagPolicy, MessageSeries, ProducerSettings, SendMethod};
use crate::api::actions::{Argument, StreamCall};
use crate::api::journal::{CallFailure, CallResult, Stamp};
use crate::api::process::{AppProcess, WorldRun};

/// The time for which a slow consumer pauses after each message.
const SLOW_READ: Duration = Duration::from_millis(50);

#[derive(Clone, Serialize, Deserialize)]
struct WorldMessage {
    producer: usize,
    id: usize,
    topic: u8,
    padding: Bytes,
}

/// The fold, which counts the messages of one producer.
#[derive(Clone, Default, Serialize, Deserialize)]
struct MessageCount {
    producer: Option<usize>,
    count: usize,
}

impl Fold<WorldMessage> for MessageCount {
    fn fold(&mut self, message: WorldMessage) {
        self.producer = Some(message.producer);
        self.count += 1;
    }
}

/// The producer and the consumers of a process.
#[derive(Default)]
pub(in crate::api) struct StreamHandles {
    producer: RefCell<Option<Rc<AppProducer>>>,
    /// The consumers, with the newest one first.
    consumers: RefCell<VecDeque<AppConsumer>>,
}

struct AppProducer {
    index: usize,
    /// `send` shares this lock. `send_many` does not, so that the order of the queue is known.
    handle: RwLock<Option<Producer<WorldMessage>>>,
}

/// The task that reads a consumer. The task ends when this value is dropped.
struct AppConsumer {
    index: usize,
    stalls: mpsc::UnboundedSender<Duration>,
}

/// Records the messages of a call when the call ends or is cancelled.
struct PendingSend<'a> {
    run: &'a WorldRun,
    producer: usize,
    messages: Vec<SentMessage>,
    has_succeeded: bool,
}

impl Drop for PendingSend<'_> {
    fn drop(&mut self) {
        let mut journal = self.run.journal.borrow_mut();
        let until = journal.stamp();
        for mut message in self.messages.drain(..) {
            if self.has_succeeded || message.method == SendMethod::SendMany {
                message.period.until = until;
                message.is_certain = self.has_succeeded;
                journal.streams.producers[self.producer].sent.push(message);
            }
        }
    }
}

impl AppProcess {
    pub(in crate::api) async fn call_stream(&self, call: StreamCall, argument: Argument) {
        if let Err(error) = self.try_call_stream(call, argument).await {
            self.fail_unless_stopped(format_args!("{call:?} fails without a cause: {error}"));
        }
    }

    async fn try_call_stream(&self, call: StreamCall, argument: Argument) -> Result<(), Error> {
        if let Some(kind) = ConsumerKind::of(call, argument) {
            return self.consume(kind, argument);
        }
        if let Some(series) = MessageSeries::of(call, argument) {
            return self.send_series(series, argument).await;
        }
        match call {
            StreamCall::Close | StreamCall::DropProducer => self.end_producer(call).await,
            StreamCall::Stall | StreamCall::DropConsumer => self.disturb_consumer(call, argument),
            _ => drop(self.producer(argument)?),
        }
        Ok(())
    }

    /// Returns the producer of this process, and builds one if there is none.
    fn producer(&self, argument: Argument) -> Result<Rc<AppProducer>, Error> {
        if let Some(producer) = self.streams.producer.borrow().clone() {
            return Ok(producer);
        }
        let settings = ProducerSettings::of(argument);
        let mut builder = self.network.streams().producer::<WorldMessage>();
        if let Some(bytes) = self.run.setup.queue_limit {
            builder = builder.with_queue_limit(bytes);
        }
        if settings.has_history() {
            builder = builder.with_history(Retention::default());
        } else if !settings.needs_consumer {
            builder = builder.online_when(|peers| peers.minimum_of(0));
        }
        builder = match settings.policy {
            LagPolicy::Wait => builder.disconnect_lagging(false),
            LagPolicy::Fold => builder.with_fold::<MessageCount>(),
            LagPolicy::Disconnect | LagPolicy::History => builder,
        };
        let handle = RwLock::new(Some(builder.build()?));
        let mut journal = self.journal();
        let period = journal.stamp().until(Stamp::NEVER);
        let index = journal.streams.producers.len();
        journal.streams.producers.push(ProducerRecord {
            process: self.index,
            settings,
            period,
            sent: Vec::new(),
            close: None,
        });
        let producer = Rc::new(AppProducer { index, handle });
        self.streams.producer.replace(Some(producer.clone()));
        Ok(producer)
    }

    async fn send_series(&self, series: MessageSeries, argument: Argument) -> Result<(), Error> {
        // The producer can end while this call waits for the lock.
        loop {
            let producer = self.producer(argument)?;
            if series.method == SendMethod::SendMany {
                if let Some(handle) = &*producer.handle.write().await {
                    return self.send(producer.index, handle, series).await;
                }
            } else if let Some(handle) = &*producer.handle.read().await {
                let single = MessageSeries { count: 1, ..series };
                for _ in 0..series.count {
                    self.send(producer.index, handle, single).await?;
                    if !series.interval.is_zero() {
                        sleep(series.interval).await;
                    }
                }
                return Ok(());
            }
        }
    }

    /// Sends `series` with one call.
    async fn send(
        &self,
        producer: usize,
        handle: &Producer<WorldMessage>,
        series: MessageSeries,
    ) -> Result<(), Error> {
        let from = self.journal().stamp();
        let first = self.journal().streams.created;
        self.journal().streams.created += series.count;
        let records = (first..first + series.count).map(|id| SentMessage {
            id,
            topic: series.topic.unwrap_or((id % 2) as u8),
            padding: series.padding,
            method: series.method,
            period: from.until(Stamp::NEVER),
            is_certain: false,
        });
        let mut pending = PendingSend {
            run: &self.run,
            producer,
            messages: records.collect(),
            has_succeeded: false,
        };
        let message = |record: &SentMessage| WorldMessage {
            producer,
            id: record.id,
            topic: record.topic,
            padding: vec![0; record.padding].into(),
        };
        let messages = &pending.messages;
        match series.method {
            SendMethod::Send => handle.send(message(&messages[0])).await?,
            SendMethod::SendMany => handle.send_many(messages.iter().map(message)).await?,
            SendMethod::TrySend => match handle.try_send(message(&messages[0])) {
                Err(TrySendError::Offline(_) | TrySendError::Full(_)) => return Ok(()),
                result => result?,
            },
        }
        tracing::info!(producer, first, series.count, "messages sent");
        pending.has_succeeded = true;
        Ok(())
    }

    async fn end_producer(&self, call: StreamCall) {
        let Some(producer) = self.streams.producer.borrow().clone() else {
            return;
        };
        let Some(mut handle) = producer.handle.write().await.take() else {
            return;
        };
        self.streams.producer.take();
        let now = self.journal().stamp();
        self.journal().streams.producers[producer.index]
            .period
            .until = now;
        if call == StreamCall::DropProducer {
            return;
        }
        let result = handle.close().await;
        tracing::info!(producer.index, ?result, "close ends");
        let result = match result {
            Ok(()) => CallResult::Succeeded,
            Err(error) => CallResult::Failed(CallFailure::of(&error)),
        };
        let mut journal = self.journal();
        let until = journal.stamp();
        journal.streams.producers[producer.index].close = Some(CloseRecord { until, result });
    }

    /// Returns the number of ordinary subscriptions, or `None` if there is no producer.
    pub(super) async fn subscriptions(&self) -> Option<usize> {
        let producer = self.streams.producer.borrow().clone()?;
        let handle = producer.handle.read().await;
        Some(handle.as_ref()?.consumers().len())
    }

    fn disturb_consumer(&self, call: StreamCall, argument: Argument) {
        let mut consumers = self.streams.consumers.borrow_mut();
        let Some(position) = argument.handle().checked_rem(consumers.len()) else {
            return;
        };
        let mut journal = self.journal();
        let now = journal.stamp();
        let record = &mut journal.streams.consumers[consumers[position].index];
        let is_stalled = record.stalls.last().is_some_and(|it| it.until > now);
        if call == StreamCall::DropConsumer {
            record.period.until = now;
            consumers.remove(position);
        } else if !is_stalled && record.kind != ConsumerKind::View {
            record.stalls.push(now.until(Stamp::NEVER));
            // The task ends early only if the node shuts down.
            let _ = consumers[position].stalls.send(steps::stall(argument));
        }
    }

    fn consume(&self, kind: ConsumerKind, argument: Argument) -> Result<(), Error> {
        let (stalls, stall_requests) = mpsc::unbounded_channel();
        let index = self.journal().streams.consumers.len();
        let recorder = ConsumerRecorder {
            run: self.run.clone(),
            index,
        };
        let builder = self.network.streams().consumer::<WorldMessage>();
        let builder = match kind {
            ConsumerKind::Filtered(it) => builder.with_criteria(Criteria::field("topic").is(it)),
            ConsumerKind::Replaying => builder.start(Start::Oldest),
            ConsumerKind::BestEffort => builder.best_effort(),
            ConsumerKind::Slow => builder.with_buffer_size(2),
            ConsumerKind::Plain | ConsumerKind::Steady | ConsumerKind::View => builder,
        };
        if kind == ConsumerKind::View {
            let view = self.network.streams().view::<WorldMessage, _>().build()?;
            spawn_local(recorder.read_view(view, stall_requests));
        } else {
            let consumer = builder.build()?;
            spawn_local(recorder.clone().read_events(consumer.events()));
            spawn_local(recorder.read(consumer, argument, stall_requests));
        }
        let mut journal = self.journal();
        let period = journal.stamp().until(Stamp::NEVER);
        journal.streams.consumers.push(ConsumerRecord {
            process: self.index,
            kind,
            period,
            received: BTreeMap::new(),
            folded: BTreeMap::new(),
            stalls: Vec::new(),
            subscribed: BTreeMap::new(),
            lagged: BTreeMap::new(),
        });
        let consumer = AppConsumer { index, stalls };
        self.streams.consumers.borrow_mut().push_front(consumer);
        Ok(())
    }
}

/// Reads one consumer, and writes its record.
#[derive(Clone)]
struct ConsumerRecorder {
    run: Rc<WorldRun>,
    index: usize,
}

impl ConsumerRecorder {
    fn record<T>(&self, change: impl FnOnce(&mut ConsumerRecord, Stamp) -> T) -> T {
        let mut journal = self.run.journal.borrow_mut();
        let now = journal.stamp();
        change(&mut journal.streams.consumers[self.index], now)
    }

    async fn read(
        self,
        mut consumer: Consumer<WorldMessage>,
        argument: Argument,
        mut stalls: mpsc::UnboundedReceiver<Duration>,
    ) {
        let kind = self.record(|record, _| record.kind);
        let pauses = matches!(kind, ConsumerKind::Slow | ConsumerKind::Steady);
        loop {
            let mut messages = Vec::new();
            let receive = async {
                match argument.variant() {
                    0 if !pauses => drop(consumer.recv_many(&mut messages, 10).await),
                    1 => messages.extend(consumer.recv_with_meta().await.map(|it| it.0)),
                    _ => messages.extend(consumer.recv().await),
                }
            };
            select! {
                stall = stalls.recv() => {
                    let Some(stall) = stall else { return };
                    select! {
                        // No stall is requested during another one, so this is the drop.
                        _ = stalls.recv() => return,
                        () = sleep(stall) => {}
                    }
                    self.record(|record, now| {
                        record.stalls.last_mut().expect("the stall is recorded").until = now;
                    });
                    continue;
                }
                () = receive => {}
            }
            let Some(padding) = messages.first().map(|it| it.padding.len()) else {
                return;
            };
            for WorldMessage { producer, id, .. } in messages {
                tracing::info!(consumer = self.index, producer, id, "message received");
                self.record(|record, at| {
                    let arrivals = record.received.entry(producer).or_default();
                    arrivals.push(Arrival { id, at });
                });
            }
            match kind {
                ConsumerKind::Slow => sleep(SLOW_READ).await,
                ConsumerKind::Steady => sleep(steps::processing_time(padding)).await,
                _ => {}
            }
        }
    }

    async fn read_events(self, mut events: Events<ConsumerEvent>) {
        while let Some(event) = events.recv().await {
            tracing::info!(consumer = self.index, ?event, "consumer event");
            self.record(
                |record, now| match event.expect("the events are read immediately") {
                    ConsumerEvent::Subscribed { peer } => {
                        record.subscribed.entry(peer).or_default().push(now);
                    }
                    ConsumerEvent::Lagged { peer, messages } => {
                        *record.lagged.entry(peer).or_default() += messages;
                    }
                    _ => {}
                },
            );
        }
    }

    async fn read_view(
        self,
        mut view: StreamView<MessageCount>,
        mut dropped: mpsc::UnboundedReceiver<Duration>,
    ) {
        loop {
            select! {
                _ = dropped.recv() => return,
                change = view.changed() => if change.is_err() { return },
            }
            for state in view.all().values() {
                let folded = state.producer.map(|producer| (producer, state.count));
                self.record(|record, _| record.folded.extend(folded));
            }
        }
    }
}
