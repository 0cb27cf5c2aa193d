//! Keeps the application's files out of the space that the node needs.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;

use crate::runtime::Disk;
use crate::store::wal::free_for_new_data;

/// The free space that the application may use.
pub(super) struct FileSpace {
    /// See [`OpenStore::headroom`](crate::runtime::OpenStore::headroom).
    headroom: Arc<AtomicU64>,
    /// The total length of the writes that are running.
    claimed: Mutex<u64>,
}

/// The space of a running write, which other writes cannot use until this value is dropped.
pub(super) struct SpaceClaim<'a> {
    claimed: &'a Mutex<u64>,
    len: u64,
}

impl FileSpace {
    pub(super) const fn new(headroom: Arc<AtomicU64>) -> Self {
        Self {
            headroom,
            claimed: Mutex::new(0),
        }
    }

    /// Claims `len` bytes of `disk` for a write. Blocks.
    pub(super) fn claim(&self, disk: &dyn Disk, len: u64) -> io::Result<SpaceClaim<'_>> {
        // The lock covers the measurement, so each other write is either measured or claimed.
        let mut claimed = self.claimed.lock().ignore_poison();
        let len = match disk.space()? {
            Some(space) => {
                // Liveness: without its reserve and its headroom, the node can neither vote nor
                // write the snapshot that frees space.
                let headroom = if mutant!(FilesUseHeadroom) {
                    0
                } else {
                    self.headroom.load(Ordering::Relaxed)
                };
                let kept = free_for_new_data(space.capacity, headroom);
                // Safety: concurrent writes that each fit could together use that space.
                let running = if mutant!(RunningFileWritesIgnored) {
                    0
                } else {
                    *claimed
                };
                let available = space.free.saturating_sub(kept).saturating_sub(running);
                if len > available {
                    let cause = format!(
                        "the disk is full: {len} bytes are required, and {available} are available \
                         beyond the {kept} that the node keeps free; remove files or enlarge the \
                         volume"
                    );
                    return Err(io::Error::new(io::ErrorKind::StorageFull, cause));
                }
                len
            }
            None => 0,
        };
        *claimed += len;
        Ok(SpaceClaim {
            claimed: &self.claimed,
            len,
        })
    }
}

impl Drop for SpaceClaim<'_> {
    fn drop(&mut self) {
        *self.claimed.lock().ignore_poison() -= self.len;
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::{Mutant, assert_noticed};

    use super::*;
    use crate::runtime::{DiskFile, DiskSpace};

    /// A volume with a reserve of 800 bytes, a hysteresis of 100, and 2,000 free bytes.
    #[derive(Debug)]
    struct FixedVolume;

    impl Disk for FixedVolume {
        fn open(&self, _name: &str) -> io::Result<Arc<dyn DiskFile>> {
            Err(io::ErrorKind::NotFound.into())
        }

        fn create(&self, _name: &str) -> io::Result<Arc<dyn DiskFile>> {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }

        fn rename(&self, from: &str, _to: &str) -> io::Result<()> {
            self.remove(from)
        }

        fn remove(&self, name: &str) -> io::Result<()> {
            self.open(name).map(drop)
        }

        fn list(&self) -> io::Result<Vec<String>> {
            Ok(Vec::new())
        }

        fn space(&self) -> io::Result<Option<DiskSpace>> {
            Ok(Some(DiskSpace {
                capacity: 6_400,
                free: 2_000,
            }))
        }

        fn describe(&self) -> String {
            "volume".to_owned()
        }
    }

    #[test]
    fn running_writes_share_the_space_beyond_the_reserve_and_the_headroom() {
        let space = FileSpace::new(Arc::new(AtomicU64::new(500)));
        let fits = |len| space.claim(&FixedVolume, len).is_ok();
        assert!(fits(600) && !fits(601) && !fits(u64::MAX));
        let running = space.claim(&FixedVolume, 400).unwrap();
        assert!(fits(200) && !fits(201), "a running write is not counted");
        drop(running);
        assert!(fits(600));
    }

    #[test]
    fn ignoring_the_running_writes_is_detected() {
        let test: fn(()) =
            |()| running_writes_share_the_space_beyond_the_reserve_and_the_headroom();
        assert_noticed(
            &[(Mutant::RunningFileWritesIgnored, test, "is not counted")],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
        Mutant::enable_on_thread(None);
    }
}
