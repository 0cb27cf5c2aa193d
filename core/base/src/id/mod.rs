//! Digests, typed identifiers and node identities.
//!
//! An [`Id`] is 32 bytes. It is hashed from a string at compile time
//! ([`unique_id!`](crate::unique_id)) or at run time, or derived from another id. Its kind
//! (network, stream, group, store, tag) is part of both its type and the hash, so ids of different
//! kinds cannot be confused. A node is identified by its public key, the [`PeerId`].

mod const_blake3;
mod crypto_cache;
#[doc(hidden)]
pub mod hex;
mod incarnation;
mod keys;
mod names;
mod node_names;

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;

pub use crypto_cache::cache_signatures;
#[doc(hidden)]
pub(crate) use crypto_cache::derive_once;
pub use incarnation::Incarnation;
pub use keys::{PeerId, SecretKey, Signature};
#[doc(hidden)]
pub use node_names::{is_valid_node_name, record_node_name};
use rand::Rng;

use crate::text::Name;

/// Compares two ids bytewise. Ids are the keys of most maps, and two integer comparisons are faster
/// than a call to `memcmp`.
#[inline]
fn compare(one: &[u8; 32], other: &[u8; 32]) -> Ordering {
    let half = |bytes: &[u8; 32], half: usize| u128::from_be_bytes(bytes.as_chunks().0[half]);
    let first = half(one, 0).cmp(&half(other, 0));
    first.then_with(|| half(one, 1).cmp(&half(other, 1)))
}

/// A BLAKE3 digest.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::id::*; }
/// use smalti::Digest;
///
/// let digest = Digest::of("invoice", &[b"ab", b"c"]);
/// assert_ne!(digest, Digest::of("invoice", &[b"a", b"bc"]));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Hashes `parts`, using `domain` for domain separation.
    ///
    /// The domain and each part are prefixed with their lengths, so different arguments never
    /// produce the same hash input.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// use smalti::Digest;
    ///
    /// assert_eq!(Digest::of("invoice", &[b"17"]), Digest::of("invoice", &[b"17"]));
    /// assert_ne!(Digest::of("invoice", &[b"17"]), Digest::of("order", &[b"17"]));
    /// ```
    #[must_use]
    pub fn of(domain: &str, parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new();
        for part in std::iter::once(&domain.as_bytes()).chain(parts) {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        Self(*hasher.finalize().as_bytes())
    }

    /// Creates a digest from its bytes.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// use smalti::Digest;
    ///
    /// let digest = Digest::of("invoice", &[b"17"]);
    /// let stored: [u8; 32] = *digest.as_bytes();
    /// assert_eq!(Digest::from_bytes(stored), digest);
    /// ```
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the digest.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

crate::text_and_serde!(
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// let digest = smalti::Digest::of("invoice", &[b"17"]);
    /// assert_eq!(digest.short(), digest.to_string()[..10]);
    /// ```
    impl [] for Digest, "digest"
);

/// The kind of object that an [`Id`] identifies.
///
/// This trait is sealed. The [`kind`] module contains all implementations.
pub trait Kind: kind::Sealed + 'static {
    /// The domain separator, which makes ids of different kinds differ even if their names are
    /// equal.
    const DOMAIN: &'static str;
}

/// Marker types for the kinds of [`Id`].
///
/// The kind is part of an id's type and of its hash. Applications use aliases such as [`StreamId`].
pub mod kind {
    /// Prevents other crates from defining kinds.
    pub trait Sealed {}

    macro_rules! kinds {
        ($($(#[$doc:meta])* $name:ident = $domain:literal;)*) => {$(
            $(#[$doc])*
            #[derive(Debug)]
            pub enum $name {}
            impl Sealed for $name {}
            impl super::Kind for $name {
                const DOMAIN: &'static str = $domain;
            }
        )*};
    }

    kinds! {
        /// The kind of a [`NetworkId`](super::NetworkId).
        Network = "network";
        /// The kind of a [`StreamId`](super::StreamId).
        Stream = "stream";
        /// The kind of a [`GroupId`](super::GroupId).
        Group = "group";
        /// The kind of a [`StoreId`](super::StoreId).
        Store = "store";
        /// The kind of a [`FunctionId`](super::FunctionId).
        Function = "function";
        /// The kind of a [`Tag`](super::Tag).
        Tag = "tag";
        /// The kind of a [`UniqueId`](super::UniqueId).
        Unique = "unique";
    }
}

/// A 32-byte identifier, usually the hash of a name.
///
/// Name this type by one of its aliases, such as [`StreamId`]. `K` is a marker that makes the
/// aliases distinct types. Ids of different kinds have different bytes even if their names are
/// equal.
///
/// Text formats encode an id as 64 hexadecimal digits, and binary formats as 32 raw bytes.
/// [`From<&str>`] decodes a string of exactly 64 hexadecimal digits, and hashes any other string.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::{id::*, unique_id}; }
/// use smalti::{NetworkId, StreamId, unique_id};
///
/// const ORDERS: StreamId = unique_id!("orders");
/// assert_eq!(ORDERS, StreamId::from("orders"));
/// assert_eq!(ORDERS, StreamId::from(ORDERS.to_string().as_str()));
/// assert_ne!(ORDERS.as_bytes(), NetworkId::from("orders").as_bytes());
/// ```
pub struct Id<K> {
    bytes: [u8; 32],
    /// The name from which the id was hashed, empty if it is unknown, or `None` if the id was
    /// generated. A separate flag would enlarge every id. Comparisons and encodings ignore it.
    name: Option<&'static str>,
    kind: PhantomData<fn() -> K>,
}

/// The identifier of a network. Nodes of different networks reject each other's connections.
///
/// A network without a secret spans machines only if its id [is generated](Id::is_generated), or
/// if it is declared open. Such an id admits every host that knows it, so keep it private.
pub type NetworkId = Id<kind::Network>;
/// The identifier of a stream, which matches producers with consumers.
pub type StreamId = Id<kind::Stream>;
/// The identifier of a Raft group.
pub type GroupId = Id<kind::Group>;
/// The identifier of a replicated collection.
pub type StoreId = Id<kind::Store>;
/// The identifier of a function, which matches callers with handlers.
pub type FunctionId = Id<kind::Function>;
/// A label that a node announces about itself.
pub type Tag = Id<kind::Tag>;
/// A general-purpose identifier.
pub type UniqueId = Id<kind::Unique>;

impl<K: Kind> Id<K> {
    /// Returns the id for `name`. This function can run at compile time.
    ///
    /// # Panics
    /// Panics if `name` is too long, which is a compile error in a constant. Names of up to 960
    /// bytes are always accepted. `From<&str>` accepts names of any length and returns the same id.
    #[must_use]
    pub const fn named(name: &str) -> Self {
        let name = name.as_bytes();
        if let Some(bytes) = hex::decode(name) {
            return Self::from_bytes(bytes).into_generated();
        }
        let mut input = [0u8; const_blake3::INPUT_LEN_MAX];
        let mut len = 0;
        len = append(&mut input, len, K::DOMAIN.as_bytes());
        len = append(&mut input, len, name);
        Self::from_bytes(const_blake3::hash_chunk(&input, len))
    }

    /// Returns the id for `name` like [`named`](Self::named), and retains the [name](Self::name)
    /// for display.
    ///
    /// # Panics
    /// Panics if `name` is too long. See [`named`](Self::named).
    #[must_use]
    pub const fn of_literal(name: &'static str) -> Self {
        let mut id = Self::named(name);
        if !id.is_generated() {
            id.name = Some(name);
        }
        id
    }

    /// Derives a child id from this id and `part`, for example for a shard of a collection.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// use smalti::StoreId;
    ///
    /// let prices = StoreId::from("prices");
    /// assert_eq!(prices.derive("eu"), prices.derive("eu"));
    /// assert_ne!(prices.derive("eu"), prices.derive("us"));
    /// ```
    #[must_use]
    pub fn derive(&self, part: impl AsRef<[u8]>) -> Self {
        let parts = [K::DOMAIN.as_bytes(), &self.bytes, part.as_ref()];
        let child = Self::from(Digest::of("derived id", &parts));
        if self.is_generated() {
            child.into_generated()
        } else {
            child
        }
    }

    /// Generates a random id.
    #[must_use]
    pub fn from_rng(rng: &mut impl Rng) -> Self {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        Self::from_bytes(bytes).into_generated()
    }
}

/// Appends `part` with a length prefix, in the format of [`Digest::of`].
const fn append(
    input: &mut [u8; const_blake3::INPUT_LEN_MAX],
    mut len: usize,
    part: &[u8],
) -> usize {
    assert!(
        len + 8 + part.len() <= const_blake3::INPUT_LEN_MAX,
        "the name is too long"
    );
    let part_len = (part.len() as u64).to_le_bytes();
    let mut i = 0;
    while i < part_len.len() {
        input[len] = part_len[i];
        len += 1;
        i += 1;
    }
    let mut i = 0;
    while i < part.len() {
        input[len] = part[i];
        len += 1;
        i += 1;
    }
    len
}

impl<K> Id<K> {
    /// Creates an id from its bytes. The id does not count as [generated](Self::is_generated),
    /// because the bytes may be the hash of a name.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self {
            bytes,
            name: Some(""),
            kind: PhantomData,
        }
    }

    /// Records that the bytes are random.
    #[doc(hidden)]
    #[must_use]
    pub const fn into_generated(self) -> Self {
        Self { name: None, ..self }
    }

    /// Returns whether the id was generated, so that it cannot be guessed like a name.
    ///
    /// An id is generated if it comes from `random`, from [`from_rng`](Self::from_rng) or from 64
    /// hexadecimal digits, or if it was [derived](Self::derive) from such an id. The property does
    /// not affect comparisons, and binary formats do not preserve it.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// use smalti::NetworkId;
    ///
    /// // The output of `smalti secret`.
    /// let id = "5d1c0e7a9b3f4862c7d05e91a4b8f3267e0c9d5a1b4f8e3276c0d9a5e1b7f483";
    /// assert!(NetworkId::from(id).is_generated());
    /// assert!(!NetworkId::from("shop").is_generated());
    /// ```
    #[must_use]
    pub const fn is_generated(&self) -> bool {
        self.name.is_none()
    }

    /// Returns the bytes of the id.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.bytes
    }

    /// Returns the name from which this id was hashed, if it is known.
    ///
    /// Returns `None` if the id was not created from a name, for example because another node sent
    /// it. A name that is converted at run time is retained only if it has at most 100 bytes and is
    /// among the first 65,536 such names in the process.
    #[must_use]
    pub const fn name(&self) -> Option<&'static str> {
        match self.name {
            Some(name) if !name.is_empty() => Some(name),
            _ => None,
        }
    }

    /// Returns the [name](Self::name) for display, or the first ten hexadecimal digits if the name
    /// is unknown.
    #[must_use]
    pub fn label(&self) -> Name {
        self.name().map_or_else(|| self.short().into(), Name::from)
    }
}

impl<K> Clone for Id<K> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K> Copy for Id<K> {}

impl<K> PartialEq for Id<K> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl<K> Eq for Id<K> {}

impl<K> PartialOrd for Id<K> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<K> Ord for Id<K> {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(&self.bytes, &other.bytes)
    }
}

impl<K> Hash for Id<K> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}

impl<K: Kind> From<&str> for Id<K> {
    fn from(name: &str) -> Self {
        match hex::decode(name.as_bytes()) {
            Some(bytes) => Self::from_bytes(bytes).into_generated(),
            None => Self {
                name: Some(names::intern(name)),
                ..Self::from_bytes(Digest::of(K::DOMAIN, &[name.as_bytes()]).0)
            },
        }
    }
}

impl<K: Kind> From<String> for Id<K> {
    fn from(name: String) -> Self {
        Self::from(name.as_str())
    }
}

impl<K: Kind> From<&String> for Id<K> {
    fn from(name: &String) -> Self {
        Self::from(name.as_str())
    }
}

impl<K> From<Digest> for Id<K> {
    fn from(digest: Digest) -> Self {
        Self::from_bytes(digest.0)
    }
}

crate::text_and_serde!(impl [K] for Id<K>, "id"; parsed = Self::into_generated);

/// Converts a constant string or a constant [`Id`] to an id. Declaration macros use this type
/// because `Into` is not available in constants.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct ConstId<T>(pub T);

impl ConstId<&'static str> {
    #[must_use]
    pub const fn get<K: Kind>(self) -> Id<K> {
        Id::of_literal(self.0)
    }
}

impl<K> ConstId<Id<K>> {
    #[must_use]
    pub const fn get(self) -> Id<K> {
        self.0
    }
}

/// Computes the [`Id`] of a name at compile time. The kind of the id is inferred from the context.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::{id::*, unique_id}; }
/// use smalti::{StoreId, unique_id};
///
/// const PRICES: StoreId = unique_id!("prices");
/// ```
#[macro_export]
macro_rules! unique_id {
    ($name:expr) => {
        const { $crate::id::Id::of_literal($name) }
    };
}

/// Computes the [`Tag`](crate::id::Tag) of a name at compile time.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::{id::*, tag}; }
/// use smalti::{Tag, tag};
///
/// const GATEWAY: Tag = tag!("gateway");
/// assert_eq!(GATEWAY, Tag::from("gateway"));
/// ```
#[macro_export]
macro_rules! tag {
    ($name:expr) => {
        const { $crate::id::Tag::of_literal($name) }
    };
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEX: &str = "00000000000000000000000000000000000000000000000000000000000000ff";

    #[test]
    fn ids_are_ordered_bytewise() {
        let with =
            |index: usize, byte| std::array::from_fn(|at| if at == index { byte } else { 1 });
        let ids: Vec<[u8; 32]> = (0..32)
            .flat_map(|at| [with(at, 0), with(at, 255)])
            .collect();
        for one in &ids {
            for other in &ids {
                assert_eq!(compare(one, other), one.cmp(other));
            }
        }
    }

    #[test]
    fn compile_time_and_run_time_names_agree() {
        const STREAM: StreamId = unique_id!("orders");
        const TAG: Tag = tag!("matcher");
        const EMPTY: UniqueId = unique_id!("");
        assert_eq!(STREAM, StreamId::from("orders"));
        assert_eq!(TAG, Tag::from("matcher"));
        assert_eq!(EMPTY, UniqueId::from(""));
    }

    #[test]
    fn id_retains_its_name() {
        const ORDERS: StreamId = unique_id!("orders");
        assert_eq!(ORDERS.name(), Some("orders"));
        assert_eq!(StreamId::from("prices").label(), "prices");
        let from_elsewhere = StreamId::from_bytes(*ORDERS.as_bytes());
        assert_eq!(from_elsewhere, ORDERS);
        assert_eq!(*from_elsewhere.label(), ORDERS.short());
        assert_eq!(StreamId::from(HEX).name(), None);
        assert_eq!(StreamId::from("x".repeat(101)).name(), None);
    }

    #[test]
    fn only_random_and_hexadecimal_ids_are_generated() {
        use rand::SeedableRng;

        let random = NetworkId::from_rng(&mut rand_chacha::ChaCha8Rng::seed_from_u64(1));
        let json = serde_json::to_string(&random).unwrap();
        for id in [
            random,
            random.derive("tenant"),
            unique_id!(HEX),
            NetworkId::named(HEX),
            NetworkId::from(HEX.to_uppercase()),
            HEX.parse().unwrap(),
            serde_json::from_str(&json).unwrap(),
        ] {
            assert!(id.is_generated() && id.name().is_none(), "{id}");
            assert_eq!(id, NetworkId::from_bytes(*id.as_bytes()));
        }
        for id in [
            unique_id!("shop"),
            NetworkId::named("shop"),
            NetworkId::from("shop").derive("tenant"),
            NetworkId::from(""),
            NetworkId::from("x".repeat(101)),
            NetworkId::from(&HEX[1..]),
            NetworkId::from(Digest::of("shop", &[])),
            NetworkId::from_bytes(*random.as_bytes()),
            postcard::from_bytes(random.as_bytes()).unwrap(),
        ] {
            assert!(!id.is_generated(), "{id}");
        }
    }

    #[test]
    fn exactly_64_hex_digits_are_decoded() {
        const DECODED: NetworkId = unique_id!(HEX);
        assert_eq!(DECODED.as_bytes()[31], 0xff);
        assert_eq!(NetworkId::from(HEX), DECODED);
        assert_eq!(NetworkId::from(HEX.to_uppercase()), DECODED);
        assert_ne!(NetworkId::from(&HEX[1..]).as_bytes()[..31], [0; 31]);
    }

    #[test]
    fn kinds_and_derivations_do_not_collide() {
        assert_ne!(
            StreamId::from("x").as_bytes(),
            StoreId::from("x").as_bytes()
        );
        let id = StoreId::from("x");
        assert_ne!(id.derive("1"), id.derive("2"));
        assert_ne!(id.derive("1"), StoreId::from("y").derive("1"));
        assert_ne!(Digest::of("a", &[b"bc"]), Digest::of("ab", &[b"c"]));
        assert_ne!(Digest::of("a", &[b"b", b"c"]), Digest::of("a", &[b"bc"]));
    }

    #[test]
    fn into_argument_infers_the_kind() {
        fn takes(id: impl Into<StreamId>) -> StreamId {
            id.into()
        }
        assert_eq!(takes(unique_id!("x")), takes("x"));
    }

    #[test]
    fn serializes_as_hex_in_json_and_as_raw_bytes_on_the_wire() {
        let id = StreamId::from(HEX);
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json, format!("\"{HEX}\""));
        assert_eq!(serde_json::from_str::<StreamId>(&json).unwrap(), id);
        let wire = postcard::to_stdvec(&id).unwrap();
        assert_eq!(wire, id.as_bytes());
        assert_eq!(postcard::from_bytes::<StreamId>(&wire).unwrap(), id);
        assert!(serde_json::from_str::<StreamId>("\"abc\"").is_err());
    }

    proptest! {
        #[test]
        fn names_of_any_length_agree(name in "\\PC{0,300}") {
            prop_assume!(name.len() <= 960);
            prop_assert_eq!(StreamId::from(name.as_str()), StreamId::named(&name));
        }

        #[test]
        fn text_round_trips(bytes in any::<[u8; 32]>()) {
            let id = UniqueId::from_bytes(bytes);
            prop_assert_eq!(id.to_string().parse::<UniqueId>().unwrap(), id);
        }
    }
}
