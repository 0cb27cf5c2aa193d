//! The keys by which a consumer group orders messages.
//!
//! A key is stored with its message, so the memory for a backlog does not grow with its keys.

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;

/// The first byte of a message with a key. No MessagePack value starts with this byte.
const KEY_MARKER: u8 = 0xc1;

/// The hash of a message's key. Two keys with the same hash are merely ordered like one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MessageKey([u8; 8]);

impl MessageKey {
    /// Returns the hash of `key`.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        Self(
            Digest::of("key of a message 1", &[key])
                .as_bytes()
                .as_chunks()
                .0[0],
        )
    }

    /// Returns the bytes that precede the encoded message.
    #[must_use]
    pub fn prefix(self) -> [u8; 9] {
        let mut prefix = [KEY_MARKER; 9];
        prefix[1..].copy_from_slice(&self.0);
        prefix
    }
}

/// Splits a stored event into its key, if it has one, and the encoded message.
#[must_use]
pub fn split_key(event: &[u8]) -> (Option<MessageKey>, &[u8]) {
    match event.split_first_chunk::<9>() {
        Some(([KEY_MARKER, key @ ..], message)) => (Some(MessageKey(*key)), message),
        _ => (None, event),
    }
}
