//! A simulated disk with lost writes, torn writes, I/O errors and corruption.
//!
//! A [`SimDisk`] belongs to one host and persists across its boots. Each boot accesses the disk
//! through a [`Mount`], which implements [`Disk`].
//!
//! # Examples
//! ```
//! use smalti_sim::disk::{Disk, SimDisk};
//! use smalti_sim::rng::Streams;
//!
//! let disk = SimDisk::new(&Streams::new(7));
//! let mount = disk.mount();
//! let file = mount.create("state")?;
//! file.write_at(0, b"vote")?;
//! file.sync()?;
//!
//! // Synced data survives a crash.
//! disk.crash();
//! assert_eq!(disk.contents("state"), Some(b"vote".to_vec()));
//! # std::io::Result::Ok(())
//! ```
//!
//! # Guarantees
//!
//! - Data survives a crash once a sync has completed, unless an earlier sync of that data failed.
//! - Durable data changes only through later writes or through injected corruption.
//! - The random streams of the disk determine all errors, latencies and lost writes.
//!
//! # Crashes
//!
//! A crash invalidates the mount and retains all durable data. Of the unsynced data, the disk
//! retains everything, nothing, a random subset of the sectors, or a prefix whose last write is
//! torn. Directory operations are durable once they return, as the trait requires.
//!
//! # Timing
//!
//! Calls do not block. Instead, each call adds its latency to a [cost](SimDisk::take_cost) in
//! simulated time. In a [`Simulation`](crate::Simulation), the calls remain pending until that time
//! has passed, and a crash can fall between any two pending calls. On a standalone disk, a sync is
//! complete when it returns.
//!
//! # Other faults
//!
//! [`DiskFaults`] configures I/O errors, capacity and latency. As on Linux, a failed sync makes an
//! unknown part of the data durable and never writes the rest. Reads still return the unwritten
//! data and the next sync succeeds, but a crash loses that data (Rebello et al., Can Applications
//! Recover from fsync Failures?, ATC 2020).

mod file;
mod mount;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::sync::IgnorePoison;
pub use smalti_core::runtime::{Disk, DiskFile, DiskSpace};

pub(crate) use self::file::DiskSequence;
use self::file::FileState;
pub use self::mount::Mount;
use crate::rng::{self, Streams};

/// The error rates, capacity and latency of a disk.
///
/// # Examples
/// ```
/// use smalti_sim::disk::{DiskFaults, SimDisk};
/// use smalti_sim::rng::Streams;
///
/// let disk = SimDisk::new(&Streams::new(7));
/// disk.set_faults(DiskFaults::default().with_sync_error_ppm(1_000).with_sector_len(4_096));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskFaults {
    /// The probability that a read fails, in parts per million.
    pub read_error_ppm: u32,
    /// The probability that a write, a length change or a directory operation fails, in parts per
    /// million. A failed write may have been partly applied.
    pub write_error_ppm: u32,
    /// The probability that a sync fails, in parts per million.
    pub sync_error_ppm: u32,
    /// The maximum total size of all files in bytes, or `None` for no limit.
    pub capacity_bytes: Option<u64>,
    /// The size of an atomic write in bytes, which is 512 or 4,096 on real disks. The minimum is 1.
    pub sector_len: u32,
    /// The minimum and maximum latency of a read or write.
    pub access: (Duration, Duration),
    /// The minimum and maximum latency of a sync.
    pub sync: (Duration, Duration),
}

impl DiskFaults {
    smalti_base::setters! {
        with_read_error_ppm(read_error_ppm: u32);
        with_write_error_ppm(write_error_ppm: u32);
        with_sync_error_ppm(sync_error_ppm: u32);
        with_capacity_bytes(capacity_bytes: impl Into<Option<u64>>);
        with_sector_len(sector_len: u32);
        with_access(access: (Duration, Duration));
        with_sync(sync: (Duration, Duration));
    }
}

impl Default for DiskFaults {
    /// Returns a disk without faults, with 512-byte sectors, an access latency of 10 to 100 µs and
    /// a sync latency of 100 to 2,000 µs.
    fn default() -> Self {
        let micros = |low, high| (Duration::from_micros(low), Duration::from_micros(high));
        Self {
            read_error_ppm: 0,
            write_error_ppm: 0,
            sync_error_ppm: 0,
            capacity_bytes: None,
            sector_len: 512,
            access: micros(10, 100),
            sync: micros(100, 2_000),
        }
    }
}

/// A way in which [`SimDisk::damage`] damages a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileDamage {
    /// One bit changes.
    FlippedBit,
    /// A block of 4 KiB is overwritten with zeros.
    ZeroedBlock,
    /// A block of 4 KiB loses its contents, and reading it fails until it is written again.
    BadSector,
    /// The file loses its end.
    Truncation,
    /// The file is removed. Handles that are open remain usable.
    Removal,
}

impl FileDamage {
    /// All kinds of damage.
    pub const ALL: [Self; 5] = [
        Self::FlippedBit,
        Self::ZeroedBlock,
        Self::BadSector,
        Self::Truncation,
        Self::Removal,
    ];
}

/// The number of disk operations of each kind, including failed operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounts {
    /// The number of reads.
    pub reads: u64,
    /// The number of writes and length changes.
    pub writes: u64,
    /// The number of bytes passed to writes.
    pub written_bytes: u64,
    /// The number of syncs.
    pub syncs: u64,
    /// The number of operations that create, rename or remove a file.
    pub directory: u64,
}

impl DiskCounts {
    /// Returns the number of writes, syncs and directory operations. A crash can occur between any
    /// two of these.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.writes + self.syncs + self.directory
    }
}

/// The disk of a simulated host. Clones share the same disk.
///
/// # Examples
/// ```
/// use smalti_sim::disk::{Disk, SimDisk};
/// use smalti_sim::rng::Streams;
///
/// let disk = SimDisk::new(&Streams::new(7));
/// let mount = disk.mount();
/// let file = mount.create("state")?;
/// file.write_at(0, b"promised")?;
/// file.sync()?;
/// file.write_at(0, b"unsynced")?;
/// disk.crash();
/// assert!(file.len().is_err(), "a crash invalidates open files");
/// assert!(disk.contents("state").is_some());
/// # std::io::Result::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

/// The name and the contents of each file of a disk.
pub(crate) struct DiskImage(Vec<(String, Vec<u8>)>);

#[derive(Debug)]
struct DiskState {
    files: BTreeMap<String, Arc<Mutex<FileState>>>,
    faults: DiskFaults,
    counts: DiskCounts,
    cost: Duration,
    /// The current boot. All calls on a mount from an earlier boot fail.
    boot: u64,
    /// The number of changes that remain before the power fails.
    changes_until_power_loss: Option<u64>,
    fails_next_sync: bool,
    fails_next_write: bool,
    fails_next_read: bool,
    /// The number of I/O errors and out-of-space errors in the current boot.
    failures: u64,
    /// The number of file changes that were completely or partly lost in crashes.
    lost: u64,
    /// Whether files are prevented from growing.
    is_full: bool,
    is_out_of_descriptors: bool,
    /// The number of hanging reads since the last check, or `None` if reads do not hang.
    hanging_reads: Option<u64>,
    /// The factor by which all latencies are multiplied.
    slowdown: u32,
    /// Whether a sync completes when it returns. Otherwise it completes in [`SimDisk::end_syncs`].
    syncs_complete_immediately: bool,
    /// The sequence number up to which all syncs have completed.
    ended: DiskSequence,
    /// The directories that are currently mounted.
    mounted: BTreeSet<String>,
    /// Decides which operations fail and which unsynced writes survive.
    rng: ChaCha8Rng,
    latency_rng: ChaCha8Rng,
}

impl SimDisk {
    /// Creates an empty disk without faults, which uses the `disk/` streams of `streams`.
    #[must_use]
    pub fn new(streams: &Streams) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            files: BTreeMap::new(),
            faults: DiskFaults::default(),
            counts: DiskCounts::default(),
            cost: Duration::ZERO,
            boot: 0,
            changes_until_power_loss: None,
            fails_next_sync: false,
            fails_next_write: false,
            fails_next_read: false,
            failures: 0,
            lost: 0,
            is_full: false,
            is_out_of_descriptors: false,
            hanging_reads: None,
            slowdown: 1,
            syncs_complete_immediately: true,
            ended: 0,
            mounted: BTreeSet::new(),
            rng: streams.stream("disk/faults"),
            latency_rng: streams.stream("disk/slowness"),
        })))
    }

    /// Creates a disk on which a sync completes only when [`end_syncs`](Self::end_syncs) is called.
    pub(crate) fn with_pending_syncs(streams: &Streams) -> Self {
        let disk = Self::new(streams);
        disk.lock().syncs_complete_immediately = false;
        disk
    }

    /// Mounts the disk for the current boot of the host.
    #[must_use]
    pub fn mount(&self) -> Arc<Mount> {
        Arc::new(Mount::new(self.clone(), self.lock().boot, None))
    }

    /// Mounts a directory for the current boot of the host. The file `NAME` in the mount is
    /// `DIRECTORY/NAME` on the disk.
    ///
    /// Returns `None` if the directory is already mounted in this boot.
    #[must_use]
    pub fn mount_directory(&self, directory: &str) -> Option<Arc<Mount>> {
        let boot = {
            let mut state = self.lock();
            if !state.mounted.insert(directory.to_owned()) {
                return None;
            }
            state.boot
        };
        let directory = Some(directory.to_owned());
        Some(Arc::new(Mount::new(self.clone(), boot, directory)))
    }

    /// Sets the error rates, capacity and latency.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.lock().faults = faults;
    }

    /// Makes the next sync fail.
    pub fn fail_next_sync(&self) {
        self.lock().fails_next_sync = true;
    }

    /// Makes the next write or length change fail.
    pub fn fail_next_write(&self) {
        self.lock().fails_next_write = true;
    }

    /// Makes the next read fail.
    pub fn fail_next_read(&self) {
        self.lock().fails_next_read = true;
    }

    /// Returns the number of I/O errors and out-of-space errors in the current boot.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.lock().failures
    }

    /// Returns the number of file changes that were completely or partly lost in crashes.
    #[must_use]
    pub fn lost_changes(&self) -> u64 {
        self.lock().lost
    }

    /// Multiplies all latencies by `times`. A factor of 0 or 1 restores the normal speed.
    pub fn slow_down(&self, times: u32) {
        self.lock().slowdown = times.max(1);
    }

    /// Sets whether reads of event files hang. The runtime delays the job that contains the read.
    pub(crate) fn hang_event_reads(&self, hangs: bool) {
        self.lock().hanging_reads = hangs.then_some(0);
    }

    pub(crate) fn do_event_reads_hang(&self) -> bool {
        self.lock().hanging_reads.is_some()
    }

    /// Returns whether a read has begun to hang since the last call.
    pub(crate) fn take_hanging_read(&self) -> bool {
        let mut state = self.lock();
        state
            .hanging_reads
            .as_mut()
            .is_some_and(|count| std::mem::take(count) > 0)
    }

    /// Sets whether the disk is full. No file can grow on a full disk.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    /// Cuts the power after `changes` more [changes](DiskCounts::changes).
    ///
    /// All later changes fail without effect until [`crash`](Self::crash) is called.
    pub fn lose_power_after(&self, changes: u64) {
        self.lock().changes_until_power_loss = Some(changes);
    }

    /// Simulates a power loss. All mounts become invalid, and a random part of the unsynced data
    /// survives.
    ///
    /// The point of the power failure is selected at random among the pending changes, whose
    /// callers have not yet seen them complete.
    pub fn crash(&self) {
        let mut state = self.lock();
        let DiskState {
            files,
            rng,
            faults,
            counts,
            ended,
            syncs_complete_immediately,
            lost,
            ..
        } = &mut *state;
        let last = counts.changes();
        let pending = last - *ended;
        let at = if *syncs_complete_immediately || pending == 0 {
            last
        } else {
            *ended + rng::below(rng, pending + 1)
        };
        for file in files.values() {
            *lost += lock(file).crash(at, rng, faults.sector_len);
        }
        *ended = last;
        state.end_boot();
    }

    /// Completes all syncs up to the sequence number `through`.
    pub(crate) fn end_syncs(&self, through: DiskSequence) {
        self.lock().end_syncs(through);
    }

    /// Simulates a process crash while the machine stays up. All mounts become invalid, and all
    /// written data is retained.
    pub fn kill(&self) {
        self.lock().end_boot();
    }

    /// Flips `count` random bits in the durable contents of a file, and returns their byte offsets.
    ///
    /// Returns no offsets if the file is missing or has no durable contents.
    pub fn corrupt(&self, name: &str, count: usize) -> Vec<u64> {
        let mut state = self.lock();
        let Some(file) = state.files.get(name).cloned() else {
            return Vec::new();
        };
        let mut file = lock(&file);
        let bits = file.durable_len() * 8;
        let mut offsets = Vec::new();
        for _ in 0..if bits == 0 { 0 } else { count } {
            let bit = rng::below(&mut state.rng, bits);
            file.flip(bit);
            offsets.push(bit / 8);
        }
        offsets
    }

    /// Damages the file `name` at a random position. Does nothing if the file does not exist.
    pub fn damage(&self, name: &str, damage: FileDamage) {
        let state = &mut *self.lock();
        match state.files.get(name) {
            Some(_) if damage == FileDamage::Removal => drop(state.files.remove(name)),
            Some(file) => lock(file).damage(damage, &mut state.rng),
            None => {}
        }
    }

    /// Sets whether the host has reached its limit of file descriptors, so that no file can be
    /// opened or created and no directory can be listed.
    pub fn set_out_of_descriptors(&self, is_out: bool) {
        self.lock().is_out_of_descriptors = is_out;
    }

    /// Returns the name of each file, including its directory, with its length in bytes.
    #[must_use]
    pub fn files(&self) -> BTreeMap<String, u64> {
        let state = self.lock();
        let files = state.files.iter();
        files
            .map(|(name, file)| (name.clone(), lock(file).len()))
            .collect()
    }

    /// Returns another disk without faults that has the current contents of all files.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let copy = Self::new(&Streams::new(0));
        copy.restore(&self.image());
        copy
    }

    /// Flips `count` bits of each file.
    pub(crate) fn corrupt_all(&self, count: u32) {
        let names: Vec<String> = self.lock().files.keys().cloned().collect();
        for name in names {
            self.corrupt(&name, count as usize);
        }
    }

    /// Flips one bit in the durable contents of a file. Does nothing if the file or the byte does
    /// not exist.
    pub fn flip_bit(&self, name: &str, offset: u64, bit: u8) {
        if let Some(file) = self.lock().files.get(name) {
            lock(file).flip(offset * 8 + u64::from(bit % 8));
        }
    }

    /// Returns the contents of the file `name` including unsynced changes, or `None` if the file
    /// does not exist.
    #[must_use]
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.lock();
        state
            .files
            .get(name)
            .map(|file| lock(file).visible().to_vec())
    }

    /// Returns a copy of all files, including unsynced changes.
    pub(crate) fn image(&self) -> DiskImage {
        let state = self.lock();
        let files = state.files.iter();
        let files = files.map(|(name, file)| (name.clone(), lock(file).visible().to_vec()));
        DiskImage(files.collect())
    }

    /// Copies the files of `image` to the disk.
    pub(crate) fn restore(&self, image: &DiskImage) {
        for (name, contents) in &image.0 {
            self.put(name, contents.clone());
        }
    }

    /// Creates or replaces the file `name` with durable `contents`.
    pub fn put(&self, name: &str, contents: Vec<u8>) {
        let file = Arc::new(Mutex::new(FileState::with(contents)));
        self.lock().files.insert(name.to_owned(), file);
    }

    /// Returns the number of operations of each kind.
    #[must_use]
    pub fn counts(&self) -> DiskCounts {
        self.lock().counts
    }

    /// Returns and resets the simulated time that disk calls have accumulated. The calling task
    /// should wait this long before it continues.
    #[must_use]
    pub fn take_cost(&self) -> Duration {
        std::mem::take(&mut self.lock().cost)
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.0)
    }
}

/// The kind of a disk operation, which determines its faults and latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskOperation {
    Read,
    Write { bytes: u64 },
    Directory,
    Sync,
}

impl DiskState {
    fn end_boot(&mut self) {
        self.boot += 1;
        self.changes_until_power_loss = None;
        self.fails_next_sync = false;
        self.fails_next_write = false;
        self.fails_next_read = false;
        self.failures = 0;
        self.mounted.clear();
    }

    /// Returns the sequence number of the operation that has just [begun](Self::begin).
    const fn sequence(&self) -> DiskSequence {
        self.counts.changes()
    }

    fn end_syncs(&mut self, through: DiskSequence) {
        self.ended = self.ended.max(through);
        for file in self.files.values() {
            lock(file).end_syncs(self.ended);
        }
    }

    /// Completes all pending syncs. Call this before an operation that is durable as soon as it
    /// returns.
    fn end_all_syncs(&mut self) {
        self.end_syncs(self.sequence());
    }

    /// Counts `operation` and its cost, and returns whether it must fail with an I/O error. The
    /// caller applies the partial effects of such a failure.
    ///
    /// Returns an error if the boot `boot` has ended or the power is off.
    fn begin(&mut self, boot: u64, operation: DiskOperation) -> io::Result<bool> {
        if boot != self.boot {
            return Err(io::Error::other("the host has crashed"));
        }
        let (ppm, range) = match operation {
            DiskOperation::Read => {
                self.counts.reads += 1;
                (self.faults.read_error_ppm, self.faults.access)
            }
            DiskOperation::Write { bytes } => {
                self.counts.writes += 1;
                self.counts.written_bytes += bytes;
                (self.faults.write_error_ppm, self.faults.access)
            }
            DiskOperation::Directory => {
                self.counts.directory += 1;
                (self.faults.write_error_ppm, self.faults.access)
            }
            DiskOperation::Sync => {
                self.counts.syncs += 1;
                (self.faults.sync_error_ppm, self.faults.sync)
            }
        };
        let cost = rng::between(&mut self.latency_rng, range.0, range.1);
        self.cost = self.cost.saturating_add(cost * self.slowdown);
        if operation != DiskOperation::Read
            && let Some(left) = &mut self.changes_until_power_loss
        {
            match left.checked_sub(1) {
                Some(less) => *left = less,
                None => return Err(io::Error::other("the power is off")),
            }
        }
        let fails = rng::chance(&mut self.rng, ppm);
        let is_forced = match operation {
            DiskOperation::Sync => std::mem::take(&mut self.fails_next_sync),
            DiskOperation::Write { .. } => std::mem::take(&mut self.fails_next_write),
            DiskOperation::Read => std::mem::take(&mut self.fails_next_read),
            DiskOperation::Directory => false,
        };
        let fails = fails || is_forced;
        self.failures += u64::from(fails);
        Ok(fails)
    }

    fn space(&self) -> Option<DiskSpace> {
        let used = || self.files.values().map(|file| lock(file).len()).sum();
        let capacity = self.is_full.then(used).or(self.faults.capacity_bytes)?;
        let free = capacity.saturating_sub(used());
        Some(DiskSpace { capacity, free })
    }

    /// Returns an error if the operation that has begun cannot obtain a file descriptor.
    fn check_descriptors(&mut self) -> io::Result<()> {
        if self.is_out_of_descriptors {
            self.failures += 1;
            return Err(io::Error::other("too many open files"));
        }
        Ok(())
    }

    /// Returns an error if the disk has no space for `growth` more bytes.
    fn check_space(&mut self, growth: u64) -> io::Result<()> {
        if self.space().is_some_and(|space| growth > space.free) {
            self.failures += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

/// Returns the error for an injected I/O failure.
fn injected_error() -> io::Error {
    io::Error::other("input/output error")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}
