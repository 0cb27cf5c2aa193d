//! Certificates, which let a restarted writer verify the state that readers have retained.
//!
//! Any node that knows the group key can be a read-only member, so readers are not trusted. They
//! may nevertheless hold the only surviving copy of an in-memory group. With each commit, the
//! leader therefore sends them a digest of the log, authenticated with the write key. A writer
//! knows that key and can verify the state that a reader returns.
//!
//! A reader can withhold the latest certificate and present an older one. The writer cannot detect
//! this, because it has no record of later certificates.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId};
use smalti_base::wire;

use super::entry::Entry;
use super::store::Manifest;
use super::types::{Generation, Index, Position};
use crate::keys::WriteKey;

/// A statement of the contents of a committed log prefix, authenticated with the write key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Certificate {
    /// The generation to which the log belongs.
    pub generation: Generation,
    /// The last entry that the certificate covers.
    pub at: Position,
    /// Log segments that end at that entry. Each one suffices to rebuild the state.
    pub segments: Vec<LogSegment>,
    /// A MAC over the other fields and the group id, computed with the write key.
    pub proof: Digest,
}

/// A log segment that starts at the first entry or after a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogSegment {
    /// The position and manifest digest of the preceding snapshot, or `None` if the segment starts
    /// at entry 1.
    pub after: Option<(Position, Digest)>,
    /// The running digest of the entries.
    pub digest: Digest,
    /// The approximate size of the entries in bytes. A source that sends more is dishonest.
    pub bytes: u64,
}

impl LogSegment {
    /// Creates an empty segment.
    pub(crate) fn new(after: Option<(Position, Digest)>) -> Self {
        Self {
            after,
            digest: Digest::of("smalti stretch of a log", &[]),
            bytes: 0,
        }
    }

    /// Returns the index before the first entry.
    pub(crate) fn start(&self) -> Index {
        self.after
            .map_or(Index::ZERO, |(position, _)| position.index)
    }

    /// Appends the next entry.
    pub(crate) fn push(&mut self, entry: &Entry) {
        let entry_bytes = wire::encode(entry).expect("an entry can be encoded");
        let parts = [&self.digest.as_bytes()[..], &entry_bytes];
        self.digest = Digest::of("smalti stretch of a log", &parts);
        self.bytes = self.bytes.saturating_add(entry.size() as u64);
    }
}

impl Certificate {
    /// Creates a certificate for `group` that any holder of `key` can verify.
    pub(crate) fn new(
        key: &WriteKey,
        group: &GroupId,
        generation: Generation,
        at: Position,
        segments: Vec<LogSegment>,
    ) -> Self {
        let proof = prove(key, group, generation, at, &segments);
        Self {
            generation,
            at,
            segments,
            proof,
        }
    }

    /// Returns whether a holder of `key` has created this certificate for `group`.
    pub(crate) fn is_authentic(&self, key: &WriteKey, group: &GroupId) -> bool {
        let expected = prove(key, group, self.generation, self.at, &self.segments);
        // The comparison runs in constant time, so that timing does not leak the MAC.
        blake3::Hash::from_bytes(*expected.as_bytes()) == *self.proof.as_bytes()
    }
}

fn prove(
    key: &WriteKey,
    group: &GroupId,
    generation: Generation,
    at: Position,
    segments: &[LogSegment],
) -> Digest {
    let covered = wire::encode(&(group, generation, at, segments));
    key.authenticate(&covered.expect("numbers and digests can be encoded"))
}

/// A message about the certified state that read-only members retain.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CertifiedMessage {
    /// A certificate that the leader sends to a reader to store.
    Certificate(Box<Certificate>),
    /// A writer that is looking for the group requests a reader's offer.
    RequestOffer,
    /// The reader's response, or `None` if it has no certified state.
    Offer(Option<Box<Offer>>),
    /// Requests snapshot chunks.
    FetchChunks {
        /// The position of the snapshot.
        position: Position,
        /// The number of the first chunk.
        first: u32,
    },
    /// The chunks that fit into one message. The list is empty if the snapshot was discarded.
    Chunks {
        /// The number of the first requested chunk.
        first: u32,
        /// Consecutive chunks.
        chunks: Vec<Bytes>,
    },
    /// Requests log entries.
    FetchEntries {
        /// The index of the first entry.
        first: Index,
        /// The index of the last entry.
        last: Index,
    },
    /// The entries that fit into one message. The list is empty if they were compacted.
    Entries {
        /// The index of the first requested entry.
        first: Index,
        /// Consecutive entries.
        entries: Vec<Entry>,
    },
    /// A reader cannot reproduce the large snapshot that the certificates name, and requests a new
    /// snapshot point.
    RequestPoint {
        /// The index of the snapshot that the reader lacks.
        lacking: Index,
    },
}

/// The certified state that a read-only member can serve.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Offer {
    /// The certificate that covers the state.
    pub certificate: Certificate,
    /// The index of the certificate's segment that the member holds.
    pub segment: u32,
    /// The manifest of the snapshot that precedes the segment, if any.
    pub manifest: Option<Manifest>,
}

impl Offer {
    /// Returns the offered segment if the offer is consistent and was certified with `key`.
    pub(crate) fn check(&self, key: &WriteKey, group: &GroupId) -> Option<LogSegment> {
        let certificate = &self.certificate;
        let segment = certificate.segments.get(self.segment as usize)?;
        let named = self.manifest.as_ref().map(Manifest::name);
        let is_consistent = named == segment.after && segment.start() <= certificate.at.index;
        (is_consistent && certificate.is_authentic(key, group)).then_some(*segment)
    }
}

impl Manifest {
    /// Returns the position and digest that uniquely identify this manifest.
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
        let mut segment = LogSegment::new(None);
        let at = Position {
            term: Term(2),
            index: Index(1),
        };
        segment.push(&Entry {
            term: at.term,
            index: at.index,
            payload: Payload::Blank,
        });
        let generation = Generation(Digest::from_bytes([3; 32]));
        let certificate = Certificate::new(&key, &GROUP, generation, at, vec![segment]);
        (key, certificate)
    }

    #[test]
    fn modified_certificate_fails_verification() {
        let (key, genuine) = certificate();
        assert!(genuine.is_authentic(&key, &GROUP));
        assert!(!genuine.is_authentic(&WriteKey::from_bytes([8; 32]), &GROUP));
        assert!(!genuine.is_authentic(&key, &GroupId::from_bytes([2; 32])));
        let changes: [fn(&mut Certificate); 6] = [
            |it| it.generation = Generation(Digest::from_bytes([4; 32])),
            |it| it.at.index = Index(2),
            |it| it.at.term = Term(3),
            |it| it.segments[0].bytes += 1,
            |it| it.segments[0].digest = Digest::from_bytes([5; 32]),
            |it| it.segments.clear(),
        ];
        for change in changes {
            let mut forged = genuine.clone();
            change(&mut forged);
            assert!(!forged.is_authentic(&key, &GROUP), "{forged:?}");
        }
    }

    #[test]
    fn offer_must_match_the_certified_snapshot() {
        let (key, certificate) = certificate();
        let manifest = Manifest {
            generation: certificate.generation,
            position: certificate.at,
            configuration: crate::Configuration::default(),
            configured_at: Index(1),
            chunks: Vec::new(),
        };
        let mut segments = certificate.segments.clone();
        segments.push(LogSegment::new(Some(manifest.name())));
        let (generation, at) = (certificate.generation, certificate.at);
        let certificate = Certificate::new(&key, &GROUP, generation, at, segments.clone());
        let offer = |segment, manifest: Option<&Manifest>| Offer {
            certificate: certificate.clone(),
            segment,
            manifest: manifest.cloned(),
        };
        let other = Manifest {
            chunks: vec![Digest::from_bytes([9; 32])],
            ..manifest.clone()
        };
        for (offer, expected) in [
            (offer(0, None), Some(segments[0])),
            (offer(1, Some(&manifest)), Some(segments[1])),
            (offer(0, Some(&manifest)), None),
            (offer(1, None), None),
            (offer(1, Some(&other)), None),
            (offer(2, None), None),
        ] {
            assert_eq!(offer.check(&key, &GROUP), expected, "{offer:?}");
        }
    }
}
