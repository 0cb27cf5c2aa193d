//! Certificates of the log: those that a leader makes for members that may only read, and those that such a member keeps.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, PeerId};

use crate::raft::Raft;
use crate::{Certificate, Generation, Index, Position, Stretch};

/// A member that may only read keeps so many certificates: the latest one for what it knows to be committed, and others for
/// what it is about to have.
const KEPT_MAX: usize = 4;

/// What a leader has found out of its log, and whom it has told.
#[derive(Debug, Default)]
pub(crate) struct Certifier {
    generation: Option<Generation>,
    /// The last entry of all stretches.
    through: Index,
    stretches: Vec<Stretch>,
    /// The snapshot that the last stretch begins with.
    snapshot: Option<(Position, Digest)>,
    /// The last certificate that each was sent.
    told: BTreeMap<PeerId, Position>,
}

impl Certifier {
    /// Those of `readers` that are to be sent a certificate for `at`.
    pub(super) fn due(
        &mut self,
        readers: &[PeerId],
        at: Position,
        is_heartbeat: bool,
    ) -> Vec<PeerId> {
        self.told.retain(|peer, _| readers.contains(peer));
        let mut due = readers.to_vec();
        // It may have been lost on its way.
        due.retain(|peer| is_heartbeat || self.told.get(peer) != Some(&at));
        self.told.extend(due.iter().map(|peer| (*peer, at)));
        due
    }

    /// The snapshot at `position`, where its name is known already.
    pub(super) fn named(&self, position: Position) -> Option<(Position, Digest)> {
        self.snapshot.filter(|(of, _)| *of == position)
    }

    /// The stretches of the log of `raft` that end at `at`, which is committed: from its beginning while that is kept, and
    /// from `snapshot` on, the latest one. A member may have either.
    pub(super) fn stretches(
        &mut self,
        raft: &Raft,
        at: Index,
        snapshot: Option<(Position, Digest)>,
    ) -> Vec<Stretch> {
        let log = raft.log();
        if self.generation != raft.generation() {
            *self = Self {
                generation: raft.generation(),
                told: std::mem::take(&mut self.told),
                ..Self::default()
            };
        }
        self.snapshot = snapshot;
        let whole = (log.first_retained() == Index(1)).then_some(None);
        let wanted: Vec<_> = whole.into_iter().chain(snapshot.map(Some)).collect();
        (self.stretches).retain(|stretch| wanted.contains(&stretch.after));
        for after in wanted {
            if self.stretches.iter().all(|stretch| stretch.after != after) {
                let mut stretch = Stretch::new(after);
                extend(&mut stretch, raft, Index::ZERO, self.through);
                self.stretches.push(stretch);
            }
        }
        for stretch in &mut self.stretches {
            extend(stretch, raft, self.through, at);
        }
        self.through = self.through.max(at);
        self.stretches.clone()
    }
}

/// Adds the entries of the log above `above` and up to `through` that belong to a stretch.
fn extend(stretch: &mut Stretch, raft: &Raft, above: Index, through: Index) {
    for index in above.max(stretch.start()).next().0..=through.0 {
        match raft.log().entry(Index(index)) {
            Some(entry) => stretch.push(entry),
            None => debug_assert!(
                false,
                "entry {index} lies above a snapshot and is not there"
            ),
        }
    }
}

/// The certificates that a member has which may only read, the latest one last.
#[derive(Debug, Default)]
pub(crate) struct Certificates(Vec<Certificate>);

impl Certificates {
    /// Keeps another one. The log is known to be committed up to `commit`.
    pub(super) fn keep(&mut self, certificate: Certificate, commit: Index) {
        let is_ours = |kept: &Certificate| kept.generation == certificate.generation;
        self.0.retain(is_ours);
        if self.0.last().is_some_and(|last| last.at > certificate.at) {
            return;
        }
        self.0.retain(|kept| kept.at != certificate.at);
        let usable = self.0.iter().rposition(|kept| kept.at.index <= commit);
        self.0.drain(..usable.unwrap_or(0));
        // The first ones stay: where the log lags behind it comes to them first.
        self.0.truncate(KEPT_MAX - 1);
        self.0.push(certificate);
    }

    /// Whether there is one of this generation. All are of one.
    pub(super) fn are_of(&self, generation: Option<Generation>) -> bool {
        let of = self.0.last().map(|certificate| certificate.generation);
        of.is_some() && of == generation
    }

    /// All of them, the latest one first.
    pub(super) fn latest_first(&self) -> impl Iterator<Item = &Certificate> {
        self.0.iter().rev()
    }
}
