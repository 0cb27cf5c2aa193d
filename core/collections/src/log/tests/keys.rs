//! Tests of the messages that wait for their keys.

use super::*;

#[test]
fn waiting_messages_are_not_pending() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    let max_pending = Some(2);
    log.configure(ConsumerSettings {
        max_pending,
        ..ConsumerSettings::default()
    });
    log.append(&("a".repeat(5_000) + "b"));
    assert_eq!(log.offsets(worker, 1), [(0, 1)]);
    assert_eq!(log.offsets(worker, 1), [(5_000, 1)]);
    let status = log.status();
    assert_eq!(
        (status.pending, status.waiting, status.lag),
        (2, 4_999, 5_001)
    );
}

#[test]
fn discarding_a_key_includes_its_backlog_but_no_later_message() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    let max_pending = Some(1);
    log.configure(ConsumerSettings {
        max_pending,
        ..ConsumerSettings::default()
    });
    log.append("aabaa");
    log.control(LogControl::DiscardWaiting(MessageKey::new(b"a")))
        .unwrap();
    log.append("a.");
    for offset in [0, 2, 5, 6] {
        let batch = log.recv(worker, 9);
        assert_eq!(
            Vec::from_iter(batch.iter().map(|it| it.claimed.offset)),
            [offset]
        );
        log.ack(batch[0]);
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn the_key_that_reaches_the_limit_of_waiting_messages_is_reported() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    log.append("bba");
    log.recv(worker, 2);
    log.append(&"a".repeat(999_998));
    assert_eq!(log.state.blocking_consumer_group(), None);
    log.append("aac");
    let key = MessageKey::new(b"a");
    assert_eq!(log.state.blocking_consumer_group(), Some(GROUP.into()));
    assert_eq!(log.state.blocking_key(GROUP), Ok(Some(key.clone())));
    assert_eq!(log.offsets(worker, 1), []);
    assert_eq!(log.control(LogControl::DiscardWaiting(key)), Ok(999_999));
    assert_eq!(log.offsets(worker, 1), [(1_000_003, 1)]);
}

#[test]
fn the_keys_of_a_backlog_are_read_from_its_messages() {
    let mut log = TestLog::new(None);
    let max_pending = Some(2);
    log.configure(ConsumerSettings {
        max_pending,
        ..ConsumerSettings::default()
    });
    let worker = log.join(0);
    log.append("abccd.");
    let mut batches = Vec::new();
    while log.status().lag > 0 {
        assert!(log.status().pending <= 2);
        let batch = log.recv(worker, 9);
        if !batch.is_empty() {
            batches.push(Vec::from_iter(batch.iter().map(|it| it.claimed.offset)));
        }
        batch.into_iter().for_each(|it| log.ack(it));
    }
    assert_eq!(batches, [[0, 1], [2, 4], [3, 5]]);
}
