//! Builds commands from a writer's operations, and resolves their conditions.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::value::EncodeError;

use super::codec::{ElementEncodeError, Encode, Encoder};
use super::command::{Command, Condition, OnMismatch, Outcome, Response};
use super::element::{AnyKey, Element, ErasedElement, Plain};
use super::snapshot::FrozenContents;
use super::unknown_fields::{OnUnknownFields, UnknownFields};
use super::value::{UndecodableValue, is_match};

/// The encoded operations of a `Batch`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Operations {
    encoded: BytesMut,
    count: u32,
    /// The error of the first operation that could not be encoded.
    error: Option<ElementEncodeError>,
    summary: BatchSummary,
}

/// The properties of a batch, which are collected while it is encoded.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct BatchSummary {
    pub(crate) has_keys: bool,
    /// Whether the batch has an element that an older version may be unable to decode.
    pub(crate) requires_version: bool,
    pub(crate) has_pops: bool,
    /// See [`Operations::needed_release`].
    pub(crate) release: Option<u16>,
    /// Whether only the result says if an operation has had an effect.
    pub(crate) has_conditions: bool,
    /// The number of [items](crate::COMMAND_ITEMS_MAX).
    pub(crate) items: usize,
    /// The number of operations that add no data.
    pub(crate) removals: u32,
    pub(crate) expectations: Vec<Expectation>,
}

/// The reason why a writer cannot evaluate a condition. The command has had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConditionError {
    /// The writer's type cannot decode the stored value.
    Undecodable(UndecodableValue),
    /// The stored value matches, but the writer's type decodes only a part of it.
    UnknownFields(UnknownFields),
}

/// The writer's side of a [`Condition`].
#[derive(Clone, Debug)]
pub(crate) struct Expectation {
    key: Option<AnyKey>,
    value: ErasedElement<dyn Element>,
    /// The encoding of `value`.
    bytes: Bytes,
    /// The bytes of a stored value that matches `value`.
    stored: Option<Bytes>,
    /// The digest of a stored value that does not match `value`.
    different: Option<Digest>,
    /// Whether members have reported a mismatch. Their report overrides the local replica, which
    /// lacks the effects of earlier operations in the batch.
    is_reported: bool,
}

impl Expectation {
    pub(crate) fn new(
        key: Option<&AnyKey>,
        value: &ErasedElement<dyn Element>,
    ) -> Result<Self, EncodeError> {
        let mut bytes = BytesMut::new();
        value.element().append_readable(&mut bytes)?;
        Ok(Self {
            key: key.cloned(),
            value: value.clone(),
            bytes: bytes.freeze(),
            stored: None,
            different: None,
            is_reported: false,
        })
    }

    /// Expects these bytes. As for a plain value, the members then report no mismatch.
    pub(crate) const fn exactly(bytes: Bytes) -> Self {
        Self {
            key: None,
            value: ErasedElement::Plain(Plain::Unit(())),
            bytes,
            stored: None,
            different: None,
            is_reported: false,
        }
    }

    fn condition(&self) -> Condition {
        Condition {
            bytes: self.stored.as_ref().unwrap_or(&self.bytes).clone(),
            on_mismatch: match self.different {
                Some(digest) => OnMismatch::ReportReordered(digest),
                None if self.value.is_plain() => OnMismatch::Fail,
                None => OnMismatch::Report,
            },
        }
    }

    fn matches(&self, stored: &dyn Element) -> bool {
        is_match(stored, self.value.element(), &self.bytes)
    }
}

impl PartialEq for Expectation {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Operations {
    /// Adds an operation and returns its index.
    pub fn push(&mut self, operation: &dyn Encode) -> u32 {
        self.encoded.reserve(smalti_base::wire::INITIAL_CAPACITY);
        let mut encoder = Encoder {
            bytes: std::mem::take(&mut self.encoded),
            batch: Some(std::mem::take(&mut self.summary)),
        };
        let counted = encoder.count_items(1);
        if let Err(error) = counted.and_then(|()| operation.encode(&mut encoder)) {
            self.error.get_or_insert(error);
        }
        self.encoded = encoder.bytes;
        self.summary = encoder.batch.unwrap_or_default();
        let position = self.count;
        self.count = self.count.saturating_add(1);
        position
    }

    /// Returns the number of operations.
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the size of the encoded operations without their expected values, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    /// Returns the error of the first operation that could not be encoded. Such a batch must not be
    /// submitted.
    pub const fn error(&self) -> Option<&ElementEncodeError> {
        self.error.as_ref()
    }

    /// Returns whether an operation removes a value in order to return it.
    pub const fn has_pops(&self) -> bool {
        self.summary.has_pops
    }

    /// Returns the release of the group's rules that an operation needs, if not all releases have
    /// that operation.
    pub const fn needed_release(&self) -> Option<u16> {
        self.summary.release
    }

    /// Returns whether there is one operation, which cannot fail.
    pub const fn is_unconditional(&self) -> bool {
        self.count == 1 && !self.summary.has_conditions
    }

    /// Builds the command of a writer that has the given application version and
    /// [unverified keys](super::CollectionMachine::unverified_keys).
    #[must_use]
    pub fn command(&self, version: u32, unverified_keys: Option<Digest>) -> Command<'_> {
        let summary = &self.summary;
        Command {
            version: if summary.requires_version { version } else { 0 },
            unverified_keys: unverified_keys.filter(|_| summary.has_keys),
            conditions: summary
                .expectations
                .iter()
                .map(Expectation::condition)
                .collect(),
            adds_no_data: summary.removals == self.count,
            count: self.count,
            operations: &self.encoded,
        }
    }

    /// Adopts the bytes of each value in the local replica that matches an expected value. This
    /// saves a round trip. `replica` is called only if there is such a condition.
    pub fn resolve_locally(
        &mut self,
        on_unknown: OnUnknownFields,
        replica: impl FnOnce() -> FrozenContents,
    ) {
        let replica = std::cell::LazyCell::new(replica);
        for expected in &mut self.summary.expectations {
            if expected.is_reported || expected.value.is_plain() {
                continue;
            }
            // If the key's `Ord` panics, the members will reject the command.
            let lookup = AssertUnwindSafe(|| replica.contents.value(expected.key.as_ref()));
            if let Ok(Some(stored)) = catch_unwind(lookup) {
                let equivalent = stored.decoded().ok().filter(|decoded| {
                    !stored.is_written_as(&expected.bytes) && expected.matches(*decoded)
                });
                // The replica may be stale, so only a value that the members report fails a write.
                expected.stored = equivalent.and_then(|decoded| {
                    Some(stored.to_bytes()).filter(|bytes| on_unknown.accepts(bytes, decoded))
                });
            }
        }
    }

    /// Compares the reported values with the expected ones, and returns the resulting outcome.
    ///
    /// # Errors
    /// Fails if the local type cannot decode a reported value, or if `on_unknown` rejects one that
    /// matches. The command has had no effect.
    pub fn resolve(
        &mut self,
        on_unknown: OnUnknownFields,
        response: Response,
    ) -> Result<Outcome, ConditionError> {
        let mut outcome = response.outcome;
        let mut has_matched = false;
        for (index, bytes) in response.mismatches {
            let Some(expected) = self.summary.expectations.get_mut(index) else {
                return Ok(Outcome::Malformed);
            };
            let stored = expected.value.element().decode_other(&bytes);
            let stored = stored.map_err(|cause| {
                ConditionError::Undecodable(UndecodableValue::new(expected.key.as_ref(), cause))
            })?;
            expected.is_reported = true;
            if expected.matches(&*stored) {
                // A mismatch would make the caller retry forever with the same expected value.
                if !on_unknown.accepts(&bytes, &*stored) {
                    let value = UnknownFields::new(expected.key.as_ref());
                    return Err(ConditionError::UnknownFields(value));
                }
                expected.stored = Some(bytes);
                has_matched = true;
                outcome = Outcome::Resubmit;
            } else if !has_matched {
                // After a match, the next attempt may find another value at this condition.
                expected.different = Some(Condition::digest(&bytes));
            }
        }
        Ok(outcome)
    }

    /// Discards the results of earlier attempts, which are stale if the application retries later.
    pub fn reset(&mut self) {
        for expected in &mut self.summary.expectations {
            expected.stored = None;
            expected.different = None;
            expected.is_reported = false;
        }
    }
}
