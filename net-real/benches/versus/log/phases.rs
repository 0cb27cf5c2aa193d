//! The measurements of the log workload. Each phase starts with an empty log in a new cluster.

use std::time::Duration;

use super::{Appends, FINISH_TIMEOUT, Received, Work};
use crate::Result;
use crate::cluster::{Cluster, MEMBERS, System};
use crate::options::Options;
use crate::phases::{SETTLE_TIMEOUT, millis, number, rate, seconds};
use crate::process::{Process, wait_for};
use crate::protocol::Command;
use crate::tables::{Cell, Tables};
use crate::workload::{GRACE, Outcome, SMALL_LEN};

pub(crate) const SETUP: &str = "\
The Producer column shows where the producer runs. A client is a separate process that stores
nothing and is connected to the leader. Each consumer is a separate process that stores nothing and
sends no acknowledgements. The NATS consumer is an ordered push consumer that is connected to the
server that hosts it. NATS clients detect a killed server immediately from a closed TCP connection,
and retry every 100 ms. Smalti uses its failure detector. A worker runs in the producer's process,
and waits for the confirmation of each batch's acknowledgements. The NATS worker uses a durable pull
consumer with three replicas.";

/// The title, the message size and the number of appends in flight of each throughput measurement.
const THROUGHPUTS: [(&str, usize, usize); 3] = [
    ("Appends of 100 B, 256 in flight", SMALL_LEN, 256),
    ("Appends of 100 B, 4,096 in flight", SMALL_LEN, 4_096),
    ("Appends of 1 KiB, 256 in flight", 1 << 10, 256),
];
const CONSUMED_MESSAGES: u64 = 250_000;
/// The time from the first append of a failover to the kill.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// The time during which a failover starts appends. The last append may complete much later.
const FAILOVER_TIME: Duration = Duration::from_secs(4);
const GROWTH_LEN: usize = 16 << 10;
const GROWTH_STEP_MEGABYTES: u64 = 500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogPhase {
    Append,
    Latency,
    Consume,
    Acknowledge,
    Failover,
    Growth,
}

impl LogPhase {
    pub(crate) const ALL: [Self; 6] = [
        Self::Append,
        Self::Latency,
        Self::Consume,
        Self::Acknowledge,
        Self::Failover,
        Self::Growth,
    ];
    pub(crate) const DEFAULT: [Self; 5] = [
        Self::Append,
        Self::Latency,
        Self::Consume,
        Self::Acknowledge,
        Self::Failover,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::Latency => "latency",
            Self::Consume => "consume",
            Self::Acknowledge => "acknowledge",
            Self::Failover => "failover",
            Self::Growth => "growth",
        }
    }

    pub(crate) fn includes(self, system: System) -> bool {
        self != Self::Growth || system == System::Smalti
    }
}

/// Starts a cluster, and runs one phase.
pub(crate) fn run(
    system: System,
    phase: LogPhase,
    options: &Options,
    tables: &mut Tables,
) -> Result<()> {
    let mut turn = LogTurn {
        cluster: Cluster::start(system, options)?,
        next: 0,
        producer: match system {
            System::Smalti if phase == LogPhase::Failover => "surviving voter",
            System::Smalti => "leader",
            _ => "client",
        },
        system,
        options,
        tables,
    };
    match phase {
        LogPhase::Append => turn.throughput(),
        LogPhase::Latency => turn.latency(),
        LogPhase::Consume => turn.consume(),
        LogPhase::Acknowledge => turn.acknowledge(),
        LogPhase::Failover => [true, false]
            .into_iter()
            .try_for_each(|it| turn.failover(it)),
        LogPhase::Growth => turn.growth(),
    }
}

struct LogTurn<'a> {
    cluster: Cluster,
    /// The number of the next message.
    next: u64,
    /// The process in which the producer runs.
    producer: &'static str,
    system: System,
    options: &'a Options,
    tables: &'a mut Tables,
}

impl LogTurn<'_> {
    fn throughput(&mut self) -> Result<()> {
        for (title, len, in_flight) in THROUGHPUTS {
            self.settle()?;
            let outcome = self.append(self.appends(len, in_flight))?;
            let cells = [
                ("Appends/s", rate(outcome.puts, 1.0, &outcome)),
                ("MB/s", rate(outcome.puts * len as u64, 1e6, &outcome)),
                ("p99 (ms)", millis(outcome.p99)),
                ("Failed", outcome.failed.to_string()),
            ];
            self.add(title, &cells);
        }
        Ok(())
    }

    fn latency(&mut self) -> Result<()> {
        let mut consumer = self.cluster.start_consumer()?;
        self.settle()?;
        self.append(self.appends(SMALL_LEN, 1))?;
        let end_to_end = self.receive_all(&mut consumer)?.outcome;
        drop(consumer);
        let append = self.append(self.appends(SMALL_LEN, 1))?;
        let cells = [
            ("Append median (ms)", millis(append.median)),
            ("Append p99 (ms)", millis(append.p99)),
            ("End-to-end median (ms)", millis(end_to_end.median)),
            ("End-to-end p99 (ms)", millis(end_to_end.p99)),
            ("Failed", append.failed.to_string()),
        ];
        self.add("Latency of 100 B, 1 in flight", &cells);
        Ok(())
    }

    fn consume(&mut self) -> Result<()> {
        self.fill(CONSUMED_MESSAGES, SMALL_LEN, 4_096)?;
        self.settle()?;
        let mut consumer = self.cluster.start_consumer()?;
        let outcome = self.receive_all(&mut consumer)?.outcome;
        let cells = [
            ("Messages", self.next.to_string()),
            ("Messages/s", rate(self.next, 1.0, &outcome)),
            ("MB/s", rate(self.next * SMALL_LEN as u64, 1e6, &outcome)),
        ];
        self.add("Consuming messages of 100 B, from the oldest", &cells);
        Ok(())
    }

    fn acknowledge(&mut self) -> Result<()> {
        self.fill(CONSUMED_MESSAGES, SMALL_LEN, 4_096)?;
        for batch_len in [1, 256] {
            self.settle()?;
            let (count, limit) = (self.next, self.options.duration);
            let outcome = self.cluster.work(
                Work {
                    count,
                    batch_len,
                    limit,
                },
                limit + FINISH_TIMEOUT,
            )?;
            let cells = [
                ("Messages/s", rate(outcome.puts, 1.0, &outcome)),
                ("Median batch (ms)", millis(outcome.median)),
                ("p99 (ms)", millis(outcome.p99)),
            ];
            self.add(
                &format!("Acknowledged messages of 100 B, in batches of {batch_len}"),
                &cells,
            );
        }
        Ok(())
    }

    /// Kills the leader or the consumer's source during deduplicated appends. Restarts the leader.
    fn failover(&mut self, kills_leader: bool) -> Result<()> {
        let mut consumer = self.cluster.start_consumer()?;
        // Catching up with the earlier messages must not count as a pause.
        self.receive_all(&mut consumer)?;
        let (title, victim) = if kills_leader {
            ("kill -9 of the leader", self.cluster.leader()?)
        } else {
            let source = self.cluster.source(&mut consumer)?;
            ("kill -9 of the consumer's source", source)
        };
        let appends = Appends {
            limit: FAILOVER_TIME,
            is_deduplicated: true,
            ..self.appends(SMALL_LEN, 1)
        };
        let producer = (victim + 1) % MEMBERS;
        self.cluster.start_appends(producer, appends)?;
        std::thread::sleep(KILL_DELAY);
        let was_leader = self.cluster.leader()? == victim;
        let was_source = self.cluster.source(&mut consumer)? == victim;
        self.cluster.members[victim].kill();
        let outcome = self.finish(producer, appends)?;
        if outcome.failed > 0 {
            return Err(format!("the appends did not resume after {title}").into());
        }
        let received = self.receive(&mut consumer)?;
        let cells = [
            ("Was leader", was_leader.to_string()),
            ("Was source", was_source.to_string()),
            ("Append pause (ms)", millis(outcome.longest)),
            ("Consumer pause (ms)", millis(received.pause)),
            ("Messages", outcome.puts.to_string()),
            ("Lost", received.lost.to_string()),
            ("Duplicated", received.duplicated.to_string()),
            ("Reordered", received.reordered.to_string()),
        ];
        self.add(
            &format!("Longest pauses after {title}, 1 append in flight"),
            &cells,
        );
        if self.system.is_smalti() && received.lost + received.duplicated + received.reordered > 0 {
            return Err("the consumer has lost, duplicated or reordered messages".into());
        }
        if kills_leader {
            let time = self.cluster.restart_member(victim, self.options.timeout)?;
            time.ok_or("timeout while the killed member restarted")?;
        }
        Ok(())
    }

    fn growth(&mut self) -> Result<()> {
        let (mut megabytes, total) = (0, self.options.log_megabytes);
        while megabytes < total {
            megabytes = total.min(megabytes + GROWTH_STEP_MEGABYTES);
            let count = (megabytes * 1_000_000).div_ceil(GROWTH_LEN as u64) - self.next;
            let outcome = self.fill(count, GROWTH_LEN, 256)?;
            let mut cells = vec![
                ("Log (MB)", megabytes.to_string()),
                ("MB/s", rate(count * GROWTH_LEN as u64, 1e6, &outcome)),
                ("Longest wait (ms)", millis(outcome.longest)),
            ];
            let headers = ["RSS 1 (MB)", "RSS 2 (MB)", "RSS 3 (MB)"];
            for (header, member) in headers.into_iter().zip(&self.cluster.members) {
                cells.push((header, number(member.anonymous_memory()? as f64 / 1e6)));
            }
            let disk = self.cluster.disk_usage()?;
            cells.push(("Largest disk usage (MB)", number(disk as f64 / 1e6)));
            self.add(
                "Growth with messages of 16 KiB, and each member's anonymous RSS",
                &cells,
            );
        }
        self.settle()?;
        let restart = self.cluster.restart(self.options.timeout)?;
        let join = self.cluster.join(self.options.timeout)?;
        let cells = [
            ("Log (MB)", total.to_string()),
            ("Follower after kill -9 (s)", seconds(restart)),
            ("New member (s)", seconds(join)),
        ];
        self.add("Time until a member is online with the whole log", &cells);
        Ok(())
    }

    /// Returns appends that run for the configured duration.
    fn appends(&self, len: usize, in_flight: usize) -> Appends {
        Appends {
            first: self.next,
            count: u64::MAX,
            len,
            in_flight,
            limit: self.options.duration,
            is_deduplicated: false,
        }
    }

    /// Appends exactly `count` messages.
    fn fill(&mut self, count: u64, len: usize, in_flight: usize) -> Result<Outcome> {
        let outcome = self.append(Appends {
            count,
            limit: self.options.timeout,
            ..self.appends(len, in_flight)
        })?;
        if outcome.puts < count {
            return Err(
                format!("only {} of {count} appends succeeded in time", outcome.puts).into(),
            );
        }
        Ok(outcome)
    }

    fn append(&mut self, appends: Appends) -> Result<Outcome> {
        let leader = self.cluster.leader()?;
        self.cluster.start_appends(leader, appends)?;
        self.finish(leader, appends)
    }

    fn finish(&mut self, member: usize, appends: Appends) -> Result<Outcome> {
        let timeout = appends.limit + FINISH_TIMEOUT + GRACE;
        let outcome = self.cluster.finish_appends(member, timeout)?;
        self.next += outcome.puts + outcome.failed;
        Ok(outcome)
    }

    /// Waits until `consumer` has received all messages or has timed out.
    fn receive(&self, consumer: &mut Process) -> Result<Received> {
        consumer.send(&Command::Expect(self.next))?;
        let received = wait_for(FINISH_TIMEOUT + GRACE, || {
            consumer.check()?;
            Ok(consumer.reports().received.take())
        })?;
        Ok(received.ok_or("timeout while waiting for the consumer")?)
    }

    /// Waits until `consumer` has received all messages, and fails if any is lost or duplicated.
    fn receive_all(&self, consumer: &mut Process) -> Result<Received> {
        let received = self.receive(consumer)?;
        let (lost, duplicated) = (received.lost, received.duplicated);
        if lost + duplicated > 0 {
            return Err(format!("{lost} messages were lost and {duplicated} duplicated").into());
        }
        Ok(received)
    }

    fn settle(&mut self) -> Result<()> {
        if !self.cluster.settle(SETTLE_TIMEOUT)? {
            let note = format!("{}: the members were still writing", self.system);
            self.tables.note(note);
        }
        Ok(())
    }

    fn add(&mut self, title: &str, cells: &[Cell]) {
        let labels = [
            ("System", self.system.to_string()),
            ("Producer", self.producer.to_owned()),
        ];
        self.tables.add(title, &labels, cells);
    }
}
