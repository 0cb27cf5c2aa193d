//! Log certificates, which the leader issues to read-only members and those members store.
//!
//! A certified log range starts at the first entry or at a snapshot, which is called its *base*.
//! The base of a small state is the latest snapshot point. Hashing a large state takes seconds, so
//! the leader appends a [`Payload::SnapshotPoint`](crate::Payload::SnapshotPoint) and hashes that
//! point in the background. Until the digest is known, the certificates name the previous base,
//! which the readers retain.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, PeerId};
use smalti_base::time::Instant;

use crate::raft::{Log, Raft};
use crate::replica::SnapshotPoint;
use crate::{Certificate, ChunkStream, Generation, Index, LogSegment, Manifest, Position, Term};

/// The maximum number of certificates that a read-only member stores. One is the latest certificate
/// at or below its commit index, and the others cover entries that it is about to receive.
const CERTIFICATES_MAX: usize = 4;

/// The leader's running digests of its log, and the certificates that it has sent.
#[derive(Default)]
pub(crate) struct Certifier {
    leadership: Option<(Generation, Term)>,
    /// The index of the last entry that all ranges cover.
    through: Index,
    ranges: Vec<LogSegment>,
    /// The position of the last certificate that was sent to each reader.
    sent: BTreeMap<PeerId, Position>,
    /// The total size of the log at which a large state needs a new base.
    pub(super) rebase_at: u64,
    /// The index of the appended snapshot point that has not been applied yet.
    pub(super) requested: Option<Index>,
    pub(super) next_base: Option<NextBase>,
    /// The time at which the last base was requested.
    pub(super) requested_at: Instant,
    /// The time before which the requests of readers are ignored.
    pub(super) idle_until: Instant,
}

/// A large snapshot that is being hashed.
pub(crate) struct NextBase {
    /// The manifest, with the digests of the chunks so far.
    pub(super) manifest: Manifest,
    /// The remaining chunks, or `None` while a job holds them.
    pub(super) stream: Option<ChunkStream>,
    /// The size of the chunks so far.
    pub(super) len: u64,
    /// The range after the snapshot. It is extended from the start, because the leader may compact
    /// its entries before the snapshot's digest is known.
    range: LogSegment,
}

impl Certifier {
    /// Forgets all digests unless `leadership` has computed them.
    pub(super) fn set_leadership(&mut self, leadership: Option<(Generation, Term)>) {
        if self.leadership != leadership {
            *self = Self {
                leadership,
                ..Self::default()
            };
        }
    }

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

    /// Returns the position and digest of the snapshot at which the last range starts.
    pub(super) fn base(&self) -> Option<(Position, Digest)> {
        self.ranges.last()?.after
    }

    /// Certifies up to two ranges from now on, because a reader may store either one. The first
    /// range starts at the first entry, and is omitted if that entry has been compacted. The second
    /// range starts at `snapshot`.
    pub(super) fn set_base(&mut self, raft: &Raft, snapshot: Option<(Position, Digest)>) {
        let whole = (raft.log().first_retained() == Index(1)).then_some(None);
        let wanted: Vec<_> = whole.into_iter().chain(snapshot.map(Some)).collect();
        self.ranges.retain(|range| wanted.contains(&range.after));
        for after in wanted {
            if self.ranges.iter().all(|range| range.after != after) {
                self.ranges.push(self.range_after(raft, after));
            }
        }
    }

    /// Starts to hash the snapshot with the digestless `manifest`.
    pub(super) fn start_base(&mut self, raft: &Raft, manifest: Manifest, stream: ChunkStream) {
        self.next_base = Some(NextBase {
            range: self.range_after(raft, Some(manifest.name())),
            manifest,
            stream: Some(stream),
            len: 0,
        });
    }

    /// Replaces the certified ranges with the range after `base`, which is hashed completely.
    pub(super) fn complete_base(&mut self, base: &NextBase) {
        let after = Some(base.manifest.name());
        self.ranges = vec![LogSegment {
            after,
            ..base.range
        }];
        self.sent.clear();
    }

    pub(super) fn ranges(&self) -> &[LogSegment] {
        &self.ranges
    }

    /// Extends all ranges to the committed index `at`.
    pub(super) fn extend_to(&mut self, raft: &Raft, at: Index) {
        let next = self.next_base.as_mut().map(|base| &mut base.range);
        for range in self.ranges.iter_mut().chain(next) {
            extend(range, raft, self.through, at);
        }
        self.through = self.through.max(at);
    }

    fn range_after(&self, raft: &Raft, after: Option<(Position, Digest)>) -> LogSegment {
        let mut range = LogSegment::new(after);
        extend(&mut range, raft, Index::ZERO, self.through);
        range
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

/// The snapshot points that a read-only member retains, because certificates name them or may name
/// them soon.
#[derive(Default)]
pub(crate) struct RetainedBases {
    points: BTreeMap<Position, SnapshotPoint>,
    /// The position of the last point that a leader has requested.
    explicit: Option<Position>,
    /// Whether a certificate has arrived since the last turn.
    pub(super) has_new_certificate: bool,
}

impl RetainedBases {
    /// Adds the member's `latest` and `explicit` points, and drops the points that are obsolete.
    pub(super) fn update(
        &mut self,
        (latest, explicit): (Option<&SnapshotPoint>, Option<&SnapshotPoint>),
        certificates: &Certificates,
        log: &Log,
    ) {
        for point in latest.into_iter().chain(explicit) {
            let slot = self.points.entry(point.position());
            slot.or_insert_with(|| point.clone());
        }
        let named = || certificates.latest_first().flat_map(|it| &it.segments);
        let newest = named().map(LogSegment::start).max().unwrap_or_default();
        self.explicit = explicit.map(SnapshotPoint::position).or(self.explicit);
        self.explicit.take_if(|it| it.index < newest);
        let upcoming = [latest.map(SnapshotPoint::position), self.explicit];
        self.points.retain(|position, _| {
            let is_named = named().any(|segment| segment.start() == position.index);
            let has_log = log.first_retained() <= position.index.next();
            has_log && (is_named || upcoming.contains(&Some(*position)))
        });
    }

    /// Returns whether the member has the base of `segment` and the log after it.
    pub(super) fn has(&self, segment: &LogSegment, log: &Log) -> bool {
        let has_base = (segment.after).is_none_or(|(at, _)| self.points.contains_key(&at));
        has_base && log.first_retained() <= segment.start().next()
    }

    /// Returns the index after which the member must retain its log.
    pub(super) fn needed_after(&self, certificates: &Certificates, log: &Log) -> Option<Index> {
        let usable = certificates.latest_first().filter_map(|certificate| {
            let mut segments = certificate.segments.iter();
            segments
                .rfind(|it| self.has(it, log))
                .map(LogSegment::start)
        });
        usable.chain(self.explicit.map(|it| it.index)).min()
    }

    pub(super) fn get_mut(&mut self, position: Position) -> Option<&mut SnapshotPoint> {
        self.points.get_mut(&position)
    }

    /// Returns whether offering a certified state may require encoding a large state.
    pub(super) fn is_any_large(&self) -> bool {
        self.points.values().any(|it| it.as_large().is_some())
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
