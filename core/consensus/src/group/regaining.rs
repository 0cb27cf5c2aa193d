//! Restores a group from its read-only members after all writers have failed.
//!
//! Read-only members are not trusted, but their state can be verified with a certificate, which
//! only writers can issue. A writer that finds no generation to join queries all readers and
//! fetches the latest certified state. The writer then creates a generation that continues the
//! generation of that state. The bootstrap quorum selects one such writer. A reader can withhold
//! its latest certificate, but cannot forge a state.

use std::collections::BTreeMap;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Group, Stage};
use crate::{
    Entry, Generation, Genesis, Index, Kept, Message, Offer, Position, Snapshot, Stretch,
    chunk_digest,
};

/// The maximum total number of queries. Without a limit, a reader could delay the writer
/// indefinitely by reconnecting.
const ASKED_MAX: u32 = 128;

/// A writer's progress in restoring the group from read-only members.
#[derive(Debug, Default)]
pub(crate) struct Regaining {
    readers: BTreeMap<PeerId, Answer>,
    asked: u32,
    fetching: Option<Box<Fetching>>,
    regained: Option<Regained>,
    /// The genesis entry of the generation to create from the restored state.
    genesis: Option<Genesis>,
}

/// A reader's response to the query.
#[derive(Debug)]
enum Answer {
    /// The reader has not responded yet. The query times out at `until`.
    None { until: Instant },
    /// The reader has no state, has timed out, or has sent data that does not match its
    /// certificate.
    Nothing,
    /// The reader offers a state, which consists of the given log range.
    Offer(Box<Offer>, Stretch),
}

/// A download of a reader's state.
#[derive(Debug)]
struct Fetching {
    from: PeerId,
    offer: Offer,
    /// The certified digest that the entries must match.
    expected: Stretch,
    chunks: Vec<Bytes>,
    entries: Vec<Entry>,
    /// The running digest of the entries received so far.
    stretch: Stretch,
    /// The deadline for the next response.
    until: Instant,
}

/// A verified state, which consists of a snapshot and the entries that follow it.
#[derive(Debug)]
pub(crate) struct Regained {
    pub(super) generation: Generation,
    pub(super) at: Position,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) entries: Vec<Entry>,
}

impl Offer {
    /// Returns the key by which offers are ordered. A generation has higher terms than the
    /// generation that it continues.
    const fn age(&self) -> (Position, Generation) {
        (self.certificate.at, self.certificate.generation)
    }
}

impl Fetching {
    /// Returns the next request, or `None` if the download is complete.
    fn next(&self) -> Option<Kept> {
        if let Some(manifest) = &self.offer.manifest
            && self.chunks.len() < manifest.chunks.len()
        {
            return Some(Kept::FetchChunks {
                position: manifest.position,
                first: self.chunks.len() as u32,
            });
        }
        let first = Index(self.stretch.start().0 + self.entries.len() as u64 + 1);
        let last = self.offer.certificate.at.index;
        (first <= last).then_some(Kept::FetchEntries { first, last })
    }

    /// Adds `chunks`. Returns `false` unless they are the next chunks of the manifest.
    fn take_chunks(&mut self, first: u32, chunks: Vec<Bytes>) -> bool {
        let manifest = self.offer.manifest.as_ref();
        let expected = manifest.map_or(&[][..], |manifest| &manifest.chunks);
        let expected = expected.get(self.chunks.len()..).unwrap_or_default();
        let are_next = first as usize == self.chunks.len()
            && !chunks.is_empty()
            && chunks.len() <= expected.len()
            && (chunks.iter().zip(expected)).all(|(chunk, digest)| chunk_digest(chunk) == *digest);
        if are_next {
            self.chunks.extend(chunks);
        }
        are_next
    }

    /// Adds `entries`. Returns `false` if they cannot be the next entries. Their digest is verified
    /// only when the download is complete.
    fn take_entries(&mut self, entries: Vec<Entry>) -> bool {
        let mut next = self.stretch.start().0 + self.entries.len() as u64;
        let is_empty = entries.is_empty();
        for entry in entries {
            next += 1;
            self.stretch.push(&entry);
            if entry.index != Index(next)
                || entry.index > self.offer.certificate.at.index
                || self.stretch.bytes > self.expected.bytes
            {
                return false;
            }
            self.entries.push(entry);
        }
        !is_empty
    }

    fn into_regained(self) -> Regained {
        let chunks = self.chunks;
        let snapshot = |manifest| Snapshot { manifest, chunks };
        Regained {
            generation: self.offer.certificate.generation,
            at: self.offer.certificate.at,
            snapshot: self.offer.manifest.map(snapshot),
            entries: self.entries,
        }
    }
}

impl Regaining {
    /// Returns whether a query, a download or the creation of the generation is in progress.
    pub(super) fn is_busy(&self) -> bool {
        let waits = |answer: &Answer| matches!(answer, Answer::None { .. });
        self.genesis.is_some() || self.fetching.is_some() || self.readers.values().any(waits)
    }

    /// Returns the generation of the verified state.
    pub(super) fn generation(&self) -> Option<Generation> {
        self.regained.as_ref().map(|regained| regained.generation)
    }

    /// Schedules the creation of a generation from the verified state.
    pub(super) fn begin(&mut self, genesis: Genesis) {
        self.genesis = Some(genesis);
    }

    /// Takes the genesis entry and the state of the generation that is scheduled for creation.
    pub(super) fn take_begun(&mut self) -> Option<(Genesis, Regained)> {
        let genesis = self.genesis.take()?;
        Some((genesis, self.regained.take()?))
    }

    /// Returns the earliest deadline for a reader's response.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let waits = self.readers.values().filter_map(|answer| match answer {
            Answer::None { until } => Some(*until),
            _ => None,
        });
        let fetching = self.fetching.as_ref().map(|fetching| fetching.until);
        waits.chain(fetching).min()
    }

    fn expire(&mut self, now: Instant) {
        for answer in self.readers.values_mut() {
            if matches!(answer, Answer::None { until } if *until <= now) {
                *answer = Answer::Nothing;
            }
        }
        if self.fetching.as_ref().is_some_and(|it| it.until <= now) {
            self.refuse();
        }
    }

    /// Aborts a download that is invalid or has timed out, and discards the reader's offer.
    fn refuse(&mut self) {
        if let Some(fetching) = self.fetching.take() {
            self.readers.insert(fetching.from, Answer::Nothing);
        }
    }

    /// Starts to download the latest offered state. Returns `false` if no offer is newer than the
    /// verified state.
    fn begin_to_fetch(&mut self, until: Instant) -> bool {
        let have = self.regained.as_ref().map(|it| (it.at, it.generation));
        let offers = self
            .readers
            .iter()
            .filter_map(|(peer, answer)| match answer {
                Answer::Offer(offer, stretch) if Some(offer.age()) > have => {
                    Some((*peer, offer, *stretch))
                }
                _ => None,
            });
        let latest = offers.max_by_key(|(_, offer, _)| offer.age());
        self.fetching = latest.map(|(from, offer, expected)| {
            Box::new(Fetching {
                from,
                offer: Offer::clone(offer),
                expected,
                chunks: Vec::new(),
                entries: Vec::new(),
                stretch: Stretch::new(expected.after),
                until,
            })
        });
        self.fetching.is_some()
    }
}

impl Group {
    /// Queries the readers and downloads their state, while this member is a writer without a
    /// generation.
    pub(super) fn go_on_regaining(&mut self, now: Instant) {
        if !matches!(self.stage, Stage::Forming) {
            self.regaining = Regaining::default();
            return;
        }
        if self.write_key.is_none() || self.regaining.genesis.is_some() {
            return;
        }
        let ctx = &self.ctx;
        (self.regaining.readers).retain(|peer, _| ctx.peers.contains_key(peer));
        let fetching = self.regaining.fetching.as_ref();
        if fetching.is_some_and(|it| !ctx.peers.contains_key(&it.from)) {
            self.regaining.fetching = None;
        }
        self.regaining.expire(now);
        self.ask_readers(now);
        while !self.regaining.is_busy() && self.regaining.begin_to_fetch(now) {
            self.fetch_next(now);
        }
    }

    fn ask_readers(&mut self, now: Instant) {
        let readers = self.ctx.peers.iter().filter(|(id, peer)| {
            // A reader drops the query unless it has received this member's hello.
            let contact = self.contacts.get(id);
            let has_heard = contact.is_some_and(|contact| contact.has_heard(self.ping));
            let has_group = peer.generation.is_some() && has_heard;
            has_group && !peer.may_write && !self.regaining.readers.contains_key(id)
        });
        let left = ASKED_MAX - self.regaining.asked;
        let readers: Vec<PeerId> = readers.map(|(id, _)| *id).take(left as usize).collect();
        let until = now + self.config.query_timeout;
        for peer in readers {
            self.regaining.asked += 1;
            (self.regaining.readers).insert(peer, Answer::None { until });
            self.send(peer, Message::Kept(Box::new(Kept::Ask)));
        }
    }

    /// Requests the next part of the download, or verifies the download if it is complete.
    fn fetch_next(&mut self, now: Instant) {
        let patience = self.config.fetch_timeout;
        let Some(fetching) = &mut self.regaining.fetching else {
            return;
        };
        if let Some(next) = fetching.next() {
            fetching.until = now + patience;
            let from = fetching.from;
            self.send(from, Message::Kept(Box::new(next)));
            return;
        }
        // Without this check, a reader could forge a state that all members would then accept.
        let is_proved =
            fetching.stretch == fetching.expected || mutant!(self.config, ReaderBelieved);
        if is_proved {
            let fetched = self.regaining.fetching.take();
            self.regaining.regained = fetched.map(|fetched| fetched.into_regained());
        } else {
            self.regaining.refuse();
        }
    }

    /// Handles a reader's response to the query.
    pub(super) fn on_offer(&mut self, from: PeerId, offer: Option<Box<Offer>>) {
        let Some(key) = &self.write_key else {
            return;
        };
        if let Some(answer) = self.regaining.readers.get_mut(&from)
            && matches!(answer, Answer::None { .. })
        {
            let checked = offer.and_then(|offer| {
                let stretch = offer.check(key, &self.id)?;
                let is_deleted = self.deleted.contains(&offer.certificate.generation);
                (!is_deleted).then_some(Answer::Offer(offer, stretch))
            });
            *answer = checked.unwrap_or(Answer::Nothing);
        }
    }

    /// Handles the chunks or entries of the current download.
    pub(super) fn on_kept_part(&mut self, now: Instant, from: PeerId, part: Kept) {
        let fetching = self.regaining.fetching.as_mut();
        let Some(fetching) = fetching.filter(|fetching| fetching.from == from) else {
            return;
        };
        let is_right = match part {
            Kept::Chunks { first, chunks } => fetching.take_chunks(first, chunks),
            Kept::Entries { entries, .. } => fetching.take_entries(entries),
            _ => return,
        };
        if is_right {
            self.fetch_next(now);
        } else {
            self.regaining.refuse();
        }
    }
}
