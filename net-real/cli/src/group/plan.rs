//! Plans a group operation by choosing the members to contact, describing the effect and detecting
//! completion.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use smalti::admin::Operation;
use smalti::groups::{Cursor, Generation};
use smalti::{GroupId, PeerId};
use smalti_base::text::quote;
use smalti_core::internal::OperationRefused;

use super::log::{self, RetentionChange};
use crate::observer::{Group, Member, Report};

/// The action that the operator requested.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Create,
    Delete,
    Transfer,
    /// The voter to remove, identified by its name or a prefix of its id.
    Remove(String),
    /// The node whose copy to erase, identified by its name or a prefix of its id.
    Forget(String),
    Recover,
    DeclareLost,
    /// The generation to keep, identified by a prefix of its id.
    Resolve(String),
    /// An entry at which the state machine panics.
    Skip(Cursor),
    /// Holds the file, or `None` with `--all`, where the only argument is the file.
    /// The list has the groups of `--except`.
    Backup(Option<PathBuf>, Vec<String>),
    Restore(Option<PathBuf>, Vec<String>),
    Retention(RetentionChange),
    ConsumerGroup(String, log::ConsumerGroupAction),
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) group: GroupId,
    /// The members that receive the operation. Never empty.
    pub(super) peers: Vec<PeerId>,
    pub(super) operation: Operation,
    /// A description of the effect for the operator.
    pub(super) effect: String,
    /// Whether the operator must confirm the operation.
    pub(super) is_dangerous: bool,
}

/// Describes the recovery of a group whose `missing` voters are unreachable or suspended.
fn recovery_effect(group: &Group, survivors: &[PeerId], missing: &[PeerId]) -> String {
    let is_suspended = |peer: &PeerId| {
        let mut members = group.members.iter();
        members.any(|it| it.peer == *peer && it.reports("suspended"))
    };
    let (suspended, failed): (Vec<_>, Vec<_>) = missing.iter().copied().partition(is_suspended);
    let name = &group.name;
    let survivors = list(survivors);
    let mut lines = vec![format!(
        "group {name} will be recovered from the state of {survivors}."
    )];
    if !suspended.is_empty() {
        lines.push(format!(
            "The data of {} is damaged. A member's log ends before its first damaged entry, and only the longest log is used.\n\
             All later writes will be LOST, even if they were acknowledged and are intact on a disk.",
            list(&suspended)
        ));
    }
    if group.discarded > 0 {
        lines.push(format!(
            "At least {} log entries will be dropped, each with one or more writes. Consider a restore from a backup instead.",
            group.discarded
        ));
    }
    if missing.is_empty() {
        lines.push(
            "The other voters have left or lost their data. Writes that only they had stored will be LOST, even if they were acknowledged.".to_owned(),
        );
    }
    if !failed.is_empty() {
        let failed = list(&failed);
        lines.push(format!(
            "Writes that are stored only on {failed} will be LOST, even if they were acknowledged.\n\
             Continue only if the failure of {failed} is permanent. After a mere partition, both sides will accept writes and conflict."
        ));
    }
    lines.join("\n")
}

impl Plan {
    /// Plans `action`, or returns the reason why it is impossible.
    pub(super) fn new(report: &Report, group: GroupId, action: &Action) -> Result<Self, String> {
        let group = find(report, group)?;
        let name = &group.name;
        let (peers, operation, effect) = match action {
            Action::Create => create(group)?,
            Action::Delete => {
                if group.members.iter().any(|it| it.conflict.is_some()) {
                    return Err(OperationRefused::InConflict.to_string());
                }
                if group.missing.is_some() {
                    return Err(OperationRefused::NoQuorum.to_string());
                }
                let peer = leader(group)?;
                let effect = format!(
                    "group {name} and ALL OF ITS DATA are deleted on every node. This cannot be undone."
                );
                (vec![peer], Operation::Delete, effect)
            }
            Action::Transfer => {
                let leader = leader(group)?;
                if group.voters.len() < 2 {
                    return Err(format!("group {name} has no other voter"));
                }
                let effect = format!(
                    "peer {} will transfer leadership of group {name} to the most up-to-date \
                     voter",
                    leader.short()
                );
                (vec![leader], Operation::TransferLeadership, effect)
            }
            Action::Remove(voter) => {
                let leader = leader(group)?;
                let voter = find_voter(group, voter)?;
                let short = voter.short();
                if report.peers.iter().any(|it| it.id == voter && it.answers) {
                    return Err(format!(
                        "peer {short} is reachable and would become a voter again; stop it \
                         first, or have its application call leave()"
                    ));
                }
                let effect = format!(
                    "peer {short} will be removed from the voters of group {name}; if it \
                     returns, it must catch up before it votes again"
                );
                (vec![leader], Operation::Remove(voter), effect)
            }
            Action::Recover if !stranded(group).is_empty() => {
                let peers = stranded(group);
                let members = group.members.iter().filter(|it| it.conflict.is_none());
                let mut reasons = members.filter_map(|it| it.unavailable.as_ref());
                if let Some(current) =
                    reasons.find_map(|it| it.created_again.filter(|_| it.would_displace))
                {
                    return Err(format!(
                        "group {name} was created again, and a recovery would displace it; discard \
                         the stale copies with `smalti group resolve GROUP --keep {current}`"
                    ));
                }
                let effect = format!(
                    "{} cannot elect a leader in an earlier generation of group {name}.\n\
                     If the current generation was recovered from theirs, they write a backup file and join it. Writes that only they have remain only in that file.\n\
                     Otherwise they recover their own generation, which then conflicts with the current one. Leases and groups with recover_after can then lose their current writes.",
                    list(&peers)
                );
                (peers, Operation::Recover, effect)
            }
            Action::Recover if group.voters.is_empty() => {
                return Err(format!(
                    "no reachable member has a usable state of group {name}; start a member that \
                     has one, or run `smalti group restore` or `smalti group create`"
                ));
            }
            Action::Recover => {
                let missing = group
                    .missing
                    .as_ref()
                    .ok_or_else(|| format!("group {name} has its quorum and needs no recovery"))?;
                let survivors = group
                    .members
                    .iter()
                    .filter(|it| group.voters.contains(&it.peer));
                let survivors = survivors.filter(|it| it.role != "stopped");
                // The member with the most up-to-date log takes over, regardless of which member
                // receives the command.
                let recipients = survivors
                    .clone()
                    .min_by_key(|it| (it.passive, it.behind, it.peer));
                let recipients =
                    recipients.ok_or_else(|| format!("group {name} has no voter left"))?;
                let survivors: Vec<PeerId> = survivors.map(|it| it.peer).collect();
                let effect = recovery_effect(group, &survivors, missing);
                (vec![recipients.peer], Operation::Recover, effect)
            }
            Action::DeclareLost => declare_lost(group)?,
            Action::Resolve(keep) => resolve(group, keep)?,
            Action::Skip(entry) => {
                let stopped = group.members.iter().filter(|it| it.role == "stopped");
                let recipients: Vec<PeerId> = stopped.map(|it| it.peer).collect();
                if recipients.is_empty() {
                    return Err(format!(
                        "group {name} has not stopped on any reachable peer"
                    ));
                }
                let effect = format!(
                    "{} will skip entry {entry} of group {name} after a restart. The commands in the entry are rejected.\n\
                     Continue only if the state machine panics at this entry on every node.\n\
                     Other members stop at the entry when they reach it. Run this command again for them.",
                    list(&recipients)
                );
                (recipients, Operation::Skip(*entry), effect)
            }
            Action::Retention(change) => log::plan_retention(group, change)?,
            Action::ConsumerGroup(name, action) => log::plan_consumer_group(group, name, action)?,
            Action::Backup(..) | Action::Restore(..) | Action::Forget(_) => {
                return Err("backup, restore and forget do not use a plan".to_owned());
            }
        };
        Ok(Self {
            group: group.id,
            peers,
            operation,
            effect,
            is_dangerous: !matches!(
                action,
                Action::Transfer | Action::ConsumerGroup(_, log::ConsumerGroupAction::Requeue(_))
            ),
        })
    }

    /// Returns the members to which the operation is repeated, according to the latest `report`.
    pub(super) fn recipients(&self, report: &Report) -> Vec<PeerId> {
        let mut peers = self.peers.clone();
        if let (Operation::Resolve(keep), Ok(group)) = (self.operation, find(report, self.group)) {
            let stale = stale_members(group, keep).filter(|it| !self.peers.contains(it));
            peers.extend(stale);
        }
        peers
    }

    /// Describes the outcome, or returns `None` if the operation has not completed.
    pub(super) fn outcome(&self, report: &Report) -> Option<String> {
        let group = report.groups.iter().find(|it| it.id == self.group)?;
        let leader = group.leader.filter(|_| group.missing.is_none())?;
        let is_done = match self.operation {
            Operation::Create => group.members.iter().any(|it| it.online),
            Operation::TransferLeadership => !self.peers.contains(&leader),
            Operation::Remove(voter) => !group.voters.contains(&voter),
            // Wait until only one leader remains. The discarded generation still has a leader until
            // it has learned of the decision.
            Operation::Resolve(_) => {
                let leaders = group.members.iter().filter(|it| it.role == "leader");
                // The follower of a stale leader reports its own copy only after that leader has
                // left.
                let is_resolved = |it: &Member| {
                    it.conflict.is_none()
                        && it.created_again().is_none()
                        && !it.reports("no_leader")
                };
                leaders.count() <= 1 && group.members.iter().all(is_resolved)
            }
            Operation::DeclareEventsLost { first, .. } => {
                missing_events(group, leader).is_none_or(|offsets| offsets.start != first)
            }
            Operation::Recover => stranded(group).is_empty(),
            _ => true,
        };
        let name = &group.name;
        let voters = list(&group.voters);
        let leader = leader.short();
        is_done.then(|| match self.operation {
            Operation::DeclareEventsLost { first, end } => {
                format!("done: group {name} skips the events at the offsets {first}..{end}")
            }
            _ => format!("done: {leader} leads group {name}; its voters are {voters}"),
        })
    }
}

/// Returns the members that have lost quorum in their own generation while another generation is
/// online.
fn stranded(group: &Group) -> Vec<PeerId> {
    let members = group.members.iter().filter(|it| it.stranded.is_some());
    members.map(|it| it.peer).collect()
}

/// Returns the first events that `peer` lacks.
fn missing_events(group: &Group, peer: PeerId) -> Option<Range<u64>> {
    let member = group.members.iter().find(|member| member.peer == peer)?;
    member.unavailable.as_ref()?.missing_events.clone()
}

/// Returns the member to contact, the operation and its effect for `create`.
fn create(group: &Group) -> Result<(Vec<PeerId>, Operation, String), String> {
    let name = &group.name;
    let mut members = group.members.iter();
    let voter = members.find(|it| group.voters.contains(&it.peer));
    // A creator that has lost its bootstrap peers leads a generation that it cannot confirm.
    let unconfirmed = group.members.iter().find(|it| {
        let is_waiting = it.unavailable.as_ref().is_some_and(|it| it.is_candidate);
        is_waiting && group.leader == Some(it.peer)
    });
    let peer = match (unconfirmed, voter) {
        (Some(leader), _) => leader.peer,
        (None, Some(voter)) => {
            return Err(format!(
                "group {name} exists on peer {}; if it has lost its quorum, run `smalti group recover`",
                voter.peer.short()
            ));
        }
        (None, None) => candidate(group)?,
    };
    let effect = format!(
        "peer {} creates group {name} EMPTY.\n\
         This deletes no data. If the old members return, their data can replace the empty group, or the two generations conflict.",
        peer.short()
    );
    Ok((vec![peer], Operation::Create, effect))
}

/// Returns the member to contact, the operation and its effect for `declare-lost`.
fn declare_lost(group: &Group) -> Result<(Vec<PeerId>, Operation, String), String> {
    let name = &group.name;
    let leader = group
        .leader
        .ok_or_else(|| format!("group {name} has no leader"))?;
    let offsets = missing_events(group, leader).ok_or_else(|| {
        format!("the leader of group {name} lacks no events, so the other members can copy them")
    })?;
    let first = offsets.start;
    let end = offsets.end;
    let effect = format!(
        "the events at offsets {offsets:?} of group {name} will be declared LOST, and consumers will skip them.\n\
         Continue only if no member that is down has a copy of them."
    );
    Ok((
        vec![leader],
        Operation::DeclareEventsLost { first, end },
        effect,
    ))
}

/// Returns the members to contact, the operation and its effect for `resolve --keep wanted`.
fn resolve(group: &Group, wanted: &str) -> Result<(Vec<PeerId>, Operation, String), String> {
    let name = &group.name;
    // Use only the reports of leaders, because other members may lag.
    let leaders = group.members.iter().filter(|it| it.role == "leader");
    let reports: Vec<_> = leaders
        .filter_map(|it| Some((it.peer, it.conflict?)))
        .collect();
    let generations = reports.iter().flat_map(|(_, it)| [it.sealed, it.active]);
    let current = group.members.iter().filter_map(Member::created_again);
    let generations: BTreeSet<Generation> = generations.chain(current).collect();
    if generations.is_empty() {
        return Err(format!("no leader of group {name} reports a conflict"));
    }
    let is_wanted = |it: &&Generation| !wanted.is_empty() && it.0.to_string().starts_with(wanted);
    let found: Vec<&Generation> = generations.iter().filter(is_wanted).collect();
    let plan = |keep: Generation| {
        reports.iter().find_map(|(peer, conflict)| {
            let discard = conflict.other_than(keep)?;
            let effect = format!(
                "group {name} keeps generation {keep}.\n\
                 The writes that only generation {discard} has are REMOVED from the group.\n\
                 Each of its durable members first writes a backup file to its data directory. In-memory members write none."
            );
            Some((vec![*peer], Operation::Resolve(keep), effect))
        })
    };
    match found[..] {
        [keep] => plan(*keep).or_else(|| Some(discard_stale_copies(group, *keep))),
        _ => None,
    }
    .ok_or_else(|| {
        let all: Vec<String> = generations.iter().map(ToString::to_string).collect();
        let all = all.join(", ");
        let wanted = quote(wanted);
        format!("{wanted} does not identify one generation of group {name}: choose from {all}")
    })
}

/// Returns the members whose copies the generation `keep` has replaced.
fn stale_members(group: &Group, keep: Generation) -> impl Iterator<Item = PeerId> {
    let members = group.members.iter();
    members.filter_map(move |it| (it.created_again() == Some(keep)).then_some(it.peer))
}

/// Plans the switch of the [`stale_members`].
fn discard_stale_copies(group: &Group, keep: Generation) -> (Vec<PeerId>, Operation, String) {
    let peers: Vec<PeerId> = stale_members(group, keep).collect();
    let effect = format!(
        "{} will DISCARD the earlier copy of group {}, and join generation {keep}.\n\
         Writes that only that copy has will be LOST.",
        list(&peers),
        group.name
    );
    (peers, Operation::Resolve(keep), effect)
}

pub(super) fn list(peers: &[PeerId]) -> String {
    let peers: Vec<String> = peers.iter().map(PeerId::short).collect();
    if peers.is_empty() {
        "unknown voters".to_owned()
    } else {
        peers.join(", ")
    }
}

/// Returns the leader of the group. Fails if the group has no leader or no quorum.
pub(super) fn leader(group: &Group) -> Result<PeerId, String> {
    let leader = group.leader.filter(|_| group.missing.is_none());
    leader.ok_or_else(|| {
        let name = &group.name;
        format!("group {name} has no leader; run `smalti inspect` for the reason")
    })
}

/// Returns a member that is waiting for the group and can create it.
pub(super) fn candidate(group: &Group) -> Result<PeerId, String> {
    let candidate = group.members.iter().find(|it| {
        let has_lost_its_log = it.role == "forming" && it.reports("suspended");
        has_lost_its_log || it.unavailable.as_ref().is_some_and(|it| it.is_candidate)
    });
    candidate.map(|it| it.peer).ok_or_else(|| {
        let name = &group.name;
        format!("no writer is waiting for group {name}; run `smalti inspect` for its status")
    })
}

/// Returns the group with this id.
pub(super) fn find(report: &Report, id: GroupId) -> Result<&Group, String> {
    let group = report.groups.iter().find(|it| it.id == id);
    group.ok_or_else(|| format!("no member of group {} is reachable", id.label()))
}

/// Returns the voter whose name is `wanted`, or whose id starts with it.
fn find_voter(group: &Group, wanted: &str) -> Result<PeerId, String> {
    let begins = |voter: &&PeerId| !wanted.is_empty() && voter.to_string().starts_with(wanted);
    let matches = |voter: &&PeerId| voter.short() == wanted || begins(voter);
    let found: Vec<&PeerId> = group.voters.iter().filter(matches).collect();
    let name = &group.name;
    let voters = list(&group.voters);
    let wanted = quote(wanted);
    match found[..] {
        [voter] => Ok(*voter),
        [] => Err(format!(
            "no voter of group {name} matches {wanted}; the voters are {voters}"
        )),
        _ => Err(format!(
            "several voters of group {name} match {wanted}: {voters}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use smalti::Digest;
    use smalti::groups::{Conflict, Unavailable};

    use super::*;
    use crate::observer::{Peer, Reason};

    const PRICES: GroupId = GroupId::from_bytes([16; 32]);
    const NAMES: [&str; 2] = ["prices", "orders"];

    fn peer(byte: u8) -> PeerId {
        PeerId::from_bytes([byte; 32])
    }

    /// Returns a report of two groups with the voters 1, 2 and 3. Peer 3 is unresponsive, and peer
    /// 2 is the leader if there is a quorum.
    fn report(has_quorum: bool) -> Report {
        let of = |byte: u8| Peer {
            disk: None,
            id: peer(byte),
            name: None,
            addresses: Vec::new(),
            tags: Vec::new(),
            streams: Vec::new(),
            rtt_us: None,
            relayed: false,
            uptime_ms: 0,
            silent_ms: 0,
            answers: byte != 3,
        };
        let member = |byte: u8| Member {
            stranded: None,
            passive: false,
            conflict: None,
            diverged_at: None,
            state_machine: None,
            peer: peer(byte),
            role: "follower",
            online: has_quorum,
            behind: 7 - u64::from(byte),
            unavailable: None,
        };
        let group = |(at, name): (u8, &&str)| Group {
            id: GroupId::from_bytes([at + 16; 32]),
            name: (*name).into(),
            leader: has_quorum.then(|| peer(2)),
            term: 4,
            committed: 9,
            commits_per_s: 0.0,
            voters: vec![peer(1), peer(2), peer(3)],
            missing: (!has_quorum).then(|| vec![peer(3)]),
            collection: None,
            log: None,
            retention: smalti::logs::Retention::default(),
            tolerates: 0,
            discarded: 0,
            replicas: 3,
            under_replicated: false,
            requires_tickets: false,
            leases: None,
            members: vec![member(1), member(2)],
        };
        Report {
            network: "id".to_owned(),
            name: "market".into(),
            settled: true,
            problems: Vec::new(),
            peers: vec![of(1), of(2), of(3)],
            functions: Vec::new(),
            streams: Vec::new(),
            groups: (0..).zip(&NAMES).map(group).collect(),
        }
    }

    #[test]
    fn plan_selects_the_member_and_flags_dangerous_operations() {
        let removes = Operation::Remove(peer(3));
        for (has_quorum, action, operation, is_dangerous) in [
            (true, Action::Transfer, Operation::TransferLeadership, false),
            (true, Action::Remove("0303".to_owned()), removes, true),
            (false, Action::Recover, Operation::Recover, true),
        ] {
            let plan = Plan::new(&report(has_quorum), PRICES, &action).unwrap();
            assert_eq!(plan.peers, [peer(2)]);
            assert_eq!(plan.operation, operation);
            assert_eq!(plan.is_dangerous, is_dangerous);
            assert!(plan.effect.contains("prices"), "{}", plan.effect);
            let mut after = report(true);
            for group in &mut after.groups {
                group.leader = Some(peer(1));
                group.voters.pop();
            }
            assert_eq!(plan.outcome(&report(false)), None);
            let outcome =
                "done: 0101010101 leads group prices; its voters are 0101010101, 0202020202";
            assert_eq!(plan.outcome(&after).as_deref(), Some(outcome));
        }
    }

    #[test]
    fn create_contacts_a_leader_that_cannot_confirm_its_generation() {
        let refusal = Plan::new(&report(true), PRICES, &Action::Create).unwrap_err();
        assert!(refusal.contains("exists on peer"), "{refusal}");
        let mut before = report(true);
        let waiting = smalti::groups::Waiting::Unreachable([].into());
        let forming = Unavailable::Forming(Some(waiting));
        for member in &mut before.groups[0].members {
            member.online = false;
            member.unavailable = Some((&forming).into());
        }
        let plan = Plan::new(&before, PRICES, &Action::Create).unwrap();
        assert_eq!(plan.peers, [peer(2)]);
        assert!(plan.outcome(&before).is_none() && plan.outcome(&report(true)).is_some());
    }

    #[test]
    fn recover_names_no_voter_if_the_loss_is_proved() {
        let mut before = report(false);
        before.groups[0].missing = Some(Vec::new());
        let effect = Plan::new(&before, PRICES, &Action::Recover).unwrap().effect;
        assert!(effect.contains("have left or lost their data"), "{effect}");
        assert!(!effect.contains("partitioned"), "{effect}");
    }

    #[test]
    fn recover_contacts_the_members_of_an_earlier_generation() {
        let mut before = report(true);
        before.groups[0].members[0].stranded = Some(crate::observer::Stranded::Recovered);
        let plan = Plan::new(&before, PRICES, &Action::Recover).unwrap();
        assert_eq!(plan.peers, [peer(1)]);
        assert!(plan.outcome(&before).is_none() && plan.outcome(&report(true)).is_some());
    }

    #[test]
    fn stale_copies_are_resolved_and_never_recovered() {
        let generation = Generation(Digest::from_bytes([0xab; 32]));
        let reason = Unavailable::CreatedAgain {
            generation,
            has_writes: true,
            missing: [peer(3)].into(),
        };
        let mut before = report(true);
        for member in &mut before.groups[0].members {
            member.stranded = Some(crate::observer::Stranded::CreatedAgain);
            member.unavailable = Some(Reason::from(&reason));
        }
        let error = Plan::new(&before, PRICES, &Action::Recover).unwrap_err();
        assert!(error.contains("--keep ababababab"), "{error}");
        let plan = Plan::new(&before, PRICES, &Action::Resolve("ab".to_owned())).unwrap();
        assert_eq!(plan.operation, Operation::Resolve(generation));
        assert!(plan.is_dangerous && plan.peers == [peer(1), peer(2)]);
        // The second member reports its copy only after the plan was made.
        let mut earlier = report(true);
        earlier.groups[0].members[0].unavailable = Some(Reason::from(&reason));
        let first = Plan::new(&earlier, PRICES, &Action::Resolve("ab".to_owned())).unwrap();
        assert_eq!(first.recipients(&before), plan.peers);
        assert!(plan.outcome(&before).is_none() && plan.outcome(&report(true)).is_some());
    }

    #[test]
    fn either_generation_of_a_conflict_can_be_chosen() {
        let plan = |report: &Report, keep: &str| {
            Plan::new(report, PRICES, &Action::Resolve(keep.to_owned()))
        };
        let mut during = report(true);
        assert!(plan(&during, "ab").unwrap_err().contains("no leader"));
        let [sealed, active] = [0xab, 0xac].map(|it| Generation(Digest::from_bytes([it; 32])));
        let member = &mut during.groups[0].members[1];
        member.role = "leader";
        member.conflict = Some(Conflict { sealed, active });
        for (prefix, keep) in [("ab", sealed), ("acac", active)] {
            let plan = plan(&during, prefix).unwrap();
            assert_eq!(plan.operation, Operation::Resolve(keep));
            assert!(plan.is_dangerous && plan.peers == [peer(2)]);
            assert!(plan.outcome(&during).is_none() && plan.outcome(&report(true)).is_some());
        }
        let mut switching = report(true);
        for member in &mut switching.groups[0].members {
            member.role = "leader";
        }
        assert_eq!(plan(&during, "ab").unwrap().outcome(&switching), None);
        for prefix in ["", "a", "ff"] {
            let error = plan(&during, prefix).unwrap_err();
            assert!(error.contains("ababababab, acacacacac"), "{error}");
        }
    }

    #[test]
    fn impossible_actions_are_explained() {
        let remove = |voter: &str| Action::Remove(voter.to_owned());
        for (has_quorum, action, expected) in [
            (true, Action::Recover, "group prices has its quorum"),
            (false, Action::Transfer, "group prices has no leader"),
            (false, Action::Delete, "the group has no quorum"),
            (false, remove("03"), "group prices has no leader"),
            (true, remove("04"), "no voter of group prices matches '04'"),
            (true, remove(""), "no voter of group prices matches ''"),
            (
                true,
                remove("0"),
                "several voters of group prices match '0'",
            ),
            (true, remove("01"), "peer 0101010101 is reachable"),
        ] {
            let reason = Plan::new(&report(has_quorum), PRICES, &action).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
