//! The schedule `soak`: all features run together for a long time, with one fault in each round.
//!
//! The application's live data is bounded, so the resources of each process must level off.

pub(crate) mod client;
mod samples;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use clap::ValueEnum as _;
use rand_chacha::ChaCha8Rng;
use smalti_sim::rng::{below, between};

use self::client::Feature;
use self::samples::{RESOURCES, Sample, find_growth};
use crate::checker::{CheckReport, check};
use crate::cluster::{ProcessCluster, RESUME_TIMEOUT, STEP_TIMEOUT};
use crate::history::{Event, node_of};
use crate::node::Workload;
use crate::schedule::Schedule;
use crate::{Failure, Options, orders};

/// The number of nodes that are never restarted, because a restart hides a leak.
const LONG_LIVED: u32 = 2;

/// The minimum length of a round, which consists of a fault, the recovery and a sample.
const ROUND: Duration = Duration::from_secs(30);

const MINUTES_DEFAULT: u64 = 60;

/// The shortest run whose first third is long enough to fill the bounded caches and tables.
const MINUTES_TO_LEVEL_OFF: u64 = 60;

/// The number of strong reads per node. Checking a read takes time in proportion to all writes.
const READS: u32 = 120;

pub(crate) fn run(
    cluster: &mut ProcessCluster<'_>,
    rng: &mut ChaCha8Rng,
    options: &Options,
) -> Result<CheckReport, Failure> {
    let minutes = options.minutes.unwrap_or(MINUTES_DEFAULT);
    let duration = Duration::from_secs(60 * minutes);
    let mut file = File::create(&options.samples)?;
    writeln!(file, "{}", Sample::header())?;
    cluster.read_interval = duration / READS;
    for number in 1..=cluster.size {
        cluster.start_workload(number, Workload::Soak)?;
    }
    await_progress(cluster)?;

    let mut samples = Vec::new();
    while cluster.elapsed() < duration {
        let start = cluster.history.len();
        let end = cluster.elapsed() + ROUND;
        inject_fault(cluster, rng)?;
        await_progress(cluster)?;
        cluster.wait(end.saturating_sub(cluster.elapsed()))?;
        for number in 1..=cluster.size {
            let sample = Sample::take(cluster, number, start)?;
            writeln!(file, "{}", sample.row())?;
            if number <= LONG_LIVED {
                println!("{sample}");
                samples.push(sample);
            }
        }
    }

    cluster.conclude(Duration::ZERO)?;
    let mut report = check(&cluster.history, RESUME_TIMEOUT);
    if minutes >= MINUTES_TO_LEVEL_OFF {
        report.violations.extend(growing_resources(&samples));
    } else {
        println!("growth is not checked in runs of less than {MINUTES_TO_LEVEL_OFF} minutes");
    }
    match orders::drain(cluster) {
        // The cluster has recorded the violation, and the report may contain further ones.
        Ok(()) | Err(Failure::Violation) => Ok(report),
        Err(error) => Err(error),
    }
}

/// Injects and repairs a random fault.
fn inject_fault(cluster: &mut ProcessCluster<'_>, rng: &mut ChaCha8Rng) -> Result<(), Failure> {
    use Schedule::{Bridge, Kill, OneWay, Partition, Pause, Ring, Rolling, RollingNewKeys};
    let restarts = [Kill, Kill, Rolling, RollingNewKeys];
    let faults = [&restarts[..], &[Pause, Partition, OneWay, Ring, Bridge]].concat();
    let fault = faults[below(rng, faults.len() as u64) as usize];
    if !restarts.contains(&fault) {
        return fault.inject_fault(cluster, rng).map(drop);
    }
    let victim = LONG_LIVED + 1 + below(rng, u64::from(cluster.size - LONG_LIVED)) as u32;
    cluster.wait_until_others_are_ready(victim)?;
    match fault {
        Kill => cluster.kill(&[victim]),
        _ => cluster.shut_down(victim, fault == Rolling)?,
    }
    if fault == RollingNewKeys {
        std::fs::remove_dir_all(cluster.data_directory(victim))?;
        cluster.start_of(victim).key += 1;
    }
    cluster.wait(between(rng, Duration::ZERO, Duration::from_secs(10)))?;
    cluster.start(victim)
}

/// Waits until each feature has completed an operation on each node that runs it. A timeout is a
/// violation, but the run continues.
fn await_progress(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    let mut missing = BTreeSet::new();
    for feature in Feature::value_variants() {
        let nodes = (1..=cluster.size).filter(|number| feature.runs_on(*number));
        missing.extend(nodes.map(|number| (*feature, number)));
    }
    let mut seen = cluster.history.len();
    let has_progressed = cluster.wait_until(STEP_TIMEOUT, |cluster| {
        for entry in &cluster.history[seen..] {
            if let Event::Completed(feature, _) = entry.event {
                let node = node_of(entry.client);
                missing.retain(|it| it.0 != feature || (it.1 != node && !feature.is_shared()));
            }
        }
        seen = cluster.history.len();
        missing.is_empty()
    })?;
    if !has_progressed {
        cluster.fail(format!("no progress within {STEP_TIMEOUT:?}: {missing:?}"));
    }
    Ok(())
}

/// Describes each resource of a long-lived node that has not levelled off.
fn growing_resources(samples: &[Sample]) -> Vec<String> {
    let mut violations = Vec::new();
    for node in 1..=LONG_LIVED {
        for (index, resource) in RESOURCES.iter().enumerate() {
            let own = samples.iter().filter(|sample| sample.node == node);
            let series: Vec<u64> = own.map(|sample| sample.resources[index]).collect();
            if let Some((from, to)) = find_growth(&series) {
                violations.push(format!(
                    "{resource} of node {node} grew from {from} to {to}"
                ));
            }
        }
    }
    violations
}
