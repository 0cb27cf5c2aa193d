//! What members keep that may only read: certified by the leader, and given back to a writer that begins anew.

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

/// Nothing is added to a message that has so many bytes.
const MESSAGE_BYTES: usize = 256 << 10;

impl<S: StateMachine> GroupMachine<S> {
    /// Tells the members that may only read what the log has come to, where this one leads and knows the write key. Before
    /// they hear that it is committed: so they have the certificate once they know.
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

    /// Something of what readers keep is said, asked or given. What may only be said by members that may write has come from
    /// one of them.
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

    /// The latest state that this member can prove.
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

    /// Creates the group with what was regained.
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
            // No voter has promised anything: one that lives unseen may go on with the generation before.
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

/// The first of them, and others as long as there is room.
fn as_many_as_fit(chunks: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    let mut bytes = 0;
    let fit = chunks.take_while(|chunk| {
        let has_room = bytes < MESSAGE_BYTES;
        bytes += chunk.len();
        has_room
    });
    fit.collect()
}
