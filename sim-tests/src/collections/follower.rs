//! Rebuilds the contents of a collection from its change feed, to check the feed against reads.

use smalti_core::collections::{Changed, Lagged};
use smalti_core::groups::Version;

use super::contents::{Contents, Moved};

/// A model of the contents that is updated only from changes.
pub(super) struct Follower<C: Contents> {
    /// The version of the last change.
    at: Option<Version>,
    /// Whether more changes with that version may follow. One write can produce several changes.
    may_go_on: bool,
    contents: C::Plain,
}

impl<C: Contents> Follower<C> {
    /// Creates a follower for the changes after `at`, at which the collection held `contents`.
    pub(super) const fn new(at: Option<Version>, contents: C::Plain) -> Self {
        Self {
            at,
            may_go_on: false,
            contents,
        }
    }

    /// Applies a change.
    ///
    /// # Errors
    ///
    /// Fails if the change cannot be the next one.
    pub(super) fn take(&mut self, changed: Changed<C::Change>) -> Result<Moved, String> {
        let Changed { version, change } = changed;
        if let Some(at) = self.at {
            let goes_on = self.may_go_on && at == version;
            if !goes_on && !is_after(version, at)? {
                return Err(format!("a change at {version:?} was reported after {at:?}"));
            }
        }
        (self.at, self.may_go_on) = (Some(version), true);
        C::follow(&mut self.contents, change)
            .map_err(|cause| format!("at {version:?}: {cause}; contents: {:?}", self.contents))
    }

    /// Replaces the contents after the feed has lagged.
    ///
    /// # Errors
    ///
    /// Fails if no change can have been missed.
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
        (self.at, self.may_go_on) = (Some(version), false);
        self.contents = contents;
        Ok(())
    }

    /// Checks that the model equals `contents`, which must hold whenever no change is pending.
    ///
    /// # Errors
    ///
    /// Fails if the contents differ.
    pub(super) fn is_level(&self, contents: &C::Plain) -> Result<(), String> {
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
/// Fails if the versions belong to different generations, because the switch was not reported.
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
    use crate::collections::contents::Members;
    use crate::collections::record::version;

    fn insert(version: Version, item: u64) -> Changed<SetChange<u64>> {
        Changed {
            version,
            change: SetChange::Inserted(item),
        }
    }

    fn new(at: Option<Version>) -> Follower<Members> {
        Follower::new(at, BTreeSet::new())
    }

    #[test]
    fn versions_increase_except_within_one_write() {
        let mut follower = new(None);
        for (index, item) in [(4, 1), (4, 2), (6, 3)] {
            follower.take(insert(version(1, index), item)).unwrap();
        }
        follower.is_level(&BTreeSet::from([1, 2, 3])).unwrap();
        follower.take(insert(version(1, 5), 4)).unwrap_err();
        let mut follower = new(Some(version(1, 4)));
        follower.take(insert(version(1, 4), 1)).unwrap_err();
    }

    #[test]
    fn generation_switch_must_be_reported() {
        let mut follower = new(None);
        follower.take(insert(version(1, 4), 1)).unwrap();
        follower.take(insert(version(2, 5), 2)).unwrap_err();
        let mut follower = new(Some(version(1, 4)));
        follower
            .replace(Some(version(2, 3)), BTreeSet::new())
            .unwrap();
        follower.take(insert(version(2, 4), 2)).unwrap();
    }

    #[test]
    fn lag_must_advance_the_version() {
        let mut follower = new(None);
        follower.take(insert(version(1, 4), 1)).unwrap();
        let contents = BTreeSet::from([1]);
        follower
            .replace(Some(version(1, 4)), contents.clone())
            .unwrap_err();
        follower.replace(None, contents.clone()).unwrap_err();
        follower.replace(Some(version(1, 5)), contents).unwrap();
        follower.take(insert(version(1, 5), 2)).unwrap_err();
    }

    #[test]
    fn contents_that_differ_from_the_changes_are_detected() {
        let mut follower = new(None);
        follower.take(insert(version(1, 4), 1)).unwrap();
        follower.is_level(&BTreeSet::new()).unwrap_err();
        follower.take(insert(version(1, 5), 1)).unwrap_err();
    }
}
