//! The position of a subscription that is catching up.

use smalti_base::mutant;

use super::Buffer;

/// The position of a subscription in the history. It decides when the subscription joins the live
/// queue.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Cursor {
    /// The sequence number of the next message to send.
    next: u64,
    /// The sequence number at which the subscription ends, if the consumer is leaving.
    until: Option<u64>,
}

/// The status of a subscription after it has read from the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// The subscription continues to read from the history.
    Behind,
    /// The subscription has read the whole history. It must join the live queue before the producer
    /// sends another message.
    Live,
    /// The subscription has ended.
    End,
}

impl Cursor {
    /// Creates a cursor at sequence number `next`.
    #[must_use]
    pub const fn new(next: u64) -> Self {
        Self { next, until: None }
    }

    /// Ends the subscription after the batch that reaches sequence number `end`.
    pub const fn finish(&mut self, end: u64) {
        self.until = Some(end);
    }

    /// Moves the cursor to sequence number `next`.
    pub const fn seek(&mut self, next: u64) {
        self.next = next;
    }

    /// Returns the sequence number of the next message, or `None` if the subscription has ended.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        let has_ended = self.until.is_some_and(|until| self.next >= until);
        (!has_ended).then_some(self.next)
    }

    /// Records the result of [`Buffer::read`]: the number of messages and the next sequence number.
    /// If `buffer` has no more messages, the subscription counts as caught up. The caller must
    /// therefore ensure that an exhausted `buffer` lacks none of the newest messages that the
    /// producer has sent.
    pub fn advance(&mut self, buffer: &Buffer, messages: u64, next: u64) -> CatchUp {
        self.next = next;
        let has_more = buffer.has_more(next);
        match self.until {
            Some(_) if messages == 0 && !has_more => CatchUp::End,
            Some(_) => CatchUp::Behind,
            // Safety: the live queue delivers only later messages, so joining it early would skip
            // the rest of the history.
            None if has_more && !mutant!(buffer, JoinsQueueBeforeCaughtUp) => CatchUp::Behind,
            None => CatchUp::Live,
        }
    }
}
