//! Derives the theme and the cluster of a schedule from its seed.

use std::fmt;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::{Config, LeadershipPreference, ReplicationLimits, Storage};
use smalti_core::internal::InternalSettings;
use smalti_sim::faults::{Latency, LinkFaults};
use smalti_sim::rng::{MILLION, Streams, below, between, chance};
use smalti_sim::time::SimTime;

use crate::Options;
use crate::raft::chaos::FinalNetwork;
use crate::raft::clients::RaftWorkload;
use crate::raft::cluster::RaftSetup;
use crate::raft::jobs::JobSettings;
use crate::raft::network::DeliveryMode;
use crate::raft::plan::{generate_bonds, generate_config, generate_workload, healthy_links};

/// The maximum number of operations of all `Load` actions together.
const OPERATIONS_MAX: u64 = 150;

/// The part of the protocol on which a schedule concentrates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Theme {
    /// Each new leader is hit by a fault, with few requests in between.
    LeaderStorm,
    /// A random subset of the actions runs under load (Groce et al. 2012, *Swarm Testing*).
    Swarm,
    Membership,
    CatchUp,
    /// Two generations that were created independently meet.
    Merge,
    /// An in-memory group repeatedly loses its majority.
    Recovery,
    /// A member restarts from an old copy of its store.
    Rollback,
    /// A durable follower restarts without knowing which of its entries are committed.
    Restart,
}

impl Theme {
    pub(super) fn of_seed(seed: u64) -> Self {
        match below(&mut Streams::new(seed).stream("theme"), 100) {
            0..3 => Self::Restart,
            3..46 => Self::LeaderStorm,
            46..54 => Self::Swarm,
            54..63 => Self::Membership,
            63..73 => Self::CatchUp,
            73..83 => Self::Merge,
            83..92 => Self::Recovery,
            _ => Self::Rollback,
        }
    }
}

/// The state of the cluster at the first action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InitialState {
    /// All nodes have just started.
    Starting,
    /// The first node has created the group, and the others are down.
    Alone,
    /// The group has all of its voters.
    Formed,
    /// This number of nodes is partitioned from the others, and both sides have a generation.
    Separated(u32),
}

/// The parameters of a run.
#[derive(Debug)]
pub(super) struct ScheduleSetup {
    pub(super) cluster: RaftSetup,
    pub(super) links: LinkFaults,
    pub(super) initial: InitialState,
    pub(super) final_network: FinalNetwork,
}

impl ScheduleSetup {
    pub(super) fn generate(seed: u64, options: &Options) -> Self {
        let theme = Theme::of_seed(seed);
        let rng = &mut Streams::new(seed).stream("setup");
        let voters = match theme {
            // If two of three voters are lost, there are no survivors that could disagree.
            Theme::Recovery => pick(rng, &[3, 5, 5, 5]),
            Theme::Rollback => pick(rng, &[3, 3, 3, 3, 3, 5]),
            _ => pick(rng, &[3, 3, 3, 5]),
        };
        let voters = options.nodes.unwrap_or(voters);
        let learners = match theme {
            Theme::Membership => pick(rng, &[0, 1, 2, 2]),
            Theme::Restart => 0,
            _ => pick(rng, &[0, 0, 0, 1, 2]),
        };
        let nodes = voters + learners;
        let config = config_for(theme, voters, rng).with_mutant(options.mutant);
        let unit = config.election_timeout;
        let initial = match (theme, below(rng, 8)) {
            (Theme::Merge, _) => {
                InitialState::Separated(1 + below(rng, u64::from(nodes) - 1) as u32)
            }
            (Theme::Rollback | Theme::Recovery | Theme::Restart, _) | (_, 2..) => {
                InitialState::Formed
            }
            (_, 1) => InitialState::Alone,
            (_, 0) => InitialState::Starting,
        };
        let mut preferences = vec![LeadershipPreference::Normal; nodes as usize];
        if learners > 0 && chance(rng, 200_000) {
            preferences[voters as usize] = LeadershipPreference::Observer;
        }
        let mut bonds = generate_bonds(rng, &config);
        if theme == Theme::Restart {
            // A stream delivers no message of the previous bond.
            bonds.delivery = DeliveryMode::Datagrams;
        }
        let cluster = RaftSetup {
            nodes,
            preferences,
            bonds,
            workload: RaftWorkload {
                operations_max: OPERATIONS_MAX,
                ..generate_workload(rng, nodes)
            },
            operations: None,
            disk: (unit / 4_000, unit / 1_000 * (1 << below(rng, 7))),
            is_canonical: chance(rng, 500_000),
            is_mixed: chance(rng, 300_000),
            chunk_len: pick(rng, &[64, 1 << 16]),
            jobs: JobSettings::generate(rng),
            batch_window: unit / 100 * below(rng, 8).saturating_sub(5) as u32,
            creation_is_known: chance(rng, 500_000) && theme != Theme::Merge,
            until: SimTime::ZERO,
            config,
        };
        let latency = unit / 400 * (1 << below(rng, 6));
        let links = healthy_links().with_latency(Latency {
            min: latency / 2,
            mean: latency,
            max: between(rng, latency, latency * 8),
        });
        Self {
            cluster,
            links: disturb(links, pick(rng, &[0, 0, 10_000, 50_000]), unit),
            initial,
            final_network: match below(rng, 10) {
                // This check takes about as long as the rest of a run.
                0 => FinalNetwork::Sparse,
                1..=3 => FinalNetwork::FaultyMinority,
                _ => FinalNetwork::Healthy,
            },
        }
    }
}

impl fmt::Display for ScheduleSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RaftSetup { nodes, config, .. } = &self.cluster;
        let storage = match config.storage {
            Storage::Durable => "durable",
            Storage::InMemory => "in-memory",
        };
        write!(
            f,
            "{nodes} {storage} nodes, at most {} voters, election timeout {:.0?}",
            config.max_voters, config.election_timeout
        )?;
        if self.cluster.replication_limits() != ReplicationLimits::DEFAULT {
            f.write_str(", low replication limits")?;
        }
        Ok(())
    }
}

fn config_for(theme: Theme, voters: u32, rng: &mut ChaCha8Rng) -> Config {
    let mut config = generate_config(rng, voters);
    let durable_ppm = match theme {
        Theme::Recovery => 0,
        Theme::Rollback | Theme::Restart => MILLION,
        _ => 700_000,
    };
    config.storage = if chance(rng, durable_ppm) {
        Storage::Durable
    } else {
        Storage::InMemory
    };
    if chance(rng, 400_000) || (theme == Theme::CatchUp && chance(rng, 500_000)) {
        config.snapshot_interval = 1 + below(rng, 8);
        *config.log_window_mut() = below(rng, config.snapshot_interval * 2);
    }
    if theme == Theme::Restart {
        // A member must be able to fall far behind between two snapshots.
        config.snapshot_interval = 8 + below(rng, 3);
        *config.log_window_mut() = 0;
        config.replication_mut().catch_up_entries = 2;
    }
    if theme == Theme::Recovery && chance(rng, 500_000) {
        // A recovery without proof can then start before a recovery with proof has completed.
        let unit = config.election_timeout;
        config.recover_after = Some(between(rng, unit, unit * 3));
    }
    config
}

/// Adds the loss, duplication and reordering of packets, each with a probability of `ppm`.
pub(super) fn disturb(links: LinkFaults, ppm: u32, delay: Duration) -> LinkFaults {
    let links = links.with_loss_ppm(ppm).with_duplicate_ppm(ppm);
    links.with_reorder_ppm(ppm).with_reorder_delay(delay)
}

/// Returns a random element of `choices`.
pub(super) fn pick<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len() as u64) as usize]
}
