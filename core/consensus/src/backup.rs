//! The commands that restore a backup.
//!
//! A backup is replicated as a series of commands that each carry one part, followed by a command
//! that replaces the state. A restore is therefore an ordinary state change, which all members
//! apply at the same log index. It undoes all earlier commands, and later commands see the restored
//! state.
//!
//! The events of a backup precede its parts, and become the events of the group immediately. The
//! group must have no other events, and rejects commands until the restore is complete.
//!
//! A group that already has events receives only the state. If that state holds events, the restore
//! erases the ones after the backup, from [`ERASING_RELEASE`] on.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use smalti_base::id::Digest;
use smalti_base::text::DisplayText;
use smalti_base::wire;

use crate::entries::{CommandKind, Commands, CommandsBuilder};
use crate::event_log::EventBatch;
use crate::stored::Stored;

/// The release of the rules from which a restore erases the events after its backup.
pub const ERASING_RELEASE: u16 = 4;

/// One step of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// The next part of the backup. A first part discards any incomplete earlier backup.
    Part {
        /// The byte offset of this part.
        after: u64,
        /// The contents of this part.
        bytes: Bytes,
    },
    /// Replaces the state with the backup, whose parts must be complete.
    Commit {
        /// The [digest](Self::digest) of the whole backup.
        digest: Digest,
        /// The offset after the last restored event, or `None` if the group retains its own events.
        events_end: Option<u64>,
        /// Whether the timers of the backup count its age, according to the timestamps.
        counts_age: bool,
    },
    /// The next events of the backup. Events that an earlier attempt has restored are skipped.
    Events {
        /// The [digest](Self::digest) of the whole backup.
        digest: Digest,
        /// The offset after the events of the previous step, or zero.
        after: u64,
        /// The events, in ascending order.
        #[serde(
            serialize_with = "crate::stored::serialize",
            deserialize_with = "decode_batches"
        )]
        batches: Vec<EventBatch>,
    },
}

/// The maximum number of batches in a step. Restores use much smaller steps.
const STEP_BATCHES_MAX: usize = 65_536;

fn decode_batches<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<EventBatch>, D::Error> {
    wire::bounded_list::vec::<_, _, STEP_BATCHES_MAX>(from).map(Stored::from_record)
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreOutcome {
    /// The step has succeeded.
    Done,
    /// An earlier part is missing, because another restore has started or the session of this
    /// restore has ended.
    Interrupted,
    /// The group has events that are not from this backup. The state is unchanged.
    HasEvents,
    /// The backup is not a valid state of this state machine. The state is unchanged.
    Refused(DisplayText),
}

impl RestoreStep {
    /// The step before which the leader raises the group to [`ERASING_RELEASE`], if it can.
    ///
    /// The step is an empty first part, which has the same effect and output in every release.
    pub const RAISE_RELEASE: Self = Self::Part {
        after: 0,
        bytes: Bytes::new(),
    };

    /// Returns the release of the rules that the encoded `step` needs.
    pub(crate) fn needed_release(step: &[u8]) -> u16 {
        if wire::encode(&Self::RAISE_RELEASE).is_ok_and(|raise| raise == step) {
            ERASING_RELEASE
        } else {
            0
        }
    }

    /// Encodes the [effects](crate::driver::Replaced::effects) and the chunks of a state as the
    /// bytes of a backup.
    ///
    /// # Panics
    ///
    /// Never panics, because byte strings can always be encoded.
    #[must_use]
    pub fn encode_state(effects: &Bytes, state: &[Bytes]) -> Bytes {
        let bytes = wire::encode(&(effects, state)).expect("byte strings can always be encoded");
        Bytes::from(bytes)
    }

    /// Returns the digest of a whole backup.
    #[must_use]
    pub fn digest(bytes: &[u8]) -> Digest {
        Digest::of("smalti restored state", &[bytes])
    }

    /// Encodes the step as a command, whose output is a [`RestoreOutcome`].
    ///
    /// # Panics
    ///
    /// Never panics, because a step can always be encoded.
    #[must_use]
    pub fn command(&self) -> Commands {
        CommandsBuilder::single(CommandKind::Restore, self)
    }

    /// Returns whether `commands` are restore steps.
    #[must_use]
    pub const fn is_restore(commands: &Commands) -> bool {
        matches!(commands.kind(), CommandKind::Restore)
    }
}
