//! The contents of a segment.
//!
//! The first page holds the file header and two commit markers. Records follow from [`START`] on.

use std::io;

use bytes::{BufMut, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::GroupId;
use smalti_base::wire;
use smalti_consensus::ids::Index;
use smalti_consensus::storage::HardState;

use crate::runtime::DiskFile;
use crate::store::records::{Extent, FileId, FileKind};

/// The position of the first record. Writing a marker therefore never rewrites a page of records.
pub(super) const START: u64 = 4_096;

/// The locations of the markers. They are written in turn, so a torn write leaves the previous one.
const MARKERS: [Extent; 2] = [marker_at(512), marker_at(1_024)];

const fn marker_at(position: u64) -> Extent {
    Extent { position, len: 28 }
}

/// The key of a group's snapshot manifest. Every other key is the index of a log entry.
pub(super) const MANIFEST: Index = Index::ZERO;

/// The length in bytes of the shortest [`WalRecord::Head`].
pub(super) const HEAD_LEN_MIN: u64 = 54;

/// A position in the log. Later writes have greater positions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct WalPosition {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

/// The start of a record's payload.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WalRecord {
    /// A log entry or a manifest, which follows in the rest of the payload.
    Data {
        group: GroupId,
        key: Index,
        /// The origin of the record, which is unchanged if cleaning moves the record.
        origin: WalPosition,
    },
    /// The head of a group, or `None` if the group was deleted.
    Head(GroupId, Option<Box<Head>>),
    /// The end of an atomic write.
    Commit {
        /// The offset of the commit's first record.
        start: u64,
        /// The [tags](tag) of the groups whose heads the commit contains.
        heads: Vec<GroupTag>,
    },
}

/// The state of a group, apart from the contents of its log and its snapshot.
///
/// A head names the origin of each live record. If such a record is damaged, an older record with
/// the same key has another origin, and is not mistaken for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// `None` if all heads of the group were lost.
    #[serde(with = "smalti_consensus::stored")]
    pub(super) hard_state: Option<HardState>,
    /// The first and the last index of the log.
    pub(super) log: Option<(Index, Index)>,
    /// The origins of the entries, each with the first index to which it applies. Overwriting an
    /// entry starts a new origin.
    pub(super) origins: Vec<(Index, WalPosition)>,
    pub(super) snapshot: Option<SnapshotHead>,
    /// Whether a later head may have been lost, with a vote or with acknowledged entries.
    pub(super) may_be_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotHead {
    pub(super) index: Index,
    pub(super) origin: WalPosition,
    /// The number of the snapshot's file, if it has one.
    pub(super) file: Option<u64>,
}

impl Head {
    /// Returns the origin of the live record with this key, or `None` if there is no such record.
    pub(super) fn origin_of(&self, key: Index) -> Option<WalPosition> {
        if key == MANIFEST {
            return Some(self.snapshot?.origin);
        }
        self.log
            .filter(|(first, last)| (*first..=*last).contains(&key))?;
        let mut origins = self.origins.iter();
        Some(origins.rfind(|(first, _)| *first <= key)?.1)
    }

    pub(super) fn snapshot_file(&self) -> Option<u64> {
        self.snapshot?.file
    }
}

/// An abbreviation of a group id. A collision only makes another group count as damaged.
pub(super) type GroupTag = [u8; 4];

pub(super) fn tag(group: &GroupId) -> GroupTag {
    std::array::from_fn(|index| group.as_bytes()[index])
}

pub(super) fn encode(value: &impl Serialize, out: &mut BytesMut) {
    wire::encode_into(value, out).expect("numbers and bytes can always be encoded");
}

/// Returns the error for an intact record that cannot be decoded. Treating such a record as damage
/// would make the node discard data that another version can read.
pub(super) fn unknown_record(cause: impl std::fmt::Display) -> io::Error {
    let message = format!(
        "the write-ahead log has a record of an unknown kind ({cause}); run the version of Smalti \
         that has written it"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

pub(super) const fn file_id(segment: u64) -> FileId {
    FileId {
        kind: FileKind::Wal,
        number: segment,
    }
}

pub(super) fn name_of(segment: u64) -> String {
    format!("wal-{segment:010}")
}

pub(super) fn number_of(name: &str) -> Option<u64> {
    let number = name.strip_prefix("wal-")?.parse().ok()?;
    (name_of(number) == name).then_some(number)
}

/// The statement that a segment's records were durable up to an offset.
///
/// Invalid data before that offset is damage, and invalid data after it is a torn write. Without
/// the marker, damage to the last commit would silently undo that commit (Alagappan et al.,
/// *Protocol-Aware Recovery for Consensus-Based Storage*, FAST 2018).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Marker {
    pub(super) end: u64,
    slot: usize,
}

impl Marker {
    /// The state of a segment without a commit.
    pub(super) const NONE: Self = Self {
        end: START,
        slot: 0,
    };

    /// Returns the latest intact marker of a segment.
    pub(super) fn read(file: &dyn DiskFile, segment: u64) -> io::Result<Self> {
        let mut latest = Self::NONE;
        for (slot, extent) in MARKERS.into_iter().enumerate() {
            let payload = file_id(segment).read_record(file, extent)?;
            if let Some(end) = payload.and_then(|payload| payload.first_chunk().copied()) {
                let end = u64::from_le_bytes(end);
                latest = latest.max(Self { end, slot });
            }
        }
        Ok(latest)
    }

    /// Replaces this marker with one for `end`, without syncing it.
    pub(super) fn advance(
        &mut self,
        file: &dyn DiskFile,
        segment: u64,
        end: u64,
    ) -> io::Result<()> {
        let slot = 1 - self.slot;
        let position = MARKERS[slot].position;
        let mut record = BytesMut::new();
        file_id(segment).encode_record(position, &mut record, |out| out.put_u64_le(end));
        file.write_at(position, &record)?;
        *self = Self { end, slot };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_head_of_a_deleted_group_is_the_shortest() {
        let head = WalRecord::Head(GroupId::from("a"), None);
        let extent = file_id(1).encode_record(0, &mut BytesMut::new(), |out| encode(&head, out));
        assert_eq!(u64::from(extent.len), HEAD_LEN_MIN);
    }
}
