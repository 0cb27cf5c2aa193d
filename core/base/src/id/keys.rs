//! Node identities: Ed25519 keys (RFC 8032).

use std::cmp::Ordering;
use std::fmt;

use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use rand::Rng;
use serde::{Deserialize, Serialize};
use zeroize::ZeroizeOnDrop;

use crate::{Error, ErrorKind};

use super::crypto_cache::{add_to_cache, is_cached};
use super::{Digest, hex};

/// The identity of a node, which is its Ed25519 public key.
///
/// A node proves in every TLS handshake that it holds the matching [`SecretKey`]. The string form
/// of a peer id is 64 hexadecimal digits.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::id::*; }
/// use smalti::{PeerId, SecretKey};
///
/// let peer = SecretKey::from("only for tests").peer_id();
/// assert_eq!(peer.to_string().parse::<PeerId>().unwrap(), peer);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PeerId([u8; 32]);

impl Ord for PeerId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        super::compare(&self.0, &other.0)
    }
}

impl PartialOrd for PeerId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PeerId {
    /// Creates a peer id from a public key. The bytes are not validated until a signature is
    /// verified.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// use smalti::{PeerId, SecretKey};
    ///
    /// let peer = SecretKey::from("only for tests").peer_id();
    /// let stored: [u8; 32] = *peer.as_bytes();
    /// assert_eq!(PeerId::from_bytes(stored), peer);
    /// ```
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the public key.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Verifies that this peer has signed `message`.
    ///
    /// # Errors
    /// Fails if the signature does not match, or if the peer id is not a valid public key.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// let key = smalti::SecretKey::from("only for tests");
    /// let signature = key.sign(b"pay 10");
    /// assert!(key.peer_id().verify(b"pay 10", &signature).is_ok());
    /// assert!(key.peer_id().verify(b"pay 99", &signature).is_err());
    /// ```
    pub fn verify(&self, message: &[u8], signature: &Signature) -> Result<(), Error> {
        if is_cached(self, message, signature) {
            return Ok(());
        }
        let key = VerifyingKey::from_bytes(&self.0).map_err(|_| invalid_signature())?;
        // Verify strictly. A signature that only some implementations accept would split the
        // network.
        let checked = ed25519_dalek::Signature::from_bytes(&signature.to_bytes());
        key.verify_strict(message, &checked)
            .map_err(|_| invalid_signature())?;
        add_to_cache(self, message, signature);
        Ok(())
    }
}

crate::text_and_serde!(
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// let peer = smalti::SecretKey::from("only for tests").peer_id();
    /// println!("connected to {}", peer.short());
    /// ```
    impl [] for PeerId, "peer id",
    ///
    /// If this process has learned the node's name, this method and `Debug` use the name instead of
    /// the digits. If a node that started later has the same name, the result is `name#digits`. Use
    /// the result only for display, because it can change and a node chooses its own name.
    label = super::node_names::label
);

fn invalid_signature() -> Error {
    let message = "the signature does not match the peer and the message";
    Error::new(ErrorKind::PermissionDenied, message)
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature([u8; 32], [u8; 32]);

impl Signature {
    /// Creates a signature from its bytes (RFC 8032, section 5.1.6).
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 64]) -> Self {
        let mut r = [0; 32];
        let mut s = [0; 32];
        r.copy_from_slice(&bytes[..32]);
        s.copy_from_slice(&bytes[32..]);
        Self(r, s)
    }

    /// Returns the bytes of the signature.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 64] {
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&self.0);
        bytes[32..].copy_from_slice(&self.1);
        bytes
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({}…)", hex::encode(&self.0[..5]))
    }
}

/// The Ed25519 secret key of a node.
///
/// The key is zeroized when it is dropped, and `Debug` does not print it.
///
/// `From<&str>` decodes a string of 64 hexadecimal digits as the key itself, and hashes any other
/// string to derive a key. An attacker who guesses the string can impersonate the node.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_base::id::*; }
/// use smalti::SecretKey;
///
/// let key = SecretKey::from("only for tests");
/// let signature = key.sign(b"hello");
/// assert!(key.peer_id().verify(b"hello", &signature).is_ok());
/// ```
#[derive(Clone, ZeroizeOnDrop)]
pub struct SecretKey(
    // Includes the public key, because deriving the public key for each signature would double the
    // cost of signing.
    SigningKey,
);

impl SecretKey {
    /// Creates a key from its bytes (an RFC 8032 seed).
    ///
    /// # Examples
    /// ```no_run
    /// # mod smalti { pub use smalti_base::id::*; }
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::SecretKey;
    ///
    /// let bytes = std::fs::read("node.key")?;
    /// let key = SecretKey::from_bytes(bytes.as_slice().try_into()?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(SigningKey::from_bytes(&bytes))
    }

    /// Generates a random key. `rng` must be cryptographically secure and have a secret seed.
    ///
    /// # Examples
    /// ```no_run
    /// # mod smalti { pub use smalti_base::id::*; }
    /// # fn example(seed: [u8; 32]) {
    /// use rand::SeedableRng;
    /// use smalti::SecretKey;
    ///
    /// // `seed` is the result of `Network::random_seed`.
    /// let key = SecretKey::from_rng(&mut rand_chacha::ChaCha20Rng::from_seed(seed));
    /// # }
    /// ```
    #[must_use]
    pub fn from_rng(rng: &mut impl Rng) -> Self {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        Self::from_bytes(bytes)
    }

    /// Returns the bytes of the key. Keep them secret, because they allow impersonating the node.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Returns the public key, which identifies the node.
    #[must_use]
    pub fn peer_id(&self) -> PeerId {
        PeerId(self.0.verifying_key().to_bytes())
    }

    /// Signs `message`.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub use smalti_base::id::*; }
    /// let key = smalti::SecretKey::from("only for tests");
    /// let signature = key.sign(b"invoice 17");
    /// assert!(key.peer_id().verify(b"invoice 17", &signature).is_ok());
    /// ```
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Signature {
        Signature::from_bytes(&self.0.sign(message).to_bytes())
    }
}

impl From<&str> for SecretKey {
    fn from(text: &str) -> Self {
        Self::from_bytes(match hex::decode(text.as_bytes()) {
            Some(bytes) => bytes,
            None => *Digest::of("secret key", &[text.as_bytes()]).as_bytes(),
        })
    }
}

/// Parses exactly 64 hexadecimal digits, as printed by `smalti secret`.
///
/// Unlike `From<&str>`, which hashes any other string, parsing rejects a truncated or empty key.
impl std::str::FromStr for SecretKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex::parse("secret key", text).map(Self::from_bytes)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_key_parses_only_64_hexadecimal_digits() {
        let digits = "07".repeat(32);
        assert_eq!(digits.parse::<SecretKey>().unwrap().as_bytes(), &[7; 32]);
        assert!(digits[1..].parse::<SecretKey>().is_err());
        assert!("".parse::<SecretKey>().is_err());
    }

    #[test]
    fn signatures_verify_for_their_peer_and_message_only() {
        let a = SecretKey::from("a");
        let b = SecretKey::from("b");
        let signature = a.sign(b"hello");
        assert_eq!(a.peer_id().verify(b"hello", &signature), Ok(()));
        assert_eq!(
            a.peer_id().verify(b"hullo", &signature),
            Err(invalid_signature())
        );
        assert_eq!(
            b.peer_id().verify(b"hello", &signature),
            Err(invalid_signature())
        );
    }

    #[test]
    fn invalid_public_key_verifies_no_signature() {
        let signature = SecretKey::from("a").sign(b"hello");
        assert_eq!(
            PeerId::from_bytes([2; 32]).verify(b"hello", &signature),
            Err(invalid_signature())
        );
    }

    #[test]
    fn secret_key_is_redacted_in_debug_output() {
        assert_eq!(format!("{:?}", SecretKey::from("a")), "SecretKey(..)");
    }

    #[test]
    fn hexadecimal_string_is_decoded_as_the_key() {
        let key = SecretKey::from("seed");
        assert_eq!(
            SecretKey::from(hex::encode(key.as_bytes()).as_str()).peer_id(),
            key.peer_id()
        );
    }
}
