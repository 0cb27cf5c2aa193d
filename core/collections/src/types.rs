//! The local element types.

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::schema::{Difference, ReadError, Schema, TypeInfo};
use smalti_base::{schema, wire};

use super::collection::Value;
use super::command::SchemaRegistration;
use super::fingerprint::Fingerprint;
use super::schemas::Schemas;

/// The element types of a collection in this build of the application.
#[derive(Clone)]
pub struct ElementTypes {
    /// The labels and schemas of the key and priority types.
    keys: Vec<(&'static str, &'static Schema)>,
    values: TypeInfo,
    transcode: fn(&[u8], &Schema) -> Result<BytesMut, ReadError>,
    pub(super) fingerprints: Fingerprints,
}

/// The fingerprints with which a command identifies its writer's types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprints {
    /// The combined fingerprint of all key and priority types.
    pub(super) keys: Fingerprint,
    pub(super) values: Fingerprint,
}

/// An incompatibility between this node's element types and those of the collection.
///
/// The node stops participating in the collection. The other nodes continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaConflict {
    /// The keys, priorities or set items have a different type. These types must be identical on
    /// all nodes, because they determine the order of the elements.
    #[error(
        "the collection has different key types than this node, {0}; use the original key types \
         or a different id"
    )]
    Keys(Difference),
    /// The collection contains a value or a key that the local type cannot decode. Values that have
    /// been replaced or removed do not count.
    #[error(
        "this node cannot decode the contents of the collection, {0}; use a compatible type or a \
         different id"
    )]
    IncompatibleSchema(ReadError),
}

impl ElementTypes {
    /// Creates the element types for values of type `V` and the given key types.
    pub fn new<V: Value>(keys: Vec<(&'static str, &'static Schema)>) -> Self {
        let values = TypeInfo::of::<V>();
        let fingerprints = Fingerprints {
            keys: Fingerprint::of_all(keys.iter().map(|(_, schema)| *schema)),
            values: Fingerprint::of(values.schema),
        };
        Self {
            keys,
            values,
            transcode: transcode::<V>,
            fingerprints,
        }
    }

    /// Returns the value type.
    pub const fn values(&self) -> TypeInfo {
        self.values
    }

    /// Returns the encoded schemas of keys and priorities.
    pub(super) fn key_schemas(&self) -> impl DoubleEndedIterator<Item = Bytes> {
        self.keys.iter().map(|(_, schema)| encode_schema(schema))
    }

    /// Describes how the key schemas `theirs` differ from the local key types.
    pub(super) fn key_conflict(&self, theirs: &[Option<Schema>]) -> SchemaConflict {
        let mut pairs = self.keys.iter().zip(theirs);
        let difference = pairs.find_map(|((fallback_name, ours), theirs)| match theirs {
            Some(theirs) if theirs.digest() == ours.digest() => None,
            Some(theirs) => Some(schema::difference(theirs, ours, fallback_name)),
            None => Some(missing_schema_difference(fallback_name, ours)),
        });
        SchemaConflict::Keys(difference.unwrap_or_else(|| Difference {
            path: "key".to_owned(),
            remote: format!("{} types", theirs.len()),
            local: format!("{}", self.keys.len()),
        }))
    }

    /// Returns the registration of the local types with a collection that has `schemas`. `values`
    /// overrides the encoded schema of the value type.
    pub(super) fn registration(
        &self,
        schemas: &Schemas,
        values: Option<&Bytes>,
    ) -> SchemaRegistration {
        SchemaRegistration {
            keys: self.key_schemas().collect(),
            values: values
                .cloned()
                .unwrap_or_else(|| encode_schema(self.values.schema)),
            known: schemas.values().map(|it| it.fingerprint).collect(),
        }
    }

    /// Re-encodes the value `written`, which has the schema `writer_schema`, as the local type.
    ///
    /// # Errors
    /// Fails if the local type cannot decode the value.
    pub(super) fn transcode(
        &self,
        written: &[u8],
        writer_schema: &Schema,
    ) -> Result<BytesMut, ReadError> {
        (self.transcode)(written, writer_schema)
    }
}

fn transcode<V: Serialize + DeserializeOwned>(
    written: &[u8],
    writer_schema: &Schema,
) -> Result<BytesMut, ReadError> {
    let value: V = schema::decode_as(written, writer_schema)?;
    let mut transcoded = BytesMut::new();
    match wire::encode_into(&value, &mut transcoded) {
        Ok(()) => Ok(transcoded),
        Err(error) => Err(ReadError::Refused {
            path: writer_schema.name().unwrap_or("value").to_owned(),
            reason: error.to_string(),
        }),
    }
}

/// Encodes a schema for commands and snapshots. The result is empty if the schema is too large.
fn encode_schema(schema: &Schema) -> Bytes {
    schema.to_bytes().unwrap_or_default().into()
}

fn missing_schema_difference(fallback_name: &str, ours: &Schema) -> Difference {
    Difference {
        path: ours.name().unwrap_or(fallback_name).to_owned(),
        remote: "a type that cannot be described".to_owned(),
        local: "a different type".to_owned(),
    }
}
