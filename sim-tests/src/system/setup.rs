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
        let has_small_disks = storage == Storage::Durable
            && chance(&mut Streams::new(seed).stream("small disks"), 120_000);
        if has_small_disks {
            features.retain(|it| matches!(it, Feature::Calls | Feature::Streams));
            features.push(Feature::Space);
        }
        let has_client_load =
            !has_small_disks && chance(&mut Streams::new(seed).stream("client load"), 100_000);
        if has_client_load {
            features.retain(|it| matches!(it, Feature::Map | Feature::Leases));
            features.push(Feature::Clients);
        }
        let has_backlog = !has_small_disks
            && !has_client_load
            && chance(&mut Streams::new(seed).stream("backlog"), 150_000);
        if has_backlog {
            features.retain(|it| *it == Feature::Log);
            features.push(Feature::Workers);
        }
        let is_expensive = has_small_disks || has_client_load || has_backlog;
        let has_burst = !is_expensive && chance(&mut Streams::new(seed).stream("burst"), 150_000);
        if has_burst {
            features.retain(|it| *it == Feature::Streams);
            features.push(Feature::Bursts);
        }
        let has_outage = !is_expensive
            && !has_burst
            && chance(&mut Streams::new(seed).stream("outage"), 120_000);
        if has_outage {
            features.retain(|it| *it == Feature::Streams);
            features.push(Feature::Outage);
        }
        // Bulk traffic saturates the links, which delays subscriptions like a fault.
        if has_outage || (features.contains(&Feature::Streams) && !is_expensive && !has_burst) {
            features.push(Feature::FirstMessages);
        }
        let has_zones = chance(rng, 200_000);
        let lists_servers = chance(rng, 400_000);
        let replicas = replicas.unwrap_or(match has_zones {
            // Full disks for minutes and large values are expensive to simulate.
            _ if is_expensive || has_burst || has_outage => pick(rng, &[3, 3, 4]),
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
        Self {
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
            goodput: None,
        }
    }

    pub(super) fn measure_goodput(&mut self) {
        let is_bulk = |it: &Feature| matches!(it, Feature::Space | Feature::Clients);
        if self.features.iter().any(is_bulk) {
            self.goodput = Some(super::goodput::measure(self.seed, self.fault_plan().links));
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

    /// Returns the default swarm of users, with the classes that it omits.
    pub(super) fn fault_plan(&self) -> FaultPlan {
        let mut plan = FaultPlan::for_seed(self.seed);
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
        plan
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
        let config = CollectionConfig::default()
            .with_consensus_config(self.consensus_config())
            .with_storage(self.storage);
        match self.command_timeout {
            Some(timeout) => config.with_command_timeout(timeout),
            None => config,
        }
    }
}

pub(super) fn pick<T: Clone>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len() as u64) as usize].clone()
}
