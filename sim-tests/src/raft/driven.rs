//! The driver of a member's state machine. The driver records the inputs that it has delivered
//! since it last polled for outputs.

use std::ops::Deref;
use std::time::Duration;

use smalti_base::Machine;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::Instant;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::{
    AppendOutcome, Envelope, Generation, Index, Input, Member, Message, Output, ReadId, Run, Term,
    Vote,
};

/// A state machine and its driver.
pub(super) struct MemberDriver {
    raft: GroupMachine,
    /// The time for which inputs are batched before outputs are polled. With zero, outputs are
    /// polled after each input.
    batch_window: Duration,
    /// The end of the current batch.
    until: Option<Instant>,
    inputs: Vec<InputSummary>,
    /// Whether the state machine has handled a timeout since outputs were last polled.
    had_timeout: bool,
    is_drained: bool,
}

/// The part of an input that the checks need in order to verify a member's decisions.
#[derive(Clone, Copy, Debug)]
pub(super) enum InputSummary {
    /// A bond was established or has ended.
    Bond(PeerId),
    Message(ReceivedMessage),
    Read(ReadId),
    Other,
}

/// A summary of a received message and its envelope.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReceivedMessage {
    pub(super) from: Member,
    pub(super) run: Run,
    pub(super) to: Option<Incarnation>,
    pub(super) generation: Option<Generation>,
    pub(super) summary: MessageSummary,
}

/// The relevant contents of a message.
#[derive(Clone, Copy, Debug)]
pub(super) enum MessageSummary {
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
    AppendReply {
        term: Term,
        round: u64,
        matched: Option<Index>,
    },
    ReadIndex(u64),
    Other,
}

impl MemberDriver {
    pub(super) const fn new(raft: GroupMachine, batch_window: Duration) -> Self {
        Self {
            raft,
            batch_window,
            until: None,
            inputs: Vec::new(),
            had_timeout: false,
            is_drained: true,
        }
    }

    /// Returns whether the driver has delivered a batch of inputs and has not yet polled for the
    /// outputs.
    pub(super) const fn is_batching(&self) -> bool {
        self.until.is_some()
    }

    /// Returns the inputs that preceded the last polled outputs, in order.
    pub(super) fn inputs(&self) -> &[InputSummary] {
        &self.inputs
    }

    /// Returns the input of the step, if the step had exactly one input and no timeout.
    pub(super) fn sole_input(&self) -> Option<&InputSummary> {
        match &self.inputs[..] {
            [inputs] if !self.had_timeout => Some(inputs),
            _ => None,
        }
    }

    fn begin(&mut self) {
        if std::mem::take(&mut self.is_drained) {
            self.inputs.clear();
            self.had_timeout = false;
        }
    }
}

impl Deref for MemberDriver {
    type Target = GroupMachine;

    fn deref(&self) -> &GroupMachine {
        &self.raft
    }
}

fn summarize_input(input: &Input) -> InputSummary {
    match input {
        Input::Bonded(peer) | Input::Unbonded(peer) => InputSummary::Bond(*peer),
        Input::Message(peer, envelope) => InputSummary::Message(summarize_message(*peer, envelope)),
        Input::Read(read, _) => InputSummary::Read(*read),
        _ => InputSummary::Other,
    }
}

fn summarize_message(peer: PeerId, envelope: &Envelope) -> ReceivedMessage {
    let summary = match &envelope.message {
        Message::Hello(_) => MessageSummary::Hello,
        Message::Merge(_) | Message::Recovery(_) => MessageSummary::Generations,
        // A member that switches to another generation fetches that generation's state first.
        Message::FetchManifest
        | Message::FetchState { .. }
        | Message::Manifest(_)
        | Message::FetchChunk { .. }
        | Message::Chunk { .. }
        | Message::FetchEvents { .. }
        | Message::Events { .. } => MessageSummary::Snapshot,
        Message::Vote(Vote {
            term,
            pre,
            is_granted: true,
            ..
        }) => MessageSummary::Vote {
            term: *term,
            pre: *pre,
        },
        Message::Append(append) => MessageSummary::Append {
            term: append.term,
            end: Index(append.previous.index.0 + append.entries.len() as u64),
        },
        Message::HeartbeatReply { term, round } => MessageSummary::AppendReply {
            term: *term,
            round: *round,
            matched: None,
        },
        Message::AppendReply(reply) => MessageSummary::AppendReply {
            term: reply.term,
            round: reply.round,
            matched: match reply.outcome {
                AppendOutcome::Matched(index) => Some(index),
                AppendOutcome::Conflict { .. } => None,
            },
        },
        Message::ReadIndex { id } => MessageSummary::ReadIndex(*id),
        _ => MessageSummary::Other,
    };
    ReceivedMessage {
        from: Member {
            peer,
            incarnation: envelope.from,
        },
        run: envelope.run,
        to: envelope.to,
        generation: envelope.generation,
        summary,
    }
}

impl Machine for MemberDriver {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.begin();
        self.inputs.push(summarize_input(&input));
        self.raft.handle(now, input);
        if !self.batch_window.is_zero() && self.until.is_none() {
            self.until = Some(now + self.batch_window);
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.begin();
        self.until = None;
        if self.raft.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.had_timeout = true;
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
    use smalti_consensus::testing::{Boot, RegisterOptions, Registers};
    use smalti_sim::NodeIndex;
    use smalti_sim::rng::Streams;

    use super::super::peers::peer;
    use super::*;

    const GROUP: GroupId = unique_id!("raft scenarios: a driver");

    fn driver(batch_window: Duration) -> MemberDriver {
        let registers = Registers::new(RegisterOptions {
            is_honest: true,
            is_canonical: true,
            chunk_len: 64,
            has_effects: false,
        });
        let rng = Streams::new(1).stream("raft");
        let boot = Boot::new(GROUP, peer(NodeIndex(0)), Config::default(), registers, rng);
        let mut driver = MemberDriver::new(boot.build(Instant::ZERO, None).unwrap(), batch_window);
        while driver.poll_output().is_some() {}
        driver
    }

    #[test]
    fn outputs_are_polled_after_batch_window() {
        let batch_window = Duration::from_millis(3);
        let mut driver = driver(batch_window);
        let others = [1, 2].map(|node| peer(NodeIndex(node)));
        for other in others {
            driver.handle(Instant::ZERO, Input::Bonded(other));
            assert!(driver.is_batching() && driver.poll_output().is_none());
        }
        let due = driver.poll_timeout().map(|(at, _)| at);
        assert_eq!(due, Some(Instant::ZERO + batch_window));
        driver.handle_timeout(Instant::ZERO + batch_window);
        let mut sent = Vec::new();
        while let Some(output) = driver.poll_output() {
            if let Output::Send(to, _) = output {
                sent.push(to);
            }
        }
        sent.sort_unstable();
        let mut expected = others.to_vec();
        expected.sort_unstable();
        assert_eq!(sent, expected, "each peer receives a hello");
        assert_eq!(driver.inputs().len(), 2);
        assert!(!driver.is_batching() && driver.sole_input().is_none());
    }

    #[test]
    fn recorded_inputs_reset_when_outputs_are_polled() {
        let mut driver = driver(Duration::ZERO);
        driver.handle(Instant::ZERO, Input::Bonded(peer(NodeIndex(1))));
        while driver.poll_output().is_some() {}
        driver.handle(Instant::ZERO, Input::Read(ReadId(7), Duration::ZERO));
        while driver.poll_output().is_some() {}
        assert!(matches!(
            driver.sole_input(),
            Some(InputSummary::Read(ReadId(7)))
        ));
    }
}
