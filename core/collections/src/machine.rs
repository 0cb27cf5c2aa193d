//! The state machine that applies commands to a collection.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_base::value::DecodeError;
use smalti_consensus::application::{ApplyBudget, ApplyContext};
use smalti_consensus::ids::Index;
use smalti_consensus::storage::{ChunkReader, RestoreError};

use super::codec::{Decoder, ElementDecodeError};
use super::collection::Collection;
use super::command::{Command, Outcome, Response};
use super::contents::{AnyChange, Contents, Map};
use super::cost::CostMeter;
use super::history::{ChangeCollector, History, HistoryEntry};
use super::leases::LeaseTable;
use super::snapshot::{self, FrozenContents, Metadata};

/// The id of the only timer of a map, which is set to the earliest deadline of its keys.
const EXPIRY_TIMER: u64 = 0;

/// The deliberate bug that a test has enabled.
#[derive(Clone, Copy, Default)]
pub(crate) struct Bugs {
    #[cfg(feature = "testing")]
    pub(crate) mutant: Option<smalti_base::Mutant>,
}

/// One member's replica of a collection.
///
/// A member that cannot decode a key records a [conflict](Self::conflict) and must stop, because it
/// cannot order its contents like the other members.
///
/// A member that cannot decode a value stores its bytes, and applies commands exactly like every
/// other member. It [hides](Self::is_hidden) the contents from the application until all such
/// values have been replaced or removed.
pub struct CollectionMachine {
    contents: Box<dyn Contents>,
    metadata: Arc<Metadata>,
    /// Creates empty contents.
    empty: fn() -> Box<dyn Contents>,
    /// A digest of the names of the local key types.
    key_names: Digest,
    conflict: Option<DecodeError>,
    /// The most recent contents in which every value was decodable, if the current ones are hidden.
    last_complete: Option<Arc<dyn Contents>>,
    history: History<AnyChange>,
    bugs: Bugs,
}

impl CollectionMachine {
    /// Creates the state machine of an empty collection.
    #[must_use]
    pub fn new<C: Collection>() -> Self {
        Self::of(C::empty)
    }

    fn of(empty: fn() -> Box<dyn Contents>) -> Self {
        let contents = empty();
        let key_types = contents.key_types().into_iter();
        let names: Vec<_> = key_types
            .map(|key_type| (key_type.name)().as_bytes())
            .collect();
        Self {
            contents,
            metadata: Arc::default(),
            empty,
            key_names: Digest::of("names of key types", &names),
            conflict: None,
            last_complete: None,
            history: History::new(),
            bugs: Bugs::default(),
        }
    }

    /// Enables a deliberate bug.
    #[cfg(feature = "testing")]
    pub const fn set_mutant(&mut self, mutant: Option<smalti_base::Mutant>) {
        self.bugs.mutant = mutant;
    }

    /// Returns the value of [`Command::unverified_keys`] for the writes of this node.
    #[must_use]
    pub fn unverified_keys(&self) -> Option<Digest> {
        (!self.metadata.has_keys()).then_some(self.key_names)
    }

    /// Returns the highest application version that an applied command has required.
    #[must_use]
    pub fn highest_required_version(&self) -> u32 {
        self.metadata.version
    }

    /// See [`Contents::undecodable_values`].
    #[must_use]
    pub fn undecodable_values(&self) -> u64 {
        self.contents.undecodable_values()
    }

    /// Returns the most recent changes.
    pub const fn history(&self) -> &History<AnyChange> {
        &self.history
    }

    /// Limits the size of the [history](Self::history) in bytes.
    pub fn limit_history(&mut self, bytes: usize) {
        self.history.set_limit(bytes);
    }

    /// See [`History::evict`].
    pub fn evict_history(&mut self) -> Vec<Arc<HistoryEntry<AnyChange>>> {
        self.history.evict()
    }

    /// Sets the log index of the current state. If the state was replaced, the history resumes
    /// after this index.
    pub fn begin_history(&mut self, index: Index) {
        self.history.begin(index);
    }

    /// Returns the error for a key that prevents this member from replicating the collection.
    #[must_use]
    pub const fn conflict(&self) -> Option<&DecodeError> {
        self.conflict.as_ref()
    }

    /// Returns whether the contents include values that the local type cannot decode. If so,
    /// neither the contents nor the [history](Self::history) may be shown to the application.
    #[must_use]
    pub const fn is_hidden(&self) -> bool {
        self.last_complete.is_some()
    }

    /// Returns the contents that the application sees instead of [hidden](Self::is_hidden) ones.
    #[must_use]
    pub fn last_complete(&self) -> Option<FrozenContents> {
        Some(FrozenContents {
            contents: self.last_complete.clone()?,
            metadata: self.metadata.clone(),
        })
    }

    /// Applies a command of the log entry that `entry` describes, atomically.
    ///
    /// If there is a [conflict](Self::conflict) afterwards, the response is a placeholder. The
    /// member stops and never reports it.
    pub fn apply(&mut self, entry: ApplyContext, command: &Command<'_>) -> Response {
        if self.conflict.is_some() {
            return Outcome::Malformed.into();
        }
        // Safety: two nodes with different key types can both find a new collection empty. If both
        // of their writes were decoded, every member would stop. Type names are not stable, so a
        // different name only makes the writer decode the reference keys first.
        if command.unverified_keys.is_some()
            && self.metadata.has_keys()
            && command.unverified_keys != self.metadata.key_names
            && !mutant!(self.bugs, UnverifiedKeysAccepted)
        {
            return Outcome::Resubmit.into();
        }
        let mut from = Decoder {
            reference_keys: self.metadata.reference_keys.clone(),
            release: Some(entry.release),
            bugs: self.bugs,
            ..Decoder::new(command.operations)
        };
        let mut changes = ChangeCollector::new(AnyChange::retained_size);
        let applied = self.contents.apply(
            command,
            &mut from,
            entry,
            &mut changes,
            &mut self.last_complete,
        );
        let mut response = match applied {
            Ok(response) => response,
            Err(ElementDecodeError::Malformed(_)) => return Outcome::Malformed.into(),
            Err(ElementDecodeError::Unordered) => return Outcome::Unordered.into(),
            Err(ElementDecodeError::IncompatibleKey(error)) => {
                self.conflict = Some(error);
                return Outcome::Malformed.into();
            }
        };
        if from.element_len_max > self.metadata.element_len_max {
            Arc::make_mut(&mut self.metadata).element_len_max = from.element_len_max;
        }
        let known_keys = self.metadata.reference_keys.iter().flatten().count();
        if from.reference_keys.iter().flatten().count() > known_keys {
            let metadata = Arc::make_mut(&mut self.metadata);
            metadata.reference_keys = from.reference_keys;
            metadata.key_names = metadata.key_names.or(command.unverified_keys);
        }
        if matches!(response.outcome, Outcome::Applied(_)) {
            self.require_version(command.version);
            self.record(entry, command.operations.len(), changes);
        }
        self.reveal_if_complete();
        if mutant!(self.bugs, MismatchNotReported) {
            response.mismatches.clear();
        }
        response
    }

    /// Charges the estimated cost of applying the encoded `commands` to `budget`.
    pub fn charge_commands(
        &self,
        commands: &mut dyn Iterator<Item = &[u8]>,
        budget: &mut ApplyBudget,
    ) {
        let mut meter = self.meter(budget);
        for bytes in commands {
            meter.charge_bytes(bytes.len());
            if meter.is_exceeded() {
                return;
            }
            if let Some(command) = Command::decode(bytes) {
                // A malformed command has no further cost, because it changes nothing.
                let _ = self.contents.charge(command.operations, &mut meter);
            }
        }
    }

    /// Charges the estimated cost of an [expiry](Self::expire) at the time `now` to `budget`.
    pub fn charge_expiry(&self, now: Duration, budget: &mut ApplyBudget) {
        if let Some(map) = (&*self.contents as &dyn Any).downcast_ref::<Map>() {
            map.charge_expiry(now, &mut self.meter(budget));
        }
    }

    /// Returns a meter that has charged the cost which any change can have.
    fn meter<'a>(&self, budget: &'a mut ApplyBudget) -> CostMeter<'a> {
        let mut meter = CostMeter::new(budget, self.metadata.element_len_max);
        // The change may reveal the contents, which frees the previous ones.
        let previous = self.last_complete.as_ref();
        meter.charge_elements(previous.map_or(0, |it| it.stored_elements()));
        meter
    }

    fn require_version(&mut self, version: u32) {
        if version > self.metadata.version {
            Arc::make_mut(&mut self.metadata).version = version;
        }
    }

    /// Records the changes of a command of `len` bytes, or of a timer.
    fn record(&mut self, entry: ApplyContext, len: usize, changes: ChangeCollector<AnyChange>) {
        if self.is_hidden() {
            // The changes may include undecodable values, so change streams must resynchronize.
            self.history.skip(Some(entry.index));
        } else {
            self.history.record(entry.index, len, changes);
        }
        self.set_expiry_timer(entry);
    }

    /// Safety: a view can neither return an undecodable value nor omit it. An application that
    /// found the key absent could, for example, create the entry again.
    fn reveal_if_complete(&mut self) {
        if self.undecodable_values() == 0 || mutant!(self.bugs, UndecodableValueShown) {
            self.last_complete = None;
        }
    }

    /// Removes expired keys from a map whose timer has fired, and sets the timer again.
    pub fn expire(&mut self, entry: ApplyContext) {
        if let Some(map) = (&mut *self.contents as &mut dyn Any).downcast_mut::<Map>() {
            let mut changes = ChangeCollector::new(AnyChange::retained_size);
            map.expire(entry.elapsed, &mut changes);
            self.record(entry, 0, changes);
            self.reveal_if_complete();
        }
    }

    /// Sets the timer to the earliest deadline, or cancels the timer if no key has a TTL.
    ///
    /// The timer is set even if the deadline is unchanged, so that expiry resumes after an operator
    /// has skipped the entry at which the timer fired.
    fn set_expiry_timer(&self, entry: ApplyContext) {
        let map = (&*self.contents as &dyn Any).downcast_ref::<Map>();
        if let Some(deadline) = map.and_then(Map::next_deadline) {
            // This cannot fail, because the group has no other timers.
            let _ = entry.set_timer(EXPIRY_TIMER, deadline.saturating_sub(entry.elapsed));
        } else {
            entry.cancel_timer(EXPIRY_TIMER);
        }
    }

    /// See [`Contents::item_count`].
    #[must_use]
    pub fn item_count(&self) -> usize {
        self.contents.item_count()
    }

    /// Returns the replicated state for a snapshot, even if it is [hidden](Self::is_hidden).
    #[must_use]
    pub fn freeze(&self) -> FrozenContents {
        FrozenContents {
            metadata: self.metadata.clone(),
            contents: self.contents.copy(),
        }
    }

    /// Checks that the local types can decode a backup, and returns the version that it requires.
    ///
    /// # Errors
    /// Fails if the chunks are malformed or incompatible with the local types.
    pub fn check_backup(&self, chunks: &[Bytes]) -> Result<u32, RestoreError> {
        Ok(snapshot::read_complete(chunks, (self.empty)())?
            .metadata
            .version)
    }

    /// Like [`restore`](Self::restore), for a backup. A lease table retains its current claims.
    ///
    /// # Errors
    /// Fails without a change if the chunks are malformed.
    pub fn restore_backup(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let Some(table) = (&mut *self.contents as &mut dyn Any).downcast_mut::<LeaseTable>() else {
            let version = self.metadata.version;
            self.restore(chunks)?;
            self.require_version(version);
            return Ok(());
        };
        let mut backup = LeaseTable::new(table.types);
        match snapshot::read(chunks, &mut backup)? {
            Ok(_) => table.restore_backup(&backup),
            Err(conflict) => self.conflict = Some(conflict),
        }
        Ok(())
    }

    /// Replaces the contents with those of a [snapshot](FrozenContents::chunks). Undecodable values
    /// [hide](Self::is_hidden) the contents, and an incompatible key is a
    /// [conflict](Self::conflict).
    ///
    /// # Errors
    /// Fails without a change if the chunks are malformed.
    pub fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let mut contents = (self.empty)();
        match snapshot::read(chunks, &mut *contents)? {
            Ok(metadata) => {
                let previous = std::mem::replace(&mut self.contents, contents);
                self.last_complete.get_or_insert_with(|| previous.into());
                self.reveal_if_complete();
                self.metadata = Arc::new(metadata);
                self.history.restart();
            }
            Err(conflict) => self.conflict = Some(conflict),
        }
        Ok(())
    }
}
