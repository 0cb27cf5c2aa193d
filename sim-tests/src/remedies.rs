//! The commands that a node recommends, as an operator reads them in `smalti inspect`.

use smalti_core::admin::Operation;
use smalti_core::groups::{Unavailable, Waiting};

/// Returns the last word of each `smalti group` command that the node reports for `reason`.
pub(crate) fn reported_commands(reason: &Unavailable) -> Vec<String> {
    let report = format!("{reason}; {}", reason.remedy());
    let commands = report.split("`smalti group ").skip(1);
    let names = commands.filter_map(|command| command.split([' ', '`']).next());
    names.map(str::to_owned).collect()
}

/// Returns the first reported command that requires no backup. In a conflict, it keeps the active
/// generation.
///
/// # Panics
/// Panics if the report lacks the arguments of a command, or if the command is unknown.
pub(crate) fn reported_operation(reason: &Unavailable) -> Option<Operation> {
    let mut commands = reported_commands(reason).into_iter();
    let command = commands.find(|command| command != "restore")?;
    Some(match (command.as_str(), reason) {
        ("create", _) => Operation::Create,
        ("recover", _) => Operation::Recover,
        ("forget", _) => Operation::Forget,
        ("resolve", Unavailable::Conflict(conflict)) => Operation::Resolve(conflict.active),
        ("resolve", Unavailable::CreatedAgain { generation, .. }) => {
            Operation::Resolve(*generation)
        }
        // The sealed members must receive this command, and report it themselves.
        ("resolve", Unavailable::Forming(Some(Waiting::Sealed(_)))) => return None,
        ("declare-lost", Unavailable::MissingEvents(offsets)) => Operation::DeclareEventsLost {
            first: offsets.start,
            end: offsets.end,
        },
        _ => panic!("an operator cannot run `smalti group {command}` for: {reason}"),
    })
}
