//! Writes a backup file before a group replaces durable state.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use smalti_consensus::{StorageError, Write, WriteId};

use crate::groups::Backup;
use crate::runtime::{BoxFuture, Disk, Runtime, run_blocking};
use crate::store::text_file;

/// The backup files that are being written, and the writes to the store that wait for them.
pub(in crate::groups) struct Backups {
    /// The group's name, which the files record.
    pub(super) name: Arc<str>,
    /// The data directory, if the node has one.
    disk: Option<Arc<dyn Disk>>,
    pending: VecDeque<BoxFuture<'static, Option<io::Result<()>>>>,
    held: Vec<(WriteId, Box<Write>)>,
}

impl Backups {
    pub(in crate::groups) const fn new(name: Arc<str>, disk: Option<Arc<dyn Disk>>) -> Self {
        Self {
            name,
            disk,
            pending: VecDeque::new(),
            held: Vec::new(),
        }
    }

    /// Starts to write `backup` into the data directory.
    pub(super) fn start(&mut self, runtime: &dyn Runtime, backup: Backup) {
        let disk = self.disk.clone();
        let write = run_blocking(runtime, "write a backup", move || {
            let disk = disk.ok_or(io::ErrorKind::NotFound)?;
            let file = backup.file_name();
            text_file::replace(&*disk, &file, &backup.to_bytes())?;
            let (group, directory) = (backup.name(), disk.describe());
            tracing::warn!(
                %group,
                directory,
                file,
                "backed up state before replacing it"
            );
            Ok(())
        });
        self.pending.push_back(write);
    }

    /// Returns whether a backup is not durable yet, or has failed.
    pub(super) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Delays a write until all pending backups are durable.
    pub(super) fn hold(&mut self, id: WriteId, write: Box<Write>) {
        self.held.push((id, write));
    }

    /// Waits until all pending backups are durable, and returns the delayed writes. Never completes
    /// if no backup is pending. Cancel safe.
    pub(super) async fn finished(&mut self) -> Result<Vec<(WriteId, Box<Write>)>, StorageError> {
        if !self.is_pending() {
            return std::future::pending().await;
        }
        while let Some(write) = self.pending.front_mut() {
            let result = write.as_mut().await;
            if let Err(error) = result.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into())) {
                // The delayed writes must never reach the store.
                *write = Box::pin(std::future::pending());
                return Err(StorageError::Disk {
                    operation: "writing a backup",
                    cause: error.to_string(),
                });
            }
            self.pending.pop_front();
        }
        Ok(std::mem::take(&mut self.held))
    }
}
