//! The proofs that a client or an operator exchanges with a member of a group.
//!
//! The client or operator proves the keys that it has. The member proves with a signature that it
//! is a writer. The group id alone suffices to verify that signature. This is necessary because an
//! operator that is authorized by its identity may not have the group key.

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, Signature};
use smalti_base::wire::{ChannelBinding, Proof, Purpose, bounded_list};

use super::{GroupKey, PublicKey, WriteAccess, WriteKey, WriteVerifier};

/// The maximum number of group keys in a proof. A sender with more keys has already failed, because
/// its request exceeds the maximum size of a message.
const MACS_MAX: usize = 4_096;

/// The protocol of a request. A proof for one protocol is invalid in the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProofProtocol {
    /// A client reads or writes the group's data.
    Client,
    /// An operator runs an admin command.
    Admin,
}

/// The protocol, the group and the connection for which the proofs of one request are valid.
#[derive(Clone, Copy, Debug)]
pub struct ProofScope {
    /// The protocol.
    pub kind: ProofProtocol,
    /// The group to which the request applies.
    pub group: GroupId,
    /// The connection, as this node sees it.
    pub binding: ChannelBinding,
}

impl ProofScope {
    const fn request(&self) -> Purpose {
        match self.kind {
            ProofProtocol::Client => Purpose::ClientRequest(self.group),
            ProofProtocol::Admin => Purpose::AdminRequest(self.group),
        }
    }

    const fn answer(&self) -> Purpose {
        match self.kind {
            ProofProtocol::Client => Purpose::ClientAnswer(self.group),
            ProofProtocol::Admin => Purpose::AdminAnswer(self.group),
        }
    }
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
    #[serde(deserialize_with = "bounded_list::vec::<_, _, MACS_MAX>")]
    macs: Vec<Proof>,
    signature: Option<Signature>,
}

impl OperatorProof {
    /// Creates the proof of `keys`.
    #[must_use]
    pub fn new(scope: &ProofScope, keys: &OperatorKeys) -> Self {
        let transcript = scope.binding.local_transcript(scope.request());
        let macs = keys
            .candidates
            .iter()
            .map(|key| key.proof_key().prove(&transcript));
        Self {
            macs: macs.collect(),
            signature: keys
                .write_key
                .as_ref()
                .map(|key| key.signer().sign(transcript.as_bytes())),
        }
    }

    /// Returns whether the operator knows `key`.
    #[must_use]
    pub fn proves_group_key(&self, scope: &ProofScope, key: &GroupKey) -> bool {
        let transcript = scope.binding.peer_transcript(scope.request());
        let key = key.proof_key();
        self.macs.iter().any(|mac| key.verify(&transcript, mac))
    }

    /// Returns whether the operator knows the write key of `verifier`.
    #[must_use]
    pub fn proves_write_key(&self, scope: &ProofScope, verifier: &WriteVerifier) -> bool {
        let transcript = scope.binding.peer_transcript(scope.request());
        let signature = self.signature.as_ref();
        signature.is_some_and(|signature| verifier.verify(transcript.as_bytes(), signature).is_ok())
    }
}

/// A node's proof that it may write to a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberProof {
    public: PublicKey,
    signature: Signature,
    mac: Proof,
}

impl MemberProof {
    /// Creates the proof of a node that has `access` to the group of `key`.
    #[must_use]
    pub fn new(scope: &ProofScope, key: &GroupKey, access: &WriteAccess) -> Self {
        let transcript = scope.binding.local_transcript(scope.answer());
        Self {
            public: key.public_key(access.verifier().as_ref()),
            signature: access.signer(key).sign(transcript.as_bytes()),
            mac: key.proof_key().prove(&transcript),
        }
    }

    /// Returns whether the node is a writer of the scope's group, and the group uses the secret
    /// keys in `keys`.
    #[must_use]
    pub fn is_valid(&self, scope: &ProofScope, keys: &OperatorKeys) -> bool {
        let transcript = scope.binding.peer_transcript(scope.answer());
        if self.public.group_id() != scope.group
            || !self.public.verify(transcript.as_bytes(), &self.signature)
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
            [key.group_id(None), key.group_id(Some(&verifier))].contains(&scope.group)
        };
        // Groups can share a write key, so the signature alone does not prove the group key.
        match keys.candidates.iter().find(is_group_key) {
            Some(key) => key.proof_key().verify(&transcript, &self.mac),
            None => !keys.is_secret,
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::PeerId;

    use super::*;

    const KEY: GroupKey = GroupKey::from_bytes([1; 32]);
    const OTHER_KEY: GroupKey = GroupKey::from_bytes([2; 32]);
    const WRITE_KEY: WriteKey = WriteKey::from_bytes([3; 32]);
    const BINDING: ChannelBinding = ChannelBinding {
        local: PeerId::from_bytes([1; 32]),
        peer: PeerId::from_bytes([2; 32]),
        exporter: [7; 32],
    };

    fn proof_scope(binding: ChannelBinding) -> ProofScope {
        ProofScope {
            kind: ProofProtocol::Admin,
            group: KEY.group_id(Some(&WRITE_KEY.verifier())),
            binding,
        }
    }

    fn keys() -> OperatorKeys {
        OperatorKeys {
            candidates: vec![OTHER_KEY, KEY],
            is_secret: true,
            write_key: Some(WRITE_KEY),
        }
    }

    #[test]
    fn each_part_of_a_proof_is_valid_only_at_the_receiver_in_its_scope() {
        let verifier = WRITE_KEY.verifier();
        let sender = proof_scope(BINDING);
        let receiver = proof_scope(BINDING.reversed());
        let operator = OperatorProof::new(&sender, &keys());
        let member = MemberProof::new(&sender, &KEY, &WriteAccess::Writer(WRITE_KEY));
        let exporter = [8; 32];
        let kind = ProofProtocol::Client;
        let group = OTHER_KEY.group_id(Some(&verifier));
        #[rustfmt::skip]
        let scopes = [
            (receiver, true),
            (sender, false),
            (proof_scope(ChannelBinding { exporter, ..receiver.binding }), false),
            (ProofScope { kind, ..receiver }, false),
            (ProofScope { group, ..receiver }, false),
        ];
        for (scope, is_valid) in scopes {
            assert_eq!(operator.proves_group_key(&scope, &KEY), is_valid);
            assert_eq!(operator.proves_write_key(&scope, &verifier), is_valid);
            assert_eq!(member.is_valid(&scope, &keys()), is_valid);
            let without_keys = OperatorKeys::default();
            assert_eq!(member.is_valid(&scope, &without_keys), is_valid);
        }
    }

    #[test]
    fn a_request_is_not_a_valid_answer() {
        let sender = proof_scope(BINDING);
        let request = OperatorProof::new(&sender, &keys());
        let forged = MemberProof {
            public: KEY.public_key(Some(&WRITE_KEY.verifier())),
            signature: request.signature.unwrap(),
            mac: request.macs[1],
        };
        assert!(!forged.is_valid(&proof_scope(BINDING.reversed()), &keys()));
    }

    #[test]
    fn a_writer_of_another_group_with_the_same_write_key_is_not_a_member() {
        let access = WriteAccess::Writer(WRITE_KEY);
        let receiver = proof_scope(BINDING.reversed());
        let mut forged = MemberProof::new(&proof_scope(BINDING), &OTHER_KEY, &access);
        assert!(!forged.is_valid(&receiver, &OperatorKeys::default()));
        forged.public = KEY.public_key(Some(&WRITE_KEY.verifier()));
        assert!(!forged.is_valid(&receiver, &keys()));
    }
}
