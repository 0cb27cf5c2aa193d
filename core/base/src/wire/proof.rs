//! The one construction for all proofs in handshakes.
//!
//! A node proves that it has a key with an HMAC or a signature over a [`Transcript`]. The book's
//! page "Authenticated messages" lists the proofs.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use zeroize::Zeroizing;

use crate::id::{Digest, GroupId, NetworkId, PeerId};
use crate::mutant;

/// The TLS exporter label for [`ChannelBinding::exporter`]. The context is empty.
pub const EXPORTER_LABEL: &[u8] = b"EXPORTER-smalti-proof";

/// An HMAC-SHA256 of a [`Transcript`].
pub type Proof = [u8; 32];

/// The step of a protocol for which a proof is valid, and the network or group that it concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The admission to a network.
    Hello(NetworkId),
    /// The offer of a bond between two members.
    Bond(GroupId),
    /// A client's request to a member.
    ClientRequest(GroupId),
    /// A member's answer to a client.
    ClientAnswer(GroupId),
    /// An operator's request to a member.
    AdminRequest(GroupId),
    /// A member's answer to an operator.
    AdminAnswer(GroupId),
}

impl Purpose {
    const fn label(self) -> &'static str {
        match self {
            Self::Hello(_) => "hello",
            Self::Bond(_) => "bond",
            Self::ClientRequest(_) => "client request",
            Self::ClientAnswer(_) => "client answer",
            Self::AdminRequest(_) => "admin request",
            Self::AdminAnswer(_) => "admin answer",
        }
    }

    fn subject(&self) -> &[u8; 32] {
        match self {
            Self::Hello(network) => network.as_bytes(),
            Self::Bond(group)
            | Self::ClientRequest(group)
            | Self::ClientAnswer(group)
            | Self::AdminRequest(group)
            | Self::AdminAnswer(group) => group.as_bytes(),
        }
    }
}

/// One connection, as one of its ends sees it. TLS has authenticated both ids.
#[derive(Clone, Copy)]
pub struct ChannelBinding {
    /// This node.
    pub local: PeerId,
    /// The node at the other end.
    pub peer: PeerId,
    /// The keying material that is exported from the connection with [`EXPORTER_LABEL`] (RFC 8446,
    /// section 7.5).
    pub exporter: [u8; 32],
}

impl ChannelBinding {
    /// Returns the transcript that this node authenticates for `purpose`.
    #[must_use]
    pub fn local_transcript(&self, purpose: Purpose) -> Transcript {
        let is_unchecked = mutant!(ProofOfKeyOnly);
        // Safety: either end can open a stream, so the connection and the purpose alone would let a
        // peer without the key return a proof to its sender.
        let ends = if is_unchecked || mutant!(ProofOfEitherEnd) {
            [[0; 32]; 2]
        } else {
            [*self.local.as_bytes(), *self.peer.as_bytes()]
        };
        // Safety: a node that no longer has the key could otherwise use an earlier proof.
        let exporter = if is_unchecked || mutant!(ProofOfAnyLink) {
            [0; 32]
        } else {
            self.exporter
        };
        let [sender, receiver] = &ends;
        let label = purpose.label().as_bytes();
        let parts: [&[u8]; 5] = [label, purpose.subject(), sender, receiver, &exporter];
        Transcript(Digest::of("smalti proof 1", &parts))
    }

    /// Returns the transcript that the peer must authenticate for `purpose`.
    #[must_use]
    pub fn peer_transcript(&self, purpose: Purpose) -> Transcript {
        self.reversed().local_transcript(purpose)
    }

    /// Returns the connection as the peer sees it.
    #[must_use]
    pub const fn reversed(&self) -> Self {
        Self {
            local: self.peer,
            peer: self.local,
            exporter: self.exporter,
        }
    }
}

impl fmt::Debug for ChannelBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelBinding")
            .field("local", &self.local)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

/// The hash of a proof's purpose, sender, receiver and connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transcript(Digest);

impl Transcript {
    /// Returns the message for a proof that is a signature.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }
}

/// The key for the proofs of a shared secret. It is zeroized on drop.
pub struct ProofKey(Zeroizing<[u8; 32]>);

impl ProofKey {
    /// Derives the key from `secret`.
    #[must_use]
    pub fn derive(secret: &[u8; 32]) -> Self {
        let key = blake3::derive_key("smalti 1 proof key", secret);
        Self(Zeroizing::new(key))
    }

    /// Returns the proof for `transcript`.
    #[must_use]
    pub fn prove(&self, transcript: &Transcript) -> Proof {
        self.mac(transcript).finalize().into_bytes().into()
    }

    /// Returns whether `proof` is valid for `transcript`. The comparison takes constant time.
    #[must_use]
    pub fn verify(&self, transcript: &Transcript, proof: &Proof) -> bool {
        self.mac(transcript).verify_slice(proof).is_ok()
    }

    fn mac(&self, transcript: &Transcript) -> Hmac<Sha256> {
        let mac = Hmac::new_from_slice(&self.0[..]).expect("HMAC accepts keys of any length");
        Hmac::chain_update(mac, transcript.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENDER: ChannelBinding = ChannelBinding {
        local: PeerId::from_bytes([1; 32]),
        peer: PeerId::from_bytes([2; 32]),
        exporter: [7; 32],
    };

    /// Returns every purpose. The network and the group have the same bytes.
    fn purposes(byte: u8) -> [Purpose; 6] {
        let group = GroupId::from_bytes([byte; 32]);
        [
            Purpose::Hello(NetworkId::from_bytes([byte; 32])),
            Purpose::Bond(group),
            Purpose::ClientRequest(group),
            Purpose::ClientAnswer(group),
            Purpose::AdminRequest(group),
            Purpose::AdminAnswer(group),
        ]
    }

    #[test]
    fn a_proof_is_valid_only_for_its_key_purpose_ends_and_connection() {
        let key = ProofKey::derive(&[1; 32]);
        let receiver = SENDER.reversed();
        let third = PeerId::from_bytes([3; 32]);
        let exporter = [8; 32];
        #[rustfmt::skip]
        let others = [
            ("returned", SENDER),
            ("replayed", ChannelBinding { exporter, ..receiver }),
            ("to a third node", ChannelBinding { local: third, ..receiver }),
            ("from a third node", ChannelBinding { peer: third, ..receiver }),
        ];
        for purpose in purposes(1) {
            let proof = key.prove(&SENDER.local_transcript(purpose));
            for other in [purposes(1), purposes(2)].concat() {
                let is_valid = key.verify(&receiver.peer_transcript(other), &proof);
                assert_eq!(is_valid, other == purpose, "{purpose:?} as {other:?}");
            }
            for (attack, binding) in others {
                let is_valid = key.verify(&binding.peer_transcript(purpose), &proof);
                assert!(!is_valid, "{purpose:?}: {attack}");
            }
            let other_key = ProofKey::derive(&[2; 32]);
            assert!(!other_key.verify(&receiver.peer_transcript(purpose), &proof));
        }
    }

    #[test]
    fn debug_output_omits_the_keying_material() {
        assert!(!format!("{SENDER:?}").contains("7, 7"));
    }
}
