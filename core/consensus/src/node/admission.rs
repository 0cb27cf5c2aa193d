//! The commands that a full disk rejects.

use smalti_base::wire;

use crate::backup::RestoreStep;
use crate::entries::{CommandKind, Commands, CommandsBuilder};

impl CommandKind {
    /// Returns whether a full disk rejects `command`. `adds_data` decides for the application.
    fn adds_data(self, command: &[u8], adds_data: fn(&[u8]) -> bool) -> bool {
        match self {
            Self::Application => adds_data(command),
            // The last step stores nothing, and an abandoned restore ends with it too.
            Self::Restore => !matches!(wire::decode(command), Ok(RestoreStep::Commit { .. })),
            Self::Retention | Self::Close => false,
        }
    }
}

impl Commands {
    /// Returns whether any command adds data, according to the function of the replicated state.
    pub(super) fn adds_data(&self, adds_data: fn(&[u8]) -> bool) -> bool {
        let mut commands = self.iter().flatten();
        commands.any(|command| self.kind.adds_data(command, adds_data))
    }

    /// Replaces the commands that add data with the placeholders of cancelled commands.
    pub(super) fn without_data(&self, adds_data: fn(&[u8]) -> bool) -> Self {
        let mut commands = CommandsBuilder::with_kind(self.kind);
        for command in self.iter() {
            match command.filter(|it| !self.kind.adds_data(it, adds_data)) {
                Some(command) => commands.push(command),
                None => commands.push_cancelled(),
            }
        }
        commands.take()
    }
}
