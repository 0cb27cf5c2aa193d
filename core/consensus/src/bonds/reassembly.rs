//! Reassembles the fragmented messages of one link.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;

use super::messages::{Fragment, PAYLOAD_LEN_MAX};
use super::outbox::QUEUED_BYTES_MAX;

/// The incomplete messages of one link, at most one for each group.
#[derive(Debug, Default)]
pub(super) struct Reassembly {
    /// The announced length and the received bytes of each message.
    partial: BTreeMap<GroupId, (usize, Vec<u8>)>,
    /// The sum of the announced lengths.
    reserved: usize,
    /// The start of the current interval, and the groups whose progress was reported in it.
    reported: (Instant, BTreeSet<GroupId>),
}

impl Reassembly {
    /// Returns whether a fragment of `group` is the group's first one in the current `interval`.
    pub(super) fn is_progress_due(
        &mut self,
        now: Instant,
        group: GroupId,
        interval: Duration,
    ) -> bool {
        if now.since(self.reported.0) >= interval {
            self.reported = (now, BTreeSet::new());
        }
        self.reported.1.insert(group)
    }

    /// Adds a fragment, and returns the message if it is complete.
    ///
    /// A fragment that does not continue the group's incomplete message is ignored. This happens if
    /// the bond ended and was established again in the middle of a message, so that the earlier
    /// fragments were discarded.
    pub(super) fn push(
        &mut self,
        group: GroupId,
        fragment: &Fragment,
    ) -> Result<Option<Bytes>, CloseCode> {
        let offset = fragment.offset as usize;
        let total = fragment.total as usize;
        if total > PAYLOAD_LEN_MAX || offset.saturating_add(fragment.bytes.len()) > total {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        if offset == 0 {
            self.discard(group);
            // An honest sender never exceeds this limit, because a message counts towards the limit
            // of its send queue until the last fragment is sent.
            if self.reserved + total > QUEUED_BYTES_MAX {
                return Err(CloseCode::TOO_MANY);
            }
            self.reserved += total;
            self.partial.insert(group, (total, Vec::new()));
        }
        match self.partial.get_mut(&group) {
            Some((len, bytes)) if (*len, bytes.len()) == (total, offset) => {
                // Grow with the received bytes, because a hostile peer can announce any length.
                let received = offset + fragment.bytes.len();
                if received > bytes.capacity() {
                    bytes.reserve_exact((2 * received).min(total) - offset);
                }
                bytes.extend_from_slice(&fragment.bytes);
                if bytes.len() < total {
                    return Ok(None);
                }
                let message = std::mem::take(bytes);
                self.discard(group);
                Ok(Some(message.into()))
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Discards the incomplete message of `group`, if there is one.
    pub(super) fn discard(&mut self, group: GroupId) {
        if let Some((len, _)) = self.partial.remove(&group) {
            self.reserved -= len;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(
        reassembly: &mut Reassembly,
        group: u8,
        offset: u32,
        total: usize,
        bytes: &'static str,
    ) -> Result<Option<Bytes>, CloseCode> {
        let fragment = Fragment {
            offset,
            total: total as u32,
            bytes: bytes.into(),
        };
        reassembly.push(GroupId::from_bytes([group; 32]), &fragment)
    }

    #[test]
    fn fragments_of_different_messages_are_never_joined() {
        let it = &mut Reassembly::default();
        assert_eq!(push(it, 1, 2, 4, "xx"), Ok(None), "the start is missing");
        assert_eq!(push(it, 1, 0, 4, "yy"), Ok(None));
        assert_eq!(push(it, 1, 0, 4, "ab"), Ok(None), "a new message");
        assert_eq!(push(it, 2, 0, 4, "ef"), Ok(None));
        assert_eq!(push(it, 1, 2, 4, "cd"), Ok(Some("abcd".into())));
        it.discard(GroupId::from_bytes([2; 32]));
        assert_eq!(push(it, 2, 2, 4, "gh"), Ok(None));
        assert_eq!(it.reserved, 0);
    }

    #[test]
    fn a_buffer_grows_with_the_received_bytes_up_to_the_announced_length() {
        for total in [101, PAYLOAD_LEN_MAX] {
            let it = &mut Reassembly::default();
            for offset in 0..100 {
                assert_eq!(push(it, 1, offset, total, "a"), Ok(None));
                let (_, bytes) = &it.partial[&GroupId::from_bytes([1; 32])];
                assert!(bytes.capacity() <= total.min(2 * bytes.len()));
            }
        }
    }

    #[test]
    fn incomplete_messages_are_bounded() {
        let it = &mut Reassembly::default();
        let violation = Err(CloseCode::PROTOCOL_VIOLATION);
        assert_eq!(push(it, 1, 0, PAYLOAD_LEN_MAX + 1, "a"), violation);
        assert_eq!(push(it, 1, 0, 1, "ab"), violation);
        assert_eq!(push(it, 1, u32::MAX, 1, "a"), violation);
        for group in 0..4 {
            assert_eq!(push(it, group, 0, QUEUED_BYTES_MAX / 4, "a"), Ok(None));
        }
        assert_eq!(push(it, 4, 0, 2, "a"), Err(CloseCode::TOO_MANY));
    }
}
