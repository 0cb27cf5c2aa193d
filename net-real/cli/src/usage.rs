//! Keeps the values of options out of usage errors and the help.
//!
//! clap repeats what it rejects. Any such text may be a secret: one that was passed to the wrong
//! option, the second word of a passphrase without quotes, or a PEM key, which starts with dashes.

use std::error::Error as _;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};

/// Replaces an argument that is not repeated.
const HIDDEN: &str = "<hidden>";

/// The maximum length of a mistyped option or command that is repeated, in bytes.
const NAME_LEN_MAX: usize = 32;

/// Omits the current values of environment variables from the help of all commands.
pub(crate) fn hide_variables(command: Command) -> Command {
    let command = command.mut_args(|option| option.hide_env_values(true));
    command.mut_subcommands(hide_variables)
}

/// Removes the user's input from `error`, except for the name of an unknown option or command.
pub(crate) fn without_input(mut error: Error) -> Error {
    match error.kind() {
        ErrorKind::ValueValidation => {
            if let (Some(option), Some(reason)) =
                (error.get(ContextKind::InvalidArg), error.source())
            {
                let message = format!("invalid value for '{option}': {reason}\n");
                return Error::raw(ErrorKind::ValueValidation, message);
            }
        }
        ErrorKind::UnknownArgument => {
            let is_option = |text: &str| text.starts_with('-') && is_name(text);
            hide_unless(&mut error, ContextKind::InvalidArg, is_option);
        }
        ErrorKind::InvalidSubcommand => {
            hide_unless(&mut error, ContextKind::InvalidSubcommand, is_name);
        }
        _ => {}
    }
    // An empty value selects the message about a missing value.
    hide_unless(&mut error, ContextKind::InvalidValue, str::is_empty);
    error
}

fn hide_unless(error: &mut Error, kind: ContextKind, is_harmless: fn(&str) -> bool) {
    if matches!(error.get(kind), Some(ContextValue::String(text)) if !is_harmless(text)) {
        error.insert(kind, ContextValue::String(HIDDEN.to_owned()));
        // The tips repeat the argument.
        error.remove(ContextKind::Suggested);
    }
}

fn is_name(text: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphabetic() || byte == b'-' || byte == b'_';
    text.len() <= NAME_LEN_MAX && text.bytes().all(is_part)
}
