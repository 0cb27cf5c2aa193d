//! The signed entry in which a node describes itself.
//!
//! Three types represent three levels of trust. [`PeerEntry`] is the content, [`SignedPeerEntry`]
//! is an encoded entry with an unverified signature, and [`VerifiedEntry`] is an entry whose
//! signature was verified. Protocols accept only verified entries, so each entry is verified once,
//! when it enters the node.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use smalti_base::error::{Error, invalid_input};
use smalti_base::id::{
    Digest, FunctionId, GroupId, Incarnation, NetworkId, PeerId, SecretKey, Signature, StreamId,
    Tag, is_valid_node_name,
};
use smalti_base::time::{Duration, WallTime};
use smalti_base::wire;
use smalti_base::wire::{ADDRESSES_MAX, PeerAddr, bounded_list};

use crate::tickets::{TicketClass, TicketVersionTags};

/// The version of the entry format.
pub const PROTOCOL_VERSION: u16 = 1;
/// The maximum size of an encoded entry, in bytes.
pub const ENTRY_BYTES_MAX: usize = 60 * 1024;
/// The maximum number of tags per node.
pub const TAGS_MAX: usize = 128;
/// The maximum number of streams that a node can produce.
pub const STREAMS_MAX: usize = 192;
/// The maximum number of functions that a node can announce in its entry.
pub const FUNCTIONS_MAX: usize = 96;
/// The number of the extension that lists a node's functions.
pub const FUNCTIONS_EXTENSION: u16 = 4;
/// The maximum number of groups that a node can join.
pub const GROUPS_MAX: usize = 512;
/// The maximum number of extensions in an entry.
pub const EXTENSIONS_MAX: usize = 16;

/// The version of a peer's entry. An entry replaces any entry of the peer with a lower version.
///
/// Only the peer itself assigns its versions. If it receives an entry with its own key and a higher
/// version, for example from an earlier run, it raises its version above the received one. The
/// order of versions therefore does not depend on clocks. The wall clock only provides the initial
/// value of `run`, so that a new run usually starts above the previous one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct EntryVersion {
    /// The number of the node's run, which is higher for later runs.
    ///
    /// Initially, this is the wall time at startup in microseconds. If the node receives a higher
    /// run number for its own key, it continues with that number plus one.
    pub run: u64,
    /// The sequence number of the entry within the run.
    pub sequence: u64,
}

impl EntryVersion {
    /// Returns the next higher version.
    #[must_use]
    pub const fn next(self) -> Self {
        match self.sequence.checked_add(1) {
            Some(sequence) => Self {
                run: self.run,
                sequence,
            },
            None => self.next_run(),
        }
    }

    /// Returns the first version of the next run.
    #[must_use]
    pub const fn next_run(self) -> Self {
        match self.run.checked_add(1) {
            Some(run) => Self { run, sequence: 0 },
            None => Self {
                run: self.run,
                sequence: self.sequence.saturating_add(1),
            },
        }
    }
}

/// The membership status of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    /// The peer has not announced its departure.
    Alive,
    /// The peer has announced its departure. The entry is a tombstone.
    Departed,
}

/// The description of a stream that a peer produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamInfo {
    /// The schema digest, which identifies the encoding of the messages.
    pub schema: Digest,
}

/// The description of a group that a peer has joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupInfo {
    /// The generation of the group that the peer belongs to, or `None` if it has not joined one
    /// yet.
    pub generation: Option<Digest>,
    /// Whether the peer is a reader that currently bonds with no other reader.
    pub is_leaf: bool,
}

/// A node's description of itself: its id, addresses, tags, streams, functions and groups.
///
/// Each node signs its own entry and distributes it by gossip.
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
/// use smalti::discovery::PeerEntry;
///
/// fn is_matcher(peer: &PeerEntry) -> bool {
///     peer.has_tag(&"matcher".into())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerEntry {
    pub(super) protocol: u16,
    pub(super) network: NetworkId,
    pub(super) id: PeerId,
    pub(super) incarnation: Incarnation,
    pub(super) version: EntryVersion,
    pub(super) updated_at: WallTime,
    /// The time for which the node had been running, according to its monotonic clock.
    pub(super) uptime_ms: u64,
    /// The longest time between two announcements of the node.
    pub(super) announce_interval_ms: u32,
    pub(super) status: Status,
    pub(super) content: Content,
}

/// The part of an entry that a periodic renewal does not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Content {
    #[serde(deserialize_with = "bounded_list::vec::<_, _, ADDRESSES_MAX>")]
    pub(super) addresses: Vec<SocketAddr>,
    #[serde(deserialize_with = "bounded_list::set::<_, _, TAGS_MAX>")]
    pub(super) tags: BTreeSet<Tag>,
    #[serde(deserialize_with = "bounded_list::map::<_, _, _, STREAMS_MAX>")]
    pub(super) streams: BTreeMap<StreamId, StreamInfo>,
    #[serde(deserialize_with = "bounded_list::map::<_, _, _, GROUPS_MAX>")]
    pub(super) groups: BTreeMap<GroupId, GroupInfo>,
    pub(super) name: Option<Arc<str>>,
    #[serde(deserialize_with = "bounded_list::map::<_, _, _, EXTENSIONS_MAX>")]
    pub(super) extensions: BTreeMap<u16, Bytes>,
}

impl PeerEntry {
    /// Creates an unsigned entry that contains only the id and the IP addresses of `peer`.
    ///
    /// Use `Discovery::insert` to add the entry to the local catalog.
    ///
    /// # Examples
    /// ```
    /// # mod smalti {
    /// #     pub use smalti_base::id::*;
    /// #     pub mod discovery { pub use {smalti_base::wire::PeerAddr, smalti_discovery::*}; }
    /// # }
    /// use smalti::discovery::{PeerAddr, PeerEntry};
    ///
    /// # let id = smalti::SecretKey::from("node").peer_id();
    /// let address: PeerAddr = format!("{id}@192.0.2.1:4433").parse()?;
    /// let entry = PeerEntry::new("shop".into(), address);
    /// assert_eq!(entry.id(), &id);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn new(network: NetworkId, peer: PeerAddr) -> Self {
        Self {
            protocol: PROTOCOL_VERSION,
            network,
            id: peer.id,
            incarnation: Incarnation::from_bytes([0; 16]),
            version: EntryVersion::default(),
            updated_at: WallTime::default(),
            uptime_ms: 0,
            announce_interval_ms: u32::MAX,
            status: Status::Alive,
            content: Content {
                addresses: peer.addresses,
                ..Content::default()
            },
        }
    }

    /// Adds tags to the entry.
    #[must_use]
    pub fn with_tags(mut self, tags: impl IntoIterator<Item = Tag>) -> Self {
        self.content.tags.extend(tags);
        self
    }

    /// Adds a produced stream to the entry.
    #[must_use]
    pub fn with_stream(mut self, stream: StreamId, info: StreamInfo) -> Self {
        self.content.streams.insert(stream, info);
        self
    }

    /// Adds a group membership to the entry.
    #[must_use]
    pub fn with_group(mut self, group: GroupId, info: GroupInfo) -> Self {
        self.content.groups.insert(group, info);
        self
    }

    /// Returns the version of the entry format.
    #[must_use]
    pub const fn protocol_version(&self) -> u16 {
        self.protocol
    }

    /// Returns the id of the peer's network.
    #[must_use]
    pub const fn network_id(&self) -> &NetworkId {
        &self.network
    }

    /// Returns the peer's id.
    #[must_use]
    pub const fn id(&self) -> &PeerId {
        &self.id
    }

    /// Returns the peer's name, if it has one. A peer chooses its own name, so names may collide
    /// and must not be used for authorization.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.content.name.as_deref()
    }

    /// Returns the peer's incarnation, which changes each time the peer restarts.
    #[must_use]
    pub const fn incarnation(&self) -> &Incarnation {
        &self.incarnation
    }

    /// Returns the version of this entry.
    #[must_use]
    pub const fn version(&self) -> EntryVersion {
        self.version
    }

    /// Returns the peer's membership status.
    #[must_use]
    pub const fn status(&self) -> Status {
        self.status
    }

    /// Returns `true` if the peer has announced its departure.
    #[must_use]
    pub const fn is_departed(&self) -> bool {
        matches!(self.status, Status::Departed)
    }

    /// Returns the peer's id and addresses.
    #[must_use]
    pub fn address(&self) -> PeerAddr {
        PeerAddr::new(self.id, self.content.addresses.iter().copied())
    }

    /// Returns the addresses on which the peer listens.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.content.addresses
    }

    /// Returns the peer's tags.
    #[must_use]
    pub const fn tags(&self) -> &BTreeSet<Tag> {
        &self.content.tags
    }

    /// Returns `true` if the peer has `tag`.
    #[must_use]
    pub fn has_tag(&self, tag: &Tag) -> bool {
        self.content.tags.contains(tag)
    }

    /// Returns the streams that the peer produces.
    #[must_use]
    pub const fn streams(&self) -> &BTreeMap<StreamId, StreamInfo> {
        &self.content.streams
    }

    /// Returns the ids of the functions that the peer serves.
    #[must_use]
    pub fn functions(&self) -> BTreeSet<FunctionId> {
        self.extension(FUNCTIONS_EXTENSION)
    }

    /// Returns the groups that the peer has joined.
    #[must_use]
    pub const fn groups(&self) -> &BTreeMap<GroupId, GroupInfo> {
        &self.content.groups
    }

    /// Returns `true` if the peer announces that it has tickets of `class`.
    ///
    /// The catalog does not contain the tickets themselves. Use `Discovery::tickets_of` to request
    /// them from the peer.
    #[must_use]
    pub fn has_tickets_of(&self, class: TicketClass) -> bool {
        TicketVersionTags::of(self).get(class).is_some()
    }

    /// Returns the entry's encoded protocol extensions, by extension number.
    #[must_use]
    pub const fn extensions(&self) -> &BTreeMap<u16, Bytes> {
        &self.content.extensions
    }

    /// Decodes the extension `number`. Returns the default if it is missing or cannot be decoded.
    #[doc(hidden)]
    pub fn extension<T: DeserializeOwned + Default>(&self, number: u16) -> T {
        let encoded = self.extensions().get(&number);
        let encoded = encoded.and_then(|bytes| wire::decode(bytes).ok());
        encoded.unwrap_or_default()
    }

    /// Returns the time at which the peer started, according to the peer's clock.
    ///
    /// The result is never later than [`updated_at`](Self::updated_at). If the peer's clock was
    /// ahead, in this or an earlier run, and has since been corrected, the start time is unknown.
    /// The method then returns `updated_at`.
    #[must_use]
    pub fn started_at(&self) -> WallTime {
        WallTime::from_micros(self.version.run).min(self.updated_at)
    }

    /// Returns the time at which the peer created this entry, according to the peer's clock.
    #[must_use]
    pub const fn updated_at(&self) -> WallTime {
        self.updated_at
    }

    /// Returns the peer's uptime at `now`. The result includes any clock skew between the two
    /// nodes.
    #[must_use]
    pub fn uptime(&self, now: WallTime) -> Duration {
        now.since(self.started_at())
    }

    /// Returns the peer's uptime when it created this entry. It stops growing if the peer exits.
    #[doc(hidden)]
    #[must_use]
    pub const fn announced_uptime(&self) -> Duration {
        Duration::from_millis(self.uptime_ms)
    }

    /// Returns the longest time between two announcements of the peer.
    pub(super) fn announce_interval_max(&self) -> Duration {
        Duration::from_millis(self.announce_interval_ms.into())
    }

    /// Returns `true` if both entries have the same incarnation, status and content, regardless of
    /// their versions and timestamps.
    #[must_use]
    pub fn has_same_content(&self, other: &Self) -> bool {
        self.incarnation == other.incarnation
            && self.status == other.status
            && self.content == other.content
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        if self.protocol != PROTOCOL_VERSION {
            return Err(invalid(format_args!(
                "has format {}; this node reads format {PROTOCOL_VERSION}",
                self.protocol
            )));
        }
        if self.name().is_some_and(|name| !is_valid_node_name(name)) {
            return Err(invalid("has an invalid node name"));
        }
        let content = &self.content;
        for (field, count, max) in [
            ("addresses", content.addresses.len(), ADDRESSES_MAX),
            ("tags", content.tags.len(), TAGS_MAX),
            ("streams", content.streams.len(), STREAMS_MAX),
            ("groups", content.groups.len(), GROUPS_MAX),
            ("extensions", content.extensions.len(), EXTENSIONS_MAX),
        ] {
            if count > max {
                return Err(invalid(format_args!(
                    "has {count} {field}, which exceeds the maximum of {max}"
                )));
            }
        }
        Ok(())
    }
}

/// An encoded entry and its unverified signature.
///
/// Entries are transmitted in this form. [`verify`](Self::verify) converts it to a
/// [`VerifiedEntry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedPeerEntry {
    bytes: Bytes,
    signature: Signature,
}

impl SignedPeerEntry {
    /// Decodes the entry, and checks its limits and its signature.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded, has an unsupported format version
    /// or an invalid name, exceeds a limit, or has an invalid signature.
    pub fn verify(&self) -> Result<VerifiedEntry, Error> {
        let digest = self.digest();
        self.verify_unless(|_| None, digest)
    }

    /// Verifies the entry like [`verify`](Self::verify), but skips the signature check if `catalog`
    /// already contains an identical entry.
    ///
    /// # Errors
    /// Fails under the same conditions as [`verify`](Self::verify).
    pub fn verify_with(&self, catalog: &super::Catalog) -> Result<VerifiedEntry, Error> {
        let digest = self.digest();
        self.verify_unless(|id| catalog.get_by_digest(id, &digest).cloned(), digest)
    }

    fn verify_unless(
        &self,
        known: impl Fn(&PeerId) -> Option<VerifiedEntry>,
        digest: Digest,
    ) -> Result<VerifiedEntry, Error> {
        if self.bytes.len() > ENTRY_BYTES_MAX {
            return Err(too_large(self.bytes.len()));
        }
        let (entry, rest) = postcard::take_from_bytes::<PeerEntry>(&self.bytes)
            .map_err(|error| invalid(format_args!("cannot be decoded: {error}")))?;
        if !rest.is_empty() {
            return Err(invalid("is followed by trailing bytes"));
        }
        if let Some(known) = known(&entry.id) {
            return Ok(known);
        }
        entry.check()?;
        entry
            .id
            .verify(digest.as_bytes(), &self.signature)
            .map_err(|_| not_signed_by(entry.id))?;
        let signed = self.clone();
        Ok(VerifiedEntry(Arc::new(Verified {
            entry: Arc::new(entry),
            digest,
            signed,
        })))
    }

    fn digest(&self) -> Digest {
        Digest::of("peer entry", &[&self.bytes])
    }
}

/// An entry whose signature has been verified. Cloning is cheap.
#[derive(Clone)]
pub struct VerifiedEntry(Arc<Verified>);

struct Verified {
    entry: Arc<PeerEntry>,
    digest: Digest,
    signed: SignedPeerEntry,
}

impl VerifiedEntry {
    /// Signs `entry` with `key`.
    ///
    /// # Errors
    /// Fails if `key` does not belong to the entry's peer, or if the entry is invalid or exceeds a
    /// limit.
    pub fn sign(entry: PeerEntry, key: &SecretKey) -> Result<Self, Error> {
        if key.peer_id() != entry.id {
            return Err(not_signed_by(entry.id));
        }
        Self::sign_own(entry, key)
    }

    /// Signs `entry` without checking that `key` belongs to the entry's peer.
    pub(super) fn sign_own(entry: PeerEntry, key: &SecretKey) -> Result<Self, Error> {
        entry.check()?;
        let bytes = Bytes::from(
            postcard::to_stdvec(&entry)
                .map_err(|error| invalid(format_args!("cannot be encoded: {error}")))?,
        );
        if bytes.len() > ENTRY_BYTES_MAX {
            return Err(too_large(bytes.len()));
        }
        let digest = Digest::of("peer entry", &[&bytes]);
        let signature = key.sign(digest.as_bytes());
        let signed = SignedPeerEntry { bytes, signature };
        Ok(Self(Arc::new(Verified {
            entry: Arc::new(entry),
            digest,
            signed,
        })))
    }

    /// Returns the decoded entry.
    #[must_use]
    pub fn entry(&self) -> &Arc<PeerEntry> {
        &self.0.entry
    }

    /// Returns the entry in the form in which it is transmitted.
    #[must_use]
    pub fn signed(&self) -> &SignedPeerEntry {
        &self.0.signed
    }

    /// Returns the digest of the signed bytes.
    #[must_use]
    pub fn digest(&self) -> &Digest {
        &self.0.digest
    }

    /// Returns the size of the entry in a message in bytes, including the signature and length
    /// prefix.
    #[must_use]
    pub fn wire_len(&self) -> usize {
        self.0.signed.bytes.len() + SIGNATURE_AND_LENGTH
    }

    /// Compares two entries of the same peer. The greater entry replaces the other.
    ///
    /// Entries are ordered by version and then by digest. Different entries have equal versions
    /// only if two nodes use the same key.
    #[must_use]
    pub fn precedence(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }

    pub(super) fn rank(&self) -> (EntryVersion, &Digest) {
        (self.0.entry.version, &self.0.digest)
    }
}

const SIGNATURE_AND_LENGTH: usize = 64 + 3;

impl Deref for VerifiedEntry {
    type Target = PeerEntry;

    fn deref(&self) -> &PeerEntry {
        &self.0.entry
    }
}

impl PartialEq for VerifiedEntry {
    fn eq(&self, other: &Self) -> bool {
        self.0.digest == other.0.digest
    }
}

impl Eq for VerifiedEntry {}

impl fmt::Debug for VerifiedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id;
        let version = self.version;
        write!(
            f,
            "{id:?} {:?} {}.{}",
            self.status, version.run, version.sequence
        )
    }
}

impl Serialize for VerifiedEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.signed.serialize(serializer)
    }
}

fn invalid(reason: impl fmt::Display) -> Error {
    invalid_input(format!("the peer entry {reason}"))
}

fn too_large(len: usize) -> Error {
    invalid(format_args!(
        "has {len} bytes, which exceeds the maximum of {ENTRY_BYTES_MAX}"
    ))
}

fn not_signed_by(peer: PeerId) -> Error {
    invalid(format_args!("is not signed by its peer {peer}"))
}

#[cfg(test)]
mod tests {
    use smalti_base::id::FunctionId;

    use super::*;

    fn entry(key: &SecretKey) -> PeerEntry {
        let address = PeerAddr::new(key.peer_id(), ["10.0.0.1:1".parse().unwrap()]);
        PeerEntry::new(NetworkId::from("net"), address)
            .with_tags(["a", "b"].map(Tag::from))
            .with_stream(
                StreamId::from("s"),
                StreamInfo {
                    schema: Digest::of("x", &[]),
                },
            )
    }

    #[test]
    fn signed_entry_round_trips() {
        let key = SecretKey::from("k");
        let signed = VerifiedEntry::sign(entry(&key), &key).unwrap();
        let wire = postcard::to_stdvec(&signed).unwrap();
        assert!(wire.len() <= signed.wire_len());
        let received: SignedPeerEntry = postcard::from_bytes(&wire).unwrap();
        let verified = received.verify().unwrap();
        assert_eq!(verified, signed);
        assert_eq!(*verified, entry(&key));
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let key = SecretKey::from("k");
        let wire = postcard::to_stdvec(&VerifiedEntry::sign(entry(&key), &key).unwrap()).unwrap();
        for position in 0..wire.len() {
            let mut wire = wire.clone();
            wire[position] ^= 1 << (position % 8);
            let verified = postcard::from_bytes::<SignedPeerEntry>(&wire)
                .ok()
                .and_then(|signed| signed.verify().ok());
            assert_eq!(verified, None, "at byte {position}");
        }
    }

    #[test]
    fn entries_that_exceed_limits_are_neither_signed_nor_verified() {
        let key = SecretKey::from("k");
        let error = |change: fn(&mut PeerEntry)| {
            let mut entry = entry(&key);
            change(&mut entry);
            let bytes = Bytes::from(postcard::to_stdvec(&entry).unwrap());
            let signature = key.sign(Digest::of("peer entry", &[&bytes]).as_bytes());
            let verify_error = SignedPeerEntry { bytes, signature }.verify().unwrap_err();
            let sign_error = VerifiedEntry::sign(entry, &key).unwrap_err();
            (sign_error.to_string(), verify_error.to_string())
        };
        type Change = fn(&mut PeerEntry);
        let cases: [(Change, &str); 4] = [
            (|e| e.protocol = 9, "format 9"),
            (
                |e| {
                    e.content
                        .tags
                        .extend((0..128).map(|i: u8| Tag::from_bytes([i; 32])));
                },
                "130 tags",
            ),
            (
                |e| {
                    e.content.extensions.insert(9, vec![0; 62_000].into());
                },
                "bytes, which exceeds the maximum of 61440",
            ),
            (
                |e| {
                    e.content
                        .extensions
                        .extend((0..17).map(|i| (i, Bytes::new())));
                },
                "17 extensions",
            ),
        ];
        for (change, message) in cases {
            let (sign_error, verify_error) = error(change);
            assert!(sign_error.contains(message), "{sign_error} lacks {message}");
            // The decoder rejects a long list before the entry is checked.
            let is_list = message.ends_with("tags") || message.ends_with("extensions");
            let message = if is_list {
                "cannot be decoded"
            } else {
                message
            };
            assert!(
                verify_error.contains(message),
                "{verify_error} lacks {message}"
            );
        }
    }

    #[test]
    fn entry_fits_the_maximum_number_of_groups_and_streams() {
        let key = SecretKey::from("k");
        let mut full = entry(&key);
        let id = |i: usize| *Digest::of("id", &[&i.to_le_bytes()]).as_bytes();
        let digest = Digest::from_bytes(id(0));
        let generation = Some(digest);
        full.content.groups = (0..GROUPS_MAX)
            .map(|i| {
                (
                    GroupId::from_bytes(id(i)),
                    GroupInfo {
                        generation,
                        is_leaf: false,
                    },
                )
            })
            .collect();
        full.content.streams = (0..STREAMS_MAX)
            .map(|i| (StreamId::from_bytes(id(i)), StreamInfo { schema: digest }))
            .collect();
        let functions = (0..FUNCTIONS_MAX).map(|i| FunctionId::from_bytes(id(i)));
        let functions = wire::encode(&functions.collect::<BTreeSet<_>>()).unwrap();
        full.content.extensions.insert(4, functions.into());
        assert!(VerifiedEntry::sign(full.clone(), &key).is_ok());
        let one_more = GroupId::from_bytes(id(GROUPS_MAX));
        full.content.groups.insert(
            one_more,
            GroupInfo {
                generation,
                is_leaf: false,
            },
        );
        let error = VerifiedEntry::sign(full, &key).unwrap_err().to_string();
        assert!(error.contains("groups, which exceeds"), "{error}");
    }

    #[test]
    fn signature_by_another_key_is_rejected() {
        let key = SecretKey::from("k");
        let other = SecretKey::from("other");
        let refused = Err(not_signed_by(key.peer_id()));
        assert_eq!(VerifiedEntry::sign(entry(&key), &other), refused);
        let forged = VerifiedEntry::sign_own(entry(&key), &other).unwrap();
        assert_eq!(forged.signed().verify(), refused);
    }

    #[test]
    fn versions_increase_on_overflow() {
        let at = |run, sequence| EntryVersion { run, sequence };
        assert_eq!(at(1, 2).next(), at(1, 3));
        assert!(at(1, u64::MAX).next() > at(1, u64::MAX));
        assert!(at(2, 0) > at(1, 9));
        assert_eq!(at(1, 2).next_run(), at(2, 0));
        assert!(at(u64::MAX, 2).next_run() > at(u64::MAX, 2));
    }

    #[test]
    fn renewal_has_the_same_content_but_a_change_does_not() {
        let key = SecretKey::from("k");
        let mut repeated = entry(&key);
        repeated.version = repeated.version.next();
        repeated.updated_at = WallTime::from_micros(7);
        assert!(repeated.has_same_content(&entry(&key)));
        assert!(
            !repeated
                .with_tags([Tag::from("c")])
                .has_same_content(&entry(&key))
        );
    }

    #[test]
    fn a_signed_entry_with_an_invalid_name_is_rejected() {
        let key = SecretKey::from("a");
        let verify = |name: &str| {
            let mut entry = entry(&key);
            entry.content.name = Some(name.into());
            let bytes = Bytes::from(postcard::to_stdvec(&entry).unwrap());
            let signature = key.sign(Digest::of("peer entry", &[&bytes]).as_bytes());
            SignedPeerEntry { bytes, signature }.verify()
        };
        assert_eq!(verify("shop-0").unwrap().name(), Some("shop-0"));
        for name in ["", "a\nb", "\u{202e}", &"a".repeat(129)] {
            assert_eq!(
                verify(name).err(),
                Some(invalid("has an invalid node name"))
            );
        }
    }
}
