//! Epidemic broadcast trees: Leitão, Pereira, Rodrigues, "Epidemic Broadcast Trees" (Plumtree),
//! 2007.
//!
//! An entry is pushed eagerly on the links of a tree and announced lazily on all other links. If an
//! announced entry does not arrive, the node requests it, which repairs the tree. Unlike in the
//! paper, the catalog serves as the message store. A message is identified by its peer and version,
//! only a peer's newest entry matters, and a request is served with the current entry, so no cache
//! is needed.

use std::collections::{BTreeMap, VecDeque};

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::super::entry::{EntryVersion, VerifiedEntry};
use super::super::io::Output;
use super::super::messages::{Aged, EntryId, LIST_MAX, MESSAGE_BYTES_TARGET, Message};

/// The batching delay for announcements of renewals. A renewal that the tree has lost is not
/// urgent.
const LAZY_INTERVAL: Duration = Duration::from_secs(2);
/// The batching delay for announcements of new, departed or changed peers.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for an announced entry before requesting it.
const GRAFT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for a requested entry before requesting it from another neighbour.
const GRAFT_RETRY: Duration = Duration::from_secs(1);
/// The maximum number of missing entries that are tracked. Catalog sync recovers any others.
const MISSING_MAX: usize = 4_096;
/// The maximum number of neighbours that are recorded as sources of one missing entry.
const HOLDERS_MAX: usize = 8;

pub(in super::super) struct Broadcast {
    neighbours: Vec<Neighbour>,
    lazy_at: Instant,
    /// The entries that were announced but have not arrived.
    missing: BTreeMap<PeerId, MissingEntry>,
    /// The deadlines for requesting missing entries, in order. There is at most one item per
    /// missing entry and timeout.
    graft_deadlines: VecDeque<(Instant, PeerId)>,
    retry_deadlines: VecDeque<(Instant, PeerId)>,
    flush: bool,
}

struct Neighbour {
    id: PeerId,
    /// Whether the link belongs to the tree.
    eager: bool,
    outbox: Vec<Aged<VerifiedEntry>>,
    announced: Vec<EntryId>,
    grafts: Vec<PeerId>,
    prune: bool,
}

struct MissingEntry {
    version: EntryVersion,
    holders: Vec<PeerId>,
}

impl Broadcast {
    pub(in super::super) const fn new() -> Self {
        Self {
            neighbours: Vec::new(),
            lazy_at: Instant::FAR_FUTURE,
            missing: BTreeMap::new(),
            graft_deadlines: VecDeque::new(),
            retry_deadlines: VecDeque::new(),
            flush: false,
        }
    }

    fn neighbour(&mut self, peer: &PeerId) -> Option<&mut Neighbour> {
        self.neighbours
            .iter_mut()
            .find(|neighbour| neighbour.id == *peer)
    }

    /// Adds a neighbour. Its link is part of the tree until it delivers a duplicate.
    pub(in super::super) fn neighbour_up(&mut self, peer: PeerId) {
        if self.neighbour(&peer).is_none() {
            self.neighbours.push(Neighbour {
                id: peer,
                eager: true,
                outbox: Vec::new(),
                announced: Vec::new(),
                grafts: Vec::new(),
                prune: false,
            });
        }
    }

    pub(in super::super) fn neighbour_down(&mut self, peer: &PeerId) {
        self.neighbours.retain(|neighbour| neighbour.id != *peer);
    }

    /// Forwards a new entry by pushing it on tree links and announcing it on the other links.
    /// Urgent entries are announced sooner.
    pub(in super::super) fn push(
        &mut self,
        now: Instant,
        record: &Aged<VerifiedEntry>,
        urgent: bool,
        from: Option<&PeerId>,
    ) {
        self.arrived(&record.entry);
        let id = EntryId {
            peer: record.entry.id,
            version: record.entry.version,
        };
        let lazy_at = now
            + if urgent {
                URGENT_INTERVAL
            } else {
                LAZY_INTERVAL
            };
        for neighbour in &mut self.neighbours {
            if Some(&neighbour.id) == from {
                // The sender pushed the entry, so it considers the link part of the tree.
                neighbour.eager = true;
            } else if neighbour.eager {
                neighbour.outbox.push(record.clone());
                self.flush = true;
            } else {
                neighbour.announced.push(id);
                self.lazy_at = self.lazy_at.min(lazy_at);
                self.flush |= neighbour.announced.len() >= LIST_MAX;
            }
        }
    }

    /// Announces an entry that arrived outside the overlay and that neighbours probably have.
    pub(in super::super) fn announce(
        &mut self,
        now: Instant,
        entry: &VerifiedEntry,
        from: Option<&PeerId>,
    ) {
        self.arrived(entry);
        let id = EntryId {
            peer: entry.id,
            version: entry.version,
        };
        for neighbour in &mut self.neighbours {
            if Some(&neighbour.id) != from {
                neighbour.announced.push(id);
                self.lazy_at = self.lazy_at.min(now + URGENT_INTERVAL);
                self.flush |= neighbour.announced.len() >= LIST_MAX;
            }
        }
    }

    /// Pushes `record` to all neighbours, for entries that cannot wait for a tree repair.
    pub(in super::super) fn push_to_all(&mut self, record: &Aged<VerifiedEntry>) {
        for neighbour in &mut self.neighbours {
            neighbour.outbox.push(record.clone());
        }
        self.flush = true;
    }

    /// Sends `record` to one neighbour.
    pub(in super::super) fn push_to(&mut self, peer: &PeerId, record: Aged<VerifiedEntry>) {
        if let Some(neighbour) = self.neighbour(peer) {
            neighbour.outbox.push(record);
            self.flush = true;
        }
    }

    fn arrived(&mut self, entry: &VerifiedEntry) {
        if !self.missing.is_empty()
            && self
                .missing
                .get(&entry.id)
                .is_some_and(|m| m.version <= entry.version)
        {
            self.missing.remove(&entry.id);
        }
    }

    /// Prunes the link to `from`, which has delivered a duplicate and therefore closes a cycle.
    pub(in super::super) fn duplicate(&mut self, from: &PeerId) {
        if let Some(neighbour) = self.neighbour(from) {
            neighbour.eager = false;
            neighbour.prune = true;
            self.flush = true;
        }
    }

    pub(in super::super) fn prune(&mut self, from: &PeerId) {
        if let Some(neighbour) = self.neighbour(from) {
            neighbour.eager = false;
        }
    }

    pub(in super::super) fn graft(&mut self, from: &PeerId) {
        if let Some(neighbour) = self.neighbour(from) {
            neighbour.eager = true;
        }
    }

    /// Handles an announcement by `from`. `is_newer` returns whether an entry may be newer than the
    /// local one.
    pub(in super::super) fn announced(
        &mut self,
        now: Instant,
        from: &PeerId,
        entries: &[EntryId],
        is_newer: impl Fn(&EntryId) -> bool,
    ) {
        let Some(neighbour) = self.neighbour(from) else {
            return;
        };
        // Do not announce these entries back to the sender. The binary search relies on `entries`
        // being sent in descending order.
        neighbour
            .announced
            .retain(|mine| entries.binary_search_by(|theirs| mine.cmp(theirs)).is_err());
        for id in entries {
            if is_newer(id) {
                self.await_entry(now, from, *id);
            }
        }
    }

    fn await_entry(&mut self, now: Instant, from: &PeerId, id: EntryId) {
        let room = self.missing.len() < MISSING_MAX && self.graft_deadlines.len() < 2 * MISSING_MAX;
        match self.missing.get_mut(&id.peer) {
            Some(missing) if missing.version < id.version => {
                *missing = MissingEntry {
                    version: id.version,
                    holders: vec![*from],
                };
            }
            Some(missing) => {
                let is_holder = missing.version == id.version && !missing.holders.contains(from);
                if is_holder && missing.holders.len() < HOLDERS_MAX {
                    missing.holders.push(*from);
                }
            }
            None if room => {
                let missing = MissingEntry {
                    version: id.version,
                    holders: vec![*from],
                };
                self.missing.insert(id.peer, missing);
                self.graft_deadlines
                    .push_back((now + GRAFT_TIMEOUT, id.peer));
            }
            None => {}
        }
    }

    /// Returns the next deadline of [`handle_timeout`](Self::handle_timeout) and its reason.
    pub(in super::super) fn deadline(&self) -> (Instant, &'static str) {
        let graft_deadlines = self
            .graft_deadlines
            .front()
            .map_or(Instant::FAR_FUTURE, |(at, _)| *at);
        let retry_deadlines = self
            .retry_deadlines
            .front()
            .map_or(Instant::FAR_FUTURE, |(at, _)| *at);
        (self.lazy_at, "ihave").min((graft_deadlines.min(retry_deadlines), "graft"))
    }

    pub(in super::super) fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, peer)) = pop_due(&mut self.graft_deadlines, now) {
            self.request_missing(now, peer);
        }
        while let Some((_, peer)) = pop_due(&mut self.retry_deadlines, now) {
            self.request_missing(now, peer);
        }
        self.flush |= self.lazy_at <= now;
    }

    fn request_missing(&mut self, now: Instant, peer: PeerId) {
        let Some(missing) = self.missing.get_mut(&peer) else {
            return;
        };
        while !missing.holders.is_empty() {
            let holder = missing.holders.remove(0);
            if let Some(neighbour) = self.neighbours.iter_mut().find(|n| n.id == holder) {
                neighbour.eager = true;
                neighbour.grafts.push(peer);
                self.flush = true;
                self.retry_deadlines.push_back((now + GRAFT_RETRY, peer));
                return;
            }
        }
        self.missing.remove(&peer);
    }

    /// Sends the queued messages, usually one per neighbour.
    pub(in super::super) fn flush(&mut self, now: Instant, outputs: &mut VecDeque<Output>) {
        if !std::mem::take(&mut self.flush) {
            return;
        }
        let lazy_due = self.lazy_at <= now;
        if lazy_due {
            self.lazy_at = Instant::FAR_FUTURE;
        }
        for neighbour in &mut self.neighbours {
            let id = neighbour.id;
            let mut send = |message| outputs.push_back(Output::Send(id, message));
            if std::mem::take(&mut neighbour.prune) {
                send(Message::Prune);
            }
            if !neighbour.grafts.is_empty() {
                for peers in neighbour.grafts.chunks(LIST_MAX) {
                    send(Message::Graft {
                        peers: peers.to_vec(),
                    });
                }
                neighbour.grafts.clear();
            }
            for records in split(std::mem::take(&mut neighbour.outbox)) {
                send(Message::Gossip { records });
            }
            if lazy_due || neighbour.announced.len() >= LIST_MAX {
                let mut entries = std::mem::take(&mut neighbour.announced);
                entries.sort_unstable_by(|a, b| b.cmp(a));
                entries.dedup_by_key(|entry| entry.peer);
                if entries.len() <= LIST_MAX && !entries.is_empty() {
                    send(Message::IHave { entries });
                } else {
                    for entries in entries.chunks(LIST_MAX) {
                        send(Message::IHave {
                            entries: entries.to_vec(),
                        });
                    }
                }
            }
        }
    }

    pub(in super::super) fn neighbours(&self) -> impl Iterator<Item = (&PeerId, bool)> {
        self.neighbours
            .iter()
            .map(|neighbour| (&neighbour.id, neighbour.eager))
    }

    pub(in super::super) fn check_invariants(&self) {
        assert!(
            !self.flush,
            "queued messages were not flushed at the end of a step"
        );
        assert!(
            self.missing.len() <= MISSING_MAX,
            "too many missing entries"
        );
        for neighbour in &self.neighbours {
            assert!(neighbour.outbox.is_empty(), "an outbox was not flushed");
            assert!(
                neighbour.announced.len() < LIST_MAX,
                "too many queued announcements"
            );
            assert!(
                neighbour.announced.is_empty() || self.lazy_at < Instant::FAR_FUTURE,
                "announcements are queued without a timer"
            );
        }
        assert!(
            self.missing.len() <= self.graft_deadlines.len() + self.retry_deadlines.len(),
            "a missing entry has no graft deadline"
        );
    }
}

fn pop_due(queue: &mut VecDeque<(Instant, PeerId)>, now: Instant) -> Option<(Instant, PeerId)> {
    queue.front().filter(|(at, _)| *at <= now)?;
    queue.pop_front()
}

/// Splits `records` into batches that each fit into one message.
pub(in super::super) fn split(
    records: Vec<Aged<VerifiedEntry>>,
) -> impl Iterator<Item = Vec<Aged<VerifiedEntry>>> {
    let mut records = records.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut list = vec![records.next()?];
        let mut bytes = record_len(&list[0]);
        while let Some(record) = records.peek() {
            bytes += record_len(record);
            if bytes > MESSAGE_BYTES_TARGET || list.len() == LIST_MAX {
                break;
            }
            list.extend(records.next());
        }
        Some(list)
    })
}

/// Returns the encoded size of `record` including its age, in bytes.
pub(in super::super) fn record_len(record: &Aged<VerifiedEntry>) -> usize {
    record.entry.wire_len() + 5
}
