//! The two files that identify a node and list the data that it must have.
//!
//! The files are overwritten in place and sequentially, so a crash or a damaged block leaves one of
//! them intact.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, NetworkId, SecretKey};
use smalti_base::wire;
use smalti_consensus::storage::StorageError;

use super::{OPENING, log_repaired};
use crate::runtime::Disk;
use crate::store::files::{
    DATA_PREFIXES, IDENTITY_NAMES, disk_error, is_denied, read_bytes, warn_damaged,
};
use crate::store::records::{FORMAT_VERSION, FileId, FileKind, format_version};

/// The main file of the formats that had no identity files.
const EARLIER_STORE: &str = "node.store";

const LEN_MAX: u64 = 64 << 20;

const FILE_ID: FileId = FileId {
    kind: FileKind::Identity,
    number: 0,
};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct IdentityRecord {
    /// The number of earlier changes, which identifies the newer of two copies.
    revision: u64,
    network: NetworkId,
    secret_key: [u8; 32],
    newest_segment: u64,
    /// The groups that have data in the log, each with its descriptor, which may be empty.
    groups: BTreeMap<GroupId, Bytes>,
}

/// The identity of a data directory.
pub(super) struct StoredIdentity {
    record: IdentityRecord,
    /// Whether the record may not be durable in both files.
    is_dirty: bool,
    /// The file to write first. It holds the record already, or else the other file is intact.
    first: usize,
    /// Whether that file is damaged.
    is_damaged: bool,
}

/// Returns the format version and the record of one copy, each unless it is damaged. Returns `None`
/// if the file is missing.
fn read_copy(
    disk: &dyn Disk,
    name: &str,
) -> io::Result<Option<(Option<u16>, Option<IdentityRecord>)>> {
    let contents = match read_bytes(disk, name, LEN_MAX) {
        Ok(contents) => Bytes::from(contents),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Bytes::new(),
        Err(error) => return Err(error),
    };
    let payload = FILE_ID.decode_file(&contents);
    let record = payload.and_then(|payload| wire::decode(&payload).ok());
    Ok(Some((format_version(&contents), record)))
}

impl StoredIdentity {
    /// Reads the identity of a directory that contains the files `names`. Returns `None` if the
    /// directory has never been used.
    pub(super) fn read(disk: &dyn Disk, names: &[String]) -> Result<Option<Self>, StorageError> {
        let other_format = |format: String| StorageError::Foreign {
            subject: disk.describe(),
            detail: format!("it has {format}, but this node requires format {FORMAT_VERSION}"),
        };
        let mut intact = Vec::new();
        let mut versions = Vec::new();
        let mut failure = None;
        for (first, name) in IDENTITY_NAMES.into_iter().enumerate() {
            match read_copy(disk, name) {
                Ok(Some((version, record))) => {
                    versions.push(version);
                    intact.extend(record.map(|record| Self {
                        record,
                        is_dirty: true,
                        first,
                        is_damaged: false,
                    }));
                }
                Ok(None) => {}
                Err(error) if is_denied(&error) => return Err(disk_error(&error, OPENING)),
                Err(error) => failure = Some(disk_error(&error, OPENING)),
            }
        }
        let is_single = intact.len() == 1;
        // Nothing is acknowledged until both copies list it, so either of them suffices.
        if let Some(mut newest) = intact.into_iter().max_by_key(|copy| copy.record.revision) {
            if is_single {
                warn_damaged(disk, IDENTITY_NAMES[1 - newest.first]);
                newest.first = 1 - newest.first;
                newest.is_damaged = true;
            }
            return Ok(Some(newest));
        }
        if let Some(error) = failure {
            return Err(error);
        }
        if let [Some(version), Some(other)] = versions[..]
            && version == other
            && version != FORMAT_VERSION
        {
            return Err(other_format(format!("format {version}")));
        }
        if names.iter().any(|name| name == EARLIER_STORE) {
            return Err(other_format("an earlier format".to_owned()));
        }
        // A new identity would make the node forget its votes.
        let is_data = |name: &&String| DATA_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let subject = format!("{} in {}", IDENTITY_NAMES[0], disk.describe());
        match names.iter().find(is_data) {
            None => Ok(None),
            Some(name) if versions.is_empty() => Err(StorageError::Missing {
                subject,
                existing: format!("the file {name}"),
            }),
            Some(_) => Err(StorageError::Corrupt {
                subject,
                detail: format!("{} is not intact either", IDENTITY_NAMES[1]),
            }),
        }
    }

    /// Creates an identity, which is stored by the first [`save`](Self::save).
    pub(super) fn new(network: NetworkId, secret_key: &SecretKey) -> Self {
        let record = IdentityRecord {
            revision: 0,
            network,
            secret_key: *secret_key.as_bytes(),
            newest_segment: 0,
            groups: BTreeMap::new(),
        };
        Self {
            record,
            is_dirty: true,
            first: 0,
            is_damaged: false,
        }
    }

    /// Checks that the directory belongs to `network`, and to `key` if that is set. Two networks
    /// may use the same group keys, so neither may load the data of the other.
    pub(super) fn check_owner(
        &self,
        disk: &dyn Disk,
        network: &NetworkId,
        key: Option<&SecretKey>,
    ) -> Result<(), StorageError> {
        let stored = self.record.network;
        let owner = self.secret_key().peer_id();
        let detail = match key.map(SecretKey::peer_id) {
            _ if stored != *network => {
                // A whole id admits its reader to a network without a secret.
                let [stored, network] = [stored, *network].map(|id| id.short());
                format!("it belongs to network {stored}, but this node is in network {network}")
            }
            Some(peer) if peer != owner => {
                format!("it belongs to peer {owner}, but the configured key is that of peer {peer}")
            }
            _ => return Ok(()),
        };
        let subject = disk.describe();
        Err(StorageError::Foreign { subject, detail })
    }

    pub(super) fn secret_key(&self) -> SecretKey {
        SecretKey::from_bytes(self.record.secret_key)
    }

    /// Returns the newest segment that may hold acknowledged writes, or 0 if there is none.
    pub(super) const fn newest_segment(&self) -> u64 {
        self.record.newest_segment
    }

    /// Returns the groups that may have acknowledged writes.
    pub(super) const fn groups(&self) -> &BTreeMap<GroupId, Bytes> {
        &self.record.groups
    }

    /// Durably replaces the newest segment and the groups. The call can be repeated after an error.
    pub(super) fn update(
        &mut self,
        disk: &dyn Disk,
        newest_segment: u64,
        groups: BTreeMap<GroupId, Bytes>,
    ) -> io::Result<()> {
        // An interrupted update may have torn one file, so the other one must not change yet.
        self.save(disk)?;
        let record = &mut self.record;
        if (record.newest_segment, &record.groups) != (newest_segment, &groups) {
            record.revision += 1;
            record.newest_segment = newest_segment;
            record.groups = groups;
            self.is_dirty = true;
        }
        self.save(disk)
    }

    /// Rewrites the copies if one is damaged or unreadable, and returns whether it did.
    pub(super) fn verify(&mut self, disk: &dyn Disk) -> io::Result<bool> {
        self.save(disk)?;
        let mut damaged = None;
        for (index, name) in IDENTITY_NAMES.into_iter().enumerate() {
            match read_copy(disk, name) {
                Ok(Some((_, Some(_)))) => {}
                Err(error) if is_denied(&error) => return Err(error),
                Ok(_) | Err(_) => {
                    damaged = Some(index);
                    break;
                }
            }
        }
        let Some(damaged) = damaged else {
            return Ok(false);
        };
        warn_damaged(disk, IDENTITY_NAMES[damaged]);
        self.is_dirty = true;
        self.first = damaged;
        self.is_damaged = true;
        self.save(disk)?;
        Ok(true)
    }

    /// Makes the identity durable in both files, which also repairs a damaged one.
    pub(super) fn save(&mut self, disk: &dyn Disk) -> io::Result<()> {
        if !self.is_dirty {
            return Ok(());
        }
        let payload = wire::encode(&self.record).expect("ids and numbers can always be encoded");
        let contents = FILE_ID.encode_file(&payload);
        for name in [IDENTITY_NAMES[self.first], IDENTITY_NAMES[1 - self.first]] {
            let file = match disk.open(name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(name)?,
                opened => opened?,
            };
            file.write_at(0, &contents)?;
            file.sync()?;
        }
        self.is_dirty = false;
        if std::mem::take(&mut self.is_damaged) {
            log_repaired(disk, IDENTITY_NAMES[self.first]);
        }
        Ok(())
    }
}
