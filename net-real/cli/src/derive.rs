//! `smalti derive`: prints the hexadecimal form of a network name or a node key.

use std::io::Read as _;

use clap::ValueEnum;
use smalti::{NetworkId, SecretKey};

use crate::{Failure, print, secret};

/// The maximum length of the input in bytes, which is that of an environment variable on Linux.
const INPUT_LEN_MAX: usize = 128 << 10;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum DerivedSetting {
    /// The id of a network name, for --network
    Network,
    /// The private key of a string, for --node-key or --operator-key
    Key,
}

/// Prints the digits that have the same effect as the exact text on standard input.
pub(crate) fn run(setting: DerivedSetting) -> Result<(), Failure> {
    let mut text = String::new();
    let mut input = std::io::stdin().take(INPUT_LEN_MAX as u64 + 1);
    let failed = |error| Failure::Impossible(format!("failed to read standard input: {error}"));
    if input.read_to_string(&mut text).map_err(failed)? > INPUT_LEN_MAX {
        let message = format!("the input exceeds the maximum of {INPUT_LEN_MAX} bytes");
        return Err(Failure::Impossible(message));
    }
    // Safety: an unset variable expands to nothing, and anyone can derive the key of that text.
    if text.trim().is_empty() {
        let message = "the input is empty; check that the variable is set";
        return Err(Failure::Impossible(message.to_owned()));
    }
    let digits = match setting {
        DerivedSetting::Network => NetworkId::from(text).to_string(),
        DerivedSetting::Key => secret::digits(&SecretKey::from(text.as_str())),
    };
    print(&format!("{digits}\n"))
}
