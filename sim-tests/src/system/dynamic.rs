//! The groups that are created at run time, and when the contract covers them.
//!
//! The contract counts the failures among all servers, so it covers a group only once every server
//! is one of its replicas. A group is abandoned if it may have lost one of fewer replicas.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use smalti_core::groups::{Unavailable, Waiting};
use smalti_core::monitoring::GroupMetrics;
use smalti_sim::{NodeIndex, reached};

use super::contract::{Contract, Probed};
use super::excuses::{DYNAMIC_GROUPS, FEW_COPIES, NO_BOOTSTRAP_PEER};
use super::writes::WriteLedger;

/// The prefix of the maps that are opened on demand, and that every server hosts.
pub(super) const TENANTS: &str = "tenant/";
/// The maximum number of tenants that exist at the same time.
pub(super) const TENANTS_MAX: usize = 2;
/// The prefix of the map that every other version of the application opens. No server hosts it.
pub(super) const SEGMENTS: &str = "segments/";

const PASSIVE: &str = "a server was a passive member";
pub(super) const DELETED: &str = "a tenant was deleted";
pub(super) const COVERAGE: &[&str] = &[PASSIVE, DELETED];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The group has not been available on all servers yet.
    New,
    Established,
    /// Nothing is required of the group any more.
    Abandoned,
    Deleting,
    /// A deletion has succeeded, so the group must disappear from all servers.
    Deleted,
}

pub(super) struct DynamicGroup {
    pub(super) prefix: &'static str,
    pub(super) name: String,
    pub(super) stage: Cell<Stage>,
    pub(super) writes: WriteLedger,
    /// The servers that have opened the group and are using it.
    pub(super) users: RefCell<BTreeSet<NodeIndex>>,
    /// The servers at the time when the group became established.
    replicas: RefCell<Vec<NodeIndex>>,
}

impl DynamicGroup {
    pub(super) fn is(&self, stage: Stage) -> bool {
        self.stage.get() == stage
    }

    /// Ends the checks of the group.
    pub(super) fn abandon(&self) {
        if self.stage.replace(Stage::Abandoned) != Stage::Abandoned {
            tracing::info!(group = self.name, "a dynamic group is abandoned");
            reached(FEW_COPIES.name);
        }
    }
}

/// The reason why each group of a server cannot serve, if it cannot.
type Report = BTreeMap<String, Option<Unavailable>>;

#[derive(Default)]
pub(super) struct DynamicGroups {
    groups: RefCell<Vec<Rc<DynamicGroup>>>,
    reports: RefCell<BTreeMap<NodeIndex, Report>>,
    /// Whether a server on the bootstrap list has been removed from the deployment.
    pub(super) lacks_listed_server: Cell<bool>,
    /// Whether the other listed servers have had the time to complete their first sync, and have
    /// not lost their state since. The removal of a listed server then excuses nothing.
    have_synced: Cell<bool>,
    /// Whether no group can be created until an operator has corrected the bootstrap list.
    is_creation_blocked: Cell<bool>,
}

impl DynamicGroups {
    /// Adds a group that no server has opened yet, unless it would be abandoned immediately.
    pub(super) fn add(
        &self,
        prefix: &'static str,
        contract: &Contract,
    ) -> Option<Rc<DynamicGroup>> {
        let may_lack_bootstrap_peers =
            self.is_creation_blocked.get() || contract.has_abandoned_servers();
        if contract.lacks_copy() || contract.epoch().is_none() || may_lack_bootstrap_peers {
            return None;
        }
        reached(DYNAMIC_GROUPS);
        let name = format!("{prefix}{}", self.groups.borrow().len());
        Some(self.push(prefix, name, Stage::New))
    }

    /// Adds a group of which the contract requires nothing.
    pub(super) fn add_uncovered(&self, name: &'static str) {
        self.push(name, name.to_owned(), Stage::Abandoned);
    }

    fn push(&self, prefix: &'static str, name: String, stage: Stage) -> Rc<DynamicGroup> {
        let group = Rc::new(DynamicGroup {
            prefix,
            name,
            stage: Cell::new(stage),
            writes: WriteLedger::default(),
            users: RefCell::default(),
            replicas: RefCell::default(),
        });
        self.groups.borrow_mut().push(group.clone());
        group
    }

    /// Returns the groups with this prefix that are in one of the `stages`.
    pub(super) fn find(&self, prefix: &str, stages: &[Stage]) -> Vec<Rc<DynamicGroup>> {
        let is_wanted =
            |it: &&Rc<DynamicGroup>| it.prefix == prefix && stages.contains(&it.stage.get());
        self.groups
            .borrow()
            .iter()
            .filter(is_wanted)
            .cloned()
            .collect()
    }

    /// Returns the stage of a group, or `None` if every server opens it at its start.
    pub(super) fn stage(&self, name: &str) -> Option<Stage> {
        let groups = self.groups.borrow();
        groups
            .iter()
            .find(|it| it.name == name)
            .map(|it| it.stage.get())
    }

    /// Returns whether all tenants that can be created are established.
    pub(super) fn has_all_tenants(&self) -> bool {
        self.find(TENANTS, &[Stage::Established]).len() == TENANTS_MAX
            || self.is_creation_blocked.get()
    }

    fn may_block_creation(&self) -> bool {
        self.lacks_listed_server.get() && !self.have_synced.get()
    }

    pub(super) fn report(&self, host: NodeIndex, groups: &[GroupMetrics]) {
        if groups.iter().any(|it| it.status.flags.is_passive) {
            reached(PASSIVE);
        }
        let awaits_sync =
            |it: &GroupMetrics| matches!(it.status.waiting, Some(Waiting::FirstSync { .. }));
        if self.may_block_creation() && groups.iter().any(awaits_sync) {
            reached(NO_BOOTSTRAP_PEER.name);
            self.is_creation_blocked.set(true);
            // This cannot be left to `review`, which does not run in the final phase.
            for group in self.groups.borrow().iter().filter(|it| it.is(Stage::New)) {
                group.abandon();
            }
        }
        let report = groups
            .iter()
            .map(|it| (it.name.to_string(), it.unavailable.clone()));
        self.reports.borrow_mut().insert(host, report.collect());
    }

    /// Returns whether a node with these `groups` is unready only because its startup waits for
    /// groups of which nothing is required.
    pub(super) fn awaits_uncovered_group(&self, groups: &[GroupMetrics]) -> bool {
        let is_excused = |it: &GroupMetrics| {
            // These reasons affect readiness only during the startup.
            let lacks_leader = matches!(
                it.unavailable,
                Some(Unavailable::Forming(_) | Unavailable::NoLeader | Unavailable::QuorumLost(_))
            );
            lacks_leader && self.stage(&it.name) == Some(Stage::Abandoned)
        };
        let mut blocking = groups.iter().filter(|it| it.blocks_readiness).peekable();
        blocking.peek().is_some() && blocking.all(is_excused)
    }

    pub(super) fn forget_report(&self, host: NodeIndex) {
        self.reports.borrow_mut().remove(&host);
    }

    /// Forgets a server whose fault never ends. The other replicas of each group suffice, but the
    /// creation of a group may require this server as a bootstrap peer.
    pub(super) fn abandon(&self, host: NodeIndex) {
        self.forget_report(host);
        for group in &*self.groups.borrow() {
            group.replicas.borrow_mut().retain(|it| *it != host);
            if group.is(Stage::New) {
                group.abandon();
            }
        }
    }

    /// Returns whether any running server is a member of the group `name`.
    pub(super) fn has_member(&self, name: &str) -> bool {
        self.reports
            .borrow()
            .values()
            .any(|it| it.contains_key(name))
    }

    fn serves(&self, host: NodeIndex, name: &str) -> bool {
        let reports = self.reports.borrow();
        reports.get(&host).and_then(|it| it.get(name)) == Some(&None)
    }

    /// Returns whether all groups that the contract covers can serve on `host`.
    pub(super) fn serves_all(&self, host: NodeIndex) -> bool {
        let may_fail = |name: &str| self.stage(name).is_some_and(|it| it != Stage::Established);
        let is_intact = |report: &Report| report.iter().all(|it| it.1.is_none() || may_fail(it.0));
        let is_missing = |it: &Rc<DynamicGroup>| {
            let is_replica = it.prefix == TENANTS || it.replicas.borrow().contains(&host);
            it.is(Stage::Established) && is_replica && !self.serves(host, &it.name)
        };
        self.reports.borrow().get(&host).is_some_and(is_intact)
            && !self.groups.borrow().iter().any(is_missing)
    }

    /// Advances the stages, and requires progress of the groups that a server needs.
    pub(super) fn review(&self, contract: &mut Contract, current: &[Probed]) {
        let hosts = || current.iter().map(|it| it.host);
        if [0, 1]
            .into_iter()
            .any(|host| contract.lacks_copy_on(NodeIndex(host)))
        {
            self.have_synced.set(false);
        } else if contract.is_stable() && !self.lacks_listed_server.get() {
            self.have_synced.set(true);
        }
        if !self.may_block_creation() {
            self.is_creation_blocked.set(false);
        }
        let mut needed = BTreeSet::new();
        for group in &*self.groups.borrow() {
            // A new server does not join a group that it neither opens nor hosts.
            let may_lack_replicas = || {
                let replicas = group.replicas.borrow();
                let is_removed = |replica: &NodeIndex| hosts().all(|host| host != *replica);
                let has_new_hosts = hosts().any(|host| !replicas.contains(&host));
                group.prefix == SEGMENTS
                    && (contract.lacks_copy()
                        || replicas.iter().any(is_removed)
                        || (has_new_hosts && contract.has_several_failures_or_a_fault()))
            };
            let is_everywhere = || hosts().all(|host| self.serves(host, &group.name));
            match group.stage.get() {
                _ if contract.epoch().is_none() => group.abandon(),
                Stage::New if contract.lacks_copy() => group.abandon(),
                Stage::New if contract.is_settled() && is_everywhere() => {
                    tracing::info!(group = group.name, "a dynamic group is established");
                    group.replicas.replace(hosts().collect());
                    group.stage.set(Stage::Established);
                }
                Stage::Established if may_lack_replicas() => group.abandon(),
                _ => {}
            }
            let has_writer = || {
                group
                    .users
                    .borrow()
                    .iter()
                    .any(|host| contract.can_write(*host))
            };
            if group.is(Stage::Established) && (group.prefix == TENANTS || has_writer()) {
                needed.insert(group.prefix);
            }
        }
        for prefix in [TENANTS, SEGMENTS] {
            if needed.contains(prefix) {
                contract.require_progress(prefix);
            } else {
                contract.waive_progress(prefix);
            }
        }
    }
}

impl fmt::Debug for DynamicGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = self.groups.borrow();
        let stages = groups.iter().map(|it| (&it.name, it.stage.get()));
        f.debug_map()
            .entries(stages)
            .entries(&*self.reports.borrow())
            .finish()
    }
}
