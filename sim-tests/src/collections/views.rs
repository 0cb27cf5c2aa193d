//! Checks that all hosts have identical contents at the same version.

use std::collections::BTreeMap;
use std::fmt::Debug;

use smalti_core::groups::{Generation, Index, Version};

/// The contents that were first observed at each version.
pub(super) struct Views<T>(BTreeMap<(Generation, Index), T>);

impl<T> Default for Views<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone + PartialEq + Debug> Views<T> {
    /// Records the contents that a host has at `version`.
    ///
    /// # Errors
    ///
    /// Fails if different contents have been observed at that version.
    pub(super) fn record(&mut self, version: Version, contents: &T) -> Result<(), String> {
        let key = (version.generation, version.index);
        let first = self.0.entry(key).or_insert_with(|| contents.clone());
        if first == contents {
            return Ok(());
        }
        Err(format!(
            "different contents at {version:?}: {first:?} and {contents:?}"
        ))
    }

    /// Returns the number of observed versions.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Digest;

    use super::*;

    #[test]
    fn different_contents_at_one_version_are_detected() {
        let version = |generation, index| Version {
            generation: Generation(Digest::from_bytes([generation; 32])),
            index: Index(index),
        };
        let mut views = Views::default();
        views.record(version(1, 5), &"a").unwrap();
        views.record(version(1, 5), &"a").unwrap();
        views.record(version(1, 6), &"b").unwrap();
        views.record(version(2, 5), &"c").unwrap();
        assert_eq!(views.len(), 3);
        let error = views.record(version(1, 5), &"b").unwrap_err();
        assert!(
            error.contains("\"a\"") && error.contains("\"b\""),
            "{error}"
        );
    }
}
