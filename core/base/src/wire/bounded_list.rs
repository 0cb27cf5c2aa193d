//! Decoding of lists whose length comes from the network.
//!
//! An element of one byte can occupy a hundred bytes of memory, so the size of a message does not
//! bound the cost of decoding it. Every list in a message, a query, a command or a reply therefore
//! has a maximum length, which its sender must respect. The tests of the formats reject a list that
//! does not use this module.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The start of the description by which tests recognize the visitor of a bounded list.
pub const EXPECTING: &str = "a list of at most";

/// The maximum number of elements for which memory is reserved before any are decoded.
const PREALLOCATED_MAX: usize = 16;

/// A list of at most `MAX` elements that is not a field, and so cannot have an attribute.
#[derive(serde::Deserialize)]
#[serde(transparent, bound = "T: Deserialize<'de>")]
pub struct BoundedVec<T, const MAX: usize>(
    #[serde(deserialize_with = "vec::<_, _, MAX>")] pub Vec<T>,
);

/// Decodes a list of at most `MAX` elements. Memory usage grows with the decoded elements, not with
/// the declared length.
pub fn vec<'de, D, T, const MAX: usize>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    nested(deserializer, MAX, |_| 1)
}

/// Decodes a shared slice of at most `MAX` elements.
pub fn shared<'de, D, T, const MAX: usize>(deserializer: D) -> Result<Arc<[T]>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    vec::<D, T, MAX>(deserializer).map(Arc::from)
}

/// Decodes a set of at most `MAX` elements, including duplicates.
pub fn set<'de, D, T, const MAX: usize>(deserializer: D) -> Result<BTreeSet<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Ord,
{
    vec::<D, T, MAX>(deserializer).map(BTreeSet::from_iter)
}

/// Decodes a map of at most `MAX` entries, including duplicates.
pub fn map<'de, D, K, V, const MAX: usize>(deserializer: D) -> Result<BTreeMap<K, V>, D::Error>
where
    D: Deserializer<'de>,
    K: Deserialize<'de> + Ord,
    V: Deserialize<'de>,
{
    deserializer.deserialize_map(MapVisitor::<K, V, MAX>(PhantomData))
}

/// Decodes a list of bounded lists, which together have at most `max` elements. `len` returns the
/// length of an inner list, and an empty one counts as one element.
///
/// Separate limits for the two levels would only bound the total by their product.
pub fn nested<'de, D, T>(
    deserializer: D,
    max: usize,
    len: fn(&T) -> usize,
) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    deserializer.deserialize_seq(ListVisitor { max, len })
}

struct ListVisitor<T> {
    max: usize,
    len: fn(&T) -> usize,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{EXPECTING} {}", self.max)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let claimed = elements.size_hint().unwrap_or(0);
        if claimed > self.max {
            return Err(A::Error::invalid_length(claimed, &self));
        }
        let mut list = Vec::with_capacity(claimed.min(PREALLOCATED_MAX));
        let mut total = 0;
        while let Some(element) = elements.next_element()? {
            total += (self.len)(&element).max(1);
            if total > self.max {
                return Err(A::Error::invalid_length(total, &self));
            }
            list.push(element);
        }
        Ok(list)
    }
}

struct MapVisitor<K, V, const MAX: usize>(PhantomData<(K, V)>);

impl<'de, K, V, const MAX: usize> Visitor<'de> for MapVisitor<K, V, MAX>
where
    K: Deserialize<'de> + Ord,
    V: Deserialize<'de>,
{
    type Value = BTreeMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{EXPECTING} {MAX}")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut map = BTreeMap::new();
        let mut count = 0;
        while let Some((key, value)) = entries.next_entry()? {
            count += 1;
            if count > MAX {
                return Err(A::Error::invalid_length(count, &self));
            }
            map.insert(key, value);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    struct Sent(Vec<u8>);

    #[derive(serde::Deserialize)]
    struct Three(#[serde(deserialize_with = "vec::<_, _, 3>")] Vec<u8>);

    #[test]
    fn list_above_the_limit_is_rejected() {
        for len in 0..8 {
            let wire = postcard::to_stdvec(&Sent(vec![7; len])).unwrap();
            let decoded = postcard::from_bytes::<Three>(&wire);
            assert_eq!(
                decoded.map(|list| list.0.len()).ok(),
                (len <= 3).then_some(len)
            );
        }
    }

    #[test]
    fn duplicates_count_towards_the_limit_of_a_set_or_a_map() {
        for len in 0..8 {
            let wire = postcard::to_stdvec(&vec![(7_u8, 7_u8); len]).unwrap();
            let from = || postcard::Deserializer::from_bytes(&wire);
            assert_eq!(set::<_, (u8, u8), 3>(&mut from()).is_ok(), len <= 3);
            assert_eq!(map::<_, u8, u8, 3>(&mut from()).is_ok(), len <= 3);
        }
    }

    #[test]
    fn nested_lists_share_their_limit() {
        let is_accepted = |lens: &[usize]| {
            let lists = Vec::from_iter(lens.iter().map(|len| vec![7_u8; *len]));
            let wire = postcard::to_stdvec(&lists).unwrap();
            let mut from = postcard::Deserializer::from_bytes(&wire);
            nested(&mut from, 3, |list: &BoundedVec<u8, 3>| list.0.len()).is_ok()
        };
        assert!(is_accepted(&[3]) && is_accepted(&[2, 1]) && is_accepted(&[0, 0, 0]));
        assert!(!is_accepted(&[4]) && !is_accepted(&[2, 2]) && !is_accepted(&[3, 0]));
    }

    #[test]
    fn a_claimed_length_reserves_nothing() {
        let claim = postcard::to_stdvec(&u32::MAX).unwrap();
        assert!(postcard::from_bytes::<Three>(&claim).is_err());
    }
}
