//! The phases of a durable map.

use std::time::Duration;

use super::turn::{Measured, PIPELINED, Turn, require_all};
use crate::process::Process;
use crate::system::System;
use crate::tables::{Cell, Value};
use crate::values::{BATCH_BYTES, SMALL_LEN, State};
use crate::workload::{Mix, OVERWRITE_CYCLE, Workload};
use crate::{Result, etcd};

const BATCHES_IN_FLIGHT: usize = 32;
/// The number of puts between loading the state and measuring the footprint.
const FOOTPRINT_PUTS: u64 = 50_000;
const CLIENTS: usize = 32;

/// Writes every key once.
pub(super) fn load(turn: &mut Turn<'_>, megabytes: u64) -> Result<()> {
    let state = State::of_megabytes(megabytes);
    turn.state = state;
    turn.labels.push(("State (MB)", megabytes.to_string()));
    let workload = turn.counted(Mix::Batches, BATCHES_IN_FLIGHT, state.batches);
    let measured = turn.measure(workload)?;
    require_all(&measured.outcome, workload)?;
    let title = "Loading the state in batches of 50 kB, with the CPU time per kB";
    let kilobytes = BATCH_BYTES as f64 / 1e3;
    turn.add(title, &measured.scaled_cells("kB/s", kilobytes));
    add_members(turn, "Loading", &measured, BATCH_BYTES as f64);
    turn.prepare(turn.counted(Mix::Puts(state), PIPELINED, state.small_keys()))
}

pub(super) fn footprint(turn: &mut Turn<'_>) -> Result<()> {
    turn.prepare(turn.counted(Mix::Puts(turn.state), PIPELINED, FOOTPRINT_PUTS))?;
    if turn.system == System::Etcd {
        let servers = turn.cluster.servers.clone();
        let timeout = turn.options.timeout;
        block_on(etcd::compact(&servers), timeout)?;
        // The followers compact in the background.
        turn.settle()?;
        block_on(etcd::defragment(&servers), timeout)?;
        // The defragmentation may have caused an election.
        turn.cluster.start_clients(1)?;
    }
    turn.settle()?;
    let largest = |read: fn(&Process) -> Result<u64>| {
        let mut members = turn.cluster.members.iter();
        members.try_fold(0, |largest, member| Result::Ok(read(member)?.max(largest)))
    };
    let cells = [
        ("Memory (MB)", largest(Process::memory)?),
        ("Anonymous (MB)", largest(Process::anonymous_memory)?),
        ("Peak memory (MB)", largest(Process::peak_memory)?),
        ("Disk (MB)", turn.cluster.disk_usage()?),
        ("BTreeMap (MB)", turn.cluster.baseline_memory(turn.state)?),
    ];
    let title = format!("Footprint of the largest member after loading and {FOOTPRINT_PUTS} puts");
    turn.add(
        &title,
        &cells.map(|(name, it)| (name, Value::megabytes(it))),
    );
    Ok(())
}

fn block_on(future: impl Future<Output = Result<()>>, timeout: Duration) -> Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(timeout, future).await? })
}

pub(super) fn puts(turn: &mut Turn<'_>) -> Result<()> {
    for in_flight in [1, PIPELINED] {
        let measured = turn.measure(turn.timed(Mix::Puts(turn.state), in_flight))?;
        let title = format!("Puts of 100 B, {in_flight} in flight");
        turn.add(&title, &measured.cells("Puts/s"));
        if in_flight == PIPELINED {
            add_members(turn, &title, &measured, SMALL_LEN as f64);
        }
    }
    Ok(())
}

pub(super) fn reads(turn: &mut Turn<'_>) -> Result<()> {
    for in_flight in [1, PIPELINED] {
        let measured = turn.measure(turn.timed(Mix::Gets(turn.state), in_flight))?;
        let title =
            format!("Linearizable reads of 100 B (NATS: leader reads), {in_flight} in flight");
        turn.add(&title, &measured.cells("Reads/s"));
    }
    Ok(())
}

pub(super) fn watches(turn: &mut Turn<'_>) -> Result<()> {
    turn.cluster.start_consumer()?;
    for in_flight in [1, PIPELINED] {
        let cells = turn.deliver(turn.timed(Mix::Puts(turn.state), in_flight), 1, "Events/s")?;
        let title = format!("From a put of 100 B to a watcher, {in_flight} in flight");
        turn.add(&title, &cells);
    }
    turn.cluster.stop_consumer();
    Ok(())
}

/// Mixes single puts with batches that overwrite the state. Single puts alone would require
/// minutes to grow the log of a large state until the next snapshot.
pub(super) fn overwrite(turn: &mut Turn<'_>) -> Result<()> {
    let count = turn.state.batches * OVERWRITE_CYCLE;
    let workload = Workload {
        awaits_finish: turn.system.is_smalti(),
        ..turn.counted(Mix::Overwrite(turn.state), PIPELINED, count)
    };
    let measured = turn.measure(workload)?;
    if measured.outcome.elapsed >= workload.limit {
        turn.note("timeout while overwriting the state");
    }
    let per_cycle = BATCH_BYTES + (OVERWRITE_CYCLE - 1) * SMALL_LEN as u64;
    let per_request = per_cycle as f64 / OVERWRITE_CYCLE as f64;
    let title = "Puts of 100 B while batches overwrite the state, with the CPU time per kB";
    turn.add(title, &measured.scaled_cells("kB/s", per_request / 1e3));
    add_members(turn, "Overwriting", &measured, per_request);
    Ok(())
}

pub(super) fn restart(turn: &mut Turn<'_>) -> Result<()> {
    turn.settle()?;
    let time = turn.cluster.restart(turn.options.timeout)?;
    turn.add("Restart of a follower after kill -9", &[online_cell(time)]);
    Ok(())
}

pub(super) fn join(turn: &mut Turn<'_>) -> Result<()> {
    turn.settle()?;
    let time = turn.cluster.join(turn.options.timeout)?;
    turn.add("Join of a new member", &[online_cell(time)]);
    Ok(())
}

pub(super) fn clients(turn: &mut Turn<'_>) -> Result<()> {
    turn.cluster.start_clients(CLIENTS)?;
    turn.warm_up(Mix::Puts(turn.state))?;
    let measured = turn.measure(turn.timed(Mix::Puts(turn.state), 1))?;
    let title = format!("Puts of 100 B from {CLIENTS} clients, 1 in flight each");
    turn.add(&title, &measured.cells("Puts/s"));
    Ok(())
}

fn online_cell(time: Option<Duration>) -> Cell {
    ("Time until online (s)", Value::seconds(time))
}

/// Adds the cost for Smalti's members of a workload that writes `per_request` bytes per request.
fn add_members(turn: &mut Turn<'_>, title: &str, measured: &Measured, per_request: f64) {
    if turn.system.is_smalti() {
        let per_byte = measured.written as f64 / (measured.outcome.succeeded as f64 * per_request);
        let cells = [
            ("Written per byte (B)", Value::Median(per_byte)),
            ("Elections", Value::Total(measured.elections)),
            (
                "Members that compacted",
                Value::Median(measured.compacted as f64),
            ),
        ];
        turn.add(&format!("{title}: Smalti's members"), &cells);
    }
}
