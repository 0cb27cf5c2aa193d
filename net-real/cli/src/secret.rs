//! `smalti secret`, and the parsers of all options that take a secret.
//!
//! Each secret has two options: `--NAME` uses [`parse`], and `--NAME-file` uses [`read_file`].
//! clap prints a rejected value, so [`parse`] must never reject a value that could be a secret.

use std::fs::File;
use std::io::Read as _;

use smalti::{NetworkBuilder, Random as _, SecretKey};

use crate::{Failure, print};

/// The maximum size of a secret file in bytes. A path such as `/dev/urandom` has no end.
const FILE_SIZE_MAX: u64 = 4_096;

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
    // An unset shell variable expands to an empty string, which everyone can guess.
    if text.trim().is_empty() {
        return Err(
            "the option or its environment variable is empty; generate a value with `smalti secret`"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// Reads a secret from the file at `path`, ignoring trailing newlines.
pub(crate) fn read_file(path: &str) -> Result<String, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_SIZE_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("failed to read the file: {error}"))?;
    let invalid =
        |reason: &str| format!("the file {reason}; create it with `smalti secret > FILE`");
    if bytes.len() as u64 > FILE_SIZE_MAX {
        let reason = format!("exceeds the maximum of {FILE_SIZE_MAX} bytes");
        return Err(invalid(&reason));
    }
    let text = str::from_utf8(&bytes).map_err(|_| invalid("is not UTF-8 text"))?;
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.trim().is_empty() {
        return Err(invalid("is empty"));
    }
    // Otherwise the whole output of `smalti id` would be hashed to a different key.
    if secret.contains('\n') {
        return Err(invalid("has more than one line"));
    }
    Ok(secret.to_owned())
}

/// Derives the key of a node or an operator, and logs a warning if `text` is short.
pub(crate) fn derive_key(text: &str) -> SecretKey {
    let minimum = NetworkBuilder::RECOMMENDED_SECRET_LEN;
    if text.len() < minimum {
        tracing::warn!(
            recommended_bytes = minimum,
            "key is short and can be guessed from its public id; generate one with `smalti secret`"
        );
    }
    SecretKey::from(text)
}
