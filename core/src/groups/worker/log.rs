//! Logs the state changes of a group for operators. `docs/src/monitoring.md` has an example.

use std::collections::BTreeSet;
use std::fmt;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::text::Name;
use smalti_base::time::Instant;
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::driver::{Event, Status, TransferError};
use smalti_consensus::ids::Term;

use crate::groups::commands::complete_commands;
use crate::groups::error::Stopped;
use crate::groups::status::GroupStatus;
use crate::task::log_limit::LogLimit;
use crate::task::{Tasks, warn_limited};

/// The group that a log line refers to. It is displayed as its name.
#[derive(Clone)]
pub(in crate::groups) struct LoggedGroup {
    pub(super) id: GroupId,
    pub(super) name: Name,
}

impl LoggedGroup {
    /// Returns `advice` with commands that can be run as they are. They select the group by its id,
    /// which needs neither quotes nor the group's secrets.
    pub(super) fn with_commands(&self, advice: impl fmt::Display) -> String {
        complete_commands(&advice.to_string(), |it| it.for_group(self.id))
    }
}

impl fmt::Display for LoggedGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

/// The state of a group as it was last logged.
pub(in crate::groups) struct GroupLog {
    pub(super) group: LoggedGroup,
    preference: LeadershipPreference,
    /// The voters that were logged as unreachable.
    unreachable: BTreeSet<PeerId>,
    is_quorum_lost: bool,
    /// Whether the member has no space for the snapshot that it needs.
    is_oversized: bool,
    /// Whether the member stops only to start again with other options.
    pub(super) is_restarting: bool,
    /// Whether the member runs only to load the record of an earlier deletion.
    is_record: bool,
    /// `Some` during a catch-up, with whether its start was logged.
    catch_up: Option<bool>,
    /// Rate-limits the log lines about catching up, because an overloaded follower can fall behind
    /// many times per second.
    catch_up_limit: LogLimit,
}

/// Formats peers as `[a, b]`, sorted by name.
fn names(peers: impl IntoIterator<Item = PeerId>) -> String {
    let mut names: Vec<String> = peers.into_iter().map(|peer| peer.short()).collect();
    names.sort();
    format!("[{}]", names.join(", "))
}

fn leadership(status: &GroupStatus) -> Option<(PeerId, Term)> {
    status.leader.map(|leader| (leader, status.term))
}

impl GroupLog {
    pub(in crate::groups) fn new(group: LoggedGroup, status: &Status<'_>) -> Self {
        Self {
            group,
            preference: status.preference,
            is_restarting: false,
            is_record: status.flags.is_passive && status.generation.is_none(),
            unreachable: BTreeSet::new(),
            is_quorum_lost: false,
            is_oversized: false,
            catch_up: None,
            catch_up_limit: LogLimit::default(),
        }
    }

    /// Logs that the connection to a voter has failed or recovered.
    pub(super) fn reachability(&mut self, status: &GroupStatus, peer: PeerId, is_reachable: bool) {
        let group = &self.group;
        if is_reachable {
            if self.unreachable.remove(&peer) {
                tracing::info!(%group, peer = %peer.short(), "voter reachable again");
            }
        } else if status.voters.contains(&peer) && self.unreachable.insert(peer) {
            tracing::info!(%group, peer = %peer.short(), "voter unreachable");
        }
    }

    /// Logs changes of the state that [`GroupStatus`] does not include.
    pub(in crate::groups) fn progress(&mut self, now: Instant, status: &Status<'_>) {
        let group = &self.group;
        let preference = status.preference;
        if std::mem::replace(&mut self.preference, preference) != preference {
            tracing::info!(%group, ?preference, "leadership preference changed");
        }
        let was_oversized = self.is_oversized;
        self.is_oversized = status.oversized_download.is_some();
        if let Some(bytes) = status.oversized_download.filter(|_| !was_oversized) {
            tracing::warn!(%group, bytes, "waiting for disk space for twice the group's snapshot");
        }
        let applied = status.applied;
        if status.flags.is_catching_up && self.catch_up.is_none() {
            let is_logged = self.catch_up_limit.admit(now).is_some();
            self.catch_up = Some(is_logged);
            if is_logged {
                tracing::info!(%group, %applied, "catch-up started");
            }
        } else if !status.flags.is_catching_up && self.catch_up.take() == Some(true) {
            tracing::info!(%group, %applied, "catch-up finished");
        }
    }

    /// Logs the differences between two consecutive statuses.
    pub(in crate::groups) fn status(&mut self, before: &GroupStatus, after: &GroupStatus) {
        let group = &self.group;
        match (before.generation, after.generation) {
            (None, Some(generation)) if after.flags.is_passive => {
                tracing::info!(%group, %generation, "joined group as a passive member");
            }
            (None, Some(generation)) if after.is_leader() => {
                tracing::info!(%group, %generation, "group created");
            }
            (None, Some(generation)) => tracing::info!(%group, %generation, "joined group"),
            _ => {}
        }
        if after.flags.needs_state_machine && !before.flags.needs_state_machine {
            tracing::warn!(%group, "a passive member needs the state machine; open the group");
        }
        match (before.missing_events.first(), after.missing_events.first()) {
            (None, Some(offsets)) => {
                tracing::warn!(%group, ?offsets, "stored events are damaged or missing");
            }
            (Some(_), None) if after.flags.is_ready => {
                tracing::info!(%group, "no events are missing");
            }
            _ => {}
        }
        if after.flags.is_repairing && !before.flags.is_repairing {
            tracing::warn!(%group, "the stored log or snapshot is damaged; writing it again");
        } else if (before.flags.is_repairing || before.flags.is_suspended) && !after.is_damaged() {
            tracing::info!(%group, "damage repaired");
        }
        match (leadership(before), leadership(after)) {
            (old, Some((leader, term))) if old != Some((leader, term)) => {
                tracing::info!(%group, leader = %leader.short(), %term, "leader elected");
            }
            (Some((leader, term)), None) => {
                tracing::info!(%group, leader = %leader.short(), %term, "leader lost");
            }
            _ => {}
        }
        if after.voters != before.voters && !after.voters.is_empty() {
            self.unreachable.retain(|peer| after.voters.contains(peer));
            let voters = names(after.voters.iter().copied());
            tracing::info!(%group, %voters, "voters changed");
        }
        if let Some(missing) = after.quorum_lost.as_ref().filter(|_| !self.is_quorum_lost) {
            self.is_quorum_lost = true;
            let unreachable = names(missing.iter().copied());
            tracing::warn!(%group, %unreachable, "quorum lost");
        } else if after.has_quorum() && std::mem::take(&mut self.is_quorum_lost) {
            tracing::info!(%group, "quorum restored");
        }
        let awaits_operator = |it: &GroupStatus| {
            it.quorum_lost.as_deref() == Some(&[]) && it.created_again().is_none()
        };
        if awaits_operator(after) && !awaits_operator(before) {
            tracing::error!(
                %group,
                "a majority of the known voters has ended; repair any partition, and then run \
                 `smalti group recover {}`",
                group.id
            );
        }
        match after.conflict {
            unchanged if unchanged == before.conflict => {}
            Some(conflict) if after.is_sealed() => {
                let conflict = group.with_commands(conflict);
                tracing::error!(%group, %conflict, "lost a conflict, rejecting commands");
            }
            Some(conflict) => {
                let conflict = group.with_commands(conflict);
                tracing::warn!(%group, %conflict, "another generation is sealed");
            }
            None if before.is_sealed() => tracing::info!(%group, "conflict resolved"),
            None => {}
        }
    }

    /// Logs an event that the status does not show.
    pub(in crate::groups) fn event(&self, tasks: &Tasks, event: &Event) {
        let group = &self.group;
        match event {
            Event::Restored(index) => tracing::info!(%group, %index, "snapshot installed"),
            Event::RestoreFailed(error) => {
                warn_limited!(tasks, %group, %error, "failed to install a snapshot; retrying");
            }
            Event::CopyErased => {
                tracing::warn!(%group, "erased the local copy to fit a snapshot; rejoining");
            }
            Event::Suspended(damage) => {
                tracing::error!(
                    %group,
                    damage,
                    "stored data is damaged; suspended until it is repaired"
                );
            }
            Event::Discarded(discarded) => tracing::warn!(
                %group,
                discarded = %discarded.version.generation,
                generation = %discarded.into,
                commands = discarded.commands,
                "discarded the local state and switched to another generation"
            ),
            Event::Recovered(recovered) => tracing::warn!(
                %group,
                parent = %recovered.parent.generation,
                generation = %recovered.generation,
                forced = !recovered.is_proved,
                "group recovered from the surviving members; recent writes may be lost"
            ),
            Event::LeaveRefused(reason) => {
                warn_limited!(tasks, %group, ?reason, "failed to leave group");
            }
            Event::TransferEnded(Ok(leader)) => {
                tracing::info!(%group, leader = %leader.short(), "leadership transferred");
            }
            Event::TransferEnded(Err(error)) if *error != TransferError::NotLeader => {
                warn_limited!(tasks, %group, %error, "leadership transfer failed");
            }
            Event::Differs(peer, difference) => {
                let peer = peer.short();
                warn_limited!(tasks, %group, %peer, %difference, "member has incompatible options");
            }
            Event::Diverged(peer, index) => {
                tracing::error!(
                    %group,
                    peer = %peer.short(),
                    %index,
                    "state or events differ from those of another member; check that `apply` is \
                     deterministic; if a `Vec` of an event is collected from a `HashMap` or \
                     `HashSet`, sort it and emit it as a `VecDeque`"
                );
            }
            _ => {}
        }
    }

    pub(in crate::groups) fn stopped(&self, reason: &Stopped) {
        let group = &self.group;
        match reason {
            Stopped::ShutDown if self.is_restarting => tracing::debug!(%group, "group restarts"),
            Stopped::Left | Stopped::Deleted if self.is_record => {}
            Stopped::Left => tracing::info!(%group, "left group"),
            Stopped::ShutDown => tracing::info!(%group, "group shut down"),
            Stopped::Deleted => tracing::info!(%group, "group deleted"),
            _ => tracing::error!(%group, %reason, "group stopped on this node"),
        }
    }
}
