//! The tables of the database, their keys, and the checksum of each row.

use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, GroupId};
use smalti_base::wire;
use smalti_consensus::{HardState, Index, StorageError};

use super::guard::DatabaseError;

/// The definition of a table whose keys and values are bytes.
pub(super) type Definition = TableDefinition<'static, &'static [u8], &'static [u8]>;
type BytesTable<'txn> = Table<'txn, &'static [u8], &'static [u8]>;

/// A table of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableId {
    /// Node-wide values, such as the commit count and the secret key.
    Node,
    /// The [`GroupHead`] of each group.
    Groups,
    /// Log entries, by group and index.
    Log,
    /// The snapshot of each group, without the chunks that are in its file.
    Manifests,
}

impl TableId {
    /// All tables, in the order of their discriminants.
    pub(super) const ALL: [Self; 4] = [Self::Node, Self::Groups, Self::Log, Self::Manifests];

    pub(super) const fn definition(self) -> Definition {
        TableDefinition::new(self.name())
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Groups => "groups",
            Self::Log => "log",
            Self::Manifests => "manifests",
        }
    }

    /// Describes the row at `key` for error messages.
    fn describe(self, key: &[u8]) -> String {
        let group = key.first_chunk::<32>().copied().map(GroupId::from_bytes);
        let rest = key.get(32..).unwrap_or_default();
        match (self, group) {
            (Self::Groups, Some(group)) => format!("the state of group {group}"),
            (Self::Manifests, Some(group)) => {
                format!("the manifest of the snapshot of group {group}")
            }
            (Self::Log, Some(group)) => {
                let index = rest.first_chunk().copied().map_or(0, u64::from_be_bytes);
                format!("entry {index} of the log of group {group}")
            }
            (_, None) | (Self::Node, _) => format!("row {key:?} of table {}", self.name()),
        }
    }
}

/// The key of the row that counts commits.
pub(super) const COMMITS: &[u8] = &[0];
/// The key of the row that holds the secret key.
pub(super) const SECRET_KEY: &[u8] = &[1];

/// The key of the row that holds the total size of the log's rows.
pub(super) const LOG_BYTES: &[u8] = &[2];

/// A group's stored state other than its log and its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupHead {
    pub(super) hard_state: HardState,
    /// The indexes of the first and the last log entry.
    pub(super) log: Option<(Index, Index)>,
    /// The index of the snapshot.
    pub(super) snapshot: Option<Index>,
    /// The number of the snapshot's file, if it has one.
    pub(super) snapshot_file: Option<u64>,
}

pub(super) fn log_key(group: &GroupId, index: Index) -> Vec<u8> {
    [&group.as_bytes()[..], &index.0.to_be_bytes()].concat()
}

impl GroupHead {
    /// Creates the head of a group that has no log and no snapshot.
    pub(super) const fn new(hard_state: HardState) -> Self {
        Self {
            hard_state,
            log: None,
            snapshot: None,
            snapshot_file: None,
        }
    }
}

/// A modification of the rows. Steps are applied in order.
#[derive(Debug)]
pub(super) enum Step {
    /// Inserts or replaces a row.
    Put {
        rows: TableId,
        key: Vec<u8>,
        value: Vec<u8>,
    },
    /// Removes the rows in an inclusive key range.
    Remove {
        rows: TableId,
        first: Vec<u8>,
        last: Vec<u8>,
    },
}

impl Step {
    /// Returns a step that stores the encoding of `content`.
    pub(super) fn put<T: Serialize>(
        rows: TableId,
        key: Vec<u8>,
        content: &T,
    ) -> Result<Self, StorageError> {
        let encoded = wire::encode(content);
        let encoded = encoded.map_err(|error| StorageError::Inconsistent {
            detail: error.to_string(),
        })?;
        Ok(Self::put_bytes(rows, key, encoded))
    }

    pub(super) fn put_bytes(rows: TableId, key: Vec<u8>, mut value: Vec<u8>) -> Self {
        let sum = checksum(rows, &key, &value);
        value.extend_from_slice(&sum);
        Self::Put { rows, key, value }
    }

    /// Removes an inclusive range of log entries.
    pub(super) fn remove_log(group: &GroupId, first: Index, last: Index) -> Self {
        Self::Remove {
            rows: TableId::Log,
            first: log_key(group, first),
            last: log_key(group, last),
        }
    }

    /// Removes one row.
    pub(super) fn remove(rows: TableId, key: &[u8]) -> Self {
        Self::Remove {
            rows,
            first: key.to_vec(),
            last: key.to_vec(),
        }
    }
}

/// All tables of the database, open in one transaction.
pub(super) struct Tables<'txn>([BytesTable<'txn>; 4]);

impl<'txn> Tables<'txn> {
    pub(super) fn open(transaction: &'txn WriteTransaction) -> Result<Self, DatabaseError> {
        let [node, groups, log, manifests] =
            TableId::ALL.map(|rows| transaction.open_table(rows.definition()));
        Ok(Self([node?, groups?, log?, manifests?]))
    }

    /// Applies `step`, and returns by how many bytes it has grown the log.
    pub(super) fn apply(&mut self, step: &Step) -> Result<i64, DatabaseError> {
        let (rows, growth) = match step {
            Step::Put { rows, key, value } => {
                let old = self.0[*rows as usize].insert(&key[..], &value[..])?;
                let old_len = old.map_or(0, |old| old.value().len());
                (rows, value.len() as i64 - old_len as i64)
            }
            Step::Remove { rows, first, last } => {
                let (range, mut removed) = (&first[..]..=&last[..], 0);
                self.0[*rows as usize].retain_in::<&[u8], _>(range, |_, value| {
                    removed += value.len() as i64;
                    false
                })?;
                (rows, -removed)
            }
        };
        Ok(if *rows == TableId::Log { growth } else { 0 })
    }

    pub(super) const fn get(&self, rows: TableId) -> &BytesTable<'txn> {
        &self.0[rows as usize]
    }
}

/// Reads and verifies rows. Holds the store's name for error messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowReader<'a>(pub(super) &'a str);

impl RowReader<'_> {
    /// Reads and decodes the row at `key`. Fails if the row is missing or corrupt.
    pub(super) fn get<T: DeserializeOwned>(
        self,
        rows: TableId,
        table: &BytesTable<'_>,
        key: &[u8],
    ) -> Result<T, DatabaseError> {
        let bytes = self.get_bytes(rows, table, key)?;
        self.decode(rows, key, &bytes)
    }

    /// Reads the bytes of the row at `key`. Fails if the row is missing or corrupt.
    pub(super) fn get_bytes(
        self,
        rows: TableId,
        table: &BytesTable<'_>,
        key: &[u8],
    ) -> Result<Vec<u8>, DatabaseError> {
        let Some(row) = table.get(key)? else {
            return Err(self.damaged(rows, key, "it is missing"));
        };
        let bytes = self.verified(rows, key, row.value())?;
        Ok(bytes.to_vec())
    }

    /// Verifies the checksum of `value` and decodes it.
    pub(super) fn read<T: DeserializeOwned>(
        self,
        rows: TableId,
        key: &[u8],
        value: &[u8],
    ) -> Result<T, DatabaseError> {
        let bytes = self.verified(rows, key, value)?;
        self.decode(rows, key, bytes)
    }

    pub(super) fn damaged(
        self,
        rows: TableId,
        key: &[u8],
        how: impl Into<String>,
    ) -> DatabaseError {
        DatabaseError::Storage(StorageError::Corrupt {
            subject: format!("{}: {}", self.0, rows.describe(key)),
            detail: how.into(),
        })
    }

    fn verified<'v>(
        self,
        rows: TableId,
        key: &[u8],
        value: &'v [u8],
    ) -> Result<&'v [u8], DatabaseError> {
        match value.split_last_chunk() {
            Some((bytes, sum)) if *sum == checksum(rows, key, bytes) => Ok(bytes),
            _ => Err(self.damaged(rows, key, "its checksum does not match")),
        }
    }

    fn decode<T: DeserializeOwned>(
        self,
        rows: TableId,
        key: &[u8],
        bytes: &[u8],
    ) -> Result<T, DatabaseError> {
        wire::decode(bytes).map_err(|error| self.damaged(rows, key, error.to_string()))
    }
}

const CHECKSUM_LEN: usize = 8;

fn checksum(rows: TableId, key: &[u8], bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let digest = Digest::of("smalti store row", &[rows.name().as_bytes(), key, bytes]);
    let mut sum = [0; CHECKSUM_LEN];
    sum.copy_from_slice(&digest.as_bytes()[..CHECKSUM_LEN]);
    sum
}
