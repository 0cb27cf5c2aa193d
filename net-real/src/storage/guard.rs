//! Converts redb's errors and panics to `StorageError`.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard};

use smalti_base::sync::IgnorePoison;
use smalti_consensus::StorageError;

/// The first I/O error that the disk returned. redb reports such errors in many different forms, or
/// not at all.
#[derive(Debug, Default)]
pub(super) struct FirstError(Mutex<Option<(io::ErrorKind, String)>>);

impl FirstError {
    /// Records `error` unless an error has already been recorded.
    pub(super) fn record(&self, error: &io::Error) {
        let mut first = lock(&self.0);
        first.get_or_insert_with(|| (error.kind(), error.to_string()));
    }

    fn get(&self) -> Option<(io::ErrorKind, String)> {
        lock(&self.0).clone()
    }
}

/// Runs `call`, which calls redb, and catches any panic. `subject` and `doing` provide context for
/// errors.
///
/// `call` must borrow a transaction and never own it. If `call` panics, the values that it owns are
/// dropped during unwinding. A transaction's destructor could then panic too, which would abort the
/// process.
pub(super) fn guard<T>(
    subject: &str,
    doing: &'static str,
    first_error: &FirstError,
    call: impl FnOnce() -> Result<T, DatabaseError>,
) -> Result<T, StorageError> {
    let how = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(DatabaseError::Storage(error))) => return Err(error),
        Ok(Err(DatabaseError::Redb(error))) => error.to_string(),
        Err(panic) => format!("the database cannot be read: {}", message(&*panic)),
    };
    Err(match first_error.get() {
        // `UnexpectedEof` means that the database references a page beyond the end of the file.
        Some((io::ErrorKind::UnexpectedEof, _)) | None => StorageError::Corrupt {
            subject: subject.to_owned(),
            detail: how,
        },
        Some((kind, cause)) => classify_disk_error(kind, cause, doing),
    })
}

/// Drops a redb value and catches any panic. redb's destructors may panic on a corrupt file.
pub(super) fn drop_guarded<T>(value: T) {
    // The value is being discarded, so a panic can be ignored.
    let _ignored = catch_unwind(AssertUnwindSafe(|| drop(value)));
}

/// The error of a guarded call.
pub(super) enum DatabaseError {
    /// An error reported by redb.
    Redb(redb::Error),
    /// An error detected by this crate.
    Storage(StorageError),
}

impl<E: Into<redb::Error>> From<E> for DatabaseError {
    fn from(error: E) -> Self {
        Self::Redb(error.into())
    }
}

/// Converts an I/O error to a `StorageError`.
pub(super) fn disk_error(error: &io::Error, doing: &'static str) -> StorageError {
    classify_disk_error(error.kind(), error.to_string(), doing)
}

fn classify_disk_error(kind: io::ErrorKind, cause: String, doing: &'static str) -> StorageError {
    match kind {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            StorageError::Full { operation: doing }
        }
        _ => StorageError::Disk {
            operation: doing,
            cause,
        },
    }
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("unknown panic").to_owned()
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}
