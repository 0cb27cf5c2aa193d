//! How a backup is put back: by commands, each with a part of it, and a last one that puts it in the place of the state.
//!
//! So it is one more change of the state, which all members make at the same place of the log. Commands before it are undone by it, and
//! commands after it find the state of the backup.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::{text, wire};

use super::entry::{Commands, CommandsBuilder};

/// The [label](Commands::label) of commands that are steps. No schema of an application has it but by a collision of 64 bits.
const LABEL: u64 = u64::MAX;

/// One step of putting a backup back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// The next part. The first one drops what has come of another backup.
    Part {
        /// So many bytes have come before it.
        after: u64,
        /// The bytes that follow them.
        bytes: Bytes,
    },
    /// All has come, with this [digest](Self::digest): it takes the place of the state.
    Put {
        /// See above.
        digest: Digest,
    },
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreOutcome {
    /// It is done.
    Done,
    /// A part before it is missing: another backup was begun, or this one was begun so long ago that it was forgotten.
    Interrupted,
    /// It is no state of this state machine. Nothing was changed.
    Refused(#[serde(deserialize_with = "text::deserialize")] String),
}

impl RestoreStep {
    /// The bytes of a state, which come in parts.
    ///
    /// # Panics
    /// Never: byte strings can always be encoded.
    #[must_use]
    pub fn bytes_of(state: &[Bytes]) -> Bytes {
        let bytes = wire::encode(&state).expect("byte strings can always be encoded");
        Bytes::from(bytes)
    }

    /// The digest of all bytes.
    #[must_use]
    pub fn digest(bytes: &[u8]) -> Digest {
        Digest::of("smalti restored state", &[bytes])
    }

    /// The step as a command, which has its [`RestoreOutcome`] for an output.
    ///
    /// # Panics
    /// Never: a step can always be encoded.
    #[must_use]
    pub fn command(&self) -> Commands {
        let mut command = CommandsBuilder::with_label(LABEL);
        let written = command.push_with(|buffer| wire::encode_into(self, buffer));
        written.expect("numbers and byte strings can always be encoded");
        command.take()
    }

    /// Whether commands are steps.
    #[must_use]
    pub const fn are_in(commands: &Commands) -> bool {
        commands.label() == LABEL
    }
}
