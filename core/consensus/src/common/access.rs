//! Filters the messages of read-only members.
//!
//! In a group with a [write verifier](crate::keys::WriteVerifier), members that have not proved
//! write access are read-only. Any node that knows the group key can be such a member, so no
//! decision of the group may depend on their messages. Read-only members receive everything that
//! other members receive, but may only send messages about themselves, such as their progress and
//! their requests. An honest read-only member sends nothing else, so any other message is a
//! protocol violation that ends the bond.

use super::config::LeadershipPreference;
use super::messages::{Hello, Message};
use super::types::Index;

/// Returns whether a read-only member may send `message`.
pub(crate) const fn reader_may_send(message: &Message) -> bool {
    match message {
        // The sender describes itself.
        Message::Hello(_) | Message::AppVersion(_) | Message::StateDigest { .. } => true,
        // The sender's progress determines the entries that it receives next. Only the progress of
        // voters counts towards a quorum.
        Message::AppendReply(_) | Message::HeartbeatReply { .. } => true,
        // Read and catch-up requests.
        Message::ReadIndex { .. }
        | Message::Fetch { .. }
        | Message::FetchManifest
        | Message::FetchState { .. }
        | Message::FetchChunk { .. }
        | Message::FetchEvents { .. } => true,
        // The sender has left.
        Message::Leave => true,
        // Commands.
        Message::Forward { .. }
        | Message::ForwardProbe { .. }
        | Message::ForwardProbeReply { .. }
        | Message::OpenSession { .. } => false,
        // Leadership.
        Message::PreVote(_)
        | Message::RequestVote(_)
        | Message::Vote(_)
        | Message::TimeoutNow { .. }
        | Message::Heartbeat { .. }
        | Message::Quiesce { .. }
        | Message::NotLeader { .. }
        | Message::Cleared(_) => false,
        // The contents of the log and the state.
        Message::Append(_)
        | Message::ReadIndexReply { .. }
        | Message::Fetched { .. }
        | Message::EntriesUnavailable { .. }
        | Message::Manifest(_)
        | Message::Chunk { .. }
        | Message::Events { .. }
        | Message::DeclareEventsLost(_) => false,
        // Generation changes.
        Message::Merge(_) | Message::Recovery(_) | Message::Delete | Message::Deleted(_) => false,
    }
}

/// Sanitizes a message from a read-only member. Returns `None` if the member may not send it.
pub(crate) fn sanitize(message: Message) -> Option<Message> {
    match message {
        Message::Hello(hello) => Some(Message::Hello(Box::new(sanitize_hello(&hello)))),
        message => reader_may_send(&message).then_some(message),
    }
}

/// Strips a hello down to the fields that describe its sender.
///
/// The sender is treated as an observer regardless of its stated preference. Its claims about the
/// group are dropped, because they could direct members to a nonexistent generation or away from an
/// existing one.
const fn sanitize_hello(hello: &Hello) -> Hello {
    Hello {
        options: hello.options,
        leader_timeout: hello.leader_timeout,
        preference: LeadershipPreference::Observer,
        disk: hello.disk,
        intent: hello.intent,
        ping: hello.ping,
        pong: hello.pong,
        awaits_ack: hello.awaits_ack,
        runs: hello.runs,
        recovered: hello.recovered,
        leader: None,
        commit: Index::ZERO,
        sealed: None,
        succeeds: None,
        winner: None,
        name: None,
        voter_names: Vec::new(),
        clock: None,
        zone: None,
        is_standby: hello.is_standby,
    }
}
