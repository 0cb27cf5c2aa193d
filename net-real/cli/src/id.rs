//! `smalti id`: the id that belongs to a secret key.

use smalti::{Random as _, SecretKey};

use crate::args::IdArguments;
use crate::{Failure, print};

/// Prints the id alone where a key is given, and else a new key too.
pub(crate) fn run(arguments: &IdArguments) -> Result<(), Failure> {
    let Some(secret) = &arguments.secret else {
        let key = SecretKey::random();
        let secret: String = key
            .as_bytes()
            .iter()
            .map(|it| format!("{it:02x}"))
            .collect();
        return print(&format!("secret: {secret}\nid: {}\n", key.peer_id()));
    };
    let key = SecretKey::from(secret.as_str());
    print(&format!("{}\n", key.peer_id()))
}
