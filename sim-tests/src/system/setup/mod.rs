//! The cluster, the settings and the workloads that a seed selects.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::Nat;
use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::rng::{Streams, below, between, chance};

use super::SECOND;
use super::access::Access;
use super::lasting::MinorityFault;
use super::workloads::Feature;

#[derive(Clone, Debug)]
pub(super) struct SystemSetup {
    pub(super) seed: u64,
    /// The initial number of servers.
    pub(super) replicas: usize,
    pub(super) has_reader: bool,
    /// Whether the reader also uses the groups as a client, which each server does for the map.
    pub(super) has_clients: bool,
    /// The NAT in front of the reader. If there is one, the servers are relays.
    pub(super) nat: Option<Nat>,
    pub(super) access: Access,
    /// The storage of all groups.
    pub(super) storage: Storage,
    pub(super) has_disks: bool,
    /// Whether files are damaged and disks fail.
    pub(super) has_disk_faults: bool,
    /// The factor by which the disks of all initial servers are slower than the default. With fast
    /// disks, a write is synced before its acknowledgement arrives, even if no node waits for that.
    pub(super) disk_slowdown: u32,
    pub(super) has_zones: bool,
    /// Whether the bootstrap list names three servers instead of the deployment. If there are more
    /// than three, a scale-down can remove a listed server permanently.
    pub(super) lists_servers: bool,
    pub(super) shares_dns_cache: bool,
    pub(super) skips_bootstrap_wait: bool,
    /// Whether all timeouts, sizes and intervals have their default values.
    pub(super) has_shipped_settings: bool,
    /// Whether the state machines are applied on blocking threads.
    has_blocking_apply: bool,
    /// The command timeout, or `None` for the default.
    pub(super) command_timeout: Option<Duration>,
    /// The longest pause between two operations of one workload in one process.
    pub(super) pace: Duration,
    pub(super) features: Vec<Feature>,
    pub(super) faults: FaultPlan,
    /// Whether one path loses many packets for a part of the fault phase.
    pub(super) has_lossy_path: bool,
    pub(super) lasting_fault: Option<MinorityFault>,
    /// The goodput of the links in bytes per second, if a group carries bulk traffic.
    goodput: Option<u64>,
}

impl SystemSetup {
    pub(super) fn random(seed: u64, replicas: Option<usize>) -> Self {
        let rng = &mut Streams::new(seed).stream("setup");
        let storage = pick(
            rng,
            &[Storage::Durable, Storage::Durable, Storage::InMemory],
        );
        let has_shipped_settings = seed.is_multiple_of(2);
        let command_timeout = between(rng, SECOND, 10 * SECOND);
        let features = random_features(seed, rng, storage);
        let has = |feature| features.contains(&feature);
        let has_small_disks = has(Feature::Space);
        let has_client_load = has(Feature::Clients);
        let is_expensive = features.iter().any(|it| it.is_expensive());
        let further = &mut Streams::new(seed).stream("path and lasting faults");
        let has_lossy_path = chance(further, 300_000);
        let may_lose_minority = !is_expensive || has_client_load;
        let lasting_fault = (chance(further, 400_000) && may_lose_minority)
            .then(|| pick(further, &MinorityFault::ALL));
        let has_zones = chance(rng, 200_000);
        let lists_servers = chance(rng, 400_000);
        let replicas = replicas.unwrap_or(match has_zones {
            // Full disks for minutes and large values are expensive to simulate.
            _ if is_expensive => pick(rng, &[3, 3, 4]),
            true => pick(rng, &[3, 4, 6, 7, 7]),
            false => pick(rng, &[3, 3, 3, 3, 4, 5]),
        });
        let has_clients =
            chance(&mut Streams::new(seed).stream("clients"), 600_000) || has_client_load;
        let nats = [Nat::FullCone, Nat::PortRestricted, Nat::Symmetric];
        let has_reader = chance(rng, 250_000)
            || has_clients
            || features.contains(&Feature::Intrusion)
            || has_small_disks;
        let mut setup = Self {
            seed,
            nat: (has_reader && chance(rng, 250_000)).then(|| pick(rng, &nats)),
            access: Access::random(seed, &FaultPlan::for_seed(seed)),
            replicas,
            has_zones,
            lists_servers,
            shares_dns_cache: chance(rng, 500_000),
            has_reader,
            has_clients,
            storage,
            has_disks: chance(rng, 250_000) || storage == Storage::Durable,
            disk_slowdown: pick(rng, &[1, 1, 10, 150]),
            skips_bootstrap_wait: chance(rng, 800_000) && (!lists_servers || replicas == 3),
            has_shipped_settings,
            command_timeout: (!has_shipped_settings).then_some(command_timeout),
            pace: between(rng, SECOND / 2, 2 * SECOND),
            has_blocking_apply: chance(rng, 250_000),
            has_disk_faults: chance(rng, 600_000)
                && storage == Storage::Durable
                && !has_small_disks,
            features,
            faults: FaultPlan::for_seed(seed),
            has_lossy_path,
            lasting_fault,
            goodput: None,
        };
        setup.add_further_faults();
        setup
    }

    pub(super) fn measure_goodput(&mut self) {
        let is_bulk = |it: &Feature| matches!(it, Feature::Space | Feature::Clients);
        if self.features.iter().any(is_bulk) {
            self.goodput = Some(super::goodput::measure(self.seed, self.faults.links));
        }
    }

    /// Returns the time in which one link transfers `len` bytes.
    pub(super) fn transfer_time(&self, len: u64) -> Duration {
        let goodput = self.goodput.expect("the run has bulk traffic");
        Duration::from_millis(len * 1_000 / goodput)
    }

    /// Returns the time for which one write of `len` bytes on each server can delay the other
    /// operations of the same group. A write travels to the leader, and then to the followers.
    pub(super) fn backlog_time(&self, len: u64) -> Duration {
        self.transfer_time(len * (self.replicas as u64 + 1))
    }

    pub(super) fn is_durable(&self) -> bool {
        self.storage == Storage::Durable
    }

    pub(super) fn effective_command_timeout(&self) -> Duration {
        self.command_timeout.unwrap_or(30 * SECOND)
    }

    /// Adds the classes of fault that the default swarm of users omits.
    fn add_further_faults(&mut self) {
        let plan = &mut self.faults;
        let rng = &mut Streams::new(self.seed).stream("further faults");
        plan.add_slow_nodes(rng);
        let mut churn = |ppm| {
            chance(rng, ppm).then(|| Churn {
                every: between(rng, 4 * SECOND, 20 * SECOND),
                lasts: between(rng, SECOND / 10, 10 * SECOND),
            })
        };
        plan.blackouts = churn(150_000);
        plan.slow_disks = churn(600_000).filter(|_| self.disk_slowdown == 1);
        plan.failed_syncs = churn(500_000).filter(|_| self.has_disk_faults);
        plan.failed_writes = churn(500_000).filter(|_| self.has_disk_faults);
        plan.links.buffer = pick(rng, &[SECOND / 20, plan.links.buffer, 5 * SECOND]);
    }

    /// Returns the storage that the application sets. Half of the runs in which the default is the
    /// right storage set none.
    pub(super) fn requested_storage(&self) -> Option<Storage> {
        let rng = &mut Streams::new(self.seed).stream("default storage");
        let uses_default = self.has_disks == self.is_durable() && chance(rng, 500_000);
        (!uses_default).then_some(self.storage)
    }

    /// Returns whether the reader follows the durable groups without a data directory. The reader
    /// needs one if it fills its disk, or if it opens a writer as an intruder.
    pub(super) fn has_diskless_reader(&self) -> bool {
        let needs_disk = |it: &Feature| matches!(it, Feature::Space | Feature::Intrusion);
        self.is_durable()
            && self.requested_storage().is_none()
            && !self.features.iter().any(needs_disk)
    }

    pub(super) fn consensus_config(&self) -> ConsensusConfig {
        ConsensusConfig::default().with_blocking_apply(self.has_blocking_apply)
    }

    /// Returns the configuration of a replica, or of a client that writes.
    pub(super) fn collection_config(&self) -> CollectionConfig {
        self.access.writer(self.open_config())
    }

    /// Returns the configuration of a client that lacks the write key.
    pub(super) fn read_only_config(&self) -> CollectionConfig {
        self.access.read_only(self.open_config())
    }

    /// Returns the configuration without any credentials.
    pub(super) fn open_config(&self) -> CollectionConfig {
        let mut config = CollectionConfig::default().with_consensus_config(self.consensus_config());
        if let Some(storage) = self.requested_storage() {
            config = config.with_storage(storage);
        }
        match self.command_timeout {
            Some(timeout) => config.with_command_timeout(timeout),
            None => config,
        }
    }
}

/// Selects the workloads, of which at most one is expensive.
fn random_features(seed: u64, rng: &mut ChaCha8Rng, storage: Storage) -> Vec<Feature> {
    let mut features = Vec::new();
    while features.is_empty() {
        // This feature determines the first operation, so it must not be in too many runs.
        let ppm = |it: &Feature| {
            if *it == Feature::Intrusion {
                150_000
            } else {
                300_000
            }
        };
        features.extend(Feature::ALL.into_iter().filter(|it| chance(rng, ppm(it))));
    }
    let is_selected = |label, ppm| chance(&mut Streams::new(seed).stream(label), ppm);
    let mut add = |feature, companions: &[Feature]| {
        features.retain(|it| companions.contains(it));
        features.push(feature);
    };
    if storage == Storage::Durable && is_selected("small disks", 120_000) {
        add(Feature::Space, &[Feature::Calls, Feature::Streams]);
    } else if is_selected("client load", 100_000) {
        add(Feature::Clients, &[Feature::Map, Feature::Leases]);
    }
    features
}

pub(crate) fn pick<T: Clone>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len() as u64) as usize].clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_of_ci_have_a_lossy_path_and_a_lasting_fault() {
        let setups = Vec::from_iter((0..20).map(|seed| SystemSetup::random(seed, None)));
        assert!(setups.iter().any(|it| it.has_lossy_path));
        assert!(setups.iter().any(|it| it.lasting_fault.is_some()));
    }
}
