//! Tests of named producers and of message ids.

use super::*;

impl TestLog {
    fn append_once(&mut self, producer: &str, sequence: u64) -> Result<Appended, LogRefusal> {
        let producer = producer.to_owned();
        let id = Some(Deduplication::Sequence(ProducerSequence {
            producer,
            sequence,
        }));
        self.state.append(id, &[0], context(&self.effects))
    }

    fn append_with_id(&mut self, id: u64) -> Result<Appended, LogRefusal> {
        let id = Some(Deduplication::Id(IdHash::of(&id.to_le_bytes())));
        self.state.append(id, &[0], context(&self.effects))
    }
}

fn a_producer_expires_with_its_messages(mut log: TestLog) {
    log.control(LogControl::Delete).unwrap();
    log.effects
        .set_retention(Retention::default().max_messages(1));
    log.append_once("old", 0).unwrap();
    log.append_once("retained", 0).unwrap();
    assert_eq!(log.append_once("old", 0), Ok(Appended::Duplicate(Some(0))));
    log.effects.advance(3_600 * SECOND);
    // Any append triggers the expiry, even a rejected one.
    log.append_once("other", 1).unwrap_err();
    assert_eq!(
        log.append_once("retained", 0),
        Ok(Appended::Duplicate(Some(1))),
        "a producer with a retained message is remembered"
    );
    assert_eq!(log.append_once("old", 1), Err(LogRefusal::ProducerExpired));
    assert_eq!(Vec::from_iter(log.state.producers()), [("retained", 1)]);
}

fn an_id_is_remembered_for_the_window_after_its_first_append(mut log: TestLog) {
    assert_eq!(log.append_with_id(7), Ok(Appended::New(0)));
    log.effects.advance(119 * SECOND);
    let snapshot = wire::encode(&log.state).unwrap();
    log.state = wire::decode(&snapshot).unwrap();
    let duplicate = Ok(Appended::Duplicate(Some(0)));
    assert_eq!(log.append_with_id(7), duplicate, "the id is remembered");
    log.effects.advance(SECOND);
    assert_eq!(log.append_with_id(7), Ok(Appended::New(1)));
}

#[test]
fn an_id_that_is_used_again_survives_the_removal_of_its_earlier_record() {
    let mut log = TestLog::new(None);
    (0..200).for_each(|id| assert_eq!(log.append_with_id(id), Ok(Appended::New(id))));
    log.effects.advance(120 * SECOND);
    assert_eq!(log.append_with_id(199), Ok(Appended::New(200)));
    log.append(".....");
    assert_eq!(log.append_with_id(199), Ok(Appended::Duplicate(Some(200))));
}

#[test]
fn a_full_table_refuses_only_new_ids_until_the_oldest_expires() {
    let mut log = TestLog::new(None);
    log.append_with_id(0).unwrap();
    log.effects.advance(60 * SECOND);
    log.append_with_id(1).unwrap();
    log.state.ids.fill();
    assert_eq!(log.append_with_id(2), Err(LogRefusal::TooManyIds));
    assert_eq!(log.append_with_id(0), Ok(Appended::Duplicate(Some(0))));
    log.append(".");
    log.effects.advance(60 * SECOND);
    assert_eq!(log.append_with_id(2), Ok(Appended::New(3)));
    assert_eq!(log.append_with_id(3), Err(LogRefusal::TooManyIds));
}

const RULES: [MutantTest<TestLog>; 2] = [
    (
        Mutant::MessageIdExpiresEarly,
        an_id_is_remembered_for_the_window_after_its_first_append,
        "the id is remembered",
    ),
    (
        Mutant::RetainedProducerExpires,
        a_producer_expires_with_its_messages,
        "a producer with a retained message is remembered",
    ),
];

#[test]
fn the_rules_hold_and_their_bugs_are_detected() {
    for (_, test, _) in RULES {
        test(TestLog::new(None));
    }
    assert_noticed(&RULES, |mutant| TestLog::new(Some(mutant)));
}
