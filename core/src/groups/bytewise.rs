//! The part that is compiled for each state machine: it takes commands as bytes, and gives outputs
//! and states as bytes.

use std::any::Any;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, UniqueId};
use smalti_base::schema::Difference;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire;
use smalti_consensus::{
    ApplyContext, FrozenState, Index, LeadershipPreference, OutputsBuilder, RestoreError, Version,
};

use super::commands::{Reader, Unread, Writer};
use super::error::Stopped;
use super::machine::{Snapshot, StateMachine};

/// The answer to a command, encoded. Every member must come to the same.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer<T> {
    /// It was applied.
    Output(T),
    /// Its bytes are no command: nothing was applied.
    Undecodable,
    /// The log does not say what it is written in: nothing was applied.
    Unknown,
}

/// State digests that snapshots have computed and the group has not collected yet.
#[derive(Default)]
pub(super) struct Digested(Mutex<Vec<(Index, Digest)>>);

impl Digested {
    fn note(&self, digest: (Index, Digest)) {
        let mut all = self.0.lock().ignore_poison();
        if all.last() != Some(&digest) {
            all.push(digest);
        }
    }

    pub(super) fn take(&self) -> Vec<(Index, Digest)> {
        std::mem::take(&mut *self.0.lock().ignore_poison())
    }
}

/// A state machine of any type. All of this runs code of the application's, which may panic.
pub(super) trait Bytewise: Any + Send {
    fn signature(&self) -> UniqueId;
    fn leadership_preference(&self) -> LeadershipPreference;
    /// See [`consensus::StateMachine::expect`](smalti_consensus::StateMachine::expect).
    fn expect(&mut self, label: u64);
    /// Applies commands that follow each other, all of them, and gives the [`Answer`] to each.
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        answers: &mut OutputsBuilder,
    );
    fn snapshot(&self, chunk_len: Option<usize>) -> Box<dyn FrozenState + Send>;
    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError>;
    /// Puts a state in place of the present one. What the log knows of the types of commands stays.
    fn put_back(&mut self, state: &[Bytes]) -> Result<(), RestoreError>;
    /// Whether that can be done.
    fn can_put_back(&self, state: &[Bytes]) -> Result<(), RestoreError>;
    fn is_canonical(&self) -> bool;
    fn needs_validation(&self) -> bool;
    fn validate(&self);
    fn publish(&self, version: Option<Version>);
    /// Where digests of states are.
    fn digested(&self) -> &Digested;
    /// The digest of the encoded state, and its length in bytes.
    fn digest(&self) -> (Digest, usize);
    /// Why this node cannot go on.
    fn refusal(&self) -> Option<Stopped>;
}

/// The state machine of an application, and what its commands are read with.
pub(super) struct Typed<M> {
    pub(super) machine: M,
    commands: Reader,
    /// How long the state was in the last snapshot that was looked at, in bytes.
    state_len: Arc<AtomicUsize>,
    /// What states came to, for the other members.
    digested: Arc<Digested>,
    /// The entry with the last command that was applied; none where the state has come from elsewhere.
    latest: Option<Index>,
    /// The first command that others read and this node cannot. Nothing is applied from then on.
    unreadable: Option<Box<Difference>>,
}

impl<M: StateMachine> Typed<M> {
    pub(super) fn new(machine: M, writer: Arc<Writer>) -> Self {
        Self {
            machine,
            commands: Reader::new(writer),
            state_len: Arc::default(),
            digested: Arc::default(),
            latest: None,
            unreadable: None,
        }
    }
}

impl<M: StateMachine> Bytewise for Typed<M> {
    fn signature(&self) -> UniqueId {
        self.machine.signature()
    }

    fn leadership_preference(&self) -> LeadershipPreference {
        self.machine.leadership_preference()
    }

    fn expect(&mut self, label: u64) {
        self.commands.expect(label);
    }

    /// Commands between those that are not applied are applied at once.
    fn apply(
        &mut self,
        context: ApplyContext,
        commands: &mut dyn Iterator<Item = &[u8]>,
        answers: &mut OutputsBuilder,
    ) {
        self.latest = Some(context.index);
        let reader = &mut self.commands;
        let mut read = || commands.next().map(|bytes| reader.read(bytes));
        let mut next = read();
        while let Some(decoded) = next.take() {
            let first = match decoded {
                Ok(first) => first,
                Err(Unread::Here(difference)) => {
                    self.unreadable = Some(difference);
                    return;
                }
                Err(unread) => {
                    let answer = match unread {
                        Unread::Unknown => Answer::<M::Output>::Unknown,
                        _ => Answer::Undecodable,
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
                push(answers, &Answer::Output(output));
            });
            // Commands would go without their outputs otherwise, or with those of others.
            assert!(are_all_taken, "`apply_batch` must take all commands");
            assert_eq!(
                answers.len() - before,
                taken,
                "`apply_batch` must give one output for each command"
            );
        }
    }

    fn snapshot(&self, chunk_len: Option<usize>) -> Box<dyn FrozenState + Send> {
        let is_compared = M::Snapshot::CANONICAL && M::COMMANDS_DESCRIBE_THEMSELVES;
        Box::new(State {
            commands: self.commands.chunk(),
            state: self.machine.snapshot(),
            len: self.state_len.clone(),
            chunk_len,
            digested: self
                .latest
                .filter(|_| is_compared)
                .map(|index| (index, self.digested.clone())),
        })
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        let (commands, chunks) = chunks
            .split_first()
            .ok_or_else(|| RestoreError("it is empty".to_owned()))?;
        let state = M::Snapshot::from_chunks(chunks)?;
        self.commands.restore(commands)?;
        self.machine.restore(state);
        self.latest = None;
        // Whatever is digested of former states from now on, as of a generation that was discarded, is no longer this member's.
        self.digested = Arc::default();
        Ok(())
    }

    fn put_back(&mut self, state: &[Bytes]) -> Result<(), RestoreError> {
        self.machine
            .restore_backup(M::Snapshot::from_chunks(state)?);
        self.latest = None;
        Ok(())
    }

    fn can_put_back(&self, state: &[Bytes]) -> Result<(), RestoreError> {
        self.machine.can_restore(&M::Snapshot::from_chunks(state)?)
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

    fn publish(&self, version: Option<Version>) {
        self.machine.publish(version);
    }

    fn digested(&self) -> &Digested {
        &self.digested
    }

    fn digest(&self) -> (Digest, usize) {
        let state = self.machine.snapshot().chunks(DIGESTED_LEN);
        (digest(&state), state.iter().map(Bytes::len).sum())
    }

    fn refusal(&self) -> Option<Stopped> {
        match &self.unreadable {
            Some(difference) => Some(Stopped::IncompatibleSchema(difference.clone())),
            None => self.machine.refusal().map(Stopped::Refused),
        }
    }
}

fn push<T: Serialize>(answers: &mut OutputsBuilder, answer: &Answer<T>) {
    answers
        .push_with(|buffer| wire::encode_into(answer, buffer))
        .expect("the output of a command must be encodable");
}

/// The state of an application's machine at one moment, with the schemas of the commands.
struct State<S> {
    commands: Bytes,
    state: S,
    len: Arc<AtomicUsize>,
    /// See [`Variation::chunk_len`](crate::runtime::Variation::chunk_len).
    chunk_len: Option<usize>,
    /// The entry with the last command that was applied, and where the digest of the state goes. None where other versions of the
    /// application may have other bytes for the same state.
    digested: Option<(Index, Arc<Digested>)>,
}

/// Members that compare their states make them into chunks of about so many bytes.
const DIGESTED_LEN: usize = 64 << 10;

fn digest(state: &[Bytes]) -> Digest {
    let parts: Vec<&[u8]> = state.iter().map(|chunk| &**chunk).collect();
    Digest::of("state of a group", &parts)
}

/// States of up to so many bytes are read back at each snapshot point, others once somebody asks for the snapshot.
const READ_BACK_LEN: usize = 1 << 20;

/// Larger states keep the usual chunk length, because the number of chunks is limited.
const SHORT_CHUNKS_MAX: usize = 64;

impl<S: Snapshot> FrozenState for State<S> {
    /// Read back here: what cannot be restored must not take the place of the log.
    fn chunks(&self, len: usize) -> Option<Vec<Bytes>> {
        let mut state = self.state.chunks(len);
        let len = state.iter().map(Bytes::len).sum();
        self.len.store(len, Ordering::Relaxed);
        if let Some((after, digested)) = &self.digested {
            digested.note((*after, digest(&state)));
        }
        if let Some(short) = self
            .chunk_len
            .filter(|short| len <= short * SHORT_CHUNKS_MAX)
        {
            state = self.state.chunks(short);
        }
        if let Err(error) = S::from_chunks(&state) {
            tracing::error!(%error, "failed to decode a new snapshot; the log cannot be compacted");
            return None;
        }
        let mut chunks = vec![self.commands.clone()];
        chunks.extend(state);
        Some(chunks)
    }

    fn is_restorable(&self, len: usize) -> bool {
        self.len.load(Ordering::Relaxed) > READ_BACK_LEN || self.chunks(len).is_some()
    }
}
