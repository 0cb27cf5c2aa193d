//! The schemas of a collection's elements. They are replicated state, identical on all members.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::schema::Schema;
use smalti_base::wire::DecodeError;
use smalti_consensus::RestoreError;

use super::command::{Outcome, SchemaRegistration};
use super::fingerprint::Fingerprint;
use super::snapshot::malformed;
use super::types::ElementTypes;

/// The maximum number of value schemas, which is the range of the one-byte schema number.
const VALUES_MAX: usize = 256;

/// The number of value schemas at which unused schemas are evicted.
///
/// A node that still uses an evicted schema must register it again. Below this limit, unused
/// schemas are retained, so that a few application versions can take turns writing without repeated
/// registrations.
const EVICTION_THRESHOLD: usize = 8;

/// The maximum total size of the value schemas, in bytes.
const VALUES_BYTES_MAX: usize = 4 << 20;

/// The schemas of a collection.
#[derive(Clone, Debug, Default)]
pub struct Schemas {
    /// The schemas of keys and priorities, once a command has fixed them.
    keys: Option<KeySchemas>,
    /// The value schemas, in order of registration.
    values: Vec<Arc<ValueSchema>>,
    /// The most recently evicted schemas. They are retained because a reply that is still in flight
    /// may contain a removed value that uses one of them.
    evicted: Vec<Arc<ValueSchema>>,
}

/// The schemas of keys and priorities.
#[derive(Clone, Debug)]
pub(super) struct KeySchemas {
    pub(super) fingerprint: Fingerprint,
    bytes: Vec<Bytes>,
    pub(super) schemas: Vec<Option<Schema>>,
}

/// A registered value schema.
#[derive(Debug)]
pub struct ValueSchema {
    pub(super) fingerprint: Fingerprint,
    /// The number that identifies the schema in snapshots.
    pub(super) number: u8,
    /// The schema as its first writer encoded it, or empty if the schema was too large.
    pub(super) bytes: Bytes,
    pub(super) schema: Option<Schema>,
    /// Whether this is the schema of the local value type.
    pub(super) is_ours: bool,
}

/// Equality depends only on the fingerprint, not on the registering node or the encoded bytes.
impl PartialEq for ValueSchema {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Eq for ValueSchema {}

/// The snapshot representation of the schemas.
#[derive(Serialize, Deserialize)]
pub(super) struct EncodedSchemas {
    keys: Option<(Fingerprint, Vec<Bytes>)>,
    values: Vec<(u8, Fingerprint, Bytes)>,
}

impl KeySchemas {
    fn new(fingerprint: Fingerprint, bytes: Vec<Bytes>) -> Result<Self, DecodeError> {
        let schemas: Vec<_> = bytes.iter().map(read).collect::<Result<_, _>>()?;
        let are_known: Option<Vec<&Schema>> = schemas.iter().map(Option::as_ref).collect();
        match are_known {
            Some(all) if Fingerprint::of_all(all.iter().copied()) != fingerprint => {
                Err(fingerprint_mismatch())
            }
            _ => Ok(Self {
                fingerprint,
                bytes,
                schemas,
            }),
        }
    }
}

impl ValueSchema {
    fn new(
        fingerprint: Fingerprint,
        number: u8,
        bytes: Bytes,
        ours: &ElementTypes,
    ) -> Result<Self, DecodeError> {
        let schema = read(&bytes)?;
        if schema
            .as_ref()
            .is_some_and(|it| Fingerprint::of(it) != fingerprint)
        {
            return Err(fingerprint_mismatch());
        }
        Ok(Self {
            fingerprint,
            number,
            bytes,
            schema,
            is_ours: fingerprint == ours.fingerprints.values,
        })
    }
}

/// Decodes a schema. Returns `None` if the schema was too large to be encoded.
fn read(bytes: &Bytes) -> Result<Option<Schema>, DecodeError> {
    match bytes.is_empty() {
        true => Ok(None),
        false => Schema::from_bytes(bytes).map(Some),
    }
}

/// Returns the error for a schema that does not match its fingerprint.
const fn fingerprint_mismatch() -> DecodeError {
    DecodeError::Malformed(postcard::Error::SerdeDeCustom)
}

impl Schemas {
    /// Returns the schemas of keys and priorities, once a command has fixed them.
    pub(super) const fn keys(&self) -> Option<&KeySchemas> {
        self.keys.as_ref()
    }

    /// Returns the value schemas.
    pub fn values(&self) -> impl Iterator<Item = &Arc<ValueSchema>> {
        self.values.iter()
    }

    /// Returns the available value schemas other than that of the local type.
    pub fn foreign(&self) -> impl Iterator<Item = &Schema> + Clone {
        let others = self.values.iter().filter(|it| !it.is_ours);
        others.filter_map(|it| it.schema.as_ref())
    }

    /// Returns whether a command has fixed the key types.
    #[must_use]
    pub const fn has_key_types(&self) -> bool {
        self.keys.is_some()
    }

    /// Returns the value schema with this fingerprint.
    pub(super) fn by_fingerprint(&self, fingerprint: Fingerprint) -> Option<&Arc<ValueSchema>> {
        let mut latest_first = self.values.iter().rev();
        latest_first.find(|it| it.fingerprint == fingerprint)
    }

    /// Like [`by_fingerprint`](Self::by_fingerprint), but also searches the most recently evicted
    /// schemas.
    pub(super) fn by_fingerprint_or_evicted(
        &self,
        fingerprint: Fingerprint,
    ) -> Option<&Arc<ValueSchema>> {
        let evicted = || self.evicted.iter().find(|it| it.fingerprint == fingerprint);
        self.by_fingerprint(fingerprint).or_else(evicted)
    }

    pub(super) fn by_number(&self, number: u8) -> Option<&Arc<ValueSchema>> {
        self.values.iter().find(|it| it.number == number)
    }

    /// Returns the number of the local value schema, if it is registered.
    pub(super) fn ours(&self) -> Option<u8> {
        self.values.iter().find(|it| it.is_ours).map(|it| it.number)
    }

    /// Returns a copy that includes the schemas that a command registers.
    ///
    /// All members reach the same result regardless of their local types. `used_numbers` returns
    /// the numbers of the schemas that stored values use.
    ///
    /// # Errors
    /// Returns the outcome of the command if the schemas cannot be registered.
    pub(super) fn with_registration(
        &self,
        registration: &SchemaRegistration,
        (keys, values): (Fingerprint, Fingerprint),
        ours: &ElementTypes,
        used_numbers: impl FnOnce() -> BTreeSet<u8>,
    ) -> Result<Self, Outcome> {
        let mut schemas = self.clone();
        let settled = match &self.keys {
            Some(settled) => settled.fingerprint,
            None => {
                let described = KeySchemas::new(keys, registration.keys.clone());
                schemas.keys = Some(described.map_err(|_| Outcome::Malformed)?);
                keys
            }
        };
        if settled != keys {
            return Err(Outcome::KeyTypeMismatch);
        }
        if self.by_fingerprint(values).is_some() {
            return Ok(schemas);
        }
        // A writer may register a schema only if it has seen all registered schemas. This forces it
        // to catch up first. An application with the wrong value type then finds values that it
        // cannot decode, and stops before it has written anything.
        let known = &registration.known[..registration.known.len().min(VALUES_MAX)];
        if !self.values.iter().all(|it| known.contains(&it.fingerprint)) {
            return Err(Outcome::UnknownSchema);
        }
        if schemas.values.len() >= EVICTION_THRESHOLD {
            schemas.evict_unused(&used_numbers());
        }
        let bytes: usize = schemas.values.iter().map(|it| it.bytes.len()).sum();
        let number = (0..=u8::MAX).find(|number| schemas.by_number(*number).is_none());
        let Some(number) = number.filter(|_| bytes + registration.values.len() <= VALUES_BYTES_MAX)
        else {
            return Err(Outcome::TooManySchemas);
        };
        let written = ValueSchema::new(values, number, registration.values.clone(), ours);
        let written = written.map_err(|_| Outcome::Malformed)?;
        schemas.values.push(Arc::new(written));
        Ok(schemas)
    }

    /// Evicts unused schemas, oldest first, until fewer than `EVICTION_THRESHOLD` remain or all are
    /// in use.
    fn evict_unused(&mut self, used_numbers: &BTreeSet<u8>) {
        self.evicted.clear();
        let mut excess = self.values.len() + 1 - EVICTION_THRESHOLD;
        for written in std::mem::take(&mut self.values) {
            if excess > 0 && !used_numbers.contains(&written.number) {
                excess -= 1;
                self.evicted.push(written);
            } else {
                self.values.push(written);
            }
        }
    }

    /// Returns the snapshot representation.
    pub(super) fn encoded(&self) -> EncodedSchemas {
        let keys = self.keys.as_ref();
        let values = self.values.iter();
        EncodedSchemas {
            keys: keys.map(|keys| (keys.fingerprint, keys.bytes.clone())),
            values: values
                .map(|it| (it.number, it.fingerprint, it.bytes.clone()))
                .collect(),
        }
    }

    /// Restores the schemas from a snapshot.
    ///
    /// # Errors
    /// Fails if a schema is malformed or duplicated.
    pub(super) fn decoded(
        encoded: EncodedSchemas,
        ours: &ElementTypes,
    ) -> Result<Self, RestoreError> {
        let keys = encoded
            .keys
            .map(|(name, bytes)| KeySchemas::new(name, bytes));
        let mut schemas = Self {
            keys: keys.transpose().map_err(|error| malformed(&error))?,
            ..Self::default()
        };
        for (number, fingerprint, bytes) in encoded.values {
            if schemas.by_number(number).is_some() || schemas.by_fingerprint(fingerprint).is_some()
            {
                return Err(malformed("the snapshot contains a duplicate schema"));
            }
            let written = ValueSchema::new(fingerprint, number, bytes, ours);
            let written = written.map_err(|error| malformed(&error))?;
            schemas.values.push(Arc::new(written));
        }
        Ok(schemas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the encoded schema of `[u8; len]`.
    fn described(len: u8) -> Bytes {
        let bytes = smalti_base::wire::encode(&(6_u8, u32::from(len), 1_u8, 6_u8, 0_u8)).unwrap();
        let schema = Schema::from_bytes(&bytes).unwrap();
        if len == 3 {
            assert_eq!(&schema, Schema::of::<[u8; 3]>());
        }
        bytes.into()
    }

    fn fingerprint_of(len: u8) -> Fingerprint {
        Fingerprint::of(&Schema::from_bytes(&described(len)).unwrap())
    }

    /// Registers `[u8; len]` while stored values use the schemas with the numbers in `used`.
    fn register(
        schemas: &Schemas,
        len: u8,
        used: impl IntoIterator<Item = u8>,
    ) -> Result<Schemas, Outcome> {
        let types = ElementTypes::new::<u8>(Vec::new());
        let registration = SchemaRegistration {
            keys: Vec::new(),
            values: described(len),
            known: schemas.values().map(|it| it.fingerprint).collect(),
        };
        let names = (types.fingerprints.keys, fingerprint_of(len));
        schemas.with_registration(&registration, names, &types, || used.into_iter().collect())
    }

    fn all(schemas: &Schemas) -> Vec<(u8, Fingerprint)> {
        let values = schemas.values();
        values.map(|it| (it.number, it.fingerprint)).collect()
    }

    #[test]
    fn unused_schemas_are_evicted_at_the_limit() {
        let mut schemas = Schemas::default();
        for len in 0..8 {
            schemas = register(&schemas, len, []).unwrap();
        }
        assert_eq!(
            schemas.values().count(),
            8,
            "unused schemas are retained up to the limit"
        );
        let next = register(&schemas, 8, [0, 2]).unwrap();
        let expected = [0, 2, 3, 4, 5, 6, 7].map(|number| (number, fingerprint_of(number)));
        let expected = [&expected[..], &[(1, fingerprint_of(8))]].concat();
        assert_eq!(
            all(&next),
            expected,
            "the oldest unused schema is evicted and its number is reused"
        );
        assert!(
            next.by_fingerprint(fingerprint_of(1)).is_none()
                && next.by_fingerprint_or_evicted(fingerprint_of(1)).is_some()
        );
        // Writers of the evicted schema register it again.
        let again = register(&next, 1, 0..=7).unwrap();
        assert_eq!(all(&again).last(), Some(&(8, fingerprint_of(1))));
    }

    #[test]
    fn schema_count_is_limited_to_256() {
        let mut schemas = Schemas::default();
        for len in 0..=u8::MAX {
            schemas = register(&schemas, len, 0..=u8::MAX).unwrap();
        }
        let types = ElementTypes::new::<u8>(Vec::new());
        let one_more = types.registration(&Schemas::default(), None);
        let one_more = SchemaRegistration {
            known: schemas.values().map(|it| it.fingerprint).collect(),
            ..one_more
        };
        let names = (types.fingerprints.keys, types.fingerprints.values);
        let register =
            |used: BTreeSet<u8>| schemas.with_registration(&one_more, names, &types, || used);
        let refused = register((0..=u8::MAX).collect());
        assert_eq!(refused.err(), Some(Outcome::TooManySchemas));
        assert_eq!(register(BTreeSet::from([7])).unwrap().values().count(), 8);
    }

    #[test]
    fn schema_with_wrong_fingerprint_is_rejected() {
        let types = ElementTypes::new::<u8>(Vec::new());
        let registration = types.registration(&Schemas::default(), None);
        let names = (types.fingerprints.keys, fingerprint_of(3));
        let refused =
            Schemas::default().with_registration(&registration, names, &types, BTreeSet::new);
        assert_eq!(refused.err(), Some(Outcome::Malformed));
    }
}
