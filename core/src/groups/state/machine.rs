//! The traits that an application implements to replicate its state.

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::UniqueId;
use smalti_base::{unique_id, value};
use smalti_consensus::application::ApplyContext;
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::ids::Version;
use smalti_consensus::storage::{ChunkReader, RestoreError};

use super::frozen::STATE_CHUNKS_MAX;

/// A deterministic state machine that a group replicates.
///
/// The state must depend only on the sequence of applied commands. The same commands must produce
/// the same outputs and the same state on every member. Do not use clocks, randomness, the
/// iteration order of a randomly seeded `HashMap`, or any property of the local node.
///
/// [`StateMachineHarness`](crate::groups::StateMachineHarness) checks these requirements in tests.
/// If the state machine panics, the group stops on that node only.
///
/// # Examples
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti::groups::{ApplyContext, Serialized, StateMachine};
/// use smalti::{UniqueId, unique_id};
///
/// /// A counter whose commands return the new total.
/// #[derive(Default)]
/// struct Counter(u64);
///
/// #[derive(Serialize, Deserialize)]
/// struct Add(u64);
///
/// impl StateMachine for Counter {
///     type Command = Add;
///     type Output = u64;
///     type Query = ();
///     type QueryResult = u64;
///     type Snapshot = Serialized<u64>;
///
///     fn signature(&self) -> UniqueId {
///         unique_id!("counter 1")
///     }
///     fn apply(&mut self, Add(n): Add, _context: ApplyContext) -> u64 {
///         self.0 = self.0.saturating_add(n);
///         self.0
///     }
///     fn query(&self, (): ()) -> u64 {
///         self.0
///     }
///     fn snapshot(&self) -> Serialized<u64> {
///         Serialized(self.0)
///     }
///     fn restore(&mut self, Serialized(count): Serialized<u64>) {
///         self.0 = count;
///     }
/// }
///
/// let mut counter = Counter::default();
/// let context = ApplyContext::default();
/// assert_eq!(counter.apply(Add(2), context), 2);
/// ```
pub trait StateMachine: Send + 'static {
    /// The type of the commands that change the state. A command must not be nested more than 128
    /// levels deep. It may contain a `HashMap`, but `apply` must not depend on the map's order.
    ///
    /// Commands are decoded by the names of their fields and variants. If you change the type,
    /// raise [`VERSION`](Self::VERSION).
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. It is retained in encoded form until the caller has received it.
    type Output: Serialize + DeserializeOwned + Send + 'static;
    /// The type of read-only queries. Queries are serialized only for
    /// [clients](crate::groups::GroupBuilder::serve_queries).
    type Query: Send + 'static;
    /// The result of a query.
    type QueryResult: Send + 'static;
    /// A point-in-time copy of the state.
    type Snapshot: Snapshot;

    /// The version of the commands, the state and the behaviour. The default is zero.
    ///
    /// Raise the version whenever one of them changes. Members with different versions can share a
    /// group. A command that [requires](Self::required_version) a version is
    /// [rejected](crate::groups::CommandError::IncompatibleVersion) until all voters have that
    /// version. Once such a command is committed, a member with a lower version
    /// [stops](crate::groups::Stopped::IncompatibleVersion), and its stored data is unchanged.
    ///
    /// A member accepts a command or a state that it decodes only in part if a lower version has
    /// written it. Otherwise, its replica would diverge, so an older member accepts an unknown
    /// field only if that field is `None`, or omitted with `skip_serializing_if`.
    ///
    /// The simulator compares the states of the members that have the same version, so a simulated
    /// rolling update detects a change of `apply` for which the version was not raised. If it was
    /// raised, compare the results of the commands yourself.
    const VERSION: u32 = 0;

    /// Returns the lowest [version](Self::VERSION) that can apply `command`. The result must not
    /// exceed `VERSION`.
    ///
    /// The default returns `VERSION`, so an upgraded node can submit no command until all voters
    /// are upgraded, and its first command prevents a rollback. Override this function to let
    /// upgraded nodes submit the commands that older versions already know.
    ///
    /// # Examples
    /// ```
    /// enum Command {
    ///     Deposit { amount: u64, note: Option<String> }, // Version 1 has added `note`.
    ///     Freeze,                                        // Version 2 has added this variant.
    /// }
    ///
    /// fn required_version(command: &Command) -> u32 {
    ///     match command {
    ///         Command::Deposit { note: None, .. } => 0,
    ///         Command::Deposit { .. } => 1,
    ///         Command::Freeze => 2,
    ///     }
    /// }
    /// ```
    #[must_use]
    fn required_version(command: &Self::Command) -> u32 {
        let _ = command;
        Self::VERSION
    }

    /// Returns an id for the semantics of this state machine's commands.
    ///
    /// The signature distinguishes unrelated state machines. To change a state machine and retain
    /// its state, raise its [`VERSION`](Self::VERSION) instead.
    ///
    /// The signature is not part of the group id, which is derived from the group's keys. A node
    /// whose signature differs from the group's does not form a second group. It stays offline,
    /// reports [`Waiting::Incompatible`](crate::groups::Waiting::Incompatible), and does not
    /// restore the group's stored state. Joining twice with one key on the same node fails with
    /// [`AlreadyExists`](crate::ErrorKind::AlreadyExists). Use a separate
    /// [`GroupKey`](crate::GroupKey) for each state machine.
    fn signature(&self) -> UniqueId;

    /// Applies a committed command, and returns its output. This method must be deterministic.
    ///
    /// By default, it runs on the group's async task and must not block. If it can be slow, enable
    /// [`blocking_apply`](smalti_consensus::config::Config::blocking_apply).
    fn apply(&mut self, command: Self::Command, context: ApplyContext) -> Self::Output;

    /// Applies consecutive commands, and passes their outputs to `output` in order.
    ///
    /// The default calls [`apply`](Self::apply) for each command. Override this method if a batch
    /// is cheaper than individual commands.
    ///
    /// The results must not depend on the batch boundaries, which can differ between members. The
    /// method must consume all `commands` and produce exactly one output for each. Otherwise, the
    /// group stops on this node, as it does after a panic.
    fn apply_batch(
        &mut self,
        commands: impl Iterator<Item = Self::Command>,
        context: ApplyContext,
        mut output: impl FnMut(Self::Output),
    ) {
        for command in commands {
            output(self.apply(command, context));
        }
    }

    /// Handles a [timer](ApplyContext::set_timer) that has fired. The default does nothing.
    ///
    /// Like [`apply`](Self::apply), this method runs on all members at the same log index and must
    /// be deterministic. It can emit events and set further timers.
    fn on_timer(&mut self, id: u64, context: ApplyContext) {
        let _ = (id, context);
    }

    /// Answers a query. No command is applied during the call, so it should return quickly.
    fn query(&self, query: Self::Query) -> Self::QueryResult;

    /// Returns a snapshot of the current state, which later commands must not affect.
    ///
    /// This method is called a few times every
    /// [`snapshot_interval`](smalti_consensus::config::Config::snapshot_interval) entries, and no
    /// command is applied during the call. Persistent data structures are a good fit, because they
    /// are cheap to clone.
    fn snapshot(&self) -> Self::Snapshot;

    /// Replaces the current state with a snapshot.
    fn restore(&mut self, snapshot: Self::Snapshot);

    /// Restores a backup into the running group. The default calls [`restore`](Self::restore).
    ///
    /// Override this method to retain state that must never go back, such as a counter for unique
    /// numbers. Like `apply`, it runs on every member and must be deterministic.
    fn restore_backup(&mut self, backup: Self::Snapshot) {
        self.restore(backup);
    }

    /// Returns the approximate size of the state in any unit, such as the number of entries. The
    /// default is zero. This method is called frequently, and must be cheap.
    ///
    /// If the size falls below half of that of the last saved snapshot, a durable group with more
    /// than 1 MiB of state saves another snapshot, which returns the disk space.
    ///
    /// # Examples
    /// ```
    /// # struct Accounts(std::collections::BTreeMap<u64, u64>);
    /// # impl Accounts {
    /// fn size_hint(&self) -> usize {
    ///     self.0.len()
    /// }
    /// # }
    /// ```
    fn size_hint(&self) -> usize {
        0
    }

    /// Returns whether `command` can make the state or the retained events larger. The default is
    /// `true`.
    ///
    /// A durable group with [full disks](crate::groups::CommandError::DiskFull) accepts only the
    /// other commands. Return `false` for deletions, so that the application can free space.
    ///
    /// # Examples
    /// ```
    /// enum Command {
    ///     Insert(u64, String),
    ///     Remove(u64),
    /// }
    ///
    /// fn adds_data(command: &Command) -> bool {
    ///     matches!(command, Command::Insert(..))
    /// }
    /// ```
    fn adds_data(_command: &Self::Command) -> bool {
        true
    }

    /// Returns this member's initial leadership preference. It is read once, when the node joins.
    /// Use [`set_leadership_preference`](crate::groups::GroupAdmin::set_leadership_preference) to
    /// change it later. The default is [`LeadershipPreference::Normal`].
    fn leadership_preference(&self) -> LeadershipPreference {
        LeadershipPreference::Normal
    }

    /// Publishes the current state, which is at `version`, to readers that do not use queries. The
    /// default does nothing.
    ///
    /// This method is called after the available entries are applied, and before callers receive
    /// their results. It is also called if only `version` has advanced, because of an entry without
    /// commands.
    fn publish(&self, version: Option<Version>) {
        let _ = version;
    }

    /// Returns the reason why this node cannot use the current state, if any. The default returns
    /// `None`.
    ///
    /// This method is called after each command or batch, and after a restore. If it returns a
    /// reason, the group stops on this node, and nothing derived from the state is sent or written.
    fn refusal(&self) -> Option<String> {
        None
    }
}

/// A copy of a state that can be transferred to other members in chunks.
///
/// Use [`Serialized`] for a small state that implements the `serde` traits.
///
/// # Examples
/// ```
/// use smalti::groups::{ChunkReader, RestoreError, Serialized, Snapshot};
///
/// let chunks: Vec<_> = Serialized(vec![1_u64, 2, 3]).chunks(1024).collect();
/// let Serialized(numbers) = Serialized::<Vec<u64>>::from_chunks(ChunkReader::new(&chunks))?;
/// assert_eq!(numbers, [1, 2, 3]);
/// # Ok::<(), RestoreError>(())
/// ```
pub trait Snapshot: Send + Sized + 'static {
    /// Whether equal states produce equal chunks on every member, so that a snapshot can be
    /// downloaded from several members in parallel. The default is `false`.
    ///
    /// Members with the same [version](StateMachine::VERSION) also compare digests of canonical
    /// snapshots, and a member that differs from the majority
    /// [stops](crate::groups::Stopped::Diverged).
    const CANONICAL: bool = false;

    /// Whether a member decodes each new snapshot once before it compacts its log. If decoding
    /// fails, the member logs an error and retains the log. The default is `true`.
    ///
    /// The check holds the encoded state and a second decoded state in memory. Disable it for a
    /// state that is too large for that, and test the round trip with
    /// [`StateMachineHarness`](crate::groups::StateMachineHarness) instead. An in-memory group with
    /// more than 1 MiB of state runs the check only each time that its log has grown by the size of
    /// the state.
    const TEST_DECODE: bool = true;

    /// Whether the chunks are one encoded value, as those of [`Serialized`].
    #[doc(hidden)]
    const IS_VALUE: bool = false;

    /// Returns an iterator that encodes the state as chunks of about `len` bytes each.
    ///
    /// This method and the iterator run on a blocking thread, while the member applies further
    /// commands. A durable member writes each part to disk before it encodes the next one.
    ///
    /// A snapshot can have at most 196,608 chunks of at most 16 MiB each, so a state of more than
    /// 12 GiB needs longer chunks than `len`. If a snapshot exceeds a limit, the member logs an
    /// error and neither saves nor transfers the snapshot.
    fn chunks(&self, len: usize) -> Box<dyn Iterator<Item = Bytes> + Send>;

    /// Decodes a state from chunks that are read one at a time.
    ///
    /// A member calls this method when it restarts or installs another member's snapshot. Read the
    /// chunks before returning, and do not retain the reader.
    ///
    /// # Errors
    /// Fails if a chunk cannot be read, or if the chunks are not a valid encoding of this type. If
    /// the reader has returned an error, the state is not restored, even if this method succeeds.
    ///
    /// # Examples
    /// ```
    /// use bytes::Bytes;
    /// use smalti::groups::{ChunkReader, RestoreError, Snapshot};
    ///
    /// /// A list of numbers. A real state would use a persistent vector, which is cheap to clone.
    /// struct Samples(Vec<u64>);
    ///
    /// impl Snapshot for Samples {
    ///     fn chunks(&self, len: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
    ///         let mut samples = self.0.clone().into_iter();
    ///         Box::new(std::iter::from_fn(move || {
    ///             let next = samples.by_ref().take(len.div_ceil(8));
    ///             let chunk: Bytes = next.flat_map(u64::to_le_bytes).collect();
    ///             (!chunk.is_empty()).then_some(chunk)
    ///         }))
    ///     }
    ///     fn from_chunks(chunks: ChunkReader) -> Result<Self, RestoreError> {
    ///         let mut samples = Vec::new();
    ///         for chunk in chunks {
    ///             let chunk = chunk?;
    ///             let (numbers, []) = chunk.as_chunks::<8>() else {
    ///                 return Err(RestoreError("a sample is truncated".to_owned()));
    ///             };
    ///             samples.extend(numbers.iter().copied().map(u64::from_le_bytes));
    ///         }
    ///         Ok(Self(samples))
    ///     }
    /// }
    ///
    /// let state = Samples((0..1_000).collect());
    /// let chunks: Vec<Bytes> = state.chunks(1024).collect();
    /// assert_eq!(Samples::from_chunks(ChunkReader::new(&chunks))?.0, state.0);
    /// # Ok::<(), RestoreError>(())
    /// ```
    fn from_chunks(chunks: ChunkReader) -> Result<Self, RestoreError>;

    /// Checks that this state, which was decoded from `chunks`, retains all of their data. The
    /// default does not check anything.
    ///
    /// A member calls this method unless a lower [version](StateMachine::VERSION) has written the
    /// snapshot. [`Serialized`] uses it to detect a field that this release does not know.
    ///
    /// # Errors
    /// Fails if decoding has lost data. The snapshot is then not restored.
    fn check_lossless(&self, chunks: ChunkReader) -> Result<(), RestoreError> {
        let _ = chunks;
        Ok(())
    }
}

/// A [`Snapshot`] for a state that is small enough to be serialized as one value.
///
/// The state must not be nested more than 128 levels deep, and must not contain `Some(None)` or
/// `Some(())`. It is decoded by the names of its fields and variants, so its type may change with
/// the [version](StateMachine::VERSION) of the state machine. An older version restores the state
/// only if all fields that it does not know are `None` or omitted.
///
/// Members with the same version compare a fingerprint of their snapshots, and
/// [report](crate::groups::GroupStatus::diverged_at) a difference. The fingerprint ignores the
/// order of all collections, including `Vec`s and tuples.
///
/// See [`StateMachine`] for an example.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Serialized<T>(pub T);

impl<T: Serialize + DeserializeOwned + Send + 'static> Snapshot for Serialized<T> {
    const IS_VALUE: bool = true;

    fn chunks(&self, len: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
        let mut encoded = BytesMut::new();
        if let Err(error) = value::encode(&self.0, &mut encoded) {
            // The test decode then fails, so the log is retained.
            tracing::error!(%error, "failed to encode the state of a group");
            encoded.clear();
        }
        let mut encoded = encoded.freeze();
        let len = len.max(2 * encoded.len() / STATE_CHUNKS_MAX).max(1);
        Box::new(std::iter::from_fn(move || {
            (!encoded.is_empty()).then(|| encoded.split_to(len.min(encoded.len())))
        }))
    }

    fn from_chunks(chunks: ChunkReader) -> Result<Self, RestoreError> {
        let state = value::decode(&chunks.read_to_end()?.concat());
        state
            .map(Self)
            .map_err(|error| RestoreError(error.to_string()))
    }

    fn check_lossless(&self, chunks: ChunkReader) -> Result<(), RestoreError> {
        value::check_lossless(&chunks.read_to_end()?.concat(), &self.0).map_err(|error| {
            RestoreError(format!(
                "{error}; run the release that has written the state, or raise \
                 `StateMachine::VERSION` if this release has removed a field"
            ))
        })
    }
}

/// A state machine without state, for groups that need only membership and leader election.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::groups::{GroupKey, LeadershipPreference, NoOp};
///
/// let observer = NoOp::new(LeadershipPreference::Observer);
/// let builder = network.groups().with_key(GroupKey::named("scheduler"));
/// let group = builder.with_state_machine(observer).join().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct NoOp {
    preference: LeadershipPreference,
}

impl NoOp {
    /// Creates a state machine with the given leadership preference.
    #[must_use]
    pub const fn new(preference: LeadershipPreference) -> Self {
        Self { preference }
    }
}

impl StateMachine for NoOp {
    type Command = ();
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        unique_id!("smalti no-op 1")
    }

    fn apply(&mut self, (): (), _context: ApplyContext) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }

    fn restore(&mut self, _snapshot: Serialized<()>) {}

    fn leadership_preference(&self) -> LeadershipPreference {
        self.preference
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_chunks_are_rejected() {
        for chunks in [&[Bytes::from_static(&[0xff; 12])][..], &[]] {
            assert!(Serialized::<u32>::from_chunks(ChunkReader::new(chunks)).is_err());
        }
    }
}
