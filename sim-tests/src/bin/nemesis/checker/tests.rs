use super::*;

const BOUND: Duration = Duration::from_secs(10);

/// Returns a valid history of two clients that write and read. Events are one second apart.
fn valid_history() -> Vec<(u32, Event)> {
    vec![
        (1, Event::Write(10)),
        (2, Event::Write(20)),
        (1, Event::Acknowledged(10)),
        (2, Event::BeginsRead(1)),
        (2, Event::Read(1, vec![(10, 10), (20, 20)])),
        (2, Event::Acknowledged(20)),
        (0, Event::Healed),
        (1, Event::Write(11)),
        (2, Event::Write(21)),
        (1, Event::Acknowledged(11)),
        (2, Event::Acknowledged(21)),
        (0, Event::Stop),
        (1, Event::BeginsRead(2)),
        (2, Event::BeginsRead(3)),
        (1, Event::Read(2, vec![(10, 11), (20, 21)])),
        (2, Event::Read(3, vec![(10, 11), (20, 21)])),
    ]
}

fn check_events(events: Vec<(u32, Event)>) -> CheckReport {
    check_events_within(BOUND, events)
}

fn check_events_within(bound: Duration, events: Vec<(u32, Event)>) -> CheckReport {
    let entries = events.into_iter().zip(0..);
    let history: Vec<Entry> = entries
        .map(|((client, event), second)| Entry {
            at: Duration::from_secs(second),
            client,
            event,
        })
        .collect();
    check(&history, bound)
}

/// Applies `change` to the valid history, and asserts that the checker reports exactly one
/// violation, which contains `expected`.
#[track_caller]
fn assert_violation(expected: &str, change: impl FnOnce(&mut Vec<(u32, Event)>)) -> CheckReport {
    let mut events = valid_history();
    change(&mut events);
    let report = check_events(events);
    let violations = &report.violations;
    assert!(
        violations.len() == 1 && violations[0].contains(expected),
        "{violations:?}"
    );
    report
}

#[test]
fn valid_history_passes_and_is_counted() {
    let report = check_events(valid_history());
    assert_eq!(report.violations, [""; 0]);
    assert_eq!((report.operations, report.acknowledged), (7, 4));
    assert_eq!(report.longest_pause, Duration::from_secs(4));
}

#[test]
fn acknowledged_value_missing_from_a_final_read_is_lost() {
    let report = assert_violation(
        "client 2 is missing acknowledged writes: 1 values (11)",
        |events| {
            events[15].1 = Event::Read(3, vec![(10, 10), (20, 21)]);
        },
    );
    assert_eq!(report.lost, BTreeSet::from([11]));
}

#[test]
fn unwritten_value_is_detected() {
    assert_violation("never written: 1 values (99)", |events| {
        events[4].1 = Event::Read(1, vec![(10, 10), (20, 20), (99, 99)]);
        // The later read returns 99 too. Otherwise, the disappearance of 99 would be a second
        // violation.
        events[14].1 = Event::Read(2, vec![(10, 11), (20, 21), (99, 99)]);
        events[15].1 = Event::Read(3, vec![(10, 11), (20, 21), (99, 99)]);
    });
}

#[test]
fn strong_read_that_misses_an_acknowledged_write_is_stale() {
    let report = assert_violation(
        "missed by a strong read although previously visible: 1",
        |it| {
            it[4].1 = Event::Read(1, vec![(20, 20)]);
        },
    );
    assert_eq!(report.lost, BTreeSet::new());
}

#[test]
fn strong_read_that_misses_a_previously_read_value_is_stale() {
    assert_violation("missed by a strong read", |events| {
        // An earlier read has returned the value 20, whose write is not acknowledged yet. The read
        // that is inserted here must therefore return 20 too, but does not.
        let again = [
            (2, Event::BeginsRead(4)),
            (2, Event::Read(4, vec![(10, 10)])),
        ];
        events.splice(5..5, again);
    });
}

#[test]
fn rejected_write_that_took_effect_is_detected() {
    assert_violation("the write was rejected: 1 values (21)", |events| {
        events[10].1 = Event::Refused(21, "timed out".to_owned());
        // Add a successful write. Otherwise, the checker would also report that client 2 never
        // resumed writing.
        events.splice(
            11..11,
            [(2, Event::Write(22)), (2, Event::Acknowledged(22))],
        );
        events[16].1 = Event::Read(2, vec![(10, 11), (20, 22)]);
        events[17].1 = Event::Read(3, vec![(10, 11), (20, 22)]);
    });
}

#[test]
fn write_that_was_applied_twice_is_detected() {
    assert_violation("written twice: 1 values (10)", |events| {
        events[2].1 = Event::Repeated(10);
    });
}

#[test]
fn stuck_client_is_detected() {
    assert_violation("client 2 never resumed writing", |events| {
        events[10].1 = Event::Unknown(21, "timed out".to_owned());
    });
    assert_violation(
        "client 1 has writes without an outcome: 1 values (12)",
        |it| {
            it.insert(11, (1, Event::Write(12)));
        },
    );
    assert_violation("client 1 cannot read after all writes", |events| {
        events[14].1 = Event::Unread(2, "timed out".to_owned());
    });
}

#[test]
fn client_that_resumes_too_late_is_detected() {
    let report = check_events_within(Duration::from_secs(3), valid_history());
    assert_eq!(
        report.violations,
        ["client 2 resumed writing only 4.0 s after the faults"]
    );
}

#[test]
fn client_that_never_writes_is_detected() {
    let mut events = valid_history();
    events.insert(0, (3, Event::Started));
    let violations = check_events(events).violations;
    assert_eq!(violations.len(), 2, "{violations:?}");
    assert!(violations.iter().all(|text| text.starts_with("client 3 ")));
}

#[test]
fn exited_client_need_not_resume() {
    let mut events = valid_history();
    events.truncate(9);
    events.splice(
        9..9,
        [
            (2, Event::Ended),
            (1, Event::Acknowledged(11)),
            (0, Event::Stop),
            (1, Event::BeginsRead(2)),
            (1, Event::Read(2, vec![(10, 11), (20, 21)])),
        ],
    );
    assert_eq!(check_events(events).violations, [""; 0]);
}

#[test]
fn run_without_clients_fails() {
    let report = check_events(vec![(0, Event::Healed), (0, Event::Stop)]);
    assert_eq!(report.violations, ["no client is running at the end"]);
}
