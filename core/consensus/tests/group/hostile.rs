//! Tests that a member rejects protocol violations without panicking.

use smalti_base::id::{Digest, PeerId};
use smalti_base::wire::WireVersion;
use smalti_consensus::driver::{Input, Output};
use smalti_consensus::entries::Entry;
use smalti_consensus::ids::{Generation, Index, Position, Term};
use smalti_consensus::messages::{Append, Message};

use super::{Single, blank, hello, position, receive_in, single};

const HOSTILE: PeerId = PeerId::from_bytes([2; 32]);

/// Returns a member that has joined the generation of the hostile peer.
fn victim() -> Single {
    let mut victim = single();
    victim.input(Input::Bonded(HOSTILE, WireVersion::LATEST));
    receive(&mut victim, Message::Hello(Box::new(hello())));
    assert!(victim.machine.status().generation.is_some());
    victim
}

fn receive(victim: &mut Single, message: Message) -> Vec<Output> {
    let generation = Generation(Digest::of("hostile", &[]));
    receive_in(victim, HOSTILE, message, Some(generation))
}

/// Sends an append, and returns whether the victim replies.
fn append(victim: &mut Single, previous: Position, entries: Vec<Entry>, commit: u64) -> bool {
    let append = Message::Append(Append {
        term: Term(9),
        previous,
        entries,
        commit: Index(commit),
        first_retained: Index(1),
        round: 1,
        can_wait: false,
    });
    receive(victim, append).iter().any(|output| match output {
        Output::Send(_, envelope) => matches!(envelope.message, Message::AppendReply(_)),
        _ => false,
    })
}

#[test]
fn an_append_beyond_the_last_index_is_refused() {
    let mut victim = victim();
    assert!(!append(
        &mut victim,
        position(u64::MAX, 9),
        vec![blank(0, 9)],
        u64::MAX
    ));
    assert_eq!(victim.machine.status().last, Position::ZERO);
}

#[test]
fn append_that_conflicts_with_committed_entries_is_rejected() {
    let mut victim = victim();
    assert!(append(
        &mut victim,
        Position::ZERO,
        vec![blank(1, 1), blank(2, 1)],
        2
    ));
    assert_eq!(victim.machine.status().commit, Index(2));
    assert!(!append(&mut victim, position(1, 1), vec![blank(2, 5)], 2));
    assert_eq!(victim.machine.status().last, position(2, 1));
}
