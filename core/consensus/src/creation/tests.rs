//! Tests of the decider: tables of what is said, and what it answers.

use std::collections::BTreeSet;

use smalti_base::Machine;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::time::{Duration, Instant};

use super::{Decider, Input, Output, Record, Speaker};
use crate::{
    Answer, Charter, Generation, Member, Rules, Standing, Statement, StorageClass, Verdict,
};

const GROUP: GroupId = GroupId::from_bytes([7; 32]);

fn member(name: u8) -> Member {
    Member {
        peer: PeerId::from_bytes([name; 32]),
        incarnation: Incarnation::from_bytes([name; 16]),
    }
}

/// `name` would create the group with the member after it.
pub(super) fn proposal(name: u8, storage: StorageClass) -> (PeerId, Statement) {
    let charter = Charter {
        rules: Rules::default(),
        group: GROUP,
        nonce: [name; 32],
        creator: member(name),
        voters: vec![member(name), member(name + 1)],
        expected: 0,
        parent: None,
    };
    let statement = Statement {
        incarnation: member(name).incarnation,
        over: BTreeSet::new(),
        storage,
        standing: Standing::Candidate(Some(Box::new(charter))),
    };
    (member(name).peer, statement)
}

struct Case {
    decider: Decider,
    now: Instant,
}

impl Case {
    fn new(is_known: bool, has_disk: bool) -> Self {
        let now = Instant::from_nanos(1);
        Self {
            decider: Decider::new(now, is_known, has_disk),
            now,
        }
    }

    fn outputs(&mut self) -> Vec<Output> {
        self.decider.check_invariants();
        std::iter::from_fn(|| self.decider.poll_output()).collect()
    }

    fn said(&mut self, (peer, statement): (PeerId, Statement)) -> Vec<Output> {
        let speaker = Speaker { peer, link: 1 };
        let said = Input::Said(speaker, GROUP, Some(Box::new(statement)));
        self.decider.handle(self.now, said);
        self.outputs()
    }

    fn passes(&mut self, seconds: u64) -> Vec<Output> {
        self.now += Duration::from_secs(seconds);
        while let Some((at, _)) = self.decider.poll_timeout()
            && at <= self.now
        {
            self.decider.handle_timeout(self.now);
        }
        self.outputs()
    }
}

fn answers(outputs: &[Output]) -> Vec<(u8, &Answer)> {
    let answers = outputs.iter().filter_map(|output| match output {
        Output::Answer(speaker, _, answer) => Some((speaker.peer.as_bytes()[0], &**answer)),
        _ => None,
    });
    answers.collect()
}

/// Which node is told of which creation, by the node that has made it.
fn told(outputs: &[Output]) -> Vec<(u8, Option<u8>)> {
    let created = |answer: &Answer| match &answer.verdict {
        Verdict::Created(created) => created.charter.as_ref().map(|charter| charter.nonce[0]),
        _ => None,
    };
    let answers = answers(outputs).into_iter();
    answers
        .map(|(name, answer)| (name, created(answer)))
        .collect()
}

#[test]
fn the_first_creation_is_kept_and_told_to_all() {
    let mut case = Case::new(false, false);
    let volatile = StorageClass::Volatile;
    assert_eq!(told(&case.said(proposal(1, volatile))), [(1, Some(1))]);
    assert_eq!(told(&case.said(proposal(5, volatile))), [(5, Some(1))]);
}

#[test]
fn a_decider_without_its_memory_listens_first() {
    let mut case = Case::new(true, false);
    let first = case.said(proposal(1, StorageClass::Volatile));
    let verdict = &answers(&first)[0].1.verdict;
    assert_eq!(*verdict, Verdict::Listening(Duration::from_secs(15)));
    assert_eq!(case.passes(14), []);
    // The proposal was refused; the next one is not.
    let then = case.passes(1);
    assert_eq!(answers(&then)[0].1.verdict, Verdict::Nothing);
    assert_eq!(
        told(&case.said(proposal(1, StorageClass::Volatile))),
        [(1, Some(1))]
    );
}

/// A machine that has decided may be replaced by one with a new key, at the same address.
fn who_comes_by_address_is_listened_to_first(mut case: Case) {
    for storage in [StorageClass::Volatile, StorageClass::Durable] {
        let mut said = |name| {
            let mut outputs = case.said(proposal(name, storage));
            if outputs == [Output::Load(GROUP)] {
                let loaded = Input::Loaded(GROUP, Record::default());
                case.decider.handle(case.now, loaded);
                outputs = case.outputs();
            }
            answers(&outputs)[0].1.verdict.clone()
        };
        let listens = Verdict::Listening(Duration::from_secs(15));
        assert_eq!(said(1), listens, "{storage:?}");
    }
    // A member of the group that the former machine has let be created.
    let (peer, mut statement) = proposal(5, StorageClass::Volatile);
    let generation = Generation(Digest::of("test", &[]));
    statement.standing = Standing::Learner(generation);
    case.said((peer, statement));
    case.passes(15);
    let outputs = case.said(proposal(1, StorageClass::Volatile));
    let Verdict::Created(created) = &answers(&outputs)[0].1.verdict else {
        panic!("{outputs:?}");
    };
    assert_eq!(created.generation, generation);
}

/// A decider with a new key and a new disk, to which node 1 has come by its address.
fn sought_by_address() -> Case {
    let mut case = Case::new(false, true);
    let sought = Input::SoughtByAddress(member(1).peer);
    case.decider.handle(case.now, sought);
    case
}

#[test]
fn a_decider_with_a_new_key_listens_to_who_knows_its_address_alone() {
    who_comes_by_address_is_listened_to_first(sought_by_address());
    // Once the time is over it takes their creations.
    let mut case = sought_by_address();
    case.passes(15);
    case.said(proposal(1, StorageClass::Volatile));
    case.decider
        .handle(case.now, Input::Loaded(GROUP, Record::default()));
    assert_eq!(told(&case.outputs()), [(1, Some(1))]);
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_noticed() {
    use smalti_base::{Mutant, assert_noticed};
    let noticed_by: [smalti_base::MutantTest<Case>; 1] = [(
        Mutant::AddressTakenForId,
        who_comes_by_address_is_listened_to_first,
    )];
    assert_noticed(&noticed_by, |mutant| {
        let mut case = sought_by_address();
        case.decider = case.decider.breaking(Some(mutant));
        case
    });
}

#[test]
fn silent_voters_of_a_group_in_memory_are_forgotten_and_those_of_a_durable_one_never() {
    for (storage, is_forgotten) in [
        (StorageClass::Volatile, true),
        (StorageClass::Durable, false),
    ] {
        let mut case = Case::new(false, true);
        let outputs = case.said(proposal(1, storage));
        assert_eq!(outputs, [Output::Load(GROUP)]);
        case.decider
            .handle(case.now, Input::Loaded(GROUP, Record::default()));
        if is_forgotten {
            assert_eq!(told(&case.outputs()), [(1, Some(1))]);
        } else {
            // Nobody is told before it is on the disk.
            assert!(matches!(&case.outputs()[..], [Output::Save(_, 1, _)]));
            case.decider.handle(case.now, Input::Saved(GROUP, 1));
            assert_eq!(told(&case.outputs()), [(1, Some(1))]);
        }
        let speaker = Speaker {
            peer: member(1).peer,
            link: 1,
        };
        case.decider.handle(case.now, Input::Closed(speaker));
        case.passes(299);
        assert!(
            case.decider
                .record(&GROUP, storage)
                .is_some_and(|it| it.first().is_some())
        );
        case.passes(2);
        let record = case.decider.record(&GROUP, storage);
        assert_eq!(
            record.is_none_or(|it| it.first().is_none()),
            is_forgotten,
            "{storage:?}"
        );
    }
}

#[test]
fn whoever_asks_with_another_storage_is_told_of_the_group_that_there_is() {
    for (first, then) in [
        (StorageClass::Durable, StorageClass::Volatile),
        (StorageClass::Volatile, StorageClass::Durable),
    ] {
        let mut case = Case::new(false, true);
        case.said(proposal(1, first));
        case.decider
            .handle(case.now, Input::Loaded(GROUP, Record::default()));
        case.decider.handle(case.now, Input::Saved(GROUP, 1));
        assert!(told(&case.outputs()).contains(&(1, Some(1))));
        // It is to find out by the members what is different, and takes part in nothing.
        let outputs = case.said(proposal(2, then));
        assert_eq!(told(&outputs), [(2, None)]);
        let Verdict::Created(created) = &answers(&outputs)[0].1.verdict else {
            panic!("{outputs:?}");
        };
        assert_eq!(created.charter, None);
    }
}

#[test]
fn a_durable_group_is_known_though_none_of_its_members_runs() {
    let mut record = Record::default();
    let (peer, statement) = proposal(1, StorageClass::Durable);
    record.hear(peer, &statement, true);
    let mut case = Case::new(true, true);
    let outputs = case.said(proposal(2, StorageClass::Volatile));
    assert_eq!(outputs, [Output::Load(GROUP)]);
    case.decider.handle(case.now, Input::Loaded(GROUP, record));
    let outputs = case.outputs();
    let verdict = &answers(&outputs)[0].1.verdict;
    assert!(matches!(verdict, Verdict::Created(_)), "{verdict:?}");
}

#[test]
fn a_durable_group_needs_a_decider_with_a_disk() {
    let mut case = Case::new(false, false);
    let outputs = case.said(proposal(1, StorageClass::Durable));
    assert_eq!(answers(&outputs)[0].1.verdict, Verdict::NotDurable);
}

#[test]
fn what_a_former_link_brings_late_is_not_heard() {
    let mut case = Case::new(false, false);
    let (peer, statement) = proposal(1, StorageClass::Volatile);
    let say = |case: &mut Case, link| {
        let said = Input::Said(
            Speaker { peer, link },
            GROUP,
            Some(Box::new(statement.clone())),
        );
        case.decider.handle(case.now, said);
        case.outputs().len()
    };
    assert_eq!([say(&mut case, 2), say(&mut case, 1)], [1, 0]);
}
