//! The format of a backup, and the errors of taking and restoring one.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId, UniqueId};
use smalti_base::time::WallTime;
use smalti_base::{text, wire};
use smalti_consensus::{Replaced, Version};

use crate::groups::error::QueryError;

/// The prefix of a backup file.
const MAGIC: &[u8] = b"smalti backup 3\n";

/// The length of a digest, in bytes.
const DIGEST_LEN: usize = 32;

/// A point-in-time copy of a group's state, taken with
/// [`Groups::backup`](crate::groups::Groups::backup).
///
/// # Examples
/// ```no_run
/// # async fn example(
/// #     network: smalti::Network,
/// #     group: smalti::Group,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::groups::Backup;
///
/// let backup = network.groups().backup(group.id()).await?;
/// let bytes = backup.to_bytes();
/// assert_eq!(Backup::from_bytes(&bytes)?, backup);
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Backup {
    pub(in crate::groups) header: BackupHeader,
    pub(in crate::groups) state: Vec<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::groups) struct BackupHeader {
    group: GroupId,
    #[serde(deserialize_with = "text::deserialize")]
    name: Box<str>,
    pub(in crate::groups) machine: UniqueId,
    version: Version,
    taken: WallTime,
    /// The timers and the offset of the next event.
    pub(in crate::groups) effects: Bytes,
}

impl Backup {
    /// Creates a backup from the chunks of a group's frozen state.
    pub(in crate::groups) fn new(
        (group, name): (GroupId, &str),
        machine: UniqueId,
        taken: WallTime,
        Replaced {
            version,
            effects,
            state,
        }: Replaced,
    ) -> Self {
        let header = BackupHeader {
            group,
            name: name.into(),
            machine,
            version,
            taken,
            effects,
        };
        Self { header, state }
    }

    /// Returns the name under which a node stores this backup in its data directory.
    pub(in crate::groups) fn file_name(&self) -> String {
        let Version { generation, index } = self.header.version;
        format!("{}-{generation}-{index}.backup", self.header.group.short())
    }

    /// Returns the id of the group that was backed up.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.header.group
    }

    /// Returns the name of the group on the node that took the backup.
    #[must_use]
    pub const fn name(&self) -> &str {
        &self.header.name
    }

    /// Returns the version of the last log entry that the backup includes.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.header.version
    }

    /// Returns the time at which the backup was taken, according to the node's clock.
    #[must_use]
    pub const fn created_at(&self) -> WallTime {
        self.header.taken
    }

    /// Returns whether the group had emitted events, such as the messages of a log. **A backup does
    /// not contain these events.**
    #[must_use]
    pub fn omits_events(&self) -> bool {
        smalti_consensus::emitted_events(&self.header.effects).is_ok_and(|count| count > 0)
    }

    /// Encodes the backup in its file format.
    ///
    /// # Panics
    /// This method does not panic, because names and byte strings can always be encoded.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let encoded = wire::encode(&(&self.header, &self.state));
        let encoded = encoded.expect("names and byte strings can always be encoded");
        let digest = Digest::of("smalti backup", &[&encoded]);
        Bytes::from([MAGIC, &encoded, digest.as_bytes()].concat())
    }

    /// Decodes a backup that was encoded with [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// - [`InvalidBackup::NotABackup`] if the bytes are not a backup, or have the format of a later
    ///   version.
    /// - [`InvalidBackup::Corrupt`] if the backup is corrupt or truncated.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::Backup;
    ///
    /// let backup = Backup::from_bytes(&std::fs::read("prices.backup")?)?;
    /// println!("group {} at {}", backup.name(), backup.version());
    /// # Ok(()) }
    /// ```
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidBackup> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(InvalidBackup::NotABackup)?;
        let len = rest.len().checked_sub(DIGEST_LEN);
        let (encoded, digest) = rest.split_at(len.ok_or(InvalidBackup::Corrupt)?);
        if Digest::of("smalti backup", &[encoded]).as_bytes() != digest {
            return Err(InvalidBackup::Corrupt);
        }
        let (header, state) = wire::decode(encoded).map_err(|_| InvalidBackup::Corrupt)?;
        Ok(Self { header, state })
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len: usize = self.state.iter().map(Bytes::len).sum();
        f.debug_struct("Backup")
            .field("header", &self.header)
            .field("len", &len)
            .finish_non_exhaustive()
    }
}

/// The error returned if bytes are not a valid backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBackup {
    /// The bytes are not a backup, or were written in the format of another version of Smalti.
    #[error("not a backup, or written by another version of Smalti")]
    NotABackup,
    /// The backup is corrupt or truncated.
    #[error("the backup is corrupt or truncated; use another backup")]
    Corrupt,
    /// The backup exceeds the maximum of 4 GiB for transfers between nodes.
    #[error(
        "the backup exceeds the maximum of 4 GiB; call Groups::backup and Groups::restore in the \
         application instead"
    )]
    TooLong,
}

/// The error returned if a backup cannot be taken or restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node is not a member of the group, or the group has stopped on the node.
    #[error("the node is not a member of the group, or the group has stopped on it")]
    NotAMember,
    /// The node is a read-only member.
    #[error("the node is a read-only member of the group; use a writer instead")]
    ReadOnly,
    /// The group is currently unavailable. Nothing was changed.
    #[error("the group is unavailable, and nothing was changed: {0}")]
    Unavailable(#[serde(deserialize_with = "text::deserialize")] String),
    /// The backup was taken from a group with a different state machine. Nothing was changed.
    #[error("the backup was taken from a group with a different state machine")]
    StateMachineMismatch,
    /// The state in the backup cannot be decoded. Nothing was changed.
    #[error("failed to decode the state in the backup: {0}")]
    Undecodable(#[serde(deserialize_with = "text::deserialize")] String),
    /// Another restore was in progress, or the node was partitioned for too long. Nothing was
    /// changed.
    #[error("the restore was interrupted, and nothing was changed; try again")]
    Interrupted,
    /// The outcome is unknown. The backup may have been restored.
    #[error("the outcome of the restore is unknown; check the group's state before you retry")]
    Unknown,
}

impl From<QueryError> for BackupError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Stopped(_) => Self::NotAMember,
            error => Self::Unavailable(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_or_truncated_backup_is_rejected() {
        let version = Version {
            generation: smalti_consensus::Generation(Digest::from_bytes([1; 32])),
            index: smalti_consensus::Index(7),
        };
        let header = BackupHeader {
            effects: Bytes::new(),
            group: GroupId::from("prices"),
            name: "prices".into(),
            machine: UniqueId::from("prices"),
            version,
            taken: WallTime::from_micros(1),
        };
        let state = vec![Bytes::from_static(b"state")];
        let bytes = Backup { header, state }.to_bytes();
        assert!(Backup::from_bytes(&bytes).is_ok());
        for at in 0..bytes.len() {
            let mut other = bytes.to_vec();
            other[at] ^= 1;
            assert!(Backup::from_bytes(&other).is_err(), "byte {at}");
            assert!(Backup::from_bytes(&bytes[..at]).is_err(), "{at} bytes");
        }
    }
}
