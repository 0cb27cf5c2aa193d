//! The capacity limits of message queues.

use smalti_base::mutant;

use super::slow_consumers::QUEUE_LIMIT;

/// The size in bytes at which every queue is full, regardless of its message limit. A queue can
/// exceed this size by one message.
pub const BYTES_MAX: usize = 64 << 20;

/// The size in bytes that a consumer's inbox exceeds only with a single segment.
const INBOX_LEN_MAX: usize = QUEUE_LIMIT / 4;

/// The number of small messages that can be enqueued after a single capacity check.
pub(super) const SMALL_BATCH_COUNT: u64 = 16;

/// The maximum size in bytes of a small message.
pub(super) const SMALL_MESSAGE_LEN: usize = 1_024;

/// The capacity of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    messages: u64,
    /// While the queue holds fewer bytes than this, it accepts messages beyond the `messages`
    /// limit.
    bytes: usize,
}

impl Default for Capacity {
    /// Returns a capacity of 1,024 messages or 1 MiB, whichever is larger. With small messages, the
    /// sender and the receiver run in parallel only if the queue is deep enough.
    fn default() -> Self {
        Self {
            messages: 1_024,
            bytes: 1 << 20,
        }
    }
}

impl From<usize> for Capacity {
    fn from(messages: usize) -> Self {
        Self::of(messages)
    }
}

impl Capacity {
    /// Returns a capacity of `messages` messages. Zero is treated as one.
    #[must_use]
    pub const fn of(messages: usize) -> Self {
        Self {
            messages: if messages == 0 { 1 } else { messages as u64 },
            bytes: 0,
        }
    }

    /// Applies the simulator's number of `messages` if this is the default capacity.
    #[must_use]
    pub fn varied(self, messages: Option<usize>) -> Self {
        let messages = messages.filter(|_| self == Self::default());
        messages.map_or(self, Self::of)
    }

    /// Returns whether a queue has reached the message limit.
    pub(super) const fn is_long(self, messages: u64) -> bool {
        messages >= self.messages
    }

    /// Returns whether a queue with this number of messages and bytes is full.
    #[must_use]
    pub const fn is_reached(self, messages: u64, bytes: usize) -> bool {
        bytes >= BYTES_MAX || (self.is_long(messages) && bytes >= self.bytes)
    }
}

/// Returns whether an inbox with this number of messages and bytes can take `len` more bytes.
///
/// Safety: a producer cannot tell buffered messages from those that the application has read. A
/// consumer that buffers the whole limit would cause the eviction of an equally slow one.
#[must_use]
pub fn fits_inbox(messages: u64, bytes: usize, len: usize) -> bool {
    messages == 0 || bytes + len <= INBOX_LEN_MAX || mutant!(BufferedCountsAsRead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_segment_exceeds_the_size_of_an_inbox() {
        assert!(fits_inbox(0, 256, INBOX_LEN_MAX));
        assert!(fits_inbox(1, 1, INBOX_LEN_MAX - 1));
        assert!(!fits_inbox(1, 1, INBOX_LEN_MAX));
    }

    #[test]
    fn the_default_capacity_admits_more_small_messages() {
        let usual = Capacity::default();
        let ten = Capacity::from(10);
        let full = [(1_024, 1 << 20), (1, BYTES_MAX), (100_000, 1 << 20)];
        let free = [(1_023, 1 << 21), (100_000, (1 << 20) - 1)];
        assert!(full.iter().all(|(n, bytes)| usual.is_reached(*n, *bytes)));
        assert!(!free.iter().any(|(n, bytes)| usual.is_reached(*n, *bytes)));
        assert!(ten.is_reached(10, 0) && !ten.is_reached(9, 1 << 20));
        assert!(
            !Capacity::from(0).is_reached(0, 0),
            "an empty queue accepts a message"
        );
    }
}
