//! Tests members that run different builds of a state machine.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::*;

trait Item: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// Returns whether the value uses a field that version 0 lacks.
    fn is_novel(&self) -> bool {
        false
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Old {
    amount: u64,
}

impl Item for Old {}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct New {
    amount: u64,
    fee: Option<u64>,
}

impl Item for New {
    fn is_novel(&self) -> bool {
        self.fee.is_some()
    }
}

const PLAIN: New = New {
    amount: 5,
    fee: None,
};
const NOVEL: New = New {
    amount: 5,
    fee: Some(1),
};

/// Stores its commands, and returns the versions in the context of each.
struct List<T, const VERSION: u32>(Vec<T>);

impl<T: Item, const VERSION: u32> StateMachine for List<T, VERSION> {
    type Command = T;
    type Output = (u32, u32);
    type Query = ();
    type QueryResult = Vec<T>;
    type Snapshot = Serialized<Vec<T>>;

    const VERSION: u32 = VERSION;

    fn required_version(command: &T) -> u32 {
        if command.is_novel() { VERSION } else { 0 }
    }
    fn signature(&self) -> UniqueId {
        unique_id!("list")
    }
    fn apply(&mut self, command: T, context: ApplyContext) -> (u32, u32) {
        self.0.push(command);
        (context.required_version, context.highest_required_version)
    }
    fn query(&self, (): ()) -> Vec<T> {
        self.0.clone()
    }
    fn snapshot(&self) -> Self::Snapshot {
        Serialized(self.0.clone())
    }
    fn restore(&mut self, snapshot: Self::Snapshot) {
        self.0 = snapshot.0;
    }
}

type Original = List<Old, 0>;
type Upgraded = List<New, 1>;
/// The upgrade, with a forgotten version.
type Forgotten = List<New, 0>;

fn original(config: Config) -> GuardedState {
    guarded_with(List::<Old, 0>(Vec::new()), config)
}

/// Returns the snapshot of a member of the new type that has applied `command`.
fn snapshot_after<const VERSION: u32>(command: New) -> Vec<Bytes> {
    let mut member = guarded(List::<New, VERSION>(Vec::new()));
    apply::<List<New, VERSION>>(&mut member, &[command]);
    member.freeze().to_chunks(CHUNK_LEN).unwrap()
}

#[test]
fn context_has_the_versions_of_each_command_also_after_a_restore() {
    let mut member = guarded(List::<New, 1>(Vec::new()));
    assert_eq!(
        apply::<Original>(&mut member, &[Old { amount: 5 }]),
        [Ok((0, 0))]
    );
    let outputs = apply::<Upgraded>(&mut member, &[PLAIN, NOVEL, PLAIN]);
    assert_eq!(outputs, [(0, 0), (1, 1), (0, 1)].map(Ok));
    let mut late = guarded(List::<New, 1>(Vec::new()));
    let chunks = member.freeze().to_chunks(CHUNK_LEN).unwrap();
    assert_eq!(late.check_backup(&chunks), Ok(1));
    late.restore(ChunkReader::new(&chunks)).unwrap();
    assert_eq!(
        query::<Upgraded>(&late, ()),
        Ok(vec![PLAIN, PLAIN, NOVEL, PLAIN])
    );
    late.restore_backup(ApplyContext::default(), &snapshot_after::<1>(PLAIN))
        .unwrap();
    assert_eq!(apply::<Upgraded>(&mut late, &[PLAIN]), [Ok((0, 1))]);
}

fn later_version_is_refused(config: Config) {
    let novel = snapshot_after::<1>(NOVEL);
    // This member can decode the snapshot, so only the version check can refuse it.
    let mut same_type = guarded_with(List::<New, 0>(Vec::new()), config.clone());
    assert!(
        same_type.restore(ChunkReader::new(&novel)).is_err(),
        "a later version is refused even if it can be decoded"
    );
    let mut member = original(config);
    member
        .restore(ChunkReader::new(&snapshot_after::<1>(PLAIN)))
        .unwrap();
    let error = member.restore(ChunkReader::new(&novel)).unwrap_err();
    assert!(error.0.contains("requires version 1"), "{error}");
    assert_eq!(member.check_backup(&novel), Err(error));
    assert_eq!(
        apply::<Upgraded>(&mut member, &[PLAIN, NOVEL, PLAIN]).len(),
        1
    );
    let reason = Stopped::IncompatibleVersion {
        required: 1,
        supported: 0,
    };
    assert_eq!(member.failed(), Some(&reason));
}

#[test]
fn member_below_the_required_version_stops() {
    later_version_is_refused(Config::default());
}

fn lossy_command_is_refused(config: Config) {
    let mut member = original(config);
    assert_eq!(
        apply::<Forgotten>(&mut member, &[PLAIN, NOVEL, PLAIN]).len(),
        1,
        "a lossy command is refused"
    );
    let Some(Stopped::UndecodableCommand {
        entry: ENTRY,
        error,
    }) = member.failed()
    else {
        panic!("{:?}", member.failed());
    };
    assert!(error.to_string().contains("`Old`"), "{error}");
}

#[test]
fn member_stops_at_a_command_with_an_unknown_field() {
    lossy_command_is_refused(Config::default());
}

fn lossy_snapshot_is_refused(config: Config) {
    let mut member = original(config);
    assert!(
        member
            .restore(ChunkReader::new(&snapshot_after::<0>(NOVEL)))
            .is_err(),
        "a lossy snapshot is refused"
    );
    assert_eq!(query::<Original>(&member, ()), Ok(Vec::new()));
    member
        .restore(ChunkReader::new(&snapshot_after::<0>(PLAIN)))
        .unwrap();
}

#[test]
fn snapshot_of_the_same_version_with_an_unknown_field_is_rejected() {
    lossy_snapshot_is_refused(Config::default());
}

#[test]
fn snapshot_of_a_later_version_with_an_unknown_field_is_rejected() {
    // No command has required version 1, so only the contents show that a rollback would lose data.
    let upgraded = guarded(List::<New, 1>(vec![NOVEL]));
    let chunks = upgraded.freeze().to_chunks(CHUNK_LEN).unwrap();
    let mut member = original(Config::default());
    let error = member.restore(ChunkReader::new(&chunks)).unwrap_err();
    assert!(error.0.contains("unknown field"), "{error}");
}

#[test]
fn later_version_may_remove_a_field_but_stops_at_an_undecodable_command() {
    let mut member = guarded(List::<Old, 2>(Vec::new()));
    member
        .restore(ChunkReader::new(&snapshot_after::<1>(NOVEL)))
        .unwrap();
    assert_eq!(apply::<Upgraded>(&mut member, &[NOVEL]), [Ok((1, 1))]);
    assert_eq!(apply::<Counter>(&mut member, &[1]), []);
    assert!(matches!(
        member.failed(),
        Some(Stopped::UndecodableCommand { .. })
    ));
}

#[test]
fn value_that_its_own_type_changes_is_neither_a_command_nor_a_snapshot() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Lossy {
        #[serde(skip_deserializing)]
        amount: u64,
    }
    impl Item for Lossy {}

    let value = Lossy { amount: 1 };
    assert!(Adapter::<List<Lossy, 0>>::encode(&value, &mut BytesMut::new()).is_err());
    assert_eq!(
        guarded(List::<Lossy, 0>(vec![value]))
            .freeze()
            .to_chunks(CHUNK_LEN),
        None
    );
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::{Mutant, MutantTest, assert_noticed};

    let tests: [MutantTest<Config>; 3] = [
        (
            Mutant::RequiredVersionIgnored,
            later_version_is_refused,
            "a later version is refused even if it can be decoded",
        ),
        (
            Mutant::LossyCommandApplied,
            lossy_command_is_refused,
            "a lossy command is refused",
        ),
        (
            Mutant::LossySnapshotRestored,
            lossy_snapshot_is_refused,
            "a lossy snapshot is refused",
        ),
    ];
    assert_noticed(&tests, |mutant| {
        let mut config = Config::default();
        config.mutant = Some(mutant);
        config
    });
}
