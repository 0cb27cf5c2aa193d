//! The replicated state of one member: what the committed entries have made of it.
//!
//! [`Replica::apply`] takes the log entry by entry. At indexes that all members derive alike it keeps a
//! frozen state, which becomes a snapshot only once somebody asks for one.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::wire::Values;
use smalti_base::{mutant, wire};

use super::restoring::Restoring;
use super::sessions::{Session, Sessions};
use super::standing::Standing;
use crate::{
    Ancestor, ApplyContext, Batch, CommandsIter, Config, Configuration, Entry, FrozenState,
    Generation, Index, Manifest, Outputs, OutputsBuilder, Owner, Payload, Position, RULES_RELEASE,
    Replaced, RestoreError, RestoreStep, Rules, Sequence, SessionId, Snapshot, StateMachine,
    StorageClass, Summary, Verdict, Version, chunk_digest,
};

/// About so many bytes are in one chunk of a snapshot.
pub(crate) const CHUNK_LEN: usize = 64 << 10;

/// No command is applied with others whose outputs have so many bytes together already: a session that keeps less of
/// them lets them go before there are more.
const RUN_BYTES: usize = 256 << 10;

/// So many commands the state machine is handed at once, at most.
const RUN_COUNT: usize = 256;

/// The state machine, the sessions, and how far both have come.
pub(crate) struct Replica<S: StateMachine> {
    config: Config,
    owner: Owner,
    state: S,
    sessions: Sessions,
    restoring: Restoring,
    commands: u64,
    standing: Standing,
    applied: Position,
    generation: Option<Generation>,
    configuration: Configuration,
    configured_at: Index,
    rules: Rules,
    /// The latest release of the rules that it knows.
    knows: u16,
    latest: Latest<S::Frozen>,
    /// Bytes of the entries that were applied since the last snapshot point.
    bytes_since_point: u64,
    /// Durable states that restores have replaced, and that have no backup yet.
    replaced: Vec<Replaced>,
}

/// The latest snapshot.
#[derive(Debug)]
enum Latest<F> {
    /// There was no snapshot point yet.
    None,
    /// Nobody has asked for it yet.
    Frozen(Box<Frozen<F>>),
    /// It was made, or installed.
    Made {
        snapshot: Arc<Snapshot>,
        summary: Box<Summary>,
    },
}

/// All that a snapshot is made of.
#[derive(Debug)]
struct Frozen<F> {
    generation: Generation,
    position: Position,
    configuration: Configuration,
    configured_at: Index,
    sessions: Sessions,
    restoring: Restoring,
    commands: u64,
    standing: Standing,
    rules: Rules,
    bytes_since_point: u64,
    state: F,
}

/// What stands before the sessions in the first chunk of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    /// How many client commands have been applied.
    commands: u64,
    standing: Standing,
    rules: Rules,
    /// Bytes of the entries that were applied since the last snapshot point: a member that begins with this snapshot takes
    /// the next one where the others do.
    bytes_since_point: u64,
    /// How many chunks hold the sessions and what has come of a backup, the first included.
    session_chunks: u32,
}

/// What an entry means for the calls of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// This run of the node has a session.
    Opened(SessionId),
    /// Commands of this run have ended, now or earlier.
    Ended {
        /// Their session.
        session: SessionId,
        /// The first of them there.
        first: Sequence,
        /// Their outputs; `None` for one command whose output is no longer kept.
        outputs: Option<Outputs>,
    },
    /// Commands of this run were passed over: one before them was missing.
    Gap {
        /// Their session.
        session: SessionId,
        /// The command that is missing.
        expected: Sequence,
    },
    /// Commands of a session that has ended, whoever's it was, were refused.
    UnknownSession(SessionId),
}

impl<S: StateMachine> Replica<S> {
    /// The replica before the first entry; `state` is the state before any command, `owner` the present run
    /// of this node.
    pub(crate) fn new(config: Config, owner: Owner, state: S) -> Self {
        // Until the first entry says what they are.
        let rules = Rules::new(0, state.signature(), &config);
        Self {
            config,
            owner,
            state,
            sessions: Sessions::default(),
            restoring: Restoring::default(),
            commands: 0,
            standing: Standing::default(),
            applied: Position::ZERO,
            generation: None,
            configuration: Configuration::default(),
            configured_at: Index::ZERO,
            rules,
            knows: RULES_RELEASE,
            latest: Latest::None,
            bytes_since_point: 0,
            replaced: Vec::new(),
        }
    }

    /// The same for a version of the library that knows the rules up to this release.
    pub(crate) const fn knowing(mut self, release: u16) -> Self {
        self.knows = release;
        self
    }

    /// Continues as `owner` in no generation. No command may have been applied.
    pub(crate) fn leave_generation(&mut self, owner: Owner) {
        debug_assert_eq!(self.commands, 0, "applied commands are never dropped");
        self.begin_anew(owner);
    }

    /// Undoes all commands of a deleted generation by restoring the `initial` state.
    pub(crate) fn reset(&mut self, initial: &[Bytes]) -> Result<(), RestoreError> {
        self.state.restore(initial)?;
        self.begin_anew(self.owner);
        Ok(())
    }

    /// Goes on as `owner`, who leads alone the generation that goes on from this one after all that is applied. Gives
    /// the snapshot that it begins with, at `position`; `None` where the state could not be restored from one.
    pub(crate) fn recover(
        &mut self,
        owner: Owner,
        generation: Generation,
        position: Position,
        (ancestor, by_operator): (Ancestor, bool),
    ) -> Option<Arc<Snapshot>> {
        self.owner = owner;
        // The member that they were of is another one now.
        self.sessions = Sessions::default();
        self.restoring = Restoring::default();
        self.standing = self.standing.recovered(&self.config, ancestor, by_operator);
        self.applied = position;
        self.generation = Some(generation);
        let configuration = Configuration {
            voters: [owner.member].into(),
            ..Configuration::default()
        };
        self.configure(position.index, configuration);
        self.bytes_since_point = 0;
        let snapshot = Arc::new(self.frozen(generation).to_snapshot()?);
        self.latest = Latest::Made {
            snapshot: Arc::clone(&snapshot),
            summary: Box::new(self.standing.summary(generation)),
        };
        Some(snapshot)
    }

    /// Goes on as `owner`, with a snapshot of another generation.
    ///
    /// # Errors
    /// As [`install`](Self::install). Nothing has changed then.
    pub(crate) fn go_over(
        &mut self,
        owner: Owner,
        snapshot: &Arc<Snapshot>,
    ) -> Result<(), RestoreError> {
        self.install(snapshot)?;
        self.owner = owner;
        Ok(())
    }

    /// The state as chunks; none where it could not be restored from them.
    pub(crate) fn chunks(&self) -> Vec<Bytes> {
        self.state.freeze().chunks(CHUNK_LEN).unwrap_or_default()
    }

    /// Reports what becomes of the session of `owner`, which is another name for the present run of this node.
    pub(crate) const fn be_called(&mut self, owner: Owner) {
        self.owner = owner;
    }

    fn begin_anew(&mut self, owner: Owner) {
        self.owner = owner;
        self.commands = 0;
        self.standing = Standing::default();
        self.sessions = Sessions::default();
        self.restoring = Restoring::default();
        self.applied = Position::ZERO;
        self.generation = None;
        self.configuration = Configuration::default();
        self.configured_at = Index::ZERO;
        self.latest = Latest::None;
        self.bytes_since_point = 0;
    }

    /// The state machine.
    pub(crate) const fn state(&self) -> &S {
        &self.state
    }

    /// The sessions.
    pub(crate) const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// The parts of a backup that have come.
    #[cfg(test)]
    pub(super) const fn restoring(&self) -> &Restoring {
        &self.restoring
    }

    /// The last entry that was applied.
    pub(crate) const fn applied(&self) -> Position {
        self.applied
    }

    /// How many client commands have been applied.
    pub(crate) const fn commands(&self) -> u64 {
        self.commands
    }

    /// Returns the state that decides conflicts.
    pub(crate) const fn standing(&self) -> &Standing {
        &self.standing
    }

    /// The rules by which the next entry is applied.
    pub(crate) fn rules(&self) -> Rules {
        if mutant!(self.config, RulesOfMember) {
            return Rules::new(self.rules.release, self.rules.machine, &self.config);
        }
        self.rules
    }

    /// The generation, once its creation was applied.
    pub(crate) const fn generation(&self) -> Option<Generation> {
        self.generation
    }

    /// Where the latest snapshot lies.
    pub(crate) fn snapshot_position(&self) -> Option<Position> {
        match &self.latest {
            Latest::None => None,
            Latest::Frozen(frozen) => Some(frozen.position),
            Latest::Made { snapshot, .. } => Some(snapshot.manifest.position),
        }
    }

    /// Applies the committed entry after the last one, and reports what concerns this node's calls.
    pub(crate) fn apply(&mut self, entry: &Entry, report: &mut impl FnMut(Applied)) {
        debug_assert_eq!(
            entry.index,
            self.applied.index.next(),
            "entries are applied in order, none twice"
        );
        match &entry.payload {
            Payload::Genesis(genesis) => {
                self.generation = Some(genesis.generation());
                self.rules = genesis.rules;
                self.standing = Standing::new(genesis);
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
            // Members that have gone over have never seen what lies behind the seal. A caller sends its commands again where
            // the generation is reopened.
            Payload::Open(_) | Payload::Commands(_)
                if !self.standing.is_open() && !mutant!(self.config, AppliedBehindSeal) => {}
            Payload::Open(owner) => self.open(SessionId(entry.index), *owner, report),
            Payload::Commands(batch) => {
                let context = ApplyContext {
                    index: entry.index,
                    term: entry.term,
                    release: self.rules.release,
                };
                self.apply_batch(context, batch, report);
            }
            Payload::Sealed { .. }
            | Payload::Reopened { .. }
            | Payload::Resolved { .. }
            | Payload::Established
            | Payload::SharedName(_) => {
                if let Some(ours) = self.generation {
                    self.standing
                        .apply(&self.config, ours, self.commands, entry);
                }
            }
            Payload::Confirmed => self.standing.confirm(),
            Payload::Rules(rules) => self.rules = *rules,
            Payload::Blank | Payload::SnapshotPoint => {}
        }
        self.applied = entry.position();
        // Every member freezes at the same indexes, so that one snapshot may be had from several of them: all
        // have counted the same entries since the last one, which may also have come from another.
        self.bytes_since_point += entry.size() as u64;
        let rules = self.rules();
        let is_due = entry.index.0.is_multiple_of(rules.snapshot_interval)
            || self.bytes_since_point >= rules.snapshot_bytes;
        if is_due || matches!(entry.payload, Payload::SnapshotPoint) {
            self.freeze();
        }
    }

    /// Returns whether replacing the state would remove writes from the disk.
    pub(crate) fn needs_backup(&self) -> bool {
        self.config.storage == StorageClass::Durable
            && self.standing.has_writes()
            && !mutant!(self.config, ReplacedWithoutBackup)
    }

    /// Returns the version of the state, or `None` before the first entry.
    fn version(&self) -> Option<Version> {
        Some(Version {
            generation: self.generation?,
            index: self.applied.index,
        })
    }

    /// Returns a backup of the state, or `None` if the state could not be restored from it.
    pub(crate) fn backup(&self) -> Option<Replaced> {
        backup(&self.state, self.version())
    }

    /// Returns the durable states that restores have replaced since the last call.
    pub(crate) fn take_replaced(&mut self) -> Vec<Replaced> {
        std::mem::take(&mut self.replaced)
    }

    fn configure(&mut self, at: Index, configuration: Configuration) {
        self.configuration = configuration;
        self.configured_at = at;
    }

    fn open(&mut self, id: SessionId, owner: Owner, report: &mut impl FnMut(Applied)) {
        let opened = self.sessions.open(id, owner, self.rules().sessions_max);
        if self.sessions.get(self.restoring.session).is_none() {
            // Nothing more comes of the backup that came in it.
            self.restoring = Restoring::default();
        }
        if let Some(session) = opened
            && owner == self.owner
        {
            report(Applied::Opened(session));
        }
    }

    fn apply_batch(
        &mut self,
        context: ApplyContext,
        batch: &Batch,
        report: &mut impl FnMut(Applied),
    ) {
        let backed_up = self.version().filter(|_| self.needs_backup());
        let config = &self.config;
        let id = batch.session;
        // Created here, a session that had ended would begin anew, and what it applied before with it.
        if mutant!(config, SessionImplicit) && self.sessions.get(id).is_none() {
            let mut session = Session::new(self.owner, id);
            session.skip_to(batch.first);
            self.sessions.insert(id, session);
        }
        let bytes_max = self.sessions.bytes_for_one(self.rules().session_bytes_max);
        let Some(session) = self.sessions.get_mut(id) else {
            report(Applied::UnknownSession(id));
            return;
        };
        let bytes_before = session.outputs_bytes();
        let is_own = session.owner() == self.owner;
        session.touch(context.index, batch.acked_through);
        let expected = session.last().next();
        // A command before these was lost on its way. Were they applied, its retry would be taken for a
        // duplicate: acknowledged, and never applied.
        let mut is_gap = batch.first > expected;
        if is_gap && mutant!(config, GapAccepted) {
            session.skip_to(batch.first);
            is_gap = false;
        }
        if is_gap && is_own {
            report(Applied::Gap {
                session: id,
                expected,
            });
        }
        let are_steps = RestoreStep::are_in(&batch.commands);
        if !are_steps {
            self.state.expect(batch.commands.label());
        }
        let mut commands = if is_gap {
            CommandsIter::default()
        } else {
            batch.commands.iter()
        };
        let mut sequence = batch.first;
        while sequence <= session.last()
            && let Some(command) = commands.next()
        {
            // It was sent again while its first copy was on its way: once is enough.
            if mutant!(config, AppliedTwice)
                && let Some(command) = command
            {
                self.state.apply(context, command);
            }
            if is_own {
                report(Applied::Ended {
                    session: id,
                    first: sequence,
                    outputs: session.outputs_of(sequence),
                });
            }
            sequence = sequence.next();
        }
        loop {
            let mut is_restored = false;
            let outputs = if are_steps {
                // A state that cannot be encoded has no backup. A restore is the way to repair it.
                let mut on_replace = |state: &S| {
                    is_restored = true;
                    self.replaced.extend(backup(state, backed_up));
                };
                let state = &mut self.state;
                self.restoring
                    .apply(state, context, id, &mut commands, &mut on_replace)
            } else {
                run(&mut self.state, context, &mut commands)
            };
            if outputs.is_empty() {
                break;
            }
            let applied = outputs.iter().flatten().count();
            self.commands = self.commands.saturating_add(applied as u64);
            if is_restored || (applied > 0 && !are_steps) {
                let ApplyContext { term, index, .. } = context;
                self.standing.note_write(Position { term, index });
            }
            if is_own {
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

    fn freeze(&mut self) {
        self.bytes_since_point = 0;
        let Some(generation) = self.generation else {
            return;
        };
        let frozen = self.frozen(generation);
        // The log can be dropped below a snapshot point.
        if frozen.state.is_restorable(CHUNK_LEN) {
            self.latest = Latest::Frozen(Box::new(frozen));
        }
    }

    fn frozen(&self, generation: Generation) -> Frozen<S::Frozen> {
        Frozen {
            generation,
            position: self.applied,
            configuration: self.configuration.clone(),
            configured_at: self.configured_at,
            sessions: self.sessions.clone(),
            restoring: self.restoring.clone(),
            commands: self.commands,
            standing: self.standing.clone(),
            rules: self.rules,
            bytes_since_point: self.bytes_since_point,
            state: self.state.freeze(),
        }
    }

    /// The snapshot of the latest snapshot point. Made at the first call after that point, in time
    /// proportional to the state; the same afterwards. `None` where there was no such point, or the state could not be restored.
    pub(crate) fn snapshot(&mut self) -> Option<Arc<Snapshot>> {
        if let Latest::Frozen(frozen) = &self.latest {
            let summary = Box::new(frozen.summary());
            self.latest = match frozen.to_snapshot() {
                Some(snapshot) => Latest::Made {
                    snapshot: Arc::new(snapshot),
                    summary,
                },
                None => Latest::None,
            };
        }
        match &self.latest {
            Latest::Made { snapshot, .. } => Some(Arc::clone(snapshot)),
            Latest::None | Latest::Frozen(_) => None,
        }
    }

    /// Returns the summary of the applied log, or `None` before the first entry.
    pub(crate) fn summary(&self) -> Option<Summary> {
        Some(self.standing.summary(self.generation?))
    }

    /// The latest snapshot, or one of the present state where there is none yet.
    pub(crate) fn latest_snapshot(&mut self) -> Option<Arc<Snapshot>> {
        if matches!(self.latest, Latest::None) {
            self.latest = Latest::Frozen(Box::new(self.frozen(self.generation?)));
        }
        self.snapshot()
    }

    /// Returns a snapshot to which the members of the generation `loser` may switch. It is the
    /// latest snapshot if that suffices, and otherwise a snapshot of the current state.
    pub(crate) fn snapshot_above(&mut self, loser: &Summary) -> Option<Arc<Snapshot>> {
        let generation = self.generation?;
        let wins = |ours: Summary| loser.verdict(&ours, &self.config) == Verdict::Switch;
        if !wins(self.summary()?) {
            return None;
        }
        let latest = match &self.latest {
            Latest::None => None,
            Latest::Frozen(frozen) => Some(frozen.summary()),
            Latest::Made { summary, .. } => Some(**summary),
        };
        if !latest.is_some_and(wins) {
            self.latest = Latest::Frozen(Box::new(self.frozen(generation)));
        }
        self.snapshot()
    }

    /// Puts a snapshot in place of the present state. The caller has seen that it lies above what is
    /// applied.
    ///
    /// # Errors
    /// Where a chunk is not the one that the manifest names, or the chunks are no sessions and no state of
    /// this state machine. Nothing has changed then.
    pub(crate) fn install(&mut self, snapshot: &Arc<Snapshot>) -> Result<(), RestoreError> {
        let manifest = &snapshot.manifest;
        let Parsed {
            header,
            sessions,
            restoring,
            state,
        } = parse(snapshot)?;
        // Bytes of another state machine may be read as a state of this one.
        let difference = header.rules.difference(self.state.signature(), self.knows);
        if let Some(difference) = difference {
            return Err(RestoreError(difference.to_string()));
        }
        self.state.restore(state)?;
        // Without the sessions, a command that the state holds already would be applied again.
        self.sessions = if mutant!(self.config, SessionsLostInSnapshot) {
            Sessions::default()
        } else {
            sessions
        };
        // Without what has come of a backup, this member would not put it back with the others.
        self.restoring = if mutant!(self.config, BackupLostInSnapshot) {
            Restoring::default()
        } else {
            restoring
        };
        self.commands = header.commands;
        self.standing = header.standing;
        self.rules = header.rules;
        self.applied = manifest.position;
        self.generation = Some(manifest.generation);
        self.configure(manifest.configured_at, manifest.configuration.clone());
        self.bytes_since_point = header.bytes_since_point;
        self.latest = Latest::Made {
            snapshot: Arc::clone(snapshot),
            summary: Box::new(self.standing.summary(manifest.generation)),
        };
        Ok(())
    }
}

/// Returns a backup of `state`, unless `version` is `None` or the state could not be restored.
fn backup<S: StateMachine>(state: &S, version: Option<Version>) -> Option<Replaced> {
    Some(Replaced {
        version: version?,
        state: state.freeze().chunks(CHUNK_LEN)?,
    })
}

/// Has `state` apply the next commands, and gives what came of them: of all that are left, unless their outputs are
/// so large that the first should go before the last are made.
fn run<S: StateMachine>(
    state: &mut S,
    context: ApplyContext,
    commands: &mut CommandsIter<'_>,
) -> Outputs {
    let mut outputs = OutputsBuilder::with_capacity(commands.size_hint().1.unwrap_or_default());
    while outputs.len_bytes() < RUN_BYTES {
        let before = outputs.len();
        let mut taken = 0;
        let mut is_given_up = false;
        let next = commands.by_ref().take(RUN_COUNT).map_while(|command| {
            is_given_up = command.is_none();
            taken += usize::from(!is_given_up);
            command
        });
        state.apply_batch(context, &mut next.fuse(), &mut outputs);
        // One that cannot go on gives no outputs; the worker that drives it lets nothing out that came of it.
        while outputs.len() < before + taken {
            outputs.push(&[]);
        }
        if is_given_up {
            outputs.push_given_up();
        } else if taken == 0 {
            break;
        }
    }
    outputs.finish(context.index)
}

impl<F> Frozen<F> {
    const fn summary(&self) -> Summary {
        self.standing.summary(self.generation)
    }
}

impl<F: FrozenState> Frozen<F> {
    /// `None` where the state could not be restored from it.
    fn to_snapshot(&self) -> Option<Snapshot> {
        let state = self.state.chunks(CHUNK_LEN)?;
        let mut sessions = self.sessions.encode();
        self.restoring.append_to(&mut sessions);
        let mut parts = sessions.chunks(CHUNK_LEN);
        let header = Header {
            commands: self.commands,
            standing: self.standing.clone(),
            rules: self.rules,
            bytes_since_point: self.bytes_since_point,
            session_chunks: parts.len() as u32,
        };
        let mut first = wire::encode(&header).expect("numbers and names can always be encoded");
        first.extend_from_slice(parts.next().unwrap_or_default());
        let mut chunks = vec![Bytes::from(first)];
        chunks.extend(parts.map(Bytes::copy_from_slice));
        chunks.extend(state);
        Some(Snapshot {
            manifest: Manifest {
                generation: self.generation,
                position: self.position,
                configuration: self.configuration.clone(),
                configured_at: self.configured_at,
                chunks: chunks.iter().map(|chunk| chunk_digest(chunk)).collect(),
            },
            chunks,
        })
    }
}

/// What a snapshot says of its generation.
pub(crate) struct Origin {
    pub(crate) summary: Summary,
    standing: Standing,
}

impl Origin {
    /// # Errors
    /// Where it is no snapshot.
    pub(crate) fn of(snapshot: &Snapshot) -> Result<Self, RestoreError> {
        let header = parse(snapshot)?.header;
        let generation = snapshot.manifest.generation;
        Ok(Self {
            summary: header.standing.summary(generation),
            standing: header.standing,
        })
    }

    /// What is remembered of a generation that this one continues.
    pub(crate) fn ancestor(&self, generation: &Generation) -> Option<Ancestor> {
        self.standing.ancestor(generation)
    }
}

/// The parts of a snapshot.
struct Parsed<'a> {
    header: Header,
    sessions: Sessions,
    restoring: Restoring,
    /// The chunks of the state.
    state: &'a [Bytes],
}

/// Takes a snapshot apart, and checks it.
fn parse(snapshot: &Snapshot) -> Result<Parsed<'_>, RestoreError> {
    let Snapshot { manifest, chunks } = snapshot;
    if manifest.chunks.len() != chunks.len() {
        return Err(RestoreError(format!(
            "it has {} chunks, and its manifest names {}",
            chunks.len(),
            manifest.chunks.len()
        )));
    }
    let mut digests = manifest.chunks.iter().zip(chunks);
    if let Some(at) = digests.position(|(digest, chunk)| *digest != chunk_digest(chunk)) {
        return Err(RestoreError(format!(
            "chunk {at} is not the one that its manifest names"
        )));
    }
    let unreadable = |cause: &dyn std::fmt::Display| RestoreError(format!("its sessions: {cause}"));
    let first = chunks.first().ok_or_else(|| unreadable(&"missing"))?;
    let (header, rest): (Header, _) =
        postcard::take_from_bytes(first).map_err(|error| unreadable(&error))?;
    if !header.standing.is_sound() {
        return Err(unreadable(&"too many ancestors or shared names"));
    }
    let split = (header.session_chunks as usize).max(1);
    let (sessions, state) = chunks
        .split_at_checked(split)
        .ok_or_else(|| unreadable(&"not all there"))?;
    let mut bytes = rest.to_vec();
    for chunk in &sessions[1..] {
        bytes.extend_from_slice(chunk);
    }
    let mut values = Values::new(&bytes);
    let sessions = Sessions::read(&mut values, manifest.position.index);
    let sessions = sessions.map_err(|error| unreadable(&error))?;
    let restoring = Restoring::decode(values.rest()).map_err(|error| unreadable(&error))?;
    Ok(Parsed {
        header,
        sessions,
        restoring,
        state,
    })
}

#[cfg(test)]
pub(crate) mod testing {
    //! A small state machine, and entries for it.

    use bytes::Bytes;
    use smalti_base::id::{GroupId, Incarnation, PeerId};

    use super::*;
    use crate::{CommandsBuilder, Genesis, Member, Run, Term};

    /// The commands it was given, in order. The output is the place that a command got.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct List(pub(crate) im::Vector<(u64, Bytes)>);

    impl StateMachine for List {
        type Frozen = Self;

        fn apply(&mut self, context: ApplyContext, command: &[u8]) -> Bytes {
            let place = self.0.len() as u64;
            let command = Bytes::copy_from_slice(command);
            self.0.push_back((context.index.0, command));
            Bytes::copy_from_slice(&place.to_le_bytes())
        }

        fn freeze(&self) -> Self {
            self.clone()
        }

        fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
            let items: Vec<(u64, Bytes)> =
                wire::decode(&chunks.concat()).map_err(|error| RestoreError(error.to_string()))?;
            self.0 = items.into();
            Ok(())
        }
    }

    impl FrozenState for List {
        fn chunks(&self, len: usize) -> Option<Vec<Bytes>> {
            let items: Vec<_> = self.0.iter().collect();
            let bytes = wire::encode(&items).unwrap();
            Some(bytes.chunks(len).map(Bytes::copy_from_slice).collect())
        }
    }

    pub(crate) fn owner(peer: u8) -> Owner {
        Owner {
            member: Member {
                peer: PeerId::from_bytes([peer; 32]),
                incarnation: Incarnation::from_bytes([peer; 16]),
            },
            run: Run::default(),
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
        creation_by(&Config::default())
    }

    /// The creation by a member with this configuration.
    pub(crate) fn creation_by(config: &Config) -> Entry {
        let machine = Rules::default().machine;
        let genesis = Genesis {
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
                None => builder.push_given_up(),
            }
        }
        Batch {
            session: SessionId(Index(session)),
            first: Sequence(first),
            acked_through: Sequence::ZERO,
            commands: builder.take(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smalti_base::id::Digest;

    use super::testing::{List, batch, creation, creation_by, entry, owner};
    use super::*;
    use crate::Run;

    fn replica(me: u8, snapshot_interval: u64) -> Replica<List> {
        let config = Config {
            snapshot_interval,
            ..Config::default()
        };
        Replica::new(config, owner(me), List::default())
    }

    fn apply(replica: &mut Replica<List>, entry: &Entry) -> Vec<Applied> {
        let mut reports = Vec::new();
        replica.apply(entry, &mut |applied| reports.extend(one_by_one(applied)));
        reports
    }

    /// Applies a creation by the replica's own configuration.
    fn apply_first(replica: &mut Replica<List>) -> Vec<Applied> {
        let creation = creation_by(&replica.config);
        apply(replica, &creation)
    }

    /// What is reported of several commands together, as if it were of each by itself.
    fn one_by_one(applied: Applied) -> Vec<Applied> {
        match applied {
            Applied::Ended {
                session,
                first,
                outputs: Some(outputs),
            } => {
                let each = (0..outputs.len()).zip(first.0..);
                let each = each.map(|(place, n)| Applied::Ended {
                    session,
                    first: Sequence(n),
                    outputs: Some(outputs.slice(place..place + 1)),
                });
                each.collect()
            }
            applied => vec![applied],
        }
    }

    /// Applies `payloads` after what was applied already, and gives all reports.
    fn apply_all(replica: &mut Replica<List>, payloads: Vec<Payload>) -> Vec<Applied> {
        let entries = payloads.into_iter().zip(replica.applied.index.0 + 1..);
        entries
            .flat_map(|(payload, index)| apply(replica, &entry(index, payload)))
            .collect()
    }

    /// A replica of peer 1 with the creation and a session of its own, 2, and one of peer 2's, 3.
    fn with_sessions(snapshot_interval: u64) -> Replica<List> {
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

    fn output(index: u64, place: u64) -> Option<Outputs> {
        let place = place.to_le_bytes();
        Some(Outputs::of(Index(index), [Some(&place[..])]))
    }

    fn given_up(index: u64) -> Option<Outputs> {
        Some(Outputs::of(Index(index), [None]))
    }

    fn items(replica: &Replica<List>) -> Vec<&[u8]> {
        replica.state.0.iter().map(|(_, item)| &item[..]).collect()
    }

    #[test]
    fn a_command_is_applied_only_after_the_one_before_it_and_only_once() {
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
    fn what_the_log_has_first_decides_on_a_command_that_was_given_up() {
        let mut replica = with_sessions(1_000);
        let empty = || Payload::Commands(batch(2, 1, &[None]));
        let reports = apply_all(&mut replica, vec![empty(), commands(2, 1, &[b"a", b"b"])]);
        assert_eq!(
            reports,
            [
                ended(1, given_up(4)),
                ended(1, given_up(4)),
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
    fn commands_of_unknown_sessions_are_refused() {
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
    fn calls_of_others_are_applied_and_not_reported() {
        let mut replica = with_sessions(1_000);
        let another_boot = Owner {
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
    fn outputs_are_kept_until_acknowledged() {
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
    fn a_snapshot_point_comes_after_so_many_bytes_as_well() {
        let config = Config {
            snapshot_bytes: 1_000,
            ..Config::default()
        };
        let new = || Replica::new(config.clone(), owner(1), List::default());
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
                    "who began with a snapshot has the same points"
                );
            }
        }
        assert!(points.len() > 2, "{points:?}");
    }

    #[test]
    fn snapshots_are_of_the_snapshot_point_with_the_voters_there() {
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
        assert!(
            Arc::ptr_eq(&at_5, &replica.snapshot().unwrap()),
            "made once"
        );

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
        assert!(
            Arc::ptr_eq(&at_7, &other.snapshot().unwrap()),
            "passed on as it is"
        );
    }

    #[test]
    fn sessions_of_many_chunks_are_restored() {
        let mut replica = with_sessions(1_000);
        let given_up = vec![None; 40_000];
        apply_all(
            &mut replica,
            vec![
                Payload::Commands(batch(2, 1, &given_up)),
                Payload::SnapshotPoint,
            ],
        );
        let snapshot = replica.snapshot().unwrap();
        assert!(
            snapshot.chunks.len() > 2,
            "one for sessions and one for the state at least"
        );
        assert!(
            snapshot
                .chunks
                .iter()
                .all(|chunk| chunk.len() < CHUNK_LEN + 128)
        );
        let mut other = self::replica(2, 1_000);
        other.install(&snapshot).unwrap();
        assert_eq!(other.sessions, replica.sessions);
    }

    #[test]
    fn a_snapshot_that_is_not_whole_changes_nothing() {
        let mut replica = with_sessions(4);
        apply_all(&mut replica, vec![commands(2, 1, &[b"a"])]);
        let good = replica.snapshot().unwrap();
        let parts = good.chunks.len();
        let other_sessions = Bytes::from_static(b"\x01\x01\xff\xff\xff\xff\x0f");
        let changed = |change: &dyn Fn(&mut Snapshot), name_chunks: bool| {
            let mut snapshot = (*good).clone();
            change(&mut snapshot);
            if name_chunks {
                let digests = snapshot.chunks.iter().map(|chunk| chunk_digest(chunk));
                snapshot.manifest.chunks = digests.collect();
            }
            Arc::new(snapshot)
        };
        let mut before = self::replica(2, 4);
        apply_first(&mut before);
        for (what, snapshot) in [
            (
                "a chunk is another",
                changed(&|it| it.chunks[parts - 1] = Bytes::new(), false),
            ),
            (
                "a chunk is missing",
                changed(&|it| it.chunks.truncate(1), false),
            ),
            (
                "a name is missing",
                changed(&|it| it.manifest.chunks.truncate(1), false),
            ),
            ("nothing is there", changed(&|it| it.chunks.clear(), true)),
            (
                "it has no sessions",
                changed(&|it| it.chunks[0] = Bytes::new(), true),
            ),
            (
                "its sessions are none",
                changed(&|it| it.chunks[0] = other_sessions.clone(), true),
            ),
            (
                "its state is none",
                changed(&|it| it.chunks[parts - 1] = Bytes::new(), true),
            ),
        ] {
            assert!(before.install(&snapshot).is_err(), "{what}");
            assert_eq!(before.state, List::default(), "{what}");
            assert_eq!(before.sessions, Sessions::default(), "{what}");
            assert_eq!(before.applied.index, Index(1), "{what}");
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
    fn nothing_behind_a_seal_is_applied_until_it_is_reopened_also_after_a_snapshot() {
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
        assert_eq!(other.standing(), replica.standing());
        for replica in [&mut replica, &mut other] {
            let void = apply_all(
                replica,
                vec![commands(2, 2, &[b"b", b"c"]), Payload::Open(owner(7))],
            );
            assert_eq!(void, []);
            let seal = replica.standing().phase().seal().unwrap();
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
            let snapshot = replica.snapshot_above(&loser)?;
            Some(snapshot.manifest.position.index.0)
        };
        assert_eq!(served(rival(0, Position::ZERO)), Some(4), "the latest one");
        assert_eq!(served(rival(0, position(2))), Some(5), "the current state");
        assert_eq!(served(rival(1, position(2))), None);
    }

    #[test]
    fn a_creation_that_was_left_is_forgotten() {
        let mut replica = replica(1, 1);
        apply_first(&mut replica);
        assert!(replica.snapshot().is_some());
        replica.leave_generation(owner(9));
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
        /// Which session, how far from the expected number the batch begins, and for each command whether
        /// it was given up.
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

    /// A log of `steps`, and the commands that are to be applied, by session and number. With each session
    /// it is kept which number is next: a table of sessions in its simplest form.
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
                Step::Batch(session, shift, given_up) => {
                    // One that was never opened among them.
                    let sessions = opened.iter().map(|(id, _)| *id).chain([1_000]);
                    let sessions: Vec<u64> = sessions.collect();
                    let session = sessions[session.index(sessions.len())];
                    let expected: u64 = next.get(&session).copied().unwrap_or(1);
                    let first = expected.saturating_add_signed(*shift).max(1);
                    let named: Vec<_> = (first..)
                        .map(|n| format!("{session}:{n}"))
                        .take(given_up.len())
                        .collect();
                    let commands: Vec<_> = named
                        .iter()
                        .zip(given_up)
                        .map(|(command, given_up)| (!given_up).then_some(command.as_bytes()))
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
            // What is reported of one command never changes, and is what was applied.
            let mut known = std::collections::BTreeMap::new();
            for report in reports {
                let Applied::Ended { session, first: sequence, outputs } = report else {
                    continue;
                };
                let first = known.entry((session, sequence)).or_insert(outputs.clone());
                prop_assert_eq!(first, &outputs);
                if let Some(outputs) = outputs && let Some(output) = outputs.get(0) {
                    let index = outputs.index();
                    let place = u64::from_le_bytes(output[..].try_into().unwrap());
                    let (at, command) = &replica.state.0[place as usize];
                    prop_assert_eq!(*at, index.0);
                    let name = format!("{}:{}", session.0, sequence);
                    prop_assert_eq!(&command[..], name.as_bytes());
                }
            }
        }

        #[test]
        fn a_member_that_began_with_a_snapshot_is_like_the_others(steps in steps(), interval in 1..20u64) {
            let (entries, _) = log(&steps);
            let mut whole = replica(1, interval);
            let mut started: Option<Replica<List>> = None;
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
            prop_assert_eq!(&started.state, &whole.state);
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
            let mut flipped = good.chunks[0].to_vec();
            let at = at.index(flipped.len());
            flipped[at] = value;
            for first in [flipped, random] {
                let mut hostile = (*good).clone();
                hostile.manifest.chunks[0] = chunk_digest(&first);
                hostile.chunks[0] = Bytes::from(first);
                let mut target = replica(1, 4);
                if target.install(&Arc::new(hostile)).is_ok() {
                    apply_all(&mut target, vec![commands(2, 3, &[b"c"])]);
                }
            }
        }
    }
}
