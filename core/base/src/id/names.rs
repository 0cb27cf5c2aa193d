//! Interns the names of ids, so that logs and errors can show names instead of digests.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::sync::IgnorePoison;

/// The maximum number of interned names, which are never freed. Further ids are shown as digests.
const NAMES_MAX: usize = 65_536;

/// The maximum length of an interned name in bytes.
const NAME_LEN_MAX: usize = 100;

static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

/// Interns `name` for the lifetime of the process. Returns an empty string if a limit is exceeded.
pub(super) fn intern(name: &str) -> &'static str {
    if name.len() > NAME_LEN_MAX {
        return "";
    }
    let mut names = NAMES.lock().ignore_poison();
    if let Some(interned) = names.get(name) {
        return interned;
    }
    if names.len() >= NAMES_MAX {
        return "";
    }
    let interned = String::leak(name.to_owned());
    names.insert(interned);
    interned
}
