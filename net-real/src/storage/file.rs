//! The layout of the store file, and its header and commit markers.

use std::io;
use std::sync::Arc;

use smalti_base::id::Digest;
use smalti_consensus::StorageError;
use smalti_core::runtime::{Disk, DiskFile};

use super::guard::disk_error;
use super::journal::JOURNAL_LEN;

/// The name of the store file.
pub(super) const NAME: &str = "node.store";
/// The temporary name of the store file while it is being created.
pub(super) const TEMPORARY_NAME: &str = "node.store.new";

/// The offset of the journal. The first page holds the header, and the next two hold the commit
/// markers.
pub(super) const JOURNAL_AT: u64 = 3 * PAGE_LEN;
/// The offset of the database.
pub(super) const DATABASE_AT: u64 = JOURNAL_AT + JOURNAL_LEN;
/// The offset and the maximum size of the [record of unsynced ranges](super::unsynced), which
/// shares a page with the first commit marker. Like the journal, this relies on atomic sector
/// writes.
pub(super) const UNSYNCED_AT: u64 = PAGE_LEN + 512;
pub(super) const UNSYNCED_LEN: usize = (2 * PAGE_LEN - UNSYNCED_AT) as usize;
pub(super) const PAGE_LEN: u64 = 4_096;

/// The file signature. It contains non-text bytes and both kinds of line ending, so neither a text
/// file nor a store that went through a text conversion matches it.
const MAGIC: &[u8; 16] = b"\x89smalti store\r\n\x1a";
/// The format version. Increment it for any change that breaks compatibility, either of new code
/// with old files or of old code with new files.
const FORMAT: u32 = 11;

const CHECKSUM_LEN: usize = 8;
const HEADER_LEN: usize = MAGIC.len() + 4 + CHECKSUM_LEN;
const MARKER_LEN: usize = 8 + 1 + CHECKSUM_LEN;

/// A commit marker, which records the state of the store at its last write. Later markers compare
/// greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommitMarker {
    /// The number of commits that were durable.
    pub(super) commits: u64,
    /// Whether the store was closed cleanly and has not been opened since.
    pub(super) is_closed: bool,
}

impl CommitMarker {
    fn encode(self) -> Vec<u8> {
        let mut bytes = self.commits.to_le_bytes().to_vec();
        bytes.push(u8::from(self.is_closed));
        bytes.extend_from_slice(&checksum(&bytes));
        bytes
    }

    fn decode(bytes: &[u8; MARKER_LEN]) -> Option<Self> {
        let (payload, sum) = bytes.split_at(MARKER_LEN - CHECKSUM_LEN);
        let (commits, is_closed) = payload.split_first_chunk()?;
        (sum == checksum(payload)).then_some(Self {
            commits: u64::from_le_bytes(*commits),
            is_closed: is_closed == [1],
        })
    }
}

/// The store file, with access to its header and commit markers.
#[derive(Clone, Debug)]
pub(super) struct StoreFile {
    pub(super) file: Arc<dyn DiskFile>,
    /// A description of the file for error messages.
    pub(super) description: String,
}

impl StoreFile {
    /// Opens the file, or returns `None` if it does not exist.
    pub(super) fn open(disk: &dyn Disk) -> Result<Option<Self>, StorageError> {
        let file = match disk.open(NAME) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(disk_error(&error, OPENING)),
        };
        let description = format!("{NAME} in {}", disk.describe());
        Ok(Some(Self { file, description }))
    }

    /// Creates the file under its temporary name, removing any leftover from an earlier attempt.
    pub(super) fn begin(disk: &dyn Disk) -> Result<Self, StorageError> {
        match disk.remove(TEMPORARY_NAME) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(disk_error(&error, CREATING));
            }
            _ => {}
        }
        let failed = |error: io::Error| disk_error(&error, CREATING);
        let file = disk.create(TEMPORARY_NAME).map_err(failed)?;
        let mut header = Vec::with_capacity(HEADER_LEN);
        header.extend_from_slice(MAGIC);
        header.extend_from_slice(&FORMAT.to_le_bytes());
        header.extend_from_slice(&checksum(&header));
        header.resize(DATABASE_AT as usize, 0);
        // Write the whole region instead of only setting the length, so that later syncs of
        // overwrites need not allocate blocks.
        file.write_at(0, &header).map_err(failed)?;
        let description = format!("{TEMPORARY_NAME} in {}", disk.describe());
        Ok(Self { file, description })
    }

    /// Syncs the completed file and renames it to its final name.
    pub(super) fn finish(self, disk: &dyn Disk) -> Result<(), StorageError> {
        let failed = |error: io::Error| disk_error(&error, CREATING);
        self.file.sync().map_err(failed)?;
        disk.rename(TEMPORARY_NAME, NAME).map_err(failed)
    }

    /// Checks that the file is a store in the current format.
    pub(super) fn check_header(&self) -> Result<(), StorageError> {
        let len = self.len()?;
        let mut header = vec![0; HEADER_LEN.min(len as usize)];
        self.read(0, &mut header)?;
        let begins = header.iter().zip(MAGIC).all(|(found, ours)| found == ours);
        if !begins {
            return Err(self.foreign("it is not a Smalti store file"));
        }
        let Some((payload, sum)) = header.split_at_checked(HEADER_LEN - CHECKSUM_LEN) else {
            return Err(self.damaged("its header is truncated"));
        };
        if len <= DATABASE_AT {
            return Err(self.damaged("it is truncated before its database"));
        }
        if sum != checksum(payload) {
            return Err(self.damaged("its header has an invalid checksum"));
        }
        match payload.last_chunk().copied().map(u32::from_le_bytes) {
            Some(FORMAT) => Ok(()),
            format => {
                let format = format.unwrap_or_default();
                let which = if format < FORMAT {
                    "an earlier"
                } else {
                    "a later"
                };
                Err(self.foreign(format!(
                    "{which} version of Smalti wrote it in format {format}, but this version \
                     reads format {FORMAT}; open it with that version"
                )))
            }
        }
    }

    /// Returns the later of the valid commit markers.
    pub(super) fn latest_marker(&self) -> Result<CommitMarker, StorageError> {
        let mut latest = None;
        for slot in 0..2 {
            let mut bytes = [0; MARKER_LEN];
            self.read(marker_offset(slot), &mut bytes)?;
            latest = latest.max(CommitMarker::decode(&bytes));
        }
        latest.ok_or_else(|| self.damaged("both of its commit markers are corrupt"))
    }

    /// Writes a commit marker, which becomes durable with the next sync. Commits alternate between
    /// two slots, so one marker is intact if a write is torn.
    pub(super) fn write_marker(&self, marker: CommitMarker) -> io::Result<()> {
        self.file
            .write_at(marker_offset(marker.commits), &marker.encode())
    }

    pub(super) fn damaged(&self, how: impl Into<String>) -> StorageError {
        StorageError::Corrupt {
            subject: self.description.clone(),
            detail: how.into(),
        }
    }

    pub(super) fn foreign(&self, how: impl Into<String>) -> StorageError {
        StorageError::Foreign {
            subject: self.description.clone(),
            detail: how.into(),
        }
    }

    fn len(&self) -> Result<u64, StorageError> {
        let len = self.file.len();
        len.map_err(|error| disk_error(&error, OPENING))
    }

    fn read(&self, at: u64, into: &mut [u8]) -> Result<(), StorageError> {
        let read = self.file.read_at(at, into);
        read.map_err(|error| disk_error(&error, OPENING))
    }
}

const OPENING: &str = "opening the store";
const CREATING: &str = "creating the store";

const fn marker_offset(commits: u64) -> u64 {
    PAGE_LEN * (1 + commits % 2)
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let digest = Digest::of("smalti store header", &[bytes]);
    let mut sum = [0; CHECKSUM_LEN];
    sum.copy_from_slice(&digest.as_bytes()[..CHECKSUM_LEN]);
    sum
}
