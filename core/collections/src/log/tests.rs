//! Tests of the log's state together with the workers of several nodes, with a deliberate bug for
//! each rule.

mod deduplication;
mod keys;
mod list_limits;
mod operators;
mod retries;
mod shutdowns;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::{Mutant, MutantTest, assert_noticed, wire};
use smalti_consensus::application::{ApplyContext, Effects};
use smalti_consensus::entries::{COMMAND_LEN_MAX, Retention};
use smalti_consensus::ids::{Index, Term};

use super::*;
use crate::sessions::{Moment, SessionExpiry};

const GROUP: &str = "workers";
const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(10);

/// A consumer, and the node that runs it.
type TestWorker = (usize, ConsumerId);

/// A log with a consumer group and three nodes, whose commands commit immediately.
struct TestLog {
    state: LogState,
    effects: Effects,
    nodes: Vec<WorkerClient<()>>,
    expiry: SessionExpiry,
    now: Instant,
    events: Vec<Bytes>,
}

fn context(effects: &Effects) -> ApplyContext<'_> {
    effects.context(Index(1), Term(1))
}

/// Returns `message` as its receiver decodes it, which checks the lengths of its lists.
fn transcoded<T: serde::Serialize + serde::de::DeserializeOwned>(message: &T) -> T {
    wire::decode(&wire::encode(message).unwrap()).unwrap()
}

impl TestLog {
    fn new(mutant: Option<Mutant>) -> Self {
        Mutant::enable_on_thread(mutant);
        let node = |it| WorkerClient::new(PeerId::from_bytes([it; 32]), u64::from(it) << 32);
        let mut log = Self {
            nodes: (0..3).map(node).collect(),
            expiry: SessionExpiry::default(),
            state: LogState::default(),
            effects: Effects::default(),
            now: Instant::ZERO,
            events: Vec::new(),
        };
        log.configure(ConsumerSettings::default());
        log
    }

    fn configure(&mut self, settings: ConsumerSettings) {
        self.control(LogControl::Join(None, settings)).unwrap();
    }

    fn set_max_deliveries(&mut self, deliveries: u32) {
        self.configure(ConsumerSettings {
            max_deliveries: Some(deliveries),
            ..ConsumerSettings::default()
        });
    }

    fn control(&mut self, control: LogControl) -> Result<u64, LogRefusal> {
        self.state
            .control(GROUP.to_owned(), control, context(&self.effects))
    }

    /// Appends one message for each character, which is its key. A dot is a message without a key.
    fn append(&mut self, keys: &str) {
        for key in keys.bytes() {
            let key = [key];
            let prefix = (key != *b".").then(|| key_prefix(&key));
            let event = Vec::from_iter(prefix.into_iter().flatten().chain([0]));
            let context = context(&self.effects);
            self.state.append(None, &event, context).unwrap();
            self.events.push(event.into());
        }
    }

    fn moment(&self) -> Moment {
        let wall = WallTime::from_micros(self.now.as_nanos() / 1_000);
        Moment {
            monotonic: self.now,
            wall,
        }
    }

    /// Applies the next command of `node`, and returns its reply.
    fn apply_next(&mut self, node: usize) -> Option<WorkerReply> {
        let now = self.moment();
        let end = self.events.len() as u64;
        for ((group, queue), batch) in self.nodes[node].watched() {
            let claimant = self.nodes[node].claimant();
            let available = |log: &Self| log.state.available(&group, queue, claimant, end);
            while self.state.is_starved(&group, available(self), batch)
                && let Some(chore) = self.state.admission(&group)
            {
                self.do_chore(chore);
            }
            let available = available(self);
            self.nodes[node].observe((group, queue), available);
        }
        let command = transcoded(&self.nodes[node].poll_command(now)?);
        let reply = self.state.work(command, context(&self.effects));
        Some(transcoded(&reply))
    }

    fn settle(&mut self) {
        for node in 0..self.nodes.len() {
            while let Some(reply) = self.apply_next(node) {
                self.nodes[node].completed(self.now, Ok(reply));
            }
        }
        self.state.observe(self.now, true, &mut self.expiry);
        let expired = WorkerCommand::expire(self.expiry.take_expired(self.now, true));
        self.state.work(expired, context(&self.effects));
    }

    fn run(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / STEP.as_millis() {
            self.now += STEP;
            self.effects.advance(STEP);
            while let Some(id) = self.effects.pop_due_timer() {
                self.state.on_timer(id, context(&self.effects));
            }
            self.settle();
        }
    }

    fn join(&mut self, node: usize) -> TestWorker {
        (node, self.nodes[node].add(GROUP.into(), Queue::Messages))
    }

    /// Returns up to `limit` messages. The worker continues to wait if there are none.
    fn recv(&mut self, (node, id): TestWorker, limit: u32) -> Vec<Granted> {
        self.nodes[node].request(id, limit);
        self.settle();
        let granted = self.nodes[node].granted(self.now, id).unwrap();
        if !granted.is_empty() {
            self.nodes[node].received(self.now, id, granted.len());
        }
        granted
    }

    /// Like [`recv`](Self::recv), and returns the offsets and the attempts.
    fn offsets(&mut self, worker: TestWorker, limit: u32) -> Vec<(u64, u32)> {
        let granted = self.recv(worker, limit);
        granted
            .iter()
            .map(|it| (it.claimed.offset, it.attempt))
            .collect()
    }

    fn ack(&mut self, granted: Granted) {
        self.control(LogControl::Acknowledge(vec![granted.claimed]))
            .unwrap();
    }

    fn retry(&mut self, granted: Granted) {
        self.control(LogControl::Retry(granted.claimed, None))
            .unwrap();
    }

    /// Replaces a node with one that has a new id.
    fn crash(&mut self, node: usize) {
        let random = self.now.as_nanos() + (7 << 40);
        let mut id = [9; 32];
        id[..8].copy_from_slice(&random.to_le_bytes());
        self.nodes[node] = WorkerClient::new(PeerId::from_bytes(id), random);
    }

    fn status(&self) -> ConsumerStatus {
        self.state.status(GROUP, self.events.len() as u64).unwrap()
    }

    fn do_chore(&mut self, chore: LogChore) {
        let event = |offset: u64| self.events[offset as usize].clone();
        let control = match chore {
            LogChore::Admit(offsets, _) => LogControl::Admit(
                offsets.start,
                offsets
                    .map(|it| split_key(&event(it)).0.map(MessageKey::new))
                    .collect(),
            ),
            LogChore::Store(offsets) => {
                let timestamp = WallTime::default();
                let copy = |offset| {
                    (
                        offset,
                        StoredMessage {
                            event: event(offset),
                            timestamp,
                        },
                    )
                };
                LogControl::Store(offsets.into_iter().map(copy).collect())
            }
        };
        self.control(control).unwrap();
    }
}

fn a_cancelled_request_returns_its_messages(mut log: TestLog) {
    let cancelled = log.join(0);
    let other = log.join(1);
    log.append("..");
    log.nodes[0].request(cancelled.1, 2);
    log.settle();
    log.nodes[0].cancel(log.now, cancelled.1);
    log.run(SECOND / 2);
    let returned = log.offsets(other, 2);
    assert_eq!(returned.len(), 2, "cancelled messages return");
    assert_eq!(
        returned,
        [(0, 1), (1, 1)],
        "an unreceived delivery is no attempt"
    );
}

#[test]
fn the_messages_of_an_unanswered_command_return_without_an_attempt() {
    let mut log = TestLog::new(None);
    let unlucky = log.join(0);
    let other = log.join(1);
    log.append(".");
    log.nodes[0].request(unlucky.1, 1);
    log.apply_next(0).unwrap();
    log.nodes[0].completed(log.now, Err(None));
    assert_eq!(log.nodes[0].granted(log.now, unlucky.1), Ok(Vec::new()));
    log.nodes[0].stop(log.now, unlucky.1);
    log.run(SECOND / 5);
    assert_eq!(log.offsets(other, 1), [(0, 1)]);
}

#[test]
fn a_dropped_consumer_returns_its_deliveries_and_counts_them() {
    let mut log = TestLog::new(None);
    let dropped = log.join(0);
    let other = log.join(1);
    log.append(".");
    log.recv(dropped, 1);
    log.nodes[0].remove(log.now, dropped.1);
    log.run(SECOND / 4);
    assert_eq!(log.offsets(other, 1), []);
    log.run(SECOND / 2);
    assert_eq!(log.offsets(other, 1), [(0, 2)]);
    assert!(log.nodes[0].is_finished());
}

/// A node with four workers crashes whenever it holds message 2.
fn only_the_message_that_crashes_workers_dies(mut log: TestLog) {
    log.set_max_deliveries(3);
    log.join(1);
    log.append("....");
    for _ in 0..3 {
        let workers = [(); 4].map(|()| log.join(0));
        loop {
            let held = Vec::from_iter(workers.iter().flat_map(|it| log.recv(*it, 1)));
            assert!(!held.is_empty(), "the session has not expired");
            if held.iter().any(|it| it.claimed.offset == 2) {
                break;
            }
            held.into_iter().for_each(|it| log.ack(it));
        }
        log.crash(0);
        log.run(13 * SECOND);
    }
    let letters = log.state.dead_letters(GROUP).unwrap();
    assert_eq!(
        Vec::from_iter(letters.iter().map(|it| (it.offset, it.attempts))),
        [(2, 3)],
        "only the poison message dies"
    );
}

#[test]
fn a_session_outlives_its_ttl_while_its_node_runs() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    let other = log.join(1);
    log.append(".");
    let delivery = log.recv(worker, 1)[0];
    log.run(29 * SECOND);
    let mut held = HeldDelivery::new(delivery);
    assert!(log.nodes[0].valid_until(log.moment(), &mut held).is_some());
    assert_eq!(log.offsets(other, 1), []);
    log.ack(delivery);
    log.run(4 * SECOND);
    assert!(log.state.sessions.is_empty(), "an idle node has no session");
}

fn a_retry_precedes_new_messages(mut log: TestLog) {
    let worker = log.join(0);
    log.append("aab.");
    let first = log.recv(worker, 2);
    log.ack(first[0]);
    log.retry(first[1]);
    log.run(SECOND);
    assert_eq!(log.offsets(worker, 1), [(2, 2)], "the retry comes first");
}

fn only_many_losses_make_the_redelivery_serial(mut log: TestLog) {
    log.append("....");
    for expected in [4, 4, 4, 4, 4, 1] {
        let worker = log.join(0);
        let received = log.recv(worker, 4).len();
        assert_eq!(received, expected, "early crashes are tolerated");
        log.crash(0);
        log.run(13 * SECOND);
    }
}

fn an_unreadable_message_returns_without_an_attempt(mut log: TestLog) {
    let hanging = log.join(0);
    let other = log.join(1);
    log.append(".");
    log.nodes[0].request(hanging.1, 1);
    log.run(40 * SECOND);
    assert_eq!(
        log.offsets(other, 1),
        [(0, 1)],
        "an unread message is no attempt"
    );
}

/// No node reaches a quorum for 11 s, so the session survives although its node cannot know that.
fn a_lapsed_delivery_returns_once_it_is_dropped(mut log: TestLog) {
    let worker = log.join(0);
    let other = log.join(1);
    log.append(".");
    let mut held = HeldDelivery::new(log.recv(worker, 1)[0]);
    log.now += 11 * SECOND;
    assert_eq!(log.nodes[0].valid_until(log.moment(), &mut held), None);
    log.run(SECOND);
    assert_eq!(log.nodes[0].valid_until(log.moment(), &mut held), None);
    if let Some(control) = log.nodes[0].dropped(&held) {
        log.control(control).unwrap();
    }
    assert_eq!(
        log.offsets(other, 1),
        [(0, 2)],
        "the lapsed delivery returns"
    );
}

fn a_paused_worker_receives_nothing(mut log: TestLog) {
    let (_, worker) = log.join(0);
    log.append(".");
    log.nodes[0].request(worker, 1);
    log.settle();
    assert_eq!(log.nodes[0].granted(log.now, worker).unwrap().len(), 1);
    assert_eq!(
        log.nodes[0].granted(log.now + 13 * SECOND, worker),
        Ok(Vec::new()),
        "a paused worker receives nothing"
    );
}

#[test]
fn a_lowered_timeout_does_not_shorten_an_extended_delivery() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    let other = log.join(1);
    log.append(".");
    let granted = log.recv(worker, 1)[0];
    let mut held = HeldDelivery::new(granted);
    let ack_timeout = Some(SECOND);
    log.configure(ConsumerSettings {
        ack_timeout,
        ..ConsumerSettings::default()
    });
    let timeout = log.control(LogControl::Extend(granted.claimed)).unwrap();
    held.extended(log.now, Duration::from_micros(timeout));
    log.run(20 * SECOND);
    assert!(log.nodes[0].valid_until(log.moment(), &mut held).is_some());
    assert_eq!(log.offsets(other, 1), []);
}

fn the_copy_of_the_largest_message_fits_into_a_command(mut log: TestLog) {
    let is_accepted = |len: &usize| {
        let appended = log
            .state
            .append(None, &vec![0; *len], context(&log.effects));
        appended.is_ok()
    };
    let mut lengths = [0, 16, 1_023, 1_024]
        .map(|less| COMMAND_LEN_MAX - less)
        .into_iter();
    let event = Bytes::from(vec![0; lengths.find(is_accepted).unwrap()]);
    let timestamp = WallTime::from_micros(u64::MAX);
    let copy = LogControl::Store(vec![(u64::MAX, StoredMessage { event, timestamp })]);
    let command = wire::encode(&("n".repeat(NAME_LEN_MAX), copy)).unwrap();
    assert!(
        command.len() < COMMAND_LEN_MAX,
        "the copy fits into a command"
    );
}

#[test]
fn a_node_holds_one_suspect_message_of_all_consumer_groups() {
    let mut log = TestLog::new(None);
    let settings = ConsumerSettings {
        max_deliveries: Some(4),
        ..ConsumerSettings::default()
    };
    log.configure(settings);
    log.state
        .control(
            "others".to_owned(),
            LogControl::Join(None, settings),
            context(&log.effects),
        )
        .unwrap();
    log.join(1);
    log.append(".");
    for expected in [2, 2, 1] {
        let workers = [
            log.join(0),
            (0, log.nodes[0].add("others".into(), Queue::Messages)),
        ];
        assert_eq!(workers.map(|it| log.recv(it, 1)).concat().len(), expected);
        log.crash(0);
        log.run(13 * SECOND);
    }
}

fn a_retry_blocks_only_its_own_key(mut log: TestLog) {
    let worker = log.join(0);
    log.append("ab.ab");
    let first = log.recv(worker, 9);
    assert_eq!(
        Vec::from_iter(first.iter().map(|it| it.claimed.offset)),
        [0, 1, 2],
        "one message per key is in flight"
    );
    log.retry(first[0]);
    log.ack(first[1]);
    assert_eq!(log.offsets(worker, 9), [(4, 1)]);
    log.run(SECOND);
    let again = log.recv(worker, 9);
    assert_eq!((again.len(), again[0].claimed.offset), (1, 0));
    log.ack(again[0]);
    assert_eq!(log.offsets(worker, 9), [(3, 1)]);
}

fn a_late_acknowledgement_does_not_free_the_key(mut log: TestLog) {
    let slow = log.join(0);
    let second = log.join(1);
    let third = log.join(2);
    log.append("aa");
    let late = log.recv(slow, 1)[0];
    log.run(31 * SECOND);
    let current = log.recv(second, 1)[0];
    log.ack(late);
    assert_eq!(log.offsets(third, 1), [], "the key stays blocked");
    log.retry(current);
    assert_eq!(log.offsets(third, 1), [(1, 1)]);
}

fn a_dead_letter_survives_without_later_messages(mut log: TestLog) {
    log.effects
        .set_retention(Retention::default().max_messages(1));
    let max_deliveries = Some(1);
    log.configure(ConsumerSettings {
        max_deliveries,
        ..ConsumerSettings::default()
    });
    let worker = log.join(0);
    log.append("aa.");
    let first = log.recv(worker, 1)[0];
    log.retry(first);
    assert_eq!(
        context(&log.effects).first_retained(0),
        0,
        "an uncopied dead letter is retained"
    );
    log.recv(worker, 2).into_iter().for_each(|it| log.ack(it));
    assert_eq!(context(&log.effects).first_retained(0), 0);
    let (_, chore) = log.state.uncopied().unwrap();
    log.do_chore(chore);
    assert_eq!(
        context(&log.effects).first_retained(0),
        2,
        "a copied dead letter retains nothing"
    );

    assert_eq!(
        log.control(LogControl::RequeueDeadLetters(0..u64::MAX)),
        Ok(1)
    );
    let again = log.recv(worker, 1)[0];
    assert_eq!((again.claimed.offset, again.attempt), (0, 1));
    assert_eq!(log.state.copy(0).unwrap().event, log.events[0]);
    log.ack(again);
    assert_eq!(log.state.copy(0), None);
}

const RULES: [MutantTest<TestLog>; 15] = [
    (
        Mutant::LapsedDeliveryKept,
        a_lapsed_delivery_returns_once_it_is_dropped,
        "the lapsed delivery returns",
    ),
    (
        Mutant::UnreadableMessageKept,
        an_unreadable_message_returns_without_an_attempt,
        "an unread message is no attempt",
    ),
    (
        Mutant::PausedWorkerReceives,
        a_paused_worker_receives_nothing,
        "a paused worker receives nothing",
    ),
    (
        Mutant::UncopyableMessageAccepted,
        the_copy_of_the_largest_message_fits_into_a_command,
        "the copy fits into a command",
    ),
    (
        Mutant::RetryFollowsBacklog,
        a_retry_precedes_new_messages,
        "the retry comes first",
    ),
    (
        Mutant::FirstLossIsSuspect,
        only_many_losses_make_the_redelivery_serial,
        "early crashes are tolerated",
    ),
    (
        Mutant::CancelledDeliveryKept,
        a_cancelled_request_returns_its_messages,
        "cancelled messages return",
    ),
    (
        Mutant::UnreceivedDeliveryCounted,
        a_cancelled_request_returns_its_messages,
        "an unreceived delivery is no attempt",
    ),
    (
        Mutant::ShutdownCountsNoAttempt,
        shutdowns::a_shutdown_counts_only_the_received_deliveries,
        "a received delivery is an attempt",
    ),
    (
        Mutant::DeliveryOutlivesSession,
        only_the_message_that_crashes_workers_dies,
        "the session has not expired",
    ),
    (
        Mutant::SuspectsDeliveredTogether,
        only_the_message_that_crashes_workers_dies,
        "only the poison message dies",
    ),
    (
        Mutant::KeyOrderIgnored,
        a_retry_blocks_only_its_own_key,
        "one message per key is in flight",
    ),
    (
        Mutant::LateAckReleasesKey,
        a_late_acknowledgement_does_not_free_the_key,
        "the key stays blocked",
    ),
    (
        Mutant::DeadLetterHoldsLog,
        a_dead_letter_survives_without_later_messages,
        "a copied dead letter retains nothing",
    ),
    (
        Mutant::DeadLetterNotHeld,
        a_dead_letter_survives_without_later_messages,
        "an uncopied dead letter is retained",
    ),
];

#[test]
fn all_rules_hold() {
    for (_, test, _) in RULES {
        test(TestLog::new(None));
    }
}

#[test]
fn deliberate_bugs_are_detected() {
    assert_noticed(&RULES, |mutant| TestLog::new(Some(mutant)));
}
