//! The wire format of a link.
//!
//! A frame is a sequence of items, so one frame can carry the messages of many groups. An item that
//! belongs to a group names that group. A message's payload follows its header unchanged.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, Signature};
use smalti_base::wire::{Alpn, CloseCode, FRAME_HEADER_LEN, Proof, encode_into};

/// The ALPN protocol id of links between group members.
pub const GROUPS_ALPN: Alpn = Alpn::new("/smalti/groups/1");

/// The maximum payload length of one message, in bytes.
pub const PAYLOAD_LEN_MAX: usize = (16 << 20) + (128 << 10);

/// The maximum payload length of one item, in bytes. Longer messages are fragmented.
pub(super) const FRAGMENT_LEN: usize = 16 << 10;

/// The length in bytes at which no further item is added to a frame.
pub(super) const FRAME_LEN_TARGET: usize = 64 << 10;

/// An upper bound of an item's length without its payload, in bytes.
const HEADER_LEN_MAX: usize = 144;

/// The maximum length of a frame without its length prefix, in bytes.
pub const FRAME_LEN_MAX: usize = FRAME_LEN_TARGET + HEADER_LEN_MAX + FRAGMENT_LEN;

/// The maximum number of items in one frame.
pub const ITEMS_MAX: usize = 1_024;

/// The maximum length of a payload that is copied into the frame buffer. Longer payloads are passed
/// on without copying.
const COPIED_LEN_MAX: usize = 2_048;

/// One of the two QUIC streams of a link. A lost packet delays only the later data of its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LinkStream {
    /// Carries pings, acknowledgements, control messages, and the short items of groups without a
    /// backlog.
    Control,
    /// Carries long messages, and the items that were queued behind them.
    Bulk,
}

impl LinkStream {
    /// Both streams, in the order of their discriminants.
    pub const ALL: [Self; 2] = [Self::Control, Self::Bulk];
}

/// The dialer's first message on each stream of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamHeader {
    /// A number that only the two streams of this link have on their connection.
    pub link: u64,
    /// The purpose of the stream.
    pub stream: LinkStream,
}

/// The total length of the frames on each stream, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offsets {
    /// The offset in the control stream.
    pub control: u64,
    /// The offset in the bulk stream.
    pub bulk: u64,
}

impl Offsets {
    pub(super) const fn total(self) -> u64 {
        self.control + self.bulk
    }
}

/// One item of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A heartbeat, which requests a [`Pong`](Self::Pong) with the same number.
    Ping(u64),
    /// The response to a ping. Of several pings, only the last one needs a response.
    Pong(u64),
    /// The sender offers a bond in the group, and proves its membership.
    Offer {
        /// The group.
        group: GroupId,
        /// The sender's proof of the group key, which is bound to this link.
        proof: Proof,
        /// Whether this offer replies to an offer, and therefore needs no reply.
        reply: bool,
        /// The sender's proof of the write key, if the group has one. The proof is bound to this
        /// link.
        write: Option<Signature>,
    },
    /// The sender refuses the bond, and withdraws its own offer if it has made one.
    Refuse {
        /// The group.
        group: GroupId,
        /// The reason for the refusal.
        code: CloseCode,
    },
    /// The sender has left the group, and withdraws its offer.
    Depart(GroupId),
    /// A message to a bonded member.
    Message {
        /// The group.
        group: GroupId,
        /// The encoded message of the group's protocol.
        payload: Bytes,
    },
    /// A part of a long message to a bonded member.
    Fragment(GroupId, Fragment),
    /// Acknowledges frames, which allows the addressee to send more.
    Ack(Ack),
    /// An offset in the other stream. On the control stream, the next item must follow that offset.
    /// At the start of a bulk frame, the whole frame must follow it.
    After(u64),
}

/// A report of the frames that have arrived on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    /// The offsets up to which the frames have been processed.
    pub received: Offsets,
    /// The total length of the frames that have arrived recently, in bytes.
    pub recent: u64,
}

/// A part of a message. A group's fragments are sent in order, one message at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The position of this part in the message, in bytes.
    pub offset: u32,
    /// The length of the whole message, in bytes.
    pub total: u32,
    /// The bytes of this part.
    pub bytes: Bytes,
}

/// The encoding of an item. A message's payload follows the header.
#[derive(Serialize, Deserialize)]
pub(crate) enum ItemHeader {
    Ping(u64),
    Pong(u64),
    Offer {
        group: GroupId,
        proof: Proof,
        reply: bool,
    },
    Refuse {
        group: GroupId,
        code: CloseCode,
    },
    Depart(GroupId),
    Message {
        group: GroupId,
        len: u32,
    },
    /// An offer with a write proof.
    OfferToWrite {
        group: GroupId,
        proof: Proof,
        reply: bool,
        write: Signature,
    },
    Fragment {
        group: GroupId,
        offset: u32,
        total: u32,
        len: u32,
    },
    Ack(Ack),
    After(u64),
}

/// The error returned for a frame that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ItemError {
    /// An item's header is malformed.
    #[error("the frame contains a malformed item")]
    Malformed,
    /// A payload extends beyond the end of the frame.
    #[error("a payload of {len} bytes exceeds the {left} bytes that remain in the frame")]
    Truncated {
        /// The declared length of the payload.
        len: u32,
        /// The number of bytes that remain in the frame.
        left: usize,
    },
    /// The frame has more than [`ITEMS_MAX`] items.
    #[error("a frame has more than {ITEMS_MAX} items")]
    TooMany,
}

/// Decodes the items of a frame. Payloads share the frame's memory.
///
/// # Errors
///
/// Returns an [`ItemError`] if a header is malformed, a payload is truncated, or the frame has too
/// many items.
pub fn decode(frame: &Bytes) -> Result<Vec<Item>, ItemError> {
    let mut items = Vec::new();
    let mut rest = &frame[..];
    while !rest.is_empty() {
        if items.len() == ITEMS_MAX {
            return Err(ItemError::TooMany);
        }
        let (header, after) = postcard::take_from_bytes(rest).map_err(|_| ItemError::Malformed)?;
        rest = after;
        let mut take = |len: u32| {
            let left = rest.len();
            let split = usize::try_from(len)
                .ok()
                .and_then(|len| rest.split_at_checked(len));
            let (payload, after) = split.ok_or(ItemError::Truncated { len, left })?;
            rest = after;
            Ok(frame.slice_ref(payload))
        };
        items.push(match header {
            ItemHeader::Ping(number) => Item::Ping(number),
            ItemHeader::Pong(number) => Item::Pong(number),
            ItemHeader::Offer {
                group,
                proof,
                reply,
            } => Item::Offer {
                group,
                proof,
                reply,
                write: None,
            },
            ItemHeader::OfferToWrite {
                group,
                proof,
                reply,
                write,
            } => Item::Offer {
                group,
                proof,
                reply,
                write: Some(write),
            },
            ItemHeader::Refuse { group, code } => Item::Refuse { group, code },
            ItemHeader::Depart(group) => Item::Depart(group),
            ItemHeader::Message { group, len } => {
                let payload = take(len)?;
                Item::Message { group, payload }
            }
            ItemHeader::Fragment {
                group,
                offset,
                total,
                len,
            } => {
                let bytes = take(len)?;
                Item::Fragment(
                    group,
                    Fragment {
                        offset,
                        total,
                        bytes,
                    },
                )
            }
            ItemHeader::Ack(ack) => Item::Ack(ack),
            ItemHeader::After(offset) => Item::After(offset),
        });
    }
    Ok(items)
}

/// An encoded frame, which consists of a length prefix and the items.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    chunks: Vec<Bytes>,
}

impl Frame {
    /// Returns the frame's bytes in order, including the length prefix.
    #[must_use]
    pub fn into_chunks(self) -> Vec<Bytes> {
        self.chunks
    }

    /// Returns the frame's bytes without the length prefix, as the receiver decodes them.
    #[must_use]
    pub fn body(&self) -> Bytes {
        let mut body = BytesMut::with_capacity(self.len());
        for chunk in &self.chunks {
            body.extend_from_slice(chunk);
        }
        body.freeze().slice(FRAME_HEADER_LEN..)
    }

    /// Returns the length in bytes, without the length prefix.
    pub(super) fn body_len(&self) -> usize {
        self.len() - FRAME_HEADER_LEN
    }

    /// Returns the length in bytes, including the length prefix.
    fn len(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }
}

/// Encodes items into a frame.
pub(super) struct FrameBuilder {
    /// The frame's bytes, except for the payloads that are not copied.
    buffer: BytesMut,
    /// The payloads that are not copied, each with its offset in `buffer`.
    uncopied: Vec<(usize, Bytes)>,
    uncopied_len: usize,
    items: usize,
}

impl FrameBuilder {
    pub(super) fn new() -> Self {
        let mut buffer = BytesMut::with_capacity(512);
        buffer.put_bytes(0, FRAME_HEADER_LEN);
        Self {
            buffer,
            uncopied: Vec::new(),
            uncopied_len: 0,
            items: 0,
        }
    }

    /// Returns whether the frame has reached its item limit or its target length.
    pub(super) fn is_full(&self) -> bool {
        // An `After` and its item must be in the same frame.
        self.items + 2 > ITEMS_MAX || self.len() >= FRAME_LEN_TARGET
    }

    pub(super) fn len(&self) -> usize {
        self.buffer.len() - FRAME_HEADER_LEN + self.uncopied_len
    }

    /// Adds an item. A payload must not exceed [`FRAGMENT_LEN`] bytes.
    pub(super) fn push(&mut self, item: Item) {
        let (header, payload) = match item {
            Item::Ping(number) => (ItemHeader::Ping(number), Bytes::new()),
            Item::Pong(number) => (ItemHeader::Pong(number), Bytes::new()),
            Item::Offer {
                group,
                proof,
                reply,
                write,
            } => {
                let header = match write {
                    None => ItemHeader::Offer {
                        group,
                        proof,
                        reply,
                    },
                    Some(write) => ItemHeader::OfferToWrite {
                        group,
                        proof,
                        reply,
                        write,
                    },
                };
                (header, Bytes::new())
            }
            Item::Refuse { group, code } => (ItemHeader::Refuse { group, code }, Bytes::new()),
            Item::Depart(group) => (ItemHeader::Depart(group), Bytes::new()),
            Item::Message { group, payload } => {
                let len = u32::try_from(payload.len()).expect("payloads are bounded");
                (ItemHeader::Message { group, len }, payload)
            }
            Item::Fragment(group, fragment) => {
                let header = ItemHeader::Fragment {
                    group,
                    offset: fragment.offset,
                    total: fragment.total,
                    len: u32::try_from(fragment.bytes.len()).expect("payloads are bounded"),
                };
                (header, fragment.bytes)
            }
            Item::Ack(ack) => (ItemHeader::Ack(ack), Bytes::new()),
            Item::After(offset) => (ItemHeader::After(offset), Bytes::new()),
        };
        encode_into(&header, &mut self.buffer).expect("numbers and arrays can be encoded");
        if payload.len() > COPIED_LEN_MAX {
            self.uncopied_len += payload.len();
            self.uncopied.push((self.buffer.len(), payload));
        } else {
            self.buffer.extend_from_slice(&payload);
        }
        self.items += 1;
    }

    pub(super) fn finish(mut self) -> Frame {
        let len = u32::try_from(self.len()).expect("frames are bounded");
        self.buffer[..FRAME_HEADER_LEN].copy_from_slice(&len.to_le_bytes());
        let mut chunks = Vec::with_capacity(2 * self.uncopied.len() + 1);
        let mut start = 0;
        for (at, payload) in self.uncopied {
            chunks.push(self.buffer.split_to(at - start).freeze());
            chunks.push(payload);
            start = at;
        }
        if !self.buffer.is_empty() {
            chunks.push(self.buffer.freeze());
        }
        Frame { chunks }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use smalti_base::id::SecretKey;

    use super::*;

    fn items() -> impl Strategy<Value = Item> {
        let group = any::<[u8; 32]>().prop_map(GroupId::from_bytes);
        let payload = prop_oneof![0..100usize, 2_000..2_100usize, 60_000..70_000usize];
        prop_oneof![
            any::<u64>().prop_map(Item::Ping),
            any::<u64>().prop_map(Item::Pong),
            (
                group.clone(),
                any::<[u8; 32]>(),
                any::<bool>(),
                any::<bool>()
            )
                .prop_map(|(group, proof, reply, writes)| Item::Offer {
                    group,
                    proof,
                    reply,
                    write: writes.then(signature),
                }),
            (group.clone(), any::<u32>()).prop_map(|(group, code)| Item::Refuse {
                group,
                code: CloseCode::from_u32(code)
            }),
            group.clone().prop_map(Item::Depart),
            any::<[u64; 3]>().prop_map(|[control, bulk, recent]| Item::Ack(Ack {
                received: Offsets { control, bulk },
                recent
            })),
            any::<u64>().prop_map(Item::After),
            (group.clone(), any::<(u32, u32)>(), payload.clone()).prop_map(
                |(group, (offset, total), len)| {
                    let bytes = vec![1; len].into();
                    Item::Fragment(
                        group,
                        Fragment {
                            offset,
                            total,
                            bytes,
                        },
                    )
                }
            ),
            (group, payload, any::<u8>()).prop_map(|(group, len, byte)| Item::Message {
                group,
                payload: vec![byte; len].into()
            }),
        ]
    }

    fn signature() -> Signature {
        SecretKey::from("writer").sign(b"message")
    }

    fn build(items: &[Item]) -> Frame {
        let mut builder = FrameBuilder::new();
        for item in items {
            builder.push(item.clone());
        }
        builder.finish()
    }

    proptest! {
        #[test]
        fn items_round_trip(items in prop::collection::vec(items(), 1..20)) {
            let frame = build(&items);
            prop_assert_eq!(decode(&frame.body()).unwrap(), items);
            let bytes = frame.clone().into_chunks().concat();
            prop_assert_eq!(bytes.len(), frame.len());
            let announced = u32::from_le_bytes(bytes[..4].try_into().unwrap());
            prop_assert_eq!(announced as usize, bytes.len() - 4);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes.into());
        }

        #[test]
        fn truncated_frame_does_not_decode_to_the_same_items(
            items in prop::collection::vec(items(), 1..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let body = build(&items).body();
            let cut = body.slice(..cut.index(body.len()));
            prop_assert_ne!(decode(&cut).ok(), Some(items));
        }
    }

    #[test]
    fn a_long_payload_is_not_copied_on_either_side() {
        let payload = Bytes::from(vec![7; 100_000]);
        let group = GroupId::from("group");
        let item = Item::Message {
            group,
            payload: payload.clone(),
        };
        let chunks = build(&[Item::Ping(1), item]).into_chunks();
        assert!(
            chunks
                .iter()
                .any(|chunk| chunk.as_ptr() == payload.as_ptr())
        );
        let body = Bytes::from(chunks.concat()).slice(4..);
        let items = decode(&body).unwrap();
        let Item::Message { payload, .. } = &items[1] else {
            panic!("{items:?}");
        };
        assert!(body.as_ptr_range().contains(&payload.as_ptr()));
    }

    #[test]
    fn no_item_is_longer_than_its_bound() {
        let group = GroupId::from_bytes([0xff; 32]);
        let code = CloseCode::from_u32(u32::MAX);
        let longest = [
            Item::Ping(u64::MAX),
            Item::Offer {
                group,
                proof: [0xff; 32],
                reply: true,
                write: Some(signature()),
            },
            Item::Refuse { group, code },
        ];
        for item in longest {
            assert!(build(&[item]).body().len() <= HEADER_LEN_MAX);
        }
    }

    #[test]
    fn too_many_items_are_refused() {
        let pings = vec![Item::Ping(1); ITEMS_MAX];
        let frame = build(&pings).body();
        assert_eq!(decode(&frame).map(|items| items.len()), Ok(ITEMS_MAX));
        let more = Bytes::from([&frame[..], &frame[..2]].concat());
        assert_eq!(decode(&more), Err(ItemError::TooMany));
    }

    #[test]
    fn a_payload_longer_than_its_frame_is_refused() {
        let mut bytes = BytesMut::new();
        let group = GroupId::from("group");
        encode_into(
            &ItemHeader::Message {
                group,
                len: u32::MAX,
            },
            &mut bytes,
        )
        .unwrap();
        bytes.put_u8(1);
        let refused = ItemError::Truncated {
            len: u32::MAX,
            left: 1,
        };
        assert_eq!(decode(&bytes.freeze()), Err(refused));
    }
}
