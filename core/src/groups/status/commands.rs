//! Completes the `smalti group` commands in a reason or a remedy, which do not know their group.

use std::fmt::Display;

const START: &str = "`smalti group ";

/// A `smalti group` command that omits its group, or has the placeholder `GROUP`.
#[derive(Clone, Copy, Debug)]
pub struct AdvisedCommand<'a> {
    action: &'a str,
    /// The arguments after the group, with a leading space.
    rest: &'a str,
}

impl AdvisedCommand<'_> {
    /// Returns the command for `group`, in backquotes.
    #[must_use]
    pub fn for_group(self, group: impl Display) -> String {
        format!("{START}{} {group}{}`", self.action, self.rest)
    }
}

/// Replaces each `smalti group` command in `text` with the result of `complete`.
pub fn complete_commands(text: &str, complete: impl Fn(AdvisedCommand<'_>) -> String) -> String {
    let mut parts = text.split(START);
    let mut completed = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (command, after) = part.split_once('`').unwrap_or((part, ""));
        let (action, rest) = command.split_at(command.find(' ').unwrap_or(command.len()));
        let rest = match rest.strip_prefix(" GROUP").unwrap_or(rest) {
            "" if action == "restore" => " FILE",
            rest => rest,
        };
        completed += &complete(AdvisedCommand { action, rest });
        completed += after;
    }
    completed
}
