//! The on-disk format of a durable history.
//!
//! A file is a sequence of records. A record is the first eight bytes of the BLAKE3 hash of a
//! frame, followed by that frame. Most frames are segments, exactly as consumers receive them. A
//! frame without messages contains a [`RunTable`]. Every file and every run starts with a table.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::time::WallTime;
use smalti_base::wire::{FRAME_HEADER_LEN, decode};

use crate::streams::ProducerInstance;
use crate::streams::segment::{FRAME_LEN_MAX, HEADER_LEN, Header, without_messages};

const CHECKSUM_LEN: usize = 8;

/// The type of a run's messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageType {
    /// The digest of the schema.
    pub schema: Digest,
    /// The encoded schema, if the type can describe itself.
    pub description: Option<Bytes>,
}

/// One run of a producer, from its creation until it closes or crashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The run's random id.
    pub instance: ProducerInstance,
    /// The offset of the message with sequence number zero.
    pub first: u64,
    /// The type of the run's messages.
    pub message_type: Arc<MessageType>,
}

/// A record that was read from a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A frame with a valid checksum.
    Frame(Bytes),
    /// A record of this many bytes whose checksum does not match.
    Corrupt(u64),
}

impl Record {
    /// The number of bytes that [`decode_len`](Self::decode_len) requires.
    pub const PREFIX_LEN: usize = CHECKSUM_LEN + FRAME_HEADER_LEN;

    /// Appends the record for the frame that consists of `chunks` to `out`.
    pub fn encode(chunks: &[Bytes], out: &mut BytesMut) {
        let mut hasher = blake3::Hasher::new();
        chunks.iter().for_each(|chunk| _ = hasher.update(chunk));
        out.extend_from_slice(&hasher.finalize().as_bytes()[..CHECKSUM_LEN]);
        chunks.iter().for_each(|chunk| out.extend_from_slice(chunk));
    }

    /// Returns the total length of the record that starts with `prefix`, or `None` if no valid
    /// record starts with these bytes.
    #[must_use]
    pub fn decode_len(prefix: &[u8]) -> Option<usize> {
        let frame_len = prefix.get(CHECKSUM_LEN..Self::PREFIX_LEN)?.get_u32_le() as usize;
        let is_valid = (HEADER_LEN..=FRAME_LEN_MAX).contains(&frame_len);
        is_valid.then_some(Self::PREFIX_LEN + frame_len)
    }

    /// Verifies the length and the checksum of a whole record.
    #[must_use]
    pub fn decode(record: &Bytes) -> Self {
        if Self::decode_len(record) == Some(record.len()) {
            let frame = record.slice(CHECKSUM_LEN..);
            if blake3::hash(&frame).as_bytes()[..CHECKSUM_LEN] == record[..CHECKSUM_LEN] {
                return Self::Frame(frame);
            }
        }
        Self::Corrupt(record.len() as u64)
    }

    /// Returns the number of bytes that the record occupies in its file.
    #[must_use]
    pub fn stored_len(&self) -> u64 {
        match self {
            Self::Frame(frame) => (CHECKSUM_LEN + frame.len()) as u64,
            Self::Corrupt(len) => *len,
        }
    }

    /// Returns the frame, unless the record is corrupt.
    #[must_use]
    pub fn into_frame(self) -> Option<Bytes> {
        match self {
            Self::Frame(frame) => Some(frame),
            Self::Corrupt(_) => None,
        }
    }
}

/// The runs of a producer as they are stored. The table at the start of a file lists all retained
/// runs. A run that starts in the middle of a file writes a table that lists only itself.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RunTable {
    /// The offset of the next message.
    pub(super) next: u64,
    /// Whether the table replaces the known runs instead of extending them.
    is_complete: bool,
    types: Vec<MessageType>,
    /// The instance, the first offset and the index into `types` of each run.
    runs: Vec<(ProducerInstance, u64, u32)>,
}

impl RunTable {
    pub(super) fn new<'a>(
        next: u64,
        is_complete: bool,
        runs: impl IntoIterator<Item = &'a Run>,
    ) -> Self {
        let mut table = Self {
            next,
            is_complete,
            ..Self::default()
        };
        for run in runs {
            if table.types.last() != Some(&*run.message_type) {
                table.types.push((*run.message_type).clone());
            }
            let type_index = table.types.len() as u32 - 1;
            table.runs.push((run.instance, run.first, type_index));
        }
        table
    }

    pub(super) fn to_record(&self, now: WallTime) -> BytesMut {
        let mut record = BytesMut::new();
        Record::encode(&[without_messages(0, now, self)], &mut record);
        record
    }

    /// Decodes the table in a verified `frame`. Returns `None` if the frame is a segment.
    pub(super) fn from_frame(frame: &[u8]) -> Option<Self> {
        if Header::of(frame).count > 0 {
            return None;
        }
        decode(&frame[FRAME_HEADER_LEN + HEADER_LEN..]).ok()
    }

    /// Returns the first offset of the run to which the following segments belong.
    pub(super) fn current_base(&self) -> Option<u64> {
        self.runs.last().map(|(_, first, _)| *first)
    }

    /// Replaces or extends `known` with the runs of this table.
    pub(super) fn apply(self, known: &mut VecDeque<Run>) {
        if self.is_complete {
            known.clear();
        }
        known.extend(self.into_runs().unwrap_or_default());
    }

    fn into_runs(self) -> Option<Vec<Run>> {
        let types: Vec<Arc<MessageType>> = self.types.into_iter().map(Arc::new).collect();
        let runs = self.runs.into_iter().map(|(instance, first, type_index)| {
            Some(Run {
                instance,
                first,
                message_type: types.get(type_index as usize)?.clone(),
            })
        });
        runs.collect()
    }
}
