//! The state machine that applies commands to a collection.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::schema::ReadError;
use smalti_consensus::{ApplyContext, ChunkReader, Index, RestoreError, Term};

use super::codec::{EncodePurpose, Encoder};
use super::collection::Collection;
use super::command::{Command, Outcome};
use super::contents::{AnyChange, Contents, Map, SchemaContext};
use super::history::{ChangeCollector, History};
use super::leases::LeaseTable;
use super::schemas::Schemas;
use super::snapshot::{self, FrozenContents};
use super::types::{ElementTypes, SchemaConflict};

/// The bytes that each command counts for in the history, in addition to its encoded size.
const COMMAND_OVERHEAD: usize = 128;

/// The id of the only timer of a map, which is set to the earliest deadline of its keys.
const EXPIRY_TIMER: u64 = 0;

/// One member's replica of a collection.
///
/// The first applied command fixes the types of keys and priorities. A later command with different
/// key types is rejected. This decision depends only on the log, so all members agree on it. Values
/// may be written with several types.
///
/// A member with different key types records a [conflict](Self::conflict) and must stop, because
/// its contents differ from those of the other members.
///
/// A value that the local type cannot decode is not a conflict yet, because a later entry of the
/// log may replace it. The state machine stores the value's bytes and applies commands exactly like
/// every other member. It [hides](Self::is_hidden) the contents from the application until this
/// node has caught up. The node then [validates](Self::validate) the contents.
pub struct CollectionMachine {
    contents: Box<dyn Contents>,
    /// Creates empty contents.
    empty: fn() -> Box<dyn Contents>,
    /// The local element types.
    types: Arc<ElementTypes>,
    /// The replicated schemas of the collection.
    schemas: Arc<Schemas>,
    conflict: Option<SchemaConflict>,
    /// The most recent contents in which every value was decodable. They are shown to the
    /// application while the current contents are hidden.
    last_decodable: Option<FrozenContents>,
    history: History<AnyChange>,
}

impl CollectionMachine {
    /// Creates the state machine of an empty collection.
    #[must_use]
    pub fn new<C: Collection>() -> Self {
        Self::of(C::empty, C::types())
    }

    /// Creates a state machine from a constructor of empty contents and the element types.
    fn of(empty: fn() -> Box<dyn Contents>, types: ElementTypes) -> Self {
        Self {
            contents: empty(),
            empty,
            types: Arc::new(types),
            schemas: Arc::default(),
            conflict: None,
            last_decodable: None,
            history: History::new(),
        }
    }

    /// Returns the local element types.
    #[must_use]
    pub const fn types(&self) -> &Arc<ElementTypes> {
        &self.types
    }

    /// Returns the replicated schemas of the collection.
    #[must_use]
    pub const fn schemas(&self) -> &Arc<Schemas> {
        &self.schemas
    }

    /// Returns the most recent changes.
    pub const fn history(&self) -> &History<AnyChange> {
        &self.history
    }

    /// Sets the log index of the current state. If the state was replaced, the history resumes
    /// after this index.
    pub fn begin_history(&mut self, index: Index) {
        self.history.begin(index);
    }

    /// Returns the schema conflict that prevents this member from replicating the collection, if
    /// any.
    #[must_use]
    pub const fn conflict(&self) -> Option<&SchemaConflict> {
        self.conflict.as_ref()
    }

    /// Returns whether the contents may include values that the local type cannot decode. If so,
    /// neither the contents nor the [history](Self::history) may be shown to the application.
    #[must_use]
    pub const fn is_hidden(&self) -> bool {
        self.last_decodable.is_some()
    }

    /// Reveals [hidden](Self::is_hidden) contents if every value is decodable now, and otherwise
    /// records a [conflict](Self::conflict). Takes linear time if the contents are hidden.
    pub fn validate(&mut self) {
        if !self.is_hidden() || self.conflict.is_some() {
            return;
        }
        self.conflict = self
            .scan_schemas()
            .1
            .map(SchemaConflict::IncompatibleSchema);
        if self.conflict.is_none() {
            self.last_decodable = None;
            // The recorded changes still include undecodable values.
            self.history.restart();
        }
    }

    /// Returns the newest contents that may be shown to the application.
    #[must_use]
    pub fn visible(&self) -> FrozenContents {
        self.last_decodable.clone().unwrap_or_else(|| self.freeze())
    }

    /// Applies the command at `index` at time zero and without a timer, for tests and fuzzers.
    pub fn apply(&mut self, index: Index, command: &Command) -> Outcome {
        self.apply_in(ApplyContext::new(index, Term(0)), command)
    }

    /// Applies a command of the log entry that `entry` describes, atomically.
    ///
    /// If there is a [conflict](Self::conflict) afterwards, other members may have reached a
    /// different outcome.
    pub fn apply_in(&mut self, entry: ApplyContext, command: &Command) -> Outcome {
        // After a conflict, this member's contents differ from those of the other members. The
        // outcome is a placeholder, because the member stops and never reports it.
        if self.conflict.is_some() {
            return Outcome::Malformed;
        }
        if let Err(outcome) = self.register_schemas(command) {
            return outcome;
        }
        let Some(writer) = self.schemas.by_fingerprint(command.values) else {
            return Outcome::UnknownSchema;
        };
        let context = SchemaContext {
            schemas: &self.schemas,
            writer,
            ours: self.types.fingerprints.values,
            is_lenient: false,
        };
        let mut changes = ChangeCollector::new(AnyChange::retained_size);
        let now = entry.elapsed;
        let mut applied = self.contents.apply(command, context, now, &mut changes);
        if applied.is_err() {
            self.last_decodable = Some(self.visible());
            let context = SchemaContext {
                is_lenient: true,
                ..context
            };
            applied = self.contents.apply(command, context, now, &mut changes);
        }
        let outcome = match applied {
            Ok(outcome) => outcome,
            Err(error) => {
                self.conflict = Some(SchemaConflict::IncompatibleSchema(error));
                return Outcome::Malformed;
            }
        };
        if matches!(outcome, Outcome::Applied(_)) {
            let bytes = command.encoded_len() + COMMAND_OVERHEAD;
            self.history.record(entry.index, bytes, changes);
            self.set_expiry_timer(entry);
        }
        outcome
    }

    /// Removes expired keys from a map whose timer has fired, and sets the timer again.
    pub fn expire(&mut self, entry: ApplyContext) {
        if let Some(map) = (&mut *self.contents as &mut dyn Any).downcast_mut::<Map>() {
            let mut changes = ChangeCollector::new(AnyChange::expired_size);
            map.expire(entry.elapsed, &mut changes);
            self.history.record(entry.index, COMMAND_OVERHEAD, changes);
            self.set_expiry_timer(entry);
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

    /// Ensures that the collection has the schemas that `command` uses.
    ///
    /// # Errors
    /// Returns the outcome of the command if its schemas cannot be registered.
    fn register_schemas(&mut self, command: &Command) -> Result<(), Outcome> {
        let key_fingerprint = self.schemas.keys().map(|keys| keys.fingerprint);
        if key_fingerprint == Some(command.keys)
            && self.schemas.by_fingerprint(command.values).is_some()
        {
            return Ok(());
        }
        if key_fingerprint.is_some_and(|key_fingerprint| key_fingerprint != command.keys) {
            return Err(Outcome::KeyTypeMismatch);
        }
        let metadata = command.metadata.as_ref();
        let registration = metadata.and_then(|it| it.registration.as_ref());
        let registration = registration.ok_or(Outcome::UnknownSchema)?;
        let fingerprints = (command.keys, command.values);
        let scan_schemas = || self.scan_schemas().0;
        let schemas = self.schemas.with_registration(
            registration,
            fingerprints,
            &self.types,
            scan_schemas,
        )?;
        self.conflict = keys_conflict(&schemas, &self.types);
        self.schemas = Arc::new(schemas);
        match self.conflict {
            None => Ok(()),
            Some(_) => Err(Outcome::KeyTypeMismatch),
        }
    }

    /// Returns the numbers of the schemas in use, and the error of the first undecodable value.
    fn scan_schemas(&self) -> (BTreeSet<u8>, Option<ReadError>) {
        let mut encoder = Encoder::new(EncodePurpose::SchemaScan {
            ours: self.schemas.ours(),
            found: BTreeSet::new(),
            undecodable: None,
        });
        let mut encode_next = self.contents.item_cursor();
        // The scan does not encode elements, so it cannot fail.
        while encode_next(&mut encoder).is_some() {
            encoder.bytes.clear();
        }
        match encoder.purpose {
            EncodePurpose::SchemaScan {
                found, undecodable, ..
            } => (found, undecodable),
            _ => (BTreeSet::new(), None),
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
            schemas: self.schemas.clone(),
            contents: self.contents.copy(),
        }
    }

    /// Checks whether the local types can decode the contents of a
    /// [snapshot](FrozenContents::chunks).
    ///
    /// # Errors
    /// Fails if the chunks are malformed or incompatible with the local types.
    pub fn can_restore(&self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let (_, conflict) = snapshot::read(chunks, &mut *(self.empty)(), &self.types, false)?;
        conflict.map_or(Ok(()), |conflict| Err(RestoreError(conflict.to_string())))
    }

    /// Like [`restore`](Self::restore), for a backup. A lease table retains its current claims.
    ///
    /// # Errors
    /// Fails without a change if the chunks are malformed.
    pub fn restore_backup(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let Some(table) = (&mut *self.contents as &mut dyn Any).downcast_mut::<LeaseTable>() else {
            return self.restore(chunks);
        };
        let mut backup = LeaseTable::new(table.element_types());
        let (schemas, None) = snapshot::read(chunks.clone(), &mut backup, &self.types, true)?
        else {
            // The backup has different key types. `restore` records this conflict.
            return self.restore(chunks);
        };
        table.restore_backup(&backup);
        if !self.schemas.has_key_types() {
            self.schemas = Arc::new(schemas);
        }
        Ok(())
    }

    /// Replaces the contents with those of a [snapshot](FrozenContents::chunks). Undecodable values
    /// [hide](Self::is_hidden) the contents, and different key types are a
    /// [conflict](Self::conflict).
    ///
    /// # Errors
    /// Fails without a change if the chunks are malformed.
    pub fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let mut contents = (self.empty)();
        let (mut schemas, mut conflict) =
            snapshot::read(chunks.clone(), &mut *contents, &self.types, false)?;
        let is_hidden = matches!(conflict, Some(SchemaConflict::IncompatibleSchema(_)));
        if is_hidden {
            contents = (self.empty)();
            (schemas, conflict) = snapshot::read(chunks, &mut *contents, &self.types, true)?;
        }
        self.last_decodable = is_hidden.then(|| self.visible());
        if conflict.is_some() {
            contents = (self.empty)();
        }
        self.contents = contents;
        self.schemas = Arc::new(schemas);
        self.conflict = conflict;
        self.history.restart();
        Ok(())
    }
}

/// Returns the conflict if the key schemas in `schemas` differ from the local key types.
pub(super) fn keys_conflict(schemas: &Schemas, types: &ElementTypes) -> Option<SchemaConflict> {
    let keys = schemas.keys()?;
    let are_ours = keys.fingerprint == types.fingerprints.keys;
    (!are_ours).then(|| types.key_conflict(&keys.schemas))
}
