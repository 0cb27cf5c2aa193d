//! Checks that keys and priorities are comparable.
//!
//! The application implements `Ord`, which may panic. For example, an implementation that unwraps
//! `partial_cmp` panics on `NaN`. The writer and every member therefore compare each key with
//! itself. That check misses keys that are comparable with themselves but not with each other, such
//! as two variants of an enum. Before anything is changed, each key is therefore also compared with
//! a *reference key*.
//!
//! The reference key is the lowest stored key, or the first key of the batch if the collection is
//! empty. It is identical on all members, so they all reach the same result. Applying an operation
//! then compares its key with further stored keys. Which keys these are depends on the shape of the
//! tree, and the shape differs between a member that applied all commands and a member that
//! restored a snapshot. If such a comparison panics, the members cannot agree on an outcome, so the
//! member stops as it does after any other panic.

use std::panic::{AssertUnwindSafe, catch_unwind};

use smalti_base::schema::ReadError;

use super::codec::ElementDecodeError;
use super::contents::Contents;
use super::element::AnyKey;

/// The reference keys that decoded keys are compared with, indexed by key type.
pub(super) struct KeyOrderCheck<'a> {
    contents: &'a dyn Contents,
    /// The first decoded key of each key type.
    first: [Option<AnyKey>; 2],
}

impl<'a> KeyOrderCheck<'a> {
    pub(super) const fn of(contents: &'a dyn Contents) -> Self {
        Self {
            contents,
            first: [None, None],
        }
    }

    /// Compares a key with itself and with the reference key of its type.
    ///
    /// # Errors
    /// Returns [`ElementDecodeError::Unordered`] if the key is not comparable with the reference
    /// key. Returns [`ElementDecodeError::Refused`] if the key does not equal itself, although it
    /// did on the writer.
    pub(super) fn check(&mut self, key_type: u8, key: &AnyKey) -> Result<(), ElementDecodeError> {
        if key.is_plain() {
            return Ok(());
        }
        if !is_ordered(key, key) {
            return Err(ElementDecodeError::Refused(ReadError::Refused {
                path: "key".to_owned(),
                reason:
                    "the key cannot be compared with itself on this node, although it could on \
                     the writer"
                        .to_owned(),
            }));
        }
        let first = &mut self.first[usize::from(key_type)];
        let other = self.contents.lowest(key_type).or(first.as_ref());
        match other {
            Some(other) if !is_comparable(key, other) => Err(ElementDecodeError::Unordered),
            Some(_) => Ok(()),
            None => {
                *first = Some(key.clone());
                Ok(())
            }
        }
    }
}

/// Returns whether `key` compares equal to `same` without panicking.
pub(super) fn is_ordered(key: &AnyKey, same: &AnyKey) -> bool {
    catch_unwind(AssertUnwindSafe(|| key.cmp(same).is_eq())).unwrap_or(false)
}

fn is_comparable(key: &AnyKey, other: &AnyKey) -> bool {
    catch_unwind(AssertUnwindSafe(|| {
        let _ = key.cmp(other);
    }))
    .is_ok()
}
