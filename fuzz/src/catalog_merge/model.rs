//! The reference model of a catalog, which follows `docs/src/protocols/discovery.md`.
//!
//! The model uses no type or function of the catalog, so that the two cannot share a bug. It knows
//! each entry from the way in which the pool has created it, and counts time in whole seconds.

/// The age at which an entry expires, and the time for which a purged entry is remembered.
pub(super) const PURGE_AFTER: i64 = 300;
/// The maximum time in transit, which the age of an entry excludes.
const TRANSIT_MAX: i64 = 10;

/// The properties of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryFacts {
    /// The index of the entry in the pool.
    pub(super) index: usize,
    pub(super) peer: usize,
    /// The run of the peer, and the number of the entry in that run.
    pub(super) version: (u32, u32),
    /// A number that differs between any two processes of the peer.
    pub(super) process: u32,
    pub(super) digest: [u8; 32],
    pub(super) is_tombstone: bool,
}

impl std::fmt::Display for EntryFacts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { peer, process, .. } = self;
        let (run, sequence) = self.version;
        let kind = if self.is_tombstone {
            "tombstone"
        } else {
            "entry"
        };
        write!(f, "{kind} {run}.{sequence} of p{peer} (process {process})")
    }
}

/// An entry that a node has accepted.
#[derive(Clone, Copy, Debug)]
struct Acceptance {
    entry: EntryFacts,
    /// The creation time of the entry, according to the age with which it arrived.
    created: i64,
    /// The time at which the entry expires, is removed or is replaced.
    until: i64,
    is_replaced: bool,
}

/// The history of the entries that one node has accepted. The catalog at any time is derived from
/// this history.
#[derive(Clone, Debug, Default)]
pub(super) struct Model(Vec<Acceptance>);

impl Model {
    /// Returns the entry of `peer`, which may be a tombstone, and its age.
    pub(super) fn entry(&self, now: i64, peer: usize) -> Option<(EntryFacts, i64)> {
        let current = self.history(peer).find(|accepted| now < accepted.until)?;
        Some((current.entry, now - current.created))
    }

    /// Offers an entry of the given age, and returns whether the catalog contains it afterwards.
    pub(super) fn offer(&mut self, now: i64, entry: EntryFacts, age: i64) -> bool {
        if let Some((current, _)) = self.entry(now, entry.peer)
            && (entry.version, entry.digest) <= (current.version, current.digest)
        {
            return entry == current;
        }
        let created = now - age;
        let is_newer_than = |purged: &Acceptance| {
            entry.version > purged.entry.version
                || (entry.process != purged.entry.process && created - purged.created > TRANSIT_MAX)
        };
        if age >= PURGE_AFTER || !self.purged(now, entry.peer).is_none_or(is_newer_than) {
            return false;
        }
        self.end(now, entry.peer, true);
        self.0.push(Acceptance {
            entry,
            created,
            until: created + PURGE_AFTER,
            is_replaced: false,
        });
        true
    }

    /// Removes the entry of `peer`, as an application can.
    pub(super) fn remove(&mut self, now: i64, peer: usize) {
        self.end(now, peer, false);
    }

    fn end(&mut self, now: i64, peer: usize, is_replaced: bool) {
        for accepted in &mut self.0 {
            if accepted.entry.peer == peer && now < accepted.until {
                accepted.until = now;
                accepted.is_replaced = is_replaced;
            }
        }
    }

    /// Returns the last entry of `peer` that expired or was removed, if it is still remembered.
    fn purged(&self, now: i64, peer: usize) -> Option<&Acceptance> {
        self.history(peer)
            .find(|accepted| accepted.until <= now && !accepted.is_replaced)
            .filter(|purged| now < purged.until + PURGE_AFTER)
    }

    /// Returns the accepted entries of `peer`, latest first.
    fn history(&self, peer: usize) -> impl Iterator<Item = &Acceptance> {
        let all = self.0.iter().rev();
        all.filter(move |accepted| accepted.entry.peer == peer)
    }
}
