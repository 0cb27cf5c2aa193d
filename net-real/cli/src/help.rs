//! Moves the options that most commands share from the help of each command to `smalti options`.

use clap::error::ErrorKind;
use clap::{Args, Command, CommandFactory, FromArgMatches};

use crate::args::{Arguments, ObserverArguments};
use crate::group::{CredentialArguments, WriteKeyArguments};
use crate::{settings, usage};

const REFERENCE: &str = "\
Select the network with -n NAME and -b PEER. `smalti options` describes these and the other
options for connections and credentials.";

/// Parses the command line. Exits the process after a usage error or a request for help.
pub(crate) fn parse_arguments() -> Arguments {
    if let Err(error) = settings::check(Arguments::command()) {
        clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")).exit();
    }
    let matches = command().try_get_matches();
    let arguments = matches.and_then(|matches| Arguments::from_arg_matches(&matches));
    arguments.unwrap_or_else(|error| usage::without_input(error).exit())
}

/// Returns the help of the shared options.
pub(crate) fn shared_options() -> String {
    let template = "These options apply to the commands that inspect, read or change a network. \
                    Each command\naccepts the credentials that it can need.\n\n{all-args}";
    let mut help = usage::hide_variables(shared())
        .help_template(template)
        .disable_help_flag(true);
    help.render_long_help().to_string()
}

fn shared() -> Command {
    let command = ObserverArguments::augment_args(Command::new("options"));
    WriteKeyArguments::augment_args(CredentialArguments::augment_args(command))
}

fn command() -> Command {
    usage::hide_variables(hide_shared(Arguments::command(), &shared()))
}

fn hide_shared(command: Command, shared: &Command) -> Command {
    let command = command.mut_subcommands(|it| hide_shared(it, shared));
    // `node` has some of the options too, but they are its main options.
    if !command
        .get_groups()
        .any(|it| Some(it.get_id()) == ObserverArguments::group_id().as_ref())
    {
        return command;
    }
    command.after_help(REFERENCE).mut_args(|option| {
        let is_shared = shared
            .get_arguments()
            .any(|it| it.get_long() == option.get_long());
        if is_shared { option.hide(true) } else { option }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_of_each_command_that_joins_a_network_fits_on_a_screen() {
        let mut commands = vec![command()];
        while let Some(mut command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            let help = command.render_long_help().to_string();
            if command.get_name() != "node" {
                assert!(help.lines().count() <= 60, "{help}");
            }
        }
    }
}
