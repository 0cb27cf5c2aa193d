//! `smalti secret`, and the functions that read a secret.

pub(crate) use smalti::env::{derive_key, read_secret_file as read_file};
use smalti::{Random as _, SecretKey};

use crate::{Failure, print};

/// Prints a new secret.
pub(crate) fn run() -> Result<(), Failure> {
    print(&format!("{}\n", generate()))
}

/// Returns 256 random bits as 64 hexadecimal digits.
pub(crate) fn generate() -> String {
    digits(&SecretKey::random())
}

/// Returns `key` as 64 hexadecimal digits.
pub(crate) fn digits(key: &SecretKey) -> String {
    let digits = key.as_bytes().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}
