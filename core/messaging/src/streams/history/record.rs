//! The on-disk format of a durable history.
//!
//! A file is a sequence of [records](super::framing) with this payload:
//!
//! | Bytes | Field |
//! | --- | --- |
//! | 32 | Instance of the run |
//! | 8 | Offset of the run's first message |
//! | | Frame |
//!
//! Each record names its run, so that it can be read even if earlier records are corrupt.
//!
//! Most frames are segments, exactly as consumers receive them. A frame without messages is a
//! [`RunTable`] or a commit marker. Every file and every run starts with two copies of a run table.
//! A commit marker is written after each sync, so it proves that all earlier bytes were durable.
//! Damage before a marker is therefore corruption and not a torn write.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::wire::{FRAME_HEADER_LEN, decode};

use super::framing::{self, CHECKSUM_LEN};
use crate::streams::ProducerInstance;
use crate::streams::segment::{FRAME_LEN_MAX, HEADER_LEN, Header};

/// The length of the fields between the prefix and the frame.
const FIELDS_LEN: usize = CHECKSUM_LEN + 32 + 8;
/// The maximum offset of a record. It is too high for any real history to reach, and low enough
/// that sums of offsets cannot overflow.
const OFFSET_MAX: u64 = 1 << 62;

/// One run of a producer, from its creation until it closes or crashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The run's random id.
    pub instance: ProducerInstance,
    /// The offset of the message with sequence number zero.
    pub first: u64,
    /// The schema digest of the run's messages.
    pub schema: Digest,
}

/// An intact record of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The run that wrote the record.
    pub(super) instance: ProducerInstance,
    /// The offset of the run's first message.
    pub(super) base: u64,
    pub(super) frame: Bytes,
    pub(super) content: Content,
}

/// The meaning of a record's frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Segment,
    /// A decoded [`RunTable`].
    Runs {
        runs: Vec<Run>,
        is_complete: bool,
    },
    /// All earlier bytes of the file were synced before this record was written.
    Commit,
}

impl Record {
    /// The number of bytes that [`decode_len`](Self::decode_len) requires.
    pub const PREFIX_LEN: usize = framing::PREFIX_LEN;

    /// Appends a record to `out`, which will be written at byte `start` of a file. The frame
    /// consists of `chunks`, and belongs to the run `instance`, whose first offset is `base`.
    pub fn encode(
        start: u64,
        (instance, base): (ProducerInstance, u64),
        chunks: &[Bytes],
        out: &mut BytesMut,
    ) {
        framing::encode(start, out, |out| {
            out.put_slice(instance.as_bytes());
            out.put_u64_le(base);
            chunks.iter().for_each(|chunk| out.put_slice(chunk));
        });
    }

    /// Returns the total length of the record that starts with `prefix` at byte `position` of a
    /// file, or `None` if the prefix is not intact.
    #[must_use]
    pub fn decode_len(position: u64, prefix: &[u8]) -> Option<usize> {
        let len = framing::decode_len(position, prefix)?;
        let frame_len = len.checked_sub(Self::PREFIX_LEN + FIELDS_LEN + FRAME_HEADER_LEN)?;
        (HEADER_LEN..=FRAME_LEN_MAX)
            .contains(&frame_len)
            .then_some(len)
    }

    /// Decodes the whole record at byte `position` of a file, or returns `None` if it is corrupt.
    #[must_use]
    pub fn decode(position: u64, record: &Bytes) -> Option<Self> {
        if Self::decode_len(position, record)? != record.len() {
            return None;
        }
        let covered = framing::payload(record)?;
        let (instance, mut rest) = covered.split_first_chunk()?;
        let (instance, base) = (ProducerInstance::from_bytes(*instance), rest.get_u64_le());
        let header = Header::of(rest);
        if base.saturating_add(header.first) > OFFSET_MAX {
            return None;
        }
        let content = match header.count {
            0 => match decode::<Option<RunTable>>(&rest[FRAME_HEADER_LEN + HEADER_LEN..]).ok()? {
                Some(table) => table.into_content(instance, base)?,
                None => Content::Commit,
            },
            _ => Content::Segment,
        };
        Some(Self {
            instance,
            base,
            frame: record.slice_ref(rest),
            content,
        })
    }

    /// Returns whether the record is a commit marker, which proves that all earlier bytes of the
    /// file were synced.
    #[must_use]
    pub const fn is_commit(&self) -> bool {
        matches!(self.content, Content::Commit)
    }

    /// Returns whether the record lists all runs, so that recovery needs no earlier record.
    #[must_use]
    pub const fn lists_all_runs(&self) -> bool {
        matches!(
            self.content,
            Content::Runs {
                is_complete: true,
                ..
            }
        )
    }

    /// Returns the offsets of the record's messages. If the record has no messages, the range is
    /// empty and starts at the offset of the next message.
    pub(super) fn offsets(&self) -> Range<u64> {
        let header = Header::of(&self.frame);
        let first = self.base + header.first;
        first..first + u64::from(header.count)
    }

    pub(super) fn belongs_to(&self, run: &Run) -> bool {
        (run.instance, run.first) == (self.instance, self.base)
    }
}

/// The runs of a producer as they are stored. The table at the start of a file lists all retained
/// runs. A run that starts in the middle of a file writes a table that lists only itself.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RunTable {
    /// Whether the table replaces the known runs instead of extending them.
    is_complete: bool,
    runs: Vec<Run>,
}

impl RunTable {
    pub(super) fn new<'a>(is_complete: bool, runs: impl IntoIterator<Item = &'a Run>) -> Self {
        Self {
            is_complete,
            runs: runs.into_iter().cloned().collect(),
        }
    }

    /// Returns `None` unless the runs are in order and end with the run that wrote the table.
    fn into_content(self, instance: ProducerInstance, base: u64) -> Option<Content> {
        let last = self.runs.last()?;
        if (last.instance, last.first) != (instance, base)
            || !self.runs.is_sorted_by_key(|run| run.first)
        {
            return None;
        }
        Some(Content::Runs {
            runs: self.runs,
            is_complete: self.is_complete,
        })
    }
}
