//! Reads a durable history for one consumer, in order. Nothing here waits for who writes, nor does that wait for it.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_messaging::streams::segment::{Header, cut};

use super::files::{Chunk, Index, Life, Record, file_name, life_of};
use crate::runtime::DiskFile;

/// Segments of one life that follow one upon the other.
pub(in super::super) struct Batch {
    pub(in super::super) life: Life,
    /// The offset of the first message.
    pub(in super::super) first: u64,
    /// The offset after the last message.
    pub(in super::super) next: u64,
    pub(in super::super) messages: u64,
    pub(in super::super) frames: Vec<Bytes>,
}

/// What there is from an offset on.
pub(in super::super) enum Found {
    Messages(Batch),
    /// Nothing that can be read before this offset.
    Nothing(u64),
}

/// Where a consumer reads.
#[derive(Default)]
pub(in super::super) struct Reader {
    /// The file, its number, and its next record.
    place: Option<(Arc<dyn DiskFile>, u64, u64)>,
    /// The offset of the first message of the life that the next record is of.
    life: u64,
    chunk: Chunk,
}

impl Reader {
    /// Gives the messages from `offset` on, of one life and until they are more than `limit` bytes. What is not as it was written is passed over. Blocks.
    ///
    /// # Errors
    /// Where the disk fails. The next call tries again.
    pub(super) fn read(
        &mut self,
        open: impl Fn(&str) -> io::Result<Arc<dyn DiskFile>>,
        name: &str,
        index: &Index,
        offset: u64,
        limit: usize,
    ) -> io::Result<Found> {
        let after = index.parts.partition_point(|part| part.first <= offset);
        let place = after.saturating_sub(1);
        let until = index.after_part(offset);
        // Always further, so that nobody reads the same for ever.
        let nothing = Found::Nothing(until.max(offset + 1));
        let Some(part) = index.parts.get(place) else {
            return Ok(nothing);
        };
        if self.place.as_ref().is_none_or(|it| it.1 != part.number) {
            self.chunk = Chunk::default();
            self.place = match open(&file_name(name, part.number)) {
                Ok(file) => Some((file, part.number, 0)),
                // It has just been dropped.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(nothing),
                Err(error) => return Err(error),
            };
        }
        let mut batch: Option<Batch> = None;
        let mut len = 0;
        while len < limit
            && let Some((file, _, at)) = &mut self.place
        {
            let record = self.chunk.record(&**file, *at, part.len, limit);
            let record = match record {
                // What was read before is given first.
                Err(_) if batch.is_some() => break,
                record => record?,
            };
            let Some(record) = record else {
                break;
            };
            let record_len = record.len();
            let Record::Frame(frame) = record else {
                tracing::error!(history = name, "a history is damaged: messages are missing");
                *at += record_len;
                continue;
            };
            if let Some(first) = life_of(&frame) {
                if batch.is_some() {
                    break;
                }
                self.life = first;
                *at += record_len;
                continue;
            }
            *at += record_len;
            let header = Header::of(&frame);
            let first = self.life + header.first;
            let end = first + u64::from(header.count);
            if end <= offset {
                continue;
            }
            if first >= until {
                // It was written before a failure, and again to the next file.
                break;
            }
            let (from, to) = (first.max(offset), end.min(until));
            let frame = if (from, to) == (first, end) {
                Some(frame)
            } else {
                cut(
                    frame.slice(FRAME_HEADER_LEN..),
                    from - self.life..to - self.life,
                )
            };
            let (Some(frame), Some(life)) = (frame, index.life(from)) else {
                continue;
            };
            len += frame.len();
            let batch = batch.get_or_insert_with(|| Batch {
                life: life.clone(),
                first: from,
                next: from,
                messages: 0,
                frames: Vec::new(),
            });
            batch.frames.push(frame);
            batch.messages += to - from;
            batch.next = to;
        }
        Ok(batch.map_or(nothing, Found::Messages))
    }
}
