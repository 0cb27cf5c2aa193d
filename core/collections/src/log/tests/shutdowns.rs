//! The deliveries of a node that shuts down.

use super::*;

pub(super) fn a_shutdown_counts_only_the_received_deliveries(mut log: TestLog) {
    let [dropped, held, unreceived, claiming] = [(); 4].map(|()| log.join(0));
    let other = log.join(1);
    log.append("....");
    log.recv(dropped, 1);
    let mut delivery = HeldDelivery::new(log.recv(held, 1)[0]);
    log.nodes[0].request(unreceived.1, 1);
    log.settle();
    log.nodes[0].request(claiming.1, 1);
    let reply = log.apply_next(0).unwrap();
    log.nodes[0].drain(log.now, ());
    log.nodes[0].remove(log.now, dropped.1);
    log.nodes[0].close(log.now, ());
    // The application reacts to the shutdown before the last command is sent.
    assert_eq!(log.nodes[0].valid_until(log.moment(), &mut delivery), None);
    assert_eq!(log.nodes[0].dropped(&delivery), None);
    log.nodes[0].request(unreceived.1, 1);
    log.nodes[0].completed(log.now, Ok(reply));
    log.settle();
    assert!(log.nodes[0].is_finished());
    assert_eq!(
        log.offsets(other, 4),
        [(2, 1), (3, 1)],
        "a received delivery is an attempt"
    );
    log.run(SECOND / 2);
    assert_eq!(log.offsets(other, 4), [(0, 2), (1, 2)]);
}

#[test]
fn a_claim_whose_reply_is_lost_during_a_shutdown_is_no_attempt() {
    let mut log = TestLog::new(None);
    let worker = log.join(0);
    let other = log.join(1);
    log.append(".");
    log.nodes[0].request(worker.1, 1);
    log.apply_next(0).unwrap();
    log.nodes[0].close(log.now, ());
    log.nodes[0].completed(log.now, Err(None));
    log.run(SECOND / 5);
    assert_eq!(log.offsets(other, 1), [(0, 1)]);
}

#[test]
fn the_session_closes_only_after_all_releases() {
    let mut log = TestLog::new(None);
    log.configure(ConsumerSettings {
        max_pending: Some(u32::MAX),
        ..ConsumerSettings::default()
    });
    log.append(&".".repeat(3 * BATCH_MAX + 1));
    let worker = log.join(0);
    log.recv(worker, 1);
    for _ in 0..3 {
        let (_, unreceived) = log.join(0);
        log.nodes[0].request(unreceived, BATCH_MAX as u32);
        log.settle();
    }
    log.nodes[0].close(log.now, ());
    log.settle();
    assert!(log.nodes[0].is_finished());
    log.run(SECOND / 2);
    let other = log.join(1);
    assert_eq!(log.offsets(other, 2), [(0, 2), (1, 1)]);
}

/// Returns the number of dead letters after 30 nodes have shut down while they held one message.
fn dead_letters_after_restarts(mut log: TestLog) -> u64 {
    log.append(".");
    for _ in 0..30 {
        let worker = log.join(0);
        log.recv(worker, 1);
        log.nodes[0].close(log.now, ());
        log.run(31 * SECOND);
        log.crash(0);
    }
    log.status().dead_letters
}

#[test]
fn shutdowns_make_a_dead_letter_only_with_a_limit() {
    assert_eq!(dead_letters_after_restarts(TestLog::new(None)), 0);
    let mut log = TestLog::new(None);
    log.set_max_deliveries(30);
    assert_eq!(dead_letters_after_restarts(log), 1);
}
