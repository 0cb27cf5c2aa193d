//! The proofs of a group's write key in the offer of a bond.

use smalti_base::id::{SecretKey, Signature};
use smalti_base::wire::Transcript;

use crate::keys::{WriteAccess, WriteVerifier};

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

    /// Returns the proof that this node has the write key, or `None` if the group has no write key.
    pub(super) fn prove(&self, transcript: &Transcript) -> Option<Signature> {
        let (_, signer) = self.keys.as_ref()?;
        Some(signer.sign(transcript.as_bytes()))
    }

    /// Returns whether the peer has sent the write proof that the group requires. In a group
    /// without a write key, it must send none.
    pub(super) fn verify(&self, transcript: &Transcript, proof: Option<&Signature>) -> bool {
        match (&self.keys, proof) {
            (None, None) => true,
            (None, Some(_)) | (Some(_), None) => false,
            (Some((verifier, _)), Some(proof)) => {
                verifier.verify(transcript.as_bytes(), proof).is_ok()
            }
        }
    }
}
