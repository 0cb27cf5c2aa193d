//! Checks that all nodes decode and order keys and priorities alike.
//!
//! A collection retains the first key and the first priority that any command has contained, even
//! after they are removed. These *reference keys* are replicated state, and have two purposes.
//!
//! A node with the wrong key type fails to decode them while it catches up, even if the collection
//! is empty. It therefore stops before it can write a key that would stop the other members.
//!
//! The application's `Ord` may also panic, for example for two variants of an enum. Before anything
//! is changed, each key is therefore compared with itself and with the reference key, with the same
//! result on all members. Applying an operation then compares its key with further stored keys.
//! The choice of keys depends on the shape of the tree, which differs between members. If such a
//! comparison panics, the members cannot agree on an outcome, so the member stops as it does after
//! any other panic.

use std::cmp::Ordering;
use std::panic::{AssertUnwindSafe, catch_unwind};

use smalti_base::{mutant, value};

use super::codec::{Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder};
use super::element::{AnyKey, KeyType};

/// The reference keys, indexed by key type.
pub(crate) type ReferenceKeys = [Option<AnyKey>; 2];

/// Returns `None` if the comparison panics.
pub(crate) fn compare(key: &AnyKey, other: &AnyKey) -> Option<Ordering> {
    catch_unwind(AssertUnwindSafe(|| key.cmp(other))).ok()
}

impl Encode for AnyKey {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        if let Some(batch) = &mut to.batch {
            batch.has_keys = true;
            // Every version can decode the key of a cell.
            batch.requires_version |= *self != Self::UNIT;
            if let Self::Shared(key) = self {
                if compare(self, self) != Some(Ordering::Equal) {
                    return Err(ElementEncodeError::Unordered);
                }
                return to.element(|bytes| key.append_key(bytes));
            }
        }
        to.element(|bytes| self.element().append(bytes))
    }
}

impl Decode for AnyKey {
    type Types = KeyType;

    fn decode(from: &mut Decoder<'_>, key_type: KeyType) -> Result<Self, ElementDecodeError> {
        let Some(bytes) = from.next_element()? else {
            return Ok(Self::UNIT);
        };
        let key = (key_type.decode)(bytes).map_err(|error| {
            if value::is_well_formed(bytes) {
                ElementDecodeError::IncompatibleKey(error)
            } else {
                ElementDecodeError::Malformed("a key is not a valid encoding")
            }
        })?;
        let incompatible =
            |reason: &str| ElementDecodeError::IncompatibleKey((key_type.error)(&reason));
        // Safety: a type that ignores a part of a key could merge two keys that other members
        // distinguish. It would also write other bytes to snapshots and replies.
        if !key.element().is_encoded_as(bytes) && !mutant!(from.bugs, KeyEncodingUnchecked) {
            return Err(incompatible(
                "the key has a different encoding on this node",
            ));
        }
        let reference = &mut from.reference_keys[usize::from(key_type.index)];
        let reference = reference.get_or_insert_with(|| key.clone());
        if !key.is_plain() {
            if compare(&key, &key) != Some(Ordering::Equal) {
                return Err(incompatible(
                    "the key cannot be compared with itself on this node",
                ));
            }
            compare(&key, reference).ok_or(ElementDecodeError::Unordered)?;
        }
        Ok(key)
    }
}
