//! Rewrites the data that a failed fsync may have lost.
//!
//! After a failed fsync, the operating system keeps returning the unwritten data from its cache,
//! and no later fsync writes that data to disk. A process that starts after an unclean shutdown
//! cannot know whether the last fsync has failed. It must rewrite the affected data before any new
//! write depends on that data.
//!
//! Before each fsync of the database, the store therefore records the byte ranges that were written
//! since the previous one, like the write-intent bitmap of a RAID array. All other data is durable,
//! because the store stops at its first failure. The record itself need not be durable. It is valid
//! only for the database header with which it was written, and that header determines which pages
//! are in use. Without a valid record, the whole file is rewritten.

use std::io;
use std::ops::Range;

use smalti_base::id::Digest;
use smalti_base::wire;
use smalti_core::runtime::DiskFile;

use super::file::{DATABASE_AT, PAGE_LEN, UNSYNCED_AT, UNSYNCED_LEN};

/// The number of bytes at the start of the database that contain redb's header.
const DATABASE_HEADER_LEN: usize = 512;

/// The number of bytes that are rewritten at a time.
const REWRITE_LEN: u64 = 1 << 20;

/// Records that the next fsync covers the `written` byte ranges of the file.
pub(super) fn record(file: &dyn DiskFile, mut written: Vec<Range<u64>>) -> io::Result<()> {
    written.sort_unstable_by_key(|range| range.start);
    // Merge ranges across ever larger gaps until the record fits.
    let mut gap = 0;
    loop {
        written.dedup_by(|next, merged| {
            let is_close = next.start <= merged.end.saturating_add(gap);
            if is_close {
                merged.end = merged.end.max(next.end);
            }
            is_close
        });
        let record = (checksum(file, &written)?, &written);
        let record = wire::encode(&record).map_err(io::Error::other)?;
        if record.len() <= UNSYNCED_LEN {
            return file.write_at(UNSYNCED_AT, &record);
        }
        gap = gap.max(PAGE_LEN).saturating_mul(4);
    }
}

/// Makes all data durable that the store can currently read.
pub(super) fn rewrite(file: &dyn DiskFile) -> io::Result<()> {
    let len = file.len()?;
    let mut ranges = Vec::new();
    if let Some(written) = recorded(file)? {
        // The record omits the commit markers, the journal and the length of the file.
        ranges.extend([0..DATABASE_AT, len.saturating_sub(PAGE_LEN)..len]);
        ranges.extend(written);
    } else {
        ranges.push(0..len);
    }
    let mut bytes = Vec::new();
    for range in ranges {
        let end = range.end.min(len);
        for at in (range.start..end).step_by(REWRITE_LEN as usize) {
            bytes.resize(REWRITE_LEN.min(end - at) as usize, 0);
            file.read_at(at, &mut bytes)?;
            file.write_at(at, &bytes)?;
        }
    }
    file.sync()
}

/// Returns the recorded ranges, or `None` if the record is torn or belongs to another fsync.
fn recorded(file: &dyn DiskFile) -> io::Result<Option<Vec<Range<u64>>>> {
    let mut record = [0; UNSYNCED_LEN];
    file.read_at(UNSYNCED_AT, &mut record)?;
    match wire::take::<(Digest, Vec<Range<u64>>)>(&mut &record[..]) {
        Ok((sum, written)) if sum == checksum(file, &written)? => Ok(Some(written)),
        _ => Ok(None),
    }
}

fn checksum(file: &dyn DiskFile, written: &[Range<u64>]) -> io::Result<Digest> {
    let mut header = [0; DATABASE_HEADER_LEN];
    file.read_at(DATABASE_AT, &mut header)?;
    let written = wire::encode(&written).map_err(io::Error::other)?;
    Ok(Digest::of("smalti unsynced ranges", &[&header, &written]))
}

#[cfg(test)]
mod tests {
    use super::super::backend::tests::MemoryFile;
    use super::*;

    fn file() -> MemoryFile {
        let file = MemoryFile::default();
        file.set_len(DATABASE_AT + PAGE_LEN).unwrap();
        file
    }

    #[test]
    fn a_record_is_valid_only_for_its_database_header() {
        let file = file();
        assert_eq!(recorded(&file).unwrap(), None);
        record(&file, vec![30..40, 0..20, 5..10, 20..25]).unwrap();
        assert_eq!(recorded(&file).unwrap(), Some(vec![0..25, 30..40]));
        file.write_at(DATABASE_AT + 9, &[1]).unwrap();
        assert_eq!(recorded(&file).unwrap(), None);
    }

    #[test]
    fn a_record_covers_any_number_of_scattered_writes() {
        let file = file();
        let written: Vec<_> = (0..5_000).map(|n| n * n * 100..n * n * 100 + 10).collect();
        record(&file, written.clone()).unwrap();
        let merged = recorded(&file).unwrap().unwrap();
        for range in written {
            assert!(
                merged
                    .iter()
                    .any(|it| it.start <= range.start && range.end <= it.end)
            );
        }
    }
}
