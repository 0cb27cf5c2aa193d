//! The storage engine, which combines the journal and the database to commit steps atomically and
//! to read their result.

use std::io;
use std::sync::Arc;

use redb::Database;
use smalti_consensus::StorageError;

use super::backend::RedbBackend;
use super::file::{CommitMarker, JOURNAL_AT, StoreFile};
use super::guard::{DatabaseError, disk_error, drop_guarded, guard};
use super::journal::Journal;
use super::rows::{COMMITS, LOG_BYTES, RowReader, Step, TableId, Tables};
use super::unsynced;

/// The maximum size of the database's read and write cache, in bytes.
const CACHE_BYTES: usize = 32 << 20;

/// The size in bytes below which a database is not worth shrinking.
const SHRINK_LEN_MIN: u64 = 16 << 20;

const OPENING: &str = "opening the store";
const READING: &str = "reading the store";
const SYNCING: &str = "syncing writes";
const SHRINKING: &str = "shrinking the store";
const CLOSING: &str = "closing the store";

/// An open database and its journal. The first failure closes the engine, and all later operations
/// fail.
#[derive(Debug)]
pub(super) struct Engine {
    file: StoreFile,
    backend: RedbBackend,
    database: Option<Database>,
    journal: Journal,
    /// The steps that are in the journal but not yet in the database.
    pending: Vec<Step>,
    commits: u64,
    /// The total size of the log's rows in the database, in bytes.
    log_bytes: u64,
}

impl Engine {
    /// Creates a database in a new store file.
    pub(super) fn create(file: StoreFile) -> Result<Self, StorageError> {
        let backend = RedbBackend::new(Arc::clone(&file.file));
        Self::with_backend(file, backend)
    }

    /// Opens and verifies the database, and reads the journal records that it does not contain yet.
    /// Nothing is written until [`finish_recovery`](Self::finish_recovery) is called.
    pub(super) fn open(file: StoreFile) -> Result<Self, StorageError> {
        let backend = RedbBackend::buffered(Arc::clone(&file.file));
        let backend = backend.map_err(|error| disk_error(&error, OPENING))?;
        let mut engine = Self::with_backend(file, backend)?;
        let description = engine.file.description.clone();
        (engine.commits, engine.log_bytes) = engine.view(&[], |tables| {
            let get =
                |key| RowReader(&description).get(TableId::Node, tables.get(TableId::Node), key);
            Ok((get(COMMITS)?, get(LOG_BYTES)?))
        })?;
        engine.read_journal()?;
        Ok(engine)
    }

    fn read_journal(&mut self) -> Result<(), StorageError> {
        let read = self.journal.read();
        for record in self.check_disk(read, OPENING)? {
            // Records with lower numbers were already checkpointed.
            if record.number > self.commits {
                // Commit numbers must be consecutive. The journal is overwritten only after a
                // checkpoint has made its records durable in the database, so a missing commit
                // means corruption.
                if record.number > self.commits + 1 {
                    return Err(self.file.damaged(format!(
                        "its journal continues with commit {}, but its database ends at commit {}",
                        record.number, self.commits
                    )));
                }
                self.commits = record.number;
                self.pending.extend(record.steps);
            }
        }
        Ok(())
    }

    fn with_backend(file: StoreFile, backend: RedbBackend) -> Result<Self, StorageError> {
        let database = guard(&file.description, OPENING, backend.first_error(), || {
            let mut builder = Database::builder();
            builder.set_cache_size(CACHE_BYTES);
            // Verify all pages now, because redb does not verify them on later reads.
            builder.set_check_integrity_on_open(true);
            Ok(builder.create_with_backend(backend.clone())?)
        })?;
        Ok(Self {
            journal: Journal::new(Arc::clone(&file.file), JOURNAL_AT),
            file,
            backend,
            database: Some(database),
            pending: Vec::new(),
            commits: 0,
            log_bytes: 0,
        })
    }

    /// Writes the repairs made during opening, and checkpoints the journal.
    ///
    /// The caller must have validated the contents first. `mark` is the latest commit marker found
    /// in the file.
    pub(super) fn finish_recovery(&mut self, mark: CommitMarker) -> Result<(), StorageError> {
        let settled = self.write_repairs(mark);
        self.check_disk(settled, OPENING)?;
        self.checkpoint()
    }

    fn write_repairs(&self, mark: CommitMarker) -> io::Result<()> {
        if !mark.is_closed {
            unsynced::rewrite(&*self.file.file)?;
        }
        self.file.write_marker(CommitMarker {
            commits: self.commits,
            is_closed: false,
        })?;
        self.backend.flush_buffer()
    }

    pub(super) const fn file(&self) -> &StoreFile {
        &self.file
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.database.is_none()
    }

    pub(super) const fn commits(&self) -> u64 {
        self.commits
    }

    /// Closes the database without writing anything more, as if the process had crashed.
    pub(super) fn abort(&mut self) {
        if let Some(database) = self.database.take() {
            self.backend.disable_writes();
            drop_guarded(database);
            self.pending.clear();
        }
    }

    /// Makes `steps` durable with a single fsync. After a crash, either all steps are present or
    /// none.
    pub(super) fn commit(&mut self, steps: Vec<Step>) -> Result<(), StorageError> {
        if self.is_closed() {
            return Err(StorageError::Closed);
        }
        self.commits += 1;
        let appended = self.append(&steps);
        let is_durable = self.check_disk(appended, SYNCING)?;
        self.pending.extend(steps);
        if !is_durable {
            self.checkpoint()?;
        }
        let marked = self.file.write_marker(CommitMarker {
            commits: self.commits,
            is_closed: false,
        });
        self.check_disk(marked, SYNCING)
    }

    /// Appends `steps` to the journal and syncs it. Returns `false` if they do not fit.
    fn append(&mut self, steps: &[Step]) -> io::Result<bool> {
        let has_room = self.journal.append(self.commits, steps)?;
        if has_room {
            self.file.file.sync()?;
        }
        Ok(has_room)
    }

    /// Applies all pending steps to the database in one transaction with a single fsync. The
    /// journal may be overwritten only after that transaction is durable.
    pub(super) fn checkpoint(&mut self) -> Result<(), StorageError> {
        let mut steps = std::mem::take(&mut self.pending);
        if steps.is_empty() {
            return Ok(());
        }
        steps.push(Step::put(TableId::Node, COMMITS.to_vec(), &self.commits)?);
        let mut log_bytes = self.log_bytes;
        let (transaction, ()) = self.transact(SYNCING, |tables| {
            for step in &steps {
                log_bytes = log_bytes.saturating_add_signed(tables.apply(step)?);
            }
            let total = Step::put(TableId::Node, LOG_BYTES.to_vec(), &log_bytes);
            tables
                .apply(&total.map_err(DatabaseError::Storage)?)
                .map(drop)
        })?;
        self.guarded(SYNCING, |_| Ok(transaction.commit()?))?;
        self.log_bytes = log_bytes;
        self.journal.reset();
        Ok(())
    }

    /// Returns the free space of the database to the file system, if most of the file is free.
    /// `growth` is the number of bytes by which the logs are expected to grow, which count as used.
    /// Shrinking takes time proportional to the data that remains.
    pub(super) fn shrink(&mut self, growth: u64) -> Result<(), StorageError> {
        let len = self.file.file.len();
        let len = self.check_disk(len, SHRINKING)?;
        if len < SHRINK_LEN_MIN {
            return Ok(());
        }
        self.checkpoint()?;
        if (len - SHRINK_LEN_MIN) / 3 >= self.log_bytes.saturating_add(growth) {
            self.guarded(SHRINKING, |database| Ok(database.compact()?))?;
        }
        Ok(())
    }

    /// Calls `read` on the tables with the pending steps and `steps` applied, without committing
    /// them.
    pub(super) fn view<T>(
        &mut self,
        steps: &[Step],
        read: impl FnOnce(&Tables<'_>) -> Result<T, DatabaseError>,
    ) -> Result<T, StorageError> {
        let pending = std::mem::take(&mut self.pending);
        let viewed = self.transact(READING, |tables| {
            let mut steps = pending.iter().chain(steps);
            steps.try_for_each(|step| tables.apply(step).map(drop))?;
            read(tables)
        });
        self.pending = pending;
        let (transaction, found) = viewed?;
        // Abort the transaction, which was only used for reading.
        drop_guarded(transaction);
        Ok(found)
    }

    /// Checkpoints and closes the database. Committed data remains durable even if this fails.
    pub(super) fn close(&mut self) -> Result<(), StorageError> {
        self.checkpoint()?;
        if let Some(database) = self.database.take() {
            let first_error = self.backend.first_error();
            guard(&self.file.description, CLOSING, first_error, || {
                Ok(database.close()?)
            })?;
            let marked = self.mark_closed();
            return marked.map_err(|error| disk_error(&error, CLOSING));
        }
        Ok(())
    }

    /// Syncs the file, and then durably records a clean shutdown.
    fn mark_closed(&self) -> io::Result<()> {
        self.file.file.sync()?;
        self.file.write_marker(CommitMarker {
            commits: self.commits,
            is_closed: true,
        })?;
        self.file.file.sync()
    }

    /// Runs `work` in a new transaction, and returns the transaction uncommitted.
    fn transact<T>(
        &mut self,
        doing: &'static str,
        work: impl FnOnce(&mut Tables<'_>) -> Result<T, DatabaseError>,
    ) -> Result<(redb::WriteTransaction, T), StorageError> {
        let transaction = self.guarded(doing, |database| Ok(database.begin_write()?))?;
        let done = self.guarded(doing, |_| {
            let mut tables = Tables::open(&transaction)?;
            work(&mut tables)
        });
        match done {
            Ok(done) => Ok((transaction, done)),
            Err(error) => {
                drop_guarded(transaction);
                Err(error)
            }
        }
    }

    /// Calls the database, and closes the engine if the call fails.
    fn guarded<T>(
        &mut self,
        doing: &'static str,
        call: impl FnOnce(&mut Database) -> Result<T, DatabaseError>,
    ) -> Result<T, StorageError> {
        let Some(database) = &mut self.database else {
            return Err(StorageError::Closed);
        };
        let first_error = self.backend.first_error();
        let result = guard(&self.file.description, doing, first_error, || {
            call(database)
        });
        if result.is_err() {
            self.abort();
        }
        result
    }

    fn check_disk<T>(
        &mut self,
        result: io::Result<T>,
        doing: &'static str,
    ) -> Result<T, StorageError> {
        result.map_err(|error| {
            self.abort();
            disk_error(&error, doing)
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.abort();
    }
}
