//! The keys by which a consumer group orders messages.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The first byte of a message with a key. No MessagePack value starts with this byte.
const KEY_MARKER: u8 = 0xc1;

/// The maximum length of a key in bytes.
pub const KEY_LEN_MAX: usize = 256;

/// The key of a message, which dereferences to its bytes.
///
/// A key is displayed as a string if it is printable UTF-8 without a backslash, and with escaped
/// bytes otherwise. Different keys are therefore displayed differently.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// let key = smalti::logs::MessageKey::new(b"order 17");
/// assert_eq!((&*key, &*key.to_string()), (&b"order 17"[..], "order 17"));
///
/// let shown = |key: &[u8]| smalti::logs::MessageKey::new(key).to_string();
/// assert_eq!([shown(b"\xff"), shown(br"\xff")], [r"\xff", r"\\xff"]);
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MessageKey(Bytes);

impl MessageKey {
    /// Creates a key from a copy of `key`.
    #[must_use]
    pub fn new(key: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(key))
    }
}

impl Deref for MessageKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match str::from_utf8(self) {
            Ok(text) if !text.contains('\\') && smalti_base::text::escape(text) == text => {
                f.write_str(text)
            }
            _ => self.escape_ascii().fmt(f),
        }
    }
}

impl fmt::Debug for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// Returns the bytes that precede an encoded message with `key`, which must not exceed
/// [`KEY_LEN_MAX`].
pub fn key_prefix(key: &[u8]) -> impl Iterator<Item = u8> {
    let [high, low] = (key.len() as u16).to_be_bytes();
    [KEY_MARKER, high, low]
        .into_iter()
        .chain(key.iter().copied())
}

/// Splits a stored event into its key, if it has one, and the encoded message.
#[must_use]
pub fn split_key(event: &[u8]) -> (Option<&[u8]>, &[u8]) {
    if let [KEY_MARKER, high, low, rest @ ..] = event
        && let len @ ..=KEY_LEN_MAX = usize::from(u16::from_be_bytes([*high, *low]))
        && let Some((key, message)) = rest.split_at_checked(len)
    {
        return (Some(key), message);
    }
    (None, event)
}

/// The keys that have a pending message, and the messages that wait for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyQueues {
    queues: BTreeMap<MessageKey, VecDeque<u64>>,
    /// The total length of the queues.
    waiting: u64,
    /// The end of the log when a key was discarded, until the consumer group has reached it.
    discarded: BTreeMap<MessageKey, u64>,
}

impl KeyQueues {
    pub(super) const fn waiting(&self) -> u64 {
        self.waiting
    }

    /// Returns the keys that have a pending message, each with its number of waiting messages.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&MessageKey, usize)> {
        self.queues.iter().map(|(key, queue)| (key, queue.len()))
    }

    pub(super) fn is_blocked(&self, key: &MessageKey) -> bool {
        self.queues.contains_key(key)
    }

    pub(super) fn is_discarded(&self, key: &MessageKey, offset: u64) -> bool {
        self.discarded.get(key).is_some_and(|end| offset < *end)
    }

    /// Adds a message, and returns whether it must wait for its key.
    pub(super) fn push(&mut self, key: &MessageKey, offset: u64) -> bool {
        let Some(queue) = self.queues.get_mut(key) else {
            self.queues.insert(key.clone(), VecDeque::new());
            return false;
        };
        queue.push_back(offset);
        self.waiting += 1;
        true
    }

    /// Returns the message that follows the pending message of `key`, or frees the key.
    pub(super) fn pop(&mut self, key: &MessageKey) -> Option<u64> {
        let next = self.queues.get_mut(key)?.pop_front();
        match next {
            Some(_) => self.waiting -= 1,
            None => drop(self.queues.remove(key)),
        }
        next
    }

    /// Removes and returns the messages that wait for `key`. Its messages before `end`
    /// that have not been added yet count as [discarded](Self::is_discarded) too.
    pub(super) fn discard(&mut self, key: MessageKey, end: u64) -> VecDeque<u64> {
        let offsets = self
            .queues
            .get_mut(&key)
            .map(std::mem::take)
            .unwrap_or_default();
        self.waiting -= offsets.len() as u64;
        self.discarded.insert(key, end);
        offsets
    }

    /// Records that the messages before `next` have been added.
    pub(super) fn advance(&mut self, next: u64) {
        self.discarded.retain(|_, end| next < *end);
    }
}
