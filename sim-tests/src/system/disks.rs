//! Damages files and makes disks fail, and requires each server to repair itself.
//!
//! A damaged server counts as failed until an audit of its files finds all retained data intact.
//! Damage alone permits no loss. If it affects a majority, the groups may wait for the
//! operator.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_core::Network;
use smalti_core::runtime::Disk;
use smalti_core::testing::audit_store;
use smalti_sim::disk::{DiskFaults, FileDamage};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, operation_enabled, phase, reached, sleep,
};

use super::dynamic::{Stage, TENANTS};
use super::excuses::UNAUDITED_FILES;
use super::run::{SystemRun, server_index};
use super::setup::pick;
use super::{SECOND, SERVERS};

const FAULTS_MAX: u64 = 4;

/// The longest time for which a disk fails. A node that starts retries for a little longer.
const FAILURE_MAX: Duration = Duration::from_secs(6);

const REPAIRED: &str = "a server repaired its files";
const SUSPENDED: &str = "a server was suspended";
const DISK_FULL: &str = "a server used the reserve of its disk";
pub(super) const COVERAGE: &[&str] = &[REPAIRED, SUSPENDED, DISK_FULL];

#[derive(Clone, Copy, Debug)]
enum DiskFault {
    /// Damages a file whose name starts with this prefix. The server may be killed afterwards, so
    /// that it finds the damage at its start.
    Damage(&'static str, FileDamage, bool),
    ReadErrors(u32),
    NoDescriptors,
    /// Another process fills the volume.
    Full,
    /// The volume has this many percent of its used space left.
    Shrunk(u64),
}

impl DiskFault {
    fn random(rng: &mut ChaCha8Rng) -> Self {
        // Only one copy of the identity is ever damaged, because a node needs the other.
        let files = [
            "wal-",
            "wal-",
            "wal-",
            "events-",
            "events-",
            "snapshot-",
            "identity-1",
            "r",
        ];
        match below(rng, 10) {
            0 => Self::ReadErrors(pick(rng, &[20_000, 300_000, 1_000_000])),
            1 => Self::NoDescriptors,
            2 => Self::Full,
            3 => Self::Shrunk(below(rng, 20)),
            _ => Self::Damage(
                pick(rng, &files),
                pick(rng, &FileDamage::ALL),
                chance(rng, 500_000),
            ),
        }
    }
}

/// The workload that injects the faults and audits the servers.
pub(super) struct DiskWorkload {
    run: SystemRun,
    /// The latest result of each server's audit in the final phase.
    audits: RefCell<BTreeMap<String, Result<(), String>>>,
}

impl DiskWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        let audits = RefCell::default();
        Self { run, audits }
    }

    fn begin(&self, control: &Control, name: &str, fault: DiskFault) {
        let disk = control.disk(name);
        let host = server_index(name).expect("it is a server");
        let faults = DiskFaults::default();
        match fault {
            DiskFault::Damage(prefix, damage, _) => {
                let prefix = format!("data/{prefix}");
                let mut files: Vec<_> = disk.files().into_keys().collect();
                files.retain(|file| file.starts_with(&prefix));
                if let Some(file) = files.get(self.run.roll(files.len().max(1) as u64) as usize) {
                    tracing::info!(name, file, ?damage, "damaging a file");
                    disk.damage(file, damage);
                    self.run.contract().set_damaged(host, true);
                }
                return;
            }
            DiskFault::ReadErrors(ppm) => disk.set_faults(faults.with_read_error_ppm(ppm)),
            DiskFault::NoDescriptors => disk.set_out_of_descriptors(true),
            DiskFault::Full => disk.set_full(true),
            DiskFault::Shrunk(percent) => {
                let used: u64 = disk.files().values().sum();
                disk.set_faults(faults.with_capacity_bytes(used + used * percent / 100));
            }
        }
        self.run.contract().set_failing_disk(host, true);
    }

    fn end(&self, control: &Control, name: &str) {
        let disk = control.disk(name);
        let host = server_index(name).expect("it is a server");
        disk.set_faults(DiskFaults::default());
        disk.set_out_of_descriptors(false);
        disk.set_full(false);
        self.run.contract().set_failing_disk(host, false);
    }

    fn audit(&self, network: &Network, replica: &Replica) -> Result<(), String> {
        if let Some(reasons) = network.metrics().read().not_ready() {
            return Err(reasons);
        }
        if !server_index(replica.name()).is_some_and(|host| self.run.dynamic.serves_all(host)) {
            return Err("a group is unavailable".to_owned());
        }
        let copy = self.run.control().disk(replica.name()).duplicate();
        let copy: Arc<dyn Disk> = copy.mount_directory("data").expect("the copy is new");
        let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
        audit_store(network, || Ok(copy)).map_err(|error| error.to_string())
    }
}

impl Workload for DiskWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let Some(host) = server_index(replica.name()) else {
            return Ok(());
        };
        let name = replica.name().to_owned();
        loop {
            sleep(self.run.duration(SECOND / 2, 2 * SECOND)).await;
            let metrics = network.metrics().read();
            if metrics.groups.iter().any(|it| it.status.flags.is_suspended) {
                reached(SUSPENDED);
            }
            if metrics.disk.is_some_and(|disk| disk.is_full) {
                reached(DISK_FULL);
            }
            let is_damaged = self.run.contract().is_damaged(host);
            if phase() == Phase::Check && self.audits.borrow().get(&name) != Some(&Ok(())) {
                let result = self.audit(&network, &replica);
                self.audits.borrow_mut().insert(name.clone(), result);
            } else if is_damaged {
                match self.audit(&network, &replica) {
                    Ok(()) => self.run.contract().set_damaged(host, false),
                    Err(damage) => tracing::debug!(damage, "the files are not repaired yet"),
                }
            }
            if metrics.disk.is_some_and(|disk| disk.repairs > 0) {
                reached(REPAIRED);
            }
        }
    }

    async fn faults(&self, control: &Control, until: Duration) -> AppResult {
        let servers = control.deployment(SERVERS);
        let streams = Streams::new(self.run.setup.seed);
        for number in 0..=below(&mut streams.stream("disk faults"), FAULTS_MAX) {
            let rng = &mut streams.stream(&format!("disk fault {number}"));
            control.sleep(between(rng, SECOND, 10 * SECOND)).await;
            let mut victims = servers.replicas();
            if !chance(rng, 150_000) {
                victims = vec![pick(rng, &victims)];
            }
            let fault = DiskFault::random(rng);
            let lasts = between(rng, SECOND / 10, FAILURE_MAX);
            let description = format!("{fault:?} on {victims:?} for {lasts:.1?}");
            if control.elapsed() >= until || !operation_enabled(description) {
                continue;
            }
            for name in &victims {
                self.begin(control, name, fault);
            }
            match fault {
                DiskFault::Damage(_, _, true) => {
                    victims.retain(|name| control.is_up(name));
                    servers.kill(victims.clone());
                    control.sleep(lasts / 4).await;
                    let current = servers.replicas();
                    let restarted = victims.iter().filter(|name| current.contains(name));
                    servers.start(restarted.cloned().collect::<Vec<_>>());
                }
                DiskFault::Damage(..) => {}
                _ => control.sleep(lasts).await,
            }
            for name in &victims {
                self.end(control, name);
            }
        }
        Ok(())
    }

    async fn check(&self, control: &Control) -> AppResult {
        let servers = control.deployment(SERVERS).replicas();
        // The audit skips a stored group that requires tickets, unless the application opens it.
        let deleted = [Stage::Deleting, Stage::Deleted, Stage::Abandoned];
        if self.run.setup.access.validator().is_some()
            && !self.run.dynamic.find(TENANTS, &deleted).is_empty()
        {
            reached(UNAUDITED_FILES.name);
        }
        let audits = || self.audits.borrow().clone();
        let are_intact = || servers.iter().all(|it| audits().get(it) == Some(&Ok(())));
        let goal = "each server alone stores all retained data";
        self.run.eventually(control, goal, are_intact, audits).await
    }
}
