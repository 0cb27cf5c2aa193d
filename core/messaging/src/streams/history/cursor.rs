//! The position of a subscription that is catching up.

use smalti_base::mutant;

use super::Buffer;

/// The position of a subscription in the history. It decides whether the subscription reads from
/// disk or from memory, and when the subscription joins the live queue.
#[derive(Debug)]
pub struct Cursor {
    /// The offset of the next message to send.
    next: u64,
    /// The offset at which the subscription ends, if the consumer is leaving.
    until: Option<u64>,
}

/// The source of the next messages of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The files, starting at this offset.
    Disk(u64),
    /// The [`Buffer`], starting at this sequence number.
    Memory(u64),
    /// The subscription has ended.
    End,
}

/// The status of a subscription after it has read from memory.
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
    /// Creates a cursor at offset `next`.
    #[must_use]
    pub const fn new(next: u64) -> Self {
        Self { next, until: None }
    }

    /// Ends the subscription after the batch that reaches offset `end`.
    pub const fn finish(&mut self, end: u64) {
        self.until = Some(end);
    }

    /// Moves the cursor to offset `next`.
    pub const fn seek(&mut self, next: u64) {
        self.next = next;
    }

    /// Adjusts the cursor after the [base](Buffer::set_base) has grown by `messages`.
    pub fn shift(&mut self, messages: u64) {
        self.next += messages;
        self.until = self.until.map(|until| until + messages);
    }

    /// Returns the source of the next messages.
    #[must_use]
    pub fn source(&self, buffer: &Buffer) -> Source {
        if self.until.is_some_and(|until| self.next >= until) {
            Source::End
        } else if buffer.is_only_on_disk(self.next) {
            Source::Disk(self.next)
        } else {
            Source::Memory(self.next.saturating_sub(buffer.base()))
        }
    }

    /// Records the result of [`Buffer::read`]: the number of messages and the next sequence number.
    /// If `buffer` has no more messages, the subscription counts as caught up. The caller must
    /// therefore ensure that an exhausted `buffer` lacks none of the newest messages that the
    /// producer has sent.
    pub fn advance(&mut self, buffer: &Buffer, messages: u64, next: u64) -> CatchUp {
        self.next = buffer.base() + next;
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
