//! Checks that all consumers of a log, or of a group's outputs, receive the same sequence.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

use smalti_base::time::WallTime;
use smalti_core::groups::Stopped;
use smalti_core::logs::OutputConsumerBuilder;
use smalti_core::select;
use smalti_core::streams::{ConsumerEvent, Datum, Position, Start};
use smalti_sim::{AppResult, Control, Replica, reached};
use tokio::task::coop::unconstrained;

use super::SERVERS;
use super::contract::Epoch;
use super::excuses::{TIMESTAMPS, WRONG_CLOCK};
use super::run::{Failure, PerEpoch, SystemRun};

/// The messages that were acknowledged or delivered in one epoch. `M` identifies a message.
#[derive(Debug)]
pub(super) struct Sequence<M> {
    pub(super) messages: BTreeMap<u64, M>,
    offsets: BTreeMap<M, u64>,
    timestamps: BTreeMap<u64, WallTime>,
}

impl<M> Default for Sequence<M> {
    fn default() -> Self {
        Self {
            messages: BTreeMap::new(),
            offsets: BTreeMap::new(),
            timestamps: BTreeMap::new(),
        }
    }
}

impl<M: Copy + Ord + Debug> Sequence<M> {
    /// Records the offset of a message. Offsets and messages must correspond one to one.
    pub(super) fn record(&mut self, offset: u64, message: M) {
        let other = *self.messages.entry(offset).or_insert(message);
        assert!(
            other == message,
            "offset {offset} holds {other:?} and {message:?}"
        );
        let first = *self.offsets.entry(message).or_insert(offset);
        assert!(
            first == offset,
            "{message:?} is at offsets {first} and {offset}"
        );
    }

    /// Records the timestamp of a message. All hosts must see equal timestamps, which decrease
    /// only if a clock is wrong.
    fn record_timestamp(&mut self, run: &SystemRun, offset: u64, timestamp: WallTime) {
        let first = *self.timestamps.entry(offset).or_insert(timestamp);
        assert_eq!(first, timestamp, "offset {offset} has two timestamps");
        let earlier = self.timestamps.range(..offset).next_back();
        let later = self.timestamps.range(offset + 1..).next();
        let is_ordered = earlier.is_none_or(|(_, earlier)| *earlier <= timestamp)
            && later.is_none_or(|(_, later)| timestamp <= *later);
        reached(TIMESTAMPS);
        if !is_ordered {
            assert!(
                run.contract().has_wrong_clock(),
                "the timestamps decrease around offset {offset}"
            );
            reached(WRONG_CLOCK.name);
        }
    }

    pub(super) fn end(&self) -> u64 {
        let last = self.messages.last_key_value();
        last.map_or(0, |(offset, _)| offset + 1)
    }
}

/// The position that the consumer of a host has stored outside the cluster.
#[derive(Clone, Debug)]
struct Checkpoint {
    position: Position,
    /// The offset after the position.
    next: u64,
    /// The epoch in which the consumer started from the first offset.
    epoch: Option<Epoch>,
}

/// The consumers of all hosts.
#[derive(Debug)]
pub(super) struct Feed<M> {
    pub(super) sequence: PerEpoch<Sequence<M>>,
    checkpoints: RefCell<BTreeMap<String, Checkpoint>>,
    /// The number of messages that each host has received or has reported as missed.
    progress: RefCell<BTreeMap<String, u64>>,
}

impl<M> Default for Feed<M> {
    fn default() -> Self {
        Self {
            sequence: PerEpoch::default(),
            checkpoints: RefCell::default(),
            progress: RefCell::default(),
        }
    }
}

impl<M: Copy + Ord + Debug> Feed<M> {
    /// Requires the consumers of all hosts to read again from the first offset up to `end`.
    ///
    /// Meanwhile, the reads of one server hang if the other servers are known to have all messages.
    pub(super) async fn replay(&self, run: &SystemRun, control: &Control, end: u64) -> AppResult {
        let mut hanging = control.deployment(SERVERS).replicas();
        hanging.truncate(usize::from(run.epoch() == Some(0)));
        control.hang_event_reads(hanging.clone(), true);
        self.checkpoints.take();
        self.progress.take();
        let hosts = run.replicas(control);
        let has_ended = || {
            let progress = self.progress.borrow();
            let has_reached = |host| progress.get(host).is_some_and(|next| *next >= end);
            hosts.iter().all(has_reached)
        };
        let goal = format!("every host has consumed {end} messages");
        run.eventually(control, &goal, has_ended, || self.progress.take())
            .await?;
        control.hang_event_reads(hanging, false);
        Ok(())
    }

    /// Consumes all messages, and often replaces the consumer with one that resumes from the stored
    /// position. `identify` checks a message and returns its identity. `may_be_removed` returns
    /// whether retention may have removed the message at an offset.
    pub(super) async fn consume<T: Datum>(
        &self,
        run: &SystemRun,
        replica: &Replica,
        builder: impl Fn() -> OutputConsumerBuilder<T>,
        identify: impl Fn(T) -> M,
        may_be_removed: impl Fn(u64) -> bool,
    ) -> Failure {
        let host = replica.name();
        loop {
            let stored = self.checkpoints.borrow().get(host).cloned();
            // `Start::Oldest` would not report the messages that were removed before the start.
            let (builder, mut next, epoch) = match stored {
                Some(stored) => {
                    let start = Start::After(stored.position);
                    (builder().start(start), stored.next, stored.epoch)
                }
                None => (builder().start(Start::Offset(0)), 0, run.epoch()),
            };
            let mut consumer = builder.build()?;
            let mut events = consumer.events();
            // The reported gaps that the consumer has not reached yet.
            let mut gaps = VecDeque::<u64>::new();
            let progress = next;
            self.progress.borrow_mut().insert(host.to_owned(), progress);
            // `replay` removes the progress.
            while self.progress.borrow().contains_key(host) {
                let progress = next + gaps.iter().sum::<u64>();
                self.progress.borrow_mut().insert(host.to_owned(), progress);
                // The report of a gap must be handled before the following message, even if the
                // task has exhausted its cooperative budget.
                let received = select! {
                    event = unconstrained(events.recv()) => match event.transpose()? {
                        Some(ConsumerEvent::Lagged { messages, .. }) => {
                            // Unread messages may precede the gap, so it ends here or later.
                            let last = progress + messages - 1;
                            let is_excused = run.epoch() != Some(0) || may_be_removed(last);
                            assert!(is_excused, "{host} missed {messages} messages up to {last}");
                            reached("a consumer missed messages that were no longer retained");
                            gaps.push_back(messages);
                            continue;
                        }
                        Some(_) => continue,
                        None => None,
                    },
                    received = consumer.recv_with_meta() => received,
                    () = smalti_sim::sleep(super::SECOND) => continue,
                };
                let Some((message, meta)) = received else {
                    let reason = consumer.stopped();
                    let is_loss = matches!(
                        reason,
                        Some(Stopped::OffsetsReused { .. } | Stopped::InvalidOffset { .. })
                    );
                    if !is_loss || run.is_protected(epoch) {
                        return Err(format!("the consumer has stopped: {reason:?}").into());
                    }
                    reached("a consumer was notified of reused offsets");
                    self.checkpoints.borrow_mut().remove(host);
                    break;
                };
                while next < meta.sequence
                    && let Some(gap) = gaps.pop_front()
                {
                    next += gap;
                }
                assert_eq!(meta.sequence, next, "{host} received an unexpected offset");
                next += 1;
                let message = identify(message);
                if let Some(mut sequence) = self.sequence.current(run) {
                    sequence.record(meta.sequence, message);
                    sequence.record_timestamp(run, meta.sequence, meta.timestamp);
                }
                if self.progress.borrow().contains_key(host) {
                    let position = consumer.position();
                    let checkpoint = Checkpoint {
                        position,
                        next,
                        epoch,
                    };
                    self.checkpoints
                        .borrow_mut()
                        .insert(host.to_owned(), checkpoint);
                }
                if run.roll(100) == 0 {
                    break;
                }
            }
            drop(consumer);
            run.pause().await;
        }
    }
}
