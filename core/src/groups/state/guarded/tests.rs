//! Tests an application's state machine inside the adapter and the guard.

use std::cell::RefCell;

use bytes::BytesMut;
use smalti_base::unique_id;
use smalti_consensus::config::Config;
use smalti_consensus::ids::{Generation, Term};

use super::*;
use crate::groups::state::adapter::Adapter;
use crate::groups::state::codec::{CommandCodec, decode_reply};
use crate::groups::{CommandError, Serialized, Snapshot, StateMachine};
use crate::testing::Counter;

mod versions;

/// The position at which these tests apply commands.
const ENTRY: Position = Position {
    term: Term(1),
    index: Index(1),
};

fn guarded(machine: impl StateMachine) -> GuardedState {
    guarded_with(machine, Config::default())
}

fn guarded_with(machine: impl StateMachine, config: Config) -> GuardedState {
    GuardedState::new(
        "group".into(),
        Box::new(Adapter::new(machine, config)),
        &Variation::default(),
    )
}

fn query<M: StateMachine>(
    state: &GuardedState,
    query: M::Query,
) -> Result<M::QueryResult, Stopped> {
    state.read(|adapter: &Adapter<M>| adapter.machine.query(query))
}

fn encoded<M: StateMachine>(command: &M::Command) -> BytesMut {
    let mut bytes = BytesMut::new();
    Adapter::<M>::encode(command, &mut bytes).unwrap();
    bytes
}

type CommandResults<M> = Vec<Result<<M as StateMachine>::Output, CommandError<()>>>;

/// Applies encoded commands as the entry at `index`.
fn apply_at<M: StateMachine>(
    state: &mut GuardedState,
    index: Index,
    commands: &[BytesMut],
) -> CommandResults<M> {
    let mut outputs = OutputsBuilder::default();
    let mut commands = commands.iter().map(|command| &command[..]);
    state.apply(
        ApplyContext::new(index, ENTRY.term),
        &mut commands,
        &mut outputs,
    );
    let outputs = outputs.finish(index);
    outputs
        .iter()
        .flatten()
        .map(decode_reply::<Adapter<M>>)
        .collect()
}

/// Applies commands that `M` has written.
fn apply<M: StateMachine>(state: &mut GuardedState, commands: &[M::Command]) -> CommandResults<M> {
    let commands: Vec<_> = commands.iter().map(encoded::<M>).collect();
    apply_at::<M>(state, ENTRY.index, &commands)
}

#[test]
fn commands_and_snapshots_round_trip() {
    let mut machine = guarded(Counter::default());
    assert_eq!(apply::<Counter>(&mut machine, &[7]), [Ok(7)]);
    let chunks = machine.freeze().to_chunks(1).unwrap();
    let mut other = guarded(Counter::default());
    other.restore(ChunkReader::new(&chunks)).unwrap();
    assert_eq!(query::<Counter>(&other, ()), Ok(7));
}

/// A counter whose state is compared between members.
#[derive(Default)]
struct Compared(u8);

struct Exact(u8);

impl Snapshot for Exact {
    const CANONICAL: bool = true;

    fn chunks(&self, _: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
        Box::new([Bytes::copy_from_slice(&[self.0])].into_iter())
    }
    fn from_chunks(chunks: ChunkReader) -> Result<Self, RestoreError> {
        Ok(Self(chunks.read_to_end()?[0][0]))
    }
}

impl StateMachine for Compared {
    type Command = u8;
    type Output = ();
    type Query = ();
    type QueryResult = u8;
    type Snapshot = Exact;

    fn signature(&self) -> UniqueId {
        unique_id!("compared")
    }
    fn apply(&mut self, command: u8, _context: ApplyContext) {
        self.0 += command;
    }
    fn query(&self, (): ()) -> u8 {
        self.0
    }
    fn snapshot(&self) -> Exact {
        Exact(self.0)
    }
    fn restore(&mut self, snapshot: Exact) {
        self.0 = snapshot.0;
    }
}

#[test]
fn digest_of_a_replaced_state_is_not_compared() {
    let mut machine = guarded(Compared::default());
    let initial = machine.freeze().to_chunks(1).unwrap();
    apply::<Compared>(&mut machine, &[7]);
    let old_snapshot = machine.freeze();
    assert!(old_snapshot.to_chunks(1).is_some());
    assert_eq!(machine.take_digests().len(), 1);
    machine.restore(ChunkReader::new(&initial)).unwrap();
    // This happens if the application reads the state of a discarded generation.
    assert!(old_snapshot.to_chunks(1).is_some());
    assert_eq!(machine.take_digests(), []);
}

/// Returns the sum of a batch as the output of each command, or no outputs if the sum is 13.
#[derive(Default)]
struct BatchSum(Vec<u32>);

impl StateMachine for BatchSum {
    type Command = u32;
    type Output = u32;
    type Query = ();
    type QueryResult = Vec<u32>;
    type Snapshot = Serialized<Vec<u32>>;

    fn signature(&self) -> UniqueId {
        unique_id!("together")
    }
    fn apply(&mut self, _: u32, _context: ApplyContext) -> u32 {
        unreachable!("commands are applied in batches")
    }
    fn apply_batch(
        &mut self,
        commands: impl Iterator<Item = u32>,
        _context: ApplyContext,
        output: impl FnMut(u32),
    ) {
        let commands: Vec<u32> = commands.collect();
        let sum = commands.iter().sum();
        self.0.push(sum);
        let outputs = if sum == 13 { 0 } else { commands.len() };
        std::iter::repeat_n(sum, outputs).for_each(output);
    }
    fn query(&self, (): ()) -> Vec<u32> {
        self.0.clone()
    }
    fn snapshot(&self) -> Serialized<Vec<u32>> {
        Serialized(self.0.clone())
    }
    fn restore(&mut self, snapshot: Serialized<Vec<u32>>) {
        self.0 = snapshot.0;
    }
}

#[test]
fn malformed_commands_are_refused_and_the_others_are_applied_in_batches() {
    let mut machine = guarded(BatchSum::default());
    let [one, two, four] = [1, 2, 4].each_ref().map(encoded::<BatchSum>);
    let no_header = BytesMut::from(&[0xff; 9][..]);
    let mut too_deep = BytesMut::zeroed(2);
    too_deep.resize(1 << 20, 0x91);
    let commands = [one, two, no_header, too_deep, four];
    let refused = || Err(CommandError::Refused(()));
    assert_eq!(
        apply_at::<BatchSum>(&mut machine, Index(1), &commands),
        [Ok(3), Ok(3), refused(), refused(), Ok(4)]
    );
    assert_eq!(query::<BatchSum>(&machine, ()), Ok(vec![3, 4]));
}

#[test]
fn state_machine_stops_if_it_returns_too_few_outputs() {
    let mut machine = guarded(BatchSum::default());
    apply::<BatchSum>(&mut machine, &[6, 7]);
    let panic_message = machine.failed().unwrap().to_string();
    assert!(
        panic_message.contains("one output for each command"),
        "{panic_message}"
    );
    assert_eq!(apply::<BatchSum>(&mut machine, &[1]), []);
}

#[test]
fn each_new_version_is_published_once() {
    /// Records the published versions.
    #[derive(Default)]
    struct Publishing(RefCell<Vec<Option<Version>>>);
    impl StateMachine for Publishing {
        type Command = ();
        type Output = ();
        type Query = ();
        type QueryResult = Vec<Option<Version>>;
        type Snapshot = Serialized<()>;
        fn signature(&self) -> UniqueId {
            unique_id!("publishing")
        }
        fn apply(&mut self, (): (), _: ApplyContext) {}
        fn query(&self, (): ()) -> Vec<Option<Version>> {
            self.0.borrow().clone()
        }
        fn snapshot(&self) -> Serialized<()> {
            Serialized(())
        }
        fn restore(&mut self, _: Serialized<()>) {}
        fn publish(&self, version: Option<Version>) {
            self.0.borrow_mut().push(version);
        }
    }
    let version = |index| {
        Some(Version {
            generation: Generation(Digest::from_bytes([1; 32])),
            index: Index(index),
        })
    };
    let mut machine = guarded(Publishing::default());
    machine.publish(None);
    machine.publish(version(1));
    apply::<Publishing>(&mut machine, &[()]);
    machine.publish(version(2));
    machine.publish(version(2));
    machine.publish(version(3));
    let published = query::<Publishing>(&machine, ());
    assert_eq!(published, Ok([1, 2, 3].map(version).into()));
}

#[test]
fn after_a_panic_nothing_is_applied_answered_or_saved() {
    let mut machine = guarded(Counter::default());
    apply::<Counter>(&mut machine, &[13]);
    let unlucky = Stopped::Poisoned {
        entry: ENTRY,
        reason: "unlucky".into(),
    };
    assert_eq!(machine.failed(), Some(&unlucky));
    assert!(apply::<Counter>(&mut machine, &[1]).is_empty());
    assert_eq!(query::<Counter>(&machine, ()), Err(unlucky));
    assert_eq!(machine.freeze().to_chunks(8), None);
    assert!(machine.restore(ChunkReader::new(&[])).is_err());
}

#[test]
fn skipped_entry_is_rejected_and_later_entries_are_applied() {
    let mut machine = guarded(Counter::default()).skipping([ENTRY].into());
    let answer = apply::<Counter>(&mut machine, &[13]);
    assert_eq!(answer, [Err(CommandError::Refused(()))]);
    let command = encoded::<Counter>(&1);
    assert_eq!(
        apply_at::<Counter>(&mut machine, Index(2), &[command]),
        [Ok(1)]
    );
}

#[test]
fn refused_state_stops_the_state_machine() {
    let refused = Stopped::Refused("a hundred".into());
    let mut machine = guarded(Counter::default());
    apply::<Counter>(&mut machine, &[100]);
    assert_eq!(machine.failed(), Some(&refused));
    assert_eq!(machine.freeze().to_chunks(8), None);
    let mut other = guarded(Counter::default());
    let mut chunks = guarded(Counter::default()).freeze().to_chunks(8).unwrap();
    chunks.splice(1.., Serialized(100_u32).chunks(8));
    assert!(other.restore(ChunkReader::new(&chunks)).is_err());
    assert_eq!(other.failed(), Some(&refused));
}
