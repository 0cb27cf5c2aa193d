//! `smalti id`: prints the id that belongs to a key.

use smalti::SecretKey;

use crate::args::IdArguments;
use crate::{Failure, print, secret};

/// Prints the id of the given key. Without a key, prints a new key and its id.
pub(crate) fn run(arguments: &IdArguments) -> Result<(), Failure> {
    if let Some(key) = arguments.key.get() {
        return print(&format!("{}\n", key.peer_id()));
    }
    let key = secret::generate();
    let id = SecretKey::from(key.as_str()).peer_id();
    print(&format!("key: {key}\nid: {id}\n"))
}
