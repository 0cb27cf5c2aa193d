//! Encodes a node's metrics in the OpenMetrics text format.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use smalti_base::text::{Name, escape_within};

use super::{
    Direction, DiskMetrics, FunctionMetrics, FunctionRole, GroupMetrics, HistogramSnapshot,
    Metrics, MetricsSnapshot, StreamMetrics,
};
use crate::groups::metrics::StateMachineReport;
use crate::logs::{ConsumerStatus, LogStats};

impl Metrics {
    /// The HTTP content type of the output of [`encode`](Self::encode).
    pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

    /// Returns all metrics in the OpenMetrics text format. Requires the `prometheus` feature.
    ///
    /// Use this method to serve the metrics from the application's own `/metrics` route. The text
    /// ends with the line `# EOF`. Append it after the application's own metrics, and omit `# EOF`
    /// from those. The text is also valid in Prometheus's text format 0.0.4, so an existing route
    /// keeps its content type. A route that serves only this text uses
    /// [`CONTENT_TYPE`](Self::CONTENT_TYPE).
    ///
    /// The cost grows with the number of groups, streams and functions, so cache the text if
    /// untrusted clients can reach the route.
    ///
    /// # Examples
    /// ```
    /// fn metrics_page(network: &smalti::Network, orders: u64) -> String {
    ///     let own = format!("# TYPE orders counter\norders_total {orders}\n");
    ///     own + &network.metrics().encode()
    /// }
    /// ```
    #[must_use]
    pub fn encode(&self) -> String {
        self.read().encode()
    }
}

impl MetricsSnapshot {
    /// Returns this snapshot in the format of [`Metrics::encode`]. Requires the `prometheus`
    /// feature.
    #[must_use]
    pub fn encode(self) -> String {
        of(self)
    }
}

type Labels<'a, const N: usize> = [(&'static str, &'a str); N];

/// Encodes a snapshot as OpenMetrics text.
fn of(mut reading: MetricsSnapshot) -> String {
    let streams = reading.streams.iter_mut();
    let streams = streams.map(|it| (it.direction, it.stream.short(), &mut it.name));
    disambiguate(streams.collect());
    let groups = reading.groups.iter_mut();
    let groups = groups.map(|it| (Direction::Produced, it.group.short(), &mut it.name));
    disambiguate(groups.collect());
    let functions = reading.functions.iter_mut().map(|it| {
        let direction = match it.served {
            FunctionRole::Handler => Direction::Produced,
            FunctionRole::Caller => Direction::Consumed,
        };
        (direction, it.function.short(), &mut it.name)
    });
    disambiguate(functions.collect());
    let mut registry = Registry::with_prefix("smalti");
    registry.register_collector(Box::new(SnapshotCollector(reading)));
    let mut text = String::new();
    encode(&mut text, &registry).expect("writing to a String cannot fail");
    text
}

/// Appends the id to each duplicate name, because Prometheus treats equal labels as one series.
fn disambiguate(mut named: Vec<(Direction, String, &mut Name)>) {
    named.sort_by(|one, other| (one.0, &*one.2).cmp(&(other.0, &*other.2)));
    for duplicates in named.chunk_by_mut(|one, other| (one.0, &*one.2) == (other.0, &*other.2)) {
        if duplicates.len() > 1 {
            for (_, id, name) in duplicates {
                **name = format!("{} {id}", &***name).into();
            }
        }
    }
}

#[derive(Debug)]
struct SnapshotCollector(MetricsSnapshot);

impl Collector for SnapshotCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let MetricsSnapshot {
            network,
            peer,
            name,
            peers,
            unreachable_bootstrap_peers,
            clock_behind,
            pauses,
            orphaned_handles,
            violations,
            refusals,
            disk_writes,
            slow_syncs,
            disk,
            streams,
            groups,
            functions,
            ..
        } = &self.0;
        let mut metrics = MetricsWriter(&mut encoder);
        // Expose the network's id instead of its name. If the network has no secret, any host that
        // learns the name can join.
        let network = network.short();
        let peer = peer.to_string();
        let version = env!("CARGO_PKG_VERSION");
        let labels = [
            ("network", &*network),
            ("peer", &*peer),
            ("name", name.as_deref().unwrap_or_default()),
            ("version", version),
        ];
        // An application may serve this text in Prometheus's own format, which has no type `info`.
        // Prometheus would then reject the whole page.
        let help = "Always 1. The labels are the identity and version of the node.";
        metrics.gauge("node_info", help, [(labels, 1)])?;
        let series = [(no_labels(), *peers as u64)];
        metrics.gauge(
            "peers",
            "Number of other nodes in this node's catalog.",
            series,
        )?;
        let outages = unreachable_bootstrap_peers.iter();
        let outages = outages.map(|(peer, outage)| ([("peer", &**peer)], outage.as_secs()));
        let help = "How long a bootstrap peer has been unreachable. Absent if it is reachable.";
        metrics.gauge("bootstrap_unreachable_seconds", help, outages)?;
        let series = [(no_labels(), clock_behind.as_secs())];
        let help =
            "Whole seconds by which this node's clock is behind most peers, or 0 if less than 10.";
        metrics.gauge("clock_behind_seconds", help, series)?;
        let help = "Periods in which the runtime was blocked or the process was paused.";
        metrics.histogram("pause", help, [(no_labels(), pauses)])?;
        let series = [(no_labels(), *orphaned_handles as u64)];
        let help = "Handles that remained after the last Network was dropped without a shutdown.";
        metrics.gauge("orphaned_handles", help, series)?;
        let series = [(no_labels(), *violations)];
        let help = "Protocol violations by peers, each of which closed a connection.";
        metrics.counter("protocol_violations", help, None, series)?;
        let refusals = refusals.iter();
        let refusals = refusals.map(|(reason, count)| ([("reason", reason.as_str())], *count));
        let help = "Connections and requests that the node has refused.";
        metrics.counter("refusals", help, None, refusals)?;
        if let Some(writes) = disk_writes {
            let help = "Latency of durable writes.";
            metrics.histogram("disk_write", help, [(no_labels(), writes)])?;
        }
        if let Some(count) = slow_syncs {
            let help = "Durable writes that took more than 0.5 s.";
            metrics.counter("disk_slow_syncs", help, None, [(no_labels(), *count)])?;
        }
        if let Some(disk) = disk {
            encode_disk(&mut metrics, disk)?;
        }
        encode_streams(&mut metrics, streams)?;
        encode_functions(&mut metrics, functions)?;
        encode_logs(&mut metrics, groups)?;
        encode_state_machines(&mut metrics, groups)?;
        encode_groups(&mut metrics, groups)
    }
}

fn encode_disk(metrics: &mut MetricsWriter<'_, '_>, disk: &DiskMetrics) -> fmt::Result {
    let one = |value| [(no_labels(), value)];
    let help = "Size of the files in the data directory.";
    metrics.gauge("disk_used_bytes", help, one(disk.used))?;
    if let Some(space) = disk.space {
        let help = "Size of the volume that holds the data directory.";
        metrics.gauge("disk_capacity_bytes", help, one(space.capacity))?;
        metrics.gauge(
            "disk_free_bytes",
            "Free space on that volume.",
            one(space.free),
        )?;
    }
    let help = "1 if this node rejects new data for lack of space.";
    metrics.gauge("disk_full", help, one(disk.is_full.into()))?;
    let help = "Times that damage was found in a group or in a shared file.";
    metrics.counter("disk_damage", help, None, one(disk.damage_found))?;
    let help = "Completed repairs of such damage.";
    metrics.counter("disk_repairs", help, None, one(disk.repairs))
}

fn encode_streams(metrics: &mut MetricsWriter<'_, '_>, streams: &[StreamMetrics]) -> fmt::Result {
    let direction = |it: &StreamMetrics| match it.direction {
        Direction::Produced => "produced",
        Direction::Consumed => "consumed",
    };
    let of = |count: fn(&StreamMetrics) -> u64| {
        streams.iter().map(move |it| {
            let labels = [("stream", &*it.name), ("direction", direction(it))];
            (labels, count(it))
        })
    };
    let help = "Stream messages, counted once per consumer.";
    metrics.counter("stream_messages", help, None, of(|it| it.messages))?;
    let help = "Encoded size of stream messages.";
    metrics.counter("stream", help, Some(&Unit::Bytes), of(|it| it.bytes))?;
    let consumed = || {
        streams
            .iter()
            .filter(|it| it.direction == Direction::Consumed)
    };
    let missed = consumed().map(|it| ([("stream", &*it.name)], it.missed));
    let help = "Messages that consumers of this node have missed.";
    metrics.counter("stream_missed_messages", help, None, missed)?;
    let retained = || streams.iter().filter_map(|it| Some((it, it.retained?)));
    let messages = retained().map(|(it, retained)| ([("stream", &*it.name)], retained.messages));
    let help = "Messages that this node's producers retain for late consumers.";
    metrics.gauge("stream_kept_messages", help, messages)?;
    let bytes = retained().map(|(it, retained)| ([("stream", &*it.name)], retained.bytes));
    let help = "Size of the retained messages, in memory or on disk.";
    metrics.gauge("stream_kept_bytes", help, bytes)?;
    let delays = consumed().map(|it| ([("stream", &*it.name)], &it.delays));
    let help = "Age of messages on arrival, according to the clocks of the two nodes.";
    metrics.histogram("stream_delay", help, delays)
}

fn encode_functions(
    metrics: &mut MetricsWriter<'_, '_>,
    functions: &[FunctionMetrics],
) -> fmt::Result {
    let side = |it: &FunctionMetrics| match it.served {
        FunctionRole::Handler => "handler",
        FunctionRole::Caller => "caller",
    };
    let calls = functions
        .iter()
        .map(|it| ([("function", &*it.name), ("side", side(it))], &it.calls));
    let help = "Latency of calls until their first reply.";
    metrics.histogram("function_call", help, calls)?;
    let refused = functions
        .iter()
        .map(|it| ([("function", &*it.name), ("side", side(it))], it.refused));
    let help = "Calls that were refused or had no reply.";
    metrics.counter("function_refused_calls", help, None, refused)
}

/// The name, the help text and the accessor of a gauge of `T`.
type Gauge<T> = (&'static str, &'static str, fn(&T) -> u64);

fn encode_logs(metrics: &mut MetricsWriter<'_, '_>, groups: &[GroupMetrics]) -> fmt::Result {
    let logs = || {
        groups
            .iter()
            .filter_map(|it| Some((&*it.name, it.log.as_ref()?)))
    };
    let gauges: [Gauge<LogStats>; 4] = [
        (
            "log_first_offset",
            "Offset of the oldest retained message.",
            |it| it.offsets.start,
        ),
        ("log_next_offset", "Offset of the next message.", |it| {
            it.offsets.end
        }),
        (
            "log_size_bytes",
            "Size of this node's copy of the messages.",
            |it| it.bytes,
        ),
        ("log_producers", "Number of named producers.", |it| {
            it.producers
        }),
    ];
    for (name, help, value) in gauges {
        metrics.gauge(
            name,
            help,
            logs().map(|(log, it)| ([("group", log)], value(it))),
        )?;
    }
    let gauges: [Gauge<ConsumerStatus>; 5] = [
        (
            "consumer_group_lag",
            "Messages that are neither acknowledged nor dead letters.",
            |it| it.lag,
        ),
        (
            "consumer_group_pending",
            "Messages that are in flight or wait for a retry or a worker.",
            |it| it.pending,
        ),
        (
            "consumer_group_waiting",
            "Messages that wait for their key.",
            |it| it.waiting,
        ),
        (
            "consumer_group_dead_letters",
            "Messages that no worker could process.",
            |it| it.dead_letters,
        ),
        (
            "consumer_group_highest_attempt",
            "The highest number of attempts of a pending message.",
            |it| it.highest_attempt.into(),
        ),
    ];
    let values = |value: fn(&ConsumerStatus) -> u64| {
        logs().flat_map(move |(log, stats)| {
            let groups = stats.consumer_groups.iter();
            groups.map(move |(name, it)| ([("group", log), ("consumer_group", &**name)], value(it)))
        })
    };
    for (name, help, value) in gauges {
        metrics.gauge(name, help, values(value))?;
    }
    metrics.counter(
        "consumer_group_unreadable",
        "Deliveries whose message the worker could not decode or read.",
        None,
        values(|it| it.unreadable),
    )
}

fn encode_state_machines(
    metrics: &mut MetricsWriter<'_, '_>,
    groups: &[GroupMetrics],
) -> fmt::Result {
    let gauges: [Gauge<StateMachineReport>; 5] = [
        (
            "state_machine_version",
            "Version of the state machine that this node runs.",
            |it| it.version.into(),
        ),
        (
            "state_machine_required_version",
            "Highest version that an applied command has required.",
            |it| it.highest_required_version.into(),
        ),
        (
            "state_machine_timers",
            "Number of timers that are set.",
            |it| it.timers,
        ),
        (
            "state_machine_first_offset",
            "Offset of the oldest retained event.",
            |it| it.events.start,
        ),
        (
            "state_machine_next_offset",
            "Offset of the next event.",
            |it| it.events.end,
        ),
    ];
    for (name, help, value) in gauges {
        let values = groups
            .iter()
            .filter_map(|it| Some(([("group", &*it.name)], value(it.state_machine.as_ref()?))));
        metrics.gauge(name, help, values)?;
    }
    Ok(())
}

/// The name, the help text and the accessor of a per-group metric.
type GroupMetric<'a, T> = (&'static str, &'static str, fn(&'a GroupMetrics) -> T);

fn encode_groups(metrics: &mut MetricsWriter<'_, '_>, groups: &[GroupMetrics]) -> fmt::Result {
    let gauges: [GroupMetric<u64>; 15] = [
        (
            "group_leads",
            "1 if this node is the leader of the group.",
            |it| it.status.is_leader().into(),
        ),
        (
            "group_online",
            "1 if this node serves commands and queries.",
            |it| it.status.is_online.into(),
        ),
        (
            "group_has_quorum",
            "1 if this node knows a leader and has not detected a loss of quorum.",
            |it| it.status.has_quorum().into(),
        ),
        (
            "group_conflict",
            "1 if this node knows of a conflict between generations that waits for an operator.",
            |it| it.status.conflict.is_some().into(),
        ),
        (
            "group_diverged",
            "1 if this node's state or events differ from a voter's, and no majority confirms them.",
            |it| it.status.diverged_at.is_some().into(),
        ),
        (
            "group_damaged",
            "1 if this node's stored data of the group is damaged and not repaired yet.",
            |it| it.status.is_damaged().into(),
        ),
        (
            "group_ready",
            "1 if the group can serve on this node.",
            |it| it.unavailable.is_none().into(),
        ),
        ("group_voters", "Number of voters in the group.", |it| {
            it.status.voters.len() as u64
        }),
        (
            "group_replicas",
            "Number of replicas of the group that this node can reach, including its own.",
            |it| it.status.replicas.into(),
        ),
        (
            "group_under_replicated",
            "1 if the durable group has lost a replica, or has only one although there are peers.",
            |it| it.is_under_replicated.into(),
        ),
        (
            "group_passive",
            "1 if this node stores the group without its state machine.",
            |it| it.status.flags.is_passive.into(),
        ),
        (
            "group_term",
            "The latest term that this node has seen.",
            |it| it.status.term.0,
        ),
        (
            "group_committed_index",
            "Highest log index that this node knows to be committed.",
            |it| it.status.committed.0,
        ),
        (
            "group_applied_index",
            "Index of the last log entry that this node has applied.",
            |it| it.status.applied.0,
        ),
        (
            "group_commands",
            "Commands that the group has applied in its current generation.",
            |it| it.status.commands,
        ),
    ];
    for (name, help, value) in gauges {
        let values = groups.iter().map(|it| ([("group", &*it.name)], value(it)));
        metrics.gauge(name, help, values)?;
    }
    let reasons = groups.iter().filter_map(|it| {
        let reason = it.unavailable.as_ref()?.code();
        Some(([("group", &*it.name), ("reason", reason)], 1))
    });
    let help = "1 for the reason why the group cannot serve on this node. Absent if it can.";
    metrics.gauge("group_unavailable", help, reasons)?;
    let histograms: [GroupMetric<&HistogramSnapshot>; 4] = [
        (
            "group_command",
            "Latency of this node's commands until they are applied locally.",
            |it| &it.commands,
        ),
        (
            "group_strong_read",
            "Latency of this node's strong reads.",
            |it| &it.strong_reads,
        ),
        (
            "group_apply",
            "Time to apply each batch of committed entries.",
            |it| &it.applies,
        ),
        (
            "group_election",
            "Duration of each period in which this node knew no leader.",
            |it| &it.elections,
        ),
    ];
    for (name, help, durations) in histograms {
        let values = groups
            .iter()
            .map(|it| ([("group", &*it.name)], durations(it)));
        metrics.histogram(name, help, values)?;
    }
    Ok(())
}

/// Escapes the unprintable characters of a label's value, which OpenMetrics would pass on. Distinct
/// values stay distinct, because Prometheus treats equal labels as one series.
fn escape_label((label, value): (&'static str, &str)) -> (&'static str, String) {
    (
        label,
        escape_within(&value.replace('\\', r"\\"), usize::MAX),
    )
}

const fn no_labels() -> Labels<'static, 0> {
    []
}

/// Writes one metric family at a time, with all of its series.
struct MetricsWriter<'a, 'b>(&'a mut DescriptorEncoder<'b>);

impl MetricsWriter<'_, '_> {
    fn each<'l, T, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        kind: MetricType,
        values: impl IntoIterator<Item = (Labels<'l, N>, T)>,
        write: impl Fn(&mut MetricEncoder<'_>, T) -> fmt::Result,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, unit, kind)?;
        for (labels, value) in values {
            if N == 0 {
                write(&mut metric, value)?;
            } else {
                write(&mut metric.encode_family(&labels.map(escape_label))?, value)?;
            }
        }
        Ok(())
    }

    fn gauge<'l, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'l, N>, u64)>,
    ) -> fmt::Result {
        let write = |metric: &mut MetricEncoder<'_>, value| metric.encode_gauge(&value);
        self.each(name, help, None, MetricType::Gauge, values, write)
    }

    fn counter<'l, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        values: impl IntoIterator<Item = (Labels<'l, N>, u64)>,
    ) -> fmt::Result {
        let write = |metric: &mut MetricEncoder<'_>, value| {
            metric.encode_counter::<Labels<'static, 0>, u64, u64>(&value, None)
        };
        self.each(name, help, unit, MetricType::Counter, values, write)
    }

    fn histogram<'l, 'd, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'l, N>, &'d HistogramSnapshot)>,
    ) -> fmt::Result {
        let write = |metric: &mut MetricEncoder<'_>, durations: &HistogramSnapshot| {
            let buckets = durations.buckets();
            let buckets: Vec<(f64, u64)> = buckets
                .map(|(end, count)| (end.map_or(f64::INFINITY, |end| end.as_secs_f64()), count))
                .collect();
            let sum = durations.sum.as_secs_f64();
            let count = durations.count();
            metric.encode_histogram::<Labels<'static, 0>>(sum, count, &buckets, None)
        };
        let unit = Some(&Unit::Seconds);
        self.each(name, help, unit, MetricType::Histogram, values, write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_names_are_disambiguated_by_id() {
        let mut names = ["prices", "orders", "prices"].map(Name::from);
        let named = names.iter_mut().zip(["a", "b", "c"]);
        let named = named.map(|(name, id)| (Direction::Produced, id.to_owned(), name));
        disambiguate(named.collect());
        assert_eq!(
            names.each_ref().map(|it| &**it),
            ["prices a", "orders", "prices c"]
        );
    }
}
