//! Tests of the rules for retries. Node 0 wins every claim, like the workers of a leader.

use super::*;

impl TestLog {
    /// Waits for one message, and returns it with the time that this has taken.
    fn wait_for_message(&mut self, worker: TestWorker) -> (Granted, Duration) {
        let start = self.now;
        loop {
            if let [delivery] = self.recv(worker, 1)[..] {
                return (delivery, self.now - start);
            }
            assert!(self.now - start < 100 * SECOND, "no message is ready");
            self.run(STEP);
        }
    }

    fn retry_immediately(&mut self, granted: Granted) {
        let retry = LogControl::Retry(granted.claimed, Some(Duration::ZERO));
        self.control(retry).unwrap();
    }
}

fn the_backoff_of_a_single_node_doubles_up_to_a_minute(mut log: TestLog) {
    let worker = log.join(0);
    log.append(".");
    for seconds in [0, 1, 2, 4, 8, 16, 32, 60, 60] {
        let (delivery, waited) = log.wait_for_message(worker);
        let expected = seconds * SECOND * 3 / 4..=seconds * SECOND + 2 * STEP;
        assert!(expected.contains(&waited), "retries back off: {waited:?}");
        log.retry(delivery);
    }
}

#[test]
fn the_retries_after_an_outage_are_spread() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    let other = log.join(1);
    log.append(&".".repeat(100));
    for delivery in log.recv(worker, 100) {
        log.retry(delivery);
    }
    log.run(44 * STEP);
    assert!((25..75).contains(&log.recv(other, 100).len()));
}

fn a_sick_node_that_restarts_causes_no_dead_letter(mut log: TestLog) {
    log.append(".");
    for attempt in 1..=30 {
        let sick = log.join(0);
        for delivery in log.recv(sick, 1) {
            log.retry_immediately(delivery);
        }
        let status = log.status();
        assert_eq!(status.dead_letters, 0, "a failure makes no dead letter");
        assert_eq!(status.highest_attempt, attempt);
        assert_eq!(status.highest_attempt_offset, Some(0));
        log.run(STEP);
        log.crash(0);
    }
}

#[test]
fn ten_lost_deliveries_make_a_dead_letter() {
    let mut log = TestLog::new(None);
    log.append(".");
    for _ in 0..10 {
        let worker = log.join(0);
        let (failed, _) = log.wait_for_message(worker);
        log.retry_immediately(failed);
        log.wait_for_message(worker);
        assert_eq!(log.status().dead_letters, 0);
        log.crash(0);
        log.run(13 * SECOND);
    }
    let status = log.status();
    assert_eq!((status.dead_letters, status.highest_attempt), (1, 0));
}

fn a_healthy_node_has_a_head_start_on_two_sick_ones(mut log: TestLog) {
    let workers = [0, 1, 2].map(|node| log.join(node));
    let failures: [fn(&mut TestLog, Granted); 3] =
        [TestLog::retry, TestLog::retry_immediately, |_, _| {}];
    for fail in failures {
        log.append(".");
        for (node, id) in workers {
            log.nodes[node].request(id, 1);
        }
        let mut nodes = Vec::new();
        while nodes.len() < 3 {
            log.run(STEP);
            let received = workers.map(|worker| log.recv(worker, 1).pop());
            let Some(node) = received.iter().position(Option::is_some) else {
                continue;
            };
            nodes.push(node);
            match (node, received[node].unwrap()) {
                (2, delivery) => log.ack(delivery),
                (_, delivery) => fail(&mut log, delivery),
            }
        }
        assert_eq!(nodes, [0, 1, 2], "other nodes have a head start");
    }
}

#[test]
fn a_failed_node_waits_at_most_30_s_beyond_a_requested_delay() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    log.append(".");
    let first = log.recv(worker, 1)[0];
    log.control(LogControl::Retry(first.claimed, Some(50 * SECOND)))
        .unwrap();
    assert_eq!(log.wait_for_message(worker).1, 80 * SECOND);
}

/// The first three messages always fail, and take so long that one of them is always ready.
fn poison_messages_do_not_starve_the_others(mut log: TestLog) {
    let worker = log.join(0);
    let max_pending = Some(4);
    log.configure(ConsumerSettings {
        max_pending,
        ..ConsumerSettings::default()
    });
    log.append("abcdef.");
    let mut attempts = [0; 3];
    for _ in 0..49 {
        let (delivery, _) = log.wait_for_message(worker);
        log.run(SECOND);
        match attempts.get_mut(delivery.claimed.offset as usize) {
            Some(attempt) => {
                *attempt = delivery.attempt;
                log.retry_immediately(delivery);
            }
            None => log.ack(delivery),
        }
    }
    assert_eq!(log.status().lag, 3, "poison starves no message");
    assert_eq!(attempts, [15; 3], "the poison messages take turns");
}

fn a_message_that_has_failed_often_fills_a_batch_of_new_ones(mut log: TestLog) {
    let worker = log.join(0);
    log.append(".");
    for _ in 0..11 {
        let (delivery, _) = log.wait_for_message(worker);
        log.retry_immediately(delivery);
    }
    log.run(SECOND);
    log.append("...");
    let offsets = |batch: Vec<Granted>| Vec::from_iter(batch.iter().map(|it| it.claimed.offset));
    assert_eq!(offsets(log.recv(worker, 2)), [1, 2]);
    assert_eq!(offsets(log.recv(worker, 2)), [0, 3], "the batch is filled");
}

const RULES: [MutantTest<TestLog>; 6] = [
    (
        Mutant::RetryWithoutBackoff,
        the_backoff_of_a_single_node_doubles_up_to_a_minute,
        "retries back off",
    ),
    (
        Mutant::FailureCountsAsLoss,
        a_sick_node_that_restarts_causes_no_dead_letter,
        "a failure makes no dead letter",
    ),
    (
        Mutant::FailedNodeNotAvoided,
        a_healthy_node_has_a_head_start_on_two_sick_ones,
        "other nodes have a head start",
    ),
    (
        Mutant::PoisonPrecedesBacklog,
        poison_messages_do_not_starve_the_others,
        "poison starves no message",
    ),
    (
        Mutant::DeferredHidesKeys,
        poison_messages_do_not_starve_the_others,
        "poison starves no message",
    ),
    (
        Mutant::DeferredNeedsEmptyBatch,
        a_message_that_has_failed_often_fills_a_batch_of_new_ones,
        "the batch is filled",
    ),
];

#[test]
fn the_rules_for_retries_hold() {
    for (_, test, _) in RULES {
        test(TestLog::new(None));
    }
}

#[test]
fn deliberate_bugs_are_detected() {
    assert_noticed(&RULES, |mutant| TestLog::new(Some(mutant)));
}
