//! The proofs that an operator and a member exchange for an admin command.
//!
//! The operator proves that it has the keys of a writer. The member proves with a signature that it
//! is a writer. The group id alone suffices to verify that signature. This is necessary because an
//! operator that is authorized by its identity may not have the group key.

use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, Signature};

use super::{GroupKey, PublicKey, WriteAccess, WriteKey, WriteVerifier};

/// The group and the connection for which a proof is valid.
#[derive(Clone, Copy, Debug)]
pub struct AdminSession {
    /// The group to which the command applies.
    pub group: GroupId,
    /// The TLS exporter of the connection, which prevents replay on another connection.
    pub exporter: [u8; 32],
}

impl AdminSession {
    /// Returns the message that `party` authenticates. The messages of the two parties differ, so
    /// a node cannot reflect the operator's proof.
    fn message(&self, party: &str) -> [u8; 32] {
        let parts = [party.as_bytes(), self.group.as_bytes(), &self.exporter];
        *Digest::of("smalti admin proof", &parts).as_bytes()
    }
}

/// Returns the MAC of `message`. Comparing the result takes constant time.
fn mac(key: &GroupKey, message: &[u8; 32]) -> blake3::Hash {
    blake3::keyed_hash(&key.derive("smalti 1 admin proof"), message)
}

/// The keys that an operator has for a group.
#[derive(Clone, Debug, Default)]
pub struct OperatorKeys {
    /// Candidates for the group key. The key of a collection depends on its kind, which the
    /// operator may not know.
    pub candidates: Vec<GroupKey>,
    /// Whether the candidates come from a secret. If so, the group must have one of these keys.
    pub is_secret: bool,
    /// The write key. If it is set, the group must have this write key.
    pub write_key: Option<WriteKey>,
}

/// An operator's proof of its [`OperatorKeys`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OperatorProof {
    macs: Vec<[u8; 32]>,
    signature: Option<Signature>,
}

impl OperatorProof {
    /// Creates the proof of `keys`.
    #[must_use]
    pub fn new(session: &AdminSession, keys: &OperatorKeys) -> Self {
        let message = session.message("operator");
        let macs = keys.candidates.iter().map(|key| mac(key, &message).into());
        Self {
            macs: macs.collect(),
            signature: keys
                .write_key
                .as_ref()
                .map(|key| key.signer().sign(&message)),
        }
    }

    /// Returns whether the operator knows `key`.
    #[must_use]
    pub fn proves_group_key(&self, session: &AdminSession, key: &GroupKey) -> bool {
        let expected = mac(key, &session.message("operator"));
        self.macs.iter().any(|mac| expected == *mac)
    }

    /// Returns whether the operator knows the write key of `verifier`.
    #[must_use]
    pub fn proves_write_key(&self, session: &AdminSession, verifier: &WriteVerifier) -> bool {
        let message = session.message("operator");
        let signature = self.signature.as_ref();
        signature.is_some_and(|signature| verifier.verify(&message, signature).is_ok())
    }
}

/// A node's proof that it may write to a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberProof {
    public: PublicKey,
    signature: Signature,
    mac: [u8; 32],
}

impl MemberProof {
    /// Creates the proof of a node that has `access` to the group of `key`.
    #[must_use]
    pub fn new(session: &AdminSession, key: &GroupKey, access: &WriteAccess) -> Self {
        let message = session.message("member");
        Self {
            public: key.public_key(access.verifier().as_ref()),
            signature: access.signer(key).sign(&message),
            mac: mac(key, &message).into(),
        }
    }

    /// Returns whether the node is a writer of the session's group, and the group uses the secret
    /// keys in `keys`.
    #[must_use]
    pub fn is_valid(&self, session: &AdminSession, keys: &OperatorKeys) -> bool {
        let message = session.message("member");
        if self.public.group_id() != session.group || !self.public.verify(&message, &self.signature)
        {
            return false;
        }
        // Any peer can create a group with the same name, so check that this group uses the
        // operator's keys.
        let verifier = self.public.verifier();
        if keys
            .write_key
            .as_ref()
            .is_some_and(|key| key.verifier() != verifier)
        {
            return false;
        }
        let is_group_key = |key: &&GroupKey| {
            [key.group_id(None), key.group_id(Some(&verifier))].contains(&session.group)
        };
        // Groups can share a write key, so the signature alone does not prove the group key.
        match keys.candidates.iter().find(is_group_key) {
            Some(key) => mac(key, &message) == self.mac,
            None => !keys.is_secret,
        }
    }
}
