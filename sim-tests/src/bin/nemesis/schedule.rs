//! What strikes the nodes, and when.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use rand_chacha::ChaCha8Rng;
use smalti_sim::rng::{below, between};

use crate::checker::{Findings, check};
use crate::cluster::{BOUND, Cluster, Start};
use crate::{Failure, kill_all, kill_producer, settings, versions};

/// Strikes go on for so long. The last one may take longer.
const STRIKES: Duration = Duration::from_secs(20);

/// How long clients continue after the faults, to reveal group merges and evictions that come late.
const AFTERMATH: Duration = Duration::from_secs(10);

/// So many settings of a node are changed by one restart.
const SETTINGS_AT_ONCE: usize = 7;

/// How long the bootstrap peer is gone.
const GONE: Duration = Duration::from_secs(10);

/// How much later than the others the bootstrap peer is started.
const LATE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Schedule {
    /// Some nodes are killed at once, and started again: less than half of them in memory, up to all on disk
    Kill,
    /// Some nodes, or all, stand still for up to 8 s
    Pause,
    /// Two parts do not reach each other
    Partition,
    /// One part does not reach the other, which reaches it
    OneWay,
    /// Each node reaches only two others, in a ring
    Ring,
    /// Two parts reach each other through one node alone
    Bridge,
    /// One node after the other is shut down and started again with its key, as soon as the group says that it may be
    Rolling,
    /// The same, but each comes back with another key, as a new node, and an empty disk
    RollingNewKeys,
    /// The same, but some of the settings of each are changed, until no node has a default setting left
    Settings,
    /// The same, but each comes back from another build of this tool, and then from this one again; needs --other
    Upgrade,
    /// The nodes are from another build of this tool, and each comes back from this one; needs --other. For builds after which there is no way
    /// back
    UpgradeOnly,
    /// The bootstrap peer is killed, and comes back after 10 s
    BootstrapGone,
    /// The bootstrap peer is started 15 s after the others
    BootstrapLate,
    /// All members of a durable group are killed together under full load, and restarted
    KillAll,
    /// The producer of a stream with a durable history is killed while it is sending, and restarted
    KillProducer,
    /// An application whose types change is upgraded node by node, rolled back, and upgraded again
    Versions,
}

impl Schedule {
    /// Whether it takes another build.
    pub(crate) const fn needs_other(self) -> bool {
        matches!(self, Self::Upgrade | Self::UpgradeOnly)
    }

    /// Returns whether the schedule has its own workload. Such a schedule requires durable storage
    /// and runs on loopback.
    pub(crate) const fn has_own_workload(self) -> bool {
        matches!(self, Self::KillAll | Self::KillProducer | Self::Versions)
    }

    /// Runs the schedule and checks the result.
    pub(crate) fn run(
        self,
        cluster: &mut Cluster<'_>,
        rng: &mut ChaCha8Rng,
        rounds: u32,
    ) -> Result<Findings, Failure> {
        match self {
            Self::KillAll => kill_all::run(cluster, rounds),
            Self::KillProducer => kill_producer::run(cluster, rounds),
            Self::Versions => versions::run(cluster),
            _ => {
                self.inject_faults(cluster, rng)?;
                cluster.conclude(AFTERMATH)?;
                Ok(check(&cluster.history, BOUND))
            }
        }
    }

    /// Starts all nodes and does to them what it is about, until all faults have ended. Stops before where nodes do not come
    /// back, which the cluster has noted then.
    fn inject_faults(self, cluster: &mut Cluster<'_>, rng: &mut ChaCha8Rng) -> Result<(), Failure> {
        if self == Self::UpgradeOnly {
            for number in 1..=cluster.size {
                cluster.start_of(number).is_other = true;
            }
        }
        let is_late = self == Self::BootstrapLate;
        for number in 1 + u32::from(is_late)..=cluster.size {
            cluster.start(number)?;
        }
        if is_late {
            cluster.wait(LATE)?;
            return cluster.start(1);
        }
        if !cluster.all_write()? {
            return Ok(());
        }
        if self == Self::BootstrapGone {
            cluster.kill(&[1]);
            cluster.wait(GONE)?;
            return cluster.start(1);
        }
        match self {
            Self::Settings => return change_all_settings(cluster),
            Self::Upgrade => return replace(cluster, &[true, false]),
            Self::UpgradeOnly => return replace(cluster, &[false]),
            _ => {}
        }
        let begun = Instant::now();
        while begun.elapsed() < STRIKES {
            cluster.wait(between(rng, seconds(1), seconds(3)))?;
            if !self.strike(cluster, rng)? {
                break;
            }
        }
        Ok(())
    }

    /// Strikes once, ends it, and gives whether all nodes write again.
    fn strike(self, cluster: &mut Cluster<'_>, rng: &mut ChaCha8Rng) -> Result<bool, Failure> {
        let size = cluster.size;
        let order = shuffled(rng, (1..=size).collect());
        match self {
            Self::Kill => {
                let most = if cluster.is_durable() {
                    size
                } else {
                    (size - 1) / 2
                };
                let victims = some(rng, &order, most);
                cluster.kill(victims);
                cluster.wait(between(rng, seconds(0), seconds(5)))?;
                for number in victims {
                    cluster.start(*number)?;
                }
                return cluster.all_write();
            }
            Self::Pause => {
                let victims = some(rng, &order, size);
                cluster.pause(victims, true)?;
                cluster.wait(between(rng, seconds(1), seconds(8)))?;
                cluster.pause(victims, false)?;
                return cluster.all_write();
            }
            Self::Rolling => return roll(cluster, true, |_| {}),
            Self::RollingNewKeys => return roll(cluster, false, |start| start.key += 1),
            _ => {}
        }
        let part = some(rng, &order, size - 1);
        let (half, middle) = order.split_at(size as usize / 2);
        let place = |number: u32| order.iter().position(|it| *it == number);
        match self {
            Self::Partition => cluster.connect(format!("cut off {part:?}"), |from, to| {
                part.contains(&from) == part.contains(&to)
            })?,
            Self::OneWay => cluster.connect(format!("silence {part:?}"), |from, to| {
                !part.contains(&from) || part.contains(&to)
            })?,
            Self::Bridge => {
                let bridge = middle[0];
                let what = format!("cut off {half:?}, but for node {bridge}");
                cluster.connect(what, |from, to| {
                    [from, to].contains(&bridge) || half.contains(&from) == half.contains(&to)
                })?;
            }
            _ => cluster.connect(format!("ring {order:?}"), |from, to| {
                let (Some(from), Some(to)) = (place(from), place(to)) else {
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

/// Restarts all nodes in good order, one after the other, each changed while it does not run, and gives whether all have
/// written again.
fn roll(
    cluster: &mut Cluster<'_>,
    comes_back: bool,
    change: impl Fn(&mut Start),
) -> Result<bool, Failure> {
    for number in 1..=cluster.size {
        cluster.wait_until_safe(number)?;
        cluster.shut_down(number, comes_back)?;
        change(cluster.start_of(number));
        cluster.start(number)?;
    }
    cluster.all_write()
}

fn change_all_settings(cluster: &mut Cluster<'_>) -> Result<(), Failure> {
    let mut changed = 0;
    while changed < settings::count() {
        let next = settings::count().min(changed + SETTINGS_AT_ONCE);
        let names = settings::names(changed..next).join(", ");
        cluster.fault(format!("change {names}"));
        changed = next;
        if !roll(cluster, true, |start| start.changed = changed)? {
            break;
        }
    }
    Ok(())
}

/// Puts builds in place, one after the other: the other one, or this one.
fn replace(cluster: &mut Cluster<'_>, builds: &[bool]) -> Result<(), Failure> {
    for &is_other in builds {
        let which = if is_other { "the other" } else { "this" };
        cluster.fault(format!("put {which} build in place"));
        if !roll(cluster, true, |start| start.is_other = is_other)? {
            break;
        }
    }
    Ok(())
}

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The same in an order that is drawn.
pub(crate) fn shuffled<T>(rng: &mut ChaCha8Rng, mut left: Vec<T>) -> Vec<T> {
    let mut order = Vec::new();
    while !left.is_empty() {
        let place = below(rng, left.len() as u64) as usize;
        order.push(left.swap_remove(place));
    }
    order
}

/// The first of `order`: at least one, and `most` at most.
fn some<'a>(rng: &mut ChaCha8Rng, order: &'a [u32], most: u32) -> &'a [u32] {
    &order[..1 + below(rng, u64::from(most)) as usize]
}
