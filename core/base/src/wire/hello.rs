//! The first frame each way on every connection.

use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::CloseCode;
use crate::id::{Incarnation, NetworkId, PeerId, derive_once};
use crate::time::Duration;
use crate::wire::Side;

/// The longest hello, in bytes.
pub const HELLO_LEN_MAX: usize = 4 * 1_024;

/// How long a hello is waited for, at either end.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The label under which the keying material of admission proofs is exported.
pub const HELLO_EXPORTER_LABEL: &[u8] = b"EXPORTER-smalti-hello";

/// The version of everything on the wire that has no version of its own. Two nodes understand each other
/// where their ranges overlap. To raise `min` ends upgrades node by node from the versions below it.
pub const WIRE_VERSIONS: VersionRange = VersionRange { min: 10, max: 10 };

/// A range of wire versions, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest version understood.
    pub min: u16,
    /// The newest version understood.
    pub max: u16,
}

impl VersionRange {
    /// The newest version that both understand.
    #[must_use]
    pub fn newest_common(self, other: Self) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

/// The first message in each direction, which proves that the sender belongs to the network.
///
/// It never contains the network id, because the id alone admits a peer to a network without a
/// secret. The layout must not change, so that nodes of any two versions can report the mismatch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The versions that the sender understands.
    pub versions: VersionRange,
    /// The sender's run.
    pub incarnation: Incarnation,
    /// The proof that the sender knows the network id, and the secret if the network has one.
    pub proof: [u8; 32],
}

/// What both ends of one connection know, and a proof is bound to.
#[derive(Clone, Copy, Debug)]
pub struct HelloContext {
    /// The network of the judging node.
    pub network: NetworkId,
    /// Keying material of the connection, under [`HELLO_EXPORTER_LABEL`].
    pub exporter: [u8; 32],
    /// The peer that has dialled.
    pub dialer: PeerId,
    /// The peer that was dialled.
    pub acceptor: PeerId,
}

/// Why a peer's hello is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HelloError {
    /// The two ends have no wire version in common.
    #[error(
        "the peer's version of Smalti speaks wire versions {} to {}, this node's {} to {}; upgrade the older one",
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
    /// The code with which the connection is closed.
    #[must_use]
    pub const fn close_code(self) -> CloseCode {
        match self {
            Self::WrongVersion { .. } => CloseCode::WRONG_VERSION,
            Self::NotAdmitted => CloseCode::NOT_ADMITTED,
        }
    }
}

impl Hello {
    /// Creates the hello of the node at `side`, which proves `secret` or only the network id.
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
    pub fn judge<'a>(
        &self,
        peer_side: Side,
        context: &HelloContext,
        secrets: &'a [NetworkSecret],
    ) -> Result<Option<&'a NetworkSecret>, HelloError> {
        let proves = |secret: &NetworkSecret| secret.verify(peer_side, context, &self.proof);
        let proved = secrets.iter().find(|secret| proves(secret));
        let is_open = secrets.is_empty() && proves(&NetworkSecret::open(context.network));
        // The proof is checked first, so that a stranger does not learn this node's versions.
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

/// What nodes of a closed network share. Erased from memory when dropped, never shown and never sent.
///
/// Only a slow hash of the text is kept: a proof that was seen allows guesses at the text, and each guess
/// costs [`STRETCH_ROUNDS`](Self::STRETCH_ROUNDS) rounds. Choose a text that cannot be guessed all the same.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct NetworkSecret([u8; 32]);

impl NetworkSecret {
    /// Rounds of PBKDF2-HMAC-SHA256 (RFC 8018, section 5.2): tens of milliseconds at a node's start.
    pub const STRETCH_ROUNDS: u32 = 100_000;

    /// Derives the secret of `network` from `text`. Takes tens of milliseconds of CPU.
    #[must_use]
    pub fn new(text: &str, network: NetworkId) -> Self {
        Self(derive_once(text, network, || {
            let mut key = [0; 32];
            pbkdf2::pbkdf2_hmac::<Sha256>(
                text.as_bytes(),
                network.as_bytes(),
                Self::STRETCH_ROUNDS,
                &mut key,
            );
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

    /// The proof that the end at `side` of the connection knows the secret.
    ///
    /// It is bound to the connection by the exporter, so it cannot be replayed on another, and to the side
    /// and both identities, so it cannot be reflected on the same.
    #[must_use]
    pub fn prove(&self, side: Side, context: &HelloContext) -> [u8; 32] {
        self.mac(side, context).finalize().into_bytes().into()
    }

    /// A value for `purpose` that tells nothing of the secret, nor of the value for any other purpose.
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

    /// Whether a hello is admitted, and by a secret.
    fn judged(
        hello: &Hello,
        side: Side,
        context: &HelloContext,
        secrets: &[NetworkSecret],
    ) -> Result<bool, HelloError> {
        let proved = hello.judge(side, context, secrets);
        proved.map(|secret| secret.is_some())
    }

    #[test]
    fn equal_networks_and_secrets_are_admitted() {
        let secret = NetworkSecret::new("s", context().network);
        assert_eq!(
            judged(&hello(None, Side::Dialer), Side::Dialer, &context(), &[]),
            Ok(false)
        );
        let other = NetworkSecret::new("t", context().network);
        for side in [Side::Dialer, Side::Acceptor] {
            let hello = hello(Some(&secret), side);
            let accepted = [other.clone(), secret.clone()];
            let proved = hello.judge(side, &context(), &accepted).unwrap();
            assert_eq!(proved.map(|it| it.0), Some(secret.0));
        }
    }

    #[test]
    fn a_proof_is_worth_nothing_elsewhere() {
        let secret = NetworkSecret::new("s", context().network);
        let other = NetworkSecret::new("t", context().network);
        let hello = hello(Some(&secret), Side::Dialer);
        let refused = Err(HelloError::NotAdmitted);
        assert_eq!(
            judged(
                &hello,
                Side::Dialer,
                &context(),
                std::slice::from_ref(&other)
            ),
            refused,
            "another secret"
        );
        assert_eq!(
            judged(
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
            judged(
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
            judged(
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
    fn secrets_are_had_by_both_or_by_none() {
        let secret = NetworkSecret::new("s", context().network);
        let refused = Err(HelloError::NotAdmitted);
        let with = hello(Some(&secret), Side::Dialer);
        let without = hello(None, Side::Dialer);
        assert_eq!(judged(&with, Side::Dialer, &context(), &[]), refused);
        assert_eq!(
            judged(
                &without,
                Side::Dialer,
                &context(),
                std::slice::from_ref(&secret)
            ),
            refused
        );
    }

    #[test]
    fn other_networks_and_versions_are_refused_with_their_codes() {
        let elsewhere = HelloContext {
            network: NetworkId::from("other"),
            ..context()
        };
        let mut stranger = hello(None, Side::Dialer);
        stranger.versions = VersionRange { min: 90, max: 92 };
        let error = stranger.judge(Side::Dialer, &elsewhere, &[]).unwrap_err();
        assert_eq!(error.close_code(), CloseCode::NOT_ADMITTED);
        let mut future = hello(None, Side::Dialer);
        future.versions = VersionRange { min: 90, max: 92 };
        let error = future.judge(Side::Dialer, &context(), &[]).unwrap_err();
        assert_eq!(error.close_code(), CloseCode::WRONG_VERSION);
    }

    #[test]
    fn the_newest_common_version_is_taken() {
        let range = |min, max| VersionRange { min, max };
        assert_eq!(range(1, 3).newest_common(range(2, 9)), Some(3));
        assert_eq!(range(2, 9).newest_common(range(1, 2)), Some(2));
        assert_eq!(range(1, 1).newest_common(range(2, 3)), None);
    }
}
