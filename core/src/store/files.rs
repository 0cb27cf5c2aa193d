//! Operations on whole files in a node's data directory.

use std::io;
use std::sync::Arc;

use smalti_consensus::storage::StorageError;

use crate::runtime::{Disk, DiskFile, Runtime, run_blocking};

/// The maximum length of a text file. Smalti never writes a longer one.
const LEN_MAX: u64 = 128 * 1_024;

/// The two copies of the node's identity.
pub(super) const IDENTITY_NAMES: [&str; 2] = ["identity-1", "identity-2"];

/// The files of the known peers, of the skipped entries and of the group registrations.
pub(crate) const PEERS_NAME: &str = "peers";
pub(crate) const SKIPPED_NAME: &str = "skipped";
pub(crate) const REGISTRATIONS_NAME: &str = "registrations";

/// The prefix of the segments of the write-ahead log.
pub(super) const WAL_PREFIX: &str = "wal-";

/// The prefixes of the files that exist only after an identity was stored.
pub(super) const DATA_PREFIXES: [&str; 3] = [WAL_PREFIX, "snapshot-", "events-"];

/// The unit in which a disk loses data, in bytes.
const PAGE_LEN: u64 = 4_096;

/// The number of failed reads after which a page counts as lost.
const READ_ATTEMPTS: u32 = 5;

/// Returns whether `name` is a file of the store. A file that was set aside has an extension.
pub(super) fn is_store_file(name: &str) -> bool {
    let is_data = DATA_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    (is_data && !name.contains('.')) || IDENTITY_NAMES.contains(&name)
}

/// Returns whether the node may not access a file, which says nothing about the file's contents.
pub(super) fn is_denied(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

/// Checks that the node may open each of its files. Otherwise, it would start, and then ignore the
/// file or wait for it. Blocks.
///
/// # Errors
/// Fails if the directory cannot be listed, or if the access to a file is denied.
pub fn check_access(disk: &dyn Disk) -> Result<(), StorageError> {
    let failed = |error| disk_error(&error, "opening the store");
    let others = [PEERS_NAME, SKIPPED_NAME, REGISTRATIONS_NAME];
    let mut names = disk.list().map_err(failed)?;
    names.retain(|name| is_store_file(name) || others.contains(&name.as_str()));
    // The reader of each file handles its other errors, which may affect only one group.
    let denied = |name: &String| disk.open(name).err().filter(is_denied);
    names
        .iter()
        .find_map(denied)
        .map(failed)
        .map_or(Ok(()), Err)
}

/// Reads the text file `name`. Returns an empty string if the file is missing or unreadable.
pub(crate) async fn read(runtime: &dyn Runtime, disk: Arc<dyn Disk>, name: &'static str) -> String {
    let reading = run_blocking(runtime, "read file", move || read_text(&*disk, name));
    match reading.await {
        Some(Ok(text)) => text,
        Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Some(Err(error)) => {
            tracing::warn!(file = name, %error, "failed to read a file in the data directory");
            String::new()
        }
        None => String::new(),
    }
}

/// Atomically replaces the contents of the file `name` with `text`. Logs a warning and returns
/// `false` if the write fails.
pub(crate) async fn write(
    runtime: &dyn Runtime,
    disk: Arc<dyn Disk>,
    name: &'static str,
    text: String,
) -> bool {
    let writing = run_blocking(runtime, "write file", move || {
        replace(&*disk, name, text.as_bytes())
    });
    match writing.await {
        Some(Ok(())) => true,
        Some(Err(error)) => {
            tracing::warn!(file = name, %error, "failed to write a file in the data directory");
            false
        }
        None => false,
    }
}

fn read_text(disk: &dyn Disk, name: &str) -> io::Result<String> {
    let text = read_bytes(disk, name, LEN_MAX)?;
    String::from_utf8(text).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Reads a whole file of at most `len_max` bytes. Blocks.
pub(crate) fn read_bytes(disk: &dyn Disk, name: &str, len_max: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(name)?;
    let len = file.len()?;
    if len > len_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut bytes = vec![0; len as usize];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Reads from a file whose contents have checksums, and replaces unreadable pages with zeros. A bad
/// sector is therefore repaired like any other damage. Blocks.
///
/// A page counts as lost only if the disk keeps failing to read it while it can read other pages.
/// Otherwise, the error may be transient, and is returned.
pub(super) fn read_salvaging(file: &dyn DiskFile, start: u64, into: &mut [u8]) -> io::Result<()> {
    match file.read_at(start, into) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {}
        result => return result,
    }
    let probes = [0, file.len()?.saturating_sub(1)];
    let mut position = start;
    let mut rest = into;
    while !rest.is_empty() {
        let len = rest.len().min((PAGE_LEN - position % PAGE_LEN) as usize);
        let (page, later) = rest.split_at_mut(len);
        for _ in 0..READ_ATTEMPTS {
            let Err(error) = file.read_at(position, page) else {
                break;
            };
            let mut others = probes
                .into_iter()
                .filter(|at| at / PAGE_LEN != position / PAGE_LEN);
            let is_end = error.kind() == io::ErrorKind::UnexpectedEof;
            if is_end || is_denied(&error) || !others.any(|at| file.read_at(at, &mut [0]).is_ok()) {
                return Err(error);
            }
            page.fill(0);
        }
        position += len as u64;
        rest = later;
    }
    Ok(())
}

/// Returns whether `file` consists of one page that is lost. [`read_salvaging`] cannot tell, so
/// this function tests the disk with an identity file instead of another page. Blocks.
pub(super) fn is_only_page_lost(disk: &dyn Disk, file: &dyn DiskFile) -> io::Result<bool> {
    if !(1..=PAGE_LEN).contains(&file.len()?) {
        return Ok(false);
    }
    for _ in 0..READ_ATTEMPTS {
        let Err(error) = file.read_at(0, &mut [0]) else {
            return Ok(false);
        };
        let probe = |name| disk.open(name)?.read_at(0, &mut [0]);
        if is_denied(&error) || IDENTITY_NAMES.into_iter().all(|name| probe(name).is_err()) {
            return Err(error);
        }
    }
    Ok(true)
}

/// Replaces the contents of a file atomically and durably. Blocks.
pub(crate) fn replace(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let unfinished = format!("{name}.new");
    let file = create_empty(disk, &unfinished)?;
    if let Err(error) = file.write_at(0, bytes).and_then(|()| file.sync()) {
        // On a full disk, the remains would take the last free space.
        let _ = disk.remove(&unfinished);
        return Err(error);
    }
    disk.rename(&unfinished, name)
}

/// Creates a file, and replaces any file that an earlier attempt has left behind. Blocks.
pub(super) fn create_empty(disk: &dyn Disk, name: &str) -> io::Result<Arc<dyn DiskFile>> {
    match disk.create(name) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            disk.remove(name)?;
            disk.create(name)
        }
        created => created,
    }
}

/// Removes a file unless it is missing. Blocks.
pub(super) fn remove_if_present(disk: &dyn Disk, name: &str) -> io::Result<()> {
    unless_missing(disk.remove(name))
}

/// Ignores the error of an operation on a file that does not exist.
pub(super) fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(super) fn warn_damaged(disk: &dyn Disk, file: &str) {
    let directory = disk.describe();
    tracing::warn!(directory, file, "a file is damaged or missing");
}

/// Converts the error of a disk into the error of a store. `operation` describes what has failed.
#[must_use]
pub fn disk_error(error: &io::Error, operation: &'static str) -> StorageError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            StorageError::Full { operation }
        }
        _ => StorageError::Disk {
            operation,
            cause: error.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::SecretKey;
    use smalti_consensus::storage::StorageEngine as _;

    use super::*;
    use crate::store::events::memory_disk::MemoryDisk;
    use crate::store::wal::{Wal, WalOptions};

    /// A disk that denies the reads of one file, and also its opening if `denies_open` is set.
    #[derive(Debug, Default)]
    struct DenyingDisk {
        inner: MemoryDisk,
        denied: std::sync::Mutex<&'static str>,
        denies_open: bool,
    }

    /// A file of this length, whose first page cannot be read.
    #[derive(Debug)]
    struct DeniedFile(u64);

    impl Disk for DenyingDisk {
        fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            if name != *self.denied.lock().unwrap() {
                self.inner.open(name)
            } else if self.denies_open {
                Err(io::ErrorKind::PermissionDenied.into())
            } else {
                Ok(Arc::new(DeniedFile(1)))
            }
        }

        fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
            self.inner.create(name)
        }

        fn rename(&self, from: &str, to: &str) -> io::Result<()> {
            self.inner.rename(from, to)
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            self.inner.remove(name)
        }

        fn list(&self) -> io::Result<Vec<String>> {
            self.inner.list()
        }

        fn describe(&self) -> String {
            self.inner.describe()
        }
    }

    impl DiskFile for DeniedFile {
        fn read_at(&self, offset: u64, _into: &mut [u8]) -> io::Result<()> {
            match offset {
                ..PAGE_LEN => Err(io::ErrorKind::PermissionDenied.into()),
                _ => Ok(()),
            }
        }

        fn write_at(&self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
            panic!("a file was repaired although it is not damaged");
        }

        fn set_len(&self, _len: u64) -> io::Result<()> {
            panic!("a file was repaired although it is not damaged");
        }

        fn len(&self) -> io::Result<u64> {
            Ok(self.0)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn only_a_denied_file_of_the_node_prevents_its_start() {
        let own = ["identity-2", "wal-1", "snapshot-0", "events-a", "skipped"];
        for name in own.into_iter().chain(["README", "events-a.discarded"]) {
            let disk = DenyingDisk {
                denied: name.into(),
                denies_open: true,
                ..DenyingDisk::default()
            };
            disk.create(name).unwrap();
            assert_eq!(check_access(&disk).is_err(), own.contains(&name), "{name}");
        }
    }

    #[test]
    fn a_denied_read_is_not_damage() {
        let disk = Arc::new(DenyingDisk::default());
        let options = WalOptions::new("shop".into(), None);
        let open = || Wal::open(disk.clone(), &options, || SecretKey::from("node"));
        let mut wal = open().unwrap();
        *disk.denied.lock().unwrap() = IDENTITY_NAMES[0];
        for error in [wal.verify_shared().unwrap_err(), open().unwrap_err()] {
            assert!(error.to_string().contains("permission denied"), "{error}");
        }
        let lost = is_only_page_lost(&*disk, &DeniedFile(1));
        assert!(is_denied(&lost.unwrap_err()));
        let salvaged = read_salvaging(&DeniedFile(2 * PAGE_LEN), 0, &mut [0]);
        assert!(is_denied(&salvaged.unwrap_err()));
        *disk.denied.lock().unwrap() = "";
        assert_eq!(wal.verify_shared(), Ok(0));
    }
}
