//! Signatures that a registrar can verify without knowing any key of the group.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId, SecretKey, Signature};
use smalti_base::wire::{self, bounded_list};

use crate::entries::Deletions;
use crate::ids::Origin;
use crate::keys::{GroupKey, PublicKey, WriteAccess};
use crate::stored::Stored;

/// The maximum number of generations in a registration.
pub(super) const GENERATIONS_MAX: usize = 32;

/// Signs on behalf of a group's writers.
#[derive(Clone, Debug)]
pub struct Prover {
    public: PublicKey,
    signer: SecretKey,
    node: SecretKey,
}

/// A proof that one run of one node may write to a group. Another node cannot replay it, because
/// the link authenticates the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Credential(pub(super) PublicKey, pub(super) Signature);

/// A writer's statement that the voters have committed deletions of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tombstone {
    pub(super) deletions: Deletions,
    pub(super) proof: Credential,
    /// The member that reports the deletions. Registrars cannot validate this node's tickets, so
    /// they only store and forward a tombstone. Each node that receives it validates the tickets.
    pub(super) author: PeerId,
    /// The author's signature. Without it, a holder of the group's keys could name any author.
    pub(super) signature: Signature,
}

impl Prover {
    /// Creates a prover for the group of `key`. `node` is the key that signs this node's
    /// tombstones.
    #[must_use]
    pub fn new(key: &GroupKey, access: &WriteAccess, node: SecretKey) -> Self {
        Self {
            public: key.public_key(access.verifier().as_ref()),
            signer: access.signer(key),
            node,
        }
    }

    pub(super) fn credential(&self, node: PeerId, run: Incarnation) -> Credential {
        self.sign(sender(node, run))
    }

    pub(super) fn tombstone(&self, deletions: Deletions) -> Tombstone {
        let author = self.node.peer_id();
        let message = deletion(author, &deletions);
        let proof = self.sign(message);
        Tombstone {
            signature: self.node.sign(&signed(&proof.0, message)),
            proof,
            author,
            deletions,
        }
    }

    fn sign(&self, message: Digest) -> Credential {
        Credential(
            self.public,
            self.signer.sign(&signed(&self.public, message)),
        )
    }
}

impl Credential {
    /// Returns whether the credential was issued for this run of `node` in `group`.
    pub(super) fn proves(&self, group: GroupId, node: PeerId, run: Incarnation) -> bool {
        self.verifies(group, sender(node, run))
    }

    fn verifies(&self, group: GroupId, message: Digest) -> bool {
        let Self(public, signature) = self;
        public.group_id() == group && public.verify(&signed(public, message), signature)
    }
}

impl Tombstone {
    pub(super) fn is_valid(&self, group: GroupId) -> bool {
        let message = deletion(self.author, &self.deletions);
        let by_author = signed(&self.proof.0, message);
        self.proof.verifies(group, message)
            && self.author.verify(&by_author, &self.signature).is_ok()
    }
}

/// The tombstones of a group's most recent deletions. Clones share them, because a registrar clones
/// its table for each save.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tombstones(
    #[serde(deserialize_with = "bounded_list::shared::<_, _, { Tombstones::MAX }>")]
    pub(super)  Arc<[Tombstone]>,
);

impl Tombstones {
    const MAX: usize = 8;

    /// Adds the valid tombstones of `other`, and returns whether the set has changed.
    pub(super) fn merge(&mut self, group: GroupId, other: &Self) -> bool {
        let others = other.0.iter().take(Self::MAX);
        others.fold(false, |changed, it| self.insert(group, it) | changed)
    }

    /// Adds a tombstone if it is valid and recent enough, and returns whether the set has changed.
    pub(super) fn insert(&mut self, group: GroupId, tombstone: &Tombstone) -> bool {
        if self.contains(tombstone) || !tombstone.is_valid(group) {
            return false;
        }
        let mut all = self.0.to_vec();
        all.push(tombstone.clone());
        // The order is total, so all nodes retain the same tombstones.
        let order = |it: &Tombstone| (it.deletions, it.author);
        all.sort_by_key(|it| std::cmp::Reverse(order(it)));
        all.truncate(Self::MAX);
        self.0 = all.into();
        self.contains(tombstone)
    }

    pub(super) fn contains(&self, tombstone: &Tombstone) -> bool {
        self.0.contains(tombstone)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any tombstone claims that `origin` is deleted.
    pub(super) fn name(&self, origin: Origin) -> bool {
        self.0.iter().any(|it| it.deletions.names(origin))
    }

    /// Returns the claims of the tombstones, each with its author.
    pub(super) fn claims(&self) -> Vec<(PeerId, Deletions)> {
        self.0.iter().map(|it| (it.author, it.deletions)).collect()
    }
}

/// Binds a message to its group, because several groups can share a write key.
fn signed(public: &PublicKey, message: Digest) -> [u8; 32] {
    let group = public.group_id();
    *Digest::of("smalti creation", &[group.as_bytes(), message.as_bytes()]).as_bytes()
}

fn sender(node: PeerId, run: Incarnation) -> Digest {
    Digest::of("smalti creation sender", &[node.as_bytes(), run.as_bytes()])
}

fn deletion(author: PeerId, deletions: &Deletions) -> Digest {
    let deletions =
        wire::encode(&deletions.to_record()).expect("numbers and digests can be encoded");
    Digest::of("smalti tombstone", &[&deletions, author.as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writer_cannot_sign_a_tombstone_for_another_node() {
        let key = GroupKey::from_bytes([1; 32]);
        let prover = Prover::new(&key, &WriteAccess::Open, SecretKey::from("expired"));
        let own = prover.tombstone(Deletions::NONE);
        assert!(own.is_valid(key.group_id(None)));

        let author = SecretKey::from("member").peer_id();
        let message = deletion(author, &Deletions::NONE);
        let proof = prover.sign(message);
        let forged = Tombstone {
            signature: prover.node.sign(&signed(&proof.0, message)),
            proof,
            author,
            ..own
        };
        assert!(!forged.is_valid(key.group_id(None)));
    }
}
