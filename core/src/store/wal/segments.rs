//! The files of the log, and the number of live bytes in each.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::mutant;
use smalti_consensus::limits::DiskLimits;

use super::format::{GroupTag, Marker, START, WalPosition, WalRecord, encode, file_id, name_of};
use super::log_repaired;
use super::scan::{ScannedSegment, WalScan};
use crate::runtime::{Disk, DiskFile};
use crate::store::files::{create_empty, remove_if_present, unless_missing, warn_damaged};
use crate::store::records::{Extent, RecordWriter};

/// The maximum size in bytes of one read that covers several records.
const READ_AHEAD_LEN_MAX: u64 = 1 << 20;

/// The maximum number of unneeded bytes between two records of one read.
const READ_GAP_MAX: u64 = 8 << 10;

/// The lowest limit in bytes to which a small volume reduces the size of segments.
const SEGMENT_LEN_MIN: u64 = 64 << 10;

/// A part of a segment that has been read ahead.
#[derive(Default)]
pub(super) struct ReadAhead {
    segment: u64,
    range: Range<u64>,
    /// `None` if the read has failed.
    bytes: Option<Bytes>,
}

/// The location of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) extent: Extent,
}

impl Location {
    pub(super) const fn position(self) -> WalPosition {
        WalPosition {
            segment: self.segment,
            offset: self.extent.position,
        }
    }
}

/// The sizes of a segment in bytes.
#[derive(Clone, Copy, Default)]
struct SegmentUsage {
    written: u64,
    /// The size of the entries and manifests that a head refers to.
    live: u64,
}

/// The segment to which records are appended.
struct ActiveSegment {
    number: u64,
    file: Arc<dyn DiskFile>,
    file_len: u64,
    writer: RecordWriter,
    /// The end of the last commit record, which may not be durable yet.
    committed: u64,
    marker: Marker,
}

impl ActiveSegment {
    fn create(disk: &dyn Disk, number: u64) -> io::Result<Self> {
        let file = create_empty(disk, &name_of(number))?;
        file.write_at(0, &file_id(number).header())?;
        Ok(Self {
            number,
            file,
            file_len: START,
            writer: RecordWriter::at(file_id(number), START),
            committed: START,
            marker: Marker::NONE,
        })
    }

    /// Makes the commits of the newest segment durable, and erases the torn write after them.
    fn recover(segment: ScannedSegment) -> io::Result<Self> {
        let marker = segment.marker;
        let file_len = segment.file_len;
        let end = segment.end.max(marker.end);
        // Nothing is appended to a damaged segment, and its remains may hold acknowledged writes.
        let tail_end = if segment.is_damaged { end } else { file_len };
        if tail_end > marker.end {
            // Safety: the last sync may have failed, in which case the commits after the marker are
            // only in the cache. Also, the remains of a torn write could complete a later one.
            let mut tail = vec![0; (tail_end - marker.end) as usize];
            let commits = &mut tail[..(end - marker.end) as usize];
            segment.file.read_at(marker.end, commits)?;
            segment.file.write_at(marker.end, &tail)?;
        }
        segment.file.sync()?;
        Ok(Self {
            number: segment.number,
            file: segment.file,
            file_len,
            writer: RecordWriter::at(file_id(segment.number), end),
            committed: end,
            marker,
        })
    }
}

/// The segments of the log.
pub(super) struct Segments {
    disk: Arc<dyn Disk>,
    /// The size in bytes at which a segment is complete.
    segment_len: u64,
    /// The value of `segment_len` on a large volume.
    segment_len_max: u64,
    limits: DiskLimits,
    /// The size in bytes of the heads with which each segment starts.
    pub(super) heads_len: u64,
    usage: BTreeMap<u64, SegmentUsage>,
    active: ActiveSegment,
    /// The older segment that was read last. No other one is open.
    reading: Option<(u64, Arc<dyn DiskFile>)>,
    /// The segments that are known to be damaged. Cleaning continues until they are removed.
    damaged: BTreeSet<u64>,
    /// The damaged segments that an operator may need, which are renamed instead of removed.
    preserved: BTreeSet<u64>,
}

impl Segments {
    /// Continues the log. `ends` holds the end of each segment that exists, and `newest` is the
    /// last of them. `recorded` is the newest segment according to the identity.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        segment_len: u64,
        ends: BTreeMap<u64, u64>,
        newest: Option<ScannedSegment>,
        recorded: u64,
    ) -> io::Result<Self> {
        let is_intact = newest.as_ref().is_some_and(|newest| !newest.is_damaged);
        let active = match newest.map(ActiveSegment::recover).transpose()? {
            Some(active) if is_intact && active.number >= recorded => active,
            other => {
                let last = other.map_or(recorded, |other| other.number.max(recorded));
                ActiveSegment::create(&*disk, last + 1)?
            }
        };
        let usage = |(number, written)| (number, SegmentUsage { written, live: 0 });
        Ok(Self {
            disk,
            segment_len,
            segment_len_max: segment_len,
            limits: DiskLimits::default(),
            heads_len: 0,
            usage: ends.into_iter().map(usage).collect(),
            active,
            reading: None,
            damaged: BTreeSet::new(),
            preserved: BTreeSet::new(),
        })
    }

    /// Returns the position of the next record.
    pub(super) fn position(&self) -> WalPosition {
        WalPosition {
            segment: self.active.number,
            offset: self.active.writer.len(),
        }
    }

    /// Returns the size in bytes of the records that no commit includes yet.
    pub(super) fn uncommitted_len(&self) -> u64 {
        self.active.writer.len() - self.active.committed
    }

    /// Returns the size in bytes up to which cleaning fills the next commit. It is proportional to
    /// the commit, so that cleaning keeps up with any load, and larger if space is low.
    pub(super) fn cleaning_len(&self) -> u64 {
        let len = self.uncommitted_len();
        let steps = if self.limits.is_tight() { 32 } else { 1 };
        len + (3 * len + steps * self.step_len()).min(self.segment_len)
    }

    /// Returns the size in bytes of the steps in which a segment grows and is cleaned.
    const fn step_len(&self) -> u64 {
        self.segment_len / 64
    }

    // ---- Writing ----

    /// Adds a record to the next commit. `write_rest` appends the rest of its payload.
    pub(super) fn append(
        &mut self,
        record: &WalRecord,
        write_rest: impl FnOnce(&mut BytesMut),
    ) -> Location {
        let extent = self.active.writer.append(|out| {
            encode(record, out);
            write_rest(out);
        });
        let segment = self.active.number;
        self.usage.entry(segment).or_default().written = extent.end();
        Location { segment, extent }
    }

    /// Ends the commit that contains `heads`, unless it is empty.
    pub(super) fn commit(&mut self, heads: Vec<GroupTag>) {
        if self.uncommitted_len() > 0 {
            let start = self.active.committed;
            let commit = self.append(&WalRecord::Commit { start, heads }, |_| {});
            self.active.committed = commit.extent.end();
        }
    }

    /// Makes the commits durable, and then writes the marker. Can be repeated after an error.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let step_len = self.step_len();
        let active = &mut self.active;
        let file = &*active.file;
        let end = active.committed;
        if end > active.file_len {
            active.file_len = end;
            // Zeros after a small commit spare the following syncs an update of the file's length.
            // They are optional, so they do not have to fit on the disk.
            let is_small = active.writer.unsynced_len() < step_len / 8;
            if is_small && file.write_at(end, &vec![0; step_len as usize]).is_ok() {
                active.file_len += step_len;
            }
        }
        active.writer.sync(file)?;
        if active.marker.end < end {
            active.marker.advance(file, active.number, end)?;
        }
        Ok(())
    }

    /// Makes the latest marker durable. A failure loses only the marker, so the next call writes it
    /// again.
    pub(super) fn sync_marker(&mut self) -> io::Result<()> {
        let active = &mut self.active;
        let end = active.marker.end;
        active.marker.advance(&*active.file, active.number, end)?;
        active.file.sync()
    }

    /// Returns whether the active segment is complete. `heads_len` is the size of all heads, which
    /// the next segment repeats.
    pub(super) fn is_complete(&self, heads_len: u64) -> bool {
        self.active.committed >= self.segment_len.max(4 * heads_len) || self.is_active_damaged()
    }

    /// Starts the next segment. All records must be durable.
    pub(super) fn roll(&mut self) -> io::Result<()> {
        // Without its last marker, one damaged record would hide the rest of the last commit.
        if !self.is_active_damaged() {
            self.sync_marker()?;
        }
        self.active = ActiveSegment::create(&*self.disk, self.active.number + 1)?;
        Ok(())
    }

    // ---- Reading ----

    /// Reads the payload of a record that has been synced. Returns `None` if it is damaged.
    pub(super) fn read(&mut self, location: Location) -> io::Result<Option<Bytes>> {
        let Location { segment, extent } = location;
        match self.file(segment) {
            Ok(file) => file_id(segment).read_record(file, extent),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads a record like [`read`](Self::read). If `ahead` lacks the record, it is replaced with
    /// the record and those of `later` that follow closely, in one read of the disk.
    pub(super) fn read_ahead(
        &mut self,
        location: Location,
        later: impl Iterator<Item = Location>,
        ahead: &mut ReadAhead,
    ) -> io::Result<Option<Bytes>> {
        let Location { segment, extent } = location;
        if ahead.segment != segment || !ahead.range.contains(&extent.position) {
            let mut range = extent.position..extent.end();
            for next in later {
                let gap = next.extent.position.checked_sub(range.end);
                let is_close = gap.is_some_and(|gap| gap <= READ_GAP_MAX);
                let fits = next.extent.end() <= range.start + READ_AHEAD_LEN_MAX;
                if next.segment != segment || !is_close || !fits {
                    break;
                }
                range.end = next.extent.end();
            }
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let read = self
                .file(segment)
                .and_then(|file| file.read_at(range.start, &mut bytes));
            *ahead = ReadAhead {
                segment,
                range,
                bytes: read.ok().map(|()| bytes.into()),
            };
        }
        let offset = (extent.position - ahead.range.start) as usize;
        let record = ahead.bytes.as_ref().map(|bytes| bytes.slice(offset..));
        match record.and_then(|record| file_id(segment).decode_record(extent.position, &record)) {
            Some(payload) => Ok(Some(payload)),
            // Only a separate read shows whether this record is damaged, or which error it has.
            None => self.read(location),
        }
    }

    fn file(&mut self, segment: u64) -> io::Result<&dyn DiskFile> {
        if segment == self.active.number {
            return Ok(&*self.active.file);
        }
        let open = match self.reading.take() {
            Some(open) if open.0 == segment => open,
            _ => (segment, self.disk.open(&name_of(segment))?),
        };
        Ok(&*self.reading.insert(open).1)
    }

    /// Returns whether the record at `location` has been written and synced.
    pub(super) fn is_readable(&self, location: Location) -> bool {
        location.segment < self.active.number || location.extent.end() <= self.active.marker.end
    }

    // ---- Damage ----

    /// Closes the older segment that was read last, so that the next read notices its removal.
    pub(super) fn close_reading(&mut self) {
        self.reading = None;
    }

    /// Reads the active segment as a restart would, and returns whether it is newly found to be
    /// damaged. All records must be durable.
    pub(super) fn verify_active(&mut self) -> io::Result<bool> {
        let number = self.active.number;
        let marker = self.active.marker;
        let is_intact = match WalScan::default().read_segment(&*self.disk, number, false) {
            Ok(found) => !found.is_damaged && found.marker.end == marker.end,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        Ok(!is_intact && self.record_damage(number))
    }

    /// Schedules the replacement of a segment. Returns `false` if the damage was known.
    pub(super) fn record_damage(&mut self, segment: u64) -> bool {
        let is_new = self.damaged.insert(segment);
        if is_new {
            warn_damaged(&*self.disk, &name_of(segment));
        }
        is_new
    }

    /// Makes cleaning retain the files of the segments that are currently damaged.
    pub(super) fn preserve_damaged(&mut self) {
        self.preserved.clone_from(&self.damaged);
    }

    pub(super) fn is_active_damaged(&self) -> bool {
        self.damaged.contains(&self.active.number)
    }

    // ---- Space ----

    /// Adapts the size of segments and the cleaning to the disk, which can be resized at any time.
    pub(super) fn fit_into(&mut self, limits: &DiskLimits) {
        self.segment_len = (limits.reserve / 8)
            .max(SEGMENT_LEN_MIN)
            .min(self.segment_len_max);
        self.limits = *limits;
    }

    /// Counts a record as live.
    pub(super) fn retain(&mut self, location: Location) {
        self.usage.entry(location.segment).or_default().live += u64::from(location.extent.len);
    }

    /// Counts a live record as dead.
    pub(super) fn release(&mut self, location: Location) {
        self.usage.entry(location.segment).or_default().live -= u64::from(location.extent.len);
    }

    /// Returns the oldest segment if more than half of the log is dead, if a segment is damaged, or
    /// if cleaning would free enough of a disk that is low on space.
    pub(super) fn to_clean(&self) -> Option<u64> {
        let sum = |of: fn(&SegmentUsage) -> u64| self.usage.values().map(of).sum::<u64>();
        let live = sum(|usage| usage.live);
        // Cleaning writes heads and commit records itself, and would never end if those counted.
        let closed = self.usage.range(..self.active.number);
        let dead = closed.map(|(_, it)| (it.written - it.live).saturating_sub(self.heads_len));
        let (oldest, usage) = self.usage.first_key_value()?;
        // The active segment can hold as many dead bytes again.
        let dead_len_max = self.limits.reserve / 8 + live / 32;
        // Liveness: dead records could otherwise take as much of a full disk as the live ones.
        let is_tight = self.limits.is_tight() && !mutant!(FullDiskNotCleaned);
        let is_due = sum(|usage| usage.written) > 2 * live + 2 * self.segment_len
            || self.damaged.last() >= Some(oldest)
            || (is_tight && dead.sum::<u64>() > dead_len_max);
        // A commit that does not fit would be repeated forever.
        let fits = usage.live + self.heads_len < self.limits.free;
        (is_due && fits && *oldest < self.active.number).then_some(*oldest)
    }

    /// Removes the oldest segments that have no live record. The active segment must hold all heads
    /// in a durable commit.
    ///
    /// Removing any other segment could remove the deletion of a group, but not its earlier heads.
    pub(super) fn remove_dead(&mut self) -> io::Result<()> {
        while let Some(oldest) = self.usage.first_entry()
            && oldest.get().live == 0
            && *oldest.key() < self.active.number
        {
            let name = name_of(*oldest.key());
            if self.preserved.contains(oldest.key()) {
                unless_missing(self.disk.rename(&name, &format!("{name}.damaged")))?;
            } else {
                remove_if_present(&*self.disk, &name)?;
            }
            if self.damaged.contains(oldest.key()) {
                log_repaired(&*self.disk, &name);
            }
            self.reading.take_if(|(number, _)| number == oldest.key());
            oldest.remove();
        }
        Ok(())
    }
}
