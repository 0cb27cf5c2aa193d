//! Certificates: how a writer that begins anew knows that what readers have kept is what the group had committed.
//!
//! Members that may only read can be anybody who knows the group's key, so nothing rests on their word. They may still be all
//! that is left of a group in memory. So the leader tells them, with each commit, what their log comes to, and proves by the
//! write key that it said so. A writer knows that key, and can check what a reader gives back. A reader can keep the latest
//! certificate to itself and show an earlier one: no later one is known to the writer that asks.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId};
use smalti_base::wire;

use super::entry::Entry;
use super::store::Manifest;
use super::types::{Generation, Index, Position};
use crate::keys::WriteKey;

/// That a log was committed up to some entry, and what it holds. Proved by the write key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Certificate {
    /// The generation whose log it is.
    pub generation: Generation,
    /// The last entry that is covered.
    pub at: Position,
    /// Parts of the log that end there. The state follows from each of them alone.
    pub stretches: Vec<Stretch>,
    /// Computed from all the above and the group's id, with the write key.
    pub proof: Digest,
}

/// A part of the log, from its beginning or from a snapshot on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stretch {
    /// The snapshot before it, and the digest of its manifest. `None`: the stretch begins with entry 1.
    pub after: Option<(Position, Digest)>,
    /// The running digest of its entries.
    pub digest: Digest,
    /// Their bytes, about: a member that is given more is deceived.
    pub bytes: u64,
}

impl Stretch {
    /// One without entries.
    pub(crate) fn new(after: Option<(Position, Digest)>) -> Self {
        Self {
            after,
            digest: Digest::of("smalti stretch of a log", &[]),
            bytes: 0,
        }
    }

    /// The index before its first entry.
    pub(crate) fn start(&self) -> Index {
        self.after
            .map_or(Index::ZERO, |(position, _)| position.index)
    }

    /// Adds the entry that follows.
    pub(crate) fn push(&mut self, entry: &Entry) {
        let entry_bytes = wire::encode(entry).expect("an entry can be encoded");
        let parts = [&self.digest.as_bytes()[..], &entry_bytes];
        self.digest = Digest::of("smalti stretch of a log", &parts);
        self.bytes = self.bytes.saturating_add(entry.size() as u64);
    }
}

impl Certificate {
    /// One of `group` that whoever knows `key` believes.
    pub(crate) fn new(
        key: &WriteKey,
        group: &GroupId,
        generation: Generation,
        at: Position,
        stretches: Vec<Stretch>,
    ) -> Self {
        let proof = prove(key, group, generation, at, &stretches);
        Self {
            generation,
            at,
            stretches,
            proof,
        }
    }

    /// Whether somebody who knows `key` has made it for `group`.
    pub(crate) fn is_genuine(&self, key: &WriteKey, group: &GroupId) -> bool {
        let expected = prove(key, group, self.generation, self.at, &self.stretches);
        // In constant time: how long it takes must not tell how much of a guess is right.
        blake3::Hash::from_bytes(*expected.as_bytes()) == *self.proof.as_bytes()
    }
}

fn prove(
    key: &WriteKey,
    group: &GroupId,
    generation: Generation,
    at: Position,
    stretches: &[Stretch],
) -> Digest {
    let covered = wire::encode(&(group, generation, at, stretches));
    key.authenticate(&covered.expect("numbers and digests can be encoded"))
}

/// What is said of the state that members keep which may only read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kept {
    /// From the leader, for such a member to keep.
    Certificate(Box<Certificate>),
    /// A writer that looks for the group asks such a member what it has.
    Ask,
    /// The answer. `None`: nothing that it could prove.
    Offer(Option<Box<Offer>>),
    /// Asks for chunks of the snapshot.
    FetchChunks {
        /// Where the snapshot lies.
        position: Position,
        /// The first of them.
        first: u32,
    },
    /// As many of them as go into one message; none where the snapshot is no longer there.
    Chunks {
        /// As asked.
        first: u32,
        /// One after the other.
        chunks: Vec<Bytes>,
    },
    /// Asks for entries of the log.
    FetchEntries {
        /// The first.
        first: Index,
        /// The last.
        last: Index,
    },
    /// As many of them as go into one message; none where they are no longer there.
    Entries {
        /// As asked.
        first: Index,
        /// One after the other.
        entries: Vec<Entry>,
    },
}

/// What a member has that may only read, and can prove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The proof.
    pub certificate: Certificate,
    /// Which of its stretches the member has.
    pub stretch: u32,
    /// The manifest of the snapshot before that, if there is one.
    pub manifest: Option<Manifest>,
}

impl Offer {
    /// The stretch that is offered, where all fits together and was certified with `key`.
    pub(crate) fn check(&self, key: &WriteKey, group: &GroupId) -> Option<Stretch> {
        let certificate = &self.certificate;
        let stretch = certificate.stretches.get(self.stretch as usize)?;
        let named = self.manifest.as_ref().map(Manifest::name);
        let is_whole = named == stretch.after && stretch.start() <= certificate.at.index;
        (is_whole && certificate.is_genuine(key, group)).then_some(*stretch)
    }
}

impl Manifest {
    /// Its position and its digest: two snapshots that differ in anything have different ones.
    pub(crate) fn name(&self) -> (Position, Digest) {
        let encoded = wire::encode(self).expect("numbers and digests can be encoded");
        (
            self.position,
            Digest::of("smalti snapshot manifest", &[&encoded]),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Payload, Term};

    const GROUP: GroupId = GroupId::from_bytes([1; 32]);

    fn certificate() -> (WriteKey, Certificate) {
        let key = WriteKey::from_bytes([7; 32]);
        let mut stretch = Stretch::new(None);
        let at = Position {
            term: Term(2),
            index: Index(1),
        };
        stretch.push(&Entry {
            term: at.term,
            index: at.index,
            payload: Payload::Blank,
        });
        let generation = Generation(Digest::from_bytes([3; 32]));
        let certificate = Certificate::new(&key, &GROUP, generation, at, vec![stretch]);
        (key, certificate)
    }

    #[test]
    fn only_what_was_certified_is_believed() {
        let (key, genuine) = certificate();
        assert!(genuine.is_genuine(&key, &GROUP));
        assert!(!genuine.is_genuine(&WriteKey::from_bytes([8; 32]), &GROUP));
        assert!(!genuine.is_genuine(&key, &GroupId::from_bytes([2; 32])));
        let changes: [fn(&mut Certificate); 6] = [
            |it| it.generation = Generation(Digest::from_bytes([4; 32])),
            |it| it.at.index = Index(2),
            |it| it.at.term = Term(3),
            |it| it.stretches[0].bytes += 1,
            |it| it.stretches[0].digest = Digest::from_bytes([5; 32]),
            |it| it.stretches.clear(),
        ];
        for change in changes {
            let mut forged = genuine.clone();
            change(&mut forged);
            assert!(!forged.is_genuine(&key, &GROUP), "{forged:?}");
        }
    }

    #[test]
    fn an_offer_has_the_snapshot_that_its_certificate_names() {
        let (key, certificate) = certificate();
        let manifest = Manifest {
            generation: certificate.generation,
            position: certificate.at,
            configuration: crate::Configuration::default(),
            configured_at: Index(1),
            chunks: Vec::new(),
        };
        let mut stretches = certificate.stretches.clone();
        stretches.push(Stretch::new(Some(manifest.name())));
        let (generation, at) = (certificate.generation, certificate.at);
        let certificate = Certificate::new(&key, &GROUP, generation, at, stretches.clone());
        let offer = |stretch, manifest: Option<&Manifest>| Offer {
            certificate: certificate.clone(),
            stretch,
            manifest: manifest.cloned(),
        };
        let other = Manifest {
            chunks: vec![Digest::from_bytes([9; 32])],
            ..manifest.clone()
        };
        for (offer, expected) in [
            (offer(0, None), Some(stretches[0])),
            (offer(1, Some(&manifest)), Some(stretches[1])),
            (offer(0, Some(&manifest)), None),
            (offer(1, None), None),
            (offer(1, Some(&other)), None),
            (offer(2, None), None),
        ] {
            assert_eq!(offer.check(&key, &GROUP), expected, "{offer:?}");
        }
    }
}
