//! Queues the requests for which a leader's log has no room yet.
//!
//! Fairness: the limit on unsettled entries shrinks with the free disk space, and can be smaller
//! than one command. If the leader dropped the other requests, their senders would notice that only
//! after a timeout, and could lose repeatedly.

use std::collections::VecDeque;

use crate::entries::{Batch, SessionOwner};
use crate::ids::{Member, Term};

/// A request to the leader.
pub(super) enum Proposal {
    Open(SessionOwner),
    Commands(Batch),
    /// A request for the last index, which must include the sender's earlier commands.
    Probe {
        from: Member,
        id: u64,
    },
}

impl Proposal {
    fn len_bytes(&self) -> u64 {
        match self {
            Self::Commands(batch) => batch.commands.len_bytes() as u64,
            Self::Open(_) | Self::Probe { .. } => 0,
        }
    }
}

/// The waiting requests of one term, in the order of their arrival.
#[derive(Default)]
pub(super) struct Proposals {
    term: Term,
    waiting: VecDeque<Proposal>,
    len_bytes: u64,
}

impl Proposals {
    /// Drops the requests unless they have arrived in `led`, the term in which this member accepts
    /// commands. Their senders repeat them.
    ///
    /// Safety: a command can be bound to the term in which it was submitted.
    pub(super) fn retain_term(&mut self, led: Option<Term>) {
        if led != Some(self.term) {
            *self = Self {
                term: led.unwrap_or_default(),
                ..Self::default()
            };
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.waiting.len() as u64
    }

    pub(super) const fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    pub(super) fn push(&mut self, proposal: Proposal) {
        self.len_bytes += proposal.len_bytes();
        self.waiting.push_back(proposal);
    }

    /// Takes the oldest request. If the log `is_full`, that must be one that appends no entry.
    pub(super) fn pop(&mut self, is_full: bool) -> Option<Proposal> {
        if is_full && !matches!(self.waiting.front()?, Proposal::Probe { .. }) {
            return None;
        }
        let proposal = self.waiting.pop_front()?;
        self.len_bytes -= proposal.len_bytes();
        Some(proposal)
    }
}
