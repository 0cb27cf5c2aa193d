//! The fault schedules.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use rand_chacha::ChaCha8Rng;
use smalti_sim::rng::{below, between};

use crate::checker::{CheckReport, check};
use crate::cluster::{ProcessCluster, RESUME_TIMEOUT, StartParameters};
use crate::{
    Failure, Options, availability, disks, kill_all, orders, settings, soak, upgrade, versions,
};

/// How long new faults are injected. The last fault may end later.
const FAULT_PHASE: Duration = Duration::from_secs(20);

/// How long clients continue after the faults, to reveal delayed group merges and evictions.
const AFTERMATH: Duration = Duration::from_secs(10);

/// The number of settings that each restart changes.
const SETTINGS_PER_RESTART: usize = 7;

/// The downtime of the bootstrap peer.
const BOOTSTRAP_DOWNTIME: Duration = Duration::from_secs(10);

/// The delay with which the bootstrap peer starts after the other nodes.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Schedule {
    /// Kill and restart several nodes simultaneously: a minority in memory, up to all on disk
    Kill,
    /// Pause some or all nodes for up to 8 s
    Pause,
    /// Partition the nodes into two sides
    Partition,
    /// Partition the nodes in one direction only
    OneWay,
    /// Connect each node to only two neighbours, in a ring
    Ring,
    /// Connect two sides through a single node
    Bridge,
    /// Restart one node at a time with its key, as soon as the other nodes are ready
    Rolling,
    /// Like `rolling`, but each node returns as a new node, with a new key and an empty disk
    RollingNewKeys,
    /// Like `rolling`, but change some settings at each restart, until no default setting remains
    Settings,
    /// Like `rolling`, but upgrade from another build of this tool and then roll back, while
    /// further nodes create groups; requires --other
    Upgrade,
    /// Kill the bootstrap peer and restart it after 10 s
    BootstrapGone,
    /// Start the bootstrap peer 15 s after the other nodes
    BootstrapLate,
    /// Kill all members of a durable group together under full load, and restart them
    KillAll,
    /// Upgrade, roll back and upgrade again an application whose types change, one node at a time
    Versions,
    /// Restart and scale the servers while they and a client write, read, call and hold leases;
    /// requires at least 4 nodes
    Availability,
    /// Process keyed orders in a consumer group during a rolling update, a kill and an outage of
    /// the database; takes two minutes
    Orders,
    /// Damage each kind of file of one node in each way, and make its disk fail; takes ten minutes,
    /// and requires strace and the permission to trace a process
    Disks,
    /// Run all features under faults, and check that memory, descriptors, threads and disk usage
    /// level off; takes an hour
    Soak,
}

impl Schedule {
    /// Returns whether the schedule requires another build.
    pub(crate) const fn needs_other(self) -> bool {
        matches!(self, Self::Upgrade)
    }

    /// Returns whether the schedule has its own workload. Such a schedule requires durable storage.
    pub(crate) const fn has_own_workload(self) -> bool {
        matches!(
            self,
            Self::KillAll
                | Self::Versions
                | Self::Availability
                | Self::Orders
                | Self::Disks
                | Self::Soak
        )
    }

    /// Returns whether the schedule runs on loopback, and therefore does not require root.
    pub(crate) const fn runs_on_loopback(self) -> bool {
        (self.has_own_workload() && !matches!(self, Self::Availability | Self::Soak))
            || self.needs_other()
    }

    /// Runs the schedule and checks the result.
    pub(crate) fn run(
        self,
        cluster: &mut ProcessCluster<'_>,
        rng: &mut ChaCha8Rng,
        options: &Options,
    ) -> Result<CheckReport, Failure> {
        match self {
            Self::KillAll => kill_all::run(cluster, options.rounds),
            Self::Versions => versions::run(cluster),
            Self::Availability => availability::run(cluster),
            Self::Orders => orders::run(cluster),
            Self::Disks => disks::run(cluster, rng),
            Self::Soak => soak::run(cluster, rng, options),
            _ => {
                self.inject_faults(cluster, rng)?;
                cluster.conclude(AFTERMATH)?;
                Ok(check(&cluster.history, RESUME_TIMEOUT))
            }
        }
    }

    /// Starts all nodes and injects the schedule's faults, all of which have ended on return.
    /// Returns early if nodes do not resume writing, which the cluster records as a violation.
    fn inject_faults(
        self,
        cluster: &mut ProcessCluster<'_>,
        rng: &mut ChaCha8Rng,
    ) -> Result<(), Failure> {
        if self.needs_other() {
            for number in 1..=cluster.size {
                cluster.start_of(number).is_other = true;
            }
        }
        let is_late = self == Self::BootstrapLate;
        for number in 1 + u32::from(is_late)..=cluster.size {
            cluster.start(number)?;
        }
        if is_late {
            cluster.wait(BOOTSTRAP_DELAY)?;
            return cluster.start(1);
        }
        if !cluster.all_write()? {
            return Ok(());
        }
        if self == Self::BootstrapGone {
            cluster.kill(&[1]);
            cluster.wait(BOOTSTRAP_DOWNTIME)?;
            return cluster.start(1);
        }
        match self {
            Self::Settings => return change_all_settings(cluster),
            Self::Upgrade => return upgrade::upgrade_and_roll_back(cluster),
            _ => {}
        }
        let begun = Instant::now();
        while begun.elapsed() < FAULT_PHASE {
            cluster.wait(between(rng, seconds(1), seconds(3)))?;
            if !self.inject_fault(cluster, rng)? {
                break;
            }
        }
        Ok(())
    }

    /// Injects and repairs one fault, and returns whether all nodes resumed writing.
    pub(crate) fn inject_fault(
        self,
        cluster: &mut ProcessCluster<'_>,
        rng: &mut ChaCha8Rng,
    ) -> Result<bool, Failure> {
        let size = cluster.size;
        let order = shuffled(rng, (1..=size).collect());
        match self {
            Self::Kill => {
                let most = if cluster.is_durable() {
                    size
                } else {
                    (size - 1) / 2
                };
                let victims = random_prefix(rng, &order, most);
                cluster.kill(victims);
                cluster.wait(between(rng, seconds(0), seconds(5)))?;
                for number in victims {
                    cluster.start(*number)?;
                }
                return cluster.all_write();
            }
            Self::Pause => {
                let victims = random_prefix(rng, &order, size);
                cluster.pause(victims, true)?;
                cluster.wait(between(rng, seconds(1), seconds(8)))?;
                cluster.pause(victims, false)?;
                return cluster.all_write();
            }
            Self::Rolling => return rolling_restart(cluster, true, |_| {}),
            Self::RollingNewKeys => return rolling_restart(cluster, false, |start| start.key += 1),
            _ => {}
        }
        let part = random_prefix(rng, &order, size - 1);
        let (half, middle) = order.split_at(size as usize / 2);
        let position = |number: u32| order.iter().position(|it| *it == number);
        match self {
            Self::Partition => cluster.connect(format!("partition {part:?}"), |from, to| {
                part.contains(&from) == part.contains(&to)
            })?,
            Self::OneWay => cluster
                .connect(format!("block outgoing packets of {part:?}"), |from, to| {
                    !part.contains(&from) || part.contains(&to)
                })?,
            Self::Bridge => {
                let bridge = middle[0];
                let description = format!("partition {half:?}, except through node {bridge}");
                cluster.connect(description, |from, to| {
                    [from, to].contains(&bridge) || half.contains(&from) == half.contains(&to)
                })?;
            }
            _ => cluster.connect(format!("ring {order:?}"), |from, to| {
                let (Some(from), Some(to)) = (position(from), position(to)) else {
                    return false;
                };
                [1, order.len() - 1].contains(&from.abs_diff(to))
            })?,
        }
        cluster.wait(between(rng, seconds(3), seconds(10)))?;
        cluster.connect("connect all".to_owned(), |_, _| true)?;
        cluster.all_write()
    }
}

/// Performs a graceful rolling restart, applying `change` to each node while it is down. Returns
/// whether all nodes resumed writing.
fn rolling_restart(
    cluster: &mut ProcessCluster<'_>,
    comes_back: bool,
    change: impl Fn(&mut StartParameters),
) -> Result<bool, Failure> {
    for number in 1..=cluster.size {
        restart(cluster, number, comes_back, &change)?;
    }
    cluster.all_write()
}

/// Restarts a node gracefully once the others are ready, and applies `change` while it is down.
pub(crate) fn restart(
    cluster: &mut ProcessCluster<'_>,
    number: u32,
    comes_back: bool,
    change: impl Fn(&mut StartParameters),
) -> Result<(), Failure> {
    cluster.wait_until_others_are_ready(number)?;
    cluster.shut_down(number, comes_back)?;
    change(cluster.start_of(number));
    cluster.start(number)
}

fn change_all_settings(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    let mut changed = 0;
    while changed < settings::count() {
        let next = settings::count().min(changed + SETTINGS_PER_RESTART);
        let names = settings::names(changed..next).join(", ");
        cluster.fault(format!("change {names}"));
        changed = next;
        if !rolling_restart(cluster, true, |start| start.changed = changed)? {
            break;
        }
    }
    Ok(())
}

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns the elements in random order.
pub(crate) fn shuffled<T>(rng: &mut ChaCha8Rng, mut left: Vec<T>) -> Vec<T> {
    let mut order = Vec::new();
    while !left.is_empty() {
        let position = below(rng, left.len() as u64) as usize;
        order.push(left.swap_remove(position));
    }
    order
}

/// Returns a random prefix of `order` with 1 to `most` elements.
fn random_prefix<'a>(rng: &mut ChaCha8Rng, order: &'a [u32], most: u32) -> &'a [u32] {
    &order[..1 + below(rng, u64::from(most)) as usize]
}
