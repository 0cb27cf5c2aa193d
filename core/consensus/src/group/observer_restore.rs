//! Restores a group from its read-only members after all writers have failed.
//!
//! Read-only members (*readers*) are not trusted, but their state can be verified with a
//! certificate, which only writers can issue. A writer that finds no generation to join queries all
//! readers and fetches the latest certified state. The writer then creates a new generation that
//! continues from that state. If several writers try this, the bootstrap quorum selects one. A
//! reader can withhold its latest certificate, but cannot forge a state.

use std::collections::BTreeMap;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::{Group, GroupStage};
use crate::{
    CertifiedMessage, Entry, Generation, Genesis, Index, LogSegment, Message, Offer, Position,
    Snapshot, chunk_digest,
};

/// The maximum total number of queries. Without a limit, a reader could delay the writer
/// indefinitely by reconnecting.
const QUERIES_MAX: u32 = 128;

/// A writer's progress in restoring the group from read-only members.
#[derive(Debug, Default)]
pub(crate) struct ObserverRestore {
    readers: BTreeMap<PeerId, ReaderResponse>,
    queries: u32,
    download: Option<Box<StateDownload>>,
    verified: Option<VerifiedState>,
    /// The genesis entry of the generation to create from the restored state.
    genesis: Option<Genesis>,
}

/// A reader's response to the query.
#[derive(Debug)]
enum ReaderResponse {
    /// The reader has not responded yet. The query times out at `until`.
    None { until: Instant },
    /// The reader has no state, has timed out, or has sent data that does not match its
    /// certificate.
    Nothing,
    /// The reader offers a state, which consists of the given log range.
    Offer(Box<Offer>, LogSegment),
}

/// A download of a reader's state.
#[derive(Debug)]
struct StateDownload {
    from: PeerId,
    offer: Offer,
    /// The certified digest that the entries must match.
    expected: LogSegment,
    chunks: Vec<Bytes>,
    entries: Vec<Entry>,
    /// The running digest of the entries received so far.
    segment: LogSegment,
    /// The deadline for the next response.
    until: Instant,
}

/// A verified state, which consists of a snapshot and the entries that follow it.
#[derive(Debug)]
pub(crate) struct VerifiedState {
    pub(super) generation: Generation,
    pub(super) at: Position,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) entries: Vec<Entry>,
}

impl Offer {
    /// Returns the key by which offers are ordered. A generation has higher terms than the
    /// generation that it continues.
    const fn recency(&self) -> (Position, Generation) {
        (self.certificate.at, self.certificate.generation)
    }
}

impl StateDownload {
    /// Returns the next request, or `None` if the download is complete.
    fn next(&self) -> Option<CertifiedMessage> {
        if let Some(manifest) = &self.offer.manifest
            && self.chunks.len() < manifest.chunks.len()
        {
            return Some(CertifiedMessage::FetchChunks {
                position: manifest.position,
                first: self.chunks.len() as u32,
            });
        }
        let first = Index(self.segment.start().0 + self.entries.len() as u64 + 1);
        let last = self.offer.certificate.at.index;
        (first <= last).then_some(CertifiedMessage::FetchEntries { first, last })
    }

    /// Adds `chunks`. Returns `false` unless they are the next chunks of the manifest.
    fn add_chunks(&mut self, first: u32, chunks: Vec<Bytes>) -> bool {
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
    fn add_entries(&mut self, entries: Vec<Entry>) -> bool {
        let mut next = self.segment.start().0 + self.entries.len() as u64;
        let is_empty = entries.is_empty();
        for entry in entries {
            next += 1;
            self.segment.push(&entry);
            if entry.index != Index(next)
                || entry.index > self.offer.certificate.at.index
                || self.segment.bytes > self.expected.bytes
            {
                return false;
            }
            self.entries.push(entry);
        }
        !is_empty
    }

    fn into_verified(self) -> VerifiedState {
        let chunks = self.chunks;
        let snapshot = |manifest| Snapshot::in_memory(manifest, chunks);
        VerifiedState {
            generation: self.offer.certificate.generation,
            at: self.offer.certificate.at,
            snapshot: self.offer.manifest.map(snapshot),
            entries: self.entries,
        }
    }
}

impl ObserverRestore {
    /// Returns whether a query, a download or the creation of the generation is in progress.
    pub(super) fn is_busy(&self) -> bool {
        let waits = |answer: &ReaderResponse| matches!(answer, ReaderResponse::None { .. });
        self.genesis.is_some() || self.download.is_some() || self.readers.values().any(waits)
    }

    /// Returns the generation of the verified state.
    pub(super) fn generation(&self) -> Option<Generation> {
        self.verified.as_ref().map(|verified| verified.generation)
    }

    /// Schedules the creation of a generation from the verified state.
    pub(super) fn schedule_creation(&mut self, genesis: Genesis) {
        self.genesis = Some(genesis);
    }

    /// Takes the genesis entry and the state of the generation that is scheduled for creation.
    pub(super) fn take_scheduled(&mut self) -> Option<(Genesis, VerifiedState)> {
        let genesis = self.genesis.take()?;
        Some((genesis, self.verified.take()?))
    }

    pub(super) const fn is_scheduled(&self) -> bool {
        self.genesis.is_some()
    }

    /// Returns the earliest deadline for a reader's response.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let waits = self.readers.values().filter_map(|answer| match answer {
            ReaderResponse::None { until } => Some(*until),
            _ => None,
        });
        let download = self.download.as_ref().map(|download| download.until);
        waits.chain(download).min()
    }

    fn expire(&mut self, now: Instant) {
        for answer in self.readers.values_mut() {
            if matches!(answer, ReaderResponse::None { until } if *until <= now) {
                *answer = ReaderResponse::Nothing;
            }
        }
        if self.download.as_ref().is_some_and(|it| it.until <= now) {
            self.abort_download();
        }
    }

    /// Aborts a download that is invalid or has timed out, and discards the reader's offer.
    fn abort_download(&mut self) {
        if let Some(download) = self.download.take() {
            self.readers.insert(download.from, ReaderResponse::Nothing);
        }
    }

    /// Starts to download the latest offered state. Returns `false` if no offer is newer than the
    /// verified state.
    fn start_download(&mut self, until: Instant) -> bool {
        let have = self.verified.as_ref().map(|it| (it.at, it.generation));
        let offers = self
            .readers
            .iter()
            .filter_map(|(peer, answer)| match answer {
                ReaderResponse::Offer(offer, segment) if Some(offer.recency()) > have => {
                    Some((*peer, offer, *segment))
                }
                _ => None,
            });
        let latest = offers.max_by_key(|(_, offer, _)| offer.recency());
        self.download = latest.map(|(from, offer, expected)| {
            Box::new(StateDownload {
                from,
                offer: Offer::clone(offer),
                expected,
                chunks: Vec::new(),
                entries: Vec::new(),
                segment: LogSegment::new(expected.after),
                until,
            })
        });
        self.download.is_some()
    }
}

impl Group {
    /// Queries the readers and downloads their state, while this member is a writer without a
    /// generation.
    pub(super) fn advance_observer_restore(&mut self, now: Instant) {
        if !matches!(self.stage, GroupStage::Forming) {
            self.observer_restore = ObserverRestore::default();
            return;
        }
        if self.write_key.is_none() || self.observer_restore.genesis.is_some() {
            return;
        }
        let ctx = &self.ctx;
        (self.observer_restore.readers).retain(|peer, _| ctx.peers.contains_key(peer));
        let download = self.observer_restore.download.as_ref();
        if download.is_some_and(|it| !ctx.peers.contains_key(&it.from)) {
            self.observer_restore.download = None;
        }
        self.observer_restore.expire(now);
        self.query_readers(now);
        while !self.observer_restore.is_busy() && self.observer_restore.start_download(now) {
            self.fetch_next(now);
        }
    }

    fn query_readers(&mut self, now: Instant) {
        let readers = self.ctx.peers.iter().filter(|(id, peer)| {
            // A reader drops the query unless it has received this member's hello.
            let handshake = self.handshakes.get(id);
            let has_acknowledged =
                handshake.is_some_and(|handshake| handshake.has_acknowledged(self.ping));
            let has_group = peer.generation.is_some() && has_acknowledged;
            has_group && !peer.may_write && !self.observer_restore.readers.contains_key(id)
        });
        let left = QUERIES_MAX - self.observer_restore.queries;
        let readers: Vec<PeerId> = readers.map(|(id, _)| *id).take(left as usize).collect();
        let until = now + self.config.query_timeout;
        for peer in readers {
            self.observer_restore.queries += 1;
            (self.observer_restore.readers).insert(peer, ReaderResponse::None { until });
            self.send(
                peer,
                Message::Certified(Box::new(CertifiedMessage::RequestOffer)),
            );
        }
    }

    /// Requests the next part of the download, or verifies the download if it is complete.
    fn fetch_next(&mut self, now: Instant) {
        let timeout = self.config.fetch_timeout;
        let Some(download) = &mut self.observer_restore.download else {
            return;
        };
        if let Some(next) = download.next() {
            download.until = now + timeout;
            let from = download.from;
            self.send(from, Message::Certified(Box::new(next)));
            return;
        }
        // Verify the download against the certified digest. Otherwise, a reader could forge a state
        // that all members would then accept.
        let is_proved =
            download.segment == download.expected || mutant!(self.config, ReaderStateNotVerified);
        if is_proved {
            let fetched = self.observer_restore.download.take();
            self.observer_restore.verified = fetched.map(|fetched| fetched.into_verified());
        } else {
            self.observer_restore.abort_download();
        }
    }

    /// Handles a reader's response to the query.
    pub(super) fn on_offer(&mut self, from: PeerId, offer: Option<Box<Offer>>) {
        let Some(key) = &self.write_key else {
            return;
        };
        if let Some(answer) = self.observer_restore.readers.get_mut(&from)
            && matches!(answer, ReaderResponse::None { .. })
        {
            let checked = offer.and_then(|offer| {
                let segment = offer.check(key, &self.id)?;
                let is_deleted = self.deleted.contains(&offer.certificate.generation);
                (!is_deleted).then_some(ReaderResponse::Offer(offer, segment))
            });
            *answer = checked.unwrap_or(ReaderResponse::Nothing);
        }
    }

    /// Handles the chunks or entries of the current download.
    pub(super) fn on_state_part(&mut self, now: Instant, from: PeerId, part: CertifiedMessage) {
        let download = self.observer_restore.download.as_mut();
        let Some(download) = download.filter(|download| download.from == from) else {
            return;
        };
        let is_valid = match part {
            CertifiedMessage::Chunks { first, chunks } => download.add_chunks(first, chunks),
            CertifiedMessage::Entries { entries, .. } => download.add_entries(entries),
            _ => return,
        };
        if is_valid {
            self.fetch_next(now);
        } else {
            self.observer_restore.abort_download();
        }
    }
}
