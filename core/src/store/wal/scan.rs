//! Reads the segments when the store is opened, and determines which groups any damage affects.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::wire;
use smalti_consensus::ids::Index;

use super::format::{
    GroupTag, HEAD_LEN_MIN, Head, Marker, START, WalPosition, WalRecord, file_id, name_of, tag,
    unknown_record,
};
use super::segments::Location;
use crate::runtime::{Disk, DiskFile};
use crate::store::records::RecordReader;

/// The latest intact records of one group.
#[derive(Default)]
pub(super) struct ScannedGroup {
    /// The head, which is `None` after a deletion, and the position at which it was found.
    head: Option<(WalPosition, Option<Head>)>,
    /// The origin and the location of each key.
    records: BTreeMap<Index, (WalPosition, Location)>,
}

/// The state in which a segment was found.
pub(super) struct ScannedSegment {
    pub(super) number: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) file_len: u64,
    pub(super) marker: Marker,
    /// The end of the last commit.
    pub(super) end: u64,
    pub(super) is_damaged: bool,
}

/// The contents of the log.
#[derive(Default)]
pub(super) struct WalScan {
    groups: BTreeMap<GroupId, ScannedGroup>,
    /// The position of the last damage that may have hidden the head of any group.
    lost_any: WalPosition,
    /// The start of the last damaged commit that has written the head of a group.
    lost: BTreeMap<GroupTag, WalPosition>,
}

impl WalScan {
    /// Reads a segment, which must be newer than all earlier ones. `must_have_commit` is set if the
    /// identity shows that the segment has had a durable marker.
    pub(super) fn read_segment(
        &mut self,
        disk: &dyn Disk,
        number: u64,
        must_have_commit: bool,
    ) -> io::Result<ScannedSegment> {
        let file = disk.open(&name_of(number))?;
        let marker = Marker::read(&*file, number)?;
        let mut segment = ScannedSegment {
            number,
            file_len: file.len()?,
            file,
            marker,
            end: START,
            is_damaged: false,
        };
        let end = self.read_records(&mut segment)?;
        if marker == Marker::NONE && must_have_commit {
            // Without a marker, damage cannot be distinguished from the end of the segment.
            segment.is_damaged = true;
            self.record_missing(number);
        } else if end < marker.end {
            segment.is_damaged = true;
            self.record_gap(number, end, marker.end);
        }
        Ok(segment)
    }

    /// Records that anything may be missing from a segment.
    pub(super) fn record_missing(&mut self, segment: u64) {
        self.record_gap(segment, u64::MAX / 2, u64::MAX);
    }

    /// Applies the committed records of `segment`, and returns the end of the last intact record.
    fn read_records(&mut self, segment: &mut ScannedSegment) -> io::Result<u64> {
        let number = segment.number;
        let durable_end = segment.marker.end;
        let mut reader = RecordReader::new(segment.file.clone(), file_id(number), START);
        let mut end = START;
        // The records and the damaged ranges since the last commit.
        let mut uncommitted = Vec::new();
        let mut gaps = Vec::new();
        while let Some((extent, payload)) = reader.next_record(segment.file_len)? {
            let record = wire::take::<WalRecord>(&mut &payload[..]).map_err(unknown_record)?;
            if extent.position > end {
                if extent.position > durable_end {
                    break;
                }
                segment.is_damaged = true;
                gaps.push((end, extent.position));
            }
            end = extent.end();
            if let WalRecord::Commit { start, heads } = &record {
                segment.end = end;
                for (from, to) in std::mem::take(&mut gaps) {
                    self.attribute_gap(number, from..to, *start, heads);
                }
            }
            let location = Location {
                segment: number,
                extent,
            };
            uncommitted.push((record, location));
            // A record before the marker was committed, even if its commit record is damaged.
            if end <= durable_end || end == segment.end {
                for (record, location) in uncommitted.drain(..) {
                    self.apply(record, location);
                }
            }
        }
        for (from, to) in gaps {
            self.record_gap(number, from, to);
        }
        Ok(end)
    }

    fn apply(&mut self, record: WalRecord, location: Location) {
        match record {
            WalRecord::Data { group, key, origin } => {
                let group = self.groups.entry(group).or_default();
                group.records.insert(key, (origin, location));
            }
            WalRecord::Head(group, head) => {
                let head = (location.position(), head.map(|head| *head));
                self.groups.entry(group).or_default().head = Some(head);
            }
            WalRecord::Commit { .. } => {}
        }
    }

    /// Records a damaged range that precedes the end of the commit with this `start` and `heads`.
    fn attribute_gap(&mut self, segment: u64, gap: Range<u64>, start: u64, heads: &[GroupTag]) {
        if gap.start < start {
            self.record_gap(segment, gap.start, gap.end.min(start));
        }
        if gap.end > start {
            let position = WalPosition {
                segment,
                offset: start,
            };
            self.lost.extend(heads.iter().map(|tag| (*tag, position)));
        }
    }

    /// Records a damaged range that may have held the records of any group.
    fn record_gap(&mut self, segment: u64, offset: u64, end: u64) {
        if end - offset >= HEAD_LEN_MIN {
            self.lost_any = self.lost_any.max(WalPosition { segment, offset });
        }
    }

    /// Returns the head and the live records of each group. `listed` are the groups that the
    /// identity lists.
    pub(super) fn into_groups(
        mut self,
        listed: &BTreeSet<GroupId>,
    ) -> impl Iterator<Item = (GroupId, Head, BTreeMap<Index, Location>)> {
        for group in listed {
            self.groups.entry(*group).or_default();
        }
        self.groups.into_iter().filter_map(move |(id, group)| {
            let lost = self.lost.get(&tag(&id)).copied().unwrap_or_default();
            // Safety: an older head may lack a vote or an acknowledged entry. The member would then
            // break its promises, and so would a member that started as if it had never joined.
            let (may_be_stale, head) = match group.head {
                Some((position, head)) => (position < lost.max(self.lost_any), head),
                None => (true, None),
            };
            let mut head = match (may_be_stale, listed.contains(&id)) {
                (false, _) => head?,
                (true, true) => head.unwrap_or_default(),
                // The group was deleted, or none of its writes was acknowledged.
                (true, false) => return None,
            };
            head.may_be_stale |= may_be_stale;
            let records = group.records.into_iter();
            let live = records.filter(|(key, (origin, _))| head.origin_of(*key) == Some(*origin));
            let live = live.map(|(key, (_, location))| (key, location)).collect();
            Some((id, head, live))
        })
    }
}
