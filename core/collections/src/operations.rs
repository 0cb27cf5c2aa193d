//! Builds commands from a writer's operations.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::schema::Schema;

use super::codec::{ElementEncodeError, Encode, EncodePurpose, Encoder};
use super::command::{Command, CommandMetadata, ComparisonResult, PendingComparison};
use super::schemas::{Schemas, ValueSchema};
use super::types::ElementTypes;

/// The encoded operations of a `Batch`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    encoded: BytesMut,
    count: u32,
    /// The error of the first operation that could not be encoded.
    error: Option<ElementEncodeError>,
    /// The byte ranges of the values.
    values: Vec<Range<usize>>,
    /// The byte ranges of the expected values of conditional operations.
    expected: Vec<Range<usize>>,
    /// The schema of the values, or `None` for the local schema.
    written: Option<Arc<ValueSchema>>,
}

impl Operations {
    /// Creates an empty list whose values are encoded with the given schema.
    pub fn with_values(written: Option<Arc<ValueSchema>>) -> Self {
        Self {
            written,
            ..Self::default()
        }
    }

    /// Adds an operation and returns its index.
    pub fn push(&mut self, operation: &dyn Encode) -> u32 {
        let (len, values, expected) = (self.encoded.len(), self.values.len(), self.expected.len());
        let mut encoder = Encoder {
            bytes: std::mem::take(&mut self.encoded),
            purpose: EncodePurpose::Operation {
                written: self.written.take(),
                values: std::mem::take(&mut self.values),
                expected: std::mem::take(&mut self.expected),
            },
        };
        let encoded = operation.encode(&mut encoder);
        self.encoded = encoder.bytes;
        if let EncodePurpose::Operation {
            written,
            values,
            expected,
        } = encoder.purpose
        {
            (self.written, self.values, self.expected) = (written, values, expected);
        }
        if let Err(error) = encoded {
            self.encoded.truncate(len);
            self.values.truncate(values);
            self.expected.truncate(expected);
            self.error.get_or_insert(error);
        }
        let position = self.count;
        self.count = self.count.saturating_add(1);
        position
    }

    /// Returns the number of operations.
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the size of the encoded operations, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    /// Returns the error of the first operation that could not be encoded, if any.
    pub const fn error(&self) -> Option<&ElementEncodeError> {
        self.error.as_ref()
    }

    /// Converts the successfully encoded operations into a request.
    pub fn into_request(self) -> WriteRequest {
        WriteRequest {
            operations: self.encoded.freeze(),
            count: self.count,
            values: self.values,
            expected: self.expected,
            written: self.written,
            comparisons: Vec::new(),
        }
    }
}

/// A batch of operations that is in flight until it is applied or rejected.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    operations: Bytes,
    count: u32,
    values: Vec<Range<usize>>,
    expected: Vec<Range<usize>>,
    written: Option<Arc<ValueSchema>>,
    comparisons: Vec<ComparisonResult>,
}

impl WriteRequest {
    /// Builds the command from the local `types` and this node's view of the collection's
    /// `schemas`.
    #[must_use]
    pub fn command(&self, types: &ElementTypes, schemas: &Schemas) -> Command {
        let written = self.written.as_ref();
        let values = written.map_or(types.fingerprints.values, |it| it.fingerprint);
        let is_known = schemas.has_key_types() && schemas.by_fingerprint(values).is_some();
        let registration =
            (!is_known).then(|| types.registration(schemas, written.map(|it| &it.bytes)));
        let reader = written.map(|_| types.fingerprints.values);
        let needs_no_metadata =
            registration.is_none() && reader.is_none() && self.comparisons.is_empty();
        Command {
            keys: types.fingerprints.keys,
            values,
            count: self.count,
            operations: self.operations.clone(),
            metadata: (!needs_no_metadata).then(|| {
                Box::new(CommandMetadata {
                    registration,
                    reader,
                    comparisons: self.comparisons.clone(),
                })
            }),
        }
    }

    /// Returns the schema and the encoded values, or `None` if the schema is unavailable.
    pub fn values<'a>(
        &'a self,
        types: &'a ElementTypes,
    ) -> Option<(&'a Schema, impl Iterator<Item = &'a [u8]> + Clone)> {
        let schema = match &self.written {
            Some(written) => written.schema.as_ref()?,
            None => types.values().schema,
        };
        let values = self.values.iter();
        Some((schema, values.map(|at| &self.operations[at.clone()])))
    }

    /// Compares stored values with the expected values, and records the results for the next
    /// command.
    ///
    /// Each stored value is re-encoded as the local type before the comparison.
    pub fn resolve_comparisons(
        &mut self,
        types: &ElementTypes,
        schemas: &Schemas,
        pending: &[PendingComparison],
    ) {
        let comparisons = pending.iter().map(|it| {
            let expected = self.expected.get(it.expected as usize);
            let expected = expected.map(|position| &self.operations[position.clone()]);
            let written = schemas.by_fingerprint_or_evicted(it.schema);
            let schema = written.and_then(|written| written.schema.as_ref());
            let read = schema.and_then(|schema| types.transcode(&it.found, schema).ok());
            ComparisonResult {
                expected: it.expected,
                found: PendingComparison::digest(it.schema, &it.found),
                is_expected: read.is_some() && read.as_deref() == expected,
            }
        });
        self.comparisons.extend(comparisons);
    }

    /// Converts the request back into operations, so that they can be resubmitted.
    pub fn into_operations(self) -> Operations {
        Operations {
            encoded: self.operations.into(),
            count: self.count,
            error: None,
            values: self.values,
            expected: self.expected,
            written: self.written,
        }
    }
}
