//! The certified state of read-only members.
//!
//! The leader certifies the state that readers store. After all writers have failed, a reader
//! returns that state to a new writer.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::observer_restore::VerifiedState;
use crate::raft::fetch;
use crate::{
    Ancestor, Certificate, CertifiedMessage, Genesis, Index, Member, Message, Offer, Position,
    StateMachine, StopReason,
};

/// The size in bytes at which no further chunk is added to a message.
const MESSAGE_BYTES: usize = 256 << 10;

impl<S: StateMachine> GroupMachine<S> {
    /// Sends a certificate for the commit index to the read-only members, if this member leads and
    /// has the write key.
    ///
    /// The certificate is sent before the append that announces the commit index. A reader
    /// therefore has the certificate by the time it learns of the commit.
    pub(crate) fn certify(&mut self, now: Instant) {
        let group = &self.group;
        let (Some(key), Some(_)) = (&group.write_key, group.raft.leader_state()) else {
            return;
        };
        let readers = group.members().filter(|(_, peer)| !peer.may_write);
        let readers: Vec<_> = readers.map(|(member, _)| member.peer).collect();
        let index = group.raft.commit();
        let (Some(generation), Some(term)) =
            (group.raft.generation(), group.raft.log().term_at(index))
        else {
            return;
        };
        let at = Position { term, index };
        let is_heartbeat = group.raft.is_heartbeat_due(now);
        let due = self.certifier.due(&readers, at, is_heartbeat);
        if due.is_empty() {
            return;
        }
        let snapshot = self.replica.snapshot_position().and_then(|position| {
            let named = self.certifier.cached_snapshot(position);
            named.or_else(|| match self.replica.large_point() {
                // Encode a copy, so that the chunks are not retained.
                Some(point) => Some(point.to_snapshot()?.manifest.name()),
                None => Some(self.replica.snapshot()?.manifest.name()),
            })
        });
        let segments = self.certifier.ranges(&group.raft, index, snapshot);
        let certificate = Certificate::new(key, &group.id, generation, at, segments);
        for peer in due {
            let certificate = CertifiedMessage::Certificate(Box::new(certificate.clone()));
            self.group
                .send(peer, Message::Certified(Box::new(certificate)));
        }
    }

    /// Handles a message about certified state. The caller has already rejected writer-only
    /// messages from readers.
    pub(crate) fn on_certified_state(
        &mut self,
        now: Instant,
        from: Member,
        is_ours: bool,
        certified: CertifiedMessage,
    ) {
        let answer = match certified {
            CertifiedMessage::Certificate(certificate) => {
                if is_ours && !self.group.raft.may_write() {
                    let commit = self.group.raft.commit();
                    self.group.certificates.insert(*certificate, commit);
                }
                return;
            }
            CertifiedMessage::Offer(offer) => return self.group.on_offer(from.peer, offer),
            CertifiedMessage::Chunks { .. } | CertifiedMessage::Entries { .. } => {
                return self.group.on_state_part(now, from.peer, certified);
            }
            CertifiedMessage::RequestOffer => CertifiedMessage::Offer(self.offer().map(Box::new)),
            CertifiedMessage::FetchChunks { position, first } => {
                let snapshot = self.replica.snapshot();
                let snapshot = snapshot.filter(|it| it.manifest.position == position);
                let chunks = snapshot.iter().flat_map(|it| &it.chunks);
                let chunks = chunks.skip(first as usize).cloned();
                let chunks = fill_message(chunks);
                CertifiedMessage::Chunks { first, chunks }
            }
            CertifiedMessage::FetchEntries { first, last } => {
                let group = &self.group;
                let entries = match fetch(&group.config, &group.raft, first, last) {
                    Message::Fetched { entries, .. } => entries,
                    _ => Vec::new(),
                };
                CertifiedMessage::Entries { first, entries }
            }
        };
        self.group
            .send(from.peer, Message::Certified(Box::new(answer)));
    }

    /// Returns an offer of the latest state for which this member has a certificate.
    fn offer(&mut self) -> Option<Offer> {
        let generation = self.group.raft.generation();
        if !self.group.certificates.belong_to(generation) {
            return None;
        }
        let snapshot = self.replica.snapshot();
        let named = snapshot.as_ref().map(|snapshot| snapshot.manifest.name());
        let raft = &self.group.raft;
        let (log, commit) = (raft.log(), raft.commit());
        let mut certificates = self
            .group
            .certificates
            .latest_first()
            .filter(|certificate| {
                let at = certificate.at;
                at.index <= commit && log.has(at)
            });
        certificates.find_map(|certificate| {
            let mut segments = certificate.segments.iter();
            let segment = segments.rposition(|segment| {
                let has_start = segment.after.is_none() || segment.after == named;
                has_start && log.first_retained() <= segment.start().next()
            })?;
            let has_snapshot = certificate.segments[segment].after.is_some();
            let snapshot = snapshot.as_ref().filter(|_| has_snapshot);
            Some(Offer {
                certificate: certificate.clone(),
                segment: segment as u32,
                manifest: snapshot.map(|snapshot| snapshot.manifest.clone()),
            })
        })
    }

    /// Creates a generation from the state that was restored from a reader.
    pub(crate) fn create_from_verified_state(
        &mut self,
        now: Instant,
        genesis: &Genesis,
        verified: VerifiedState,
    ) {
        if let Some(snapshot) = verified.snapshot
            && let Err(error) = self.replica.install(&Arc::new(snapshot))
        {
            self.group.stop(StopReason::Snapshot(error.0));
            return;
        }
        let mut entries = verified.entries.iter();
        if let Some(difference) =
            entries.find_map(|entry| self.group.capabilities.difference_from(entry))
        {
            self.group.stop(StopReason::Differs(difference));
            return;
        }
        for entry in &verified.entries {
            self.replica.apply(entry, &mut |_| {});
        }
        let ancestor = Ancestor {
            generation: verified.generation,
            at: verified.at,
            // Unlike a normal recovery, this one is not backed by promises of the voters to stop
            // participating. An unreachable voter may therefore still continue the previous
            // generation.
            promise_digest: None,
        };
        self.start_recovered_generation(
            now,
            genesis,
            (ancestor, false),
            verified.at.term,
            Index::ZERO,
        );
        self.group.await_confirmation();
    }
}

/// Returns the first chunk, and further chunks until the message is full.
fn fill_message(chunks: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    let mut bytes = 0;
    let fit = chunks.take_while(|chunk| {
        let has_room = bytes < MESSAGE_BYTES;
        bytes += chunk.len();
        has_room
    });
    fit.collect()
}
