//! The admission handshake, which is the first frame in each direction on every connection.

use argon2::{Algorithm, Argon2, Params, Version};
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::CloseCode;
use crate::id::{Incarnation, NetworkId, PeerId, derive_once};
use crate::time::Duration;
use crate::wire::Side;

/// The maximum length of a hello in bytes.
pub const HELLO_LEN_MAX: usize = 4 * 1_024;

/// The time for which each side waits for the peer's hello.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The TLS exporter label for the keying material of admission proofs.
pub const HELLO_EXPORTER_LABEL: &[u8] = b"EXPORTER-smalti-hello";

/// The supported versions of all wire formats that are not versioned separately.
///
/// Two nodes are compatible if their ranges overlap. Raising `min` prevents rolling upgrades from
/// older versions.
pub const WIRE_VERSIONS: VersionRange = VersionRange { min: 17, max: 17 };

/// An inclusive range of wire protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version.
    pub max: u16,
}

impl VersionRange {
    /// Returns the newest version in both ranges, or `None` if the ranges do not overlap.
    #[must_use]
    pub fn newest_common(self, other: Self) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

/// The first message in each direction, which proves that the sender belongs to the network.
///
/// A hello never contains the network id, because the id is the only credential of a network that
/// has no secret. The layout must not change, so that nodes of any two versions can report a
/// version mismatch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The versions that the sender supports.
    pub versions: VersionRange,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The proof that the sender knows the network id, and the secret if the network has one.
    pub proof: [u8; 32],
}

/// The properties of a connection to which a proof is bound. Both sides know them.
#[derive(Clone, Copy, Debug)]
pub struct HelloContext {
    /// The network of the local node.
    pub network: NetworkId,
    /// The keying material that is exported from the connection with [`HELLO_EXPORTER_LABEL`].
    pub exporter: [u8; 32],
    /// The peer that initiated the connection.
    pub dialer: PeerId,
    /// The peer that accepted the connection.
    pub acceptor: PeerId,
}

/// The reason why a peer's handshake was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HelloError {
    /// The two ends have no wire version in common.
    #[error(
        "the peer supports wire versions {} to {}, but this node supports {} to {}; upgrade \
         Smalti on the older node",
        theirs.min, theirs.max, ours.min, ours.max
    )]
    WrongVersion {
        /// This node's versions.
        ours: VersionRange,
        /// The peer's versions.
        theirs: VersionRange,
    },
    /// The peer has another network id or secret. The proof does not reveal which one differs.
    #[error("the network id or secret differs; set the same id and secret on both nodes")]
    NotAdmitted,
}

impl HelloError {
    /// Returns the code with which the connection is closed.
    #[must_use]
    pub const fn close_code(self) -> CloseCode {
        match self {
            Self::WrongVersion { .. } => CloseCode::WRONG_VERSION,
            Self::NotAdmitted => CloseCode::NOT_ADMITTED,
        }
    }
}

impl Hello {
    /// Creates the hello of the node at `side`. The hello proves knowledge of `secret`, or of the
    /// network id if `secret` is `None`.
    #[must_use]
    pub fn new(
        side: Side,
        context: &HelloContext,
        secret: Option<&NetworkSecret>,
        incarnation: Incarnation,
    ) -> Self {
        let open = NetworkSecret::open(context.network);
        Self {
            versions: WIRE_VERSIONS,
            incarnation,
            proof: secret.unwrap_or(&open).prove(side, context),
        }
    }

    /// Verifies the hello of the peer at `peer_side`, and returns which of `secrets` it proves.
    ///
    /// If `secrets` is empty, the peer must prove the network id, and the result is `None`.
    ///
    /// # Errors
    /// [`HelloError::NotAdmitted`] if the proof is wrong, and otherwise
    /// [`HelloError::WrongVersion`] if the nodes have no wire version in common.
    pub fn verify<'a>(
        &self,
        peer_side: Side,
        context: &HelloContext,
        secrets: &'a [NetworkSecret],
    ) -> Result<Option<&'a NetworkSecret>, HelloError> {
        let proves = |secret: &NetworkSecret| secret.verify(peer_side, context, &self.proof);
        let proved = secrets.iter().find(|secret| proves(secret));
        let is_open = secrets.is_empty() && proves(&NetworkSecret::open(context.network));
        // The proof is checked first, so that an unauthenticated peer does not learn this node's
        // versions.
        if proved.is_none() && !is_open {
            return Err(HelloError::NotAdmitted);
        }
        match self.versions.newest_common(WIRE_VERSIONS) {
            Some(_) => Ok(proved),
            None => Err(HelloError::WrongVersion {
                ours: WIRE_VERSIONS,
                theirs: self.versions,
            }),
        }
    }
}

/// The key that the nodes of a private network share. It is zeroized on drop, and is never printed
/// or sent.
///
/// The key is a slow hash of the secret string, which itself is not stored. An attacker who has
/// observed a proof can test guesses of the string offline, at a cost of one hash each. The slow
/// hash only delays this attack, so the string must be hard to guess.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct NetworkSecret([u8; 32]);

impl NetworkSecret {
    /// Derives the key of `network` from `text` with Argon2id (RFC 9106). This takes tens of
    /// milliseconds of CPU time, and 19 MiB of memory. A secret of 64 hexadecimal digits, which
    /// `smalti secret` generates, cannot be guessed and is hashed with BLAKE3 instead.
    #[must_use]
    pub fn new(text: &str, network: NetworkId) -> Self {
        if let Some(key) = crate::id::hex::decode(text.as_bytes()) {
            return Self(blake3::keyed_hash(&key, network.as_bytes()).into());
        }
        Self(derive_once(text, network, || {
            // Every start of a node pays this cost, so it is the minimum that OWASP recommends.
            let params = Params::new(19 * 1_024, 2, 1, Some(32));
            let params = params.expect("the parameters are constants within Argon2's limits");
            let mut key = [0; 32];
            Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
                .hash_password_into(text.as_bytes(), network.as_bytes(), &mut key)
                .expect("the secret, salt and output lengths are within Argon2's limits");
            key
        }))
    }

    /// Returns the key of a network without a secret, which is derived from its id.
    fn open(network: NetworkId) -> Self {
        Self(blake3::derive_key(
            "smalti open network 1",
            network.as_bytes(),
        ))
    }

    /// Returns the proof that the node at `side` of the connection knows the secret.
    ///
    /// The exported keying material binds the proof to the connection, which prevents replay on
    /// another connection. The side and both peer ids are included to prevent reflection.
    #[must_use]
    pub fn prove(&self, side: Side, context: &HelloContext) -> [u8; 32] {
        self.mac(side, context).finalize().into_bytes().into()
    }

    /// Derives a subkey for `purpose`, which reveals neither the secret nor any other subkey.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.0)
    }

    fn verify(&self, side: Side, context: &HelloContext, proof: &[u8; 32]) -> bool {
        // Compares in constant time.
        self.mac(side, context).verify_slice(proof).is_ok()
    }

    fn mac(&self, side: Side, context: &HelloContext) -> Hmac<Sha256> {
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes keys of any length");
        mac.update(b"smalti network admission 1");
        mac.update(match side {
            Side::Dialer => b"dialer  ",
            Side::Acceptor => b"acceptor",
        });
        mac.update(&context.exporter);
        mac.update(context.dialer.as_bytes());
        mac.update(context.acceptor.as_bytes());
        mac.update(context.network.as_bytes());
        mac
    }
}

impl std::fmt::Debug for NetworkSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NetworkSecret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::SecretKey;

    fn context() -> HelloContext {
        HelloContext {
            network: NetworkId::from("net"),
            exporter: [7; 32],
            dialer: SecretKey::from("dialer").peer_id(),
            acceptor: SecretKey::from("acceptor").peer_id(),
        }
    }

    fn hello(secret: Option<&NetworkSecret>, side: Side) -> Hello {
        Hello::new(side, &context(), secret, Incarnation::from_bytes([1; 16]))
    }

    /// Verifies a hello, and returns whether it proved a secret.
    fn verified(
        hello: &Hello,
        side: Side,
        context: &HelloContext,
        secrets: &[NetworkSecret],
    ) -> Result<bool, HelloError> {
        let proved = hello.verify(side, context, secrets);
        proved.map(|secret| secret.is_some())
    }

    #[test]
    fn a_generated_secret_is_bound_to_its_network_without_a_slow_hash() {
        let network = context().network;
        let secret = NetworkSecret::new(&"07".repeat(32), network);
        assert_eq!(blake3::keyed_hash(&[7; 32], network.as_bytes()), secret.0);
    }

    #[test]
    fn equal_networks_and_secrets_are_admitted() {
        let secret = NetworkSecret::new("s", context().network);
        assert_eq!(
            verified(&hello(None, Side::Dialer), Side::Dialer, &context(), &[]),
            Ok(false)
        );
        let other = NetworkSecret::new("t", context().network);
        for side in [Side::Dialer, Side::Acceptor] {
            let hello = hello(Some(&secret), side);
            let accepted = [other.clone(), secret.clone()];
            let proved = hello.verify(side, &context(), &accepted).unwrap();
            assert_eq!(proved.map(|it| it.0), Some(secret.0));
        }
    }

    #[test]
    fn proof_is_bound_to_secret_side_connection_and_peers() {
        let secret = NetworkSecret::new("s", context().network);
        let other = NetworkSecret::new("t", context().network);
        let hello = hello(Some(&secret), Side::Dialer);
        let refused = Err(HelloError::NotAdmitted);
        assert_eq!(
            verified(
                &hello,
                Side::Dialer,
                &context(),
                std::slice::from_ref(&other)
            ),
            refused,
            "another secret"
        );
        assert_eq!(
            verified(
                &hello,
                Side::Acceptor,
                &context(),
                std::slice::from_ref(&secret)
            ),
            refused,
            "reflected"
        );
        let replayed = HelloContext {
            exporter: [8; 32],
            ..context()
        };
        assert_eq!(
            verified(
                &hello,
                Side::Dialer,
                &replayed,
                std::slice::from_ref(&secret)
            ),
            refused,
            "replayed"
        );
        let swapped = HelloContext {
            dialer: context().acceptor,
            acceptor: context().dialer,
            ..context()
        };
        assert_eq!(
            verified(
                &hello,
                Side::Dialer,
                &swapped,
                std::slice::from_ref(&secret)
            ),
            refused,
            "other peers"
        );
    }

    #[test]
    fn secret_on_only_one_side_is_rejected() {
        let secret = NetworkSecret::new("s", context().network);
        let refused = Err(HelloError::NotAdmitted);
        let with = hello(Some(&secret), Side::Dialer);
        let without = hello(None, Side::Dialer);
        assert_eq!(verified(&with, Side::Dialer, &context(), &[]), refused);
        assert_eq!(
            verified(
                &without,
                Side::Dialer,
                &context(),
                std::slice::from_ref(&secret)
            ),
            refused
        );
    }

    #[test]
    fn other_networks_and_versions_are_rejected_with_their_codes() {
        let elsewhere = HelloContext {
            network: NetworkId::from("other"),
            ..context()
        };
        let mut stranger = hello(None, Side::Dialer);
        stranger.versions = VersionRange { min: 90, max: 92 };
        let error = stranger.verify(Side::Dialer, &elsewhere, &[]).unwrap_err();
        assert_eq!(error.close_code(), CloseCode::NOT_ADMITTED);
        let mut future = hello(None, Side::Dialer);
        future.versions = VersionRange { min: 90, max: 92 };
        let error = future.verify(Side::Dialer, &context(), &[]).unwrap_err();
        assert_eq!(error.close_code(), CloseCode::WRONG_VERSION);
    }

    #[test]
    fn newest_common_version_is_selected() {
        let range = |min, max| VersionRange { min, max };
        assert_eq!(range(1, 3).newest_common(range(2, 9)), Some(3));
        assert_eq!(range(2, 9).newest_common(range(1, 2)), Some(2));
        assert_eq!(range(1, 1).newest_common(range(2, 3)), None);
    }
}
