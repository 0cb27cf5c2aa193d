//! Checksummed records in a file, and a reader that continues after damage. All calls block.
//!
//! | Bytes | Field |
//! | --- | --- |
//! | 8 | Checksum of the record's position in the file and of its length |
//! | 4 | Length of the remaining fields |
//! | 8 | Checksum of the payload |
//! | | Payload |
//!
//! The first checksum lets a reader find the next record after a corrupt length. The checksum also
//! covers the record's position in the file, so that a copy of a record inside a payload is not
//! mistaken for a record.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::runtime::DiskFile;

const CHECKSUM_LEN: usize = 8;

/// The length of the fields that determine the length of a record.
const PREFIX_LEN: usize = CHECKSUM_LEN + 4;

/// The minimum number of bytes that one read fetches.
const READ_LEN: usize = 1 << 20;

/// Appends a record to `out`, which will be written at byte `start` of a file. `write` appends the
/// payload.
pub fn encode_record(start: u64, out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let at = out.len();
    out.put_bytes(0, PREFIX_LEN + CHECKSUM_LEN);
    write(out);
    let (mut header, payload) = out[at..].split_at_mut(PREFIX_LEN + CHECKSUM_LEN);
    let len = (CHECKSUM_LEN + payload.len()) as u32;
    header.put_slice(&prefix_checksum(start + at as u64, len));
    header.put_u32_le(len);
    header.put_slice(&checksum(payload));
}

/// Reads the intact records of a file in order.
#[derive(Debug)]
pub struct RecordReader {
    file: Arc<dyn DiskFile>,
    /// The position at which the search for the next record starts.
    position: u64,
    /// The bytes that were read from `position` on.
    buffer: Bytes,
}

impl RecordReader {
    /// Creates a reader at the start of `file`.
    #[must_use]
    pub fn new(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file,
            position: 0,
            buffer: Bytes::new(),
        }
    }

    /// Returns the payload of the next intact record in the first `file_len` bytes of the file, or
    /// `None` if there is none. A later call may pass a greater length.
    ///
    /// Damaged bytes are skipped, and one damaged byte costs one record. The caller detects the
    /// loss from the payloads, for example as a gap between their offsets.
    ///
    /// # Errors
    /// Returns the disk's error. The call can be retried.
    pub fn next_record(&mut self, file_len: u64) -> io::Result<Option<Bytes>> {
        while self.fill(PREFIX_LEN, file_len)? {
            let Some(len) = decode_len(self.position, &self.buffer) else {
                // The length is corrupt, so the next record may start at any byte.
                self.buffer.advance(1);
                self.position += 1;
                continue;
            };
            if !self.fill(len, file_len)? {
                break;
            }
            self.position += len as u64;
            if let Some(payload) = intact_payload(&self.buffer.split_to(len)) {
                return Ok(Some(payload));
            }
        }
        Ok(None)
    }

    /// Ensures that the buffer has `wanted` bytes. Returns `false` if the file has fewer left.
    fn fill(&mut self, wanted: usize, file_len: u64) -> io::Result<bool> {
        let left = file_len.saturating_sub(self.position);
        if left < wanted as u64 {
            return Ok(false);
        }
        if self.buffer.len() < wanted {
            let mut bytes = vec![0; left.min(READ_LEN.max(wanted) as u64) as usize];
            self.file.read_at(self.position, &mut bytes)?;
            self.buffer = bytes.into();
        }
        Ok(true)
    }
}

/// Returns the total length of the record that starts with `prefix` at byte `position` of a file,
/// or `None` if the prefix is not intact.
fn decode_len(position: u64, prefix: &[u8]) -> Option<usize> {
    let len = prefix.get(CHECKSUM_LEN..PREFIX_LEN)?.get_u32_le();
    // The first test avoids a checksum for each byte of a zeroed range.
    let is_intact =
        len as usize >= CHECKSUM_LEN && prefix_checksum(position, len) == prefix[..CHECKSUM_LEN];
    is_intact.then(|| PREFIX_LEN.saturating_add(len as usize))
}

/// Returns the payload of a whole record whose prefix is intact, or `None` if it is corrupt.
fn intact_payload(record: &Bytes) -> Option<Bytes> {
    let (expected, payload) = record.get(PREFIX_LEN..)?.split_at_checked(CHECKSUM_LEN)?;
    (checksum(payload) == expected).then(|| record.slice_ref(payload))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|index| hash.as_bytes()[index])
}

fn prefix_checksum(position: u64, len: u32) -> [u8; CHECKSUM_LEN] {
    checksum(&(u128::from(len) << 64 | u128::from(position)).to_le_bytes())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A read-only file whose next read can fail.
    #[derive(Debug)]
    struct FixedFile {
        bytes: Vec<u8>,
        fails: AtomicBool,
    }

    impl DiskFile for FixedFile {
        fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
            if self.fails.swap(false, Ordering::Relaxed) {
                return Err(io::ErrorKind::Other.into());
            }
            into.copy_from_slice(&self.bytes[offset as usize..][..into.len()]);
            Ok(())
        }

        fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(self.bytes.len() as u64)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }
    }

    const PAYLOADS: [&[u8]; 4] = [b"first", b"other", b"third", b"final"];
    const RECORD_LEN: usize = PREFIX_LEN + CHECKSUM_LEN + 5;

    fn file_of(payloads: &[&[u8]]) -> Vec<u8> {
        let mut out = BytesMut::new();
        for payload in payloads {
            encode_record(0, &mut out, |out| out.put_slice(payload));
        }
        out.into()
    }

    fn open(bytes: &[u8], fails: bool) -> RecordReader {
        RecordReader::new(Arc::new(FixedFile {
            bytes: bytes.to_vec(),
            fails: fails.into(),
        }))
    }

    fn read_up_to(reader: &mut RecordReader, len: usize) -> Vec<Bytes> {
        std::iter::from_fn(|| reader.next_record(len as u64).expect("reads succeed")).collect()
    }

    fn read(bytes: &[u8]) -> Vec<Bytes> {
        read_up_to(&mut open(bytes, false), bytes.len())
    }

    #[test]
    fn a_flipped_bit_at_any_byte_loses_exactly_one_record() {
        let intact = file_of(&PAYLOADS);
        assert_eq!(read(&intact), PAYLOADS);
        for bit in 0..intact.len() * 8 {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let mut expected = PAYLOADS.to_vec();
            expected.remove(bit / 8 / RECORD_LEN);
            assert_eq!(read(&damaged), expected, "bit {bit}");
        }
    }

    #[test]
    fn a_hole_loses_only_the_records_that_it_overlaps() {
        let mut bytes = file_of(&PAYLOADS);
        bytes[RECORD_LEN + 3..2 * RECORD_LEN + 3].fill(0);
        assert_eq!(read(&bytes), [PAYLOADS[0], PAYLOADS[3]]);
    }

    #[test]
    fn a_record_is_returned_once_the_file_contains_all_of_it() {
        let bytes = file_of(&PAYLOADS);
        for len in 0..bytes.len() {
            let (complete, rest) = PAYLOADS.split_at(len / RECORD_LEN);
            let mut reader = open(&bytes, false);
            assert_eq!(read_up_to(&mut reader, len), complete);
            assert_eq!(read_up_to(&mut reader, bytes.len()), rest);
        }
    }

    #[test]
    fn a_record_inside_a_damaged_record_is_not_returned() {
        let mut bytes = file_of(&[&file_of(&PAYLOADS), b"outer"]);
        bytes[CHECKSUM_LEN] ^= 1;
        assert_eq!(read(&bytes), [&b"outer"[..]]);
    }

    #[test]
    fn a_record_can_be_longer_than_one_read() {
        let payloads: [&[u8]; 3] = [b"first", &vec![7; READ_LEN + 1], b"final"];
        assert_eq!(read(&file_of(&payloads)), payloads);
    }

    #[test]
    fn a_failed_read_skips_no_record() {
        let bytes = file_of(&PAYLOADS);
        let mut reader = open(&bytes, true);
        assert!(reader.next_record(bytes.len() as u64).is_err());
        assert_eq!(read_up_to(&mut reader, bytes.len()), PAYLOADS);
    }
}
