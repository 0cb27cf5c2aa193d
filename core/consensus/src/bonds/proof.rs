//! Proofs of a group's key and write key. Each proof is valid only for one end of one link.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use smalti_base::id::{GroupId, PeerId, SecretKey, Signature};
use smalti_base::wire::Side;
use zeroize::Zeroizing;

use crate::keys::{GroupKey, WriteAccess, WriteVerifier};

/// An HMAC that proves knowledge of a group key.
pub type Proof = [u8; 32];

/// The channel binding of a link, which both ends know and every proof includes.
#[derive(Clone, Copy)]
pub(super) struct ChannelBinding {
    /// The connection's TLS keying material, exported with
    /// [`GROUPS_EXPORTER_LABEL`](super::GROUPS_EXPORTER_LABEL).
    pub(super) exporter: [u8; 32],
    /// The peer that opened the link.
    pub(super) dialer: PeerId,
    /// The peer that accepted the link.
    pub(super) acceptor: PeerId,
}

impl std::fmt::Debug for ChannelBinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the keying material.
        write!(f, "Ends({:?} to {:?})", self.dialer, self.acceptor)
    }
}

/// The key for proofs, which is derived from the group key.
pub(super) struct ProofKey(Zeroizing<[u8; 32]>);

impl ProofKey {
    pub(super) fn new(key: &GroupKey) -> Self {
        Self(key.derive("smalti 1 proof of a group key"))
    }

    /// Returns the proof that the `side` end of the link knows the key of `group`.
    pub(super) fn prove(&self, side: Side, group: GroupId, ends: &ChannelBinding) -> Proof {
        self.mac(side, group, ends).finalize().into_bytes().into()
    }

    /// Returns whether `proof` is valid for the `side` end. The comparison takes constant time.
    pub(super) fn verify(
        &self,
        side: Side,
        group: GroupId,
        ends: &ChannelBinding,
        proof: &Proof,
    ) -> bool {
        self.mac(side, group, ends).verify_slice(proof).is_ok()
    }

    fn mac(&self, side: Side, group: GroupId, ends: &ChannelBinding) -> Hmac<Sha256> {
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.0[..]).expect("HMAC accepts keys of any length");
        for part in bound_to(b"smalti group bond 1", side, &group, ends) {
            mac.update(part);
        }
        mac
    }
}

/// Returns the data to which a proof is bound, which prevents its use elsewhere. For a given
/// `purpose`, each part has a fixed length.
fn bound_to<'a>(
    purpose: &'a [u8],
    side: Side,
    group: &'a GroupId,
    ends: &'a ChannelBinding,
) -> [&'a [u8]; 6] {
    [
        purpose,
        match side {
            Side::Dialer => b"dialer  ",
            Side::Acceptor => b"acceptor",
        },
        &ends.exporter,
        group.as_bytes(),
        ends.dialer.as_bytes(),
        ends.acceptor.as_bytes(),
    ]
}

/// Creates this node's write proofs, and verifies those of its peers.
pub(super) struct WriteGuard {
    /// `None` if the group has no write key.
    keys: Option<(WriteVerifier, SecretKey)>,
}

impl WriteGuard {
    pub(super) fn new(access: &WriteAccess) -> Self {
        let keys = match access {
            WriteAccess::Writer(key) => Some((key.verifier(), key.signer())),
            WriteAccess::Open => None,
        };
        Self { keys }
    }

    /// Returns the proof that the `side` end of the link has the write key of `group`, or `None` if
    /// the group has no write key.
    pub(super) fn prove(
        &self,
        side: Side,
        group: GroupId,
        ends: &ChannelBinding,
    ) -> Option<Signature> {
        let (_, signer) = self.keys.as_ref()?;
        Some(signer.sign(&Self::message(side, group, ends)))
    }

    /// Returns whether the `side` end has sent the write proof that the group requires. In a group
    /// without a write key, it must send none.
    pub(super) fn verify(
        &self,
        side: Side,
        group: GroupId,
        ends: &ChannelBinding,
        proof: Option<&Signature>,
    ) -> bool {
        match (&self.keys, proof) {
            (None, None) => true,
            (None, Some(_)) | (Some(_), None) => false,
            (Some((verifier, _)), Some(proof)) => {
                let message = Self::message(side, group, ends);
                verifier.verify(&message, proof).is_ok()
            }
        }
    }

    /// Returns the message to sign. Its label differs from that of a group key proof, so neither
    /// proof can be used as the other.
    fn message(side: Side, group: GroupId, ends: &ChannelBinding) -> Vec<u8> {
        bound_to(b"smalti group write proof 1", side, &group, ends).concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::WriteKey;

    const ENDS: ChannelBinding = ChannelBinding {
        exporter: [7; 32],
        dialer: PeerId::from_bytes([1; 32]),
        acceptor: PeerId::from_bytes([2; 32]),
    };

    /// Asserts that `verify` accepts a proof only for the dialer of `ENDS` in the group "group".
    fn assert_bound_to_link(verify: impl Fn(Side, GroupId, &ChannelBinding) -> bool) {
        let group = GroupId::from("group");
        assert!(verify(Side::Dialer, group, &ENDS));
        let dialer = ENDS.dialer;
        let acceptor = ENDS.acceptor;
        let crossed = ChannelBinding {
            dialer: acceptor,
            acceptor: dialer,
            ..ENDS
        };
        let exporter = [8; 32];
        let third = PeerId::from_bytes([3; 32]);
        assert!(!verify(Side::Acceptor, group, &ENDS), "reflected");
        assert!(
            !verify(Side::Acceptor, group, &crossed),
            "used on the link of a simultaneous dial"
        );
        assert!(
            !verify(Side::Dialer, group, &crossed),
            "reflected on the link of a simultaneous dial"
        );
        assert!(
            !verify(Side::Dialer, GroupId::from("other"), &ENDS),
            "another group"
        );
        assert!(
            !verify(Side::Dialer, group, &ChannelBinding { exporter, ..ENDS }),
            "replayed"
        );
        let forwarded = ChannelBinding {
            acceptor: third,
            ..ENDS
        };
        assert!(
            !verify(Side::Dialer, group, &forwarded),
            "forwarded to a third node"
        );
        let impersonated = ChannelBinding {
            dialer: third,
            ..ENDS
        };
        assert!(!verify(Side::Dialer, group, &impersonated), "another's");
    }

    #[test]
    fn key_proof_is_bound_to_link_side_and_group() {
        let key = ProofKey::new(&GroupKey::from_bytes([1; 32]));
        let other = ProofKey::new(&GroupKey::from_bytes([2; 32]));
        let group = GroupId::from("group");
        let proof = key.prove(Side::Dialer, group, &ENDS);
        assert_bound_to_link(|side, group, ends| key.verify(side, group, ends, &proof));
        assert!(
            !other.verify(Side::Dialer, group, &ENDS, &proof),
            "another key"
        );
    }

    #[test]
    fn write_proof_is_bound_to_link_side_and_group() {
        let key = WriteKey::from_bytes([1; 32]);
        let writer = WriteGuard::new(&WriteAccess::Writer(key.clone()));
        let group = GroupId::from("group");
        let proof = writer.prove(Side::Dialer, group, &ENDS);
        assert!(proof.is_some());
        assert_bound_to_link(|side, group, ends| writer.verify(side, group, ends, proof.as_ref()));
        let other = WriteGuard::new(&WriteAccess::Writer(WriteKey::from_bytes([2; 32])));
        assert!(
            !other.verify(Side::Dialer, group, &ENDS, proof.as_ref()),
            "another key"
        );
        // A signature over the message of a group key proof is not a write proof, even if a writer
        // signs it.
        let message = bound_to(b"smalti group bond 1", Side::Dialer, &group, &ENDS).concat();
        let of_bond = key.signer().sign(&message);
        assert!(!writer.verify(Side::Dialer, group, &ENDS, Some(&of_bond)));
    }
}
