//! Formats messages, entries, writes and events as short lines.

use smalti_consensus::driver::{
    Discarded, Event, Outcome, Recovery, Rejection, Status, TransferError,
};
use smalti_consensus::entries::{Entry, GenerationPhase, Payload, Summary};
use smalti_consensus::event_log::EventBatch;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{Index, Member};
use smalti_consensus::messages::{
    Append, AppendOutcome, AppendReply, EventsReply, Merge, Message, ProbeMessage, QuorumLoss,
    SurvivingState, Vote, VoteRequest,
};
use smalti_consensus::storage::Write;
use smalti_consensus::testing::{List, node_of};

use crate::raft::names::{Names, name, position};

/// Returns the name by which script commands refer to this kind of message.
pub(crate) const fn kind(message: &Message) -> &'static str {
    match message {
        Message::Hello(_) => "hello",
        Message::AppVersion { .. } => "version",
        Message::StateDigest { .. } => "holds",
        Message::PreVote(_) => "prevote",
        Message::RequestVote(_) => "vote",
        Message::Vote(Vote { pre: true, .. }) => "prevoted",
        Message::Vote(_) => "voted",
        Message::Append(_) => "append",
        Message::AppendReply(_) => "acked",
        Message::TimeoutNow { .. } => "timeoutnow",
        Message::Forward { .. } => "forward",
        Message::ForwardProbe { .. } => "probe",
        Message::ForwardProbeReply { .. } => "probed",
        Message::Heartbeat { .. } => "heartbeat",
        Message::HeartbeatReply { .. } => "alive",
        Message::OpenSession { .. } => "open",
        Message::NotLeader { .. } => "notleader",
        Message::ReadIndex { .. } => "readindex",
        Message::ReadIndexReply { .. } => "readreply",
        Message::Fetch { .. } => "fetch",
        Message::Fetched { .. } => "fetched",
        Message::EntriesUnavailable { .. } => "gone",
        Message::FetchManifest => "fetchmanifest",
        Message::Manifest(_) => "manifest",
        Message::FetchChunk { .. } => "fetchchunk",
        Message::Chunk { .. } => "chunk",
        Message::FetchEvents { .. } => "fetchevents",
        Message::Events { .. } => "events",
        Message::DeclareEventsLost(_) => "lose",
        Message::FetchState { .. } => "fetchstate",
        Message::Merge(merge) => match merge {
            Merge::Request { .. } => "asksummary",
            Merge::Summary { .. } => "summary",
            Merge::Resolve { .. } => "resolve",
        },
        Message::Recovery(recover) => match **recover {
            ProbeMessage::Request { .. } => "ask",
            ProbeMessage::Response { .. } => "answer",
        },
        Message::Cleared(_) => "cleared",
        Message::Removed(_) => "removed",
        Message::Leave => "farewell",
        Message::Delete => "delete",
        Message::Deleted(_) => "deleted",
        Message::Quiesce { .. } => "sleep",
    }
}

/// The message kinds that the command parser accepts.
pub(crate) const KINDS: [&str; 35] = [
    "deleted",
    "fetchevents",
    "lose",
    "events",
    "heartbeat",
    "alive",
    "probe",
    "probed",
    "sleep",
    "hello",
    "prevote",
    "vote",
    "prevoted",
    "voted",
    "append",
    "acked",
    "timeoutnow",
    "forward",
    "open",
    "notleader",
    "readindex",
    "readreply",
    "fetch",
    "fetched",
    "gone",
    "fetchmanifest",
    "manifest",
    "fetchchunk",
    "chunk",
    "fetchstate",
    "asksummary",
    "summary",
    "ask",
    "answer",
    "cleared",
];

impl Names {
    fn optional(&self, member: Option<&Member>) -> String {
        member.map_or_else(|| "nobody".to_owned(), |member| self.member(member))
    }

    /// Formats a message.
    pub(crate) fn message(&mut self, message: &Message) -> String {
        let kind = kind(message);
        match message {
            Message::Hello(hello) => {
                let sealed = hello.sealed.map_or_else(String::new, |seal| {
                    let generation = self.generation(Some(&seal.generation()));
                    let into = self.generation(Some(&seal.into));
                    format!(" {generation} sealed into {into}")
                });
                // The upper half of a hello number is random.
                format!(
                    "{kind} ping {} pong {} commit {} recovered {}{sealed}",
                    hello.ping as u32, hello.pong as u32, hello.commit, hello.recovered
                )
            }
            Message::PreVote(request) | Message::RequestVote(request) => {
                format!("{kind} {}", vote_request(*request))
            }
            Message::Vote(Vote {
                term,
                seen,
                is_granted,
                ..
            }) => {
                let answer = if *is_granted { "granted" } else { "refused" };
                let seen = if seen == term {
                    String::new()
                } else {
                    format!(" seen t{seen}")
                };
                format!("{kind} t{term} {answer}{seen}")
            }
            Message::Append(append) => self.append(append),
            Message::AppendReply(reply) => acked(*reply),
            Message::TimeoutNow { term, .. } => format!("{kind} t{term}"),
            Message::Forward { batches } => {
                let batches: Vec<_> = batches
                    .iter()
                    .map(|batch| {
                        let commands = commands(batch.commands.iter());
                        format!("s{} from {} {commands}", batch.session.0, batch.first)
                    })
                    .collect();
                format!("{kind} {}", batches.join(", "))
            }
            Message::NotLeader { term, leader } => {
                format!("{kind} t{term} leader {}", self.optional(leader.as_ref()))
            }
            Message::Heartbeat {
                term,
                round,
                commit,
            } => format!("{kind} t{term} round {round} commit {}", commit.index),
            Message::HeartbeatReply { term, round } => {
                format!("{kind} t{term} round {round}")
            }
            Message::ReadIndex { id } | Message::ForwardProbe { id } => format!("{kind} {id}"),
            Message::ReadIndexReply { id, index }
            | Message::ForwardProbeReply { id, last: index } => format!("{kind} {id} at {index}"),
            Message::Fetch { first, last } => format!("{kind} {first}..{last}"),
            Message::Fetched {
                entries, commit, ..
            } => format!("{kind} [{}] commit {commit}", self.entries(entries)),
            Message::EntriesUnavailable {
                first,
                first_retained,
                commit,
            } => format!("{kind} {first} kept from {first_retained} commit {commit}"),
            Message::Manifest(manifest) => match manifest {
                None => format!("{kind} none"),
                Some(manifest) => format!(
                    "{kind} {} of {} chunks",
                    position(manifest.position),
                    manifest.chunks.len()
                ),
            },
            Message::FetchEvents { range, .. } => format!("fetch events {:?}", range.offsets()),
            Message::Events {
                reply: EventsReply::Batches(batches),
                range,
            } => {
                let end = batches.last().map_or(range.first, EventBatch::end);
                format!("events {}..{end}", range.first)
            }
            Message::Events { reply, .. } => format!("no events: {reply:?}"),
            Message::DeclareEventsLost(offsets) => format!("declare events {offsets:?} lost"),
            Message::FetchChunk {
                position: at,
                number,
            } => {
                format!("{kind} {number} of {}", position(*at))
            }
            Message::Chunk {
                position: at,
                number,
                bytes,
            } => {
                let none = if bytes.is_none() { " none" } else { "" };
                format!("{kind} {number} of {}{none}", position(*at))
            }
            Message::Cleared(intent) => format!("{kind} {intent:?}"),
            Message::Removed(index) => format!("{kind} at {}", index.0),
            Message::FetchState { above } => {
                let above = above
                    .as_ref()
                    .map(|it| format!(" above {}", self.summary(it)));
                format!("{kind}{}", above.unwrap_or_default())
            }
            Message::Merge(Merge::Summary { summary, .. }) => self.summary(summary),
            Message::Recovery(recover) => self.recover(kind, recover),
            Message::Merge(Merge::Request { .. } | Merge::Resolve { .. })
            | Message::OpenSession { .. }
            | Message::AppVersion { .. }
            | Message::StateDigest { .. }
            | Message::Leave
            | Message::Delete
            | Message::Deleted(_)
            | Message::Quiesce { .. }
            | Message::FetchManifest => kind.to_owned(),
        }
    }

    fn recover(&mut self, kind: &str, recover: &ProbeMessage) -> String {
        match recover {
            ProbeMessage::Request {
                of,
                floor,
                forced,
                promise,
                ..
            } => {
                let of = self.generation(Some(of));
                let floor = position(*floor);
                let ordered = if forced.is_some() { ", ordered" } else { "" };
                let promise = promise.as_ref().map_or_else(String::new, |promise| {
                    let left = &promise.participants;
                    let ended = &promise.ended;
                    let left = self.members(left);
                    let ended = self.members(ended);
                    format!(", promise: left {left}, gone {ended}")
                });
                format!("{kind} of {of} floor {floor}{ordered}{promise}")
            }
            ProbeMessage::Response {
                of,
                surviving: surviving_state,
                ..
            } => {
                let of = self.generation(Some(of));
                format!("{kind} of {of}: {}", self.surviving_state(surviving_state))
            }
        }
    }

    fn surviving_state(&mut self, surviving_state: &SurvivingState) -> String {
        let part = surviving_state.log.as_ref().map_or_else(
            || "no member".to_owned(),
            |part| {
                let lacks = if part.has_floor { "" } else { " lacks it" };
                let named = self.members(&part.named);
                let last = position(part.last);
                let commit = position(part.commit);
                format!("last {last} commit {commit}{lacks} names {named}")
            },
        );
        let leader_note = if surviving_state.has_leader {
            ", has a leader"
        } else {
            ""
        };
        let switch_note = if surviving_state.has_switched {
            ", has switched"
        } else {
            ""
        };
        let rolled_back = match &surviving_state.rolled_back[..] {
            [] => String::new(),
            rolled_back => format!(", rolled back {}", self.members(rolled_back)),
        };
        format!(
            "{part}, knows {}{rolled_back}{leader_note}{switch_note}",
            self.members(&surviving_state.bonded)
        )
    }

    fn summary(&mut self, summary: &Summary) -> String {
        let generation = self.generation(Some(&summary.generation));
        let writes = summary.latest_write().map_or_else(
            || "no writes".to_owned(),
            |it| {
                format!(
                    "last write {} of {}",
                    position(it.at),
                    self.generation(Some(&it.generation))
                )
            },
        );
        let established = if summary.is_established {
            ", established"
        } else {
            ""
        };
        format!(
            "{generation} (epoch {}, {writes}{established})",
            summary.epoch
        )
    }

    fn append(&mut self, append: &Append) -> String {
        let entries = if append.entries.is_empty() {
            String::new()
        } else {
            format!(" [{}]", self.entries(&append.entries))
        };
        let first_retained = if append.first_retained == Index(1) {
            String::new()
        } else {
            format!(" kept from {}", append.first_retained)
        };
        let round = match append.round {
            Append::NO_ROUND => String::new(),
            round => format!(" round {round}"),
        };
        format!(
            "append t{} prev {}{entries} commit {}{first_retained}{round}",
            append.term,
            position(append.previous),
            append.commit,
        )
    }

    /// Formats entries, abbreviating long lists.
    pub(crate) fn entries(&mut self, entries: &[Entry]) -> String {
        const FEW: usize = 8;
        match entries {
            [first, .., last] if entries.len() > FEW => format!(
                "{}..{}",
                position(first.position()),
                position(last.position())
            ),
            _ => {
                let entries: Vec<_> = entries.iter().map(|entry| self.entry(entry)).collect();
                entries.join(", ")
            }
        }
    }

    /// Formats an entry.
    pub(crate) fn entry(&mut self, entry: &Entry) -> String {
        let payload = match &entry.payload {
            Payload::Genesis(genesis) => {
                let generation = self.generation(Some(&genesis.generation()));
                format!("creation {generation}")
            }
            Payload::Confirmed => "confirmed".to_owned(),
            Payload::Blank => "blank".to_owned(),
            Payload::Deleted => "deleted".to_owned(),
            Payload::Configuration(configuration) => {
                format!("voters {}", self.voters(configuration))
            }
            Payload::Open(owner) => format!("open {}", self.member(&owner.member)),
            Payload::Commands(batch) => {
                let commands = commands(batch.commands.iter());
                format!("s{} from {} {commands}", batch.session.0, batch.first)
            }
            Payload::Tick(..) => "tick".to_owned(),
            Payload::EventsLost(offsets) => format!("events {offsets:?} are lost"),
            Payload::SnapshotPoint => "snapshot point".to_owned(),
            Payload::Rules(rules) => format!("rules of release {}", rules.release),
            Payload::Sealed { target } => format!("sealed for {}", self.summary(target)),
            Payload::RetainingSeal { target } => {
                format!("retaining seal for {}", self.summary(target))
            }
            Payload::Resolved { discard, .. } => {
                format!("discard {}", self.generation(Some(discard)))
            }
            Payload::Established => "established".to_owned(),
            Payload::SharedName(_) => "shared name".to_owned(),
            Payload::Reopened { seal } => format!("reopened after {}", position(*seal)),
        };
        format!("{} {payload}", position(entry.position()))
    }

    /// Formats a write.
    pub(crate) fn write(&mut self, write: &Write) -> String {
        let mut parts = Vec::new();
        if write.reset {
            parts.push("reset".to_owned());
        }
        if let Some(hard) = &write.hard_state {
            let generation = self.generation(hard.generation.as_ref());
            let vote = self.optional(hard.vote.as_ref());
            parts.push(format!("{generation} t{} vote {vote}", hard.term));
        }
        if let Some(chunk) = &write.staged {
            parts.push(format!(
                "chunk {} of {}",
                chunk.number,
                position(chunk.position)
            ));
        }
        if let Some(manifest) = &write.snapshot {
            parts.push(format!("snapshot {}", position(manifest.position)));
        }
        if write.drop_log {
            parts.push("drop log".to_owned());
        }
        if let Some(through) = write.compact_through {
            parts.push(format!("compact through {through}"));
        }
        if !write.entries.is_empty() {
            parts.push(format!("[{}]", self.entries(&write.entries)));
        }
        parts.join(", ")
    }

    /// Formats an event.
    pub(crate) fn event(&mut self, event: &Event) -> String {
        match event {
            Event::Suspended(damage) => format!("is suspended: {damage}"),
            Event::Joined(generation) => format!("joins {}", self.generation(Some(generation))),
            Event::LeftGeneration(generation) => {
                format!("leaves {}", self.generation(Some(generation)))
            }
            Event::Leader(term, leader) => {
                format!("follows {} in t{term}", self.optional(leader.as_ref()))
            }
            Event::Committed(index) => format!("commits {index}"),
            Event::Restored(index) => format!("restores {index}"),
            Event::CopyErased => "erases its copy".to_owned(),
            Event::RestoreFailed(error) => format!("cannot restore: {error:?}"),
            Event::LeaveRefused(reason) => format!("cannot leave: {reason:?}"),
            Event::TransferEnded(result) => match result {
                Ok(leader) => format!("has transferred to {}", name(node_of(leader))),
                Err(TransferError::NotAVoter(_)) => "cannot transfer: not a voter".to_owned(),
                Err(TransferError::Unavailable(_)) => "cannot transfer: unavailable".to_owned(),
                Err(TransferError::OtherElected(leader)) => {
                    format!("cannot transfer: {} leads", name(node_of(leader)))
                }
                Err(error) => format!("cannot transfer: {error:?}"),
            },
            Event::Voting(true) => "votes".to_owned(),
            Event::Voting(false) => "votes no longer".to_owned(),
            Event::Discarded(discarded) => {
                let Discarded {
                    version,
                    into,
                    commands,
                    total_commands,
                    state,
                } = &**discarded;
                let generation = self.generation(Some(&version.generation));
                let into = self.generation(Some(into));
                let state: Vec<_> = state.iter().map(|command| text(command)).collect();
                let state = state.join(" ");
                format!(
                    "discards {generation} at {} for {into}, with {commands} of {total_commands} commands: {state}",
                    version.index
                )
            }
            Event::QuorumLost(stalled) => {
                let QuorumLoss {
                    generation,
                    missing,
                } = &**stalled;
                let generation = self.generation(Some(generation));
                format!(
                    "has lost quorum in {generation}, waits for {}",
                    self.members(missing)
                )
            }
            Event::Diverged(peer, index) => {
                format!("diverges from {} at {index}", name(node_of(peer)))
            }
            Event::Differs(peer, difference) => {
                format!("differs from {}: {difference}", name(node_of(peer)))
            }
            Event::Recovered(recovered) => {
                let Recovery {
                    parent,
                    generation,
                    at,
                    is_proved,
                    state,
                } = &**recovered;
                let before = self.generation(Some(&parent.generation));
                let generation = self.generation(Some(generation));
                let how = if *is_proved { "proved" } else { "not proved" };
                let had = state.as_ref().map_or_else(String::new, |state| {
                    let state: Vec<_> = state.iter().map(|command| text(command)).collect();
                    format!(", had {}", state.join(" "))
                });
                format!(
                    "recovers {before} at {} into {generation} from {}, {how}{had}",
                    parent.index,
                    position(*at)
                )
            }
        }
    }

    /// Formats the outcome of a call.
    pub(crate) fn outcome(&mut self, outcome: &Outcome) -> String {
        match outcome {
            Outcome::Applied(version, outputs) => format!(
                "applied at {} of {}: {}",
                version.index,
                self.generation(Some(&version.generation)),
                text(&outputs.get(0).unwrap_or_default())
            ),
            Outcome::OutputLost { .. } => "applied, output lost".to_owned(),
            Outcome::Cancelled => "cancelled".to_owned(),
            Outcome::Rejected(Rejection::Conflict(_)) => "rejected: conflict".to_owned(),
            Outcome::Rejected(rejection) => format!("rejected: {rejection}"),
            Outcome::Unknown => "unknown".to_owned(),
            Outcome::Discarded { generation, into } => format!(
                "discarded with {} for {}",
                self.generation(Some(generation)),
                self.generation(Some(into))
            ),
        }
    }

    /// Formats the status of a member.
    pub(crate) fn status(&mut self, status: &Status<'_>) -> String {
        let generation = self.generation(status.generation.as_ref());
        let phase = match status.phase {
            GenerationPhase::Open | GenerationPhase::Conflicted(_) => "",
            GenerationPhase::Sealed(_) => " (sealed)",
        };
        let conflict = status.conflict.map_or_else(String::new, |it| {
            let sealed = self.generation(Some(&it.sealed));
            format!(
                " ({sealed} has lost to {})",
                self.generation(Some(&it.active))
            )
        });
        let stale = status.created_again.map_or_else(String::new, |it| {
            format!(
                " (created again as {})",
                self.generation(Some(&it.generation))
            )
        });
        let stalled = if status.quorum_loss.is_some() {
            " (stalled)"
        } else {
            ""
        };
        format!(
            "{} {:?} of {generation}{phase}{conflict}{stale}{stalled} in t{}, follows {}, last {}, commit {}, applied {}, kept from {}, voters {}",
            self.member(&status.me),
            status.role,
            status.term,
            self.optional(status.leader.as_ref()),
            position(status.last),
            status.commit,
            status.applied,
            status.first_retained,
            self.voters(status.configuration)
        )
    }
}

fn vote_request(request: VoteRequest) -> String {
    let transfer = if request.transfer { " transfer" } else { "" };
    format!(
        "t{} last {}{transfer}",
        request.term,
        position(request.last)
    )
}

fn acked(reply: AppendReply) -> String {
    let outcome = match reply.outcome {
        AppendOutcome::Matched(index) => format!("matched {index}"),
        AppendOutcome::Conflict {
            rejected: refused,
            hint,
            catching_up,
        } => {
            let catching_up = if catching_up { " catching up" } else { "" };
            format!("conflict at {refused} hint {}{catching_up}", position(hint))
        }
    };
    format!("acked t{} {outcome} round {}", reply.term, reply.round)
}

fn commands<'a>(commands: impl Iterator<Item = Option<&'a [u8]>>) -> String {
    const SHOWN: usize = 8;
    let texts: Vec<_> = commands
        .map(|command| command.map_or_else(|| "_".to_owned(), text))
        .collect();
    match &texts[..] {
        [first, .., last] if texts.len() > SHOWN => format!("{first} .. {last}"),
        _ => texts.join(" "),
    }
}

/// Formats bytes as a string, abbreviating long values.
pub(crate) fn text(bytes: &[u8]) -> String {
    const SHOWN: usize = 24;
    let text = String::from_utf8_lossy(bytes);
    if text.len() > SHOWN {
        return format!("{}+{}", &text[..4], text.len() - 4);
    }
    text.replace('\0', "\\0")
}

/// Formats the commands that a member has applied.
pub(crate) fn list(raft: &GroupMachine) -> String {
    const SHOWN: usize = 12;
    let Some(state) = raft.state() else {
        return "lent to a job".to_owned();
    };
    let commands = state.downcast::<List>().commands().iter();
    let commands: Vec<_> = commands.map(|command| text(command)).collect();
    match &commands[..] {
        [] => "nothing".to_owned(),
        [first, .., last] if commands.len() > SHOWN => {
            format!("{first} .. {last} ({})", commands.len())
        }
        _ => commands.join(" "),
    }
}
