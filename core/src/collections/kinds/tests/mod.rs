//! Model tests that compare each collection with a standard library equivalent.
//!
//! Random batches are applied to three state machines, one of which is occasionally restored from a
//! snapshot.

mod cells;
mod hostile;
mod large;
mod map;
mod operations;
mod queue;
mod replies;
mod set;
mod transactions;
mod ttl;
mod vec;
mod versions;

use std::fmt::Debug;
use std::marker::PhantomData;

use bytes::Bytes;
use proptest::prelude::*;
use serde::Serialize;
use smalti_base::id::Digest;
use smalti_base::wire;
use smalti_collections::codec::Decoder;
use smalti_collections::command::OperationFailure;
use smalti_collections::{
    AnyChange, AnyKey, AnyValue, Collection, Command, Encode, Encoder, History, Operations,
    OutOfBounds, Outcome, Reply,
};
use smalti_consensus::application::ApplyContext;
use smalti_consensus::ids::{Index, Term};
use smalti_consensus::storage::{ChunkReader, RestoreError};

use self::operations::HasOperations;
use self::replies::reply;

/// A state machine with typed access to its contents.
struct MachineUnderTest<C> {
    machine: smalti_collections::CollectionMachine,
    collection: PhantomData<C>,
}

impl<C: Collection> Default for MachineUnderTest<C> {
    fn default() -> Self {
        Self {
            machine: smalti_collections::CollectionMachine::new::<C>(),
            collection: PhantomData,
        }
    }
}

impl<C: Collection> MachineUnderTest<C> {
    fn apply(&mut self, index: Index, operations: &Operations) -> Outcome {
        self.machine
            .apply(entry(index), &operations.command(0, None))
            .outcome
    }

    /// Applies operations that may be malformed.
    fn apply_raw(&mut self, count: u32, operations: &[u8]) -> Outcome {
        let command = Command {
            count,
            operations,
            ..Command::default()
        };
        self.machine.apply(entry(Index(1)), &command).outcome
    }

    fn contents(&self) -> C {
        self.machine.freeze().into_collection()
    }

    fn history(&self) -> &History<AnyChange> {
        self.machine.history()
    }

    fn freeze(&self) -> TypedSnapshot<C> {
        TypedSnapshot {
            frozen: self.machine.freeze(),
            collection: PhantomData,
        }
    }

    fn restore(&mut self, frozen: &TypedSnapshot<C>) {
        self.machine
            .restore(ChunkReader::new(&frozen.chunks(100)))
            .unwrap();
    }
}

/// A snapshot with typed access to its contents.
struct TypedSnapshot<C> {
    frozen: smalti_collections::FrozenContents,
    collection: PhantomData<C>,
}

impl<C: Collection> TypedSnapshot<C> {
    fn chunks(&self, len: usize) -> Vec<Bytes> {
        self.frozen.chunks(len)
    }

    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        let mut machine = MachineUnderTest::default();
        machine.machine.restore(ChunkReader::new(chunks))?;
        Ok(machine.freeze())
    }
}

impl<C: Collection + PartialEq> PartialEq for TypedSnapshot<C> {
    fn eq(&self, other: &Self) -> bool {
        let [this, other] = [self, other].map(|it| it.frozen.clone().into_collection::<C>());
        this == other
    }
}

impl<C: Collection + Debug> Debug for TypedSnapshot<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.frozen.clone().into_collection::<C>().fmt(f)
    }
}

/// Builds a collection from snapshot items.
fn from_items<C: Collection>(
    items: impl IntoIterator<Item = impl Encode>,
) -> Result<C, RestoreError> {
    let mut contents = C::empty();
    for item in items {
        let mut encoder = Encoder::default();
        item.encode(&mut encoder).unwrap();
        contents.restore_next(&mut Decoder::new(&encoder.bytes))?;
    }
    Ok(C::of(contents.into()))
}

fn entry(index: Index) -> ApplyContext<'static> {
    ApplyContext::new(index, Term(1))
}

/// A simple reference implementation of a collection.
trait Model: Clone + Default + Debug + PartialEq {
    type Collection: HasOperations<Operation: Clone + Debug> + PartialEq + Debug;

    /// Executes an operation.
    fn apply(&mut self, operation: OperationOf<Self>) -> Result<Reply, OperationFailure>;
    /// Applies a change from the change stream.
    fn apply_change(&mut self, change: ChangeOf<Self>);
    /// Returns the expected contents of the collection.
    fn expected(&self) -> Self::Collection;
}

type OperationOf<M> = <<M as Model>::Collection as HasOperations>::Operation;
type ChangeOf<M> = <<M as Model>::Collection as Collection>::Change;

/// Returns the digest of the snapshot that a member would send.
fn digest<C: Collection>(frozen: &TypedSnapshot<C>, len: usize) -> Digest {
    let chunks = frozen.chunks(len);
    let parts: Vec<&[u8]> = chunks.iter().map(|chunk| &chunk[..]).collect();
    Digest::of("state", &parts)
}

fn command<C: HasOperations>(operations: &[C::Operation]) -> Operations {
    let mut batch = Operations::default();
    for operation in operations {
        batch.push(&C::erase(operation.clone()));
    }
    assert_eq!(batch.error(), None);
    batch
}

/// One step of a test: a batch, and an optional chunk length. If the length is set, a member is
/// restored after the batch from a snapshot with chunks of that length.
type BatchStep<M> = (Vec<OperationOf<M>>, Option<usize>);

fn steps<M: Model>(
    operations: BoxedStrategy<OperationOf<M>>,
) -> impl Strategy<Value = Vec<BatchStep<M>>>
where
    OperationOf<M>: Clone + Debug,
{
    // Most batches have one operation, like most real writes.
    let len = prop_oneof![3 => Just(1..=1), 1 => Just(0..=6)];
    let batch = len.prop_flat_map(move |len| prop::collection::vec(operations.clone(), len));
    let chunk_len = prop_oneof![4 => Just(None), 1 => (0..200_usize).prop_map(Some)];
    prop::collection::vec((batch, chunk_len), 0..60)
}

/// Applies the batches, and checks every outcome and the final contents.
fn check<M: Model>(steps: Vec<BatchStep<M>>) -> Result<(), TestCaseError> {
    let mut model = M::default();
    let mut machines: [MachineUnderTest<M::Collection>; 3] = Default::default();
    let mut index = Index::ZERO;
    for (operations, chunk_len) in steps {
        index = index.next();
        let command = command::<M::Collection>(&operations);
        let mut after = model.clone();
        let replies: Result<Vec<_>, _> = (0..)
            .zip(operations)
            .map(|(position, it)| after.apply(it).map_err(|failure| (position, failure)))
            .collect();
        let expected = match replies {
            Ok(replies) => {
                model = after;
                Outcome::Applied(replies)
            }
            Err((position, failure)) => failure.at(position),
        };
        for machine in &mut machines {
            prop_assert_eq!(machine.apply(index, &command), expected.clone());
        }
        if let Some(len) = chunk_len {
            let chunks = machines[0].freeze().chunks(len);
            machines[2] = MachineUnderTest::default();
            machines[2].restore(&TypedSnapshot::from_chunks(&chunks).unwrap());
        }
    }
    for machine in &machines {
        prop_assert_eq!(machine.contents(), model.expected());
        for len in [0, 1, 64, 1 << 20] {
            prop_assert_eq!(
                digest(&machine.freeze(), len),
                digest(&machines[0].freeze(), len)
            );
        }
    }
    // Replaying the changes must produce the same contents.
    let history = machines[0].history();
    let mut followed = M::default();
    for number in 0..history.end() {
        let entry = history
            .get(number)
            .flatten()
            .expect("no history entry should have been evicted");
        entry
            .changes
            .iter()
            .for_each(|it| followed.apply_change(M::Collection::change(it.clone())));
    }
    prop_assert_eq!(followed.expected(), model.expected());
    Ok(())
}

/// Generates strings from a small set, so that keys collide.
fn word() -> impl Strategy<Value = String> + Clone {
    prop::sample::select(vec![
        "",
        "a",
        "b",
        "be",
        "c",
        "long enough for a chunk of its own",
    ])
    .prop_map(str::to_owned)
}
