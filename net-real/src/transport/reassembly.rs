//! Reorders the data of a stream with a large window.
//!
//! Quinn closes the connection if the buffer of a stream has more than 1,024 gaps. The initial
//! window cannot contain that many, but a large window can after a burst of packet loss, such as at
//! the end of slow start. Such a stream is therefore read without ordering, and is reordered here.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use smalti_core::runtime::flow_control::Credit;

/// The size in bytes at which a run of contiguous bytes is no longer extended.
const RUN_LEN: usize = 64 << 10;

/// The approximate memory overhead of one run, in bytes.
const RUN_OVERHEAD: u64 = 64;

/// The data that has arrived ahead of the read position.
#[derive(Debug, Default)]
pub(super) struct Reassembly {
    /// Contiguous runs of bytes by offset. Quinn removes duplicates, so runs do not overlap.
    runs: BTreeMap<u64, BytesMut>,
}

impl Reassembly {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Stores a copy of `bytes`, because a reference would keep the whole packet in memory.
    ///
    /// Quinn's flow control no longer limits these bytes, so this method checks both the amount of
    /// data and its memory overhead against `credit`. If the peer exceeds either limit, returns a
    /// description of the violation.
    pub(super) fn insert(
        &mut self,
        offset: u64,
        bytes: &[u8],
        credit: Credit,
    ) -> Result<(), &'static str> {
        if offset + bytes.len() as u64 > credit.limit() {
            return Err("a stream exceeds its credit");
        }
        if let Some((start, run)) = self.runs.range_mut(..offset).next_back()
            && start + run.len() as u64 == offset
            && run.len() < RUN_LEN
        {
            run.extend_from_slice(bytes);
        } else if (self.runs.len() as u64) < credit.window / RUN_OVERHEAD {
            self.runs.insert(offset, bytes.into());
        } else {
            return Err("a stream has too many gaps");
        }
        Ok(())
    }

    /// Appends up to `limit` contiguous bytes, starting at `offset`, to `chunks`. Removes them from
    /// the buffer and returns their number.
    pub(super) fn take(&mut self, offset: u64, limit: usize, chunks: &mut Vec<Bytes>) -> usize {
        let mut len = 0;
        while len < limit
            && let Some(mut run) = self.runs.remove(&(offset + len as u64))
        {
            let chunk = run.split_to(run.len().min(limit - len));
            len += chunk.len();
            chunks.push(chunk.freeze());
            if !run.is_empty() {
                self.runs.insert(offset + len as u64, run);
            }
        }
        len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_returned_in_order_up_to_the_first_gap() {
        let mut reassembly = Reassembly::default();
        for (offset, bytes) in [(5, "fg"), (7, "h"), (9, "j"), (2, "cde")] {
            let inserted = reassembly.insert(offset, bytes.as_bytes(), Credit::INITIAL);
            assert_eq!(inserted, Ok(()));
        }
        let mut chunks = Vec::new();
        assert_eq!(reassembly.take(0, 100, &mut chunks), 0);
        assert_eq!(reassembly.take(2, 4, &mut chunks), 4);
        assert_eq!(reassembly.take(6, 100, &mut chunks), 2);
        assert_eq!(chunks.concat(), b"cdefgh");
        assert!(!reassembly.is_empty());
    }

    #[test]
    fn a_hostile_sender_cannot_exceed_its_credit() {
        let mut reassembly = Reassembly::default();
        let credit = Credit::INITIAL;
        assert!(reassembly.insert(credit.limit(), b"x", credit).is_err());
        let offsets = (1..credit.limit()).step_by(2);
        let stored = offsets.take_while(|it| reassembly.insert(*it, b"x", credit).is_ok());
        assert_eq!(stored.count() as u64, credit.window / RUN_OVERHEAD);
    }
}
