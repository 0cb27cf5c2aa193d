//! Compares the contents of encodings that may differ in order and in nil fields.

use std::cell::Cell;
use std::fmt;

use bytes::BytesMut;
use serde::Serialize;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::hash::{combine, of_bytes};
use super::{bounded, encode, is_encoded_as};

/// Returns whether the encoding of `decoded` contains all data in `written`.
///
/// The comparison ignores nil fields, so that a new `Option` field is harmless while it is `None`.
/// The order of maps and sequences is ignored too, because a `HashMap` or `HashSet` has a new order
/// each time that it is decoded. `decoded` may have additional fields.
pub fn is_lossless<T: Serialize + ?Sized>(written: &[u8], decoded: &T) -> bool {
    retains(written, decoded, FloatEquality::Exact)
}

pub(super) fn retains<T: Serialize + ?Sized>(
    written: &[u8],
    decoded: &T,
    floats: FloatEquality,
) -> bool {
    if is_encoded_as(decoded, written) {
        return true;
    }
    let mut again = BytesMut::with_capacity(written.len());
    encode(decoded, &mut again).is_ok() && has_leaves(written, &again, floats)
}

/// Returns whether the encoded value `whole` contains all data in `part`. See [`is_lossless`].
#[must_use]
pub fn is_contained(part: &[u8], whole: &[u8]) -> bool {
    has_leaves(part, whole, FloatEquality::Exact)
}

fn has_leaves(part: &[u8], whole: &[u8], floats: FloatEquality) -> bool {
    let (Some(part), Some(whole)) = (leaves(part, floats), leaves(whole, floats)) else {
        return false;
    };
    let mut whole = whole.iter();
    part.iter().all(|leaf| whole.any(|other| other == leaf))
}

/// Returns a hash of an encoded value that ignores nil fields and the order of maps, but not the
/// order of sequences. Returns `None` if `bytes` are not a value.
#[must_use]
pub fn state_fingerprint(bytes: &[u8]) -> Option<u64> {
    bounded::decode(Walk::new(Ordered::All), bytes).ok()
}

/// Returns a hash of an encoded event that ignores nil fields and the order of hash collections.
/// Bytes that are not a value are hashed as they are.
///
/// A set is encoded like any other sequence, so the order of all sequences is ignored. The hash is
/// equal on all platforms and in all releases.
#[must_use]
pub fn event_fingerprint(bytes: &[u8]) -> u64 {
    bounded::decode(Walk::new(Ordered::None), bytes).unwrap_or_else(|_| of_bytes(bytes))
}

/// Returns a hash like [`event_fingerprint`] that includes the order of some sequences.
/// `is_ordered` has one item for each sequence, in the order in which they start.
pub(super) fn partly_ordered_fingerprint(bytes: &[u8], is_ordered: &[bool]) -> u64 {
    let next = &Cell::new(0);
    let walk = Walk::new(Ordered::Listed { is_ordered, next });
    bounded::decode(walk, bytes).unwrap_or_else(|_| of_bytes(bytes))
}

/// Returns the sorted hashes of all parts of a value, each combined with the path to that part.
fn leaves(bytes: &[u8], floats: FloatEquality) -> Option<Vec<u64>> {
    let mut leaves = Vec::new();
    let walk = Walk {
        leaves: Some(&mut leaves),
        floats,
        ..Walk::new(Ordered::None)
    };
    bounded::decode(walk, bytes).ok()?;
    leaves.sort_unstable();
    Some(leaves)
}

/// The hash of nil.
const NIL: u64 = 0;

/// The kinds of values. The numbers are part of stored fingerprints.
#[derive(Clone, Copy)]
enum Leaf {
    Bool = 1,
    Unsigned = 2,
    Negative = 3,
    Float = 4,
    String = 5,
    Bytes = 6,
    Sequence = 7,
    Map = 8,
}

/// The comparison of floats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FloatEquality {
    Exact,
    /// `5` stands for `5.0`, and `0.1` for the nearest `f32`.
    AsSpelled,
}

/// The sequences whose order is part of a hash.
#[derive(Clone, Copy)]
enum Ordered<'a> {
    None,
    All,
    Listed {
        is_ordered: &'a [bool],
        /// The number of sequences that have started.
        next: &'a Cell<usize>,
    },
}

impl Ordered<'_> {
    /// Returns whether the sequence that starts now is ordered.
    fn includes_next(self) -> bool {
        match self {
            Self::None => false,
            Self::All => true,
            Self::Listed { is_ordered, next } => {
                is_ordered.get(next.replace(next.get() + 1)) == Some(&true)
            }
        }
    }

    /// Returns the rule inside a key. The keys `(1, 2)` and `(2, 1)` must have different hashes.
    const fn of_keys(self) -> Self {
        match self {
            Self::None | Self::All => Self::All,
            Self::Listed { .. } => self,
        }
    }
}

/// Computes the hash of a value, and optionally lists its parts.
struct Walk<'a> {
    /// The hash of the keys that lead to the current value.
    path: u64,
    ordered: Ordered<'a>,
    floats: FloatEquality,
    leaves: Option<&'a mut Vec<u64>>,
}

impl<'a> Walk<'a> {
    const fn new(ordered: Ordered<'a>) -> Self {
        Self {
            path: 0,
            ordered,
            floats: FloatEquality::Exact,
            leaves: None,
        }
    }

    fn child(&mut self, step: u64) -> Walk<'_> {
        Walk {
            path: combine(self.path, step),
            ordered: self.ordered,
            floats: self.floats,
            leaves: self.leaves.as_deref_mut(),
        }
    }

    /// Lists a part of the value, and returns its hash.
    fn record(self, kind: Leaf, content: u64) -> u64 {
        let hash = combine(kind as u64, content);
        if let Some(leaves) = self.leaves {
            leaves.push(combine(self.path, hash));
        }
        hash
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = u64;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<u64, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<u64, E> {
        Ok(NIL)
    }

    fn visit_bool<E>(self, value: bool) -> Result<u64, E> {
        Ok(self.record(Leaf::Bool, value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<u64, E> {
        let kind = if value < 0 {
            Leaf::Negative
        } else {
            Leaf::Unsigned
        };
        Ok(self.record(kind, value.unsigned_abs()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<u64, E> {
        Ok(self.record(Leaf::Unsigned, value))
    }

    fn visit_f64<E>(self, mut value: f64) -> Result<u64, E> {
        let is_integer = || value.fract() == 0.0 && value.abs() < u64::MAX as f64;
        if self.floats == FloatEquality::AsSpelled && is_integer() {
            let kind = if value < 0.0 {
                Leaf::Negative
            } else {
                Leaf::Unsigned
            };
            return Ok(self.record(kind, value.abs() as u64));
        }
        if self.floats == FloatEquality::AsSpelled && f64::from(value as f32) == value {
            value = bounded::as_spelled(value as f32);
        }
        // The bits of a computed NaN depend on the platform.
        let bits = if value.is_nan() {
            u64::MAX
        } else {
            value.to_bits()
        };
        Ok(self.record(Leaf::Float, bits))
    }

    fn visit_str<E>(self, value: &str) -> Result<u64, E> {
        Ok(self.record(Leaf::String, of_bytes(value.as_bytes())))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<u64, E> {
        Ok(self.record(Leaf::Bytes, of_bytes(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<u64, A::Error> {
        let is_ordered = self.ordered.includes_next();
        let mut len = 0;
        let mut sum = 0_u64;
        while let Some(element) = elements.next_element_seed(self.child(NIL))? {
            let index = if is_ordered { len } else { 0 };
            sum = sum.wrapping_add(combine(index, element));
            len += 1;
        }
        Ok(combine(self.record(Leaf::Sequence, len), sum))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<u64, A::Error> {
        let mut sum = 0_u64;
        while let Some(key) = entries.next_key_seed(Walk::new(self.ordered.of_keys()))? {
            let value = entries.next_value_seed(self.child(key))?;
            if value != NIL {
                sum = sum.wrapping_add(combine(key, value));
            }
        }
        Ok(combine(self.record(Leaf::Map, 0), sum))
    }
}
