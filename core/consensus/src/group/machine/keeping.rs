//! The certified state of read-only members.
//!
//! The leader certifies the state that readers store. After all writers have failed, a reader
//! returns that state to a new writer.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::regaining::Regained;
use crate::raft::fetch;
use crate::{
    Ancestor, Certificate, Genesis, Index, Kept, Member, Message, Offer, Position, StateMachine,
    StopReason,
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
        let (Some(key), Some(_)) = (&group.write_key, group.raft.leading()) else {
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
            let named = self.certifier.named(position);
            named.or_else(|| Some(self.replica.snapshot()?.manifest.name()))
        });
        let stretches = self.certifier.stretches(&group.raft, index, snapshot);
        let certificate = Certificate::new(key, &group.id, generation, at, stretches);
        for peer in due {
            let certificate = Kept::Certificate(Box::new(certificate.clone()));
            self.group.send(peer, Message::Kept(Box::new(certificate)));
        }
    }

    /// Handles a message about certified state. The caller has already rejected writer-only
    /// messages from readers.
    pub(crate) fn on_kept(&mut self, now: Instant, from: Member, is_ours: bool, kept: Kept) {
        let answer = match kept {
            Kept::Certificate(certificate) => {
                if is_ours && !self.group.raft.may_write() {
                    let commit = self.group.raft.commit();
                    self.group.certificates.keep(*certificate, commit);
                }
                return;
            }
            Kept::Offer(offer) => return self.group.on_offer(from.peer, offer),
            Kept::Chunks { .. } | Kept::Entries { .. } => {
                return self.group.on_kept_part(now, from.peer, kept);
            }
            Kept::Ask => Kept::Offer(self.offer().map(Box::new)),
            Kept::FetchChunks { position, first } => {
                let snapshot = self.replica.snapshot();
                let snapshot = snapshot.filter(|it| it.manifest.position == position);
                let chunks = snapshot.iter().flat_map(|it| &it.chunks);
                let chunks = chunks.skip(first as usize).cloned();
                let chunks = as_many_as_fit(chunks);
                Kept::Chunks { first, chunks }
            }
            Kept::FetchEntries { first, last } => {
                let group = &self.group;
                let entries = match fetch(&group.config, &group.raft, first, last) {
                    Message::Fetched { entries, .. } => entries,
                    _ => Vec::new(),
                };
                Kept::Entries { first, entries }
            }
        };
        self.group.send(from.peer, Message::Kept(Box::new(answer)));
    }

    /// Returns an offer of the latest state for which this member has a certificate.
    fn offer(&mut self) -> Option<Offer> {
        let generation = self.group.raft.generation();
        if !self.group.certificates.are_of(generation) {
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
            let mut stretches = certificate.stretches.iter();
            let stretch = stretches.rposition(|stretch| {
                let has_start = stretch.after.is_none() || stretch.after == named;
                has_start && log.first_retained() <= stretch.start().next()
            })?;
            let has_snapshot = certificate.stretches[stretch].after.is_some();
            let snapshot = snapshot.as_ref().filter(|_| has_snapshot);
            Some(Offer {
                certificate: certificate.clone(),
                stretch: stretch as u32,
                manifest: snapshot.map(|snapshot| snapshot.manifest.clone()),
            })
        })
    }

    /// Creates a generation from the state that was restored from a reader.
    pub(crate) fn begin_with(&mut self, now: Instant, genesis: &Genesis, regained: Regained) {
        if let Some(snapshot) = regained.snapshot
            && let Err(error) = self.replica.install(&Arc::new(snapshot))
        {
            self.group.stop(StopReason::Snapshot(error.0));
            return;
        }
        let mut entries = regained.entries.iter();
        if let Some(difference) = entries.find_map(|entry| self.group.own.difference_from(entry)) {
            self.group.stop(StopReason::Differs(difference));
            return;
        }
        for entry in &regained.entries {
            self.replica.apply(entry, &mut |_| {});
        }
        let ancestor = Ancestor {
            generation: regained.generation,
            at: regained.at,
            // No voter has made a promise, so an unreachable voter may still continue the previous
            // generation.
            word: None,
        };
        self.continue_alone(
            now,
            genesis,
            (ancestor, false),
            regained.at.term,
            Index::ZERO,
        );
        self.group.await_confirmation();
    }
}

/// Returns the first chunk, and further chunks until the message is full.
fn as_many_as_fit(chunks: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    let mut bytes = 0;
    let fit = chunks.take_while(|chunk| {
        let has_room = bytes < MESSAGE_BYTES;
        bytes += chunk.len();
        has_room
    });
    fit.collect()
}
