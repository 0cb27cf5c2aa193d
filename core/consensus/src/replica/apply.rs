//! Applies committed entries to one member's replicated state.
//!
//! [`Replica::apply`] processes the log in order. At snapshot points, which are equal on all
//! members, it freezes the state. A frozen state is only encoded as a snapshot on demand.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::mutant;

use super::conflict_state::ConflictState;
use super::restoring::PendingRestore;
use super::sessions::{Session, Sessions};
use super::snapshot::{Frozen, ParsedSnapshot, parse};
use crate::application::{
    ApplyContext, Effects, EffectsState, Outputs, OutputsBuilder, ReplicatedState,
};
use crate::backup::RestoreStep;
use crate::config::{Config, Storage};
use crate::driver::Replaced;
use crate::entries::{
    Ancestor, Batch, CommandsIter, Configuration, Entry, Payload, RULES_RELEASE, Rules, SessionId,
    SessionOwner, Summary,
};
use crate::event_log::{EventDigest, EventEpoch};
use crate::ids::{Generation, Index, LogTime, Member, Position, Sequence, Version};
use crate::storage::{CHUNK_LEN, ChunkReader, InstallError, Manifest, RestoreError, Snapshot};

/// The total output size at which one call of `run` stops applying commands. The session can then
/// evict outputs that exceed its own limit before more are produced.
const RUN_BYTES: usize = 256 << 10;

/// The maximum number of commands per call to the state machine.
const RUN_COUNT: usize = 256;

/// The maximum number of timers that fire at one entry. The leader appends further entries for the
/// remaining timers.
const TIMERS_PER_ENTRY_MAX: usize = 4_096;

/// The largest difference between the wall clocks of two leaders that the timestamp hides.
const SKEW_MAX: std::time::Duration = std::time::Duration::from_secs(10);

const LENT: &str = "the state is not used while it is lent";

/// The state machine, the sessions and the applied position.
pub(crate) struct Replica {
    config: Config,
    owner: SessionOwner,
    /// The application's state, or `None` while it is [lent](Self::lend) to a background job.
    state: Option<Box<dyn ReplicatedState>>,
    is_canonical: bool,
    encoding_version: u32,
    /// The last limit that was passed to the state.
    cache_limit: Option<u64>,
    sessions: Sessions,
    restoring: PendingRestore,
    effects: Effects,
    commands: u64,
    conflict_state: ConflictState,
    applied: Position,
    generation: Option<Generation>,
    configuration: Configuration,
    configured_at: Index,
    rules: Rules,
    /// The latest release of the rules that this member supports.
    supported_release: u16,
    /// The latest snapshot point.
    latest: Option<Arc<Frozen>>,
    /// The total size of the entries that were applied in this generation.
    log_bytes: u64,
    /// Durable states that restores have replaced, and that have no backup yet.
    replaced: Vec<Replaced>,
}

/// The parameters of a generation that continues the applied state.
#[derive(Clone, Debug)]
pub(crate) struct RecoveryStart {
    /// The only voter.
    pub(crate) creator: Member,
    pub(crate) generation: Generation,
    /// The position of the generation's first snapshot.
    pub(crate) position: Position,
    pub(crate) ancestor: Ancestor,
    pub(crate) by_operator: bool,
}

/// The effect of an entry on the calls of this node, or of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// A session is open for this run of the node.
    Opened(SessionId),
    /// Commands have completed, in this entry or an earlier one.
    Ended {
        /// The session.
        session: SessionId,
        /// The sequence number of the first command.
        first: Sequence,
        /// The outputs, or `None` for a single command whose output was evicted.
        outputs: Option<Outputs>,
    },
    /// The next report is for commands that were rejected, because a backup is being restored.
    Restoring(SessionId),
    /// Commands were skipped, because an earlier command is missing.
    Gap {
        /// The session.
        session: SessionId,
        /// The sequence number of the missing command.
        expected: Sequence,
    },
    /// Commands were rejected because their session has ended. The session may belong to any
    /// member.
    UnknownSession(SessionId),
}

impl Applied {
    pub(crate) const fn session(&self) -> SessionId {
        match *self {
            Self::Opened(session)
            | Self::Ended { session, .. }
            | Self::Restoring(session)
            | Self::Gap { session, .. }
            | Self::UnknownSession(session) => session,
        }
    }
}

impl Replica {
    /// Creates a replica with an empty log. `state` is the initial state, and `owner` is the
    /// current run of this node.
    pub(crate) fn new(
        config: Config,
        owner: SessionOwner,
        state: Box<dyn ReplicatedState>,
    ) -> Self {
        let is_canonical = state.is_canonical();
        let encoding_version = state.encoding_version();
        let machine = state.signature();
        Self {
            state: Some(state),
            ..Self::without_state(config, owner, machine, is_canonical, encoding_version)
        }
    }

    fn without_state(
        config: Config,
        owner: SessionOwner,
        machine: UniqueId,
        is_canonical: bool,
        encoding_version: u32,
    ) -> Self {
        // These placeholder rules apply until the genesis entry replaces them.
        let rules = Rules::new(0, machine, &config);
        Self {
            config,
            owner,
            is_canonical,
            encoding_version,
            cache_limit: None,
            state: None,
            sessions: Sessions::default(),
            restoring: PendingRestore::default(),
            effects: Effects::default(),
            commands: 0,
            conflict_state: ConflictState::default(),
            applied: Position::ZERO,
            generation: None,
            configuration: Configuration::default(),
            configured_at: Index::ZERO,
            rules,
            supported_release: RULES_RELEASE,
            latest: None,
            log_bytes: 0,
            replaced: Vec::new(),
        }
    }

    /// Sets the latest supported release of the rules, to emulate another library version.
    pub(crate) const fn with_supported_release(mut self, release: u16) -> Self {
        self.supported_release = release;
        self
    }

    /// Returns an empty replica without the application's state.
    pub(crate) fn vacant(&self) -> Self {
        Self::without_state(
            self.config.clone(),
            self.owner,
            self.rules.machine,
            self.is_canonical,
            self.encoding_version,
        )
        .with_supported_release(self.supported_release)
    }

    /// Sets the group's storage, which decides how conflicts are applied. The replica must be
    /// empty.
    pub(crate) const fn set_storage(&mut self, storage: Storage) {
        self.config.storage = storage;
    }

    /// Moves the application's state, which must not include any command, into an empty replica.
    pub(crate) fn take_initial(&mut self) -> Self {
        let state = self.state.take().expect(LENT);
        Self::new(self.config.clone(), self.owner, state)
            .with_supported_release(self.supported_release)
    }

    /// Undoes all commands of a deleted generation by restoring the `initial` state.
    pub(crate) fn restore_state(&mut self, initial: &[Bytes]) -> Result<(), RestoreError> {
        let state = self.state.as_mut().expect(LENT);
        state.restore(ChunkReader::new(initial))
    }

    /// Returns the first snapshot of a generation that continues the applied state, and continues
    /// from it like any other member. Returns `None` if the state could not be restored from it.
    pub(crate) fn start_generation(&mut self, start: &RecoveryStart) -> Option<Snapshot> {
        let ancestor = start.ancestor;
        let by_operator = start.by_operator;
        let first = Frozen {
            generation: start.generation,
            position: start.position,
            configuration: Configuration {
                voters: [start.creator].into(),
                ..Configuration::default()
            },
            configured_at: start.position.index,
            // The sessions belong to incarnations that have ended.
            sessions: Sessions::default(),
            restoring: PendingRestore::default(),
            commands: self.commands,
            conflict_state: self
                .conflict_state
                .recovered(&self.config, ancestor, by_operator),
            rules: self.rules,
            log_bytes: 0,
            effects: self.effects.with_state(EffectsState::clone),
            size_hint: self.state().size_hint(),
            state: self.state().freeze(),
        };
        let snapshot = Arc::new(first).to_snapshot()?;
        self.continue_from(&snapshot.manifest, parse(&snapshot).ok()?);
        Some(snapshot)
    }

    /// Encodes the state as chunks. Returns no chunks if the state could not be restored from them.
    pub(crate) fn chunks(&self) -> Vec<Bytes> {
        self.state()
            .freeze()
            .to_chunks(CHUNK_LEN)
            .unwrap_or_default()
    }

    /// Sets the owner whose session is reported, which is this node's current run.
    pub(crate) const fn set_owner(&mut self, owner: SessionOwner) {
        self.owner = owner;
    }

    /// Returns the application's state. Panics if a background job holds the state.
    pub(crate) fn state(&self) -> &dyn ReplicatedState {
        self.state.as_deref().expect(LENT)
    }

    /// See [`ReplicatedState::set_cache_limit`]. Has no effect while the state is lent.
    pub(crate) fn set_cache_limit(&mut self, bytes: u64) {
        if let Some(state) = &mut self.state
            && self.cache_limit.replace(bytes) != Some(bytes)
        {
            state.set_cache_limit(bytes);
        }
    }

    /// Moves the application's state into a copy of this replica, which a background job can
    /// advance. This replica still describes the entries that were applied until now.
    pub(crate) fn lend(&mut self) -> Box<Self> {
        let copy = Effects::from_state(self.effects.with_state(EffectsState::clone));
        Box::new(Self {
            config: self.config.clone(),
            effects: std::mem::replace(&mut self.effects, copy),
            state: self.state.take(),
            sessions: self.sessions.clone(),
            restoring: self.restoring.clone(),
            conflict_state: self.conflict_state.clone(),
            configuration: self.configuration.clone(),
            latest: self.latest.clone(),
            replaced: Vec::new(),
            ..*self
        })
    }

    /// Continues from the replica that [`lend`](Self::lend) has returned.
    pub(crate) fn take_back(&mut self, lent: Box<Self>) {
        *self = Self {
            owner: self.owner,
            ..*lent
        };
    }

    pub(crate) const fn is_lent(&self) -> bool {
        self.state.is_none()
    }

    /// See [`ReplicatedState::is_canonical`].
    pub(crate) const fn is_canonical(&self) -> bool {
        self.is_canonical
    }

    /// See [`ReplicatedState::encoding_version`].
    pub(crate) const fn encoding_version(&self) -> u32 {
        self.encoding_version
    }

    /// Returns the total size of the entries that were applied in this generation.
    pub(crate) const fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// Returns the memory in bytes that the applied entries would occupy without compaction.
    pub(crate) const fn log_memory(&self) -> u64 {
        Entry::memory_of(self.applied.index.0, self.log_bytes)
    }

    pub(crate) const fn effects(&self) -> &Effects {
        &self.effects
    }

    pub(crate) const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Returns the received parts of a backup.
    #[cfg(test)]
    pub(super) const fn restoring(&self) -> &PendingRestore {
        &self.restoring
    }

    /// Returns the position of the last applied entry.
    pub(crate) const fn applied(&self) -> Position {
        self.applied
    }

    /// Returns the number of applied client commands.
    pub(crate) const fn commands(&self) -> u64 {
        self.commands
    }

    /// Returns the state that decides conflicts.
    pub(crate) const fn conflict_state(&self) -> &ConflictState {
        &self.conflict_state
    }

    /// Returns the rules under which the next entry is applied.
    pub(crate) fn rules(&self) -> Rules {
        // Safety: the rules come from the log. With their local settings, members could evict
        // different sessions, and one would apply a command that another rejects.
        if mutant!(self.config, RulesFromLocalConfig) {
            return Rules::new(self.rules.release, self.rules.machine, &self.config);
        }
        self.rules
    }

    /// Returns the generation, or `None` before the first entry is applied.
    pub(crate) const fn generation(&self) -> Option<Generation> {
        self.generation
    }

    /// Returns the latest snapshot point.
    pub(crate) const fn latest_point(&self) -> Option<&Arc<Frozen>> {
        self.latest.as_ref()
    }

    /// Applies the next committed entry, and reports its effects on this node's calls.
    pub(crate) fn apply(&mut self, entry: &Entry, report: &mut impl FnMut(Applied)) {
        debug_assert_eq!(
            entry.index,
            self.applied.index.next(),
            "entries are applied in order, exactly once"
        );
        match &entry.payload {
            Payload::Genesis(genesis) => {
                self.generation = Some(genesis.generation());
                self.rules = genesis.rules;
                self.effects.set_retention(genesis.retention);
                self.conflict_state = ConflictState::new(genesis);
                self.configure(
                    entry.index,
                    Configuration {
                        voters: [genesis.creator].into(),
                        ..Configuration::default()
                    },
                );
            }
            Payload::Configuration(configuration) => {
                self.configure(entry.index, configuration.clone());
            }
            // Members that have switched generations never see the entries after the seal. Callers
            // retry their commands if the generation is reopened.
            Payload::Open(_)
            | Payload::Commands(_)
            | Payload::Tick(..)
            | Payload::EventsLost(_)
                if !self.conflict_state.is_open() && !mutant!(self.config, AppliedAfterSeal) => {}
            Payload::Open(owner) => self.open(SessionId(entry.index), *owner, report),
            Payload::Commands(batch) => {
                self.advance_time(entry.position(), batch.time);
                self.apply_batch(entry.position(), batch, report);
            }
            Payload::Tick(time, limits) => {
                self.advance_time(entry.position(), *time);
                // Safety: a command may have raised the limits after the leader appended the tick.
                if limits.retention == self.effects.retention()
                    || mutant!(self.config, OutdatedRetentionApplied)
                {
                    self.effects.raise_floor(limits.floor);
                }
            }
            Payload::Sealed { .. }
            | Payload::RetainingSeal { .. }
            | Payload::Reopened { .. }
            | Payload::Resolved { .. }
            | Payload::Established
            | Payload::SharedName(_) => {
                if let Some(ours) = self.generation {
                    self.conflict_state
                        .apply(&self.config, ours, self.commands, entry);
                }
            }
            Payload::EventsLost(offsets) => self.effects.erase_events(offsets),
            Payload::Confirmed => self.conflict_state.confirm(),
            Payload::Rules(rules) => self.rules = *rules,
            Payload::Blank | Payload::SnapshotPoint | Payload::Deleted => {}
        }
        self.applied = entry.position();
        self.effects.end_entry(entry.index);
        let is_point = self.is_snapshot_point(entry);
        self.log_bytes = self.log_bytes.saturating_add(entry.size() as u64);
        if is_point {
            self.effects.restart_order(entry.index);
            self.freeze();
        }
    }

    /// Returns whether the state is frozen after `entry`, which is the next entry to apply.
    ///
    /// All members freeze at the same indexes, so that one snapshot can be fetched from several of
    /// them. They all count the same bytes, even if they started from another member's snapshot.
    pub(crate) fn is_snapshot_point(&self, entry: &Entry) -> bool {
        let rules = self.rules();
        let before = self.log_bytes;
        let after = before.saturating_add(entry.size() as u64);
        matches!(entry.payload, Payload::SnapshotPoint)
            || entry.index.0.is_multiple_of(rules.snapshot_interval)
            || before.checked_div(rules.snapshot_bytes) != after.checked_div(rules.snapshot_bytes)
    }

    /// Returns whether replacing the state would remove writes from the disk.
    fn needs_backup(&self) -> bool {
        // Without a backup, a wrong `resolve` or `restore` could not be undone.
        self.config.storage == Storage::Durable
            && self.conflict_state.has_writes()
            && !mutant!(self.config, ReplacedWithoutBackup)
    }

    /// Returns the version of the state, or `None` before the first entry.
    fn version(&self) -> Option<Version> {
        Some(Version {
            generation: self.generation?,
            index: self.applied.index,
        })
    }

    /// Adds the state to the [replaced](Self::take_replaced) ones if it has durable writes. Returns
    /// `false` if the state could not be restored from that backup.
    pub(crate) fn back_up(&mut self) -> bool {
        if !self.needs_backup() {
            return true;
        }
        let backup = backup(self.state(), &self.effects, self.version());
        backup.map(|backup| self.replaced.push(backup)).is_some()
    }

    /// Returns the durable states that were replaced since the last call.
    pub(crate) fn take_replaced(&mut self) -> Vec<Replaced> {
        std::mem::take(&mut self.replaced)
    }

    fn configure(&mut self, at: Index, configuration: Configuration) {
        self.configuration = configuration;
        self.configured_at = at;
    }

    fn open(&mut self, id: SessionId, owner: SessionOwner, report: &mut impl FnMut(Applied)) {
        // Clients and members have separate limits, so that short-lived processes cannot make the
        // commands of members fail.
        let opened = self.sessions.open(id, owner, self.rules().sessions_max);
        if mutant!(self.config, ClientEvictsMember) {
            self.sessions.evict(!owner.is_client, 0);
        }
        if self.sessions.get(self.restoring.session).is_none() {
            // The session of the partial backup has ended, so no further parts can arrive.
            self.restoring = PendingRestore::default();
        }
        if let Some(session) = opened
            && owner == self.owner
        {
            report(Applied::Opened(session));
        }
    }

    /// Advances the time to that of the entry at `at`, and fires the timers that are due.
    fn advance_time(&mut self, at: Position, mut time: LogTime) {
        // The clock of a new leader may be behind the clock of the previous one. A larger
        // difference means that one of them is wrong, and that must not stop the timestamp.
        let previous = self.effects.time().wall;
        let is_skew =
            previous.since(time.wall) <= SKEW_MAX || mutant!(self.config, TimestampFreezes);
        if is_skew && !mutant!(self.config, TimestampDecreases) {
            time.wall = time.wall.max(previous);
        }
        // Safety: without the hold, an unacknowledged message could not be delivered again.
        if mutant!(self.config, RetentionIgnoresHold) {
            self.effects.set_hold(None);
        }
        self.sessions
            .expire_outputs(self.effects.time().elapsed, time.elapsed);
        let epoch = self.generation.map(|it| EventEpoch::new(it, at.term));
        self.effects
            .begin_entry(epoch.unwrap_or_default(), at.index, time);
        let mut context = self.effects.context(at.index, at.term);
        context.release = self.rules.release;
        let due = std::iter::from_fn(|| self.effects.pop_due_timer());
        for id in due.take(TIMERS_PER_ENTRY_MAX) {
            self.state.as_deref_mut().expect(LENT).on_timer(context, id);
        }
    }

    fn apply_batch(&mut self, at: Position, batch: &Batch, report: &mut impl FnMut(Applied)) {
        let mut context = self.effects.context(at.index, at.term);
        context.release = self.rules.release;
        let backed_up = self.version().filter(|_| self.needs_backup());
        let session_bytes_max = self.rules().session_bytes_max;
        let config = &self.config;
        let state = self.state.as_deref_mut().expect(LENT);
        let id = batch.session;
        if batch.commands.kind() == crate::entries::CommandKind::Close {
            return self.sessions.close(id);
        }
        // Recreating a session that has ended would allow its commands to be applied again.
        if mutant!(config, SessionImplicit) && self.sessions.get(id).is_none() {
            let mut session = Session::new(self.owner, id);
            session.skip_to(batch.first);
            self.sessions.insert(id, session);
        }
        let bytes_max = self.sessions.per_session_limit(session_bytes_max);
        let Some(session) = self.sessions.get_mut(id) else {
            report(Applied::UnknownSession(id));
            return;
        };
        let bytes_before = session.outputs_bytes();
        // Any member may be the gateway of a client.
        let is_reported = session.owner() == self.owner || session.owner().is_client;
        session.touch(context.index, batch.acked_through);
        session.used_at = self.effects.time().elapsed;
        let expected = session.last().next();
        // An earlier command was lost in transit. If these commands were applied, its retry would
        // be treated as a duplicate, and be acknowledged without ever being applied.
        let mut is_gap = batch.first > expected;
        if is_gap && mutant!(config, GapAccepted) {
            session.skip_to(batch.first);
            is_gap = false;
        }
        if is_gap && is_reported {
            report(Applied::Gap {
                session: id,
                expected,
            });
        }
        let are_steps = RestoreStep::is_restore(&batch.commands);
        let mut commands = if is_gap {
            CommandsIter::default()
        } else {
            batch.commands.iter()
        };
        let mut sequence = batch.first;
        while sequence <= session.last()
            && let Some(command) = commands.next()
        {
            // This command is a duplicate, which was retried while the original was in flight.
            if mutant!(config, AppliedTwice)
                && let Some(command) = command
            {
                let outputs = &mut OutputsBuilder::default();
                state.apply(context, &mut std::iter::once(command), outputs);
            }
            if is_reported {
                report(Applied::Ended {
                    session: id,
                    first: sequence,
                    outputs: session.outputs_of(sequence),
                });
            }
            sequence = sequence.next();
        }
        // Safety: a command could emit an event at an offset that the backup needs, and the backup
        // would then undo the acknowledged command.
        let is_restoring = !are_steps
            && self.effects.with_state(|it| it.restoring.is_some())
            && !mutant!(config, CommandsDuringRestore);
        loop {
            let mut is_restored = false;
            let outputs = if are_steps {
                // Back up the old state if possible. The restore proceeds even if that state cannot
                // be encoded, because a restore is the way to repair it.
                let mut on_replace = |state: &dyn ReplicatedState| {
                    is_restored = true;
                    self.replaced
                        .extend(backup(state, &self.effects, backed_up));
                };
                self.restoring
                    .apply(state, context, id, config, &mut commands, &mut on_replace)
            } else if is_restoring {
                let mut outputs = OutputsBuilder::default();
                commands.by_ref().for_each(|_| outputs.push_cancelled());
                outputs.finish(context.index)
            } else if batch.commands.kind() == crate::entries::CommandKind::Retention {
                set_retention(&self.effects, context.index, &mut commands)
            } else {
                run(state, context, &mut commands)
            };
            if outputs.is_empty() {
                break;
            }
            let applied = outputs.iter().flatten().count();
            self.commands = self.commands.saturating_add(applied as u64);
            if is_restored || (applied > 0 && !are_steps) {
                self.conflict_state.record_write(at);
            }
            if is_reported && is_restoring {
                report(Applied::Restoring(id));
            }
            if is_reported {
                report(Applied::Ended {
                    session: id,
                    first: session.last().next(),
                    outputs: Some(outputs.clone()),
                });
            }
            session.push(outputs, bytes_max);
        }
        let bytes_after = session.outputs_bytes();
        self.sessions.account(bytes_before, bytes_after);
    }

    /// Makes the current state the latest snapshot point.
    pub(crate) fn freeze(&mut self) {
        let frozen = self.generation.map(|generation| self.frozen(generation));
        self.latest = frozen.map(Arc::new);
    }

    fn frozen(&self, generation: Generation) -> Frozen {
        Frozen {
            generation,
            position: self.applied,
            configuration: self.configuration.clone(),
            configured_at: self.configured_at,
            sessions: self.sessions.clone(),
            restoring: self.restoring.clone(),
            commands: self.commands,
            conflict_state: self.conflict_state.clone(),
            rules: self.rules,
            log_bytes: self.log_bytes,
            effects: self.effects.with_state(EffectsState::clone),
            size_hint: self.state().size_hint(),
            state: self.state().freeze(),
        }
    }

    /// Returns the summary of the applied log, or `None` before the first entry.
    pub(crate) fn summary(&self) -> Option<Summary> {
        Some(self.conflict_state.summary(self.generation?))
    }

    /// Returns the position of the latest snapshot. If there is none, freezes the current state
    /// first.
    pub(crate) fn ensure_point(&mut self) -> Option<Position> {
        if self.latest.is_none() {
            self.freeze();
        }
        Some(self.latest.as_ref()?.position)
    }

    /// Returns the position of a snapshot to which the members of the generation `loser` may
    /// switch. It is the latest snapshot if that suffices, and otherwise the current state.
    pub(crate) fn ensure_point_above(&mut self, loser: &Summary) -> Option<Position> {
        let wins = |ours: Summary| loser.may_switch_to(&ours, &self.config);
        if !wins(self.summary()?) {
            return None;
        }
        let latest = self.latest.as_ref().map(|point| point.summary());
        if !latest.is_some_and(wins) {
            self.freeze();
        }
        Some(self.latest.as_ref()?.position)
    }

    /// Replaces the state with a snapshot. The caller must have checked that the snapshot is newer
    /// than the applied state.
    ///
    /// # Errors
    ///
    /// Fails if a chunk cannot be read or does not match the manifest, or if the sessions or the
    /// state are invalid for this state machine. The member must stop in that case.
    pub(crate) fn install(&mut self, snapshot: &Snapshot) -> Result<(), InstallError> {
        let parsed = parse(snapshot)?;
        // The bytes of another state machine could decode successfully by accident.
        let signature = self.state().signature();
        let difference = parsed
            .header
            .rules
            .difference(signature, self.supported_release);
        if let Some(difference) = difference {
            return Err(RestoreError(difference.to_string()).into());
        }
        let state = self.state.as_deref_mut().expect(LENT);
        let restored = state.restore(parsed.state.clone());
        // If the disk has failed, report that cause instead of the decoder's error.
        parsed.state.check()?;
        restored?;
        self.continue_from(&snapshot.manifest, parsed);
        Ok(())
    }

    /// Adopts all contents of a snapshot apart from the application's state.
    fn continue_from(&mut self, manifest: &Manifest, parsed: ParsedSnapshot) {
        let ParsedSnapshot {
            header,
            sessions,
            restoring,
            mut effects,
            state: _,
        } = parsed;
        // Without the sessions, a command that the state already includes could be applied again.
        self.sessions = if mutant!(self.config, SessionsLostInSnapshot) {
            Sessions::default()
        } else {
            sessions
        };
        // Without the partial backup, this member could not complete the restore like the others.
        self.restoring = if mutant!(self.config, BackupLostInSnapshot) {
            PendingRestore::default()
        } else {
            restoring
        };
        // Without the timers, this member would not change its state when the others do.
        if mutant!(self.config, TimersLostInSnapshot) {
            effects.restore(&crate::application::StoredEffects::default());
        }
        // Without the digest, this member would appear to have other events than the others.
        if mutant!(self.config, EventDigestLostInSnapshot) {
            effects.digest = EventDigest::default();
        }
        self.effects = Effects::from_state(effects);
        self.commands = header.commands;
        self.conflict_state = header.conflict_state;
        self.rules = header.rules;
        self.applied = manifest.position;
        self.generation = Some(manifest.generation);
        self.configure(manifest.configured_at, manifest.configuration.clone());
        self.log_bytes = header.log_bytes;
        self.freeze();
    }
}

/// Returns a backup of `state`, unless `version` is `None` or the state could not be restored.
fn backup(
    state: &dyn ReplicatedState,
    effects: &Effects,
    version: Option<Version>,
) -> Option<Replaced> {
    Some(Replaced {
        version: version?,
        effects: effects.with_state(EffectsState::encode),
        state: state.freeze().to_chunks(CHUNK_LEN)?,
    })
}

/// Applies commands that replace the retention limits.
fn set_retention(effects: &Effects, index: Index, commands: &mut CommandsIter<'_>) -> Outputs {
    let mut outputs = OutputsBuilder::default();
    for command in commands {
        match command.and_then(|bytes| crate::stored::decode(bytes).ok()) {
            Some(retention) => {
                effects.set_retention(retention);
                outputs.push(&[]);
            }
            None => outputs.push_cancelled(),
        }
    }
    outputs.finish(index)
}

/// Applies the remaining commands and returns their outputs. Stops early if the outputs are so
/// large that the first ones may have to be evicted before more are produced.
fn run(
    state: &mut dyn ReplicatedState,
    context: ApplyContext,
    commands: &mut CommandsIter<'_>,
) -> Outputs {
    let mut outputs = OutputsBuilder::with_capacity(commands.size_hint().1.unwrap_or_default());
    while outputs.len_bytes() < RUN_BYTES {
        let before = outputs.len();
        let mut taken = 0;
        let mut is_cancelled = false;
        let next = commands.by_ref().take(RUN_COUNT).map_while(|command| {
            is_cancelled = command.is_none();
            taken += usize::from(!is_cancelled);
            command
        });
        state.apply(context, &mut next.fuse(), &mut outputs);
        // A failed state machine produces no outputs. The worker that drives it discards these
        // placeholders.
        while outputs.len() < before + taken {
            outputs.push(&[]);
        }
        if is_cancelled {
            outputs.push_cancelled();
        } else if taken == 0 {
            break;
        }
    }
    outputs.finish(context.index)
}

#[cfg(test)]
pub(crate) mod testing {
    //! A minimal state machine and entry constructors for tests.

    use bytes::Bytes;
    use smalti_base::id::{GroupId, Incarnation, PeerId};
    use smalti_base::wire;

    use super::*;
    use crate::application::FrozenState;
    use crate::entries::{CommandsBuilder, Genesis};
    use crate::ids::{Run, Term};

    /// A state machine that appends each command to a list, and outputs its position in the list.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct TestList(pub(crate) im::Vector<(u64, Bytes)>);

    impl ReplicatedState for TestList {
        fn apply(
            &mut self,
            context: ApplyContext,
            commands: &mut dyn Iterator<Item = &[u8]>,
            outputs: &mut OutputsBuilder,
        ) {
            for command in commands {
                let ordinal = self.0.len() as u64;
                let command = Bytes::copy_from_slice(command);
                self.0.push_back((context.index.0, command));
                outputs.push(&ordinal.to_le_bytes());
            }
        }

        fn freeze(&self) -> Box<dyn FrozenState> {
            Box::new(self.clone())
        }

        fn restore(&mut self, chunks: ChunkReader) -> Result<(), RestoreError> {
            let chunks = chunks.read_to_end()?;
            let items: Vec<(u64, Bytes)> =
                wire::decode(&chunks.concat()).map_err(|error| RestoreError(error.to_string()))?;
            self.0 = items.into();
            Ok(())
        }
    }

    impl FrozenState for TestList {
        fn chunks(&self, len: usize) -> crate::application::ChunkStream {
            let items: Vec<_> = self.0.iter().collect();
            let bytes = wire::encode(&items).unwrap();
            let chunks: Vec<_> = bytes.chunks(len).map(Bytes::copy_from_slice).collect();
            Box::new(chunks.into_iter().map(Some))
        }
    }

    impl Replica {
        pub(crate) fn snapshot_position(&self) -> Option<Position> {
            Some(self.latest.as_ref()?.position)
        }

        /// Encodes the latest snapshot point.
        pub(crate) fn snapshot(&self) -> Option<Arc<Snapshot>> {
            self.latest.as_ref()?.to_snapshot().map(Arc::new)
        }
    }

    pub(crate) fn owner(peer: u8) -> SessionOwner {
        SessionOwner {
            member: Member {
                peer: PeerId::from_bytes([peer; 32]),
                incarnation: Incarnation::from_bytes([peer; 16]),
            },
            run: Run::default(),
            is_client: false,
        }
    }

    pub(crate) fn entry(index: u64, payload: Payload) -> Entry {
        Entry {
            term: Term(1),
            index: Index(index),
            payload,
        }
    }

    pub(crate) fn creation() -> Entry {
        genesis_with(&Config::default())
    }

    /// Returns the genesis entry of a creator with this configuration.
    pub(crate) fn genesis_with(config: &Config) -> Entry {
        let machine = Rules::default().machine;
        let genesis = Genesis {
            retention: crate::entries::Retention::default(),
            rules: Rules::new(1, machine, config),
            group: GroupId::from("group"),
            nonce: [7; 32],
            creator: owner(1).member,
            epoch: 0,
            created_at: smalti_base::time::WallTime::default(),
            parent: None,
        };
        entry(1, Payload::Genesis(Box::new(genesis)))
    }

    pub(crate) fn batch(session: u64, first: u64, commands: &[Option<&[u8]>]) -> Batch {
        let mut builder = CommandsBuilder::default();
        for command in commands {
            match command {
                Some(command) => builder.push(command),
                None => builder.push_cancelled(),
            }
        }
        Batch {
            session: SessionId(Index(session)),
            first: Sequence(first),
            acked_through: Sequence::ZERO,
            time: LogTime::default(),
            commands: builder.take(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smalti_base::id::Digest;

    use super::testing::{TestList, batch, creation, entry, genesis_with, owner};
    use super::*;
    use crate::ids::Run;
    use crate::storage::chunk_digest;

    fn replica(me: u8, snapshot_interval: u64) -> Replica {
        let config = Config {
            snapshot_interval,
            ..Config::default()
        };
        Replica::new(config, owner(me), Box::new(TestList::default()))
    }

    fn apply(replica: &mut Replica, entry: &Entry) -> Vec<Applied> {
        let mut reports = Vec::new();
        replica.apply(entry, &mut |applied| reports.extend(split_report(applied)));
        reports
    }

    /// Applies a genesis entry with the replica's own configuration.
    fn apply_first(replica: &mut Replica) -> Vec<Applied> {
        let creation = genesis_with(&replica.config);
        apply(replica, &creation)
    }

    /// Splits a report into one report per command.
    fn split_report(applied: Applied) -> Vec<Applied> {
        match applied {
            Applied::Ended {
                session,
                first,
                outputs: Some(outputs),
            } => {
                let each = (0..outputs.len()).zip(first.0..);
                let each = each.map(|(ordinal, n)| Applied::Ended {
                    session,
                    first: Sequence(n),
                    outputs: Some(outputs.slice(ordinal..ordinal + 1)),
                });
                each.collect()
            }
            applied => vec![applied],
        }
    }

    /// Applies `payloads` as the next entries, and returns all reports.
    fn apply_all(replica: &mut Replica, payloads: Vec<Payload>) -> Vec<Applied> {
        let entries = payloads.into_iter().zip(replica.applied.index.0 + 1..);
        entries
            .flat_map(|(payload, index)| apply(replica, &entry(index, payload)))
            .collect()
    }

    /// Returns a replica of peer 1 in which peer 1 has session 2 and peer 2 has session 3.
    fn with_sessions(snapshot_interval: u64) -> Replica {
        let mut replica = replica(1, snapshot_interval);
        assert_eq!(apply_first(&mut replica), []);
        let opened = apply_all(
            &mut replica,
            vec![Payload::Open(owner(1)), Payload::Open(owner(2))],
        );
        assert_eq!(opened, [Applied::Opened(SessionId(Index(2)))]);
        replica
    }

    fn commands(session: u64, first: u64, commands: &[&[u8]]) -> Payload {
        let commands: Vec<_> = commands.iter().map(|command| Some(*command)).collect();
        Payload::Commands(batch(session, first, &commands))
    }

    fn ended(sequence: u64, outputs: Option<Outputs>) -> Applied {
        Applied::Ended {
            session: SessionId(Index(2)),
            first: Sequence(sequence),
            outputs,
        }
    }

    fn output(index: u64, ordinal: u64) -> Option<Outputs> {
        let ordinal = ordinal.to_le_bytes();
        Some(Outputs::of(Index(index), [Some(&ordinal[..])]))
    }

    fn cancelled(index: u64) -> Option<Outputs> {
        Some(Outputs::of(Index(index), [None]))
    }

    fn items(replica: &Replica) -> Vec<&[u8]> {
        replica
            .state()
            .downcast::<TestList>()
            .0
            .iter()
            .map(|(_, item)| &item[..])
            .collect()
    }

    #[test]
    fn commands_are_applied_in_sequence_and_only_once() {
        let mut replica = with_sessions(1_000);
        let gap = Applied::Gap {
            session: SessionId(Index(2)),
            expected: Sequence(1),
        };
        assert_eq!(
            apply_all(&mut replica, vec![commands(2, 2, &[b"b"])]),
            [gap]
        );
        let first = apply_all(&mut replica, vec![commands(2, 1, &[b"a", b"b"])]);
        assert_eq!(first, [ended(1, output(5, 0)), ended(2, output(5, 1))]);
        let overlapping = apply_all(&mut replica, vec![commands(2, 2, &[b"b", b"c"])]);
        assert_eq!(
            overlapping,
            [ended(2, output(5, 1)), ended(3, output(6, 2))]
        );
        assert_eq!(items(&replica), [b"a", b"b", b"c"]);
        assert_eq!(replica.commands(), 3);
    }

    #[test]
    fn log_order_decides_between_a_command_and_its_cancellation() {
        let mut replica = with_sessions(1_000);
        let empty = || Payload::Commands(batch(2, 1, &[None]));
        let reports = apply_all(&mut replica, vec![empty(), commands(2, 1, &[b"a", b"b"])]);
        assert_eq!(
            reports,
            [
                ended(1, cancelled(4)),
                ended(1, cancelled(4)),
                ended(2, output(5, 0)),
            ]
        );
        let late = Payload::Commands(batch(2, 2, &[None]));
        assert_eq!(
            apply_all(&mut replica, vec![late]),
            [ended(2, output(5, 0))]
        );
        assert_eq!(items(&replica), [b"b"]);
        assert_eq!(replica.commands(), 1);
    }

    #[test]
    fn commands_of_unknown_sessions_are_rejected() {
        let mut replica = with_sessions(1_000);
        let unknown = Applied::UnknownSession(SessionId(Index(9)));
        assert_eq!(
            apply_all(&mut replica, vec![commands(9, 1, &[b"a"])]),
            [unknown]
        );
        assert_eq!(items(&replica), [b""; 0]);
        assert_eq!(replica.sessions().len(), 2);
    }

    #[test]
    fn commands_of_other_members_are_applied_but_not_reported() {
        let mut replica = with_sessions(1_000);
        let another_boot = SessionOwner {
            run: Run { boot: 1, id: 0 },
            ..owner(1)
        };
        let reports = apply_all(
            &mut replica,
            vec![
                commands(3, 1, &[b"a"]),
                commands(3, 3, &[b"c"]),
                Payload::Open(another_boot),
                commands(6, 1, &[b"d"]),
            ],
        );
        assert_eq!(reports, [], "another peer, and another run of this one");
        assert_eq!(items(&replica), [b"a", b"d"]);
    }

    #[test]
    fn outputs_are_retained_until_acknowledged() {
        let mut replica = with_sessions(1_000);
        let mut acked = batch(2, 3, &[Some(b"c")]);
        acked.acked_through = Sequence(1);
        apply_all(
            &mut replica,
            vec![commands(2, 1, &[b"a", b"b"]), Payload::Commands(acked)],
        );
        let again = apply_all(&mut replica, vec![commands(2, 1, &[b"a", b"b", b"c"])]);
        assert_eq!(
            again,
            [
                ended(1, None),
                ended(2, output(4, 1)),
                ended(3, output(5, 2)),
            ]
        );
    }

    #[test]
    fn byte_limit_triggers_a_snapshot_point() {
        let config = Config {
            snapshot_bytes: 1_000,
            ..Config::default()
        };
        let new = || Replica::new(config.clone(), owner(1), Box::new(TestList::default()));
        let mut replica = new();
        apply_first(&mut replica);
        let mut points = Vec::new();
        let entries: Vec<Entry> = (2..40).map(|index| entry(index, Payload::Blank)).collect();
        let mut late = None;
        for entry in &entries {
            apply(&mut replica, entry);
            let point = replica.snapshot_position().map(|at| at.index);
            if points.last() != Some(&point) {
                points.push(point);
            }
            if late.is_none() && point.is_some() {
                let mut other = new();
                other.install(&replica.snapshot().unwrap()).unwrap();
                late = Some(other);
            } else if let Some(late) = &mut late {
                apply(late, entry);
                let theirs = late.snapshot_position().map(|at| at.index);
                assert_eq!(
                    theirs, point,
                    "a member that started from a snapshot has the same snapshot points"
                );
            }
        }
        assert!(points.len() > 2, "{points:?}");
    }

    #[test]
    fn snapshot_has_the_state_and_voters_of_its_snapshot_point() {
        let mut replica = with_sessions(5);
        assert_eq!(replica.snapshot(), None);
        let voters = |peers: &[u8]| Configuration {
            voters: peers.iter().map(|peer| owner(*peer).member).collect(),
            ..Configuration::default()
        };
        apply_all(
            &mut replica,
            vec![
                commands(3, 1, &[b"4"]),
                commands(3, 2, &[b"5"]),
                Payload::Configuration(voters(&[1, 2, 3])),
            ],
        );
        assert_eq!(
            replica.snapshot_position().map(|at| at.index),
            Some(Index(5))
        );
        let at_5 = replica.snapshot().unwrap();
        assert_eq!(at_5.manifest.position.index, Index(5));
        assert_eq!(at_5.manifest.configuration, voters(&[1]));
        assert_eq!(at_5.manifest.configured_at, Index(1));

        apply_all(
            &mut replica,
            vec![Payload::SnapshotPoint, commands(3, 3, &[b"8"])],
        );
        let at_7 = replica.snapshot().unwrap();
        assert_eq!(at_7.manifest.position.index, Index(7));
        assert_eq!(at_7.manifest.configuration, voters(&[1, 2, 3]));
        assert_eq!(at_7.manifest.configured_at, Index(6));

        let mut other = self::replica(2, 5);
        other.install(&at_5).unwrap();
        assert_eq!(items(&other), [b"4", b"5"]);
        assert_eq!(other.applied(), at_5.manifest.position);
        assert_eq!(other.generation, replica.generation);
        other.install(&at_7).unwrap();
        assert_eq!(items(&other), [b"4", b"5"]);
        assert_eq!(other.commands(), 2);
        assert_eq!(other.snapshot(), Some(at_7));
    }

    #[test]
    fn sessions_of_many_chunks_are_restored() {
        let mut replica = with_sessions(1_000);
        let cancelled = vec![None; 40_000];
        apply_all(
            &mut replica,
            vec![
                Payload::Commands(batch(2, 1, &cancelled)),
                Payload::SnapshotPoint,
            ],
        );
        let snapshot = replica.snapshot().unwrap();
        assert!(
            snapshot.chunks.len() > 2,
            "the sessions span several chunks"
        );
        assert!(
            snapshot
                .chunks
                .iter()
                .all(|chunk| chunk.len_bytes() < CHUNK_LEN as u64 + 128)
        );
        let mut other = self::replica(2, 1_000);
        other.install(&snapshot).unwrap();
        assert_eq!(other.sessions, replica.sessions);
    }

    #[test]
    fn corrupt_snapshot_changes_nothing() {
        let mut replica = with_sessions(4);
        apply_all(&mut replica, vec![commands(2, 1, &[b"a"])]);
        let good = replica.snapshot().unwrap();
        let parts = good.chunks.len();
        let other_sessions = Bytes::from_static(b"\x01\x01\xff\xff\xff\xff\x0f");
        let changed = |change: &dyn Fn(&mut Snapshot), name_chunks: bool| {
            let mut snapshot = (*good).clone();
            change(&mut snapshot);
            if name_chunks {
                let digests = snapshot
                    .chunks
                    .iter()
                    .map(|chunk| chunk_digest(&chunk.read().unwrap()));
                snapshot.manifest.chunks = digests.collect();
            }
            Arc::new(snapshot)
        };
        let mut before = self::replica(2, 4);
        apply_first(&mut before);
        for (description, snapshot) in [
            (
                "modified chunk",
                changed(&|it| it.chunks[parts - 1] = Bytes::new().into(), false),
            ),
            ("missing chunk", changed(&|it| it.chunks.truncate(1), false)),
            (
                "missing digest",
                changed(&|it| it.manifest.chunks.truncate(1), false),
            ),
            ("no chunks", changed(&|it| it.chunks.clear(), true)),
            (
                "missing sessions",
                changed(&|it| it.chunks[0] = Bytes::new().into(), true),
            ),
            (
                "invalid sessions",
                changed(&|it| it.chunks[0] = other_sessions.clone().into(), true),
            ),
            (
                "invalid state",
                changed(&|it| it.chunks[parts - 1] = Bytes::new().into(), true),
            ),
        ] {
            assert!(before.install(&snapshot).is_err(), "{description}");
            assert_eq!(
                *before.state().downcast::<TestList>(),
                TestList::default(),
                "{description}"
            );
            assert_eq!(before.sessions, Sessions::default(), "{description}");
            assert_eq!(before.applied.index, Index(1), "{description}");
        }
        before.install(&good).unwrap();
        assert_eq!(items(&before), [b"a"]);
    }

    /// Returns another generation with this epoch and last write.
    fn rival(epoch: u32, last_write: Position) -> Summary {
        Summary {
            epoch,
            last_write,
            ..Summary::empty(Generation(Digest::from_bytes([0; 32])))
        }
    }

    fn position(index: u64) -> Position {
        entry(index, Payload::Blank).position()
    }

    #[test]
    fn seal_blocks_commands_until_reopened_even_after_a_snapshot() {
        let mut replica = with_sessions(1_000);
        apply_all(
            &mut replica,
            vec![
                commands(2, 1, &[b"a"]),
                Payload::Sealed {
                    target: Box::new(rival(1, position(2))),
                },
                commands(3, 1, &[b"void"]),
                Payload::SnapshotPoint,
            ],
        );
        let mut other = self::replica(1, 1_000);
        other.install(&replica.snapshot().unwrap()).unwrap();
        assert_eq!(other.conflict_state(), replica.conflict_state());
        for replica in [&mut replica, &mut other] {
            let invalidated = apply_all(
                replica,
                vec![commands(2, 2, &[b"b", b"c"]), Payload::Open(owner(7))],
            );
            assert_eq!(invalidated, []);
            let seal = replica.conflict_state().phase().seal().unwrap();
            assert_eq!((seal.at, seal.commands), (position(5), 1));
            assert_eq!(items(replica), [b"a"]);
            let again = apply_all(
                replica,
                vec![
                    Payload::Reopened { seal: position(5) },
                    commands(2, 2, &[b"b"]),
                ],
            );
            assert_eq!(again, [ended(2, output(11, 1))]);
            assert_eq!(items(replica), [b"a", b"b"]);
        }
        assert_eq!(other.summary(), replica.summary());
    }

    #[test]
    fn a_loser_is_served_only_a_snapshot_to_which_it_yields() {
        let mut replica = with_sessions(4);
        apply_all(&mut replica, vec![Payload::Blank, commands(2, 1, &[b"a"])]);
        let mut served = |loser: Summary| {
            replica.ensure_point_above(&loser)?;
            Some(replica.snapshot()?.manifest.position.index.0)
        };
        assert_eq!(served(rival(0, Position::ZERO)), Some(4), "the latest one");
        assert_eq!(served(rival(0, position(2))), Some(5), "the current state");
        assert_eq!(served(rival(1, position(2))), None);
    }

    #[test]
    fn the_replica_of_the_next_generation_is_empty() {
        let mut left = replica(1, 1);
        apply_first(&mut left);
        assert!(left.snapshot().is_some());
        let mut replica = left.take_initial();
        replica.set_owner(owner(9));
        assert_eq!(replica.applied(), Position::ZERO);
        assert_eq!(replica.generation, None);
        assert_eq!(replica.snapshot(), None);
        apply_first(&mut replica);
        let opened = apply_all(
            &mut replica,
            vec![Payload::Open(owner(1)), Payload::Open(owner(9))],
        );
        assert_eq!(opened, [Applied::Opened(SessionId(Index(3)))]);
    }

    /// An entry of a random log.
    #[derive(Clone, Debug)]
    enum Step {
        Open(u8),
        /// A batch, given by its session, its offset from the expected sequence number, and whether
        /// each command is cancelled.
        Batch(prop::sample::Index, i64, Vec<bool>),
        Blank,
        SnapshotPoint,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let commands = prop::collection::vec(prop::bool::weighted(0.2), 1..6);
        let step = prop_oneof![
            1 => (1..4u8).prop_map(Step::Open),
            8 => (any::<prop::sample::Index>(), -4..3i64, commands)
                .prop_map(|(session, shift, commands)| Step::Batch(session, shift, commands)),
            1 => Just(Step::Blank),
            1 => Just(Step::SnapshotPoint),
        ];
        prop::collection::vec(step, 0..60)
    }

    /// Returns the log for `steps`, and the session and sequence number of each command that must
    /// be applied. The model tracks only the next sequence number of each session.
    fn log(steps: &[Step]) -> (Vec<Entry>, Vec<(u64, u64)>) {
        let mut entries = vec![creation()];
        let mut opened: Vec<(u64, u8)> = Vec::new();
        let mut next = std::collections::BTreeMap::new();
        let mut applied = Vec::new();
        for (step, index) in steps.iter().zip(2..) {
            let payload = match step {
                Step::Open(peer) => {
                    if !opened.iter().any(|(_, owner)| owner == peer) {
                        opened.push((index, *peer));
                        next.insert(index, 1);
                    }
                    Payload::Open(owner(*peer))
                }
                Step::Blank => Payload::Blank,
                Step::SnapshotPoint => Payload::SnapshotPoint,
                Step::Batch(session, shift, cancelled) => {
                    // The candidates include a session that was never opened.
                    let sessions = opened.iter().map(|(id, _)| *id).chain([1_000]);
                    let sessions: Vec<u64> = sessions.collect();
                    let session = sessions[session.index(sessions.len())];
                    let expected: u64 = next.get(&session).copied().unwrap_or(1);
                    let first = expected.saturating_add_signed(*shift).max(1);
                    let named: Vec<_> = (first..)
                        .map(|n| format!("{session}:{n}"))
                        .take(cancelled.len())
                        .collect();
                    let commands: Vec<_> = named
                        .iter()
                        .zip(cancelled)
                        .map(|(command, cancelled)| (!cancelled).then_some(command.as_bytes()))
                        .collect();
                    if let Some(next) = next.get_mut(&session) {
                        for (command, n) in commands.iter().zip(first..) {
                            if n == *next {
                                *next += 1;
                                applied.extend(command.map(|_| (session, n)));
                            }
                        }
                    }
                    Payload::Commands(batch(session, first, &commands))
                }
            };
            entries.push(entry(index, payload));
        }
        (entries, applied)
    }

    proptest! {
        #[test]
        fn every_log_applies_each_command_at_most_once_and_in_order(steps in steps()) {
            let (entries, expected) = log(&steps);
            let mut replica = replica(1, 8);
            let mut reports = Vec::new();
            for entry in &entries {
                reports.extend(apply(&mut replica, entry));
            }
            let name = |(session, n): &(u64, u64)| format!("{session}:{n}").into_bytes();
            let expected: Vec<_> = expected.iter().map(name).collect();
            let applied: Vec<_> = items(&replica).into_iter().map(<[u8]>::to_vec).collect();
            prop_assert_eq!(&applied, &expected);
            prop_assert_eq!(replica.commands(), expected.len() as u64);
            // All reports of one command are equal, and match the applied state.
            let mut known = std::collections::BTreeMap::new();
            for report in reports {
                let Applied::Ended { session, first: sequence, outputs } = report else {
                    continue;
                };
                let first = known.entry((session, sequence)).or_insert(outputs.clone());
                prop_assert_eq!(first, &outputs);
                if let Some(outputs) = outputs && let Some(output) = outputs.get(0) {
                    let index = outputs.index();
                    let ordinal = u64::from_le_bytes(output[..].try_into().unwrap());
                    let (at, command) = &replica.state().downcast::<TestList>().0[ordinal as usize];
                    prop_assert_eq!(*at, index.0);
                    let name = format!("{}:{}", session.0, sequence);
                    prop_assert_eq!(&command[..], name.as_bytes());
                }
            }
        }

        #[test]
        fn replica_started_from_a_snapshot_matches_the_others(steps in steps(), interval in 1..20u64) {
            let (entries, _) = log(&steps);
            let mut whole = replica(1, interval);
            let mut started: Option<Replica> = None;
            for entry in &entries {
                let reports = apply(&mut whole, entry);
                if let Some(started) = &mut started {
                    prop_assert_eq!(apply(started, entry), reports);
                } else if whole.snapshot_position() == Some(whole.applied()) {
                    let mut restored = replica(1, interval);
                    restored.install(&whole.snapshot().unwrap()).unwrap();
                    started = Some(restored);
                }
            }
            let Some(mut started) = started else { return Ok(()) };
            let restored = started.state();
            let original = whole.state();
            prop_assert_eq!(restored.downcast::<TestList>(), original.downcast::<TestList>());
            prop_assert_eq!(&started.sessions, &whole.sessions);
            prop_assert_eq!(started.commands(), whole.commands());
            prop_assert_eq!(started.applied(), whole.applied());
            prop_assert_eq!(started.snapshot(), whole.snapshot());
            apply(&mut started, &entry(entries.len() as u64 + 1, Payload::SnapshotPoint));
            apply(&mut whole, &entry(entries.len() as u64 + 1, Payload::SnapshotPoint));
            prop_assert_eq!(started.snapshot(), whole.snapshot());
        }

        #[test]
        fn hostile_snapshots_do_not_panic(
            at in any::<prop::sample::Index>(),
            value in any::<u8>(),
            random in prop::collection::vec(any::<u8>(), 0..100),
        ) {
            let mut source = with_sessions(4);
            apply_all(&mut source, vec![commands(2, 1, &[b"a", b"b"])]);
            let good = source.snapshot().unwrap();
            let mut flipped = good.chunks[0].read().unwrap().to_vec();
            let at = at.index(flipped.len());
            flipped[at] = value;
            for first in [flipped, random] {
                let mut hostile = (*good).clone();
                hostile.manifest.chunks[0] = chunk_digest(&first);
                hostile.chunks[0] = Bytes::from(first).into();
                let mut target = replica(1, 4);
                if target.install(&Arc::new(hostile)).is_ok() {
                    apply_all(&mut target, vec![commands(2, 3, &[b"c"])]);
                }
            }
        }
    }
}
