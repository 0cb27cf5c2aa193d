//! Derives the problems of a network from its report. One cause is reported as one problem.

use std::collections::{BTreeMap, BTreeSet};

use smalti::PeerId;
use smalti::groups::Unavailable;
use smalti_core::internal;

use super::{Group, Member, Peer, Report, Stranded};
use crate::group::{Credentials, argument};

/// The number of attempts from which a pending message is a problem, as in the alert.
const REPORTED_ATTEMPTS: u32 = 10;

/// The number of entries by which a member may lag before it is reported as a problem.
const BEHIND_MAX: u64 = 10_000;

/// The maximum number of names that a problem lists.
const NAMES_MAX: usize = 8;

const DIVERGED: &str = "state or events differ from those of another member; make `apply` \
                        deterministic, and see \"Troubleshooting\" in the user guide for the repair";

impl Report {
    /// Returns the problems of the nodes, followed by those of the groups.
    pub(super) fn find_problems(&self) -> Vec<String> {
        if !self.peers.iter().any(|peer| peer.answers) {
            let problem = "no node is reachable; check that the nodes are running, and that this \
                           machine can reach them";
            return vec![problem.to_owned()];
        }
        let down = self.peers.iter().filter(|peer| !peer.answers);
        let down: BTreeSet<PeerId> = down.map(|peer| peer.id).collect();
        let (affected, others): (Vec<&Group>, Vec<&Group>) =
            self.groups.iter().partition(|it| it.is_affected_by(&down));
        outage(&down, &affected)
            .into_iter()
            .chain(self.peers.iter().filter_map(disk_problem))
            .chain(others.into_iter().filter_map(Group::redundancy_problem))
            .chain(self.member_problems(&down))
            .chain(self.groups.iter().flat_map(Group::log_problems))
            .collect()
    }

    /// Returns one problem for each reason that members report, with all of its groups and nodes.
    fn member_problems(&self, down: &BTreeSet<PeerId>) -> impl Iterator<Item = String> {
        let full = self
            .peers
            .iter()
            .filter(|peer| peer.disk.is_some_and(|it| it.is_full));
        let full: BTreeSet<PeerId> = full.map(|peer| peer.id).collect();
        let mut causes: BTreeMap<String, (Vec<&Group>, BTreeSet<String>)> = BTreeMap::new();
        for group in &self.groups {
            for member in &group.members {
                let has_full_disk = member.reports("disk_full") && full.contains(&member.peer);
                if has_full_disk || (group.voters.is_empty() && member.awaits(down)) {
                    continue;
                }
                if let Some(cause) = group.member_problem(member) {
                    let (groups, peers) = causes.entry(cause).or_default();
                    groups.push(group);
                    peers.insert(member.peer.short());
                }
            }
        }
        causes.into_iter().map(|(cause, (groups, peers))| {
            let cause = complete_commands(&cause, &groups);
            let names = groups.iter().map(|it| it.name.to_string()).collect();
            format!("{} on {}: {cause}", counted("group", names), list(peers))
        })
    }
}

/// Describes the nodes that are down together with their effect on the groups.
fn outage(down: &BTreeSet<PeerId>, affected: &[&Group]) -> Option<String> {
    let nodes = list(down.iter().map(PeerId::short).collect());
    let mut parts = match down.len() {
        0 => return None,
        1 => vec![format!("{nodes} is not responding")],
        _ => vec![format!("{nodes} are not responding")],
    };
    let mut effects: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for group in affected {
        let effect = match group.missing {
            Some(_) => "quorum lost in",
            None if group.voters.is_empty() => "no running member of",
            None => "a voter is missing in",
        };
        let groups = effects.entry(effect).or_default();
        groups.insert(group.name.to_string());
    }
    for (effect, groups) in effects.into_iter().rev() {
        parts.push(format!("{effect} {}", counted("group", groups)));
    }
    let lost = Vec::from_iter(affected.iter().copied().filter(|it| it.missing.is_some()));
    let remedy = if lost.is_empty() {
        "restart, reconnect or replace the affected nodes".to_owned()
    } else {
        let remedy = Unavailable::QuorumLost(down.iter().copied().collect()).remedy();
        complete_commands(remedy, &lost)
    };
    Some(format!("{}; {remedy}", parts.join("; ")))
}

/// Replaces each `smalti group` command in `text` with one command for each of the `groups`.
fn complete_commands(text: &str, groups: &[&Group]) -> String {
    let groups = BTreeMap::from_iter(groups.iter().map(|it| (it.id, it.argument())));
    internal::complete_commands(text, |command| {
        list(groups.values().map(|it| command.for_group(it)).collect())
    })
}

fn disk_problem(peer: &Peer) -> Option<String> {
    let id = peer.id.short();
    let disk = peer.disk?;
    if disk.is_full {
        return Some(format!(
            "{id}: disk full, rejecting new data; a node keeps free a reserve plus the size of its \
             largest snapshot and Raft log; remove data or other files, or enlarge the volume"
        ));
    }
    (disk.damage_found > disk.repairs)
        .then(|| format!("{id}: stored data is damaged and not repaired yet"))
}

impl Member {
    /// Returns whether the member cannot join its group because of the nodes in `down`.
    fn awaits(&self, down: &BTreeSet<PeerId>) -> bool {
        let awaited = self.unavailable.as_ref().map_or(&[][..], |it| &it.awaited);
        !awaited.is_empty() && awaited.iter().all(|it| down.contains(it))
    }
}

impl Group {
    /// Returns the argument that selects this group in a command. It is the full id if the group
    /// has secrets, which a named operator may lack.
    fn argument(&self) -> String {
        argument(self.id, &self.name, &Credentials::default())
    }

    /// Returns whether the nodes in `down` explain the group's lost quorum or missing replica.
    fn is_affected_by(&self, down: &BTreeSet<PeerId>) -> bool {
        match &self.missing {
            Some(missing) => !missing.is_empty() && missing.iter().all(|it| down.contains(it)),
            None if self.voters.is_empty() => self.members.iter().any(|it| it.awaits(down)),
            None => self.voters.iter().any(|it| down.contains(it)),
        }
    }

    fn redundancy_problem(&self) -> Option<String> {
        let name = &self.name;
        if let Some(missing) = self.missing.as_deref() {
            let lost = Unavailable::QuorumLost(missing.into());
            let remedy = complete_commands(lost.remedy(), &[self]);
            return Some(format!("group {name}: {lost}; {remedy}"));
        }
        self.under_replicated.then(|| {
            format!(
                "group {name}: under-replicated, with {} of its replicas reachable; start the \
                 missing nodes, or open or host the group on more nodes",
                self.replicas
            )
        })
    }

    /// Returns the problem of one member with its remedy.
    fn member_problem(&self, member: &Member) -> Option<String> {
        let Some(reason) = &member.unavailable else {
            if member.diverged_at.is_some() {
                return Some(DIVERGED.to_owned());
            }
            return (member.behind > BEHIND_MAX)
                .then(|| format!("more than {BEHIND_MAX} entries behind"));
        };
        if let Some(current) = reason.created_again {
            let remedy = reason.remedy.replace("GENERATION", &current.to_string());
            return Some(format!("{}; {remedy}", reason.description));
        }
        let remedy = match (reason.code, &self.missing) {
            // These reasons result from the lost quorum, which is reported for the whole group.
            ("quorum_lost" | "no_leader" | "catching_up", Some(_)) => return None,
            ("quorum_lost", None) if member.stranded == Some(Stranded::Recovered) => {
                "this member belongs to an earlier generation; run `smalti group recover`"
            }
            // The member is durable, or is not connected to the current generation, which a
            // recovery would outrank.
            ("quorum_lost", None) if member.stranded == Some(Stranded::CreatedAgain) => {
                "the group was created again without this member; reconnect its voters, or discard \
                 its copy with `smalti group forget GROUP NODE`"
            }
            // A voter that cannot write does not reply, and its full disk is reported already.
            ("quorum_lost", None) if self.members.iter().any(|it| it.reports("disk_full")) => {
                "first free up space on the members whose disks are full"
            }
            // Do not suggest `recover`. The other members have a quorum, so a recovery would fork
            // the group.
            ("quorum_lost", None) => "this member is partitioned; check its network",
            _ => reason.remedy,
        };
        Some(format!("{}; {remedy}", reason.description))
    }

    fn log_problems(&self) -> impl Iterator<Item = String> {
        let name = &self.name;
        let consumer_groups = self.log.iter().flat_map(|log| &log.consumer_groups);
        let dead_letters = consumer_groups
            .clone()
            .filter(|(_, it)| it.dead_letters > 0);
        let dead_letters = dead_letters.map(move |(of, it)| {
            format!(
                "log {name}: consumer group {of} has dead letters ({}); run \
                 `smalti log dead-letters {}`",
                it.dead_letters,
                self.argument()
            )
        });
        let failing = consumer_groups.filter(|(_, it)| it.highest_attempt >= REPORTED_ATTEMPTS);
        let failing = failing.filter_map(move |(of, it)| {
            let offset = it.highest_attempt_offset?;
            Some(format!(
                "log {name}: the message at offset {offset} has had {} attempts in consumer group \
                 {of}; repair the workers, or run `smalti log reject {} {of} {offset}`",
                it.highest_attempt,
                self.argument()
            ))
        });
        let blocking = self.log.iter().flat_map(|log| &log.blocking_consumer_group);
        dead_letters.chain(failing).chain(blocking.map(move |of| {
            let log = self.argument();
            format!(
                "log {name}: too many messages wait for a key in consumer group {of}, which delays \
                 other keys; find the key with `smalti log blocking-key {log} {of}`, and process \
                 its messages or run `smalti log discard {log} {of} KEY`"
            )
        }))
    }
}

/// Lists the names after `noun` or its plural.
fn counted(noun: &str, names: BTreeSet<String>) -> String {
    let ending = if names.len() == 1 { "" } else { "s" };
    format!("{noun}{ending} {}", list(names))
}

fn list(names: BTreeSet<String>) -> String {
    let omitted = names.len().saturating_sub(NAMES_MAX);
    let shown: Vec<String> = names.into_iter().take(NAMES_MAX).collect();
    match omitted {
        0 => shown.join(", "),
        _ => format!("{} and {omitted} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use smalti::GroupId;

    use super::*;
    use crate::observer::Reason;

    fn id(byte: u8) -> PeerId {
        PeerId::from_bytes([byte; 32])
    }

    /// Returns a report of two groups on three nodes, of which the first `running` respond.
    fn report(running: u8) -> Report {
        let member = |byte| Member {
            peer: id(byte),
            role: "follower",
            online: true,
            passive: false,
            behind: 0,
            stranded: None,
            conflict: None,
            diverged_at: None,
            state_machine: None,
            unavailable: None,
        };
        let group = |name: &str| Group {
            id: GroupId::from(name),
            name: name.into(),
            leader: None,
            term: 1,
            committed: 1,
            commits_per_s: 0.0,
            discarded: 0,
            voters: (1..=3).map(id).collect(),
            missing: (running == 1).then(|| vec![id(2), id(3)]),
            collection: None,
            log: None,
            retention: smalti::logs::Retention::default(),
            tolerates: 0,
            replicas: running.into(),
            under_replicated: running < 3,
            requires_tickets: false,
            leases: None,
            members: (1..=running).map(member).collect(),
        };
        let peer = |byte| Peer {
            answers: byte <= running,
            ..Peer::absent(id(byte))
        };
        Report {
            network: String::new(),
            name: "market".into(),
            settled: true,
            problems: Vec::new(),
            peers: (1..=3).map(peer).collect(),
            streams: Vec::new(),
            groups: vec![group("orders"), group("prices")],
            functions: Vec::new(),
        }
    }

    #[track_caller]
    fn assert_one_problem(report: &Report, start: &str) {
        let problems = report.find_problems();
        assert!(
            problems.len() == 1 && problems[0].starts_with(start),
            "{problems:?}"
        );
    }

    #[test]
    fn an_outage_is_one_problem() {
        assert!(report(3).find_problems().is_empty());
        assert_one_problem(
            &report(2),
            "0303030303 is not responding; a voter is missing in groups orders, prices;",
        );
        assert_one_problem(
            &report(1),
            "0202020202, 0303030303 are not responding; quorum lost in groups orders, prices;",
        );
        assert_one_problem(&report(0), "no node is reachable");
    }

    #[test]
    fn only_a_member_of_the_same_origin_is_advised_to_recover() {
        let generation = |id, origin| {
            let bytes = std::array::from_fn(|index| if index < 24 { id } else { origin });
            smalti::groups::Generation(smalti_base::id::Digest::from_bytes(bytes))
        };
        for (own, remedy) in [
            (generation(1, 1), "check its network"),
            (generation(2, 1), "run `smalti group recover"),
            (generation(2, 2), "with `smalti group forget"),
        ] {
            let mut report = report(3);
            let member = &mut report.groups[0].members[0];
            member.unavailable = Some(Reason::from(&Unavailable::QuorumLost([id(4)].into())));
            member.stranded = Stranded::of(own, generation(1, 1));
            let problems = report.find_problems();
            assert!(problems[0].contains(remedy), "{problems:?}");
        }
    }

    #[test]
    fn the_remedy_for_a_stale_copy_names_the_current_generation() {
        let generation = smalti::groups::Generation(smalti::Digest::from_bytes([0xab; 32]));
        let mut report = report(3);
        report.groups[0].id = smalti::GroupKey::named("orders").group_id(None);
        let reason = Unavailable::CreatedAgain {
            generation,
            has_writes: true,
            missing: [id(4)].into(),
        };
        report.groups[0].members[0].unavailable = Some(Reason::from(&reason));
        assert_one_problem(
            &report,
            "group orders on 0101010101: created again as generation ababababab: cannot reach the \
             earlier voters 0404040404; discard the stale copy with \
             `smalti group resolve group:orders --keep ababababab`",
        );
    }

    #[test]
    fn a_group_that_waits_for_a_failed_node_is_part_of_the_outage() {
        let mut report = report(2);
        let waiting = smalti::groups::Waiting::Members {
            is_durable: false,
            members: [id(3)].into(),
        };
        let reason = Reason::from(&Unavailable::Forming(Some(waiting)));
        report.groups[0].voters.clear();
        report.groups[0].members[0].unavailable = Some(reason);
        assert_one_problem(
            &report,
            "0303030303 is not responding; no running member of group",
        );
    }

    #[test]
    fn an_outage_does_not_hide_a_wait_that_requires_an_operator() {
        use smalti::groups::Waiting;

        let missing = || [id(3).short().into()].into();
        let first_sync = Waiting::FirstSync {
            peer: id(2),
            unreachable: missing(),
        };
        let voters = Waiting::MissingVoters([id(3)].into());
        for waiting in [voters, Waiting::Unreachable(missing()), first_sync] {
            let mut report = report(2);
            let group = &mut report.groups[0];
            group.id = smalti::GroupKey::named("orders").group_id(None);
            group.voters.clear();
            group.members[0].unavailable = Some(Reason::from(&Unavailable::Forming(Some(waiting))));
            let problem = report.find_problems().pop().unwrap();
            for part in ["(0303030303)", "`smalti group create group:orders`"] {
                assert!(problem.contains(part), "{problem}");
            }
        }
    }

    #[test]
    fn a_crashed_client_is_no_problem_once_it_has_restarted() {
        for (old, new, uptime_ms, problems) in [
            (Some("agent"), Some("agent"), 900, 0),
            (Some("agent"), Some("agent"), 1_100, 1),
            (Some("agent"), Some("other"), 900, 1),
            (None, None, 900, 1),
        ] {
            let mut report = report(3);
            report.peers.push(Peer {
                name: old.map(str::to_owned),
                silent_ms: 1_000,
                ..Peer::absent(id(4))
            });
            report.peers.push(Peer {
                name: new.map(str::to_owned),
                uptime_ms,
                answers: true,
                ..Peer::absent(id(5))
            });
            report.remove_replaced();
            assert_eq!(report.find_problems().len(), problems, "{:?}", report.peers);
        }
    }

    #[test]
    fn full_disks_are_not_reported_as_a_partition() {
        let mut report = report(3);
        let lost = Unavailable::QuorumLost([id(2), id(3)].into());
        let reasons = [lost, Unavailable::DiskFull, Unavailable::DiskFull];
        for (member, reason) in report.groups[0].members.iter_mut().zip(&reasons) {
            member.unavailable = Some(Reason::from(reason));
        }
        let problems = report.find_problems().join("\n");
        assert!(problems.contains("first free up space"), "{problems}");
        assert!(!problems.contains("network"), "{problems}");
    }

    #[test]
    fn the_commands_of_a_remedy_select_their_groups() {
        let mut report = report(1);
        report.groups[0].id = smalti::GroupKey::named("orders").group_id(None);
        let prices = report.groups[1].id;
        let problem = report.find_problems().remove(0);
        let end =
            format!("run `smalti group recover {prices}`, `smalti group recover group:orders`");
        assert!(problem.ends_with(&end), "{problem}");
        let advice = "`smalti group restore` or `smalti group skip GROUP 7@2`.";
        assert_eq!(
            complete_commands(advice, &[&report.groups[0]]),
            "`smalti group restore group:orders FILE` or `smalti group skip group:orders 7@2`."
        );
    }

    #[test]
    fn a_diverged_member_is_a_problem() {
        let mut report = report(3);
        report.groups[0].members[2].diverged_at = Some(7);
        assert_one_problem(
            &report,
            "group orders on 0303030303: state or events differ",
        );
    }

    #[test]
    fn a_network_without_nodes_is_a_problem() {
        let mut report = report(0);
        report.peers.clear();
        assert_one_problem(&report, "no node is reachable");
    }

    #[test]
    fn a_reason_that_many_members_report_is_one_problem() {
        let mut report = report(3);
        for member in report.groups.iter_mut().flat_map(|it| &mut it.members[..2]) {
            member.unavailable = Some(Reason::from(&Unavailable::CatchingUp));
        }
        assert_one_problem(&report, "groups orders, prices on 0101010101, 0202020202: ");
    }

    #[test]
    fn a_quorum_that_is_lost_for_another_reason_is_a_further_problem() {
        let mut report = report(2);
        report.groups[0].missing = Some(vec![id(2), id(3)]);
        let problems = report.find_problems();
        assert!(
            problems[1].starts_with("group orders: quorum lost"),
            "{problems:?}"
        );
    }
}
