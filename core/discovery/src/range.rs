//! Ranges of peer ids, and fingerprints of the entries in a range.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, Visitor};
use serde::{Deserialize as DeriveDeserialize, Serialize, Serializer};
use smalti_base::id::{Digest, PeerId};

/// The number of subranges of a range, one for each value of the next nibble.
pub(super) const PARTS: usize = 16;
/// The number of nibbles in a peer id.
pub(super) const NIBBLES: u8 = 64;

/// The range of all peer ids with a common prefix of nibbles.
///
/// Peer ids are public keys and therefore uniformly distributed, so all subranges contain about the
/// same number of ids.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Range {
    nibbles: u8,
    prefix: [u8; 32],
}

impl Range {
    /// The range of all peer ids.
    pub(super) const ALL: Self = Self {
        nibbles: 0,
        prefix: [0; 32],
    };

    /// Returns the length of the prefix, in nibbles.
    pub(super) const fn nibbles(&self) -> u8 {
        self.nibbles
    }

    /// Returns the first byte of the prefix, padded with zeros.
    pub(super) const fn first_byte(&self) -> u8 {
        self.prefix[0]
    }

    /// Returns the smallest id in the range.
    pub(super) const fn first(&self) -> PeerId {
        PeerId::from_bytes(self.prefix)
    }

    /// Returns the largest id in the range.
    pub(super) fn last(&self) -> PeerId {
        let mut bytes = self.prefix;
        let shared = usize::from(self.nibbles / 2);
        if self.nibbles % 2 == 1 {
            bytes[shared] |= 0x0f;
            bytes[shared + 1..].fill(0xff);
        } else {
            bytes[shared..].fill(0xff);
        }
        PeerId::from_bytes(bytes)
    }

    /// Returns the subrange whose prefix continues with `nibble`, or `None` if the range is a
    /// single id.
    pub(super) fn part(&self, nibble: u8) -> Option<Self> {
        if self.nibbles == NIBBLES {
            return None;
        }
        let mut prefix = self.prefix;
        let shift = if self.nibbles.is_multiple_of(2) { 4 } else { 0 };
        prefix[usize::from(self.nibbles / 2)] |= (nibble & 0x0f) << shift;
        Some(Self {
            nibbles: self.nibbles + 1,
            prefix,
        })
    }

    /// Returns the index of the subrange that contains `id`, which must be in the range.
    pub(super) fn part_of(&self, id: &PeerId) -> usize {
        let byte = id.as_bytes()[usize::from(self.nibbles / 2).min(31)];
        usize::from(if self.nibbles.is_multiple_of(2) {
            byte >> 4
        } else {
            byte & 0x0f
        })
    }

    fn from_parts(nibbles: u8, prefix_bytes: &[u8]) -> Option<Self> {
        if nibbles > NIBBLES || prefix_bytes.len() != usize::from(nibbles.div_ceil(2)) {
            return None;
        }
        if nibbles % 2 == 1 && prefix_bytes.last().is_some_and(|byte| byte & 0x0f != 0) {
            return None;
        }
        let mut prefix = [0; 32];
        prefix[..prefix_bytes.len()].copy_from_slice(prefix_bytes);
        Some(Self { nibbles, prefix })
    }
}

impl fmt::Debug for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.first().to_string();
        write!(f, "{}*", &text[..usize::from(self.nibbles)])
    }
}

/// Serializes a byte string that contains the number of nibbles followed by the prefix.
impl Serialize for Range {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = [0; 33];
        bytes[0] = self.nibbles;
        bytes[1..].copy_from_slice(&self.prefix);
        serializer.serialize_bytes(&bytes[..1 + usize::from(self.nibbles.div_ceil(2))])
    }
}

impl<'de> Deserialize<'de> for Range {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Prefix;

        impl Visitor<'_> for Prefix {
            type Value = Range;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the prefix of a peer id")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Range, E> {
                bytes
                    .split_first()
                    .and_then(|(nibbles, prefix)| Range::from_parts(*nibbles, prefix))
                    .ok_or_else(|| E::invalid_length(bytes.len(), &self))
            }
        }

        deserializer.deserialize_bytes(Prefix)
    }
}

/// The fingerprint of a set of entries. Equal sets have equal fingerprints, and different sets
/// almost never do.
///
/// The fingerprint is the sum of the digests modulo 2^128, so entries can be added and removed
/// independently. It does not resist deliberately constructed collisions. Admitted peers are
/// trusted not to construct them, and a collision would only make two nodes appear to be in sync
/// until the next change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, DeriveDeserialize)]
pub struct Fingerprint {
    /// The number of entries.
    pub(super) count: u32,
    /// The sum of the first 128 bits of each digest.
    sum: u128,
}

impl Fingerprint {
    pub(super) fn insert(&mut self, digest: &Digest) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(half(digest));
    }

    pub(super) fn remove(&mut self, digest: &Digest) {
        self.count -= 1;
        self.sum = self.sum.wrapping_sub(half(digest));
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.count += other.count;
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

fn half(digest: &Digest) -> u128 {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.as_bytes()[..16]);
    u128::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn within(id: PeerId, nibbles: u8) -> Range {
        let mut range = Range::ALL;
        for _ in 0..nibbles {
            range = range.part(range.part_of(&id) as u8).unwrap();
        }
        range
    }

    proptest! {
        #[test]
        fn a_range_holds_the_ids_with_its_prefix(bytes in any::<[u8; 32]>(), nibbles in 0..=64u8) {
            let id = PeerId::from_bytes(bytes);
            let range = within(id, nibbles);
            prop_assert!(range.first() <= id && id <= range.last());
            let text = id.to_string();
            prop_assert_eq!(format!("{range:?}"), format!("{}*", &text[..nibbles.into()]));
            let wire = postcard::to_stdvec(&range).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Range>(&wire).unwrap(), range);
        }

        #[test]
        fn ranges_have_a_canonical_encoding(
            bytes in proptest::collection::vec(any::<u8>(), 0..40)
        ) {
            if let Ok((range, rest)) = postcard::take_from_bytes::<Range>(&bytes) {
                let wire = postcard::to_stdvec(&range).unwrap();
                prop_assert_eq!(&wire[..], &bytes[..bytes.len() - rest.len()]);
            }
        }
    }

    #[test]
    fn subranges_are_contiguous_and_cover_the_range() {
        for nibbles in [0, 1, 2, 31, 63] {
            let range = within(PeerId::from_bytes([0x5a; 32]), nibbles);
            let parts: Vec<_> = (0..16).map(|i| range.part(i).unwrap()).collect();
            assert_eq!(parts[0].first(), range.first());
            assert_eq!(parts[15].last(), range.last());
            assert!(
                parts
                    .windows(2)
                    .all(|pair| pair[0].last() < pair[1].first())
            );
        }
        assert_eq!(within(PeerId::from_bytes([7; 32]), 64).part(0), None);
    }
}
