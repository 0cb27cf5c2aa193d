//! When a queue of messages is full.

use crate::runtime::Variation;

/// No queue holds more bytes, however few messages they are, but for one message.
pub(super) const BYTES_MAX: usize = 64 << 20;

/// Messages that are put into a queue with one look at how full it is, where they are short.
pub(super) const FEW: u64 = 16;

/// The longest of them, in bytes.
pub(super) const SHORT: usize = 1_024;

/// The most that waits in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    messages: u64,
    /// As long as they are no more than this, more messages have room.
    bytes: usize,
}

impl Default for Capacity {
    /// 1,024 messages, and more as long as they are small: whoever puts them in and whoever takes them out work side by side only
    /// while there is enough between them.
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
    /// So many messages, and one at least.
    pub(super) const fn of(messages: usize) -> Self {
        Self {
            messages: if messages == 0 { 1 } else { messages as u64 },
            bytes: 0,
        }
    }

    /// Applies the simulator's [`Variation`] if this is the default capacity.
    pub(super) fn varied(self, variation: Variation) -> Self {
        let messages = variation.queue_len.filter(|_| self == Self::default());
        messages.map_or(self, Self::of)
    }

    /// Whether there is room for [`FEW`] more messages that are [`SHORT`].
    pub(super) const fn has_room_for_few(self, messages: u64, bytes: usize) -> bool {
        !self.is_reached(messages + FEW, bytes + FEW as usize * SHORT)
    }

    /// Whether nothing more is taken in beside so many messages, which have so many bytes.
    pub(super) const fn is_reached(self, messages: u64, bytes: usize) -> bool {
        bytes >= BYTES_MAX || (messages >= self.messages && bytes >= self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_messages_have_more_room_unless_a_number_is_given() {
        let (usual, ten) = (Capacity::default(), Capacity::from(10));
        let full = [(1_024, 1 << 20), (1, BYTES_MAX), (100_000, 1 << 20)];
        let free = [(1_023, 1 << 21), (100_000, (1 << 20) - 1)];
        assert!(full.iter().all(|(n, bytes)| usual.is_reached(*n, *bytes)));
        assert!(!free.iter().any(|(n, bytes)| usual.is_reached(*n, *bytes)));
        assert!(ten.is_reached(10, 0) && !ten.is_reached(9, 1 << 20));
        assert!(!Capacity::from(0).is_reached(0, 0), "one is always taken");
    }
}
