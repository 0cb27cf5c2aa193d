//! The table of a node's members and stored groups, which drives the [`MemberSupervisor`].
//!
//! Application code never runs under the table's lock. Settings own validators and features own
//! values, whose destructors may drop a handle and thereby take the lock again. The table therefore
//! drops an entry or its data only after it has released the lock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_consensus::driver;
use smalti_consensus::ids::Generation;
use tokio::sync::Notify;

use super::stored::{DormantGroup, StoredGroups};
use crate::groups::error::Stopped;
use crate::groups::member::context::GroupsContext;
use crate::groups::member::feature::{Feature, FeatureReport, InactiveFeature, MemberData};
use crate::groups::member::inbox::Event;
use crate::groups::member::local::LocalMember;
use crate::groups::status::GroupStatus;
use crate::groups::supervisor::{
    CopyState, Decision, Ending, Input, InterestId, MemberSupervisor, Output,
};
use crate::runtime::oneshot;
use crate::store::events::reader::EventStore;
use crate::watch;

/// The members of a node. Clones refer to the same table.
#[derive(Clone)]
pub(crate) struct MemberTable(pub(super) Arc<TableShared>);

pub(super) struct TableShared {
    context: Arc<GroupsContext>,
    pub(super) state: Mutex<TableState>,
    /// Notified when a group is added.
    pub(super) added: Notify,
    member_ended: watch::Sender<()>,
    pub(super) members_changed: watch::Sender<()>,
}

/// The state behind the table's lock.
pub(super) struct TableState {
    pub(super) supervisor: MemberSupervisor,
    pub(super) entries: BTreeMap<GroupId, MemberEntry>,
    pub(super) stored: StoredGroups,
    /// The requests that wait for the supervisor's answer.
    pub(super) waiting: BTreeMap<InterestId, oneshot::Sender<Answer>>,
    pub(super) last_interest: u64,
}

/// The entry of a member, whose phase is in the [`MemberSupervisor`]. The entry of a failed member
/// is retained, so that operators can see the failure.
pub(super) struct MemberEntry {
    pub(super) member: Arc<LocalMember>,
    /// `None` until the worker starts.
    data: Option<MemberData>,
    /// Whether the catalog lists another node that holds the group's log. This is the value that
    /// was last reported to the worker.
    pub(super) is_advertised: Option<bool>,
}

/// A decision, with the member that the node had when it was made.
pub(in crate::groups) struct Answer {
    pub(in crate::groups) decision: Decision,
    pub(in crate::groups) member: Option<Arc<LocalMember>>,
    pub(super) data: Option<MemberData>,
}

/// A member as the table has listed it at one moment. It retains the member's feature, so it is not
/// held across an `await`.
pub(crate) struct ListedMember {
    pub(in crate::groups) member: Arc<LocalMember>,
    /// `None` until the worker starts.
    pub(in crate::groups) feature: Option<Arc<dyn Feature>>,
    pub(in crate::groups) is_passive: bool,
    pub(in crate::groups) has_failed: bool,
    /// Whether the application has a handle.
    pub(super) is_open: bool,
    pub(super) is_hosted: bool,
}

impl ListedMember {
    /// Returns the status, unless the member has failed.
    pub(in crate::groups) fn live_status(&self) -> Option<GroupStatus> {
        (!self.has_failed).then(|| self.status.get())
    }

    pub(crate) fn report(&self) -> FeatureReport {
        self.feature
            .as_ref()
            .map(|it| it.report())
            .unwrap_or_default()
    }
}

impl Deref for ListedMember {
    type Target = LocalMember;

    fn deref(&self) -> &LocalMember {
        &self.member
    }
}

impl TableState {
    fn listed(&self, entry: &MemberEntry) -> ListedMember {
        let group = &entry.member.group;
        ListedMember {
            member: entry.member.clone(),
            feature: entry.data.as_ref().map(|it| it.feature.clone()),
            is_passive: self.supervisor.is_passive(group),
            has_failed: self.supervisor.has_failed(group),
            is_open: self.supervisor.is_open(group),
            is_hosted: self.supervisor.is_hosted(group),
        }
    }

    fn send_event(&self, group: GroupId, event: Event) {
        if let Some(entry) = self.entries.get(&group) {
            entry.member.inbox.send(event);
        }
    }

    /// Returns the stored groups that have no member.
    fn idle_groups(&self) -> impl Iterator<Item = GroupId> {
        self.stored
            .ids()
            .filter(|it| !self.entries.contains_key(it))
    }

    fn groups_to_resume(&self) -> impl Iterator<Item = GroupId> {
        self.idle_groups()
            .filter(|it| self.stored.dormancy(*it).is_none())
    }
}

impl MemberTable {
    /// Creates a table without members. `descriptors` are those of the groups in the store.
    pub(in crate::groups) fn new(
        context: GroupsContext,
        descriptors: Vec<(GroupId, Bytes)>,
    ) -> Self {
        let state = TableState {
            supervisor: MemberSupervisor::default(),
            entries: BTreeMap::new(),
            stored: StoredGroups::new(descriptors),
            waiting: BTreeMap::new(),
            last_interest: 0,
        };
        Self(Arc::new(TableShared {
            context: Arc::new(context),
            state: Mutex::new(state),
            added: Notify::new(),
            member_ended: watch::Sender::new(()),
            members_changed: watch::Sender::new(()),
        }))
    }

    pub(in crate::groups) fn context(&self) -> &Arc<GroupsContext> {
        &self.0.context
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, TableState> {
        self.0.state.lock().ignore_poison()
    }

    /// Returns this node's member of `group`, which may be starting or may have failed.
    pub(crate) fn find(&self, group: GroupId) -> Option<ListedMember> {
        let state = self.lock();
        Some(state.listed(state.entries.get(&group)?))
    }

    /// Returns all members, in the order of their groups.
    pub(crate) fn list(&self) -> Vec<ListedMember> {
        let state = self.lock();
        state.entries.values().map(|it| state.listed(it)).collect()
    }

    /// See [`Groups::joined`](crate::groups::Groups::joined).
    pub(in crate::groups) fn joined_groups(&self) -> Vec<GroupId> {
        let state = self.lock();
        let mut joined = BTreeSet::from_iter(state.groups_to_resume());
        let members = state.entries.keys();
        joined.extend(members.filter(|it| !state.supervisor.has_failed(it)));
        joined.into_iter().collect()
    }

    /// Returns the stored groups whose passive member has yet to start.
    pub(in crate::groups) fn groups_to_resume(&self) -> Vec<GroupId> {
        self.lock().groups_to_resume().collect()
    }

    /// Returns the stored groups that have no member because they cannot run passively.
    pub(crate) fn dormant_groups(&self) -> BTreeMap<GroupId, DormantGroup> {
        let state = self.lock();
        let describe = |group| Some((group, state.stored.describe_dormant(group)?));
        state.idle_groups().filter_map(describe).collect()
    }

    /// Returns whether `group` has no member because it cannot run passively.
    #[cfg(feature = "testing")]
    pub(crate) fn is_dormant(&self, group: &GroupId) -> bool {
        let state = self.lock();
        state.idle_groups().any(|it| it == *group) && state.stored.dormancy(*group).is_some()
    }

    /// Returns the event store of each durable group that is running.
    pub(crate) fn durable_event_stores(&self) -> Vec<(GroupId, Arc<EventStore>)> {
        let durable = self
            .list()
            .into_iter()
            .filter(|it| it.has_disk() && !it.has_failed);
        durable
            .filter_map(|it| Some((it.group, it.event_store.get()?.clone())))
            .collect()
    }

    /// Returns the group's name for logs, or its short id if this node is not a member.
    pub(crate) fn name_of(&self, group: GroupId) -> Name {
        self.find(group)
            .map_or_else(|| group.short().into(), |it| it.name.clone())
    }

    /// Returns whether a host must join `group`.
    pub(crate) fn needs_host(&self, group: GroupId) -> bool {
        let catalog = self.0.context.discovery.catalog();
        let announced = catalog
            .iter()
            .filter_map(|entry| entry.groups().get(&group)?.generation.map(Generation));
        self.lock().supervisor.needs_host(&group, announced)
    }

    /// Sends an event to the worker of `group`, if it has one.
    pub(in crate::groups) fn send_event(&self, group: GroupId, event: Event) {
        if let Some(member) = self.find(group) {
            member.inbox.send(event);
        }
    }

    /// Returns a receiver that changes whenever a member has ended or a join has failed.
    pub(crate) fn watch_ended_members(&self) -> watch::Receiver<()> {
        self.0.member_ended.subscribe()
    }

    /// Returns a receiver that changes whenever a member may have started or ended, or is no longer
    /// about to start.
    pub(in crate::groups) fn watch_members(&self) -> watch::Receiver<()> {
        self.0.members_changed.subscribe()
    }

    /// Stops all members, refuses further ones, and waits for the slowest departure.
    pub(in crate::groups) async fn shut_down(&self) {
        self.update(|state| state.supervisor.shut_down());
        if let Some(store) = &self.0.context.resources.store {
            store.stop_retrying();
        }
        let mut ended = self.watch_ended_members();
        while !self.lock().supervisor.is_idle() {
            // `self` owns the sender, so the call cannot fail.
            let _ = ended.changed().await;
        }
    }

    /// Adds a member that the supervisor has permitted to start.
    pub(super) fn register(&self, member: Arc<LocalMember>) {
        let group = member.group;
        let entry = MemberEntry {
            member,
            data: None,
            is_advertised: None,
        };
        self.lock().entries.insert(group, entry);
        self.0.added.notify_one();
    }

    /// Makes a registered member available to further joins and to clients.
    pub(super) fn mark_started(&self, group: GroupId, data: MemberData) {
        if let Some(entry) = self.lock().entries.get_mut(&group) {
            entry.data = Some(data);
        }
        self.supervise(group, Input::Started);
    }

    /// Reports the end of a member, and removes its entry unless it has failed. `failure` is the
    /// ending that an error causes.
    pub(super) fn unregister(&self, member: &LocalMember, failure: Ending) {
        let group = member.group;
        let status = member.status.get();
        let ending = match (status.stopped, status.generation) {
            (Some(Stopped::Left), Some(generation)) => Ending::Left(generation),
            (None | Some(Stopped::Left | Stopped::ShutDown | Stopped::Deleted), _) => {
                Ending::Stopped
            }
            (Some(_), _) => failure,
        };
        if matches!(ending, Ending::Failed | Ending::Refused) {
            let report = self.find(group).map(|it| it.report()).unwrap_or_default();
            let last = MemberData::new(Arc::new(InactiveFeature(report)));
            let _released = self.update(|state| {
                state.supervisor.handle(group, Input::Ended(ending));
                state.entries.get_mut(&group)?.data.replace(last)
            });
        } else {
            let _removed = self.update(|state| {
                state.supervisor.handle(group, Input::Ended(ending));
                state.entries.remove(&group)
            });
        }
    }

    pub(super) fn supervise(&self, group: GroupId, input: Input) {
        self.update(|state| {
            // A decision must not be older than the status. For example, an application that has
            // seen its member stop must not be given that member again.
            if let Some(news) = state.entries.get(&group).map(input_from_status) {
                state.supervisor.handle(group, news);
            }
            state.supervisor.handle(group, input);
        });
    }

    /// Calls `change`, and executes the supervisor's outputs.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut TableState) -> R) -> R {
        // This is declared first, so that it is dropped after the lock has been released.
        let mut removed = Vec::new();
        let mut state = self.lock();
        let result = change(&mut state);
        while let Some((group, output)) = state.supervisor.poll_output() {
            let event = match output {
                Output::Answer(id, decision) => {
                    let entry = state.entries.get(&group);
                    let answer = Answer {
                        decision,
                        member: entry.map(|it| it.member.clone()),
                        data: entry.and_then(|it| it.data.clone()),
                    };
                    if let Some(reply) = state.waiting.remove(&id) {
                        // Sending fails only if the interest is about to be dropped.
                        let _ = reply.send(answer);
                    }
                    continue;
                }
                Output::ClearFailure => {
                    removed.extend(state.entries.remove(&group));
                    continue;
                }
                Output::Vacant => {
                    self.0.member_ended.send_replace(());
                    continue;
                }
                Output::SetPreference(preference) => {
                    // A reader that has become a writer must vote passively too.
                    if let Some(encoded) =
                        state.stored.update(group, |it| it.preference = preference)
                    {
                        state.send_event(group, Event::Descriptor(encoded));
                    }
                    Event::Input(driver::Input::SetPreference(preference))
                }
                Output::SetUsage(usage) => Event::Usage(usage),
                Output::ShutDown => Event::ShutDown,
                Output::Discard => Event::Discard,
                Output::Restart => Event::Input(driver::Input::Restart),
            };
            state.send_event(group, event);
        }
        self.0.members_changed.send_replace(());
        result
    }
}

/// Returns the input that informs the supervisor of a member's status.
fn input_from_status(entry: &MemberEntry) -> Input {
    let status = entry.member.status.borrow();
    if status.stopped.is_some() {
        return Input::Stopping;
    }
    Input::Status(
        if status.flags.is_suspended || status.quorum_lost.is_some() {
            CopyState::Stranded
        } else if status.generation.is_some() {
            CopyState::Available
        } else {
            CopyState::Empty
        },
    )
}
