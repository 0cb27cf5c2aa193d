use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::{PeerId, UniqueId};
use smalti_base::schema::{Schema, TypeInfo};
use smalti_base::{unique_id, wire};
use smalti_consensus::group::CommandType;
use smalti_consensus::{
    ApplyContext, ChunkReader, CommandsBuilder, FrozenState as _, Index, StateMachine as _, Term,
};

use super::{CommandReader, CommandWriteError, CommandWriter, Label};
use crate::groups::bytewise::CommandReply;
use crate::groups::erased::ErasedMachine;
use crate::groups::{Serialized, StateMachine, Stopped};

/// Prefixes arbitrary command bytes with the writer's label and schema, like a first command.
pub(in crate::groups) fn with_schema(writer: &CommandWriter, command: &[u8]) -> Vec<u8> {
    let mut written = BytesMut::new();
    written.extend_from_slice(&Label::FOLLOWS.to_bytes());
    written.extend_from_slice(&writer.label().unwrap().to_bytes());
    let schema = Bytes::from(writer.schema().unwrap().to_bytes().unwrap());
    wire::encode_into(&schema, &mut written).unwrap();
    written.extend_from_slice(command);
    written.to_vec()
}

/// Declares one version of a state machine that sums numbers, with its own command and state types.
macro_rules! version {
    ($module:ident, { $($command:item)* }, { $($state:item)* }, |$sum:ident, $op:ident| $apply:expr) => {
        mod $module {
            use super::*;

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            $($command)*

            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            $($state)*

            #[derive(Default)]
            pub(super) struct Machine(pub(super) State);

            impl StateMachine for Machine {
                type Command = Op;
                type Output = u64;
                type Query = ();
                type QueryResult = u64;
                type Snapshot = Serialized<State>;

                fn signature(&self) -> UniqueId {
                    unique_id!("sum 1")
                }
                fn apply(&mut self, $op: Op, _: ApplyContext) -> u64 {
                    let $sum = &mut self.0.sum;
                    $apply;
                    self.0.sum
                }
                fn query(&self, (): ()) -> u64 {
                    self.0.sum
                }
                fn snapshot(&self) -> Serialized<State> {
                    Serialized(self.0.clone())
                }
                fn restore(&mut self, Serialized(state): Serialized<State>) {
                    self.0 = state;
                }
            }
        }
    };
}

version!(
    old,
    {
        pub(super) enum Op {
            Add { n: u64 },
            Clear,
        }
    },
    {
        pub(super) struct State {
            pub(super) sum: u64,
        }
    },
    |sum, op| match op {
        Op::Add { n } => *sum += n,
        Op::Clear => *sum = 0,
    }
);

version!(
    new,
    {
        pub(super) enum Op {
            AddMany(Vec<u64>),
            Clear,
            Add {
                note: Option<String>,
                #[serde(default)]
                twice: bool,
                n: u64,
            },
        }
    },
    {
        pub(super) struct State {
            #[serde(default)]
            pub(super) notes: Vec<String>,
            #[serde(default)]
            pub(super) more: u8,
            pub(super) sum: u64,
        }
    },
    |sum, op| match op {
        Op::AddMany(all) => *sum += all.iter().sum::<u64>(),
        Op::Clear => *sum = 0,
        Op::Add { n, twice, .. } => *sum += if twice { 2 * n } else { n },
    }
);

const PEER: PeerId = PeerId::from_bytes([7; 32]);

fn apply(machine: &mut ErasedMachine, command: &[u8]) -> CommandReply<u64> {
    let context = ApplyContext::new(Index(1), Term(1));
    wire::decode(&machine.apply(context, command)).unwrap_or(CommandReply::Unknown)
}

/// Encodes a command for a batch without a label.
pub(super) fn written<C: Serialize + serde::de::DeserializeOwned + 'static>(
    writer: &CommandWriter,
    command: &C,
) -> Result<Bytes, CommandWriteError> {
    let mut batch = CommandsBuilder::default();
    writer.write(command, &mut batch)?;
    let written = batch.take();
    let written = written.iter().next().flatten();
    Ok(Bytes::copy_from_slice(written.unwrap()))
}

fn write<C: Serialize + serde::de::DeserializeOwned + 'static>(
    machine: &ErasedMachine,
    command: &C,
) -> Result<Bytes, String> {
    write_for(machine.writer(), command)
}

fn write_for<C: Serialize + serde::de::DeserializeOwned + 'static>(
    writer: &CommandWriter,
    command: &C,
) -> Result<Bytes, String> {
    written(writer, command).map_err(|error| match error {
        CommandWriteError::Unencodable(error) => error.to_string(),
        CommandWriteError::IncompatibleVoter(_, difference) => difference.to_string(),
    })
}

/// Returns whether a new state machine of type `M` can decode a command.
pub(super) fn read_by<M: StateMachine>(command: &[u8]) -> bool {
    let writer = Arc::new(CommandWriter::of::<M>());
    CommandReader::new(writer).read::<M>(command).is_ok()
}

/// Configures `writer` as if the group had one other voter, with the command type of `voter`.
pub(super) fn set_voter(writer: &CommandWriter, voter: &CommandWriter) {
    let info = voter.command_type().unwrap();
    let schema = Schema::from_bytes(&info.schema.to_bytes().unwrap()).unwrap();
    let command_type = CommandType {
        schema: Arc::new(schema),
        filled: (info.filled)().to_vec(),
    };
    writer.set_readers(vec![(PEER, Some(Arc::new(command_type)))]);
}

/// Notifies `machine` of a voter that has the command type of `other`.
fn add_voter(machine: &ErasedMachine, other: &ErasedMachine) {
    set_voter(machine.writer(), other.writer());
}

const fn add(n: u64) -> new::Op {
    new::Op::Add {
        note: None,
        twice: false,
        n,
    }
}

#[test]
fn commands_include_the_schema_until_it_is_in_the_log() {
    let mut machine = ErasedMachine::new(old::Machine::default());
    let command = old::Op::Add { n: 3 };
    let first = write(&machine, &command).unwrap();
    assert_eq!(apply(&mut machine, &first), CommandReply::Output(3));
    let second = write(&machine, &command).unwrap();
    // Eight bytes for the label, and one byte each for the variant and the number.
    assert_eq!(second.len(), 10);
    assert_eq!(apply(&mut machine, &second), CommandReply::Output(6));
    // Other members do not know the schema yet, even if they have the same type.
    for mut other in [
        ErasedMachine::new(old::Machine::default()),
        ErasedMachine::new(new::Machine::default()),
    ] {
        assert_eq!(apply(&mut other, &second), CommandReply::Unknown);
        assert_eq!(apply(&mut other, &first), CommandReply::Output(3));
        assert_eq!(apply(&mut other, &second), CommandReply::Output(6));
    }
}

#[test]
fn members_of_two_versions_reach_the_same_state() {
    let mut old = ErasedMachine::new(old::Machine::default());
    let mut new = ErasedMachine::new(new::Machine::default());
    add_voter(&new, &old);
    add_voter(&old, &new);
    let commands = [
        write(&old, &old::Op::Add { n: 1 }),
        write(&new, &add(10)),
        write(&new, &new::Op::Clear),
        write(&new, &add(100)),
    ];
    for (command, sum) in commands.into_iter().zip([1, 11, 0, 100]) {
        let command = command.unwrap();
        assert_eq!(apply(&mut old, &command), CommandReply::Output(sum));
        assert_eq!(apply(&mut new, &command), CommandReply::Output(sum));
    }
}

#[test]
fn command_that_a_voter_cannot_decode_is_not_written() {
    let old = ErasedMachine::new(old::Machine::default());
    let new = ErasedMachine::new(new::Machine::default());
    let note = Some("now".to_owned());
    let refused = [
        (
            new::Op::AddMany(vec![1]),
            "`Op::AddMany`: unknown there, a variant here",
        ),
        (
            new::Op::Add {
                note,
                twice: false,
                n: 1,
            },
            "`Op::Add.note`: unknown there, Option<String> here",
        ),
        (
            new::Op::Add {
                note: None,
                twice: true,
                n: 1,
            },
            "`Op::Add.twice`: unknown there, bool here",
        ),
    ];
    for (command, _) in &refused {
        assert!(write(&new, command).is_ok());
    }
    add_voter(&new, &old);
    for (command, message) in refused {
        assert_eq!(write(&new, &command).unwrap_err(), message);
    }
    // The check also applies if the voter has announced no type and the old type wrote the log.
    let mut first = ErasedMachine::new(new::Machine::default());
    apply(&mut first, &write(&old, &old::Op::Clear).unwrap());
    first.writer().set_readers(vec![(PEER, None)]);
    assert!(write(&first, &new::Op::AddMany(vec![1])).is_err());
    assert!(write(&first, &add(1)).is_ok());
    // The voter has been upgraded.
    add_voter(&new, &ErasedMachine::new(new::Machine::default()));
    assert!(write(&new, &new::Op::AddMany(vec![1])).is_ok());
}

#[test]
fn batches_have_the_label_once_the_schema_is_in_the_log() {
    let mut machine = ErasedMachine::new(old::Machine::default());
    assert_eq!(machine.writer().builder().label(), 0);
    let command = write(&machine, &old::Op::Add { n: 1 }).unwrap();
    assert_eq!(apply(&mut machine, &command), CommandReply::Output(1));
    let mut batch = machine.writer().builder();
    let command = old::Op::Add { n: 2 };
    machine.writer().write(&command, &mut batch).unwrap();
    let commands = batch.take();
    let in_log = commands.iter().next().flatten().unwrap();
    assert_eq!(in_log, wire::encode(&command).unwrap());
    machine.expect(commands.label());
    assert_eq!(apply(&mut machine, in_log), CommandReply::Output(3));
    // The label is unknown.
    machine.expect(commands.label() ^ 1);
    assert_eq!(apply(&mut machine, in_log), CommandReply::Unknown);
}

/// Declares types that have equal schemas but accept different values.
macro_rules! rules {
    ($module:ident, $max:expr) => {
        mod $module {
            use super::*;

            #[derive(Debug, Serialize, Deserialize)]
            #[serde(try_from = "u8")]
            pub(super) struct Percent(pub(super) u8);

            impl TryFrom<u8> for Percent {
                type Error = &'static str;

                fn try_from(n: u8) -> Result<Self, Self::Error> {
                    (n <= $max).then_some(Self(n)).ok_or("too much")
                }
            }

            #[derive(Default)]
            pub(super) struct Machine(u64);

            impl StateMachine for Machine {
                type Command = Percent;
                type Output = u64;
                type Query = ();
                type QueryResult = u64;
                type Snapshot = Serialized<u64>;

                fn signature(&self) -> UniqueId {
                    unique_id!("rules")
                }
                fn apply(&mut self, Percent(n): Percent, _: ApplyContext) -> u64 {
                    self.0 = n.into();
                    self.0
                }
                fn query(&self, (): ()) -> u64 {
                    self.0
                }
                fn snapshot(&self) -> Serialized<u64> {
                    Serialized(self.0)
                }
                fn restore(&mut self, Serialized(n): Serialized<u64>) {
                    self.0 = n;
                }
            }
        }
    };
}

rules!(strict, 100);
rules!(loose, 200);

#[test]
fn member_stops_if_its_type_rejects_an_applied_command() {
    let mut strict = ErasedMachine::new(strict::Machine::default());
    let mut loose = ErasedMachine::new(loose::Machine::default());
    let command = write(&loose, &loose::Percent(150)).unwrap();
    apply(&mut loose, &command);
    apply(&mut strict, &command);
    assert!(loose.failed().is_none());
    let stopped = strict.failed();
    assert!(
        matches!(stopped, Some(Stopped::IncompatibleSchema(_))),
        "{stopped:?}"
    );
}

#[test]
fn a_command_that_its_own_type_refuses_is_never_written() {
    let mut machine = ErasedMachine::new(strict::Machine::default());
    for n in 0..20 {
        let command = write(&machine, &strict::Percent(n)).unwrap();
        assert_eq!(
            apply(&mut machine, &command),
            CommandReply::Output(n.into())
        );
    }
    assert!(write(&machine, &strict::Percent(150)).is_err());
    let mut batch = machine.writer().builder();
    assert_ne!(batch.label(), 0);
    let written = machine.writer().write(&strict::Percent(150), &mut batch);
    assert!(written.is_err());
}

#[test]
fn invalid_schema_is_rejected_by_all_members_regardless_of_label() {
    let old = ErasedMachine::new(old::Machine::default());
    let new = ErasedMachine::new(new::Machine::default());
    let mut command = BytesMut::new();
    command.extend_from_slice(&Label::FOLLOWS.to_bytes());
    command.extend_from_slice(&new.writer().label().unwrap().to_bytes());
    wire::encode_into(&Bytes::from_static(&[0xff; 3]), &mut command).unwrap();
    wire::encode_into(&add(5), &mut command).unwrap();
    for mut machine in [old, new] {
        let answer: CommandReply<u64> = apply(&mut machine, &command);
        assert_eq!(answer, CommandReply::Undecodable);
        assert!(machine.failed().is_none());
    }
}

#[test]
fn values_are_checked_for_voters_without_an_announced_type() {
    let writer = CommandWriter::of_values(TypeInfo::of::<new::Op>());
    let schema = Schema::of::<new::Op>();
    let value = wire::encode(&new::Op::AddMany(vec![1])).unwrap();
    let is_compatible = |present: &[&Schema]| {
        let present = present.iter().copied();
        let checked = writer.check_values(schema, &[&value[..]].into_iter(), &present);
        checked.is_ok()
    };
    let old_schemas = [Schema::of::<old::Op>()];
    assert!(is_compatible(&old_schemas), "there is no other voter");
    writer.set_readers(vec![(PEER, None)]);
    assert!(is_compatible(&[]) && !is_compatible(&old_schemas));
    let other = CommandWriter::of_values(TypeInfo::of::<new::Op>());
    set_voter(&writer, &other);
    assert!(is_compatible(&old_schemas), "the voter was upgraded");
}

#[test]
fn only_the_member_that_cannot_decode_a_committed_command_stops() {
    let mut old = ErasedMachine::new(old::Machine::default());
    let mut new = ErasedMachine::new(new::Machine::default());
    let command = write(&new, &new::Op::AddMany(vec![1, 2])).unwrap();
    apply(&mut old, &command);
    let Some(Stopped::IncompatibleSchema(difference)) = old.failed() else {
        panic!("{:?}", old.failed());
    };
    let message = "`Op::AddMany`: a variant there, unknown here";
    assert_eq!(difference.to_string(), message);
    assert_eq!(apply(&mut new, &command), CommandReply::Output(3));
}

#[test]
fn snapshot_transfers_state_and_schemas_between_versions() {
    let mut old = ErasedMachine::new(old::Machine::default());
    let command = write(&old, &old::Op::Add { n: 3 }).unwrap();
    apply(&mut old, &command);
    let short = write(&old, &old::Op::Add { n: 4 }).unwrap();
    let chunks = old.freeze().chunks(16).unwrap();
    let mut new = ErasedMachine::new(new::Machine::default());
    new.restore(ChunkReader::new(&chunks)).unwrap();
    assert_eq!(apply(&mut new, &short), CommandReply::Output(7));
    let mut back = ErasedMachine::new(old::Machine::default());
    back.restore(ChunkReader::new(&new.freeze().chunks(16).unwrap()))
        .unwrap();
    assert_eq!(apply(&mut back, &short), CommandReply::Output(11));
}

mod flawed {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct State {
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(super) note: Option<u8>,
        pub(super) sum: u64,
    }
}

#[test]
fn undecodable_state_yields_no_snapshot() {
    use crate::groups::Snapshot as _;

    let state = |note| Serialized(flawed::State { note, sum: 1 });
    let read = |chunks: &[Bytes]| Serialized::<flawed::State>::from_chunks(chunks);
    assert!(read(&state(Some(1)).chunks(64)).is_ok());
    assert!(read(&state(None).chunks(64)).is_err());
}
