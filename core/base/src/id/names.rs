//! The names that applications have made ids of, so that people are shown these and not digests.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::sync::IgnorePoison;

/// Names that are kept for as long as the process runs. Ids of further ones are shown by their digests.
const NAMES_MAX: usize = 4_096;

/// A longer name is not kept.
const NAME_LEN_MAX: usize = 100;

static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

/// The name, for good; empty where it is not kept.
pub(super) fn keep(name: &str) -> &'static str {
    if name.len() > NAME_LEN_MAX {
        return "";
    }
    let mut names = NAMES.lock().ignore_poison();
    if let Some(kept) = names.get(name) {
        return kept;
    }
    if names.len() >= NAMES_MAX {
        return "";
    }
    let kept = String::leak(name.to_owned());
    names.insert(kept);
    kept
}
