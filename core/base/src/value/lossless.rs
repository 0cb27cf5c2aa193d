//! Compares the contents of encodings that may differ in order and in nil fields.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use bytes::BytesMut;
use serde::Serialize;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::{bounded, encode, is_encoded_as};

/// Returns whether the encoding of `decoded` contains all data in `written`.
///
/// The comparison ignores nil fields, so that a new `Option` field is harmless while it is `None`.
/// The order of maps and sequences is ignored too, because a `HashMap` or `HashSet` has a new order
/// each time that it is decoded. `decoded` may have additional fields.
pub fn is_lossless<T: Serialize + ?Sized>(written: &[u8], decoded: &T) -> bool {
    if is_encoded_as(decoded, written) {
        return true;
    }
    let mut again = BytesMut::with_capacity(written.len());
    encode(decoded, &mut again).is_ok() && is_contained(written, &again)
}

/// Returns whether the encoded value `whole` contains all data in `part`. See [`is_lossless`].
#[must_use]
pub fn is_contained(part: &[u8], whole: &[u8]) -> bool {
    let (Some(part), Some(whole)) = (leaves(part, false), leaves(whole, false)) else {
        return false;
    };
    let mut whole = whole.iter();
    part.iter().all(|leaf| whole.any(|other| other == leaf))
}

/// Returns a hash of an encoded value that ignores nil fields and the order of maps, but not the
/// order of sequences. Returns `None` if `bytes` are not a value.
///
/// The hash may differ between builds, so it must not be stored or sent.
#[must_use]
pub fn state_fingerprint(bytes: &[u8]) -> Option<u64> {
    leaves(bytes, true).map(hash)
}

/// Returns the sorted hashes of all parts of a value, each combined with the path to that part.
fn leaves(bytes: &[u8], is_ordered: bool) -> Option<Vec<u64>> {
    let mut found = Vec::new();
    let walk = Walk {
        path: 0,
        is_ordered,
        found: &mut found,
    };
    bounded::decode(walk, bytes).ok()?;
    found.sort_unstable();
    Some(found)
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[derive(Hash)]
enum Leaf<'a> {
    Bool(bool),
    Integer(i128),
    Float(u64),
    String(&'a str),
    Bytes(&'a [u8]),
    Sequence { len: usize },
    Map,
}

struct Walk<'a> {
    /// The hash of the keys and indexes that lead to the current value.
    path: u64,
    /// Whether paths include the indexes of sequences.
    is_ordered: bool,
    found: &'a mut Vec<u64>,
}

impl Walk<'_> {
    fn child(&mut self, step: impl Hash) -> Walk<'_> {
        Walk {
            path: hash((self.path, step)),
            is_ordered: self.is_ordered,
            found: self.found,
        }
    }

    fn record<E>(self, leaf: &Leaf<'_>) -> Result<(), E> {
        self.found.push(hash((self.path, leaf)));
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.record(&Leaf::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.record(&Leaf::Integer(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.record(&Leaf::Integer(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        self.record(&Leaf::Float(value.to_bits()))
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.record(&Leaf::String(value))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<(), E> {
        self.record(&Leaf::Bytes(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        let mut len = 0;
        loop {
            let index = self.is_ordered.then_some(len);
            if elements.next_element_seed(self.child(index))?.is_none() {
                return self.record(&Leaf::Sequence { len });
            }
            len += 1;
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        let mut key = Vec::new();
        loop {
            key.clear();
            // The keys `(1, 2)` and `(2, 1)` must lead to different paths.
            let walk = Walk {
                path: 0,
                is_ordered: true,
                found: &mut key,
            };
            if entries.next_key_seed(walk)?.is_none() {
                return self.record(&Leaf::Map);
            }
            key.sort_unstable();
            entries.next_value_seed(self.child(&key))?;
        }
    }
}
