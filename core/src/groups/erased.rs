//! The type-erased wrapper of an application's state machine. Consensus is compiled only for this
//! type.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smalti_base::id::{Digest, UniqueId};
use smalti_base::wire;
use smalti_consensus as consensus;
use smalti_consensus::{
    self, ApplyContext, ChunkReader, ChunkStream, FrozenState, Index, LeadershipPreference,
    OutputsBuilder, Position, RestoreError, StopReason, Version,
};

use super::bytewise::{Bytewise, CommandReply, TypedMachine};
use super::commands::CommandWriter;
use super::error::Stopped;
use super::frozen::SnapshotSizes;
use super::machine::StateMachine;
use crate::observer::{self, Event};
use crate::runtime::Variation;

/// The reason why a state machine has stopped, which is set at most once.
type FailureCell = Arc<OnceLock<Stopped>>;

/// A type-erased state machine that catches the application's panics. A panic stops this state
/// machine, but not the node.
pub(super) struct ErasedMachine {
    machine: Box<dyn Bytewise>,
    writer: Arc<CommandWriter>,
    /// The log entries that an operator has told the members to skip.
    skipped: BTreeSet<Position>,
    sizes: SnapshotSizes,
    failed: FailureCell,
    /// Whether the state has changed since it was last published.
    changed: Cell<bool>,
    /// The last published version.
    published: Cell<Option<Version>>,
}

impl ErasedMachine {
    pub(super) fn new<M: StateMachine>(machine: M) -> Self {
        let writer = Arc::new(match machine.values() {
            Some(values) => CommandWriter::of_values(values),
            None => CommandWriter::of::<M>(),
        });
        Self {
            machine: Box::new(TypedMachine::new(machine, writer.clone())),
            writer,
            skipped: BTreeSet::new(),
            sizes: SnapshotSizes::new(&Variation::default()),
            failed: FailureCell::default(),
            changed: Cell::new(false),
            published: Cell::new(None),
        }
    }

    /// Returns the encoder for this state machine's commands.
    pub(super) const fn writer(&self) -> &Arc<CommandWriter> {
        &self.writer
    }

    /// Adds log entries whose commands are skipped.
    pub(super) fn skipping(mut self, entries: BTreeSet<Position>) -> Self {
        self.skipped.extend(entries);
        self
    }

    /// Applies a simulation's snapshot sizes.
    pub(super) fn with_variation(mut self, variation: &Variation) -> Self {
        self.sizes = SnapshotSizes::new(variation);
        self
    }

    /// Checks that the state of a backup can be [restored](consensus::StateMachine::restore_backup)
    /// here.
    ///
    /// # Errors
    /// Fails if the state cannot be decoded or is rejected, or if the state machine has failed.
    pub(super) fn can_restore_backup(&self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        let checked = guard(&self.failed, || self.machine.can_restore_backup(chunks));
        checked.unwrap_or_else(|| Err(RestoreError("the state machine has failed".to_owned())))
    }

    /// Returns the digest and the length in bytes of the encoded state, or `None` after a failure.
    pub(super) fn digest(&self) -> Option<(Digest, usize)> {
        guard(&self.failed, || self.machine.digest())
    }

    /// See [`StateMachine::leadership_preference`].
    pub(super) fn leadership_preference(&self) -> LeadershipPreference {
        self.machine.leadership_preference()
    }

    /// Returns the reason why the state machine has failed, if it has. Results produced after the
    /// failure must not be trusted.
    pub(super) fn failed(&self) -> Option<&Stopped> {
        self.failed.get()
    }

    /// Publishes the state if the state or its version has changed.
    pub(super) fn publish(&self, version: Option<Version>) {
        let (changed, before) = (self.changed.replace(false), self.published.replace(version));
        if changed || before != version {
            guard(&self.failed, || self.machine.publish(version));
        }
    }

    /// See [`StateMachine::needs_validation`].
    pub(super) fn needs_validation(&self) -> bool {
        guard(&self.failed, || self.machine.needs_validation()) == Some(true)
    }

    /// Validates the state if it needs validation. The node must have caught up.
    pub(super) fn validate(&self) {
        if self.needs_validation() {
            guard(&self.failed, || self.machine.validate());
            self.check_refusal();
        }
    }

    /// See [`StateMachine::prepare_for_job`].
    pub(super) fn prepare_for_job(&self) {
        guard(&self.failed, || self.machine.prepare_for_job());
    }

    /// Marks the state as changed, and records a failure if the state machine refuses the state.
    fn check_refusal(&self) {
        self.changed.set(true);
        if let Some(Some(reason)) = guard(&self.failed, || self.machine.refusal()) {
            // The cell is still empty, because `guard` runs no code once a failure is recorded.
            let _ = self.failed.set(reason);
        }
    }

    /// Runs a query. `M` must be the type of the wrapped state machine.
    ///
    /// # Errors
    /// Fails if the state machine panics or has already failed.
    pub(super) fn query<M: StateMachine>(
        &self,
        query: M::Query,
    ) -> Result<M::QueryResult, Stopped> {
        let machine: &dyn Any = &*self.machine;
        let answer = guard(&self.failed, || {
            let machine = machine.downcast_ref::<TypedMachine<M>>();
            let machine = machine.expect("the query type matches the group's state machine");
            machine.machine.query(query)
        });
        answer.ok_or_else(|| self.failed().cloned().unwrap_or(Stopped::ShutDown))
    }
}

/// Runs application code. Returns `None` if the code panics or the state machine has already
/// failed, in which case the state may be inconsistent.
fn guard<R>(failed: &FailureCell, run: impl FnOnce() -> R) -> Option<R> {
    guard_with(failed, Stopped::Panicked, run)
}

/// Like [`guard`], but converts the panic message with `error`.
fn guard_with<R>(
    failed: &FailureCell,
    error: impl FnOnce(String) -> Stopped,
    run: impl FnOnce() -> R,
) -> Option<R> {
    if failed.get().is_some() {
        return None;
    }
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(result) => Some(result),
        Err(payload) => {
            // This cannot fail, because no application code runs after the first panic.
            let _ = failed.set(error(panic_message(&*payload)));
            None
        }
    }
}

/// Returns the message of a panic.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    let panic_message = payload.downcast_ref::<&str>().copied();
    let panic_message =
        panic_message.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    panic_message
        .unwrap_or("panic without a message")
        .to_owned()
}

const fn entry_of(context: ApplyContext) -> Position {
    Position {
        term: context.term,
        index: context.index,
    }
}

impl consensus::StateMachine for ErasedMachine {
    type Frozen = Frozen;

    fn signature(&self) -> UniqueId {
        self.machine.signature()
    }

    fn expect(&mut self, label: u64) {
        self.machine.expect(label);
    }

    fn apply(&mut self, context: ApplyContext, command: &[u8]) -> Bytes {
        let mut outputs = OutputsBuilder::default();
        self.apply_batch(context, &mut std::iter::once(command), &mut outputs);
        let output = outputs.finish(context.index).get(0);
        // The worker checks for a failure before it uses this output.
        output.unwrap_or_default()
    }

    fn apply_batch(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        let entry = entry_of(context);
        if self.skipped.contains(&entry) {
            let refused = wire::encode(&CommandReply::<()>::Undecodable);
            let refused = refused.expect("a unit variant can be encoded");
            commands.for_each(|_| outputs.push(&refused));
            return;
        }
        let machine = &mut self.machine;
        let poisoned = |reason| Stopped::Poisoned { entry, reason };
        // The outputs are ignored after a panic.
        guard_with(&self.failed, poisoned, || {
            machine.apply(context, commands, outputs);
        });
        self.check_refusal();
    }

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        let (entry, machine) = (entry_of(context), &mut self.machine);
        if !self.skipped.contains(&entry) {
            let poisoned = |reason| Stopped::Poisoned { entry, reason };
            guard_with(&self.failed, poisoned, || machine.on_timer(context, id));
            self.check_refusal();
        }
    }

    fn freeze(&self) -> Frozen {
        Frozen {
            snapshot: guard(&self.failed, || self.machine.snapshot(self.sizes)),
            failed: self.failed.clone(),
        }
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        observer::report(Event::SnapshotRestored);
        let machine = &mut self.machine;
        let restored = guard(&self.failed, || machine.restore(chunks.clone(), self.sizes));
        if let Err(error) = chunks.check() {
            // A collection reads its chunks during the restore, and would report this as a refusal.
            let _ = self.failed.set(StopReason::from(error).into());
        }
        self.check_refusal();
        match self.failed() {
            Some(reason) => Err(RestoreError(reason.to_string())),
            None => restored.unwrap_or(Ok(())),
        }
    }

    fn restore_backup(
        &mut self,
        context: ApplyContext,
        chunks: &[Bytes],
    ) -> Result<(), RestoreError> {
        let entry = entry_of(context);
        if self.skipped.contains(&entry) {
            return Err(RestoreError(
                "the entry was skipped by an operator".to_owned(),
            ));
        }
        let machine = &mut self.machine;
        let poisoned = |reason| Stopped::Poisoned { entry, reason };
        if let Some(Err(error)) =
            guard_with(&self.failed, poisoned, || machine.restore_backup(chunks))
        {
            // Stop this member. Members with another build may have restored the backup, so this
            // member's state could diverge from theirs.
            let _ = self.failed.set(poisoned(error.0));
        }
        self.check_refusal();
        Ok(())
    }

    fn size_hint(&self) -> usize {
        guard(&self.failed, || self.machine.size_hint()).unwrap_or(usize::MAX)
    }

    fn is_canonical(&self) -> bool {
        self.machine.is_canonical()
    }

    fn small_len_max(&self) -> u64 {
        self.sizes.small_len_max as u64
    }

    fn may_be_large(&self) -> bool {
        guard(&self.failed, || self.machine.may_be_large(self.sizes)) == Some(true)
    }

    fn take_digests(&self) -> Vec<(Index, Digest)> {
        self.machine.digests().take()
    }
}

/// A snapshot of the state machine.
pub(super) struct Frozen {
    /// `None` if the state machine has failed.
    snapshot: Option<Box<dyn FrozenState + Send + Sync>>,
    failed: FailureCell,
}

impl FrozenState for Frozen {
    fn chunks(&self, len: usize) -> Option<Vec<Bytes>> {
        let snapshot = self.snapshot.as_ref()?;
        guard(&self.failed, || snapshot.chunks(len)).flatten()
    }

    fn is_restorable(&self, len: usize) -> bool {
        let snapshot = self.snapshot.as_ref();
        let checked = snapshot.and_then(|it| guard(&self.failed, || it.is_restorable(len)));
        checked.unwrap_or_default()
    }

    fn large_chunks(&self, len: usize) -> Option<ChunkStream> {
        let (mut chunks, failed) = (
            self.snapshot.as_ref()?.large_chunks(len)?,
            self.failed.clone(),
        );
        let next = move || guard(&failed, || chunks.next()).unwrap_or(Some(None));
        Some(Box::new(std::iter::from_fn(next)))
    }

    fn is_large(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|it| it.is_large())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};
    use smalti_base::{unique_id, wire};
    use smalti_consensus::{Index, StateMachine as _, Term};

    use super::*;
    use crate::groups::commands::with_schema;
    use crate::groups::{Serialized, Snapshot};

    /// A state machine that sums its commands. It panics on the command 13, and refuses its state
    /// if the sum is 100.
    #[derive(Default)]
    struct Fragile(u32);

    impl StateMachine for Fragile {
        type Command = u32;
        type Output = u32;
        type Query = u32;
        type QueryResult = u32;
        type Snapshot = Serialized<u32>;

        fn signature(&self) -> UniqueId {
            unique_id!("fragile")
        }
        fn apply(&mut self, command: u32, _context: ApplyContext) -> u32 {
            assert!(command != 13, "unlucky");
            self.0 += command;
            self.0
        }
        fn query(&self, add: u32) -> u32 {
            self.0 + add
        }
        fn snapshot(&self) -> Serialized<u32> {
            Serialized(self.0)
        }
        fn restore(&mut self, snapshot: Serialized<u32>) {
            self.0 = snapshot.0;
        }
        fn refusal(&self) -> Option<String> {
            (self.0 == 100).then(|| "a hundred".to_owned())
        }
    }

    /// The position at which these tests apply commands.
    const ENTRY: Position = Position {
        term: Term(1),
        index: Index(1),
    };

    /// Applies an encoded command.
    fn apply(machine: &mut ErasedMachine, command: &[u8]) -> Bytes {
        let context = ApplyContext::new(Index(1), Term(1));
        let command = with_schema(machine.writer(), command);
        machine.apply(context, &command)
    }

    #[test]
    fn commands_and_snapshots_round_trip() {
        let mut machine = ErasedMachine::new(Fragile::default());
        let answer = apply(&mut machine, &wire::encode(&7_u32).unwrap());
        assert_eq!(wire::decode(&answer), Ok(CommandReply::Output(7_u32)));
        let chunks = machine.freeze().chunks(1).unwrap();
        let mut other = ErasedMachine::new(Fragile::default());
        other.restore(ChunkReader::new(&chunks)).unwrap();
        assert_eq!(other.query::<Fragile>(1), Ok(8));
    }

    /// A counter whose state is compared between members.
    #[derive(Default)]
    struct Compared(u8);

    struct Exact(u8);

    impl Snapshot for Exact {
        const CANONICAL: bool = true;

        fn chunks(&self, _: usize) -> Vec<Bytes> {
            vec![Bytes::copy_from_slice(&[self.0])]
        }
        fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
            Ok(Self(chunks[0][0]))
        }
    }

    impl StateMachine for Compared {
        type Command = u8;
        type Output = ();
        type Query = ();
        type QueryResult = u8;
        type Snapshot = Exact;
        const COMMANDS_DESCRIBE_THEMSELVES: bool = true;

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
        let mut machine = ErasedMachine::new(Compared::default());
        let initial = machine.freeze().chunks(1).unwrap();
        let context = ApplyContext::new(Index(1), Term(1));
        machine.apply(context, &[7]);
        let old_snapshot = machine.freeze();
        assert!(old_snapshot.chunks(1).is_some());
        assert_eq!(machine.take_digests().len(), 1);
        machine.restore(ChunkReader::new(&initial)).unwrap();
        // This happens if the application reads the state of a discarded generation.
        assert!(old_snapshot.chunks(1).is_some());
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

    /// Applies encoded commands as one batch, and returns their results.
    fn apply_batch<T: DeserializeOwned>(
        machine: &mut ErasedMachine,
        commands: &[&[u8]],
    ) -> Vec<CommandReply<T>> {
        let context = ApplyContext::new(Index(1), Term(1));
        let commands = commands.iter();
        let commands: Vec<_> = commands
            .map(|command| with_schema(machine.writer(), command))
            .collect();
        let mut outputs = OutputsBuilder::default();
        machine.apply_batch(context, &mut commands.iter().map(|it| &**it), &mut outputs);
        let outputs = outputs.finish(context.index);
        let outputs = outputs.iter().flatten();
        outputs
            .map(|output| wire::decode(output).unwrap())
            .collect()
    }

    #[test]
    fn consecutive_commands_are_applied_as_one_batch() {
        let mut machine = ErasedMachine::new(BatchSum::default());
        let commands: [&[u8]; 5] = [&[1], &[2], &[0xff; 9], &[0xff; 9], &[4]];
        let (three, four) = (CommandReply::Output(3_u32), CommandReply::Output(4));
        assert_eq!(
            apply_batch(&mut machine, &commands),
            [
                CommandReply::Output(3),
                three,
                CommandReply::Undecodable,
                CommandReply::Undecodable,
                four
            ]
        );
        assert_eq!(machine.query::<BatchSum>(()), Ok(vec![3, 4]));
        assert_eq!(
            apply_batch::<u32>(&mut ErasedMachine::new(Fragile(5)), &commands).len(),
            5
        );
    }

    #[test]
    fn state_machine_stops_if_it_returns_too_few_outputs() {
        let mut machine = ErasedMachine::new(BatchSum::default());
        apply_batch::<u32>(&mut machine, &[&[6], &[7]]);
        let panic_message = machine.failed().unwrap().to_string();
        assert!(
            panic_message.contains("one output for each command"),
            "{panic_message}"
        );
        assert_eq!(apply_batch::<u32>(&mut machine, &[&[1]]), []);
    }

    #[test]
    fn undecodable_command_is_answered_without_effect() {
        let mut machine = ErasedMachine::new(Fragile::default());
        let answer = apply(&mut machine, &[0xff; 9]);
        assert_eq!(wire::decode(&answer), Ok(CommandReply::<u32>::Undecodable));
        assert_eq!(
            (machine.query::<Fragile>(0), machine.failed()),
            (Ok(0), None)
        );
    }

    #[test]
    fn excessively_nested_commands_and_snapshots_are_rejected() {
        #[derive(Serialize, Deserialize)]
        struct Chain(Option<Box<Chain>>);

        /// A state machine that ignores its commands.
        struct Idle;

        impl StateMachine for Idle {
            type Command = Chain;
            type Output = ();
            type Query = ();
            type QueryResult = ();
            type Snapshot = Serialized<Chain>;

            fn signature(&self) -> UniqueId {
                unique_id!("idle")
            }
            fn apply(&mut self, _command: Chain, _context: ApplyContext) {}
            fn query(&self, (): ()) {}
            fn snapshot(&self) -> Serialized<Chain> {
                Serialized(Chain(None))
            }
            fn restore(&mut self, _snapshot: Serialized<Chain>) {}
        }

        let endless = Bytes::from(vec![1; 1 << 20]);
        let mut machine = ErasedMachine::new(Idle);
        let answer = apply(&mut machine, &endless);
        assert_eq!(wire::decode(&answer), Ok(CommandReply::<()>::Undecodable));
        let answers = apply_batch(&mut machine, &[&endless, &[0]]);
        assert_eq!(
            answers,
            [CommandReply::Undecodable, CommandReply::Output(())]
        );
        assert!(machine.restore(ChunkReader::new(&[endless])).is_err());
        assert!(machine.failed().is_none());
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
                generation: consensus::Generation(Digest::from_bytes([1; 32])),
                index: Index(index),
            })
        };
        let mut machine = ErasedMachine::new(Publishing::default());
        machine.publish(None);
        machine.publish(version(1));
        apply(&mut machine, &wire::encode(&()).unwrap());
        machine.publish(version(2));
        machine.publish(version(2));
        machine.publish(version(3));
        let published = machine.query::<Publishing>(());
        assert_eq!(published, Ok([1, 2, 3].map(version).into()));
    }

    #[test]
    fn after_a_panic_nothing_is_applied_answered_or_saved() {
        let mut machine = ErasedMachine::new(Fragile::default());
        apply(&mut machine, &wire::encode(&13_u32).unwrap());
        let unlucky = Stopped::Poisoned {
            entry: ENTRY,
            reason: "unlucky".to_owned(),
        };
        assert_eq!(machine.failed(), Some(&unlucky));
        assert!(apply(&mut machine, &wire::encode(&1_u32).unwrap()).is_empty());
        assert_eq!(machine.query::<Fragile>(0), Err(unlucky));
        assert_eq!(machine.freeze().chunks(8), None);
        assert!(machine.restore(ChunkReader::new(&[])).is_err());
    }

    #[test]
    fn skipped_entry_is_rejected_and_later_entries_are_applied() {
        let mut machine = ErasedMachine::new(Fragile::default()).skipping([ENTRY].into());
        let answer = apply(&mut machine, &wire::encode(&13_u32).unwrap());
        assert_eq!(wire::decode(&answer), Ok(CommandReply::<u32>::Undecodable));
        let context = ApplyContext::new(Index(2), Term(1));
        let command = with_schema(machine.writer(), &wire::encode(&1_u32).unwrap());
        let answer = machine.apply(context, &command);
        assert_eq!(wire::decode(&answer), Ok(CommandReply::Output(1_u32)));
    }

    #[test]
    fn refused_state_stops_the_state_machine() {
        let refused = Stopped::Refused("a hundred".to_owned());
        let mut machine = ErasedMachine::new(Fragile::default());
        apply(&mut machine, &wire::encode(&100_u32).unwrap());
        assert_eq!(machine.failed(), Some(&refused));
        assert_eq!(machine.freeze().chunks(8), None);
        let mut other = ErasedMachine::new(Fragile::default());
        let mut chunks = ErasedMachine::new(Fragile::default())
            .freeze()
            .chunks(8)
            .unwrap();
        chunks.splice(1.., Serialized(100_u32).chunks(8));
        assert!(other.restore(ChunkReader::new(&chunks)).is_err());
        assert_eq!(other.failed(), Some(&refused));
    }
}
