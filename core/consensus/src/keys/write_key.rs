//! The secret key of a group's members and writing clients, and the public key that verifies them.

use std::fmt;

use rand::Rng;
use smalti_base::error::Error;
use smalti_base::id::{PeerId, SecretKey, Signature, UniqueId};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::key::{GroupKey, derive_from_name, derive_from_secret};

/// The 32-byte secret that authorizes a node to replicate a group and to write to it.
///
/// A node without this key can only be a read-only client. A node proves that it has the key with a
/// signature, which its peers check with the [`WriteVerifier`]. The verifier cannot be used to
/// impersonate a member, so all clients can share it. The key is never sent, is erased from memory
/// when it is dropped, and is not shown by `Debug`.
///
/// The verifier allows offline guessing, so use a random secret. The secret must differ from the
/// [group key](super::GroupKey), which read-only clients know.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
/// use smalti::groups::{WriteKey, WriteVerifier};
///
/// let secret = "7f83b1657ff1fc53b92dc18148a1d65dfc2d4b1fa3d677284addd200126d9069";
/// let key = WriteKey::from_secret(secret);
///
/// // The verifier is not secret, so it can be sent to clients in plain text.
/// let text = key.verifier().to_string();
/// let verifier: WriteVerifier = text.parse()?;
/// assert_eq!(verifier, key.verifier());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct WriteKey([u8; 32]);

impl WriteKey {
    /// Creates a key from a public name, for tests and simulations.
    ///
    /// **Any node that knows or guesses the name can write.** The key only prevents a client from
    /// writing by accident. The name must be a constant, so a secret that was read at run time is
    /// not accepted.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// use smalti::groups::WriteKey;
    ///
    /// let key = WriteKey::named("test-writers");
    /// assert_eq!(key.verifier(), WriteKey::named("test-writers").verifier());
    /// ```
    #[must_use]
    pub fn named(name: &'static str) -> Self {
        Self(derive_from_name(
            UniqueId::from(name),
            "smalti 1 named write key",
        ))
    }

    /// Creates a key from a secret, as `smalti group --write-key` does.
    ///
    /// A secret of 64 hexadecimal digits is used directly. Any other string is hashed with
    /// Argon2id, with the cost and the rules of
    /// [`GroupKey::from_secret`](super::GroupKey::from_secret).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// use smalti::groups::WriteKey;
    ///
    /// let key = WriteKey::from_secret(&std::env::var("WRITE_SECRET")?);
    /// # Ok::<(), std::env::VarError>(())
    /// ```
    #[must_use]
    pub fn from_secret(secret: &str) -> Self {
        let mut key = Self([0; 32]);
        derive_from_secret(secret, b"smalti write key 1", &mut key.0);
        key
    }

    /// Returns whether the key was created from an empty string or is all zeros. Joining a group
    /// with such a key fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// use smalti::groups::WriteKey;
    ///
    /// // Detects a secret that is missing from the configuration.
    /// assert!(WriteKey::from_secret("").is_empty());
    /// ```
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0 == [0; 32]
    }

    /// Creates a key from 32 bytes, which must be secret and uniformly random. No key derivation is
    /// applied.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::WriteKey;
    ///
    /// let bytes = std::fs::read("write.key")?;
    /// let key = WriteKey::from_bytes(bytes.as_slice().try_into()?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Generates a key with `rng`, which must be cryptographically secure and have a secret seed.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// # fn example(seed: [u8; 32]) {
    /// use rand::SeedableRng;
    /// use smalti::groups::WriteKey;
    ///
    /// // `seed` is the result of `Network::random_seed`.
    /// let key = WriteKey::from_rng(&mut rand_chacha::ChaCha20Rng::from_seed(seed));
    /// # }
    /// ```
    #[must_use]
    pub fn from_rng(rng: &mut impl Rng) -> Self {
        let mut key = Self([0; 32]);
        rng.fill_bytes(&mut key.0);
        key
    }

    /// Returns the bytes of the key, for distribution to other writers. Keep them secret, because
    /// any node that has them can write.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// # fn example(
    /// #     write_key: smalti::groups::WriteKey,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// std::fs::write("/run/secrets/write.key", write_key.as_bytes())?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the public key that verifies this key's signatures. The verifier does not reveal the
    /// key, but allows guesses to be tested offline.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// # fn example(write_key: smalti::groups::WriteKey) {
    /// // Read-only clients need only the verifier.
    /// println!("WRITE_VERIFIER={}", write_key.verifier());
    /// # }
    /// ```
    #[must_use]
    pub fn verifier(&self) -> WriteVerifier {
        WriteVerifier(*self.signer().peer_id().as_bytes())
    }

    /// Returns the signing key for write proofs, which is derived for this purpose only.
    pub(crate) fn signer(&self) -> SecretKey {
        let seed = Zeroizing::new(blake3::derive_key("smalti 1 proof of a write key", &self.0));
        SecretKey::from_bytes(*seed)
    }
}

impl fmt::Debug for WriteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WriteKey(..)")
    }
}

/// The public half of a [`WriteKey`], with which a node verifies that a peer has that key.
///
/// A read-only client needs the verifier to connect to a group that has a write key. `Display` and
/// `FromStr` use 64 hexadecimal digits.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
/// use smalti::groups::{WriteKey, WriteVerifier};
///
/// // A writer publishes the verifier.
/// let published = WriteKey::named("test-writers").verifier().to_string();
///
/// // A client parses it from its configuration.
/// let verifier: WriteVerifier = published.parse()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteVerifier([u8; 32]);

impl WriteVerifier {
    /// Creates a verifier from the bytes of an Ed25519 public key. The bytes are not validated, but
    /// an invalid key fails every verification.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::WriteVerifier;
    ///
    /// let bytes = std::fs::read("writers.pub")?;
    /// let verifier = WriteVerifier::from_bytes(bytes.as_slice().try_into()?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the Ed25519 public key (RFC 8032).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// # fn example(
    /// #     write_key: smalti::groups::WriteKey,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// std::fs::write("writers.pub", write_key.verifier().as_bytes())?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Verifies that a holder of the write key has signed `message`.
    pub(crate) fn verify(&self, message: &[u8], signature: &Signature) -> Result<(), Error> {
        PeerId::from_bytes(self.0).verify(message, signature)
    }
}

smalti_base::text_and_serde!(
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::keys::*; } }
    /// let verifier = smalti::groups::WriteKey::named("test-writers").verifier();
    /// assert_eq!(verifier.short(), verifier.to_string()[..10]);
    /// ```
    impl [] for WriteVerifier, "write verifier"
);

/// The write policy of a group, as one of its members knows it.
#[derive(Clone, Debug)]
pub enum WriteAccess {
    /// Every node that knows the group key may be a member and write.
    Open,
    /// Only holders of this write key may be members and write.
    Writer(WriteKey),
}

impl WriteAccess {
    /// Returns the group's verifier, or `None` if the group has no write key.
    #[must_use]
    pub fn verifier(&self) -> Option<WriteVerifier> {
        match self {
            Self::Open => None,
            Self::Writer(key) => Some(key.verifier()),
        }
    }

    /// Returns the key with which the members of the group of `key` sign.
    pub(crate) fn signer(&self, key: &GroupKey) -> SecretKey {
        match self {
            Self::Open => key.signer(),
            Self::Writer(key) => key.signer(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_key_derivation_is_stable() {
        let key = WriteKey::from_secret("correct horse battery staple");
        // Changing the derivation would separate members that share a secret.
        assert_eq!(
            key.verifier().to_string(),
            "ed58e09cf7afc88913b18da837cf052a916adc6ab60ed5ba7d393dea090d2bb9"
        );
        let digits = smalti_base::id::hex::encode(key.as_bytes());
        assert_eq!(WriteKey::from_secret(&digits).verifier(), key.verifier());
        // The group key from the same passphrase must differ, so that it does not reveal the write
        // key.
        let of_group = "bdf6323f5dabd7a88720848df15e68844b8f3dddbc309b7a01492b1119f5eaf7";
        assert_ne!(digits, of_group);
    }

    #[test]
    fn only_the_write_key_signs_for_its_verifier() {
        let key = WriteKey::from_bytes([1; 32]);
        let signature = key.signer().sign(b"message");
        assert_eq!(key.verifier().verify(b"message", &signature), Ok(()));
        let other = WriteKey::from_bytes([2; 32]).verifier();
        assert!(other.verify(b"message", &signature).is_err());
        // A node key with the same bytes cannot sign for the verifier either.
        let posing = SecretKey::from_bytes([1; 32]).sign(b"message");
        let verified = key.verifier().verify(b"message", &posing);
        assert!(verified.is_err());
    }

    #[test]
    fn verifier_displays_as_hex_and_encodes_as_bytes() {
        let verifier = WriteKey::from_bytes([1; 32]).verifier();
        assert_eq!(verifier.to_string().parse(), Ok(verifier));
        let bytes = smalti_base::wire::encode(&verifier).unwrap();
        assert_eq!(bytes[..], verifier.as_bytes()[..]);
        let error = "xyz".parse::<WriteVerifier>().unwrap_err().to_string();
        assert!(error.contains("write verifier"), "{error}");
    }

    #[test]
    fn debug_output_hides_the_write_key() {
        let key = WriteKey::from_bytes([7; 32]);
        assert_eq!(format!("{key:?}"), "WriteKey(..)");
        let shown = format!("{:?}", WriteAccess::Writer(key));
        assert_eq!(shown, "Writer(WriteKey(..))");
    }
}
