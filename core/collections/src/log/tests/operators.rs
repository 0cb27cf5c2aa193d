//! Tests of the commands that move a consumer group and reject a pending message.

use super::*;

impl TestLog {
    /// Acknowledges all messages that can be delivered, and returns their offsets.
    fn drain(&mut self, worker: TestWorker) -> Vec<u64> {
        let mut offsets = Vec::new();
        while let [delivery] = self.recv(worker, 1)[..] {
            offsets.push(delivery.claimed.offset);
            self.ack(delivery);
        }
        offsets
    }
}

fn a_move_waits_for_the_deliveries_in_flight(mut log: TestLog) {
    let busy = log.join(0);
    let idle = log.join(1);
    log.append("aab.");
    let held = log.recv(busy, 2);
    log.control(LogControl::Move(1)).unwrap();
    log.ack(held[1]);
    assert_eq!(log.offsets(idle, 1), [], "the key is still in use");
    log.retry(held[0]);
    assert_eq!(log.drain(idle), [1, 2, 3]);
    assert_eq!(log.status().lag, 0);
}

fn an_acknowledgement_from_before_a_move_completes_nothing(mut log: TestLog) {
    let slow = log.join(0);
    let other = log.join(1);
    log.append(".");
    let late = log.recv(slow, 1)[0];
    log.control(LogControl::Move(0)).unwrap();
    log.run(31 * SECOND);
    let current = log.recv(other, 1)[0];
    assert_eq!(current.attempt, 1);
    log.ack(late);
    assert_eq!(log.status().lag, 1, "the message is processed again");
}

#[test]
fn dead_letters_survive_a_move_and_can_be_requeued_on_both_sides_of_it() {
    for keys in ["....", "aaaa"] {
        let mut log = TestLog::new(None);
        let worker = log.join(0);
        log.append(keys);
        for _ in 0..3 {
            let claimed = log.recv(worker, 1)[0].claimed;
            log.control(LogControl::Reject(claimed, to_reason("")))
                .unwrap();
        }
        log.control(LogControl::Move(1)).unwrap();
        assert_eq!(log.control(LogControl::RequeueDeadLetters(0..2)), Ok(2));
        assert_eq!(log.drain(worker), [0, 1, 3]);
        assert_eq!((log.status().lag, log.status().dead_letters), (0, 1));
    }
}

#[test]
fn a_move_retains_the_messages_from_its_offset_and_stays_within_the_log() {
    let mut log = TestLog::new(None);
    log.effects
        .set_retention(Retention::default().max_messages(1));
    log.append("ab....");
    log.control(LogControl::Move(2)).unwrap();
    let refusal = LogRefusal::OffsetOutOfRange { first: 2, end: 6 };
    for offset in [1, 7] {
        assert_eq!(log.control(LogControl::Move(offset)), Err(refusal));
    }
    let worker = log.join(0);
    assert_eq!(log.drain(worker), [2, 3, 4, 5]);
}

fn a_rejection_frees_the_key_once_the_delivery_has_ended(mut log: TestLog) {
    let busy = log.join(0);
    let idle = log.join(1);
    log.append("aaa");
    let held = log.recv(busy, 1)[0];
    let waiting = log.control(LogControl::RejectPending(1));
    assert_eq!(waiting, Err(LogRefusal::NotPending));
    log.control(LogControl::RejectPending(0)).unwrap();
    assert_eq!(log.offsets(idle, 1), [], "the key is still in use");
    log.retry(held);
    let next = log.recv(idle, 1)[0];
    log.retry(next);
    log.control(LogControl::RejectPending(1)).unwrap();
    assert_eq!(log.drain(idle), [2]);
    assert_eq!(log.status().dead_letters, 2);
}

const RULES: [MutantTest<TestLog>; 3] = [
    (
        Mutant::MoveSkipsDrain,
        a_move_waits_for_the_deliveries_in_flight,
        "the key is still in use",
    ),
    (
        Mutant::AckSurvivesMove,
        an_acknowledgement_from_before_a_move_completes_nothing,
        "the message is processed again",
    ),
    (
        Mutant::RejectionReleasesKey,
        a_rejection_frees_the_key_once_the_delivery_has_ended,
        "the key is still in use",
    ),
];

#[test]
fn the_rules_for_operators_hold() {
    for (_, test, _) in RULES {
        test(TestLog::new(None));
    }
}

#[test]
fn deliberate_bugs_are_detected() {
    assert_noticed(&RULES, |mutant| TestLog::new(Some(mutant)));
}
