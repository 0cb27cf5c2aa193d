//! The admission handshake, which is the first frame in each direction on every connection.

use argon2::{Algorithm, Argon2, Params, Version};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::{
    ChannelBinding, CloseCode, Proof, ProofKey, Purpose, VersionRange, WIRE_VERSIONS, WireVersion,
};
use crate::id::{Incarnation, NetworkId, derive_once};
use crate::time::Duration;

/// The maximum length of a hello in bytes.
pub const HELLO_LEN_MAX: usize = 4 * 1_024;

/// The time for which each side waits for the peer's hello.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub proof: Proof,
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
    /// Creates this node's hello for the connection of `binding`. The hello proves knowledge of
    /// `secret`, or of the network id if `secret` is `None`.
    #[must_use]
    pub fn new(
        binding: &ChannelBinding,
        network: NetworkId,
        secret: Option<&NetworkSecret>,
        incarnation: Incarnation,
    ) -> Self {
        let open = NetworkSecret::open(network);
        let transcript = binding.local_transcript(Purpose::Hello(network));
        Self {
            versions: WIRE_VERSIONS,
            incarnation,
            proof: secret.unwrap_or(&open).proof_key().prove(&transcript),
        }
    }

    /// Verifies the hello of the peer of `binding`, and returns which of `secrets` it proves.
    ///
    /// If `secrets` is empty, the peer must prove the network id, and the result is `None`.
    ///
    /// # Errors
    /// [`HelloError::NotAdmitted`] if the proof is wrong, and otherwise
    /// [`HelloError::WrongVersion`] if the nodes have no wire version in common.
    pub fn verify<'a>(
        &self,
        binding: &ChannelBinding,
        network: NetworkId,
        secrets: &'a [NetworkSecret],
    ) -> Result<Option<&'a NetworkSecret>, HelloError> {
        let transcript = binding.peer_transcript(Purpose::Hello(network));
        let proves = |secret: &NetworkSecret| secret.proof_key().verify(&transcript, &self.proof);
        let proved = secrets.iter().find(|secret| proves(secret));
        let is_open = secrets.is_empty() && proves(&NetworkSecret::open(network));
        // The proof is checked first, so that an unauthenticated peer does not learn this node's
        // versions.
        if proved.is_none() && !is_open {
            return Err(HelloError::NotAdmitted);
        }
        self.negotiate(WIRE_VERSIONS).map(|_| proved)
    }

    /// Returns the version that the sender and a node with the versions `ours` use.
    ///
    /// # Errors
    /// [`HelloError::WrongVersion`] if the nodes have no wire version in common.
    pub fn negotiate(&self, ours: VersionRange) -> Result<WireVersion, HelloError> {
        let theirs = self.versions;
        let common = ours.newest_common(theirs);
        common.ok_or(HelloError::WrongVersion { ours, theirs })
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

    /// Derives a subkey for `purpose`, which reveals neither the secret nor any other subkey.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.0)
    }

    fn proof_key(&self) -> ProofKey {
        ProofKey::derive(&self.0)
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
    use crate::id::PeerId;

    const NETWORK: NetworkId = NetworkId::named("net");
    const SENDER: ChannelBinding = ChannelBinding {
        local: PeerId::from_bytes([1; 32]),
        peer: PeerId::from_bytes([2; 32]),
        exporter: [7; 32],
    };

    fn secret(digits: &str) -> NetworkSecret {
        NetworkSecret::new(&digits.repeat(32), NETWORK)
    }

    fn hello(secret: Option<&NetworkSecret>) -> Hello {
        Hello::new(&SENDER, NETWORK, secret, Incarnation::from_bytes([1; 16]))
    }

    /// Verifies a hello at its receiver, and returns the secret that it has proved.
    fn verified(hello: &Hello, secrets: &[NetworkSecret]) -> Result<Option<[u8; 32]>, HelloError> {
        let proved = hello.verify(&SENDER.reversed(), NETWORK, secrets)?;
        Ok(proved.map(|secret| secret.0))
    }

    #[test]
    fn a_generated_secret_is_bound_to_its_network_without_a_slow_hash() {
        let expected = blake3::keyed_hash(&[7; 32], NETWORK.as_bytes());
        assert_eq!(expected, secret("07").0);
    }

    #[test]
    fn equal_networks_and_secrets_are_admitted() {
        assert_eq!(verified(&hello(None), &[]), Ok(None));
        let password = NetworkSecret::new("s", NETWORK);
        let accepted = [NetworkSecret::new("t", NETWORK), password.clone()];
        let proved = verified(&hello(Some(&password)), &accepted);
        assert_eq!(proved, Ok(Some(password.0)));
    }

    #[test]
    fn another_secret_or_a_secret_on_only_one_side_is_rejected() {
        let refused = Err(HelloError::NotAdmitted);
        let with = hello(Some(&secret("01")));
        assert_eq!(verified(&with, &[secret("02")]), refused);
        assert_eq!(verified(&with, &[]), refused);
        assert_eq!(verified(&hello(None), &[secret("01")]), refused);
    }

    #[test]
    fn other_networks_and_versions_are_rejected_with_their_codes() {
        let mut future = hello(None);
        future.versions = VersionRange { min: 90, max: 92 };
        let elsewhere = future.verify(&SENDER.reversed(), NetworkId::from("other"), &[]);
        assert_eq!(elsewhere.unwrap_err().close_code(), CloseCode::NOT_ADMITTED);
        let error = verified(&future, &[]).unwrap_err();
        assert_eq!(error.close_code(), CloseCode::WRONG_VERSION);
    }
}
