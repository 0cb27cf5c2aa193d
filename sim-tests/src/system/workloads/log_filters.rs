//! Checks that the filtered consumers of a log receive exactly the matching messages, and that
//! their positions pass the others.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use smalti_core::groups::Stopped;
use smalti_core::internal::raw::next_offset;
use smalti_core::logs::OutputConsumerBuilder;
use smalti_core::streams::Start;
use smalti_sim::{AppResult, Control, timeout};

use super::log::{LogMessage, MessageId};
use crate::system::SECOND;
use crate::system::contract::Epoch;
use crate::system::feed::Feed;
use crate::system::run::{Failure, SystemRun};

#[derive(Clone, Debug)]
enum ModelFilter {
    Key([u8; 2]),
    Prefix(Vec<u8>),
}

impl ModelFilter {
    fn random(run: &SystemRun) -> Self {
        let key = LogMessage::encode_key(run.roll(7) as u8);
        match run.roll(4) {
            3 => Self::Key(key),
            len => Self::Prefix(key[..len as usize].to_vec()),
        }
    }

    fn matches(&self, id: MessageId) -> bool {
        let key = id.key().map(LogMessage::encode_key);
        key.is_some_and(|key| match self {
            Self::Key(wanted) => key == *wanted,
            Self::Prefix(prefix) => key.starts_with(prefix),
        })
    }
}

/// The progress of consumers that start at offset 0, and that resume from each other's positions.
#[derive(Clone, Debug)]
struct FilteredScan {
    filter: ModelFilter,
    epoch: Option<Epoch>,
    start: Start,
    /// The offset at `start`.
    next: u64,
    received: BTreeSet<u64>,
    /// The total number of messages that the consumers have reported as missed.
    missed: u64,
}

impl FilteredScan {
    fn new(run: &SystemRun) -> Self {
        Self {
            filter: ModelFilter::random(run),
            epoch: run.epoch(),
            start: Start::Offset(0),
            next: 0,
            received: BTreeSet::new(),
            missed: 0,
        }
    }

    fn check(&self, run: &SystemRun, feed: &Feed<MessageId>) {
        let Some(sequence) = feed.sequence.since(run, self.epoch) else {
            return;
        };
        let passed = sequence.messages.range(..self.next);
        let skipped = passed
            .filter(|(offset, id)| self.filter.matches(**id) && !self.received.contains(offset));
        let skipped = Vec::from_iter(skipped.map(|(offset, _)| offset));
        assert!(
            skipped.len() as u64 <= self.missed,
            "{:?} has skipped the offsets {skipped:?}, and has reported {} as missed",
            self.filter,
            self.missed
        );
    }
}

/// The scan of each host, which is stored outside the cluster.
#[derive(Default)]
pub(super) struct FilteredScans(RefCell<BTreeMap<String, FilteredScan>>);

impl FilteredScans {
    /// Runs one consumer after another. `identify` checks a message and returns its identity.
    pub(super) async fn consume(
        &self,
        run: &SystemRun,
        host: &str,
        feed: &Feed<MessageId>,
        builder: impl Fn() -> OutputConsumerBuilder<LogMessage>,
        identify: impl Fn(LogMessage) -> MessageId,
    ) -> Failure {
        loop {
            let stored = self.0.borrow_mut().remove(host);
            stored.iter().for_each(|scan| scan.check(run, feed));
            // A new scan reads stored batches, whereas an old one reads them as they are appended.
            let stored = stored.filter(|it| run.is_protected(it.epoch) && run.roll(4) > 0);
            let mut scan = stored.unwrap_or_else(|| FilteredScan::new(run));
            let builder = match &scan.filter {
                ModelFilter::Key(key) => builder().with_key(key),
                ModelFilter::Prefix(prefix) => builder().with_key_prefix(prefix),
            };
            let mut consumer = builder.start(scan.start.clone()).build()?;
            let missed_before = scan.missed;
            // A consumer can need long to subscribe on a slow network.
            while !consumer.is_online() || run.roll(30) > 0 {
                match timeout(SECOND, consumer.recv_with_meta()).await {
                    None => {}
                    Some(Some((message, meta))) => {
                        let id = identify(message);
                        assert!(scan.filter.matches(id), "{:?} selects {id:?}", scan.filter);
                        assert!(
                            meta.sequence >= scan.next,
                            "offset {} repeats",
                            meta.sequence
                        );
                        scan.received.insert(meta.sequence);
                        if let Some(mut sequence) = feed.sequence.since(run, scan.epoch) {
                            sequence.record(meta.sequence, id);
                        }
                    }
                    Some(None) => match consumer.stopped() {
                        Some(Stopped::OffsetsReused { .. } | Stopped::InvalidOffset { .. })
                            if !run.is_protected(scan.epoch) =>
                        {
                            break;
                        }
                        reason => {
                            return Err(format!("the consumer has stopped: {reason:?}").into());
                        }
                    },
                }
                scan.start = Start::After(consumer.position());
                scan.next = next_offset(&consumer).expect("the consumer starts at a position");
                scan.missed =
                    missed_before + consumer.stats().iter().map(|it| it.lagged).sum::<u64>();
                self.0.borrow_mut().insert(host.to_owned(), scan.clone());
            }
            drop(consumer);
            run.pause().await;
        }
    }

    /// Requires the position of each host to pass the first `end` messages.
    pub(super) async fn check(
        &self,
        run: &SystemRun,
        control: &Control,
        feed: &Feed<MessageId>,
        end: u64,
    ) -> AppResult {
        for host in run.replicas(control) {
            let scan = || self.0.borrow().get(&host).cloned();
            let has_passed = || self.0.borrow().get(&host).is_some_and(|it| it.next >= end);
            let goal = format!("the filtered consumer of {host} passes {end} messages");
            run.eventually(control, &goal, has_passed, scan).await?;
            scan().iter().for_each(|scan| scan.check(run, feed));
        }
        Ok(())
    }
}
