//! The deployment, the features and the disruptions that a seed selects.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_sim::faults::Latency;
use smalti_sim::rng::{Streams, below, between, chance};

use super::SECOND;
use crate::system::pick;

/// Half of the longest round trip that the promises cover.
const LATENCY_MAX: Duration = Duration::from_millis(15);

/// A part of the library that the application uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    Map,
    Log,
    Leases,
    Calls,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeFault {
    Crash,
    Pause,
    Partition,
    SlowCpu,
    LossyPaths,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    /// The leader of one of the groups, if there is a group.
    Leader,
    AnyServer,
    Visitor,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Disruption {
    RollingRestart,
    SurgeUpdate,
    BlueGreenUpdate,
    Scale(usize),
    Fault {
        victim: Victim,
        fault: NodeFault,
        lasts: Duration,
    },
}

#[derive(Clone, Debug)]
pub(super) struct AvailabilitySetup {
    pub(super) seed: u64,
    /// The initial number of servers.
    pub(super) servers: usize,
    pub(super) is_durable: bool,
    pub(super) latency: Latency,
    /// Whether the bootstrap list names three servers instead of the deployment.
    pub(super) lists_servers: bool,
    pub(super) has_fixed_addresses: bool,
    pub(super) shares_dns_cache: bool,
    pub(super) probe_period: Duration,
    /// The longest pause between two operations of one kind in one process. Long pauses let the
    /// groups become quiescent and the connections idle.
    pub(super) pace: Duration,
    pub(super) services: Vec<Service>,
    pub(super) disruptions: Vec<Disruption>,
}

impl AvailabilitySetup {
    pub(super) fn random(seed: u64, servers: Option<usize>) -> Self {
        let rng = &mut Streams::new(seed).stream("setup");
        let mut services = Vec::new();
        while services.is_empty() {
            let all = [Service::Map, Service::Log, Service::Leases, Service::Calls];
            services.extend(all.into_iter().filter(|_| chance(rng, 250_000)));
        }
        let jittered = Latency {
            min: LATENCY_MAX / 3,
            mean: LATENCY_MAX * 2 / 3,
            max: LATENCY_MAX,
        };
        let [near, far] = [LATENCY_MAX / 15, LATENCY_MAX].map(Latency::constant);
        let has_groups = services != [Service::Calls];
        let lists_servers = chance(rng, 300_000);
        let count = 1 + u32::from(chance(rng, 250_000));
        let disruptions = (0..count).map(|_| Disruption::random(rng, lists_servers));
        Self {
            seed,
            disruptions: disruptions.collect(),
            servers: servers.unwrap_or(pick(rng, &[3, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 7])),
            is_durable: chance(rng, 600_000),
            latency: pick(rng, &[near, jittered, jittered, far, far, far, far, far]),
            lists_servers,
            has_fixed_addresses: chance(rng, 300_000),
            // An update then waits for the TTL, which is expensive with groups.
            shares_dns_cache: chance(rng, if has_groups { 50_000 } else { 300_000 }),
            probe_period: pick(rng, &[SECOND / 5, SECOND]),
            pace: pick(rng, &[SECOND / 2, SECOND, 2 * SECOND, 6 * SECOND]),
            services,
        }
    }

    pub(super) fn uses(&self, service: Service) -> bool {
        self.services.contains(&service)
    }
}

impl Disruption {
    fn random(rng: &mut ChaCha8Rng, lists_servers: bool) -> Self {
        use NodeFault::{Crash, LossyPaths, Partition, Pause, SlowCpu};
        let lasts = pick(rng, &[SECOND, 5 * SECOND, 5 * SECOND, 15 * SECOND]);
        let lasts = between(rng, Duration::ZERO, lasts);
        let (victim, faults): (_, &[_]) = match below(rng, 12) {
            // New servers could not find each other if all listed servers were replaced.
            0 if !lists_servers => return Self::SurgeUpdate,
            1 if !lists_servers => return Self::BlueGreenUpdate,
            0..=3 => return Self::RollingRestart,
            4 | 5 => return Self::Scale(pick(rng, &[3, 4, 5, 5, 7])),
            // The other nodes cannot tell a pause or a partition from a crash.
            6 | 7 => (Victim::Leader, &[Crash, Crash, Crash, Pause, Partition]),
            8 | 9 => (Victim::AnyServer, &[Crash, Crash, Crash, Pause, Partition]),
            _ => (
                Victim::Visitor,
                &[Crash, Pause, Partition, SlowCpu, LossyPaths],
            ),
        };
        Self::Fault {
            victim,
            fault: pick(rng, faults),
            lasts,
        }
    }
}
