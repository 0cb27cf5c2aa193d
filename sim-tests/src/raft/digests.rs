//! Computes digests and sizes of inputs without formatting them.

use std::hash::{Hash, Hasher};

use smalti_consensus::{
    AppendOutcome, Batch, CertifiedMessage, Commands, Entry, Envelope, Input, Manifest, Message,
    Payload, Vote, VoteRequest,
};
use smalti_sim::trace::{TraceHasher, digest};

/// Returns the digest of an input for the trace.
pub(super) fn of_input(input: &Input) -> u64 {
    match input {
        Input::Bonded(peer) => digest(&(1u8, peer)),
        Input::Unbonded(peer) => digest(&(2u8, peer)),
        Input::Message(peer, envelope) => digest(&(3u8, peer, of_envelope(envelope))),
        Input::Persisted(write) => digest(&(4u8, write.0)),
        Input::PersistFailed(_) => digest(&5u8),
        Input::Create(creation) => digest(&(6u8, creation.time.as_micros())),
        Input::Execute(call, command) => digest(&(7u8, call.0, &command[..])),
        Input::ExecuteMany(first, all) => {
            let mut hasher = TraceHasher::new();
            (13u8, first.0).hash(&mut hasher);
            commands(all, &mut hasher);
            hasher.finish()
        }
        Input::ExecuteInTerm(term, first, all) => {
            let mut hasher = TraceHasher::new();
            (27u8, term.0, first.0).hash(&mut hasher);
            commands(all, &mut hasher);
            hasher.finish()
        }
        Input::Cancel(call) => digest(&(8u8, call.0)),
        Input::Read(read) => digest(&(9u8, read.0)),
        Input::TransferLeadership(target) => digest(&(10u8, target)),
        Input::SetPreference(preference) => digest(&(26u8, format!("{preference:?}"))),
        Input::Survey(survey) => digest(&(40u8, survey)),
        Input::Leave => digest(&11u8),
        Input::Resolve(keep) => digest(&(25u8, keep)),
        Input::Recover => digest(&12u8),
        Input::BondedReader(peer) => digest(&(14u8, peer)),
        Input::Confirm(generation) => digest(&(15u8, generation)),
        Input::Delete => digest(&24u8),
        Input::Deleted(generations) => digest(&(23u8, generations)),
        Input::Depart => digest(&16u8),
        Input::RequestStop => digest(&17u8),
        Input::Remove(peer) => digest(&(18u8, peer)),
        Input::Receiving(peer) => digest(&(41u8, peer)),
        Input::Reachable(peer) => digest(&(19u8, peer)),
        Input::Unreachable(peer) => digest(&(20u8, peer)),
        Input::LeaveBy(deadline) => digest(&(21u8, deadline.as_nanos())),
        Input::ShutDownBy(deadline) => digest(&(22u8, deadline.as_nanos())),
    }
}

fn of_envelope(envelope: &Envelope) -> u64 {
    let mut hasher = TraceHasher::new();
    (envelope.from, envelope.run, envelope.to).hash(&mut hasher);
    envelope.generation.hash(&mut hasher);
    if let Some(relay) = envelope.relay {
        relay.hash(&mut hasher);
    }
    message(&envelope.message, &mut hasher);
    hasher.finish()
}

fn message(message: &Message, to: &mut TraceHasher) {
    std::mem::discriminant(message).hash(to);
    match message {
        Message::Hello(hello) => {
            (hello.ping, hello.pong, hello.recovered, hello.intent).hash(to);
            (hello.leader, hello.commit, hello.sealed, hello.winner).hash(to);
        }
        Message::AppVersion(announced) => (announced.of, announced.run, announced.version).hash(to),
        Message::StateDigest {
            index,
            version,
            digest,
        } => (index, version, digest).hash(to),
        Message::PreVote(request) | Message::RequestVote(request) => {
            vote_request(request, to);
        }
        Message::Vote(Vote {
            term,
            seen,
            pre,
            is_granted,
        }) => (term, seen, pre, is_granted).hash(to),
        Message::Append(append) => {
            (append.term, append.previous, append.commit).hash(to);
            (append.first_retained, append.round).hash(to);
            entries(&append.entries, to);
        }
        Message::AppendReply(reply) => {
            (reply.term, reply.round).hash(to);
            match reply.outcome {
                AppendOutcome::Matched(index) => (0u8, index).hash(to),
                AppendOutcome::Conflict {
                    rejected: refused,
                    hint,
                    catching_up,
                } => (1u8, refused, hint, catching_up).hash(to),
            }
        }
        Message::TimeoutNow { term, .. } => term.hash(to),
        Message::Quiesce {
            term,
            round,
            leader_timeout,
        } => (term, round, leader_timeout).hash(to),
        Message::Forward { batches } => batches.iter().for_each(|batch| self::batch(batch, to)),
        Message::Heartbeat { term, round } | Message::HeartbeatReply { term, round } => {
            (term, round).hash(to);
        }
        Message::ForwardProbe { id } => id.hash(to),
        Message::ForwardProbeReply { id, last } => (id, last).hash(to),
        Message::OpenSession { run } => run.hash(to),
        Message::Cleared(intent) => intent.hash(to),
        Message::Leave | Message::RequestStop | Message::MayStop | Message::FetchManifest => {}
        Message::NotLeader { term, leader } => (term, leader).hash(to),
        Message::ReadIndex { id } => id.hash(to),
        Message::ReadIndexReply { id, index } => (id, index).hash(to),
        Message::Fetch { first, last } => (first, last).hash(to),
        Message::Fetched {
            first,
            entries,
            commit,
        } => {
            (first, commit).hash(to);
            self::entries(entries, to);
        }
        Message::EntriesUnavailable {
            first,
            first_retained,
            commit,
        } => (first, first_retained, commit).hash(to),
        Message::Manifest(manifest) => {
            if let Some(manifest) = manifest {
                self::manifest(manifest, to);
            }
        }
        Message::FetchChunk { position, number } => (position, number).hash(to),
        Message::Chunk {
            position,
            number,
            bytes,
        } => (position, number, bytes).hash(to),
        Message::FetchState { above } => above.hash(to),
        Message::Merge(merge) => merge.hash(to),
        Message::Recovery(recover) => recover.hash(to),
        Message::Certified(certified) => self::certified(certified, to),
    }
}

fn certified(certified: &CertifiedMessage, to: &mut TraceHasher) {
    match certified {
        CertifiedMessage::Certificate(certificate) => certificate.hash(to),
        CertifiedMessage::RequestOffer => {}
        CertifiedMessage::RequestPoint { lacking } => lacking.hash(to),
        CertifiedMessage::Offer(offer) => {
            let offer = offer.as_ref();
            offer
                .map(|offer| (&offer.certificate, offer.segment))
                .hash(to);
        }
        CertifiedMessage::FetchChunks { position, first } => (position, first).hash(to),
        CertifiedMessage::Chunks { first, chunks } => (first, chunks).hash(to),
        CertifiedMessage::FetchEntries { first, last } => (first, last).hash(to),
        CertifiedMessage::Entries { first, entries } => {
            first.hash(to);
            self::entries(entries, to);
        }
    }
}

fn vote_request(request: &VoteRequest, to: &mut TraceHasher) {
    (request.term, request.last, request.transfer).hash(to);
}

fn manifest(manifest: &Manifest, to: &mut TraceHasher) {
    (manifest.generation, manifest.position).hash(to);
    manifest
        .chunks
        .iter()
        .for_each(|chunk| chunk.as_bytes().hash(to));
}

fn entries(entries: &[Entry], to: &mut TraceHasher) {
    for entry in entries {
        (entry.term, entry.index).hash(to);
        payload(&entry.payload, to);
    }
}

fn batch(batch: &Batch, to: &mut TraceHasher) {
    (batch.session, batch.first, batch.acked_through, batch.time).hash(to);
    commands(&batch.commands, to);
}

fn commands(commands: &Commands, to: &mut TraceHasher) {
    for command in commands.iter() {
        match command {
            Some(bytes) => to.write(bytes),
            None => to.write_u8(0),
        }
    }
}

fn payload(payload: &Payload, to: &mut TraceHasher) {
    std::mem::discriminant(payload).hash(to);
    match payload {
        Payload::Genesis(genesis) => genesis.hash(to),
        Payload::Tick(time, limits) => (time, limits).hash(to),
        Payload::Blank | Payload::Established | Payload::Confirmed | Payload::SnapshotPoint => {}
        Payload::Rules(rules) => rules.hash(to),
        Payload::Sealed { target } => target.hash(to),
        Payload::Resolved { discard, epoch } => (discard, epoch).hash(to),
        Payload::SharedName(name) => name.hash(to),
        Payload::Reopened { seal } => seal.hash(to),
        Payload::Configuration(configuration) => configuration.hash(to),
        Payload::Open(owner) => owner.hash(to),
        Payload::Commands(batch) => self::batch(batch, to),
    }
}

/// Returns the approximate size of a message on the wire, in bytes.
pub(super) fn len_of(envelope: &Envelope) -> usize {
    const FIXED: usize = 80;
    let sum = |entries: &[Entry]| entries.iter().map(Entry::size).sum::<usize>();
    FIXED
        + match &envelope.message {
            Message::Append(append) => sum(&append.entries),
            Message::Fetched { entries, .. } => sum(entries),
            Message::Forward { batches } => {
                batches.iter().map(|batch| batch.commands.len_bytes()).sum()
            }
            Message::Chunk { bytes, .. } => bytes.as_ref().map_or(0, bytes::Bytes::len),
            _ => 0,
        }
}
