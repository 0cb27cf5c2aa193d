//! The driver of a member's state machine, which records the inputs since it last polled outputs.

use std::ops::Deref;
use std::time::Duration;

use smalti_base::Machine;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::Instant;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::testing::Registers;
use smalti_consensus::{
    AppendOutcome, Envelope, Generation, Index, Input, Member, Message, Output, ReadId, Relay, Run,
    Term, Vote,
};

/// A state machine and its driver.
pub(super) struct Driven {
    raft: GroupMachine<Registers>,
    /// The time for which inputs are batched before outputs are polled. With zero, outputs are
    /// polled after each input.
    collects: Duration,
    /// The end of the current batch.
    until: Option<Instant>,
    heard: Vec<Heard>,
    /// Whether the state machine has handled a timeout since outputs were last polled.
    is_timed: bool,
    is_drained: bool,
}

/// The part of an input that can justify a member's decisions.
#[derive(Clone, Copy, Debug)]
pub(super) enum Heard {
    /// A bond was established or has ended.
    Bond(PeerId),
    Message(Letter),
    Read(ReadId),
    Other,
}

/// A summary of a received message and its envelope.
#[derive(Clone, Copy, Debug)]
pub(super) struct Letter {
    pub(super) from: Member,
    pub(super) run: Run,
    pub(super) to: Option<Incarnation>,
    pub(super) generation: Option<Generation>,
    /// Whether a third member has relayed the message.
    pub(super) is_relayed: bool,
    pub(super) said: Said,
}

/// The relevant contents of a message.
#[derive(Clone, Copy, Debug)]
pub(super) enum Said {
    Hello,
    /// A message that is processed in any generation.
    Generations,
    /// A message of a snapshot transfer.
    Snapshot,
    /// A vote was granted.
    Vote {
        term: Term,
        pre: bool,
    },
    /// An append. `end` is the index of its last entry, or its previous index if it has no entries.
    Append {
        term: Term,
        end: Index,
    },
    Followed {
        term: Term,
        round: u64,
        matched: Option<Index>,
    },
    ReadIndex(u64),
    Other,
}

impl Driven {
    pub(super) const fn new(raft: GroupMachine<Registers>, collects: Duration) -> Self {
        Self {
            raft,
            collects,
            until: None,
            heard: Vec::new(),
            is_timed: false,
            is_drained: true,
        }
    }

    /// Returns whether a batch of inputs is open, whose outputs have not been polled yet.
    pub(super) const fn is_collecting(&self) -> bool {
        self.until.is_some()
    }

    /// Returns the inputs that preceded the last polled outputs, in order.
    pub(super) fn heard(&self) -> &[Heard] {
        &self.heard
    }

    /// Returns the input of the step, if the step had exactly one input and no timeout.
    pub(super) fn heard_alone(&self) -> Option<&Heard> {
        match &self.heard[..] {
            [heard] if !self.is_timed => Some(heard),
            _ => None,
        }
    }

    fn begin(&mut self) {
        if std::mem::take(&mut self.is_drained) {
            self.heard.clear();
            self.is_timed = false;
        }
    }
}

impl Deref for Driven {
    type Target = GroupMachine<Registers>;

    fn deref(&self) -> &GroupMachine<Registers> {
        &self.raft
    }
}

fn gist(input: &Input) -> Heard {
    match input {
        Input::Bonded(peer) | Input::BondedReader(peer) | Input::Unbonded(peer) => {
            Heard::Bond(*peer)
        }
        Input::Message(peer, envelope) => match envelope.relay {
            Some(Relay::To(_) | Relay::ToLeader) => Heard::Other,
            Some(Relay::From(_)) | None => Heard::Message(letter(envelope.sender(*peer), envelope)),
        },
        Input::Read(read) => Heard::Read(*read),
        _ => Heard::Other,
    }
}

fn letter(peer: PeerId, envelope: &Envelope) -> Letter {
    let said = match &envelope.message {
        Message::Hello(_) => Said::Hello,
        Message::Merge(_) | Message::Recovery(_) | Message::Kept(_) => Said::Generations,
        // A member that switches to another generation fetches that generation's state first.
        Message::FetchManifest
        | Message::FetchState { .. }
        | Message::Manifest(_)
        | Message::FetchChunk { .. }
        | Message::Chunk { .. } => Said::Snapshot,
        Message::Vote(Vote {
            term,
            pre,
            is_granted: true,
            ..
        }) => Said::Vote {
            term: *term,
            pre: *pre,
        },
        Message::Append(append) => Said::Append {
            term: append.term,
            end: Index(append.previous.index.0 + append.entries.len() as u64),
        },
        Message::AppendReply(reply) => Said::Followed {
            term: reply.term,
            round: reply.round,
            matched: match reply.outcome {
                AppendOutcome::Matched(index) => Some(index),
                AppendOutcome::Conflict { .. } => None,
            },
        },
        Message::ReadIndex { id } => Said::ReadIndex(*id),
        _ => Said::Other,
    };
    Letter {
        from: Member {
            peer,
            incarnation: envelope.from,
        },
        run: envelope.run,
        to: envelope.to,
        generation: envelope.generation,
        is_relayed: envelope.relay.is_some(),
        said,
    }
}

impl Machine for Driven {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.begin();
        self.heard.push(gist(&input));
        self.raft.handle(now, input);
        if !self.collects.is_zero() && self.until.is_none() {
            self.until = Some(now + self.collects);
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.begin();
        self.until = None;
        if self.raft.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.is_timed = true;
            self.raft.handle_timeout(now);
        }
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match self.until {
            Some(until) => Some((until, "outputs")),
            None => self.raft.poll_timeout(),
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        if self.until.is_some() {
            return None;
        }
        let output = self.raft.poll_output();
        self.is_drained |= output.is_none();
        output
    }

    fn check_invariants(&self) {
        self.raft.check_invariants();
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::GroupId;
    use smalti_base::unique_id;
    use smalti_consensus::Config;
    use smalti_consensus::testing::{Boot, Rules};
    use smalti_sim::NodeIndex;
    use smalti_sim::rng::Streams;

    use super::super::peers::peer;
    use super::*;

    const GROUP: GroupId = unique_id!("raft scenarios: a driver");

    fn driven(collects: Duration) -> Driven {
        let registers = Registers::new(Rules {
            is_honest: true,
            is_canonical: true,
            chunk_len: 64,
        });
        let rng = Streams::new(1).stream("raft");
        let boot = Boot::new(GROUP, peer(NodeIndex(0)), Config::default(), registers, rng);
        let mut driven = Driven::new(boot.build(Instant::ZERO, None).unwrap(), collects);
        while driven.poll_output().is_some() {}
        driven
    }

    #[test]
    fn outputs_are_polled_after_batch_window() {
        let collects = Duration::from_millis(3);
        let mut driven = driven(collects);
        let others = [1, 2].map(|node| peer(NodeIndex(node)));
        for other in others {
            driven.handle(Instant::ZERO, Input::Bonded(other));
            assert!(driven.is_collecting() && driven.poll_output().is_none());
        }
        let due = driven.poll_timeout().map(|(at, _)| at);
        assert_eq!(due, Some(Instant::ZERO + collects));
        driven.handle_timeout(Instant::ZERO + collects);
        let mut sent = Vec::new();
        while let Some(output) = driven.poll_output() {
            if let Output::Send(to, _) = output {
                sent.push(to);
            }
        }
        sent.sort_unstable();
        let mut expected = others.to_vec();
        expected.sort_unstable();
        assert_eq!(sent, expected, "each peer receives a hello");
        assert_eq!(driven.heard().len(), 2);
        assert!(!driven.is_collecting() && driven.heard_alone().is_none());
    }

    #[test]
    fn recorded_inputs_reset_when_outputs_are_polled() {
        let mut driven = driven(Duration::ZERO);
        driven.handle(Instant::ZERO, Input::Bonded(peer(NodeIndex(1))));
        while driven.poll_output().is_some() {}
        driven.handle(Instant::ZERO, Input::Read(ReadId(7)));
        while driven.poll_output().is_some() {}
        assert!(matches!(driven.heard_alone(), Some(Heard::Read(ReadId(7)))));
    }
}
