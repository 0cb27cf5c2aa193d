//! The errors of storing and of restoring a state.

/// An error from a node's durable storage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// A disk operation has failed or was denied.
    #[error("failed to access the disk while {operation}: {cause}")]
    Disk {
        /// The operation that failed.
        operation: &'static str,
        /// The underlying error message, which names the file.
        cause: String,
    },
    /// The disk is full.
    #[error("no space is left on the disk while {operation}; free up space")]
    Full {
        /// The operation that failed.
        operation: &'static str,
    },
    /// Stored data is corrupt.
    #[error("{subject} is damaged: {detail}; see \"Corruption\" in the user guide")]
    Corrupt {
        /// The corrupt file, or the affected part of it.
        subject: String,
        /// A description of the corruption.
        detail: String,
    },
    /// Stored data belongs to another node or application. The store has not modified it.
    #[error(
        "{subject} belongs to another owner and was not modified: {detail}; use a different data \
         directory"
    )]
    Foreign {
        /// The file, or the affected part of it.
        subject: String,
        /// The evidence that the data has another owner.
        detail: String,
    },
    /// A file that existed earlier is missing.
    #[error(
        "{subject} is missing although {existing} exists; if it was moved, move it back, but never \
         restore it from a copy; otherwise remove the whole data directory, and the node starts \
         with a new id"
    )]
    Missing {
        /// The missing file.
        subject: String,
        /// The remaining data that shows that the file existed.
        existing: String,
    },
    /// Another node, in this or another process, has the data directory open.
    #[error(
        "{subject} is in use by another node; stop that node or use a different data directory"
    )]
    InUse {
        /// The directory.
        subject: String,
    },
    /// A write was inconsistent with the stored state and was rejected entirely. This indicates a
    /// bug in Smalti.
    #[error("inconsistent write to the store: {detail}; this is a bug, please report it")]
    Inconsistent {
        /// A description of the inconsistency.
        detail: String,
    },
    /// The store is closed because of an earlier failure.
    #[error("the store is closed after an earlier failure; restart the node")]
    Closed,
}

/// The error returned if a snapshot or backup is not a valid state of the state machine. The string
/// describes the cause.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot is not a valid state of this state machine: {0}")]
pub struct RestoreError(pub String);
