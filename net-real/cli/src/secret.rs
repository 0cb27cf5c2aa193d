//! `smalti secret`, and the parsers of all options that take a secret.
//!
//! Each secret has two options: `--NAME` uses [`parse`], and `--NAME-file` uses [`read_file`].
//! clap prints a rejected value, so [`parse`] must never reject a value that could be a secret.

pub(crate) use smalti::env::{derive_key, read_secret_file as read_file};
use smalti::{Random as _, SecretKey};

use crate::{Failure, print};

/// Prints a new secret.
pub(crate) fn run() -> Result<(), Failure> {
    print(&format!("{}\n", generate()))
}

/// Returns 256 random bits as 64 hexadecimal digits.
pub(crate) fn generate() -> String {
    let key = SecretKey::random();
    let digits = key.as_bytes().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}

/// Parses a secret from the command line or the environment.
pub(crate) fn parse(text: &str) -> Result<String, String> {
    // Reject an empty secret, which anyone can guess. It usually comes from an unset shell
    // variable.
    if text.trim().is_empty() {
        return Err(
            "the option or its environment variable is empty; generate a value with `smalti secret`"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}
