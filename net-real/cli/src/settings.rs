//! Applies the library's rule for settings to every option that has an environment variable.
//!
//! The rule runs on the raw values before they are parsed, so a new option cannot miss it. Keys,
//! values and messages are data, and may contain any text.

use std::ffi::OsStr;

use clap::builder::ValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use smalti::Error;
use smalti::env::bootstrap_peers;
use smalti_base::error::{context, invalid_input};
use smalti_base::setting;
use tracing_subscriber::EnvFilter;

/// Checks the command line and the environment of the process.
pub(crate) fn check(command: Command) -> Result<(), Error> {
    // A missing option may be the effect of a damaged variable, so usage errors come second.
    let mut command = with_raw_values(command).ignore_errors(true);
    let Ok(matches) = command.try_get_matches_from_mut(std::env::args_os()) else {
        // The user has asked for the help or the version.
        return Ok(());
    };
    // This command repairs a damaged environment, so it must run in one.
    if matches.subcommand_name() == Some("derive") {
        return Ok(());
    }
    std::env::vars_os().try_for_each(|(name, _)| setting::check_variable_name(&name))?;
    check_options(&command, &matches)?;
    let filter = std::env::var_os("SMALTI_LOG").filter(|it| !it.is_empty());
    let checked = filter.map_or(Ok(()), |filter| check_log_filter(&filter));
    checked.map_err(|error| context("environment variable SMALTI_LOG", error))
}

fn check_log_filter(filter: &OsStr) -> Result<(), Error> {
    match EnvFilter::try_new(setting::check(setting::utf8(filter)?)?) {
        Ok(_) => Ok(()),
        Err(_) => Err(invalid_input(
            "expected a filter such as smalti_core=debug,quinn=info",
        )),
    }
}

/// Replaces all parsers, some of which read a file, with one that accepts any value.
fn with_raw_values(command: Command) -> Command {
    let command = command.mut_args(|option| match option.get_action() {
        ArgAction::Set | ArgAction::Append | ArgAction::SetTrue => {
            option.value_parser(ValueParser::os_string())
        }
        _ => option,
    });
    command.mut_subcommands(with_raw_values)
}

fn check_options(command: &Command, matches: &ArgMatches) -> Result<(), Error> {
    // The global options are obsolete, and have their own error.
    for option in command.get_arguments().filter(|it| !it.is_global_set()) {
        let (Some(long), Some(variable)) = (option.get_long(), option.get_env()) else {
            continue;
        };
        let id = option.get_id().as_str();
        let name = match matches.value_source(id) {
            Some(ValueSource::CommandLine) => format!("option --{long}"),
            Some(ValueSource::EnvVariable) => {
                format!("environment variable {}", variable.display())
            }
            _ => continue,
        };
        for value in matches.get_raw(id).into_iter().flatten() {
            check_value(option, value).map_err(|error| context(&name, error))?;
        }
    }
    let subcommand = matches.subcommand();
    match subcommand.and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches))) {
        Some((command, matches)) => check_options(command, matches),
        None => Ok(()),
    }
}

fn check_value(option: &Arg, value: &OsStr) -> Result<(), Error> {
    let text = setting::utf8(value)?;
    let checked = match option.get_id().as_str() {
        "message_key" => return Ok(()),
        "bootstrap" => return bootstrap_peers(text).map(drop),
        // Safety: the library ignores the line ending of only these secrets. In a node key or an
        // operator key, 0.1.0 hashed it, so removing it would change the id.
        "network_secret" | "accepted_secret" | "group_secret" | "write_key" | "ticket" => {
            setting::check_secret(setting::without_line_ending(text))
        }
        "node_key" | "operator_key" => setting::check_secret(text),
        _ if option.get_value_delimiter().is_some() => setting::check(text.trim()),
        _ => setting::check(text),
    };
    checked.map(drop)
}
