//! Fills small disks with maps and a log, uses the cluster for minutes, and then removes the data.
//!
//! A server with a full disk has not failed. It must serve reads, locks, acknowledgements and
//! removals, must never run out of space, and must accept writes once enough data is removed.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{try_join_all, try_join3};
use smalti_core::admin::Backup;
use smalti_core::collections::{Map, Writer};
use smalti_core::groups::Unavailable;
use smalti_core::internal::BackupError;
use smalti_core::leases::Leases;
use smalti_core::logs::{Log, Retention};
use smalti_core::{ErrorKind, Network, select};
use smalti_sim::disk::DiskFaults;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, reached, sleep, wait_for_phase};

use crate::system::SECOND;
use crate::system::attempts::OperationKind;
use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, is_server, opening, serve};

const MAPS: [&str; 3] = ["files/0", "files/1", "files/2"];
const WORKERS: &str = "workers";

// The operations whose progress is required.
const READS: &str = "files, by reading";
const REMOVALS: &str = "files, by removing";
const LOCKS: &str = "locks";
const ACKS: &str = "journal, by acknowledging";
const WRITES: &str = "files or the journal";

// The workload itself requires all but the backups to succeed on each server.
const WRITE: OperationKind = OperationKind::command("write on a small disk").occasional();
const READ: OperationKind = OperationKind::query("read on a small disk").occasional();
const REMOVE: OperationKind = OperationKind::command("removal on a small disk").occasional();
const LOCK: OperationKind = OperationKind::waiting("lock on a small disk").occasional();
const BACKUP: OperationKind = OperationKind::waiting("backup on a full disk").occasional();

// The range of a volume's size in bytes.
const CAPACITY_MIN: u64 = 10 << 20;
pub(in crate::system) const CAPACITY_MAX: u64 = 16 << 20;

/// The limit of a value's size in bytes.
const VALUE_LEN_MAX: u64 = 100_000;

/// The size in bytes of a lock's key. The locks of a run then write more than the reserve.
const KEY_LEN: usize = 4_000;

const REJECTED: &str = "Smalti's own data filled a disk";
const RESTORE_REFUSED: &str = "a restore was refused for lack of space";
const DOWNLOAD_POSTPONED: &str = "a member had no space for a snapshot";
pub(in crate::system) const COVERAGE: &[&str] = &[REJECTED, RESTORE_REFUSED, DOWNLOAD_POSTPONED];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SpaceStage {
    Filling,
    /// A write has been rejected. The servers keep trying, so that the disks remain full.
    Full,
    /// Each server must acknowledge a message.
    Acknowledging,
    Removing,
    Removed,
}

type Files = Map<u64, Bytes>;

/// The handles of one server.
struct Handles {
    maps: Vec<Writer<Files>>,
    journal: Log<Bytes>,
    locks: Leases<String>,
}

pub(super) struct SpaceWorkload {
    run: SystemRun,
    /// The size of each server's volume in bytes.
    capacity: u64,
    /// The number of maps that receive data.
    maps: u64,
    /// The share of the writes that go to the log, in percent.
    log_percent: u64,
    stage: Cell<SpaceStage>,
    /// The number of bytes that were written since the removal began.
    refilled: Cell<u64>,
    /// Whether the reader has a replica of the first map that is online.
    has_copy: Cell<bool>,
}

/// Returns whether the node cannot replicate one of its groups for lack of space.
fn lacks_space(network: &Network) -> bool {
    let groups = network.metrics().read().groups;
    groups
        .iter()
        .any(|it| it.unavailable == Some(Unavailable::DiskFull))
}

impl SpaceWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            capacity: CAPACITY_MIN + (run.roll(((CAPACITY_MAX - CAPACITY_MIN) >> 20) + 1) << 20),
            maps: [1, 3, 3][run.roll(3) as usize],
            log_percent: [0, 0, 0, 30, 100][run.roll(5) as usize],
            stage: Cell::new(SpaceStage::Filling),
            refilled: Cell::new(0),
            has_copy: Cell::new(false),
            run,
        }
    }

    /// Returns whether the removal has freed more space than the compaction of logs could have.
    fn has_refilled(&self) -> bool {
        self.refilled.get() > self.capacity / 8
    }

    async fn open(&self, network: &Network) -> Result<Handles, smalti_core::Error> {
        let config = || self.run.setup.collection_config();
        let map = |name| Files::builder(network, name).with_config(config());
        let journal = Log::builder(network, "journal").with_config(config());
        let locks = Leases::builder(network, LOCKS).with_config(config());
        let (maps, journal, locks) = try_join3(
            try_join_all(MAPS.map(|name| map(name).online_writer())),
            journal.online_writer(),
            locks.online_writer(),
        )
        .await?;
        Ok(Handles {
            maps,
            journal,
            locks,
        })
    }

    /// Limits the volume of `replica`, and checks that a part of its reserve always remains free.
    async fn limit_disk(
        &self,
        network: &Network,
        replica: &Replica,
        capacity: impl Fn() -> u64,
    ) -> Failure {
        let disk = self.run.control().disk(replica.name());
        let mut enlargement = 0;
        loop {
            // Smalti never deletes the backups that a recovery has written. As the runbook says,
            // the operator provides their space if a group cannot be replicated.
            let backups = disk
                .files()
                .into_iter()
                .filter(|(name, _)| name.ends_with(".backup"));
            let backups_len = backups.map(|(_, len)| len).sum();
            if backups_len > enlargement && self.run.has_operator.get() && lacks_space(network) {
                enlargement = backups_len;
            }
            let capacity = capacity() + enlargement;
            disk.set_faults(DiskFaults::default().with_capacity_bytes(capacity));
            let files = disk.files();
            let free = capacity.saturating_sub(files.values().sum());
            assert!(free > capacity / 32, "{free} bytes are free: {files:?}");
            assert_eq!(disk.failures(), 0, "a write has not fitted: {files:?}");
            sleep(SECOND / 10).await;
        }
    }

    async fn write(&self, replica: &Replica, handles: &Handles) -> Failure {
        let run = &self.run;
        loop {
            let stage = self.stage.get();
            let len = run.roll(if self.has_refilled() {
                10
            } else {
                VALUE_LEN_MAX
            });
            let value = Bytes::from(vec![1; len as usize]);
            let map = &handles.maps[run.roll(self.maps) as usize];
            let write = async {
                if run.roll(100) < self.log_percent {
                    handles.journal.append(value).await?;
                } else {
                    map.insert(run.unique(), value).await?;
                }
                Ok(())
            };
            let is_full = |error: &smalti_core::Error| error.kind() == ErrorKind::LimitExceeded;
            match run.member(replica).request(WRITE, write, is_full).await {
                Ok(()) if stage < SpaceStage::Removing => continue,
                Ok(()) => {
                    self.refilled.set(self.refilled.get() + len);
                    run.record_progress(WRITES, replica);
                }
                Err(error) if is_full(&error) => {
                    reached(REJECTED);
                    self.stage.set(self.stage.get().max(SpaceStage::Full));
                }
                Err(_) => {}
            }
            run.pause().await;
        }
    }

    async fn read(&self, replica: &Replica, maps: &[Writer<Files>]) -> Failure {
        loop {
            let map = &maps[self.run.roll(maps.len() as u64) as usize];
            let actor = self.run.member(replica);
            if actor.perform(READ, map.strong()).await.is_ok() {
                self.run.record_progress(READS, replica);
            }
            self.run.pause().await;
        }
    }

    async fn remove(&self, replica: &Replica, maps: &[Writer<Files>]) -> Failure {
        loop {
            let map = &maps[self.run.roll(maps.len() as u64) as usize];
            let actor = self.run.member(replica);
            if actor
                .perform(REMOVE, map.remove(self.run.unique()))
                .await
                .is_ok()
            {
                self.run.record_progress(REMOVALS, replica);
            }
            self.run.pause().await;
        }
    }

    async fn lock(&self, replica: &Replica, locks: &Leases<String>) -> Failure {
        loop {
            let key = format!("{:KEY_LEN$}", self.run.unique());
            if let Ok(lease) = self
                .run
                .member(replica)
                .perform(LOCK, locks.lock(key))
                .await
            {
                self.run.record_progress(LOCKS, replica);
                lease.release().await;
            }
            self.run.pause().await;
        }
    }

    /// Follows the runbook for a full disk, after it has acknowledged messages.
    async fn free(&self, replica: &Replica, handles: &Handles) -> Failure {
        let run = &self.run;
        let journal = &handles.journal;
        while self.stage.get() < SpaceStage::Acknowledging {
            sleep(POLL_INTERVAL).await;
        }
        while self.stage.get() == SpaceStage::Acknowledging {
            let acknowledged = async {
                let mut worker = journal.consumer_group(WORKERS).join().await?;
                worker.recv().await?.ack().await
            };
            if let Some(Ok(())) = smalti_sim::timeout(10 * SECOND, acknowledged).await {
                run.record_progress(ACKS, replica);
            }
            sleep(2 * SECOND).await;
        }
        while self.stage.get() == SpaceStage::Removing {
            let removed = async {
                for map in &handles.maps {
                    // The number of entries hardly changes, so only the sizes show the effect.
                    let view = map.strong().await?;
                    let large = view.iter().filter(|(_, value)| value.len() > 60_000);
                    map.remove_many(large.map(|(key, _)| *key)).await?;
                }
                // Another server may have deleted the consumer group already.
                let _ = journal.delete_consumer_group(WORKERS).await;
                journal
                    .set_retention(Retention::default().max_messages(1))
                    .await?;
                Ok::<_, smalti_core::Error>(())
            };
            match removed.await {
                Ok(()) => self.stage.set(SpaceStage::Removed),
                Err(_) => sleep(SECOND).await,
            }
        }
        std::future::pending().await
    }

    /// Checks that a restore is refused before it starts if it cannot fit.
    async fn restore(&self, network: &Network, replica: &Replica, map: &Writer<Files>) -> Failure {
        let is_full = || network.metrics().read().disk.is_some_and(|it| it.is_full);
        loop {
            sleep(self.run.duration(10 * SECOND, 80 * SECOND)).await;
            if !is_full() {
                continue;
            }
            let admin = network.admin();
            let mut bytes = Vec::new();
            let actor = self.run.member(replica);
            let backup = admin.backup(map.group_id(), &mut bytes);
            let has_backup = actor.perform(BACKUP, backup).await.is_ok();
            if has_backup && bytes.len() as u64 > self.capacity / 8 && is_full() {
                let backup = Backup::open(&bytes[..]).await?;
                let result = admin.restore(map.group_id(), backup).await;
                let error = result.expect_err("a restore has succeeded on a full disk");
                match error.downcast_ref() {
                    Some(BackupError::DiskFull(_)) => reached(RESTORE_REFUSED),
                    _ => assert!(!error.to_string().contains("disk"), "too late: {error}"),
                }
            }
        }
    }

    /// Opens a replica on a volume that is too small for it until the data has been removed.
    async fn copy(&self, network: &Network) -> Failure {
        while self.stage.get() < SpaceStage::Acknowledging {
            sleep(POLL_INTERVAL).await;
        }
        let builder = Files::builder(network, MAPS[0]);
        let config = self.run.setup.collection_config();
        let map = builder.with_config(config).reader().await?;
        loop {
            if lacks_space(network) {
                reached(DOWNLOAD_POSTPONED);
            }
            self.has_copy.set(map.status().is_online);
            sleep(SECOND).await;
        }
    }
}

impl Workload for SpaceWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let capacity = || {
            if is_server(&replica) || self.stage.get() == SpaceStage::Removed {
                self.capacity
            } else {
                self.capacity / 8
            }
        };
        let work = async {
            if !is_server(&replica) {
                return self.copy(&network).await;
            }
            let handles = opening(&replica, self.open(&network)).await?;
            // These messages are acknowledged once the disks are full.
            drop(handles.journal.append_many(vec![Bytes::new(); 100]).await);
            wait_for_phase(Phase::Faults).await;
            select! {
                failure = self.write(&replica, &handles) => failure,
                failure = self.read(&replica, &handles.maps) => failure,
                failure = self.remove(&replica, &handles.maps) => failure,
                failure = self.lock(&replica, &handles.locks) => failure,
                failure = self.free(&replica, &handles) => failure,
                failure = self.restore(&network, &replica, &handles.maps[0]) => failure,
            }
        };
        serve(&replica, async {
            select! {
                failure = self.limit_disk(&network, &replica, capacity) => failure,
                failure = work => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        let backlog = self.run.setup.backlog_time(VALUE_LEN_MAX);
        for operation in [READS, REMOVALS] {
            self.run.contract().permit_backlog(operation, backlog);
        }
        for operation in [READS, REMOVALS, LOCKS] {
            self.run.contract().require_progress(operation);
        }
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        let run = &self.run;
        let stage = || self.stage.get();
        control.wait_until(|| stage() == SpaceStage::Full).await;
        control.sleep(run.duration(60 * SECOND, 80 * SECOND)).await;
        self.stage.set(SpaceStage::Acknowledging);
        control.sleep(10 * SECOND).await;
        for operation in [READS, REMOVALS, LOCKS, ACKS] {
            run.every_server_writes(control, operation).await?;
        }
        self.stage.set(SpaceStage::Removing);
        let is_removed = || stage() == SpaceStage::Removed;
        run.eventually(control, "data is removed", is_removed, stage)
            .await?;
        let has_refilled = || self.has_refilled();
        run.eventually(control, "writes resume", has_refilled, || {
            self.refilled.get()
        })
        .await?;
        run.every_server_writes(control, WRITES).await?;
        let has_copy = || self.has_copy.get();
        run.eventually(control, "the reader has a copy", has_copy, stage)
            .await
    }
}
