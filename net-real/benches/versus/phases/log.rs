//! The phases of a durable log.

use std::time::Duration;

use super::turn::{Measured, PIPELINED, Turn, cpu_cell, require_all};
use crate::Result;
use crate::cluster::MEMBERS;
use crate::consumer::{Received, between};
use crate::tables::Value;
use crate::values::SMALL_LEN;
use crate::workload::{Mix, Workload};

/// The number of messages that precede the measurements of consumers.
const BACKLOG: u64 = 200_000;
const BACKLOG_IN_FLIGHT: usize = 4_096;
/// The time from the first append of a failover to the kill.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// The time during which a failover starts appends. The last append may complete much later.
const FAILOVER_TIME: Duration = Duration::from_secs(4);
const GROWTH_LEN: usize = 16 << 10;
const GROWTH_STEP_MEGABYTES: u64 = 500;

/// Appends the backlog, unless an earlier phase has done so.
fn fill(turn: &mut Turn<'_>) -> Result<()> {
    if turn.messages == 0 {
        let workload = turn.counted(Mix::Appends(SMALL_LEN), BACKLOG_IN_FLIGHT, BACKLOG);
        let measured = produce(turn, workload)?;
        require_all(&measured.outcome, workload)?;
        let title = format!("{BACKLOG} appends of 100 B, {BACKLOG_IN_FLIGHT} in flight");
        turn.add(&title, &measured.cells("Appends/s"));
    }
    Ok(())
}

fn produce(turn: &mut Turn<'_>, workload: Workload) -> Result<Measured> {
    let measured = turn.measure(workload)?;
    turn.messages += measured.outcome.sent();
    Ok(measured)
}

/// Starts a consumer, and waits until it has received the whole log exactly once.
fn catch_up(turn: &mut Turn<'_>) -> Result<Received> {
    turn.cluster.start_consumer()?;
    let received = turn.receive()?;
    let lost = received.lost;
    let duplicated = received.duplicated;
    if lost + duplicated > 0 {
        return Err(format!("{lost} messages were lost and {duplicated} duplicated").into());
    }
    Ok(received)
}

/// The CPU time includes the start of the consumer's process.
pub(super) fn consume(turn: &mut Turn<'_>) -> Result<()> {
    fill(turn)?;
    turn.settle()?;
    let cpu_time = turn.cluster.cpu_time()?;
    let received = catch_up(turn)?;
    let elapsed = between(received.started, received.ended);
    let cells = [
        ("Messages/s", Value::rate(received.count as f64, elapsed)),
        cpu_cell(turn.cluster.cpu_time()? - cpu_time, received.count),
    ];
    let title = format!("Consuming {BACKLOG} messages of 100 B, from the oldest");
    turn.add(&title, &cells);
    turn.cluster.stop_consumer();
    Ok(())
}

pub(super) fn acknowledge(turn: &mut Turn<'_>) -> Result<()> {
    fill(turn)?;
    // The first request creates the consumer group.
    turn.prepare(turn.counted(Mix::Processing(1), 1, 1))?;
    let mut left = turn.messages - 1;
    for len in [1, 256] {
        let measured = turn.measure(Workload {
            count: left / len,
            ..turn.timed(Mix::Processing(len as usize), 1)
        })?;
        left -= measured.outcome.sent() * len;
        let title = format!("Acknowledged messages of 100 B, with the latency per batch of {len}");
        turn.add(&title, &measured.scaled_cells("Messages/s", len as f64));
    }
    Ok(())
}

pub(super) fn latency(turn: &mut Turn<'_>) -> Result<()> {
    let measured = produce(turn, turn.timed(Mix::Appends(SMALL_LEN), 1))?;
    turn.add(
        "Appends of 100 B, 1 in flight",
        &measured.cells("Appends/s"),
    );
    catch_up(turn)?;
    let cells = turn.deliver(turn.timed(Mix::Appends(SMALL_LEN), 1), 1, "Messages/s")?;
    turn.add("From an append of 100 B to a consumer, 1 in flight", &cells);
    turn.cluster.stop_consumer();
    Ok(())
}

pub(super) fn append(turn: &mut Turn<'_>) -> Result<()> {
    for (size, len) in [("100 B", SMALL_LEN), ("1 KiB", 1 << 10)] {
        let measured = produce(turn, turn.timed(Mix::Appends(len), PIPELINED))?;
        let title = format!("Appends of {size}, {PIPELINED} in flight");
        turn.add(&title, &measured.cells("Appends/s"));
    }
    Ok(())
}

/// Kills the leader, restarts it, and then kills the member from which the consumer reads.
pub(super) fn failover(turn: &mut Turn<'_>) -> Result<()> {
    catch_up(turn)?;
    let leader = turn.cluster.leader()?;
    kill(turn, leader, "the leader")?;
    let time = turn.cluster.restart_member(leader, turn.options.timeout)?;
    time.ok_or("timeout while the killed member restarted")?;
    catch_up(turn)?;
    let source = turn.cluster.source()?;
    kill(turn, source, "the consumer's source")
}

/// Kills a member during deduplicated appends. Without a client, a surviving member appends.
fn kill(turn: &mut Turn<'_>, victim: usize, name: &str) -> Result<()> {
    let workload = Workload {
        limit: FAILOVER_TIME,
        ..turn.timed(Mix::DeduplicatedAppends, 1)
    };
    let producer = Some((victim + 1) % MEMBERS);
    turn.cluster.begin(producer, workload)?;
    std::thread::sleep(KILL_DELAY);
    let was_leader = turn.cluster.leader()? == victim;
    let was_source = turn.cluster.source()? == victim;
    turn.cluster.members[victim].kill();
    let outcome = turn.cluster.finish(producer, workload, |_| true)?;
    if let Some(error) = outcome.error {
        return Err(format!("the appends did not resume after killing {name}: {error}").into());
    }
    turn.messages += outcome.succeeded;
    let received = turn.receive()?;
    let cells = [
        ("Was leader", Value::Total(was_leader.into())),
        ("Was source", Value::Total(was_source.into())),
        (
            "Append pause (ms)",
            Value::millis(outcome.latencies.longest),
        ),
        ("Consumer pause (ms)", Value::millis(received.pause)),
        ("Lost", Value::Total(received.lost)),
        ("Duplicated", Value::Total(received.duplicated)),
        ("Reordered", Value::Total(received.reordered)),
    ];
    let title = format!("Longest pauses after kill -9 of {name}, 1 append in flight");
    turn.add(&title, &cells);
    if turn.system.is_smalti() && received.lost + received.duplicated + received.reordered > 0 {
        return Err("the consumer has lost, duplicated or reordered messages".into());
    }
    Ok(())
}

pub(super) fn growth(turn: &mut Turn<'_>) -> Result<()> {
    let mut megabytes = 0;
    let total = turn.options.log_megabytes;
    while megabytes < total {
        megabytes = total.min(megabytes + GROWTH_STEP_MEGABYTES);
        let count = (megabytes * 1_000_000).div_ceil(GROWTH_LEN as u64) - turn.messages;
        let workload = turn.counted(Mix::Appends(GROWTH_LEN), PIPELINED, count);
        let measured = produce(turn, workload)?;
        require_all(&measured.outcome, workload)?;
        let mut cells = measured.cells("Appends/s").to_vec();
        let headers = ["RSS 1 (MB)", "RSS 2 (MB)", "RSS 3 (MB)"];
        for (header, member) in headers.into_iter().zip(&turn.cluster.members) {
            cells.push((header, Value::megabytes(member.anonymous_memory()?)));
        }
        let disk = Value::megabytes(turn.cluster.disk_usage()?);
        cells.push(("Largest disk usage (MB)", disk));
        turn.labels.truncate(1);
        turn.labels.push(("Log (MB)", megabytes.to_string()));
        let title = "Growth with messages of 16 KiB, and each member's anonymous RSS";
        turn.add(title, &cells);
    }
    turn.settle()?;
    let restart = turn.cluster.restart(turn.options.timeout)?;
    let join = turn.cluster.join(turn.options.timeout)?;
    let cells = [
        ("Follower after kill -9 (s)", Value::seconds(restart)),
        ("New member (s)", Value::seconds(join)),
    ];
    turn.add("Time until a member is online with the whole log", &cells);
    Ok(())
}
