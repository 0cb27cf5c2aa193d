//! The journal, a write-ahead log of the commits that are durable but not yet in the database.
//!
//! A database commit is expensive. It rewrites every page from the modified rows up to the root of
//! the database, which is about ten pages for one small entry. A commit therefore only appends its
//! row modifications, called *steps*, to the journal and syncs it, which takes one write. A
//! *checkpoint* later applies many commits to the database in one transaction (write-ahead logging
//! with checkpoints, after Mohan et al., ARIES, TODS 1992).
//!
//! The journal is a fixed-size region of the store file, and is overwritten from its start after
//! each checkpoint. A record contains the commit number, the steps and a checksum. The checksum
//! also covers the previous record's checksum, so a stale record from before a checkpoint cannot
//! follow a current one. Like the database header, the journal relies on sector writes being
//! atomic.

use std::io;
use std::sync::Arc;

use smalti_base::id::Digest;
use smalti_core::runtime::DiskFile;

use super::rows::{Step, TableId};

/// The size of the journal, in bytes. It holds more than a hundred small commits. A larger journal
/// would slow down loading a group, because each load replays all pending steps.
pub(super) const JOURNAL_LEN: u64 = 256 << 10;
/// The maximum size of a record. A larger commit is not worth writing twice, and goes directly to
/// the database.
const RECORD_LEN_MAX: usize = 64 << 10;

const CHECKSUM_LEN: usize = 8;
/// The size of a record header, which contains the length of the steps and the commit number.
const HEAD_LEN: usize = 4 + 8;

/// The steps of one commit.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) number: u64,
    pub(super) steps: Vec<Step>,
}

/// The journal region of the file, and the write position in it.
#[derive(Debug)]
pub(super) struct Journal {
    file: Arc<dyn DiskFile>,
    /// The file offset of the journal.
    at: u64,
    /// The number of bytes in use.
    used_len: u64,
    /// The checksum of the last record.
    last: [u8; CHECKSUM_LEN],
}

impl Journal {
    /// Creates a journal that writes from the start of its region.
    pub(super) const fn new(file: Arc<dyn DiskFile>, at: u64) -> Self {
        Self {
            file,
            at,
            used_len: 0,
            last: [0; CHECKSUM_LEN],
        }
    }

    /// Appends the steps of a commit, which become durable with the next sync. Returns `false` and
    /// writes nothing if they do not fit.
    pub(super) fn append(&mut self, number: u64, steps: &[Step]) -> io::Result<bool> {
        let steps_len: usize = steps.iter().map(encoded_len).sum();
        let len = HEAD_LEN + steps_len + CHECKSUM_LEN;
        if len > RECORD_LEN_MAX || self.used_len + len as u64 > JOURNAL_LEN {
            return Ok(false);
        }
        let mut record = Vec::with_capacity(len);
        record.extend_from_slice(&(steps_len as u32).to_le_bytes());
        record.extend_from_slice(&number.to_le_bytes());
        steps.iter().for_each(|step| encode(step, &mut record));
        let sum = checksum(self.last, &record);
        record.extend_from_slice(&sum);
        self.file.write_at(self.at + self.used_len, &record)?;
        self.used_len += len as u64;
        self.last = sum;
        Ok(true)
    }

    /// Resets the write position. The database must already contain every record of the journal.
    pub(super) const fn reset(&mut self) {
        self.used_len = 0;
        self.last = [0; CHECKSUM_LEN];
    }

    /// Returns the records from the start of the journal up to the first invalid one.
    pub(super) fn read(&self) -> io::Result<Vec<Record>> {
        let mut bytes = vec![0; JOURNAL_LEN as usize];
        self.file.read_at(self.at, &mut bytes)?;
        let (mut rest, mut last) = (&bytes[..], [0; CHECKSUM_LEN]);
        let mut records = Vec::new();
        while let Some(record) = decode(&mut rest, &mut last) {
            records.push(record);
        }
        Ok(records)
    }
}

/// Removes and returns the next record of `bytes`, if it is intact and follows the record whose
/// checksum is `last`.
fn decode(bytes: &mut &[u8], last: &mut [u8; CHECKSUM_LEN]) -> Option<Record> {
    let (head, rest) = bytes.split_first_chunk::<HEAD_LEN>()?;
    let (steps_len, number) = head.split_first_chunk()?;
    let number = u64::from_le_bytes(number.try_into().ok()?);
    let steps_len = u32::from_le_bytes(*steps_len) as usize;
    let (mut encoded, rest) = rest.split_at_checked(steps_len)?;
    let (sum, rest) = rest.split_first_chunk()?;
    if *sum != checksum(*last, &bytes[..HEAD_LEN + steps_len]) {
        return None;
    }
    let mut steps = Vec::new();
    while !encoded.is_empty() {
        steps.push(decode_step(&mut encoded)?);
    }
    (*bytes, *last) = (rest, *sum);
    Some(Record { number, steps })
}

const PUT: u8 = 0;
const REMOVE: u8 = 1;

/// Returns the opcode, the table and the two operands of a step.
const fn parts(step: &Step) -> (u8, TableId, [&[u8]; 2]) {
    match step {
        Step::Put { rows, key, value } => (PUT, *rows, [key.as_slice(), value.as_slice()]),
        Step::Remove { rows, first, last } => (REMOVE, *rows, [first.as_slice(), last.as_slice()]),
    }
}

fn encoded_len(step: &Step) -> usize {
    let (_, _, [first, second]) = parts(step);
    2 + 4 + first.len() + 4 + second.len()
}

fn encode(step: &Step, into: &mut Vec<u8>) {
    let (opcode, rows, strings) = parts(step);
    into.extend_from_slice(&[opcode, rows as u8]);
    for string in strings {
        into.extend_from_slice(&(string.len() as u32).to_le_bytes());
        into.extend_from_slice(string);
    }
}

fn decode_step(bytes: &mut &[u8]) -> Option<Step> {
    let (&[opcode, rows], mut rest) = bytes.split_first_chunk()?;
    let rows = *TableId::ALL.get(usize::from(rows))?;
    let mut string = || {
        let (len, after) = rest.split_first_chunk()?;
        let (string, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        rest = after;
        Some(string.to_vec())
    };
    let (first, second) = (string()?, string()?);
    *bytes = rest;
    match opcode {
        PUT => Some(Step::Put {
            rows,
            key: first,
            value: second,
        }),
        REMOVE => Some(Step::Remove {
            rows,
            first,
            last: second,
        }),
        _ => None,
    }
}

fn checksum(last: [u8; CHECKSUM_LEN], record: &[u8]) -> [u8; CHECKSUM_LEN] {
    let digest = Digest::of("smalti store journal", &[&last, record]);
    let mut sum = [0; CHECKSUM_LEN];
    sum.copy_from_slice(&digest.as_bytes()[..CHECKSUM_LEN]);
    sum
}

#[cfg(test)]
mod tests {
    use super::super::backend::tests::MemoryFile;
    use super::super::guard::lock;
    use super::*;

    const AT: u64 = 100;

    fn journal() -> (Arc<MemoryFile>, Journal) {
        let file = Arc::new(MemoryFile::default());
        file.set_len(AT + JOURNAL_LEN).unwrap();
        (file.clone(), Journal::new(file, AT))
    }

    fn put(len: usize) -> Step {
        Step::Put {
            rows: TableId::Log,
            key: vec![1; 40],
            value: vec![2; len],
        }
    }

    fn numbers(journal: &Journal) -> Vec<u64> {
        let records = journal.read().unwrap();
        records.iter().map(|record| record.number).collect()
    }

    #[test]
    fn appended_records_are_read_back() {
        let (_, mut journal) = journal();
        let remove = Step::Remove {
            rows: TableId::Manifests,
            first: vec![3; 37],
            last: Vec::new(),
        };
        let steps = [put(0), remove, put(7)];
        assert!(numbers(&journal).is_empty());
        assert!(journal.append(5, &steps).unwrap());
        assert!(journal.append(6, &[]).unwrap());
        assert!(journal.append(7, &steps[1..]).unwrap());
        let found = journal.read().unwrap();
        let found: Vec<_> = found.iter().map(|it| (it.number, &it.steps[..])).collect();
        let written = [(5, &steps[..]), (6, &[][..]), (7, &steps[1..])];
        assert_eq!(format!("{found:?}"), format!("{written:?}"));
    }

    #[test]
    fn record_that_does_not_fit_is_not_written() {
        let (file, mut journal) = journal();
        assert!(!journal.append(1, &[put(RECORD_LEN_MAX)]).unwrap());
        let mut number = 0;
        while journal.append(number + 1, &[put(5_000)]).unwrap() {
            number += 1;
        }
        assert!(number > 50, "{number}");
        assert!(journal.append(number + 1, &[put(100)]).unwrap());
        assert_eq!(numbers(&journal).len() as u64, number + 1);
        assert_eq!(lock(&file.0).len() as u64, AT + JOURNAL_LEN);
    }

    #[test]
    fn corrupt_record_ends_the_journal() {
        let (file, mut journal) = journal();
        for number in 1..=3 {
            journal.append(number, &[put(10)]).unwrap();
        }
        let intact = lock(&file.0).clone();
        let len = journal.used_len as usize / 3;
        for at in 0..3 * len {
            lock(&file.0).clone_from(&intact);
            lock(&file.0)[AT as usize + at] ^= 0x10;
            assert_eq!(numbers(&journal).len(), at / len, "{at}");
        }
    }

    #[test]
    fn stale_records_do_not_follow_records_written_after_a_reset() {
        let (_, mut journal) = journal();
        for number in 1..=3 {
            journal.append(number, &[put(10)]).unwrap();
        }
        journal.reset();
        assert_eq!(numbers(&journal), [1, 2, 3]);
        // This record has the same length and number as the one that it overwrites.
        let other = Step::Put {
            rows: TableId::Log,
            key: vec![1; 40],
            value: vec![3; 10],
        };
        journal.append(1, &[other]).unwrap();
        assert_eq!(numbers(&journal), [1]);
    }
}
