//! Adapts a collection to the `StateMachine` trait of groups.

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use smalti_base::id::UniqueId;
use smalti_base::schema::TypeInfo;
use smalti_base::sync::IgnorePoison;
use smalti_collections::{CollectionMachine, Command, FrozenContents, Outcome, SchemaConflict};
use smalti_consensus::{ApplyContext, ChunkReader, LeadershipPreference, RestoreError, Version};

use super::shared_snapshot::SharedSnapshot;
use super::view::ErasedView;
use crate::groups::{Snapshot, StateMachine};

/// The minimum size in bytes of a long command. The member creates a view of the contents before it
/// applies a long command.
///
/// Reads then use the view instead of blocking. This does not help if other commands immediately
/// precede the long one. The view has a cost, because the command must copy the parts of the
/// contents that it shares with the view. A long command has so many elements that this cost is
/// small per element.
const LONG_COMMAND: usize = 64 << 10;

/// The state that a member shares with the handles on its node.
pub(super) struct MemberShared {
    /// The contents that reads see.
    pub(super) snapshot: SharedSnapshot,
    /// The schema conflict that prevents this node from participating, if any.
    pub(super) conflict: OnceLock<SchemaConflict>,
}

impl MemberShared {
    /// Creates the shared state for an empty state machine.
    pub(super) fn new(machine: CollectionMachine) -> Self {
        Self {
            snapshot: SharedSnapshot::new(machine),
            conflict: OnceLock::new(),
        }
    }
}

/// A member of a collection's group.
pub(super) struct CollectionMember {
    /// The identifier of the collection's kind.
    kind: &'static str,
    /// The state machine, which is held here from the first applied command until the new contents
    /// are published. At other times it is in the shared snapshot. Only the member locks this
    /// mutex.
    machine: Mutex<Option<Box<CollectionMachine>>>,
    shared: Arc<MemberShared>,
    preference: LeadershipPreference,
    /// The error from the last failed snapshot restore.
    restore_error: Option<RestoreError>,
    /// A copy of [`CollectionMachine::is_hidden`] that can be read without a lock.
    is_hidden: Cell<bool>,
}

impl CollectionMember {
    pub(super) fn new(
        kind: &'static str,
        shared: Arc<MemberShared>,
        preference: LeadershipPreference,
    ) -> Self {
        Self {
            kind,
            machine: Mutex::new(None),
            shared,
            preference,
            restore_error: None,
            is_hidden: Cell::new(false),
        }
    }

    /// Takes the state machine from the shared snapshot if necessary, and returns it for mutation.
    fn machine(&mut self, leave_view: bool) -> &mut CollectionMachine {
        let snapshot = &self.shared.snapshot;
        let machine = self.machine.get_mut();
        let machine = machine.ignore_poison();
        machine.get_or_insert_with(|| snapshot.take(leave_view))
    }

    /// Loads `state`. If the local types cannot read it, reads continue to see the old contents.
    fn load(
        &mut self,
        state: &CollectionSnapshot,
        load: fn(&mut CollectionMachine, ChunkReader) -> Result<(), RestoreError>,
    ) {
        let machine = self.machine(true);
        let loaded = load(machine, state.reader());
        self.is_hidden = Cell::new(machine.is_hidden());
        self.restore_error = loaded.err();
    }

    fn lock(&self) -> MutexGuard<'_, Option<Box<CollectionMachine>>> {
        // Poisoning is harmless, because the state machine is only moved in and out.
        self.machine.lock().ignore_poison()
    }

    /// Calls `read` with the state machine, whether it is held here or in the shared snapshot.
    fn read<R>(&self, read: impl FnOnce(&CollectionMachine) -> R) -> R {
        match &*self.lock() {
            Some(machine) => read(machine),
            None => {
                let read = self
                    .shared
                    .snapshot
                    .with_machine(|machine, _| read(machine));
                read.expect("the state machine is either in the member or in the shared snapshot")
            }
        }
    }
}

impl Drop for CollectionMember {
    fn drop(&mut self) {
        // If the state machine is still here, the member failed before it could publish.
        let machine = self.lock().take();
        if let Some(machine) = machine {
            self.shared.snapshot.return_after_failure(machine);
        }
    }
}

impl StateMachine for CollectionMember {
    type Command = Command;
    type Output = Outcome;
    type Query = ();
    type QueryResult = ErasedView;
    type Snapshot = CollectionSnapshot;

    /// Commands carry the fingerprints of their element types.
    const COMMANDS_DESCRIBE_THEMSELVES: bool = true;

    /// Returns a signature that omits the element types, so that nodes join the same group
    /// regardless of their types. Different value types are allowed within a group. Different key
    /// types are not, but a node must join the group to detect that conflict.
    fn signature(&self) -> UniqueId {
        UniqueId::from(self.kind)
    }

    fn values(&self) -> Option<TypeInfo> {
        Some(self.read(|machine| machine.types().values()))
    }

    fn apply(&mut self, command: Command, context: ApplyContext) -> Outcome {
        let machine = self.machine(command.encoded_len() >= LONG_COMMAND);
        let outcome = machine.apply_in(context, &command);
        self.is_hidden = Cell::new(machine.is_hidden());
        if matches!(outcome, Outcome::Unordered) {
            tracing::debug!(
                index = context.index.0,
                "write rejected: comparing its keys or priorities panicked"
            );
        }
        outcome
    }

    fn on_timer(&mut self, _id: u64, context: ApplyContext) {
        self.machine(false).expire(context);
    }

    fn query(&self, (): ()) -> ErasedView {
        self.read(|machine| ErasedView::of(machine, None))
    }

    fn size_hint(&self) -> usize {
        self.read(CollectionMachine::item_count)
    }

    fn snapshot(&self) -> CollectionSnapshot {
        CollectionSnapshot::Taken(self.read(CollectionMachine::freeze))
    }

    fn restore(&mut self, snapshot: CollectionSnapshot) {
        self.load(&snapshot, CollectionMachine::restore);
    }

    fn restore_backup(&mut self, backup: CollectionSnapshot) {
        self.load(&backup, CollectionMachine::restore_backup);
    }

    fn can_restore(&self, snapshot: &CollectionSnapshot) -> Result<(), RestoreError> {
        self.read(|machine| machine.can_restore(snapshot.reader()))
    }

    fn leadership_preference(&self) -> LeadershipPreference {
        self.preference
    }

    fn needs_validation(&self) -> bool {
        self.is_hidden.get()
    }

    fn validate(&self) {
        let mut machine = self.lock();
        let machine = machine.get_or_insert_with(|| self.shared.snapshot.take(true));
        machine.validate();
        self.is_hidden.set(machine.is_hidden());
    }

    fn prepare_for_job(&self) {
        self.lock()
            .get_or_insert_with(|| self.shared.snapshot.take_for_job());
    }

    fn publish(&self, version: Option<Version>) {
        let machine = self.lock().take();
        if self.is_hidden.get() {
            // The new contents are hidden from reads, which continue to see the earlier contents.
            // The published version must therefore not advance.
            if let Some(machine) = machine {
                let snapshot = &self.shared.snapshot;
                snapshot.publish(machine, snapshot.version());
            }
            return;
        }
        let Some(mut machine) = machine else {
            return self.shared.snapshot.advance_version(version);
        };
        if let Some(version) = version {
            machine.begin_history(version.index);
        }
        self.shared.snapshot.publish(machine, version);
    }

    fn refusal(&self) -> Option<String> {
        if let Some(error) = &self.restore_error {
            return Some(error.0.clone());
        }
        let conflict = self.read(|machine| machine.conflict().cloned())?;
        Some(self.shared.conflict.get_or_init(|| conflict).to_string())
    }
}

/// A snapshot of a member's state.
pub(super) enum CollectionSnapshot {
    /// A snapshot of the local state machine.
    Taken(FrozenContents),
    /// Chunks from another node or from storage. Only a state machine can decode them, because it
    /// knows the element types.
    Received(ChunkReader),
}

impl CollectionSnapshot {
    fn reader(&self) -> ChunkReader {
        match self {
            Self::Taken(frozen) => ChunkReader::new(&frozen.chunks(usize::MAX)),
            Self::Received(chunks) => chunks.clone(),
        }
    }
}

impl Snapshot for CollectionSnapshot {
    const CANONICAL: bool = true;

    fn chunks(&self, len: usize) -> Vec<Bytes> {
        match self {
            Self::Taken(frozen) => frozen.chunks(len),
            Self::Received(chunks) => chunks
                .clone()
                .read_to_end()
                .expect("a snapshot on disk is only restored"),
        }
    }

    fn lazy_chunks(&self, len: usize) -> Option<Box<dyn Iterator<Item = Bytes> + Send>> {
        match self {
            Self::Taken(frozen) => Some(Box::new(frozen.lazy_chunks(len))),
            Self::Received(_) => None,
        }
    }

    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        Self::from_lazy_chunks(ChunkReader::new(chunks))
    }

    fn from_lazy_chunks(chunks: ChunkReader) -> Result<Self, RestoreError> {
        Ok(Self::Received(chunks))
    }
}
