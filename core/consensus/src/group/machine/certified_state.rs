//! The certified state of read-only members.
//!
//! The leader certifies the state that readers store. After all writers have failed, a reader
//! returns that state to a new writer.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::slow_steps::SlowStep;
use super::{EncodedPart, GroupMachine};
use crate::group::certificates::NextBase;
use crate::group::observer_restore::VerifiedState;
use crate::raft::fetch;
use crate::replica::SnapshotPoint;
use crate::{
    Ancestor, Certificate, CertifiedMessage, Chunk, Genesis, Index, LogSegment, Manifest, Member,
    Message, Offer, Payload, Position, StopReason,
};

/// The size in bytes at which no further chunk is added to a message.
const MESSAGE_BYTES: usize = 256 << 10;

impl GroupMachine {
    /// Returns the read-only members if this member certifies its log for them.
    fn certified_readers(&mut self) -> Vec<PeerId> {
        let (group, raft) = (&self.group, &self.group.raft);
        let mut readers = Vec::new();
        if group.write_key.is_some() && raft.leader_state().is_some() {
            let members = group.members().filter(|(_, peer)| !peer.may_write);
            readers.extend(members.map(|(member, _)| member.peer));
        }
        let generation = raft.generation().filter(|_| !readers.is_empty());
        let leadership = generation.map(|generation| (generation, raft.term()));
        self.certifier.set_leadership(leadership);
        readers
    }

    /// Appends a snapshot point if the certificates of a large state need a new base.
    pub(super) fn request_certified_base(&mut self) {
        if self.replica.large_point().is_none() || self.certified_readers().is_empty() {
            return;
        }
        let (certifier, log_bytes) = (&mut self.certifier, self.replica.log_bytes());
        let is_idle = certifier.requested.is_none() && certifier.next_base.is_none();
        if is_idle && log_bytes >= certifier.rebase_at && self.group.accepts_commands() {
            certifier.rebase_at = log_bytes.saturating_add(self.group.config.snapshot_bytes);
            certifier.requested_at = self.now;
            certifier.requested = Some(self.group.append_own(Payload::SnapshotPoint));
        }
    }

    /// Sends a certificate for the commit index to the read-only members, if this member leads and
    /// has the write key. A read-only member updates the snapshot points that it retains.
    ///
    /// The certificate is sent before the append that announces the commit index. A reader
    /// therefore has the certificate by the time it learns of the commit.
    pub(crate) fn certify(&mut self, now: Instant) {
        let explicit = self.replica.take_explicit_point();
        if !self.group.raft.may_write() {
            return self.retain_bases(explicit.as_ref());
        }
        let readers = self.certified_readers();
        if readers.is_empty() {
            return;
        }
        self.update_base(explicit.as_ref());
        let (group, raft) = (&self.group, &self.group.raft);
        let index = raft.commit();
        self.certifier.extend_to(raft, index);
        let term = raft.log().term_at(index);
        let (Some(key), Some(generation), Some(term)) = (&group.write_key, raft.generation(), term)
        else {
            return;
        };
        // A certificate without a range would replace a usable one of the previous leader.
        if self.certifier.ranges().is_empty() {
            return;
        }
        let at = Position { term, index };
        let due = self.certifier.due(&readers, at, raft.is_heartbeat_due(now));
        if due.is_empty() {
            return;
        }
        let segments = self.certifier.ranges().to_vec();
        let certificate = Certificate::new(key, &group.id, generation, at, segments);
        for peer in due {
            let certificate = CertifiedMessage::Certificate(Box::new(certificate.clone()));
            self.group
                .send(peer, Message::Certified(Box::new(certificate)));
        }
    }

    /// Updates the *base*, which is the snapshot at which the certified log starts.
    ///
    /// A small state uses its latest snapshot. A large state must first be hashed in the
    /// background, which starts if `explicit` is the snapshot point that this leader has requested.
    fn update_base(&mut self, explicit: Option<&SnapshotPoint>) {
        let (certifier, raft) = (&mut self.certifier, &self.group.raft);
        let applied = self.replica.applied().index;
        let requested = certifier.requested.take_if(|index| *index <= applied);
        if self.replica.large_point().is_none() {
            let latest = self.replica.snapshot_position();
            let known = certifier.base().filter(|(at, _)| Some(*at) == latest);
            let base = known.or_else(|| Some(self.replica.snapshot()?.manifest.name()));
            (certifier.next_base, certifier.rebase_at) = (None, 0);
            return certifier.set_base(raft, base);
        }
        if certifier.ranges().is_empty() {
            certifier.set_base(raft, None);
        }
        let point = explicit.filter(|point| Some(point.position().index) == requested);
        if let Some((manifest, stream)) = point.and_then(|it| it.as_large()?.to_stream()) {
            certifier.start_base(raft, manifest, stream);
        }
    }

    /// Adds the digests that a job has computed to the next base.
    pub(super) fn base_part_hashed(&mut self, part: EncodedPart) {
        let is_current = |base: &mut NextBase| base.stream.is_none();
        let (Some(mut base), Some(chunks)) =
            (self.certifier.next_base.take_if(is_current), part.chunks)
        else {
            return;
        };
        for (digest, bytes) in chunks {
            base.manifest.chunks.push(digest);
            base.len += bytes.len() as u64;
        }
        base.stream = part.rest;
        if base.stream.is_some() {
            self.certifier.next_base = Some(base);
        } else {
            // Like saving snapshots, this bounds the cost of hashing per written byte.
            let due = self.replica.log_bytes().saturating_add(base.len);
            self.certifier.rebase_at = self.certifier.rebase_at.max(due);
            // Readers can make the leader hash for at most a quarter of the time.
            let took = self.now.since(self.certifier.requested_at);
            self.certifier.idle_until = self.now + 3 * took;
            self.certifier.complete_base(&base);
        }
    }

    /// Retains the snapshot points that this reader needs, and requests a new point if it has
    /// skipped the certified one by installing a snapshot.
    fn retain_bases(&mut self, explicit: Option<&SnapshotPoint>) {
        let (certificates, log) = (&self.group.certificates, self.group.raft.log());
        let points = (self.replica.latest_point(), explicit);
        self.bases.update(points, certificates, log);
        let is_new = std::mem::take(&mut self.bases.has_new_certificate);
        let latest = certificates.latest_first().next().filter(|_| is_new);
        let segments = latest.map_or(&[][..], |certificate| &certificate.segments);
        let applied = self.replica.applied().index;
        let is_usable = |it: &LogSegment| it.start() > applied || self.bases.has(it, log);
        if let (Some(last), Some(leader)) = (segments.last(), self.group.raft.leader())
            && !segments.iter().any(is_usable)
            && self.replica.large_point().is_some()
        {
            let lacking = last.start();
            let request = Box::new(CertifiedMessage::RequestPoint { lacking });
            self.group.send_to(leader, Message::Certified(request));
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
                    self.bases.has_new_certificate = true;
                }
                return;
            }
            CertifiedMessage::Offer(offer) => return self.group.on_offer(from.peer, offer),
            CertifiedMessage::Chunks { .. } | CertifiedMessage::Entries { .. } => {
                return self.group.on_state_part(now, from.peer, certified);
            }
            CertifiedMessage::RequestPoint { lacking } => {
                let certifier = &mut self.certifier;
                let is_idle = certifier.requested.is_none() && certifier.next_base.is_none();
                if is_idle
                    && now >= certifier.idle_until
                    && certifier.ranges().last().map(LogSegment::start) == Some(lacking)
                {
                    certifier.rebase_at = 0;
                }
                return;
            }
            CertifiedMessage::RequestOffer => {
                let is_large = self.bases.is_any_large();
                return self.run_step(now, SlowStep::Offer(from.peer), is_large);
            }
            CertifiedMessage::FetchChunks { position, first } => {
                // The offer has encoded the snapshot.
                let point = self.bases.get_mut(position);
                let point = point.filter(|point| point.as_large().is_none());
                let snapshot = point.and_then(SnapshotPoint::encode);
                let chunks = snapshot.iter().flat_map(|it| &it.chunks);
                let chunks = chunks
                    .skip(first as usize)
                    .map_while(Chunk::in_memory)
                    .cloned();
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

    /// Responds to [`CertifiedMessage::RequestOffer`].
    pub(super) fn send_offer(&mut self, peer: PeerId) {
        let offer = CertifiedMessage::Offer(self.offer().map(Box::new));
        self.group.send(peer, Message::Certified(Box::new(offer)));
    }

    /// Returns an offer of the latest state for which this member has a certificate.
    fn offer(&mut self) -> Option<Offer> {
        let (raft, certificates) = (&self.group.raft, &self.group.certificates);
        if !certificates.belong_to(raft.generation()) {
            return None;
        }
        let (log, commit) = (raft.log(), raft.commit());
        let is_stored = |it: &&Certificate| it.at.index <= commit && log.has(it.at);
        for certificate in certificates.latest_first().filter(is_stored) {
            for (number, segment) in certificate.segments.iter().enumerate().rev() {
                if !self.bases.has(segment, log) {
                    continue;
                }
                let point = segment.after.and_then(|(at, _)| self.bases.get_mut(at));
                let snapshot = point.and_then(SnapshotPoint::encode);
                let manifest = snapshot.map(|snapshot| snapshot.manifest.clone());
                if manifest.as_ref().map(Manifest::name) == segment.after {
                    return Some(Offer {
                        certificate: certificate.clone(),
                        segment: number as u32,
                        manifest,
                    });
                }
            }
        }
        None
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
            self.group.stop(error.into());
            return;
        }
        // The certificate does not cover the events before the snapshot, so they are not restored.
        self.replica.effects().discard_events();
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
