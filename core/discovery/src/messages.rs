//! The wire messages of gossip and catalog sync.
//!
//! Messages are generic over the entry type, which is [`VerifiedEntry`] inside the node and
//! [`SignedPeerEntry`] on the wire. Encoding needs no conversion, because a verified entry encodes
//! as its signed bytes. Decoding verifies every entry that is not already in the catalog.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::Error;
use smalti_base::id::PeerId;
use smalti_base::wire::{PeerAddr, bounded_list};

use super::catalog::Catalog;
use super::entry::{ENTRY_BYTES_MAX, EntryVersion, SignedPeerEntry, VerifiedEntry};
use super::range::{Fingerprint, PARTS, Range};

/// The maximum size of an encoded message, in bytes. Senders target [`MESSAGE_BYTES_TARGET`].
pub const MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// The size in bytes at which a sender starts a new message.
pub const MESSAGE_BYTES_TARGET: usize = 64 * 1024;
// A message just below the target size must have room for one more entry of the maximum size.
const _: () = assert!(MESSAGE_BYTES_TARGET + ENTRY_BYTES_MAX + 1_024 <= MESSAGE_BYTES_MAX);
/// The maximum number of records, ids or ranges in one message.
pub const LIST_MAX: usize = 2048;
/// The maximum number of peers in one shuffle.
pub const SHUFFLE_MAX: usize = 16;
/// The maximum number of nodes that a random walk visits.
pub const WALK_MAX: usize = 8;

/// An entry and the time since its peer created it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aged<E> {
    /// The entry.
    pub entry: E,
    /// The age in milliseconds. Each hop adds to it, so it does not depend on wall clocks.
    pub age_ms: u32,
}

/// The id of one version of a peer's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    /// The peer.
    pub peer: PeerId,
    /// The version of the entry.
    pub version: EntryVersion,
}

/// The priority of a neighbour request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Priority {
    /// The sender is joining the network. The request is always accepted and is forwarded to other
    /// nodes.
    Join,
    /// The sender needs a neighbour. The request is always accepted.
    High,
    /// The sender has a free slot. The request is rejected if the receiver's active view is full.
    Low,
}

/// A message between neighbours of the overlay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message<E = VerifiedEntry> {
    /// A request to become neighbours. The node that opens a link sends it first.
    Neighbor {
        /// The priority of the request.
        priority: Priority,
        /// The sender's id and addresses.
        sender: PeerAddr,
    },
    /// The response to [`Message::Neighbor`].
    NeighborReply {
        /// Whether the two nodes are now neighbours.
        accepted: bool,
        /// The fingerprint of the sender's catalog. If it matches the receiver's, no sync is
        /// needed.
        summary: Fingerprint,
    },
    /// A notice that the sender has evicted the receiver from its active view.
    Disconnect,
    /// The announcement of a joining peer, forwarded along a random walk.
    ForwardJoin {
        /// The peer that joined.
        peer: PeerAddr,
        /// The number of remaining hops.
        ttl: u8,
    },
    /// An offer of peers for the passive view, forwarded along a random walk.
    Shuffle {
        /// The nodes visited so far, starting with the origin.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, WALK_MAX>")]
        path: Vec<PeerId>,
        /// The number of remaining hops.
        ttl: u8,
        /// The peers offered.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, SHUFFLE_MAX>")]
        peers: Vec<PeerAddr>,
    },
    /// The response to [`Message::Shuffle`], forwarded along the reverse path.
    ShuffleReply {
        /// The nodes that remain to be visited. The last element is the next hop.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, WALK_MAX>")]
        path: Vec<PeerId>,
        /// The peers offered in return.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, SHUFFLE_MAX>")]
        peers: Vec<PeerAddr>,
    },
    /// Entries that are pushed eagerly along the broadcast tree.
    Gossip {
        /// The entries.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
        #[serde(bound(deserialize = "E: Deserialize<'de>"))]
        records: Vec<Aged<E>>,
    },
    /// A lazy announcement of entries, sent on links outside the tree.
    IHave {
        /// The ids of the entries that the sender has.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
        entries: Vec<EntryId>,
    },
    /// A request for announced entries that have not arrived. It also adds the link to the tree.
    Graft {
        /// The peers whose entries are requested.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
        peers: Vec<PeerId>,
    },
    /// A request to remove the link from the tree, because it delivered a duplicate.
    Prune,
}

/// A message of a sync session. One turn consists of one or more messages.
///
/// The two sides take turns. Each turn responds to all queries of the previous turn, and the
/// session ends with a turn that contains no queries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncMessage<E = VerifiedEntry> {
    /// The sender's summaries of ranges. The receiver responds for each range that differs. Within
    /// a turn, ranges ascend and do not overlap, which bounds the receiver's work by the size of
    /// its catalog.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
    pub(super) queries: Vec<RangeQuery>,
    /// The peers whose entries the sender requests.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
    pub(super) wants: Vec<PeerId>,
    /// Entries that the receiver lacks.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
    #[serde(bound(deserialize = "E: Deserialize<'de>"))]
    pub(super) records: Vec<Aged<E>>,
    /// Whether the turn continues in another message.
    pub(super) more: bool,
}

/// A summary of the sender's entries in a range of peer ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RangeQuery {
    /// The fingerprint of the whole range.
    Whole {
        range: Range,
        fingerprint: Fingerprint,
    },
    /// The fingerprints of the 16 subranges.
    Split {
        range: Range,
        /// The fingerprints, indexed by the next nibble of the ids.
        #[serde(deserialize_with = "bounded_list::vec::<_, _, PARTS>")]
        parts: Vec<Fingerprint>,
    },
    /// All entries in the range, ordered by id.
    List {
        range: Range,
        #[serde(deserialize_with = "bounded_list::vec::<_, _, LIST_MAX>")]
        items: Vec<ListItem>,
    },
}

impl RangeQuery {
    pub(super) const fn range(&self) -> &Range {
        match self {
            Self::Whole { range, .. } | Self::Split { range, .. } | Self::List { range, .. } => {
                range
            }
        }
    }

    /// Returns an upper bound of the encoded size, in bytes.
    pub(super) const fn len_max(&self) -> usize {
        let len = match self {
            Self::Whole { .. } => 1,
            Self::Split { parts, .. } => parts.len(),
            Self::List { items, .. } => items.len() * 3,
        };
        RANGE_LEN_MAX + len * FINGERPRINT_LEN_MAX
    }
}

/// The maximum encoded size of a range and the variant tag, in bytes.
const RANGE_LEN_MAX: usize = 40;
/// The maximum encoded size of a fingerprint, in bytes. A list item is at most three times as
/// large.
const FINGERPRINT_LEN_MAX: usize = 24;

/// One entry in a [`RangeQuery::List`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListItem {
    pub(super) id: EntryId,
    /// A prefix of the entry's digest, which distinguishes two entries with the same version.
    pub(super) digest: [u8; 8],
}

impl ListItem {
    /// Orders entries of one peer like [`VerifiedEntry::precedence`].
    pub(super) const fn rank(&self) -> (EntryVersion, [u8; 8]) {
        (self.id.version, self.digest)
    }
}

impl<E> Default for SyncMessage<E> {
    fn default() -> Self {
        Self {
            queries: Vec::new(),
            wants: Vec::new(),
            records: Vec::new(),
            more: false,
        }
    }
}

impl Message {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes a message and verifies the entries that are not already in `catalog`.
    ///
    /// # Errors
    /// Fails if the message is too large, is malformed or contains an invalid entry. Each of these
    /// is a protocol violation by the sender.
    pub fn decode(bytes: &[u8], catalog: &Catalog) -> Result<Self, MessageError> {
        decode::<Message<SignedPeerEntry>>(bytes)?.verify(catalog)
    }
}

impl Message<SignedPeerEntry> {
    /// Verifies the entries that are not already in `catalog`.
    ///
    /// # Errors
    /// Returns the error of the first invalid entry.
    pub fn verify(self, catalog: &Catalog) -> Result<Message, MessageError> {
        Ok(match self {
            Self::Gossip { records } => Message::Gossip {
                records: verify(&records, catalog)?,
            },
            Self::Neighbor { priority, sender } => Message::Neighbor { priority, sender },
            Self::NeighborReply { accepted, summary } => {
                Message::NeighborReply { accepted, summary }
            }
            Self::Disconnect => Message::Disconnect,
            Self::ForwardJoin { peer, ttl } => Message::ForwardJoin { peer, ttl },
            Self::Shuffle { path, ttl, peers } => Message::Shuffle { path, ttl, peers },
            Self::ShuffleReply { path, peers } => Message::ShuffleReply { path, peers },
            Self::IHave { entries } => Message::IHave { entries },
            Self::Graft { peers } => Message::Graft { peers },
            Self::Prune => Message::Prune,
        })
    }
}

impl SyncMessage {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes a message and verifies the entries that are not already in `catalog`.
    ///
    /// # Errors
    /// Fails if the message is too large, is malformed or contains an invalid entry. Each of these
    /// is a protocol violation by the sender.
    pub fn decode(bytes: &[u8], catalog: &Catalog) -> Result<Self, MessageError> {
        decode::<SyncMessage<SignedPeerEntry>>(bytes)?.verify(catalog)
    }
}

impl SyncMessage<SignedPeerEntry> {
    /// Verifies the entries that are not already in `catalog`.
    ///
    /// # Errors
    /// Returns the error of the first invalid entry.
    pub fn verify(self, catalog: &Catalog) -> Result<SyncMessage, MessageError> {
        Ok(SyncMessage {
            queries: self.queries,
            wants: self.wants,
            records: verify(&self.records, catalog)?,
            more: self.more,
        })
    }
}

fn encode(message: &impl Serialize) -> Bytes {
    // All message fields are serializable, and writing to memory cannot fail.
    postcard::to_stdvec(message)
        .expect("messages are always serializable")
        .into()
}

fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, MessageError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(MessageError::TooLarge(bytes.len()));
    }
    match postcard::take_from_bytes(bytes)? {
        (message, []) => Ok(message),
        (_, rest) => Err(MessageError::Trailing(rest.len())),
    }
}

fn verify(
    records: &[Aged<SignedPeerEntry>],
    catalog: &Catalog,
) -> Result<Vec<Aged<VerifiedEntry>>, MessageError> {
    records
        .iter()
        .map(|record| {
            let entry = record.entry.verify_with(catalog)?;
            Ok(Aged {
                entry,
                age_ms: record.age_ms,
            })
        })
        .collect()
}

/// A message that violates the protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The message exceeds [`MESSAGE_BYTES_MAX`].
    #[error("the message has {0} bytes, which exceeds the maximum of {MESSAGE_BYTES_MAX}")]
    TooLarge(usize),
    /// The message cannot be decoded.
    #[error("failed to decode a discovery message: {0}")]
    Malformed(#[from] postcard::Error),
    /// The message is followed by trailing bytes.
    #[error("the message has {0} trailing bytes")]
    Trailing(usize),
    /// The message contains an invalid entry.
    #[error("the message contains an invalid entry: {0}")]
    Entry(#[from] Error),
}
