//! What is heard of members that may only read.
//!
//! In a group with a [write verifier](crate::keys::WriteVerifier) some members have not proved that they may
//! write. They may be anybody who knows the group's key, so nothing of the group may rest on what they say: they get all that
//! a member gets, and of what they say only that is heard which concerns them alone. Nor does an honest one say anything
//! else, so that whoever does is shut out.

use super::certificate::Kept;
use super::config::LeadershipPreference;
use super::messages::{Hello, Message};
use super::types::Index;

/// Whether a member that may only read says such a thing.
pub(crate) const fn may_say(message: &Message) -> bool {
    match message {
        // Which member it is.
        Message::Hello(_) | Message::Schema(_) | Message::Holds { .. } => true,
        // How far it has come, by which it is sent what comes next: only those of voters count for anything else.
        Message::AppendReply(_) => true,
        // It wants to read, or lacks something.
        Message::ReadIndex { .. }
        | Message::Fetch { .. }
        | Message::FetchManifest
        | Message::FetchState { .. }
        | Message::FetchChunk { .. } => true,
        // It has left, or wants to stop.
        Message::Farewell | Message::AskToStop => true,
        // What it has kept, which is checked by a certificate and not believed.
        Message::Kept(kept) => matches!(
            **kept,
            Kept::Offer(_) | Kept::Chunks { .. } | Kept::Entries { .. }
        ),
        // Commands.
        Message::Forward { .. } | Message::OpenSession { .. } => false,
        // Which member leads.
        Message::PreVote(_)
        | Message::RequestVote(_)
        | Message::Vote(_)
        | Message::TimeoutNow { .. }
        | Message::Sleep { .. }
        | Message::NotLeader { .. }
        | Message::Cleared(_)
        | Message::MayStop => false,
        // What the log is, and the state.
        Message::Append(_)
        | Message::ReadIndexReply { .. }
        | Message::Fetched { .. }
        | Message::Gone { .. }
        | Message::Manifest(_)
        | Message::Chunk { .. } => false,
        // Which generations there are, and what becomes of them.
        Message::Merge(_) | Message::Recovery(_) => false,
    }
}

/// What is heard of a message of a member that may only read; `None` where it is not for it to say.
pub(crate) fn heard(message: Message) -> Option<Message> {
    match message {
        Message::Hello(hello) => Some(Message::Hello(Box::new(of_itself(&hello)))),
        message => may_say(&message).then_some(message),
    }
}

/// What a hello says of its sender alone. That it never votes is so whatever it says; and what it says of the group could send
/// members to a generation that does not exist, or keep them from one that does.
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
