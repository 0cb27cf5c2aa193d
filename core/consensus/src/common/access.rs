//! Filters the messages of read-only members.
//!
//! In a group with a [write verifier](crate::keys::WriteVerifier), some members have not proved
//! write access. Any node that knows the group key can be such a member, so no decision of the
//! group may depend on their messages. They receive everything that other members receive, but only
//! their messages about themselves are accepted. An honest read-only member sends nothing else, so
//! any other message is a protocol violation that ends the bond.

use super::certificate::Kept;
use super::config::LeadershipPreference;
use super::messages::{Hello, Message};
use super::types::Index;

/// Returns whether a read-only member may send `message`.
pub(crate) const fn may_say(message: &Message) -> bool {
    match message {
        // The sender describes itself.
        Message::Hello(_) | Message::Schema(_) | Message::Holds { .. } => true,
        // The sender's progress determines the entries that it receives next. Only the progress of
        // voters counts towards a quorum.
        Message::AppendReply(_) => true,
        // Read and catch-up requests.
        Message::ReadIndex { .. }
        | Message::Fetch { .. }
        | Message::FetchManifest
        | Message::FetchState { .. }
        | Message::FetchChunk { .. } => true,
        // The sender has left or wants to stop.
        Message::Farewell | Message::AskToStop => true,
        // Retained state is not trusted, but verified against a certificate.
        Message::Kept(kept) => matches!(
            **kept,
            Kept::Offer(_) | Kept::Chunks { .. } | Kept::Entries { .. }
        ),
        // Commands.
        Message::Forward { .. } | Message::OpenSession { .. } => false,
        // Leadership.
        Message::PreVote(_)
        | Message::RequestVote(_)
        | Message::Vote(_)
        | Message::TimeoutNow { .. }
        | Message::Sleep { .. }
        | Message::NotLeader { .. }
        | Message::Cleared(_)
        | Message::MayStop => false,
        // The contents of the log and the state.
        Message::Append(_)
        | Message::ReadIndexReply { .. }
        | Message::Fetched { .. }
        | Message::Gone { .. }
        | Message::Manifest(_)
        | Message::Chunk { .. } => false,
        // Generation changes.
        Message::Merge(_) | Message::Recovery(_) => false,
    }
}

/// Sanitizes a message from a read-only member. Returns `None` if the member may not send it.
pub(crate) fn heard(message: Message) -> Option<Message> {
    match message {
        Message::Hello(hello) => Some(Message::Hello(Box::new(of_itself(&hello)))),
        message => may_say(&message).then_some(message),
    }
}

/// Strips a hello down to the fields that describe its sender.
///
/// The sender is treated as an observer regardless of its stated preference. Its claims about the
/// group are dropped, because they could direct members to a nonexistent generation or away from an
/// existing one.
const fn of_itself(hello: &Hello) -> Hello {
    Hello {
        terms: hello.terms,
        patience: hello.patience,
        preference: LeadershipPreference::Observer,
        intent: hello.intent,
        ping: hello.ping,
        pong: hello.pong,
        awaits_answer: hello.awaits_answer,
        runs: hello.runs,
        recovered: hello.recovered,
        leader: None,
        commit: Index::ZERO,
        sealed: None,
        succeeds: None,
        winner: None,
        name: None,
    }
}
