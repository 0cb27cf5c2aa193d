//! Marks the sequences of an event whose order matters.
//!
//! MessagePack encodes a `HashSet` like a `Vec` or a tuple, but only the order of the latter two
//! must be equal on all members. An ordered sequence therefore gets a header that is wider than its
//! length requires. Every decoder accepts that header, and [`event_fingerprint`] ignores it.
//!
//! The mark stays with the event through files, copies, backups and rollbacks. Smalti 0.1 has
//! written only the shortest headers, so none of its events has an ordered sequence.
//!
//! [`event_fingerprint`]: super::event_fingerprint

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use rmp::Marker;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::lossless::partly_ordered_fingerprint;
use super::sequences::ordered_sequences;
use super::{EncodeError, encode_readable};

/// The number of bytes that a mark adds to a header.
const MARK_LEN: usize = 2;

/// A summary of the ordered sequences of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SequenceOrder {
    /// The number of ordered sequences with at least two elements.
    pub count: u64,
    /// A fingerprint of the event that includes their order, or zero if there are none.
    pub hash: u64,
}

impl SequenceOrder {
    /// Returns the summary of the sequences that [`encode_event`] has marked in `event`.
    #[must_use]
    pub fn of_marked(event: &[u8]) -> Self {
        let is_ordered = Vec::from_iter(arrays(event).map(|array| array.is_marked()));
        Self::of(event, &is_ordered)
    }

    fn of(event: &[u8], is_ordered: &[bool]) -> Self {
        match is_ordered.iter().filter(|it| **it).count() as u64 {
            0 => Self::default(),
            count => Self {
                count,
                hash: partly_ordered_fingerprint(event, is_ordered),
            },
        }
    }
}

/// Appends the encoding of `event` to `out`, and marks its tuples, arrays, `Vec`s and slices.
///
/// The result covers all of these sequences. A sequence with more than 65,535 elements has no mark,
/// because there is no wider header. An event has no marks if they would extend it beyond `len_max`
/// bytes, so that all versions accept the same events.
///
/// # Errors
/// Fails like [`encode_readable`].
pub fn encode_event<T: Serialize + DeserializeOwned>(
    event: &T,
    out: &mut BytesMut,
    len_max: usize,
) -> Result<SequenceOrder, EncodeError> {
    let start = out.len();
    encode_readable(event, out)?;
    if !arrays(&out[start..]).any(|array| array.has_order()) {
        return Ok(SequenceOrder::default());
    }
    let is_ordered = ordered_sequences(event).map_err(|error| {
        out.truncate(start);
        EncodeError::of::<T>(&error)
    })?;
    Ok(mark(out, start, is_ordered, len_max))
}

/// Marks the ordered sequences of the event that starts at `start`.
fn mark(
    out: &mut BytesMut,
    start: usize,
    mut is_ordered: Vec<bool>,
    len_max: usize,
) -> SequenceOrder {
    let event = &out[start..];
    let mut marked = Vec::new();
    for (array, is_ordered) in arrays(event).zip(&mut is_ordered) {
        *is_ordered &= array.has_order();
        if *is_ordered && array.len <= u16::MAX.into() {
            marked.push(array);
        }
    }
    let order = SequenceOrder::of(event, &is_ordered);
    if marked.is_empty() || event.len() + marked.len() * MARK_LEN > len_max {
        return order;
    }
    let event = event.to_vec();
    out.truncate(start);
    let mut copied = 0;
    for array in marked {
        out.put_slice(&event[copied..array.header.start]);
        if array.header.len() == 1 {
            out.put_u8(Marker::Array16.to_u8());
            out.put_u16(array.len as u16);
        } else {
            out.put_u8(Marker::Array32.to_u8());
            out.put_u32(array.len);
        }
        copied = array.header.end;
    }
    out.put_slice(&event[copied..]);
    order
}

/// The header of a MessagePack array.
struct ArrayHeader {
    /// The position of the header in its value.
    header: Range<usize>,
    /// The number of elements.
    len: u32,
}

impl ArrayHeader {
    const fn has_order(&self) -> bool {
        self.len >= 2
    }

    fn is_marked(&self) -> bool {
        let shortest = match self.len {
            ..16 => 1,
            16..=0xffff => 3,
            _ => 5,
        };
        self.has_order() && self.header.len() > shortest
    }
}

/// Returns the arrays of an encoded value, up to its first invalid byte.
fn arrays(value: &[u8]) -> impl Iterator<Item = ArrayHeader> {
    let mut rest = value;
    std::iter::from_fn(move || {
        loop {
            let start = value.len() - rest.len();
            let skipped = match Marker::from_u8(*rest.first()?) {
                Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                    let len = rmp::decode::read_array_len(&mut rest).ok()?;
                    let header = start..value.len() - rest.len();
                    return Some(ArrayHeader { header, len });
                }
                Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                    rmp::decode::read_str_len(&mut rest).ok()?
                }
                Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
                    rmp::decode::read_bin_len(&mut rest).ok()?
                }
                Marker::FixPos(_)
                | Marker::FixNeg(_)
                | Marker::FixMap(_)
                | Marker::Null
                | Marker::True
                | Marker::False => 1,
                Marker::U8 | Marker::I8 => 2,
                Marker::U16 | Marker::I16 | Marker::Map16 => 3,
                Marker::U32 | Marker::I32 | Marker::F32 | Marker::Map32 => 5,
                Marker::U64 | Marker::I64 | Marker::F64 => 9,
                _ => rmp::decode::read_ext_meta(&mut rest).ok()?.size,
            };
            rest = rest.get(skipped as usize..)?;
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, VecDeque};
    use std::fmt::Debug;

    use serde::Deserialize;

    use super::*;
    use crate::value::{decode, encode, event_fingerprint};

    /// Returns the order of `event`, after checking that an older version can use its encoding.
    fn order<T: Serialize + DeserializeOwned + PartialEq + Debug>(event: &T) -> SequenceOrder {
        let (mut plain, mut marked) = (BytesMut::new(), BytesMut::from("before"));
        encode(event, &mut plain).unwrap();
        let order = encode_event(event, &mut marked, usize::MAX).unwrap();
        let marked = marked.strip_prefix(b"before").unwrap();
        assert_eq!(&decode::<T>(marked).unwrap(), event);
        assert_eq!(event_fingerprint(marked), event_fingerprint(&plain));
        assert_eq!(SequenceOrder::of_marked(marked), order);
        assert_eq!(SequenceOrder::of_marked(&plain), SequenceOrder::default());
        order
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Event {
        Transfer(u8, u8),
        Tagged { tags: VecDeque<u8> },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        event: Event,
        ranking: Vec<u8>,
    }

    #[test]
    fn the_order_of_tuples_arrays_vectors_and_slices_matters() {
        fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(of: fn(u8, u8) -> T) {
            let [first, second] = [order(&of(1, 2)), order(&of(2, 1))];
            assert_eq!(first.count, second.count);
            assert_ne!(first.hash, second.hash, "{:?}", of(1, 2));
        }
        check(|a, b| (a, b));
        check(|a, b| [a, b]);
        check(|a, b| vec![a, b]);
        check(|a, b| Box::<[u8]>::from([a, b]));
        check(Event::Transfer);
        check(|a, b| Some(BTreeMap::from([((a, b), 0)])));
        check(|a, b| VecDeque::from([(0, 0), (a, b)]));
        check(|a, b| [vec![a; 15], vec![b; 16], vec![0; 65_535]]);
        // The bytes of other values must not be mistaken for headers.
        check(|a, b| {
            let text = "\u{490}".repeat(200);
            let numbers = (
                0x92_u8,
                0x9292_u16,
                u64::MAX - 0x6d,
                u128::MAX - 0x6d,
                0.1_f32,
                0.1,
            );
            (Unit, text, numbers, vec![a, b])
        });
    }

    #[test]
    fn other_sequences_are_unordered() {
        assert_eq!(order(&VecDeque::from([1, 2])).count, 0);
        assert_eq!(order(&BTreeSet::from([1, 2])).count, 0);
        let mixed = |a, b| (Unit, vec![7], VecDeque::from([a, b]), vec![3, 4]);
        assert_eq!(order(&mixed(1, 2)), order(&mixed(2, 1)));
        let flattened = |a, b| Flattened {
            event: Event::Tagged {
                tags: [a, b].into(),
            },
            ranking: vec![3, 4],
        };
        assert_eq!(order(&flattened(1, 2)), order(&flattened(2, 1)));
        #[expect(clippy::disallowed_types, reason = "each map must have another order")]
        let map = || {
            std::collections::HashMap::<_, _>::from_iter(
                (0..50).map(|key| ((key, 1), vec![key, 2])),
            )
        };
        assert_eq!(order(&map()), order(&map()));
    }

    #[test]
    fn a_sequence_without_room_for_its_mark_still_has_an_order() {
        let check = |mut event: Vec<u32>, len_max| {
            let mut out = BytesMut::new();
            let first = encode_event(&event, &mut out, len_max).unwrap();
            assert!(out.len() <= len_max);
            assert_eq!(SequenceOrder::of_marked(&out).count, 0);
            event.swap(0, 1);
            assert_ne!(encode_event(&event, &mut out, len_max).unwrap(), first);
        };
        check(vec![1, 2], 4);
        check((0..65_536).collect(), usize::MAX);
    }
}
