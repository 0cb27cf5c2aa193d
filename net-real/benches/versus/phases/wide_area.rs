//! Latency, imports and failover on a [wide-area network](crate::wide_area).

use std::time::Duration;

use super::turn::{PIPELINED, Turn};
use crate::Result;
use crate::cluster::MEMBERS;
use crate::tables::Value;
use crate::values::{BATCH_BYTES, State};
use crate::workload::{Mix, Outcome, Workload};

/// The number of batches that the importer has in flight, which is 3.2 MB.
const BATCHES_IN_FLIGHT: usize = 64;
/// The time for which a workload runs before a measurement or a kill.
const RAMP_UP: Duration = Duration::from_secs(2);
/// The time within which a system must have replaced its leader.
const FAILOVER_TIME: Duration = Duration::from_secs(15);

pub(super) fn run(turn: &mut Turn<'_>) -> Result<()> {
    let state = State::of_megabytes(1);
    turn.state = state;
    turn.labels
        .push(("RTT (ms)", turn.options.rtt.as_millis().to_string()));
    turn.prepare(turn.counted(Mix::Puts(state), PIPELINED, state.small_keys()))?;
    turn.warm_up(Mix::Puts(state))?;
    turn.cluster.start_importer()?;
    latencies(turn, "idle")?;
    import(turn, Mix::Imports, "another map (etcd has only one)")?;
    import(turn, Mix::Batches, "the same map")?;
    failover(turn)
}

fn latencies(turn: &mut Turn<'_>, situation: &str) -> Result<()> {
    let puts = turn
        .cluster
        .run(turn.timed(Mix::Puts(turn.state), 1), |_| true)?;
    let reads = turn
        .cluster
        .run(turn.timed(Mix::Gets(turn.state), 1), |_| true)?;
    let median = |outcome: &Outcome| Value::millis(outcome.latencies.quantile(0.5));
    let cells = [
        ("Median put (ms)", median(&puts)),
        ("Longest put (ms)", Value::millis(puts.latencies.longest)),
        ("Median read (ms)", median(&reads)),
        ("Longest read (ms)", Value::millis(reads.latencies.longest)),
        ("Failed", Value::Total(puts.failed + reads.failed)),
    ];
    turn.add(
        &format!("Wide area: requests of 100 B, {situation}"),
        &cells,
    );
    Ok(())
}

fn import(turn: &mut Turn<'_>, mix: Mix, target: &str) -> Result<()> {
    let workload = Workload {
        awaits_finish: true,
        ..turn.counted(mix, BATCHES_IN_FLIGHT, 0)
    };
    turn.cluster.begin_import(workload)?;
    std::thread::sleep(RAMP_UP);
    latencies(turn, &format!("during an import into {target}"))?;
    let outcome = turn.cluster.finish_import()?;
    let megabytes = (outcome.succeeded * BATCH_BYTES) as f64 / 1e6;
    let cells = [
        ("MB/s", Value::rate(megabytes, outcome.elapsed)),
        ("Failed", Value::Total(outcome.failed)),
    ];
    turn.add(&format!("Wide area: import into {target}"), &cells);
    turn.settle()
}

fn failover(turn: &mut Turn<'_>) -> Result<()> {
    if !turn.system.is_smalti() {
        turn.cluster.start_follower_client()?;
    }
    let leader = turn.cluster.leader()?;
    let follower = Some((leader + 1) % MEMBERS);
    let workload = Workload {
        limit: RAMP_UP + FAILOVER_TIME,
        ..turn.timed(Mix::PeriodicPuts(turn.state), 1)
    };
    turn.cluster.begin(follower, workload)?;
    std::thread::sleep(RAMP_UP);
    turn.cluster.members[leader].kill();
    let outcome = turn.cluster.finish(follower, workload, |_| true)?;
    let pause = Some(outcome.latencies.longest).filter(|it| *it < FAILOVER_TIME - RAMP_UP);
    let title = "Wide area: longest pause between two puts after kill -9 of the leader";
    turn.add(title, &[("Pause (ms)", Value::millis(pause))]);
    Ok(())
}
