//! The format of the binary files in a data directory. All calls block.
//!
//! A file consists of a header and a sequence of records.
//!
//! | Bytes | Field of the header |
//! | --- | --- |
//! | 8 | Magic number |
//! | 2 | [Format version](FORMAT_VERSION) |
//! | 2 | [Kind of the file](FileKind) |
//! | 8 | Number of the file |
//!
//! | Bytes | Field of a record |
//! | --- | --- |
//! | 8 | Checksum of the record's position in the file and of its length |
//! | 4 | Length of the remaining fields |
//! | 8 | Checksum of the payload |
//! | | Payload |
//!
//! The first checksum lets a reader find the next record after a corrupt length. It covers the
//! record's position, so that a copy of a record inside a payload is not mistaken for a record.
//! Both checksums are keyed with the header, so a record is valid only in its own file. A reader
//! derives that key from the file's name, and therefore tolerates a damaged header.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::files::read_salvaging;
use crate::runtime::DiskFile;

/// The version of the files in a data directory, and of backups.
pub const FORMAT_VERSION: u16 = 17;

/// The length of a file's header in bytes.
pub(crate) const HEADER_LEN: u64 = 20;

const MAGIC: &[u8; 8] = b"\x89smalti\n";

const CHECKSUM_LEN: usize = 8;

/// The length of the fields that determine the length of a record.
pub(crate) const PREFIX_LEN: usize = CHECKSUM_LEN + 4;

/// The bounds on the number of bytes that one read fetches. A reader starts with short reads, so
/// that a lookup of one record is cheap.
const READ_LEN_MIN: usize = 32 << 10;
const READ_LEN_MAX: usize = 1 << 20;

/// The contents of a file. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A copy of the node's identity.
    Identity = 1,
    /// A segment of the write-ahead log.
    Wal = 2,
    /// The chunks of a snapshot.
    Snapshot = 3,
    /// Batches of events.
    Events = 4,
    /// The group registrations of a bootstrap peer.
    Registrations = 5,
    /// A backup of a group.
    Backup = 6,
}

/// Identifies a file, and encodes and verifies its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The contents of the file.
    pub kind: FileKind,
    /// Distinguishes the file from the others of its kind.
    pub number: u64,
}

/// The location of a record in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Extent {
    /// The position of the record's first byte.
    pub position: u64,
    /// The length in bytes, including the checksums.
    pub len: u32,
}

impl Extent {
    pub(crate) fn end(self) -> u64 {
        self.position + u64::from(self.len)
    }

    pub(crate) fn payload_len(self) -> u64 {
        u64::from(self.len).saturating_sub((PREFIX_LEN + CHECKSUM_LEN) as u64)
    }
}

impl FileId {
    /// Returns a buffer that holds the header of the file.
    #[must_use]
    pub fn header(self) -> BytesMut {
        BytesMut::from(&self.key()[..HEADER_LEN as usize])
    }

    /// Appends a record to `out`, which will be written at byte `start` of the file. `write`
    /// appends the payload.
    pub fn encode_record(
        self,
        start: u64,
        out: &mut BytesMut,
        write: impl FnOnce(&mut BytesMut),
    ) -> Extent {
        let at = out.len();
        out.put_bytes(0, PREFIX_LEN + CHECKSUM_LEN);
        write(out);
        let (mut prefix, payload) = out[at..].split_at_mut(PREFIX_LEN + CHECKSUM_LEN);
        let position = start + at as u64;
        let len = (CHECKSUM_LEN + payload.len()) as u32;
        prefix.put_slice(&self.prefix_checksum(position, len));
        prefix.put_u32_le(len);
        prefix.put_slice(&self.checksum(payload));
        Extent {
            position,
            len: len + PREFIX_LEN as u32,
        }
    }

    /// Returns the payload of the record at the start of `bytes`, which were read at `position`.
    /// Returns `None` if the record is damaged.
    pub(crate) fn decode_record(self, position: u64, bytes: &Bytes) -> Option<Bytes> {
        let record = bytes.get(..self.decode_len(position, bytes)?)?;
        self.intact_payload(&bytes.slice_ref(record))
    }

    /// Reads the payload of the record at `extent`. Returns `None` if the record is damaged.
    pub(crate) fn read_record(
        self,
        file: &dyn DiskFile,
        extent: Extent,
    ) -> io::Result<Option<Bytes>> {
        let mut bytes = vec![0; extent.len as usize];
        match read_salvaging(file, extent.position, &mut bytes) {
            Ok(()) => Ok(self.decode_record(extent.position, &bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the contents of a file that has only one record.
    pub(crate) fn encode_file(self, payload: &[u8]) -> BytesMut {
        let mut contents = self.header();
        self.encode_record(0, &mut contents, |out| out.put_slice(payload));
        contents
    }

    /// Returns the payload of the first record in the `contents` of a file, unless it is damaged.
    pub(crate) fn decode_file(self, contents: &Bytes) -> Option<Bytes> {
        let records = contents.get(HEADER_LEN as usize..)?;
        self.decode_record(HEADER_LEN, &contents.slice_ref(records))
    }

    /// Returns the total length of the record that starts with `prefix` at byte `position`, or
    /// `None` if the prefix is not intact.
    pub(crate) fn decode_len(self, position: u64, prefix: &[u8]) -> Option<usize> {
        let len = prefix.get(CHECKSUM_LEN..PREFIX_LEN)?.get_u32_le();
        // The first test avoids a checksum for each byte of a zeroed range.
        let is_intact = len as usize >= CHECKSUM_LEN
            && self.prefix_checksum(position, len) == prefix[..CHECKSUM_LEN];
        is_intact.then(|| PREFIX_LEN.saturating_add(len as usize))
    }

    /// Returns the payload of a whole record whose prefix is intact, or `None` if it is corrupt.
    fn intact_payload(self, record: &Bytes) -> Option<Bytes> {
        let (expected, payload) = record.get(PREFIX_LEN..)?.split_at_checked(CHECKSUM_LEN)?;
        (self.checksum(payload) == expected).then(|| record.slice_ref(payload))
    }

    fn key(self) -> [u8; 32] {
        let mut key = [0; 32];
        let mut header = &mut key[..];
        header.put_slice(MAGIC);
        header.put_u16_le(FORMAT_VERSION);
        header.put_u16_le(self.kind as u16);
        header.put_u64_le(self.number);
        key
    }

    fn checksum(self, bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
        let hash = blake3::keyed_hash(&self.key(), bytes);
        std::array::from_fn(|index| hash.as_bytes()[index])
    }

    fn prefix_checksum(self, position: u64, len: u32) -> [u8; CHECKSUM_LEN] {
        self.checksum(&(u128::from(len) << 64 | u128::from(position)).to_le_bytes())
    }
}

/// Returns the format version in the header of a file, or `None` if the file has no header.
pub(crate) fn format_version(contents: &[u8]) -> Option<u16> {
    let version = contents.strip_prefix(MAGIC)?.first_chunk()?;
    Some(u16::from_le_bytes(*version))
}

/// Returns the file that has this `header`, unless the header has another kind or format.
pub(crate) fn file_of(header: &[u8; HEADER_LEN as usize], kind: FileKind) -> Option<FileId> {
    let number = u64::from_le_bytes(*header.last_chunk()?);
    Some(FileId { kind, number }).filter(|file| file.header() == header[..])
}

/// Reads the intact records of a file in order.
#[derive(Debug)]
pub struct RecordReader {
    file: Arc<dyn DiskFile>,
    id: FileId,
    /// The position at which the search for the next record starts.
    position: u64,
    /// The bytes that were read from `position` on.
    buffer: Bytes,
    read_len: usize,
}

impl RecordReader {
    /// Creates a reader at byte `position` of `file`.
    #[must_use]
    pub fn new(file: Arc<dyn DiskFile>, id: FileId, position: u64) -> Self {
        Self {
            file,
            id,
            position,
            buffer: Bytes::new(),
            read_len: READ_LEN_MIN,
        }
    }

    /// Returns the location and the payload of the next intact record in the first `file_len` bytes
    /// of the file, or `None` if there is none. A later call may pass a greater length.
    ///
    /// Damaged bytes are skipped, and one damaged byte costs one record. The caller detects the
    /// loss as a gap between the locations or between the contents of two records.
    ///
    /// # Errors
    /// Returns the disk's error. The call can be retried.
    pub fn next_record(&mut self, file_len: u64) -> io::Result<Option<(Extent, Bytes)>> {
        while self.fill(PREFIX_LEN, file_len)? {
            let Some(len) = self.id.decode_len(self.position, &self.buffer) else {
                // The length is corrupt, so the next record may start at any byte.
                self.buffer.advance(1);
                self.position += 1;
                continue;
            };
            if !self.fill(len, file_len)? {
                break;
            }
            let extent = Extent {
                position: self.position,
                len: len as u32,
            };
            self.position += len as u64;
            if let Some(payload) = self.id.intact_payload(&self.buffer.split_to(len)) {
                return Ok(Some((extent, payload)));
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
        let buffered = self.buffer.len();
        if buffered < wanted {
            let mut bytes =
                vec![0; left.min((buffered + self.read_len).max(wanted) as u64) as usize];
            let (known, unknown) = bytes.split_at_mut(buffered);
            known.copy_from_slice(&self.buffer);
            read_salvaging(&*self.file, self.position + buffered as u64, unknown)?;
            self.buffer = bytes.into();
            self.read_len = READ_LEN_MAX.min(2 * self.read_len);
        }
        Ok(true)
    }
}

/// The size in bytes up to which a writer reuses its buffer after a sync. A new buffer would be
/// copied each time it grows, and would cause a page fault for each page.
const RETAINED_BUFFER_LEN_MAX: usize = 10 << 20;

/// Appends records to a file. Every call can be repeated after an error.
///
/// After a failed sync, the operating system may treat the affected pages as written, so another
/// sync would succeed without making them durable (Rebello et al., *Can Applications Recover from
/// fsync Failures?*, ATC 2020). The writer therefore retains the bytes until they are durable, and
/// writes them again after a failure. It never writes different bytes to the same position, so a
/// crash cannot leave a mixture of two attempts.
#[derive(Debug)]
pub(crate) struct RecordWriter {
    id: FileId,
    /// The length of the durable part of the file.
    synced_len: u64,
    /// The bytes after the durable part.
    unsynced: BytesMut,
    /// The number of those bytes that have been written.
    written: usize,
}

impl RecordWriter {
    /// Creates the writer of an empty file.
    pub(crate) fn new(id: FileId) -> Self {
        Self {
            unsynced: id.header(),
            ..Self::at(id, 0)
        }
    }

    /// Creates a writer that continues a file after its first `len` bytes.
    pub(crate) fn at(id: FileId, len: u64) -> Self {
        Self {
            id,
            synced_len: len,
            unsynced: BytesMut::new(),
            written: 0,
        }
    }

    /// Returns the length of the file once all records are written.
    pub(crate) fn len(&self) -> u64 {
        self.synced_len + self.unsynced_len()
    }

    pub(crate) fn unsynced_len(&self) -> u64 {
        self.unsynced.len() as u64
    }

    /// Adds a record in memory. `write` appends the payload.
    pub(crate) fn append(&mut self, write: impl FnOnce(&mut BytesMut)) -> Extent {
        self.id
            .encode_record(self.synced_len, &mut self.unsynced, write)
    }

    /// Writes the added records to `file`, without making them durable.
    pub(crate) fn flush(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        if self.written < self.unsynced.len() {
            let position = self.synced_len + self.written as u64;
            file.write_at(position, &self.unsynced[self.written..])?;
            self.written = self.unsynced.len();
        }
        Ok(())
    }

    /// Writes the added records to `file`, and makes them durable.
    pub(crate) fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        if self.unsynced.is_empty() {
            return Ok(());
        }
        self.flush(file)?;
        self.written = 0;
        file.sync()?;
        self.synced_len = self.len();
        self.unsynced.clear();
        if self.unsynced.capacity() > RETAINED_BUFFER_LEN_MAX {
            self.release_buffer();
        }
        Ok(())
    }

    /// Frees the buffer if all records are durable.
    pub(crate) fn release_buffer(&mut self) {
        if self.unsynced.is_empty() {
            self.unsynced = BytesMut::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A read-only file whose next read can fail.
    #[derive(Debug)]
    struct FixedFile {
        bytes: Vec<u8>,
        /// The number of further reads that fail.
        failures: AtomicU32,
    }

    impl DiskFile for FixedFile {
        fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
            if self.failures.load(Ordering::Relaxed) > 0 {
                self.failures.fetch_sub(1, Ordering::Relaxed);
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

    const ID: FileId = FileId {
        kind: FileKind::Events,
        number: 7,
    };

    fn file_of(payloads: &[&[u8]]) -> Vec<u8> {
        let mut out = BytesMut::new();
        for payload in payloads {
            ID.encode_record(0, &mut out, |out| out.put_slice(payload));
        }
        out.into()
    }

    fn open(bytes: &[u8], fails: bool) -> RecordReader {
        let file = FixedFile {
            bytes: bytes.to_vec(),
            // A read is repeated once before it fails.
            failures: (2 * u32::from(fails)).into(),
        };
        RecordReader::new(Arc::new(file), ID, 0)
    }

    fn read_up_to(reader: &mut RecordReader, len: usize) -> Vec<Bytes> {
        let records = std::iter::from_fn(|| reader.next_record(len as u64).expect("reads succeed"));
        records.map(|(_, payload)| payload).collect()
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
        let payloads: [&[u8]; 3] = [b"first", &vec![7; READ_LEN_MAX + 1], b"final"];
        assert_eq!(read(&file_of(&payloads)), payloads);
    }

    #[test]
    fn a_record_is_valid_only_in_its_own_file() {
        let contents = ID.encode_file(b"payload").freeze();
        assert_eq!(format_version(&contents), Some(FORMAT_VERSION));
        assert_eq!(ID.decode_file(&contents), Some("payload".into()));
        let kind = FileKind::Wal;
        for other in [FileId { number: 8, ..ID }, FileId { kind, ..ID }] {
            assert_eq!(other.decode_file(&contents), None);
        }
    }

    #[test]
    fn a_failed_read_skips_no_record() {
        let bytes = file_of(&PAYLOADS);
        let mut reader = open(&bytes, true);
        assert!(reader.next_record(bytes.len() as u64).is_err());
        assert_eq!(read_up_to(&mut reader, bytes.len()), PAYLOADS);
    }
}
