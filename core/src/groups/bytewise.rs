//! The adapter that gives a state machine a byte-oriented interface. It is compiled once per state
//! machine type.

use std::any::Any;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, UniqueId};
use smalti_base::schema::Difference;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire;
use smalti_consensus::{
    ApplyContext, ChunkReader, FrozenState, Index, LeadershipPreference, OutputsBuilder,
    RestoreError, Version,
};

use super::commands::{CommandReadError, CommandReader, CommandWriter};
use super::error::Stopped;
use super::frozen::{FrozenSnapshot, SnapshotSizes, digest};
use super::machine::{Snapshot, StateMachine};

/// The approximate chunk size, in bytes, with which the simulator digests states for comparison.
const DIGEST_CHUNK_LEN: usize = 64 << 10;

/// The encoded result of a command, which must be identical on every member.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CommandReply<T> {
    /// The command was applied.
    Output(T),
    /// The command cannot be decoded, and was not applied.
    Undecodable,
    /// The command's schema is not in the log, so the command was not applied.
    Unknown,
}

/// The state digests that were computed while snapshots were encoded, and that the group has not
/// collected yet.
#[derive(Default)]
pub(super) struct PendingDigests(Mutex<Vec<(Index, Digest)>>);

impl PendingDigests {
    pub(super) fn record(&self, digest: (Index, Digest)) {
        let mut all = self.0.lock().ignore_poison();
        if all.last() != Some(&digest) {
            all.push(digest);
        }
    }

    pub(super) fn take(&self) -> Vec<(Index, Digest)> {
        std::mem::take(&mut *self.0.lock().ignore_poison())
    }
}

/// A type-erased state machine. The methods run application code, which may panic.
pub(super) trait Bytewise: Any + Send {
    fn signature(&self) -> UniqueId;
    fn leadership_preference(&self) -> LeadershipPreference;
    /// See [`consensus::StateMachine::expect`](smalti_consensus::StateMachine::expect).
    fn expect(&mut self, label: u64);
    /// Applies all `commands` in order, and appends one [`CommandReply`] per command to `answers`.
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        answers: &mut OutputsBuilder,
    );
    fn on_timer(&mut self, context: ApplyContext, id: u64);

    fn snapshot(&self, sizes: SnapshotSizes) -> Box<dyn FrozenState + Send + Sync>;
    fn restore(&mut self, chunks: ChunkReader, sizes: SnapshotSizes) -> Result<(), RestoreError>;
    /// Replaces the state with that of a backup. The command schemas of the log are retained.
    fn restore_backup(&mut self, state: &[Bytes]) -> Result<(), RestoreError>;
    /// Checks that [`restore_backup`](Self::restore_backup) would succeed.
    fn can_restore_backup(&self, state: &[Bytes]) -> Result<(), RestoreError>;
    fn size_hint(&self) -> usize;
    fn may_be_large(&self, sizes: SnapshotSizes) -> bool;
    fn is_canonical(&self) -> bool;
    fn needs_validation(&self) -> bool;
    fn validate(&self);
    fn prepare_for_job(&self);
    fn publish(&self, version: Option<Version>);
    /// Returns the state digests that have not been collected yet.
    fn digests(&self) -> &PendingDigests;
    /// Returns the digest of the encoded state, and its length in bytes.
    fn digest(&self) -> (Digest, usize);
    /// Returns the reason why this node must stop, if there is one.
    fn refusal(&self) -> Option<Stopped>;
}

/// An application's state machine, with the decoder for its commands.
pub(super) struct TypedMachine<M> {
    pub(super) machine: M,
    commands: CommandReader,
    /// Whether the state was large when its size was last known.
    is_large: Arc<AtomicBool>,
    /// Whether the size of a snapshot can only be measured by encoding all of it.
    is_size_unknown: Cell<bool>,
    /// The state digests to compare with other members.
    digests: Arc<PendingDigests>,
    /// The index of the last applied command, or `None` if the state was restored since then.
    latest: Option<Index>,
    /// The schema difference that prevented this node from decoding a command that other members
    /// can decode. Once this is set, no further command is applied.
    unreadable: Option<Box<Difference>>,
}

impl<M: StateMachine> TypedMachine<M> {
    pub(super) fn new(machine: M, writer: Arc<CommandWriter>) -> Self {
        Self {
            machine,
            commands: CommandReader::new(writer),
            is_large: Arc::default(),
            is_size_unknown: Cell::new(false),
            digests: Arc::default(),
            latest: None,
            unreadable: None,
        }
    }
}

impl<M: StateMachine> Bytewise for TypedMachine<M> {
    fn signature(&self) -> UniqueId {
        self.machine.signature()
    }

    fn leadership_preference(&self) -> LeadershipPreference {
        self.machine.leadership_preference()
    }

    fn expect(&mut self, label: u64) {
        self.commands.expect(label);
    }

    /// Applies each run of consecutive decodable commands as one batch.
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        answers: &mut OutputsBuilder,
    ) {
        self.latest = Some(context.index);
        let reader = &mut self.commands;
        let mut read = || commands.next().map(|bytes| reader.read::<M>(bytes));
        let mut next = read();
        while let Some(decoded) = next.take() {
            let first = match decoded {
                Ok(first) => first,
                Err(CommandReadError::Incompatible(difference)) => {
                    self.unreadable = Some(difference);
                    return;
                }
                Err(unread) => {
                    let answer = match unread {
                        CommandReadError::UnknownSchema => CommandReply::<M::Output>::Unknown,
                        _ => CommandReply::Undecodable,
                    };
                    push(answers, &answer);
                    next = read();
                    continue;
                }
            };
            let (before, mut taken, mut are_all_taken) = (answers.len(), 1, false);
            let others = std::iter::from_fn(|| match read() {
                Some(Ok(command)) => {
                    taken += 1;
                    Some(command)
                }
                other => {
                    (next, are_all_taken) = (other, true);
                    None
                }
            });
            let all = std::iter::once(first).chain(others.fuse());
            self.machine.apply_batch(all, context, |output| {
                push(answers, &CommandReply::Output(output));
            });
            // Without these checks, a command could get no output, or the output of another
            // command.
            assert!(are_all_taken, "`apply_batch` must take all commands");
            assert_eq!(
                answers.len() - before,
                taken,
                "`apply_batch` must give one output for each command"
            );
        }
    }

    fn on_timer(&mut self, context: ApplyContext, id: u64) {
        self.latest = Some(context.index);
        self.machine.on_timer(id, context);
    }

    fn snapshot(&self, sizes: SnapshotSizes) -> Box<dyn FrozenState + Send + Sync> {
        let is_compared = M::Snapshot::CANONICAL && M::COMMANDS_DESCRIBE_THEMSELVES;
        Box::new(FrozenSnapshot {
            commands: self.commands.chunk(),
            state: Arc::new(Mutex::new(self.machine.snapshot())),
            is_large: self.is_large.clone(),
            sizes,
            digests: self
                .latest
                .filter(|_| is_compared)
                .map(|index| (index, self.digests.clone())),
        })
    }

    fn restore(
        &mut self,
        mut chunks: ChunkReader,
        sizes: SnapshotSizes,
    ) -> Result<(), RestoreError> {
        let commands = chunks
            .next()
            .ok_or_else(|| RestoreError("the snapshot is empty".to_owned()))??;
        let state = M::Snapshot::from_lazy_chunks(chunks.clone())?;
        // A decoder that ignores a read error returns an incomplete state, which must not be used.
        chunks.check()?;
        self.commands.restore(&commands)?;
        self.machine.restore(state);
        let is_large = chunks.len_bytes() > sizes.small_len_max as u64;
        self.is_large.store(is_large, Ordering::Relaxed);
        self.latest = None;
        // Replace the digest queue. An earlier snapshot may still add a digest to the old queue,
        // and that digest must be ignored. It describes the state before this restore, which may
        // belong to a discarded generation.
        self.digests = Arc::default();
        Ok(())
    }

    fn restore_backup(&mut self, state: &[Bytes]) -> Result<(), RestoreError> {
        self.machine
            .restore_backup(M::Snapshot::from_chunks(state)?);
        self.latest = None;
        Ok(())
    }

    fn can_restore_backup(&self, state: &[Bytes]) -> Result<(), RestoreError> {
        self.machine.can_restore(&M::Snapshot::from_chunks(state)?)
    }

    fn size_hint(&self) -> usize {
        self.machine.size_hint()
    }

    fn may_be_large(&self, sizes: SnapshotSizes) -> bool {
        if self.is_large.load(Ordering::Relaxed) || self.is_size_unknown.get() {
            return true;
        }
        let exceeds = self.machine.snapshot().exceeds(sizes.small_len_max);
        self.is_size_unknown.set(exceeds.is_none());
        exceeds != Some(false)
    }

    fn is_canonical(&self) -> bool {
        M::Snapshot::CANONICAL
    }

    fn needs_validation(&self) -> bool {
        self.machine.needs_validation()
    }

    fn validate(&self) {
        self.machine.validate();
    }

    fn prepare_for_job(&self) {
        self.machine.prepare_for_job();
    }

    fn publish(&self, version: Option<Version>) {
        self.machine.publish(version);
    }

    fn digests(&self) -> &PendingDigests {
        &self.digests
    }

    fn digest(&self) -> (Digest, usize) {
        let state = self.machine.snapshot().chunks(DIGEST_CHUNK_LEN);
        (digest(&state), state.iter().map(Bytes::len).sum())
    }

    fn refusal(&self) -> Option<Stopped> {
        match &self.unreadable {
            Some(difference) => Some(Stopped::IncompatibleSchema(difference.clone())),
            None => self.machine.refusal().map(Stopped::Refused),
        }
    }
}

fn push<T: Serialize>(answers: &mut OutputsBuilder, answer: &CommandReply<T>) {
    answers
        .push_with(|buffer| wire::encode_into(answer, buffer))
        .expect("the output of a command must be encodable");
}
