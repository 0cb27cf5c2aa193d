//! The secret that the members of a group share.

use std::fmt;

use argon2::{Algorithm, Argon2, Params, Version};
use rand::Rng;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, PeerId, SecretKey, Signature, UniqueId, hex};
use smalti_base::wire::ProofKey;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::WriteVerifier;

/// The key that identifies a group and authorizes its members.
///
/// | Constructor | Who can join | Cost |
/// | --- | --- | --- |
/// | [`named`](Self::named) | every node of the network | one hash |
/// | [`from_secret`](Self::from_secret) with 64 hexadecimal digits | nodes with the secret | none |
/// | [`from_secret`](Self::from_secret) with a passphrase | nodes with the secret | Argon2id |
/// | `random`, [`from_bytes`](Self::from_bytes) | nodes with the key | none |
///
/// The key is never sent, is erased from memory when it is dropped, and is not shown by `Debug`.
/// `Display` shows the name of a named key, and otherwise a prefix of the public group id.
///
/// # Examples
///
/// ```
/// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
/// use smalti::GroupKey;
///
/// let public = GroupKey::named("sequencer");
/// assert_eq!(public.to_string(), "sequencer");
///
/// // The output of `smalti secret`, usually read from a file or the environment.
/// let secret = "7f83b1657ff1fc53b92dc18148a1d65dfc2d4b1fa3d677284addd200126d9069";
/// let private = GroupKey::from_secret(secret);
/// assert!(!secret.contains(&private.to_string()));
/// ```
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct GroupKey {
    bytes: [u8; 32],
    #[zeroize(skip)]
    name: Option<&'static str>,
}

impl GroupKey {
    /// The Argon2id memory cost for deriving a key from a passphrase, in KiB.
    pub const KDF_MEMORY_KIB: u32 = 64 * 1_024;
    /// The number of Argon2id passes.
    pub const KDF_PASSES: u32 = 3;
    /// The Argon2id degree of parallelism.
    pub const KDF_LANES: u32 = 4;

    /// Creates a key from a public name. Every node of the network can join the group.
    ///
    /// **The name is not a secret.** The name appears as the group's default name in logs, metrics
    /// and inspections. Joining fails if the name is empty.
    ///
    /// The name must be a constant, so a secret that was read at run time is not accepted. For a
    /// public name that is computed at run time, use `GroupKey::from(UniqueId::from(name))`.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// use smalti::GroupKey;
    ///
    /// let key = GroupKey::named("orders");
    /// assert_eq!(key.to_string(), "orders");
    /// ```
    ///
    /// Passing a secret as the name does not compile:
    ///
    /// ```compile_fail,E0597
    /// # use smalti_consensus::keys::GroupKey;
    /// let secret = std::env::var("GROUP_SECRET").unwrap();
    /// let key = GroupKey::named(&secret);
    /// ```
    #[must_use]
    pub fn named(name: &'static str) -> Self {
        let mut key = Self::from(UniqueId::from(name));
        // Set the name from the argument, because a `UniqueId` does not retain its name if the
        // process's table of names is full.
        key.name = Some(name).filter(|it| (1..=100).contains(&it.len()));
        key
    }

    /// Creates a key from a secret, as `smalti group --group-secret` does.
    ///
    /// A secret of 64 hexadecimal digits, as printed by `smalti secret`, is used directly. Any
    /// other string is a passphrase and is hashed with Argon2id, which blocks the thread for 0.1 to
    /// 0.2 s (seconds in an unoptimized build) and uses 64 MiB. Derive such a key once and clone
    /// it.
    ///
    /// The group id is public and the salt is constant, so a weak passphrase can be guessed
    /// offline. A trailing line ending is ignored. Joining fails if the secret is empty or only
    /// whitespace.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// use smalti::GroupKey;
    ///
    /// let key = GroupKey::from_secret(&std::env::var("GROUP_SECRET")?);
    /// # Ok::<(), std::env::VarError>(())
    /// ```
    #[must_use]
    pub fn from_secret(secret: &str) -> Self {
        let mut key = Self::from_bytes([0; 32]);
        derive_from_secret(secret, b"smalti group key 1", &mut key.bytes);
        key
    }

    /// Returns the name of a [named](Self::named) key, or `None` for a secret key and for a name of
    /// more than 100 bytes.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// use smalti::GroupKey;
    ///
    /// assert_eq!(GroupKey::named("orders").name(), Some("orders"));
    /// assert_eq!(GroupKey::from_bytes([7; 32]).name(), None);
    /// ```
    #[must_use]
    pub const fn name(&self) -> Option<&'static str> {
        self.name
    }

    /// Returns whether the key was created from an empty string or is all zeros. Joining a group
    /// with such a key fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// use smalti::GroupKey;
    ///
    /// // Detects a secret that is missing from the configuration.
    /// assert!(GroupKey::from_secret("").is_empty());
    /// ```
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes == [0; 32]
    }

    /// Creates a key from 32 bytes, which must be secret and uniformly random. No key derivation is
    /// applied.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::GroupKey;
    ///
    /// let bytes = std::fs::read("group.key")?;
    /// let key = GroupKey::from_bytes(bytes.as_slice().try_into()?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self { bytes, name: None }
    }

    /// Generates a key with `rng`, which must be cryptographically secure and have a secret seed.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// # fn example(seed: [u8; 32]) {
    /// use rand::SeedableRng;
    /// use smalti::GroupKey;
    ///
    /// // `seed` is the result of `Network::random_seed`.
    /// let key = GroupKey::from_rng(&mut rand_chacha::ChaCha20Rng::from_seed(seed));
    /// # }
    /// ```
    #[must_use]
    pub fn from_rng(rng: &mut impl Rng) -> Self {
        let mut key = Self::from_bytes([0; 32]);
        rng.fill_bytes(&mut key.bytes);
        key
    }

    /// Returns the bytes of the key, for distribution to other members. Keep them secret, because
    /// any node that has them can join the group.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub use smalti_consensus::keys::GroupKey; }
    /// # fn example(key: smalti::GroupKey) -> Result<(), Box<dyn std::error::Error>> {
    /// std::fs::write("/run/secrets/group.key", key.as_bytes())?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.bytes
    }

    /// Returns the id of the group with this key and the write verifier `writers`.
    ///
    /// The id depends on nothing else, so all other options of a group and their defaults can
    /// change. The id is public, and does not reveal whether two groups share a key.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// use smalti::groups::{GroupKey, WriteKey};
    ///
    /// let key = GroupKey::named("orders");
    /// let verifier = WriteKey::named("test-writers").verifier();
    /// assert_ne!(key.group_id(None), key.group_id(Some(&verifier)));
    /// ```
    #[must_use]
    pub fn group_id(&self, writers: Option<&WriteVerifier>) -> GroupId {
        self.public_key(writers).group_id()
    }

    /// Returns the key that verifies the signatures of the group's writers.
    pub(crate) fn public_key(&self, writers: Option<&WriteVerifier>) -> PublicKey {
        let key = writers.map_or_else(|| *self.signer().peer_id().as_bytes(), |it| *it.as_bytes());
        let secret = self.derive("smalti 1 salt of a group id");
        let salt = Digest::of("smalti group salt", &[&secret[..], &key]);
        PublicKey { key, salt }
    }

    /// Returns the signing key of the writers of a group that has no write key.
    pub(crate) fn signer(&self) -> SecretKey {
        SecretKey::from_bytes(*self.derive("smalti 1 signing key of a group"))
    }

    /// Returns the key for the proofs of this group key.
    pub(crate) fn proof_key(&self) -> ProofKey {
        ProofKey::derive(&self.bytes)
    }

    /// Derives a subkey for `purpose`, which reveals nothing about this key or about other subkeys.
    fn derive(&self, purpose: &str) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(blake3::derive_key(purpose, &self.bytes))
    }
}

/// The public key of a group's writers. The group id commits to this key, so a node that knows only
/// the id can verify signatures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublicKey {
    pub(crate) key: [u8; 32],
    /// Distinguishes groups that share a write key.
    pub(crate) salt: Digest,
}

impl PublicKey {
    pub(crate) fn group_id(&self) -> GroupId {
        Digest::of("group id 3", &[&self.key, self.salt.as_bytes()]).into()
    }

    /// Returns this key as a [`WriteVerifier`]. If the group has a write key, the result is the
    /// verifier of that write key.
    pub(super) const fn verifier(&self) -> WriteVerifier {
        WriteVerifier::from_bytes(self.key)
    }

    pub(crate) fn verify(&self, message: &[u8], signature: &Signature) -> bool {
        let key = PeerId::from_bytes(self.key);
        key.verify(message, signature).is_ok()
    }
}

impl fmt::Debug for GroupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GroupKey(..)")
    }
}

impl fmt::Display for GroupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name {
            Some(name) => f.pad(name),
            None => f.pad(&self.group_id(None).short()),
        }
    }
}

/// Creates a [named](GroupKey::named) key. The id and its name are public.
impl From<UniqueId> for GroupKey {
    fn from(id: UniqueId) -> Self {
        Self {
            bytes: derive_from_name(id, "smalti 1 named group key"),
            name: id.name(),
        }
    }
}

/// Derives the bytes of a named key. An empty name results in the empty key, which is rejected.
pub(super) fn derive_from_name(name: UniqueId, purpose: &str) -> [u8; 32] {
    if name == UniqueId::from("") {
        return [0; 32];
    }
    blake3::derive_key(purpose, name.as_bytes())
}

/// Derives `key` from `text` as [`GroupKey::from_secret`] describes. Each kind of key has its own
/// `salt`, so that the same passphrase results in unrelated keys.
pub(super) fn derive_from_secret(text: &str, salt: &[u8], key: &mut [u8; 32]) {
    // The CLI also removes the line ending of a secret file, and both must derive the same key.
    let text = text.trim_end_matches(['\r', '\n']);
    // An unset variable expands to an empty string. No group can be joined with the resulting key.
    if text.trim().is_empty() {
        *key = [0; 32];
        return;
    }
    if let Some(bytes) = hex::decode(text.as_bytes()) {
        *key = bytes;
        return;
    }
    let params = Params::new(
        GroupKey::KDF_MEMORY_KIB,
        GroupKey::KDF_PASSES,
        GroupKey::KDF_LANES,
        Some(32),
    );
    let params = params.expect("the parameters are constants within Argon2's limits");
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(text.as_bytes(), salt, key)
        .expect("the passphrase, salt and output lengths are within Argon2's limits");
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn passphrase_derivation_is_stable() {
        let key = GroupKey::from_secret("correct horse battery staple");
        // Changing the derivation would separate members that share a secret.
        assert_eq!(
            Digest::from_bytes(*key.as_bytes()).to_string(),
            "bdf6323f5dabd7a88720848df15e68844b8f3dddbc309b7a01492b1119f5eaf7"
        );
        assert_ne!(
            key.as_bytes(),
            GroupKey::from_secret("correct horse").as_bytes()
        );
    }

    #[test]
    fn hexadecimal_secret_is_used_as_the_key() {
        let key = GroupKey::from_rng(&mut ChaCha8Rng::seed_from_u64(1));
        let text = Digest::from_bytes(*key.as_bytes()).to_string();
        assert_eq!(GroupKey::from_secret(&text).as_bytes(), key.as_bytes());
        assert_eq!(
            GroupKey::from_bytes(*key.as_bytes()).as_bytes(),
            key.as_bytes()
        );
    }

    #[test]
    fn a_named_key_depends_only_on_its_name() {
        let key = GroupKey::named("orders");
        let at_run_time = GroupKey::from(UniqueId::from("orders".to_owned()));
        assert_eq!(key.as_bytes(), at_run_time.as_bytes());
        assert_ne!(key.as_bytes(), GroupKey::named("prices").as_bytes());
        assert_ne!(
            key.as_bytes(),
            crate::keys::WriteKey::named("orders").as_bytes()
        );
        assert!(!key.is_empty() && GroupKey::named("").is_empty());
    }

    #[test]
    fn display_shows_only_public_values() {
        assert_eq!(GroupKey::named("orders").to_string(), "orders");
        let key = GroupKey::from_secret(&"01".repeat(32));
        assert_eq!(key.to_string(), "73222b680a");
    }

    #[test]
    fn subkeys_differ_by_purpose() {
        let key = GroupKey::from_bytes([7; 32]);
        assert_ne!(*key.derive("a"), *key.derive("b"));
        assert_ne!(*key.derive("a"), *key.as_bytes());
    }

    #[test]
    fn group_id_depends_on_the_key_and_the_write_verifier() {
        let key = GroupKey::from_bytes([1; 32]);
        let other = GroupKey::from_bytes([2; 32]);
        let writers = [3, 4].map(|byte| WriteVerifier::from_bytes([byte; 32]));
        let ids = [
            key.group_id(None),
            other.group_id(None),
            key.group_id(Some(&writers[0])),
            key.group_id(Some(&writers[1])),
        ];
        assert_eq!(BTreeSet::from(ids).len(), ids.len());
        // Changing the derivation would hide the groups in existing data directories.
        assert_eq!(
            ids[0].to_string(),
            "73222b680ab4cfe842a5987360867b6a3dd0f62b2717d38deb3de0404d927a9d"
        );
        assert_ne!(ids[0].as_bytes(), key.as_bytes());
        assert_ne!(*ids[0].as_bytes(), *key.signer().peer_id().as_bytes());
    }

    #[test]
    fn debug_output_hides_the_group_key() {
        assert_eq!(
            format!("{:?}", GroupKey::from_bytes([7; 32])),
            "GroupKey(..)"
        );
    }
}
