//! The stored form of the types that are also sent in messages.
//!
//! A data directory and a backup must remain readable when a message changes, so neither contains
//! the serde encoding of such a type. Each type has a separate *record* instead. The conversions
//! are exhaustive, so a change to the type does not compile until it is decided how the change is
//! stored.
//!
//! A change to a record changes the format. `CONTRIBUTING.md` lists the steps that this requires.
//!
//! A type that is only stored is its own record, and marks the fields that have a record with
//! `#[serde(with = "stored")]`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId, Signature, UniqueId};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire::{self, WireDecodeError};

use crate::config::{LeadershipPreference, Storage};
use crate::entries::{
    Ancestor, Batch, CommandKind, Commands, CommandsBuilder, Configuration, Deletions, Entry,
    EventLimits, Genesis, LastWrite, Payload, Retention, Rules, Seal, SessionId, SessionOwner,
    Summary, VoterChange, Winner,
};
use crate::event_log::{BatchDigests, EventBatch, EventDigest, EventEpoch};
use crate::ids::{
    Generation, Index, LogTime, Member, NodeName, Origin, Position, Run, Runs, Sequence, Term,
    Version,
};
use crate::keys::PublicKey;
use crate::storage::{HardState, Manifest};

/// A type that is stored as a record.
pub trait Stored {
    /// The record, whose encoding is part of the format.
    type Record: Serialize + DeserializeOwned;

    /// Returns the record of this value. Byte strings are shared instead of copied.
    fn to_record(&self) -> Self::Record;

    /// Returns the value of a record.
    fn from_record(record: Self::Record) -> Self;
}

/// Decodes a record from all of `bytes`.
///
/// # Errors
/// Fails if the record is malformed or is followed by more bytes.
pub fn decode<T: Stored>(bytes: &[u8]) -> Result<T, WireDecodeError> {
    wire::decode(bytes).map(T::from_record)
}

/// Serializes a field as its record.
///
/// # Errors
/// Returns the error of `serializer`.
pub fn serialize<T: Stored, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_record().serialize(serializer)
}

/// Deserializes a field from its record.
///
/// # Errors
/// Returns the error of `deserializer`.
pub fn deserialize<'de, T: Stored, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::Record::deserialize(deserializer).map(T::from_record)
}

/// Defines the records of the given types, and the conversions in both directions. Fields and
/// variants are encoded in the order in which they are listed here. Tuple fields require a name.
macro_rules! records {
    (@ struct $name:ident { $($field:ident: $type:ty),* $(,)? }) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub struct Record { $($field: <$type as Stored>::Record),* }

        records!(@ convert $name, [{ $($field: $type),* }]);
    };
    (@ struct $name:ident ($($field:ident: $type:ty),*)) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub struct Record($(<$type as Stored>::Record),*);

        records!(@ convert $name, [($($field: $type),*)]);
    };
    (@ enum $name:ident { $(
        $variant:ident
        $(($($item:ident: $item_type:ty),*))?
        $({ $($field:ident: $type:ty),* })?,
    )* }) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub enum Record { $(
            $variant
            $(($(<$item_type as Stored>::Record),*))?
            $({ $($field: <$type as Stored>::Record),* })?,
        )* }

        records!(@ convert $name, $([
            ::$variant $(($($item: $item_type),*))? $({ $($field: $type),* })?
        ])*);
    };
    (@ convert $name:ident, $([
        $(::$variant:ident)?
        $(($($item:ident: $item_type:ty),*))?
        $({ $($field:ident: $type:ty),* })?
    ])*) => {
        impl Stored for $name {
            type Record = Record;

            fn to_record(&self) -> Record {
                match self { $(
                    Self $(::$variant)? $(($($item),*))? $({ $($field),* })? => {
                        Record $(::$variant)?
                        $(($(<$item_type>::to_record($item)),*))?
                        $({ $($field: <$type>::to_record($field)),* })?
                    }
                )* }
            }

            fn from_record(record: Record) -> Self {
                match record { $(
                    Record $(::$variant)? $(($($item),*))? $({ $($field),* })? => {
                        Self $(::$variant)?
                        $(($(<$item_type>::from_record($item)),*))?
                        $({ $($field: <$type>::from_record($field)),* })?
                    }
                )* }
            }
        }
    };
    ($($kind:ident $name:ident $body:tt)*) => {$(
        #[allow(unreachable_pub, reason = "a record is reachable only if its type is public")]
        const _: () = { records!(@ $kind $name $body); };
    )*};
}
pub(crate) use records;

// The Raft log.
records! {
    struct Entry { term: Term, index: Index, payload: Payload }
    enum Payload {
        Genesis(genesis: Box<Genesis>),
        Confirmed,
        Blank,
        Configuration(configuration: Configuration),
        Open(owner: SessionOwner),
        Commands(batch: Batch),
        SnapshotPoint,
        Sealed { target: Box<Summary> },
        Reopened { seal: Position },
        Resolved { discard: Generation, epoch: u32 },
        Established,
        SharedName(name: NodeName),
        Rules(rules: Rules),
        Tick(time: LogTime, limits: Box<EventLimits>),
        EventsLost(offsets: Range<u64>),
        Deleted,
        RetainingSeal { target: Box<Summary> },
    }
    struct Genesis {
        group: GroupId,
        nonce: [u8; 32],
        creator: Member,
        parent: Option<Generation>,
        epoch: u32,
        created_at: WallTime,
        rules: Rules,
        retention: Retention,
    }
    struct Rules {
        release: u16,
        machine: UniqueId,
        sessions_max: u32,
        session_bytes_max: u32,
        snapshot_interval: u64,
        snapshot_bytes: u64,
        requires_tickets: bool,
    }
    struct Retention {
        messages: Option<u64>,
        bytes: Option<u64>,
        age: Option<Duration>,
        producer_expiry: Duration,
        duplicate_window: Duration,
    }
    struct Configuration {
        voters: BTreeSet<Member>,
        change: VoterChange,
        demotions: BTreeMap<PeerId, u32>,
    }
    struct VoterChange {
        incoming: BTreeSet<Member>,
        outgoing: BTreeSet<Member>,
        demoted: BTreeSet<Member>,
    }
    struct Batch {
        session: SessionId,
        first: Sequence,
        acked_through: Sequence,
        time: LogTime,
        commands: Commands,
    }
    struct Commands { count: u32, kind: CommandKind, bytes: Bytes }
    enum CommandKind {
        Application,
        Restore,
        Retention,
        Close,
    }
    struct SessionOwner { member: Member, run: Run, is_client: bool }
    struct Member { peer: PeerId, incarnation: Incarnation }
    struct Run { boot: u64, id: u64 }
    struct Position { term: Term, index: Index }
    struct LogTime { wall: WallTime, elapsed: u64 }
    struct EventLimits { floor: u64, retention: Retention }
}

// The state of a member, and its snapshots.
records! {
    struct HardState {
        incarnation: Incarnation,
        boot: u64,
        runs: Runs,
        generation: Option<Generation>,
        term: Term,
        vote: Option<Member>,
        seals: [Option<Seal>; 4],
        is_suspended: bool,
        deletions: Deletions,
    }
    struct Runs(ids: [u64; 8])
    struct Deletions(origins: [Option<(u32, Origin)>; 32])
    struct Seal { summary: Summary, commands: u64, into: Generation, at: Position }
    struct Summary {
        generation: Generation,
        epoch: u32,
        is_established: bool,
        created_at: WallTime,
        recoveries: u8,
        last_write: Position,
        inherited: Option<LastWrite>,
        overrules: Option<Generation>,
    }
    struct LastWrite { generation: Generation, at: Position, earlier: Position }
    struct Winner { generation: Generation, epoch: u32 }
    struct Ancestor { generation: Generation, at: Position, promise_digest: Option<Digest> }
    struct Manifest {
        generation: Generation,
        position: Position,
        configuration: Configuration,
        configured_at: Index,
        chunks: Vec<Digest>,
        len: u64,
    }
    enum LeadershipPreference {
        Normal,
        Reluctant { factor: u32 },
        Observer,
    }
}

// Event files and backups.
records! {
    struct EventBatch {
        first: u64,
        count: u32,
        epoch: EventEpoch,
        index: Index,
        time: LogTime,
        digests: BatchDigests,
        bytes: Bytes,
    }
    struct BatchDigests { before: EventDigest, after: EventDigest, is_opaque: bool }
    struct Version { generation: Generation, index: Index }
}

// Parts of the registrations of a bootstrap peer. `creation::stored` has the remaining records.
records! {
    enum Storage {
        InMemory,
        Durable,
    }
    struct PublicKey { key: [u8; 32], salt: Digest }
}

/// Makes each type its own record. These types are numbers and byte strings without any structure.
macro_rules! scalars {
    ($($type:ty),*) => {$(
        impl Stored for $type {
            type Record = Self;

            fn to_record(&self) -> Self {
                Clone::clone(self)
            }

            fn from_record(record: Self) -> Self {
                record
            }
        }
    )*};
}

scalars! { bool, u8, u16, u32, u64, Range<u64>, Bytes, String, Duration, WallTime }
scalars! { Digest, GroupId, Incarnation, PeerId, Signature, UniqueId }
scalars! { EventDigest, EventEpoch, Generation, Index, NodeName, Origin, Sequence, SessionId, Term }

impl<T: Stored> Stored for Box<T> {
    type Record = Box<T::Record>;

    fn to_record(&self) -> Self::Record {
        Box::new(T::to_record(self))
    }

    fn from_record(record: Self::Record) -> Self {
        Self::new(T::from_record(*record))
    }
}

impl<T: Stored> Stored for Option<T> {
    type Record = Option<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.as_ref().map(T::to_record)
    }

    fn from_record(record: Self::Record) -> Self {
        record.map(T::from_record)
    }
}

impl<T: Stored, const N: usize> Stored for [T; N]
where
    [T::Record; N]: Serialize + DeserializeOwned,
{
    type Record = [T::Record; N];

    fn to_record(&self) -> Self::Record {
        self.each_ref().map(T::to_record)
    }

    fn from_record(record: Self::Record) -> Self {
        record.map(T::from_record)
    }
}

impl<T: Stored> Stored for Vec<T> {
    type Record = Vec<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.iter().map(T::to_record).collect()
    }

    fn from_record(record: Self::Record) -> Self {
        record.into_iter().map(T::from_record).collect()
    }
}

impl<T: Stored> Stored for Arc<[T]> {
    type Record = Vec<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.iter().map(T::to_record).collect()
    }

    fn from_record(record: Self::Record) -> Self {
        record.into_iter().map(T::from_record).collect()
    }
}

impl<T: Stored + Ord> Stored for BTreeSet<T> {
    type Record = Vec<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.iter().map(T::to_record).collect()
    }

    fn from_record(record: Self::Record) -> Self {
        record.into_iter().map(T::from_record).collect()
    }
}

impl<K: Stored + Ord, V: Stored> Stored for BTreeMap<K, V> {
    type Record = Vec<(K::Record, V::Record)>;

    fn to_record(&self) -> Self::Record {
        let record = |(key, value): (&K, &V)| (key.to_record(), value.to_record());
        self.iter().map(record).collect()
    }

    fn from_record(record: Self::Record) -> Self {
        record.into_iter().map(<(K, V)>::from_record).collect()
    }
}

macro_rules! tuple {
    ($($type:ident $index:tt),*) => {
        impl<$($type: Stored),*> Stored for ($($type),*) {
            type Record = ($($type::Record),*);

            fn to_record(&self) -> Self::Record {
                ($(self.$index.to_record()),*)
            }

            fn from_record(record: Self::Record) -> Self {
                ($($type::from_record(record.$index)),*)
            }
        }
    };
}

tuple!(A 0, B 1);
tuple!(A 0, B 1, C 2);

impl Genesis {
    /// Returns the id of the generation that this entry starts.
    #[must_use]
    pub fn generation(&self) -> Generation {
        // A deliberate bug sets the nonce to zero in order to make generation ids repeat. The
        // creator's incarnation is random too, so the id omits it in that case.
        #[cfg(feature = "testing")]
        if self.nonce == [0; 32] {
            return Generation(Digest::of("smalti generation", &[self.group.as_bytes()]));
        }
        let encoded = wire::encode(&self.to_record()).expect("numbers and ids can be encoded");
        Generation(Digest::of("smalti generation", &[&encoded]))
    }
}

impl Retention {
    /// Encodes the command that sets these limits. The command's output is empty.
    #[doc(hidden)]
    #[must_use]
    pub fn command(&self) -> Commands {
        CommandsBuilder::single(CommandKind::Retention, &self.to_record())
    }
}
