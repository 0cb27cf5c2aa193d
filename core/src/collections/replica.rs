//! Adapts a collection to the `ReplicatedState` trait of groups.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::{Bytes, BytesMut};
use smalti_base::id::UniqueId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::value::{DecodeError, EncodeError};
use smalti_base::wire;
use smalti_collections::{CollectionMachine, Command, MapOperation, Outcome, Response};
use smalti_consensus::application::{
    ApplyBudget, ApplyContext, FrozenState, OutputsBuilder, ReplicatedState, StateRefusal,
};
use smalti_consensus::config::Config;
use smalti_consensus::ids::Version;
use smalti_consensus::storage::{ChunkReader, RestoreError};

use super::collection_kind::CollectionKind;
use super::deferred_drop::DeferredDrop;
use super::error::incompatible_key;
use super::shared_snapshot::{Readers, SharedSnapshot};
use super::view::ErasedView;
use crate::groups::{CommandCodec, push_output, push_refusal};
use crate::runtime::Spawner;

/// The minimum size in bytes of a long command. The member creates a view of the contents before it
/// applies a long command.
///
/// Reads then use the view instead of blocking. This does not help if other commands immediately
/// precede the long one. The view has a cost, because the command must copy the parts of the
/// contents that it shares with the view. A long command has so many elements that this cost is
/// small per element.
const LONG_COMMAND: usize = 64 << 10;

/// The state that a replica shares with the handles on its node.
pub(super) struct ReplicaShared {
    /// The contents that reads see.
    pub(super) snapshot: SharedSnapshot,
    /// The error for a key that prevents this node from participating, if any.
    pub(super) conflict: OnceLock<DecodeError>,
    spawner: Arc<dyn Spawner>,
}

impl ReplicaShared {
    /// Creates the shared state for an empty state machine.
    pub(super) fn new(machine: CollectionMachine, spawner: Arc<dyn Spawner>) -> Self {
        Self {
            snapshot: SharedSnapshot::new(machine),
            conflict: OnceLock::new(),
            spawner,
        }
    }
}

/// The replica of a collection on one member.
pub(super) struct CollectionReplica {
    /// The identifier of the collection's kind.
    kind: &'static str,
    /// The state machine, which is held here from the first applied command until the new contents
    /// are published. At other times it is in the shared snapshot. Only the member locks this
    /// mutex.
    machine: Mutex<Option<Box<CollectionMachine>>>,
    shared: Arc<ReplicaShared>,
    /// The member frees contents on a blocking thread if they exceed this budget.
    drop_budget: ApplyBudget,
    // Copies that the worker reads in every turn, without a lock.
    undecodable_values: u64,
    highest_required_version: u32,
}

impl CollectionReplica {
    pub(super) fn new(kind: &'static str, shared: Arc<ReplicaShared>) -> Self {
        Self {
            kind,
            machine: Mutex::new(None),
            shared,
            drop_budget: ApplyBudget::new(&Config::default()),
            undecodable_values: 0,
            highest_required_version: 0,
        }
    }

    /// Returns a view of the contents, without a version.
    pub(super) fn view(&self) -> ErasedView {
        self.read(|machine| ErasedView::of(machine, None))
    }

    /// Takes the state machine from the shared snapshot if necessary, and passes it to `change`.
    fn change<R>(
        &mut self,
        readers: Readers,
        change: impl FnOnce(&mut CollectionMachine) -> R,
    ) -> R {
        let machine = self.machine.get_mut().ignore_poison();
        let machine = machine.get_or_insert_with(|| self.shared.snapshot.take(readers));
        let result = change(machine);
        self.undecodable_values = machine.undecodable_values();
        self.highest_required_version = machine.highest_required_version();
        if let Some(conflict) = machine.conflict() {
            self.shared.conflict.get_or_init(|| conflict.clone());
        }
        result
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

impl Drop for CollectionReplica {
    fn drop(&mut self) {
        // If the state machine is still here, the member failed before it could publish.
        let machine = self.lock().take();
        if let Some(machine) = machine {
            self.shared.snapshot.return_after_failure(machine);
        }
    }
}

impl ReplicatedState for CollectionReplica {
    /// Returns a signature that omits the element types, so that nodes join the same group
    /// regardless of their types. Different value types are allowed within a group. Different key
    /// types are not, but a node must join the group to detect that conflict.
    fn signature(&self) -> UniqueId {
        UniqueId::from(self.kind)
    }

    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        outputs: &mut OutputsBuilder,
    ) {
        for bytes in commands {
            let Some(command) = Command::decode(bytes) else {
                push_refusal(outputs);
                continue;
            };
            let readers = if bytes.len() >= LONG_COMMAND {
                Readers::UseView
            } else {
                Readers::Wait
            };
            let response = self.change(readers, |machine| machine.apply(context, &command));
            if matches!(response.outcome, Outcome::Unordered) {
                tracing::debug!(
                    index = context.index.0,
                    "write rejected: comparing its keys or priorities panicked"
                );
            }
            push_output(outputs, |out| wire::encode_into(&response, out));
        }
    }

    fn on_timer(&mut self, context: ApplyContext, _id: u64) {
        self.change(Readers::Wait, |machine| machine.expire(context));
    }

    fn charge_commands(&self, commands: &mut dyn Iterator<Item = &[u8]>, budget: &mut ApplyBudget) {
        self.read(|machine| machine.charge_commands(commands, budget));
    }

    fn charge_timers(&self, elapsed: Duration, budget: &mut ApplyBudget) {
        self.read(|machine| machine.charge_expiry(elapsed, budget));
    }

    fn adds_data(&self) -> fn(&[u8]) -> bool {
        |bytes| Command::decode(bytes).is_none_or(|command| !command.adds_no_data)
    }

    fn needed_release(&self) -> fn(&[u8]) -> u16 {
        // The numbers of the operations have other meanings in the other kinds.
        if self.kind == CollectionKind::Map.identifier() {
            MapOperation::needed_release
        } else {
            |_| 0
        }
    }

    fn set_cache_limit(&mut self, bytes: u64) {
        let bytes = bytes.try_into().unwrap_or(usize::MAX);
        self.change(Readers::Wait, |machine| machine.limit_history(bytes));
    }

    fn size_hint(&self) -> usize {
        self.read(CollectionMachine::item_count)
    }

    fn is_canonical(&self) -> bool {
        true
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        let contents = self.read(CollectionMachine::freeze);
        if contents.exceeds(self.drop_budget) {
            Box::new(DeferredDrop::new(contents, &self.shared.spawner))
        } else {
            Box::new(contents)
        }
    }

    fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        self.change(Readers::UseView, |machine| machine.restore(chunks))
    }

    fn restore_backup(
        &mut self,
        _context: ApplyContext,
        chunks: &[Bytes],
    ) -> Result<(), RestoreError> {
        self.change(Readers::UseView, |machine| {
            machine.restore_backup(ChunkReader::new(chunks))
        })
    }

    fn check_backup(&self, chunks: &[Bytes]) -> Result<u32, RestoreError> {
        self.read(|machine| machine.check_backup(chunks))
    }

    fn highest_required_version(&self) -> u32 {
        self.highest_required_version
    }

    fn undecodable_values(&self) -> u64 {
        self.undecodable_values
    }

    fn prepare_for_job(&self) {
        self.lock()
            .get_or_insert_with(|| self.shared.snapshot.take_for_job());
    }

    fn publish(&self, version: Option<Version>) {
        let machine = self.lock().take();
        let Some(mut machine) = machine else {
            return self.shared.snapshot.advance_version(version);
        };
        if let Some(version) = version {
            machine.begin_history(version.index);
        }
        let outdated = self.shared.snapshot.publish(machine, version);
        if outdated.exceeds(self.drop_budget) {
            drop(DeferredDrop::new(outdated, &self.shared.spawner));
        }
    }

    fn refusal(&self) -> Option<StateRefusal> {
        let error = incompatible_key(self.shared.conflict.get()?);
        Some(StateRefusal::State(error.to_string()))
    }
}

impl CommandCodec for Command<'_> {
    type Command = Self;
    type Output = Response;

    fn required_version(command: &Self) -> u32 {
        command.version
    }

    fn encode(command: &Self, out: &mut BytesMut) -> Result<(), EncodeError> {
        command.encode(out);
        Ok(())
    }

    fn decode(output: &[u8]) -> Result<Response, DecodeError> {
        wire::decode(output).map_err(|error| DecodeError::of::<Response>(&error))
    }
}
