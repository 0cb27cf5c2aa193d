//! Rebuilds the contents of a collection from its change feed, to check the feed against reads.

use smalti_core::collections::{Changed, Lagged};
use smalti_core::groups::Version;

use super::contents::{ItemEffect, Modelled};

/// A model of the contents that is updated only from changes.
pub(super) struct Follower<C: Modelled> {
    /// The version of the last change.
    at: Option<Version>,
    contents: C::Plain,
}

impl<C: Modelled> Follower<C> {
    /// Creates a follower that starts at version `at`, where the collection held `contents`.
    pub(super) const fn new(at: Option<Version>, contents: C::Plain) -> Self {
        Self { at, contents }
    }

    /// Returns the version after which the feed resumes.
    pub(super) const fn version(&self) -> Option<Version> {
        self.at
    }

    /// Applies the changes of a version.
    ///
    /// # Errors
    ///
    /// Fails if the changes cannot be the next ones.
    pub(super) fn apply(&mut self, changed: Changed<C::Change>) -> Result<Vec<ItemEffect>, String> {
        let Changed { version, changes } = changed;
        if let Some(at) = self.at
            && !is_after(version, at)?
        {
            return Err(format!("a change at {version:?} was reported after {at:?}"));
        }
        self.at = Some(version);
        let apply = |change| C::apply_change(&mut self.contents, change);
        let effects: Result<_, _> = changes.into_iter().map(apply).collect();
        effects.map_err(|cause| format!("at {version:?}: {cause}; contents: {:?}", self.contents))
    }

    /// Replaces the contents after the feed has lagged.
    ///
    /// # Errors
    ///
    /// Fails if the feed reports a lag although the follower cannot have missed any change.
    pub(super) fn lag(&mut self, lagged: &Lagged<C>) -> Result<(), String> {
        self.replace(lagged.view.version(), lagged.view.plain())
    }

    fn replace(&mut self, version: Option<Version>, contents: C::Plain) -> Result<(), String> {
        let version = version.ok_or("a lag notification has no version")?;
        if let Some(at) = self.at
            && at.generation == version.generation
            && !is_after(version, at)?
        {
            return Err(format!("a lag to {version:?} was reported after {at:?}"));
        }
        self.at = Some(version);
        self.contents = contents;
        Ok(())
    }

    /// Checks that the model equals `contents`, which must hold whenever no change is pending.
    ///
    /// # Errors
    ///
    /// Fails if the contents differ.
    pub(super) fn check_matches(&self, contents: &C::Plain) -> Result<(), String> {
        if self.contents == *contents {
            return Ok(());
        }
        Err(format!(
            "applying the changes up to {:?} yields {:?}, but the contents are {contents:?}",
            self.at, self.contents
        ))
    }
}

/// Returns whether `version` is later than `at`.
///
/// # Errors
///
/// Fails if the versions belong to different generations, which means that the feed did not report
/// a generation change.
fn is_after(version: Version, at: Version) -> Result<bool, String> {
    if version.generation == at.generation {
        return Ok(version.index > at.index);
    }
    Err(format!(
        "a change at {version:?} was reported after {at:?} without a generation switch"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use smalti_core::collections::SetChange;

    use super::*;
    use crate::collections::contents::NumberSet;
    use crate::collections::record::version;

    fn insert(version: Version, item: u64) -> Changed<SetChange<u64>> {
        Changed {
            version,
            changes: vec![SetChange::Inserted(item)],
        }
    }

    fn new(at: Option<Version>) -> Follower<NumberSet> {
        Follower::new(at, BTreeSet::new())
    }

    #[test]
    fn versions_increase() {
        let mut follower = new(None);
        for (index, item) in [(3, 1), (4, 2), (6, 3)] {
            follower.apply(insert(version(1, index), item)).unwrap();
        }
        follower.check_matches(&BTreeSet::from([1, 2, 3])).unwrap();
        follower.apply(insert(version(1, 5), 4)).unwrap_err();
        let mut follower = new(Some(version(1, 4)));
        follower.apply(insert(version(1, 4), 1)).unwrap_err();
    }

    #[test]
    fn generation_switch_must_be_reported() {
        let mut follower = new(None);
        follower.apply(insert(version(1, 4), 1)).unwrap();
        follower.apply(insert(version(2, 5), 2)).unwrap_err();
        let mut follower = new(Some(version(1, 4)));
        follower
            .replace(Some(version(2, 3)), BTreeSet::new())
            .unwrap();
        follower.apply(insert(version(2, 4), 2)).unwrap();
    }

    #[test]
    fn lag_must_advance_the_version() {
        let mut follower = new(None);
        follower.apply(insert(version(1, 4), 1)).unwrap();
        let contents = BTreeSet::from([1]);
        follower
            .replace(Some(version(1, 4)), contents.clone())
            .unwrap_err();
        follower.replace(None, contents.clone()).unwrap_err();
        follower.replace(Some(version(1, 5)), contents).unwrap();
        follower.apply(insert(version(1, 5), 2)).unwrap_err();
    }

    #[test]
    fn contents_that_differ_from_the_changes_are_detected() {
        let mut follower = new(None);
        follower.apply(insert(version(1, 4), 1)).unwrap();
        follower.check_matches(&BTreeSet::new()).unwrap_err();
        follower.apply(insert(version(1, 5), 1)).unwrap_err();
    }
}
