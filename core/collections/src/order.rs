//! Whether keys and priorities can be compared.
//!
//! Their `Ord` is the application's, and may panic: one that unwraps `partial_cmp` does so for `NaN`. So each is compared with itself, by who writes it and
//! by each member. That alone is not enough: keys of two kinds may each have an order, and none together. So each is also compared with one that is there,
//! before anything is changed, or with the first of the batch where nothing is.
//!
//! That is the lowest one, which is the same on all members. Which keys a change meets besides is not: it depends on how the structure has come about, which
//! differs between a member that has applied all commands and one that was given a snapshot. So there can be no common outcome where one of these comparisons
//! panics, and the member stops as with any other panic.

use std::panic::{AssertUnwindSafe, catch_unwind};

use smalti_base::schema::ReadError;

use super::codec::Unreadable;
use super::contents::Contents;
use super::element::AnyKey;

/// What keys are compared with, by the place of their type among those of a collection.
pub(super) struct Order<'a> {
    contents: &'a dyn Contents,
    /// The first that have come.
    first: [Option<AnyKey>; 2],
}

impl<'a> Order<'a> {
    pub(super) const fn of(contents: &'a dyn Contents) -> Self {
        Self {
            contents,
            first: [None, None],
        }
    }

    /// Compares a key with itself, and with another one.
    ///
    /// # Errors
    /// [`Unreadable::Unordered`] where that does not go with the other one; [`Unreadable::Refused`] where it does not go with itself, which it did
    /// where it was written.
    pub(super) fn check(&mut self, place: u8, key: &AnyKey) -> Result<(), Unreadable> {
        if key.is_plain() {
            return Ok(());
        }
        if !is_ordered(key, key) {
            return Err(Unreadable::Refused(ReadError::Refused {
                path: "key".to_owned(),
                reason: "it cannot be compared with itself here, and could be where it was written"
                    .to_owned(),
            }));
        }
        let first = &mut self.first[usize::from(place)];
        let other = self.contents.lowest(place).or(first.as_ref());
        match other {
            Some(other) if !is_comparable(key, other) => Err(Unreadable::Unordered),
            Some(_) => Ok(()),
            None => {
                *first = Some(key.clone());
                Ok(())
            }
        }
    }
}

/// Whether a key is equal to another one that it must be equal to.
pub(super) fn is_ordered(key: &AnyKey, same: &AnyKey) -> bool {
    catch_unwind(AssertUnwindSafe(|| key.cmp(same).is_eq())).unwrap_or(false)
}

fn is_comparable(key: &AnyKey, other: &AnyKey) -> bool {
    catch_unwind(AssertUnwindSafe(|| {
        let _ = key.cmp(other);
    }))
    .is_ok()
}
