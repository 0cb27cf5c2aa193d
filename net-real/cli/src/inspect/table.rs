//! Formats a report as human-readable tables.

use std::fmt::Write as _;

use smalti::PeerId;
use smalti::primitives::{Duration, Name};

use crate::observer::{Function, Group, Member, Peer, Report, Stream};

/// The number of digits shown for an id that has no name.
const SHORT_ID: usize = 10;

impl Report {
    /// Formats the report as tables, followed by its problems.
    pub(crate) fn to_table(&self) -> String {
        let mut text = self.peers_table();
        let streams = self.streams.iter().map(stream_row).collect();
        append(&mut text, STREAM_COLUMNS, streams);
        let functions = self.functions.iter().map(function_row).collect();
        append(&mut text, FUNCTION_COLUMNS, functions);
        let groups = self.groups.iter().flat_map(member_rows).collect();
        append(&mut text, MEMBER_COLUMNS, groups);
        let machines = self.groups.iter().flat_map(state_machine_rows).collect();
        append(&mut text, STATE_MACHINE_COLUMNS, machines);
        let logs = self.groups.iter().flat_map(log_rows).collect();
        append(&mut text, LOG_COLUMNS, logs);
        let disks = self.peers.iter().filter_map(disk_row).collect();
        append(&mut text, DISK_COLUMNS, disks);
        let guarded = self.groups.iter().filter(|it| it.requires_tickets);
        let guarded = guarded.map(|it| [shortened(&it.name)]).collect();
        append(&mut text, ["REQUIRES TICKETS"], guarded);
        self.append_leases(&mut text);
        // Writing to a string cannot fail.
        let _ = match self.problems.len() {
            0 => writeln!(text, "\nno problems"),
            1 => writeln!(text, "\n1 problem:"),
            count => writeln!(text, "\n{count} problems:"),
        };
        for problem in &self.problems {
            let _ = writeln!(text, "  {problem}");
        }
        text
    }

    fn append_leases(&self, text: &mut String) {
        let groups = self.groups.iter();
        let groups = groups.filter_map(|it| Some((shortened(&it.name), it.leases.as_ref()?)));
        let rows = groups.clone().flat_map(|(name, leases)| {
            let held = leases.held.iter();
            held.map(move |it| {
                [
                    name.clone(),
                    it.key.clone(),
                    it.holder.short(),
                    it.token.to_string(),
                ]
            })
        });
        append(text, ["LEASES", "KEY", "HOLDER", "TOKEN"], rows.collect());
        for (name, _) in groups.filter(|(_, leases)| !leases.complete) {
            let _ = writeln!(
                text,
                "\nnot all leases of {name} are shown; run `smalti get {name} --allow-stale`"
            );
        }
    }

    fn peers_table(&self) -> String {
        let rows = self.peers.iter().map(peer_row);
        let rows: Vec<_> = std::iter::once(PEER_COLUMNS.map(str::to_owned))
            .chain(rows)
            .collect();
        let mut text = columns(&rows);
        let count = self.peers.len();
        let peers = if count == 1 { "peer" } else { "peers" };
        let _ = writeln!(text, "{count} {peers}");
        text
    }
}

/// The columns of [`stream_row`].
const STREAM_COLUMNS: [&str; 7] = [
    "STREAM",
    "PRODUCERS",
    "CONSUMERS",
    "MESSAGES/S",
    "BYTES/S",
    "MISSED",
    "KEPT",
];

/// The columns of [`function_row`].
const FUNCTION_COLUMNS: [&str; 6] = [
    "FUNCTION", "HANDLERS", "CALLERS", "CALLS/S", "MEAN", "REFUSED",
];

/// The columns of [`member_rows`].
const MEMBER_COLUMNS: [&str; 8] = [
    "GROUP",
    "PEER",
    "ROLE",
    "TERM",
    "COMMITTED",
    "TOLERATES",
    "BEHIND",
    "STATE",
];

/// The columns of [`peer_row`].
const PEER_COLUMNS: [&str; 6] = ["PEER", "ADDRESS", "RTT", "UP", "TAGS", "STREAMS"];

fn peer_row(peer: &Peer) -> [String; 6] {
    let address = match peer.addresses.as_slice() {
        _ if peer.relayed => "relayed".to_owned(),
        [] => "-".to_owned(),
        [address] => address.to_string(),
        [first, more @ ..] => format!("{first} +{}", more.len()),
    };
    [
        peer.id.short(),
        address,
        peer.rtt_us.map_or_else(|| "-".to_owned(), milliseconds),
        if peer.answers {
            human_duration(Duration::from_millis(peer.uptime_ms))
        } else {
            "down".to_owned()
        },
        list(&peer.tags),
        list(&peer.streams),
    ]
}

/// The columns of [`state_machine_rows`].
const STATE_MACHINE_COLUMNS: [&str; 6] = [
    "STATE MACHINE",
    "PEER",
    "VERSION",
    "REQUIRED",
    "TIMERS",
    "EVENTS",
];

/// Returns one row for each member of a group with a custom state machine. Passive members and
/// those with Smalti 0.1 report no values.
fn state_machine_rows(group: &Group) -> Vec<[String; 6]> {
    if group.members.iter().all(|it| it.state_machine.is_none()) {
        return Vec::new();
    }
    let mut name = Some(shortened(&group.name));
    let rows = leader_first(group).into_iter().map(|member| {
        let values = member.state_machine.as_ref().map(|it| {
            [
                it.version.to_string(),
                it.highest_required_version.to_string(),
                it.timers.to_string(),
                format!("{:?}", it.events),
            ]
        });
        let [version, required, timers, events] =
            values.unwrap_or_else(|| ["-"; 4].map(str::to_owned));
        let name = name.take().unwrap_or_default();
        [name, member.peer.short(), version, required, timers, events]
    });
    rows.collect()
}

fn leader_first(group: &Group) -> Vec<&Member> {
    let mut members: Vec<&Member> = group.members.iter().collect();
    members.sort_by_cached_key(|member| (member.role != "leader", member.peer.short()));
    members
}

/// The columns of [`log_rows`].
const LOG_COLUMNS: [&str; 8] = [
    "LOG",
    "FIRST",
    "NEXT",
    "BYTES",
    "PRODUCERS",
    "CONSUMER GROUP",
    "LAG",
    "DEAD",
];

/// Returns one row for each consumer group of a log, or a single row if it has none.
fn log_rows(group: &Group) -> Vec<[String; 8]> {
    let Some(log) = &group.log else {
        return Vec::new();
    };
    let row = |[consumer_group, lag, dead_letters]: [String; 3]| {
        [
            shortened(&group.name),
            log.offsets.start.to_string(),
            log.offsets.end.to_string(),
            log.bytes.to_string(),
            log.producers.to_string(),
            consumer_group,
            lag,
            dead_letters,
        ]
    };
    if log.consumer_groups.is_empty() {
        return vec![row(["-"; 3].map(str::to_owned))];
    }
    let rows = log.consumer_groups.iter();
    rows.map(|(name, it)| {
        row([
            name.to_string(),
            it.lag.to_string(),
            it.dead_letters.to_string(),
        ])
    })
    .collect()
}

/// The columns of [`disk_row`].
const DISK_COLUMNS: [&str; 6] = ["DISK", "USED", "FREE", "CAPACITY", "DAMAGE", "REPAIRS"];

fn disk_row(peer: &Peer) -> Option<[String; 6]> {
    let disk = peer.disk?;
    let mebibytes = |bytes: Option<u64>| {
        bytes.map_or_else(
            || "-".to_owned(),
            |it| format!("{} MiB", it.div_ceil(1 << 20)),
        )
    };
    Some([
        peer.id.short(),
        mebibytes(Some(disk.used)),
        mebibytes(disk.space.map(|space| space.free)),
        mebibytes(disk.space.map(|space| space.capacity)),
        disk.damage_found.to_string(),
        disk.repairs.to_string(),
    ])
}

fn stream_row(stream: &Stream) -> [String; 7] {
    [
        shortened(&stream.name),
        stream.producers.len().to_string(),
        stream.consumers.len().to_string(),
        format!("{:.0}", stream.messages_per_s),
        format!("{:.0}", stream.bytes_per_s),
        stream.missed.to_string(),
        stream.kept.to_string(),
    ]
}

fn function_row(function: &Function) -> [String; 6] {
    [
        shortened(&function.name),
        function.handlers.len().to_string(),
        function.callers.len().to_string(),
        format!("{:.0}", function.calls_per_s),
        function
            .mean_us
            .map_or_else(|| "-".to_owned(), milliseconds),
        function.refused.to_string(),
    ]
}

/// Returns the rows of a group's members, leader first, and of the voters that have not reported.
/// Group-wide values appear only in the first row.
fn member_rows(group: &Group) -> Vec<[String; 8]> {
    let row = |peer: &PeerId, role: &str, behind: String, state: String| {
        [
            shortened(&group.name),
            peer.short(),
            role.to_owned(),
            group.term.to_string(),
            group.committed.to_string(),
            group.tolerates.to_string(),
            behind,
            state,
        ]
    };
    let members = leader_first(group);
    let absent = group.voters.iter();
    let absent = absent.filter(|voter| !members.iter().any(|it| it.peer == **voter));
    let mut rows: Vec<_> = members
        .iter()
        .map(|it| row(&it.peer, it.role, it.behind.to_string(), it.state()))
        .chain(absent.map(|voter| row(voter, "-", "-".to_owned(), "down".to_owned())))
        .collect();
    for row in rows.iter_mut().skip(1) {
        for of_group in [0, 3, 4, 5] {
            row[of_group].clear();
        }
    }
    rows
}

/// Appends a table, unless it has no rows.
fn append<const N: usize>(text: &mut String, header: [&str; N], rows: Vec<[String; N]>) {
    if !rows.is_empty() {
        let header = header.map(str::to_owned);
        let rows: Vec<_> = std::iter::once(header).chain(rows).collect();
        text.push('\n');
        text.push_str(&columns(&rows));
    }
}

/// Formats rows with each column as wide as its longest cell.
fn columns<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; N] = std::array::from_fn(|column| width(column).unwrap_or(0));
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            let _ = write!(line, "{cell:<width$}  ");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Returns a name for display, or the first digits of a full id.
fn shortened(name: &Name) -> String {
    let is_id = name.parse::<PeerId>().is_ok();
    if is_id {
        name[..SHORT_ID].to_owned()
    } else {
        name.to_string()
    }
}

fn list(names: &[Name]) -> String {
    let names: Vec<String> = names.iter().map(shortened).collect();
    if names.is_empty() {
        "-".to_owned()
    } else {
        names.join(",")
    }
}

fn milliseconds(micros: u64) -> String {
    format!("{}.{:03} ms", micros / 1_000, micros % 1_000)
}

/// Formats a duration using its two largest units, such as `3h 5m`.
pub(crate) fn human_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, minutes) => format!("{minutes}m {}s", seconds % 60),
        (0, hours, minutes) => format!("{hours}h {minutes}m"),
        (days, hours, _) => format!("{days}d {hours}h"),
    }
}

#[cfg(test)]
mod tests {
    use smalti::groups::Unavailable;
    use smalti::{FunctionId, GroupId, StreamId, Tag};

    use super::*;
    use crate::observer::Reason;

    fn peer(byte: u8) -> PeerId {
        PeerId::from_bytes([byte; 32])
    }

    fn report() -> Report {
        let of = |byte: u8, tags: &[&str], rtt_us| Peer {
            disk: None,
            id: peer(byte),
            name: None,
            addresses: vec!["192.0.2.1:4433".parse().unwrap(); usize::from(byte)],
            tags: tags.iter().map(|tag| (*tag).into()).collect(),
            streams: Vec::new(),
            rtt_us,
            relayed: byte == 3,
            uptime_ms: 61_000,
            silent_ms: 0,
            answers: true,
        };
        let unknown = Tag::from_bytes([7; 32]).to_string();
        Report {
            network: "id".to_owned(),
            name: "market".into(),
            settled: true,
            problems: Vec::new(),
            peers: vec![of(1, &[], None), of(2, &["matcher", &unknown], Some(1_050))],
            streams: Vec::new(),
            groups: Vec::new(),
            functions: Vec::new(),
        }
    }

    #[test]
    fn a_table_has_a_line_for_each_peer() {
        let expected = "\
PEER        ADDRESS            RTT       UP     TAGS                STREAMS
0101010101  192.0.2.1:4433     -         1m 1s  -                   -
0202020202  192.0.2.1:4433 +1  1.050 ms  1m 1s  matcher,0707070707  -
2 peers

no problems
";
        assert_eq!(report().to_table(), expected);
    }

    #[test]
    fn streams_functions_and_groups_have_tables_and_problems_come_last() {
        let mut report = report();
        report.streams.push(Stream {
            id: StreamId::from("orders"),
            name: "orders".into(),
            producers: vec![peer(1)],
            consumers: vec![peer(2)],
            messages_per_s: 1_200.4,
            bytes_per_s: 80_000.0,
            missed: 3,
            kept: 100_000,
            kept_bytes: 6_800_000,
        });
        report.functions.push(Function {
            id: FunctionId::from("shop.price"),
            name: "shop.price".into(),
            handlers: vec![peer(1), peer(2)],
            callers: vec![peer(3)],
            calls_per_s: 99.6,
            mean_us: Some(1_250),
            refused: 7,
        });
        let member = |byte, role, behind, online| Member {
            stranded: None,
            passive: false,
            conflict: None,
            diverged_at: None,
            state_machine: None,
            peer: peer(byte),
            role,
            online,
            behind,
            unavailable: (!online).then(|| Reason::from(&Unavailable::CatchingUp)),
        };
        report.groups.push(Group {
            id: GroupId::from("prices"),
            name: "prices".into(),
            leader: Some(peer(2)),
            term: 4,
            committed: 1_207,
            commits_per_s: 0.0,
            voters: vec![peer(1), peer(2), peer(3)],
            missing: None,
            collection: None,
            log: None,
            retention: smalti::logs::Retention::default(),
            tolerates: 0,
            discarded: 0,
            replicas: 3,
            under_replicated: false,
            requires_tickets: false,
            leases: None,
            members: vec![
                member(1, "follower", 2, false),
                member(2, "leader", 0, true),
            ],
        });
        report.problems = vec!["0101010101 has not caught up with group prices".to_owned()];
        let expected = "
STREAM  PRODUCERS  CONSUMERS  MESSAGES/S  BYTES/S  MISSED  KEPT
orders  1          1          1200        80000    3       100000

FUNCTION    HANDLERS  CALLERS  CALLS/S  MEAN      REFUSED
shop.price  2         1        100      1.250 ms  7

GROUP   PEER        ROLE      TERM  COMMITTED  TOLERATES  BEHIND  STATE
prices  0202020202  leader    4     1207       0          0       online
        0101010101  follower                              2       catching up
        0303030303  -                                     -       down

1 problem:
  0101010101 has not caught up with group prices
";
        let table = report.to_table();
        assert!(table.ends_with(expected), "{table}");
    }

    #[test]
    fn json_has_full_ids_and_plain_numbers() {
        let json: serde_json::Value = serde_json::from_str(&report().to_json()).unwrap();
        assert_eq!(json["peers"][1]["id"], "02".repeat(32));
        assert_eq!(json["peers"][1]["rtt_us"], 1_050);
        assert_eq!(json["peers"][1]["tags"][0], "matcher");
        assert_eq!(json["peers"][0]["rtt_us"], serde_json::Value::Null);
        assert_eq!(json["settled"], true);
    }

    #[test]
    fn durations_are_short() {
        for (seconds, text) in [
            (0, "0s"),
            (75, "1m 15s"),
            (7_260, "2h 1m"),
            (180_000, "2d 2h"),
        ] {
            assert_eq!(human_duration(Duration::from_secs(seconds)), text);
        }
    }
}
