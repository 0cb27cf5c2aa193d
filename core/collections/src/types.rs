//! The element types of this build.

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::schema::{Difference, ReadError, Schema, TypeInfo};
use smalti_base::{schema, wire};

use super::collection::Value;
use super::command::Introduction;
use super::fingerprint::Fingerprint;
use super::schemas::Schemas;

/// The element types of a collection, as this build has them.
#[derive(Clone)]
pub struct Types {
    /// Those of keys and priorities, and what they are called.
    keys: Vec<(&'static str, &'static Schema)>,
    values: TypeInfo,
    rewrite: fn(&[u8], &Schema) -> Result<BytesMut, ReadError>,
    pub(super) fingerprints: Fingerprints,
}

/// What a command says of the types of who has written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprints {
    /// All keys and priorities together.
    pub(super) keys: Fingerprint,
    pub(super) values: Fingerprint,
}

/// This build's element types cannot be those of the collection. The node takes no part in it any more, and the others go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaConflict {
    /// The keys, priorities or items of a set are of another type. These must be the same on all nodes, since their order decides where they lie.
    #[error(
        "the collection has other keys than this node, {0}: use the type that it was created with, or another id"
    )]
    Keys(Difference),
    /// The collection contains a value or a key that the local type cannot decode. Values that have
    /// been replaced or removed do not count.
    #[error(
        "this node cannot read what the collection holds, {0}: run a program whose type can, or use another id"
    )]
    IncompatibleSchema(ReadError),
}

impl Types {
    /// Values of type `V`, beside keys of these types.
    pub fn new<V: Value>(keys: Vec<(&'static str, &'static Schema)>) -> Self {
        let values = TypeInfo::of::<V>();
        let fingerprints = Fingerprints {
            keys: Fingerprint::of_all(keys.iter().map(|(_, schema)| *schema)),
            values: Fingerprint::of(values.schema),
        };
        Self {
            keys,
            values,
            rewrite: rewrite::<V>,
            fingerprints,
        }
    }

    /// That of values.
    pub const fn values(&self) -> TypeInfo {
        self.values
    }

    /// Returns the encoded schemas of keys and priorities.
    pub(super) fn key_schemas(&self) -> impl DoubleEndedIterator<Item = Bytes> {
        self.keys.iter().map(|(_, schema)| described(schema))
    }

    /// Why keys of these schemas are no keys of this build's.
    pub(super) fn keys_differ(&self, theirs: &[Option<Schema>]) -> SchemaConflict {
        let mut pairs = self.keys.iter().zip(theirs);
        let difference = pairs.find_map(|((what, ours), theirs)| match theirs {
            Some(theirs) if theirs.digest() == ours.digest() => None,
            Some(theirs) => Some(schema::difference(theirs, ours, what)),
            None => Some(undescribed(what, ours)),
        });
        SchemaConflict::Keys(difference.unwrap_or_else(|| Difference {
            path: "key".to_owned(),
            remote: format!("{} types", theirs.len()),
            local: format!("{}", self.keys.len()),
        }))
    }

    /// Returns the introduction of the local types to a collection that has `schemas`. `values`
    /// overrides the description of the value type.
    pub(super) fn introduction(&self, schemas: &Schemas, values: Option<&Bytes>) -> Introduction {
        Introduction {
            keys: self.key_schemas().collect(),
            values: values
                .cloned()
                .unwrap_or_else(|| described(self.values.schema)),
            known: schemas.values().map(|it| it.fingerprint).collect(),
        }
    }

    /// The value that `written` is by another schema, as this build's type writes it.
    ///
    /// # Errors
    /// Where this build's type cannot read it.
    pub(super) fn rewrite(&self, written: &[u8], by: &Schema) -> Result<BytesMut, ReadError> {
        (self.rewrite)(written, by)
    }
}

fn rewrite<V: Serialize + DeserializeOwned>(
    written: &[u8],
    by: &Schema,
) -> Result<BytesMut, ReadError> {
    let value: V = schema::decode_as(written, by)?;
    let mut rewritten = BytesMut::new();
    match wire::encode_into(&value, &mut rewritten) {
        Ok(()) => Ok(rewritten),
        Err(error) => Err(ReadError::Refused {
            path: by.name().unwrap_or("value").to_owned(),
            reason: error.to_string(),
        }),
    }
}

/// A schema as commands and snapshots have it; nothing where it is too long.
fn described(schema: &Schema) -> Bytes {
    schema.to_bytes().unwrap_or_default().into()
}

fn undescribed(what: &str, ours: &Schema) -> Difference {
    Difference {
        path: ours.name().unwrap_or(what).to_owned(),
        remote: "a type that cannot be described".to_owned(),
        local: "another one".to_owned(),
    }
}
