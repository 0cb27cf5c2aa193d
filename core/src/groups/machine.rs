//! What an application replicates.

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::UniqueId;
use smalti_base::schema::{Schema, TypeInfo};
use smalti_base::wire::Values;
use smalti_base::{schema, unique_id, wire};
use smalti_consensus::{ApplyContext, LeadershipPreference, RestoreError, Version};

/// What a group replicates: a function of the commands applied to it, in order, and of nothing
/// else.
///
/// The same commands must give the same outputs and the same state on every member: no clock, no
/// randomness, no order of a default-hashed map, nothing of the node it runs on. A machine that
/// panics stops its group on that node, and only there.
///
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti_core::groups::{ApplyContext, Serialized, StateMachine};
/// use smalti_core::id::UniqueId;
/// use smalti_core::unique_id;
///
/// /// Counts, and says how far it has come.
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
    /// What changes the state. Bytes that nest deeper than 256 levels are no command: see
    /// [`decode_bounded`](smalti_base::wire::decode_bounded).
    ///
    /// The type may change between versions of the application, and both versions may run in the
    /// group at the same time. Commands are decoded by the names of their fields and variants. A
    /// command that a voter cannot decode without losing data is
    /// [rejected](super::CommandError::IncompatibleSchema) before it is sent, so new commands
    /// become usable once all voters are upgraded.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// What the caller of a command is given. It is kept, encoded, until the caller has it.
    type Output: Serialize + DeserializeOwned + Send + 'static;
    /// What asks about the state. Never leaves the node.
    type Query: Send + 'static;
    /// The answer.
    type QueryResult: Send + 'static;
    /// The state at one moment.
    type Snapshot: Snapshot;

    /// Whether commands say themselves how they are encoded, and the application sees to it that all its versions read them.
    /// Eight bytes less in each command. Default: no.
    const COMMANDS_DESCRIBE_THEMSELVES: bool = false;

    /// The type of values that commands hold which describe themselves. The members tell each other.
    #[doc(hidden)]
    fn values(&self) -> Option<TypeInfo> {
        None
    }

    /// Returns an id for the semantics of this state machine's commands.
    ///
    /// Change the signature if an existing command changes its effect. Adding a command, or a field
    /// of a command or of the state, does not require a new signature.
    ///
    /// The signature is not part of the group id, which is derived from the group's keys. A node
    /// whose signature differs from the group's does not form a second group. It stays offline,
    /// reports [`Waiting::Incompatible`](super::Waiting::Incompatible), and does not restore the
    /// group's stored state. Joining twice with one key on the same node fails with
    /// [`JoinError::AlreadyJoined`](super::JoinError::AlreadyJoined). Use a separate
    /// [`GroupKey`](crate::GroupKey) for each state machine.
    fn signature(&self) -> UniqueId;

    /// Applies a command, and gives its output.
    fn apply(&mut self, command: Self::Command, context: ApplyContext) -> Self::Output;

    /// Applies commands that follow each other, and hands the output of each to `output`, in their
    /// order. Default: [`apply`](Self::apply) one after the other; worth replacing where several at
    /// once are cheaper.
    ///
    /// The outcome must not depend on how commands are divided among calls: each member may divide
    /// them otherwise. All of `commands` must be taken, and one output given for each; anything
    /// else stops the group on this node, as a panic does.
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

    /// Answers a query. Nothing is applied meanwhile, so it should be quick.
    fn query(&self, query: Self::Query) -> Self::QueryResult;

    /// The present state, unmoved by what is applied afterwards. Called each
    /// [`snapshot_interval`](smalti_consensus::Config::snapshot_interval) entries while
    /// nothing is applied: a clone of persistent structures is best.
    fn snapshot(&self) -> Self::Snapshot;

    /// Puts a state in place of the present one.
    fn restore(&mut self, snapshot: Self::Snapshot);

    /// Restores a backup into the running group. The default calls [`restore`](Self::restore).
    ///
    /// Override this method to retain state that must never go back, such as a counter for unique
    /// numbers. Like `apply`, it runs on every member and must be deterministic.
    fn restore_backup(&mut self, backup: Self::Snapshot) {
        self.restore(backup);
    }

    /// Whether a state [can be restored](Self::restore), where that takes more than to read it. The members tell each other.
    #[doc(hidden)]
    fn can_restore(&self, _snapshot: &Self::Snapshot) -> Result<(), RestoreError> {
        Ok(())
    }

    /// Returns whether the state may be unusable on this node, in a way that later commands can
    /// repair. Such a state is [validated](Self::validate) once the node has caught up.
    #[doc(hidden)]
    fn needs_validation(&self) -> bool {
        false
    }

    /// Validates a state that is current. A failure is reported by [`refusal`](Self::refusal).
    #[doc(hidden)]
    fn validate(&self) {}

    /// Returns this member's initial leadership preference. It is read once, when the node joins.
    /// Use [`Group::set_leadership_preference`](super::Group::set_leadership_preference) to change
    /// it later. The default is [`LeadershipPreference::Normal`].
    fn leadership_preference(&self) -> LeadershipPreference {
        LeadershipPreference::Normal
    }

    /// Shows the present state, which is at `version`, to whoever looks at it without asking the
    /// group. Called when what could be applied has been, before the outcomes are told; also where
    /// `version` alone has moved, by an entry that holds no command. Default: does nothing.
    fn publish(&self, version: Option<Version>) {
        let _ = version;
    }

    /// Why this node cannot have the group's state, if it cannot: the group stops on this node
    /// then, and nothing that came of the state is sent or written. Asked after each command or
    /// batch of them, and when a state was restored. Default: it can.
    fn refusal(&self) -> Option<String> {
        None
    }
}

/// A state that travels in chunks to members that lack it.
pub trait Snapshot: Send + Sized + 'static {
    /// Whether equal states give equal chunks on every member, so that one snapshot may be put
    /// together from several sources at once. Default: no.
    const CANONICAL: bool = false;

    /// The state as chunks of about `len` bytes each, in order. They are read back before they take the place of the log, which is
    /// kept where that fails.
    fn chunks(&self, len: usize) -> Vec<Bytes>;

    /// The state that the chunks hold.
    ///
    /// # Errors
    /// [`RestoreError`] where they hold none.
    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError>;
}

/// A state that is small enough to be encoded in one go, by its `Serialize`. It must not nest
/// deeper than 256 levels: see [`decode_bounded`](smalti_base::wire::decode_bounded).
///
/// The type may change from one version of the application to the next: the state is read by the names of fields and variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Serialized<T>(pub T);

impl<T: Serialize + DeserializeOwned + Send + 'static> Snapshot for Serialized<T> {
    fn chunks(&self, len: usize) -> Vec<Bytes> {
        let schema = Schema::of::<T>().to_bytes().unwrap_or_default();
        let mut encoded = BytesMut::new();
        let written = wire::encode_into(&Bytes::from(schema), &mut encoded)
            .and_then(|()| schema::encode_into(&self.0, &mut encoded));
        if let Err(error) = written {
            tracing::error!(%error, "failed to encode the state of a group");
            return Vec::new();
        }
        let encoded = encoded.freeze();
        let starts = (0..encoded.len()).step_by(len.max(1));
        starts
            .map(|start| encoded.slice(start..encoded.len().min(start + len.max(1))))
            .collect()
    }

    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        let refused = |error: &dyn std::fmt::Display| RestoreError(error.to_string());
        let whole = chunks.concat();
        let mut values = Values::new(&whole);
        let schema: Bytes = values.next().map_err(|error| refused(&error))?;
        let own = Schema::of::<T>();
        let is_own = schema.is_empty() || own.to_bytes().is_some_and(|own| own == schema);
        let state = if is_own {
            wire::decode_bounded(values.rest()).map_err(|error| refused(&error))?
        } else {
            let schema = Schema::from_bytes(&schema).map_err(|error| refused(&error))?;
            schema::decode_as(values.rest(), &schema).map_err(|error| refused(&error))?
        };
        Ok(Self(state))
    }
}

/// A machine without a state: the group is there for its membership and its leader.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoOp {
    preference: LeadershipPreference,
}

impl NoOp {
    /// A member that leads as eagerly as `preference` says.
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
    fn chunks_of_something_else_are_refused() {
        assert!(Serialized::<u32>::from_chunks(&[Bytes::from_static(&[0xff; 12])]).is_err());
        assert!(Serialized::<u32>::from_chunks(&[]).is_err());
    }
}
