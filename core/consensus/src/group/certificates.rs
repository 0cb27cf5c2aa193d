//! Log certificates, which the leader issues to read-only members and those members store.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, PeerId};

use crate::raft::Raft;
use crate::{Certificate, Generation, Index, LogSegment, Position};

/// The maximum number of certificates that a read-only member stores. One is the latest certificate
/// at or below its commit index, and the others cover entries that it is about to receive.
const CERTIFICATES_MAX: usize = 4;

/// The leader's running digests of its log, and the certificates that it has sent.
#[derive(Debug, Default)]
pub(crate) struct Certifier {
    generation: Option<Generation>,
    /// The index of the last entry that all `ranges` cover.
    through: Index,
    ranges: Vec<LogSegment>,
    /// The snapshot at which the last log range starts.
    snapshot: Option<(Position, Digest)>,
    /// The position of the last certificate that was sent to each reader.
    sent: BTreeMap<PeerId, Position>,
}

impl Certifier {
    /// Returns the `readers` that need a certificate for `at`, and records it as sent to them.
    pub(super) fn due(
        &mut self,
        readers: &[PeerId],
        at: Position,
        is_heartbeat: bool,
    ) -> Vec<PeerId> {
        self.sent.retain(|peer, _| readers.contains(peer));
        let mut due = readers.to_vec();
        // Each heartbeat resends the certificate, because the previous one may have been lost.
        due.retain(|peer| is_heartbeat || self.sent.get(peer) != Some(&at));
        self.sent.extend(due.iter().map(|peer| (*peer, at)));
        due
    }

    /// Returns the position and digest of the snapshot at `position`, if they are cached.
    pub(super) fn cached_snapshot(&self, position: Position) -> Option<(Position, Digest)> {
        self.snapshot.filter(|(of, _)| *of == position)
    }

    /// Returns the digests of the log ranges that end at the committed index `at`.
    ///
    /// There are up to two ranges, because a reader may store either one. The first range starts at
    /// the first entry, and is omitted if that entry has been compacted. The second range starts at
    /// `snapshot`, which is the latest snapshot.
    pub(super) fn ranges(
        &mut self,
        raft: &Raft,
        at: Index,
        snapshot: Option<(Position, Digest)>,
    ) -> Vec<LogSegment> {
        let log = raft.log();
        if self.generation != raft.generation() {
            *self = Self {
                generation: raft.generation(),
                sent: std::mem::take(&mut self.sent),
                ..Self::default()
            };
        }
        self.snapshot = snapshot;
        let whole = (log.first_retained() == Index(1)).then_some(None);
        let wanted: Vec<_> = whole.into_iter().chain(snapshot.map(Some)).collect();
        (self.ranges).retain(|range| wanted.contains(&range.after));
        for after in wanted {
            if self.ranges.iter().all(|range| range.after != after) {
                let mut range = LogSegment::new(after);
                extend(&mut range, raft, Index::ZERO, self.through);
                self.ranges.push(range);
            }
        }
        for range in &mut self.ranges {
            extend(range, raft, self.through, at);
        }
        self.through = self.through.max(at);
        self.ranges.clone()
    }
}

/// Adds the log entries in `(above, through]` to `range`, skipping those before its start.
fn extend(range: &mut LogSegment, raft: &Raft, above: Index, through: Index) {
    for index in above.max(range.start()).next().0..=through.0 {
        match raft.log().entry(Index(index)) {
            Some(entry) => range.push(entry),
            None => debug_assert!(
                false,
                "entry {index} is above the snapshot but missing from the log"
            ),
        }
    }
}

/// The certificates that a read-only member stores, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Certificates(Vec<Certificate>);

impl Certificates {
    /// Stores `certificate`. `commit` is the member's commit index.
    pub(super) fn insert(&mut self, certificate: Certificate, commit: Index) {
        let is_ours = |stored: &Certificate| stored.generation == certificate.generation;
        self.0.retain(is_ours);
        if self.0.last().is_some_and(|last| last.at > certificate.at) {
            return;
        }
        self.0.retain(|stored| stored.at != certificate.at);
        let usable = self.0.iter().rposition(|stored| stored.at.index <= commit);
        self.0.drain(..usable.unwrap_or(0));
        // Retain the oldest certificates, because a lagging log reaches them first.
        self.0.truncate(CERTIFICATES_MAX - 1);
        self.0.push(certificate);
    }

    /// Returns whether the stored certificates belong to `generation`, or `false` if there are
    /// none. All stored certificates belong to the same generation.
    pub(super) fn belong_to(&self, generation: Option<Generation>) -> bool {
        let of = self.0.last().map(|certificate| certificate.generation);
        of.is_some() && of == generation
    }

    pub(super) fn latest_first(&self) -> impl Iterator<Item = &Certificate> {
        self.0.iter().rev()
    }
}
