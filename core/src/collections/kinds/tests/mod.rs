//! Each collection against a model of the standard library: random batches, on three machines, one of which is restored
//! from chunks now and then.

mod cells;
mod hostile;
mod large;
mod map;
mod operations;
mod queue;
mod set;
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
use smalti_collections::command::Failure;
use smalti_collections::contents::PutError;
use smalti_collections::{
    AnyChange, Collection, Command, History, OutOfBounds, Outcome, Reply, SchemaConflict, Schemas,
};
use smalti_consensus::{Index, RestoreError};

use self::operations::Written;

/// A machine whose contents are seen as what they are.
struct Machine<C> {
    machine: smalti_collections::Machine,
    collection: PhantomData<C>,
}

impl<C: Collection> Default for Machine<C> {
    fn default() -> Self {
        Self {
            machine: smalti_collections::Machine::new::<C>(),
            collection: PhantomData,
        }
    }
}

impl<C: Collection> Machine<C> {
    fn apply(&mut self, index: Index, command: &Command) -> Outcome {
        self.machine.apply(index, command)
    }

    fn contents(&self) -> C {
        self.machine.freeze().into_collection()
    }

    fn history(&self) -> &History<AnyChange> {
        self.machine.history()
    }

    fn freeze(&self) -> Frozen<C> {
        Frozen {
            frozen: self.machine.freeze(),
            collection: PhantomData,
        }
    }

    fn restore(&mut self, frozen: &Frozen<C>) {
        self.machine.restore(&frozen.chunks(100)).unwrap();
    }
}

/// A state that is seen as what it is.
struct Frozen<C> {
    frozen: smalti_collections::Frozen,
    collection: PhantomData<C>,
}

impl<C: Collection> Frozen<C> {
    fn chunks(&self, len: usize) -> Vec<Bytes> {
        self.frozen.chunks(len)
    }

    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        let mut machine = Machine::default();
        machine.machine.restore(chunks)?;
        Ok(machine.freeze())
    }
}

impl<C: Collection + PartialEq> PartialEq for Frozen<C> {
    fn eq(&self, other: &Self) -> bool {
        let [this, other] = [self, other].map(|it| it.frozen.clone().into_collection::<C>());
        this == other
    }
}

impl<C: Collection + Debug> Debug for Frozen<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.frozen.clone().into_collection::<C>().fmt(f)
    }
}

/// The collection that has these items, as a snapshot holds them.
fn holding<C: Collection>(
    items: impl IntoIterator<Item = impl Serialize>,
) -> Result<C, RestoreError> {
    let (mut contents, schemas) = (C::empty(), schemas_of::<C>());
    for item in items {
        let item = Bytes::from(wire::encode(&item).unwrap());
        let mut from = Decoder::new(&item, &schemas, schemas.values().next());
        contents.put(&mut from).map_err(|error| match error {
            PutError::Malformed(error) => error,
            PutError::Refused(error) => RestoreError(error.to_string()),
        })?;
    }
    Ok(C::of(contents.into()))
}

/// Those of a collection that is written by these types alone.
fn schemas_of<C: Collection>() -> Schemas {
    let mut machine = Machine::<C>::default();
    assert_eq!(
        machine.apply(Index(1), &raw::<C>(0, &[])),
        Outcome::Applied(Vec::new())
    );
    (**machine.machine.schemas()).clone()
}

/// A command with these bytes for operations, from somebody with the collection's types, who does not know whether it knows them.
fn raw<C: Collection>(count: u32, operations: &[u8]) -> Command {
    Command::of_operations::<C>(count, operations)
}

/// What a collection must do, done simply.
trait Model: Clone + Default + Debug + PartialEq {
    type Collection: Written<Operation: Clone + Debug> + PartialEq + Debug;

    /// Carries out an operation.
    fn apply(&mut self, operation: OperationOf<Self>) -> Result<Reply, Failure>;
    /// Does what a change says.
    fn follow(&mut self, change: ChangeOf<Self>);
    /// What the collection must hold.
    fn expected(&self) -> Self::Collection;
}

type OperationOf<M> = <<M as Model>::Collection as Written>::Operation;
type ChangeOf<M> = <<M as Model>::Collection as Collection>::Change;

/// The digest of all that a member would send of its state.
fn digest<C: Collection>(frozen: &Frozen<C>, len: usize) -> Digest {
    let chunks = frozen.chunks(len);
    let parts: Vec<&[u8]> = chunks.iter().map(|chunk| &chunk[..]).collect();
    Digest::of("state", &parts)
}

fn command<C: Written>(operations: &[C::Operation]) -> Command {
    let encoded = operations.iter().map(|it| {
        let encoded = wire::encode(it).unwrap();
        assert!(C::again(&encoded) == encoded, "members write it otherwise");
        encoded
    });
    let encoded: Vec<u8> = encoded.flatten().collect();
    raw::<C>(operations.len() as u32, &encoded)
}

fn reply<R: Serialize>(value: R) -> Reply {
    Reply {
        encoded: wire::encode(&value).unwrap().into(),
        others: Vec::new(),
    }
}

/// A batch, and the length of chunks in which one member is given the state after it, if it is.
type Step<M> = (Vec<OperationOf<M>>, Option<usize>);

fn steps<M: Model>(operations: BoxedStrategy<OperationOf<M>>) -> impl Strategy<Value = Vec<Step<M>>>
where
    OperationOf<M>: Clone + Debug,
{
    // Most batches have one operation, as most writes do.
    let len = prop_oneof![3 => Just(1..=1), 1 => Just(0..=6)];
    let batch = len.prop_flat_map(move |len| prop::collection::vec(operations.clone(), len));
    let chunk_len = prop_oneof![4 => Just(None), 1 => (0..200_usize).prop_map(Some)];
    prop::collection::vec((batch, chunk_len), 0..60)
}

/// Applies the batches, and checks every outcome and all that is left.
fn check<M: Model>(steps: Vec<Step<M>>) -> Result<(), TestCaseError> {
    let mut model = M::default();
    let mut machines: [Machine<M::Collection>; 3] = Default::default();
    let mut index = Index::ZERO;
    for (operations, chunk_len) in steps {
        index = index.next();
        let command = command::<M::Collection>(&operations);
        let mut after = model.clone();
        let replies: Result<Vec<_>, _> = (0..)
            .zip(operations)
            .map(|(place, it)| after.apply(it).map_err(|failure| (place, failure)))
            .collect();
        let expected = match replies {
            Ok(replies) => {
                model = after;
                Outcome::Applied(replies)
            }
            Err((place, failure)) => failure.at(place),
        };
        for machine in &mut machines {
            prop_assert_eq!(machine.apply(index, &command), expected.clone());
        }
        if let Some(len) = chunk_len {
            let chunks = machines[0].freeze().chunks(len);
            machines[2] = Machine::default();
            machines[2].restore(&Frozen::from_chunks(&chunks).unwrap());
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
    // A reader that follows the changes comes to the same.
    let history = machines[0].history();
    let mut followed = M::default();
    for number in 0..history.end() {
        let entry = history.get(number).flatten().expect("nothing was dropped");
        entry
            .changes
            .iter()
            .for_each(|it| followed.follow(M::Collection::change(it.clone())));
    }
    prop_assert_eq!(followed.expected(), model.expected());
    Ok(())
}

/// A few short texts, so that they meet.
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
