//! Decides when a node starts, shares and stops its member of each group, as a sans-IO state
//! machine.
//!
//! The application, its hosts and the store all request members. The supervisor answers the
//! requests for one group in order of arrival, and maintains these invariants:
//!
//! 1. A node runs at most one member of a group.
//! 2. An open or a host restarts only a durable member that has no state machine to share. This is
//!    a passive member, an application's state machine without a handle, or a member whose open has
//!    failed before it had any data.
//! 3. Every request is answered once the member has started or ended.
//! 4. A handle shares a member only if their [settings](MemberSettings) are equal.
//! 5. A request that is known to be incompatible with the stored data does not stop the member.
//! 6. A request to leave never receives a member that is starting or stopping.
//! 7. No member runs while the node's copy is being erased.
//! 8. An in-memory member ends with its last handle, unless it is hosted, or is
//!    [retained](Input::Retain) and belongs to a generation.
//!
//! A restarted member loads its state from the disk as it would after a crash. If it rejects that
//! state, the store resumes the group once the last handle is gone.

mod settings;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_base::text::Name;
use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::entries::{Difference, Retention};
use smalti_consensus::ids::Generation;

pub(crate) use self::settings::ContentType;
pub(super) use self::settings::{MemberSettings, Mismatch};
use super::admin::operation::OperationRefused;

/// Identifies a request, and later the handle that it has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InterestId(pub(super) u64);

/// The party on whose behalf a node joins a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Joiner {
    Application,
    /// The application has declared that the node [hosts](crate::Network::host) the group.
    Host,
    /// The node stores the group, and runs it as a passive member.
    Store,
}

/// A request for a member.
#[derive(Clone, Debug)]
pub(super) struct MemberRequest {
    pub(super) id: InterestId,
    pub(super) joiner: Joiner,
    pub(super) settings: Arc<MemberSettings>,
    pub(super) join_only: bool,
}

/// A request that waits for its turn.
#[derive(Clone, Debug)]
enum QueuedRequest {
    Member(MemberRequest),
    Leave(InterestId),
    Forget(InterestId),
}

impl QueuedRequest {
    const fn id(&self) -> InterestId {
        match self {
            Self::Member(MemberRequest { id, .. }) | Self::Leave(id) | Self::Forget(id) => *id,
        }
    }
}

/// The state of a member's copy of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyState {
    /// The member is waiting for the group, and has no data.
    Empty,
    /// The member belongs to a generation, and has not lost its quorum.
    Available,
    /// The member is suspended, or has lost its quorum.
    Stranded,
}

/// An input that concerns one group.
#[derive(Clone, Debug)]
pub(super) enum Input {
    Request(MemberRequest),
    /// Requests the running member, in order to leave the group. Further requests for a member wait
    /// for the release of the interest.
    Leave(InterestId),
    /// Requests the permission to erase the node's copy.
    Forget(InterestId),
    /// The requester has opened a collection or a log. If it may vote, an in-memory member no
    /// longer ends with its last handle.
    Retain(InterestId),
    /// The interest is about to be released, or may end the member. Requests wait for its release.
    Closing(InterestId),
    /// The request was cancelled or has failed, or its handle was dropped.
    Released(InterestId),
    /// Requests the member if it has neither a handle nor data, in order to end it. Further
    /// requests for a member wait for the release of the interest.
    Abandon(InterestId),
    /// The member of the last [`Decision::Start`] is running.
    Started,
    /// The member's current status.
    Status(CopyState),
    /// The member has stopped, but has not released its resources yet.
    Stopping,
    /// The member has released its resources.
    Ended(Ending),
}

/// The reason why a member has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    Stopped,
    /// The node has left this generation, which its hosts must not join again.
    Left(Generation),
    /// Only the application starts the member again, because it would probably fail again.
    Failed,
    /// The member has rejected the stored state before it came online. This is a failure only
    /// while the member has a handle or a host.
    Refused,
}

/// The way in which a node uses its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage {
    /// Whether the member has neither a handle nor a host.
    pub(super) is_standby: bool,
    /// Whether a handle permits the member to create the group.
    pub(super) may_create: bool,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The requester starts the member. Without a preference, the member is a reader.
    Start {
        preference: Option<LeadershipPreference>,
        retention: Retention,
        usage: Usage,
    },
    /// The requester uses the running member.
    Share,
    /// The request to leave, abandon or forget has found no member that it would affect.
    Absent,
    /// The requester erases the node's copy. No member starts until the interest is released.
    Erase,
    Refuse(Refusal),
}

/// The reason why a request or the declaration of a host is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the node is shutting down")]
    ShutDown,
    #[error("this node is a member already; clone its handle, or use another key")]
    Occupied,
    #[error("this node uses '{name}' with {mismatch}")]
    Conflict { name: Name, mismatch: Mismatch },
    #[error("this node hosts the prefix '{prefix}' with {mismatch}")]
    Hosted { prefix: String, mismatch: Mismatch },
    #[error("this node already hosts the overlapping prefix '{0}' for this kind and these secrets")]
    Overlap(String),
    #[error(
        "the group is stored in the data directory, but in-memory storage was requested; join it \
         with Storage::Durable"
    )]
    Stored,
    #[error("{0}")]
    Incompatible(Difference),
    #[error("{}", OperationRefused::CopyInUse)]
    CopyInUse,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Answer(InterestId, Decision),
    SetUsage(Usage),
    SetPreference(LeadershipPreference),
    /// Stop the member gracefully.
    ShutDown,
    /// Stop the durable member without a change of the voters, because it will start again.
    Restart,
    /// Stop the member without notifying any peer, because its copy will be erased.
    Discard,
    /// Remove the record of the failed member.
    ClearFailure,
    /// The group has no member, so a host or the store may want to request one.
    Vacant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Starting(InterestId),
    Running,
    Stopping,
    Failed,
}

#[derive(Clone, Debug)]
struct SupervisedMember {
    phase: Phase,
    settings: Arc<MemberSettings>,
    /// `None` until a writer or a host has used the member.
    preference: Option<LeadershipPreference>,
    is_passive: bool,
    is_hosted: bool,
    /// See [`Input::Retain`].
    is_retained: bool,
    copy: CopyState,
    /// Whether the member has ended with [`Ending::Refused`].
    is_refused: bool,
    handles: BTreeMap<InterestId, MemberRequest>,
    closing: BTreeSet<InterestId>,
    /// The usage that the member knows of.
    announced: Usage,
}

impl SupervisedMember {
    fn usage(&self) -> Usage {
        // A reader does not create a group through the vote of a writer or a host.
        let creates =
            |it: &MemberRequest| !it.join_only && it.settings.preference == self.preference;
        Usage {
            is_standby: self.handles.is_empty() && !self.is_hosted,
            may_create: self.handles.values().any(creates),
        }
    }

    /// Returns whether the member is in memory, and nothing requires it any longer.
    fn is_disposable(&self) -> bool {
        // Safety: the member may have the only copy of acknowledged writes.
        let has_writes = self.is_retained
            && self.copy != CopyState::Empty
            && !mutant!(self.settings.config, DroppedWriterLeaves);
        self.settings.config.storage == Storage::InMemory && self.usage().is_standby && !has_writes
    }

    /// Returns whether the member has no state machine to share, and can be restarted without
    /// affecting any data or any user.
    fn is_replaceable(&self) -> bool {
        let is_durable = self.settings.config.storage == Storage::Durable;
        // A failed open must not bind the settings, which may be the cause of the failure.
        let has_nothing_to_share =
            self.settings.contents.is_none() || self.copy == CopyState::Empty;
        (is_durable && has_nothing_to_share && self.usage().is_standby)
            || mutant!(self.settings.config, UsedMemberRestarted)
    }

    /// Returns whether the application has a handle that it is not closing.
    fn is_open(&self) -> bool {
        self.handles.keys().any(|id| !self.closing.contains(id))
    }

    fn is_abandonable(&self) -> bool {
        self.phase == Phase::Running && self.copy == CopyState::Empty && !self.is_open()
    }

    /// Returns whether a request to leave or abandon the group is in progress.
    fn is_departing(&self) -> bool {
        self.closing.iter().any(|id| !self.handles.contains_key(id))
    }

    /// Returns whether the member is running, and has data on the disk.
    fn is_stored(&self) -> bool {
        let is_durable = self.settings.config.storage == Storage::Durable;
        is_durable && self.copy != CopyState::Empty && self.phase == Phase::Running
    }

    /// Returns a refusal if only one of this member and `wanted` requires tickets.
    fn ticket_conflict(&self, wanted: &MemberSettings) -> Option<Refusal> {
        let ours = !wanted.validators.is_empty();
        let theirs = !self.settings.validators.is_empty();
        (ours != theirs && !mutant!(wanted.config, TicketRequirementChanged))
            .then_some(Refusal::Incompatible(Difference::Tickets { ours }))
    }

    /// Returns why a user with the settings `wanted` cannot share this member.
    fn conflict(&self, wanted: &MemberSettings) -> Option<Refusal> {
        if let Some(refusal) = self.ticket_conflict(wanted) {
            return Some(refusal);
        }
        if self.settings.contents.is_none() || wanted.contents.is_none() {
            return Some(Refusal::Occupied);
        }
        let mismatch = self.settings.mismatch(self.preference, wanted)?;
        let name = self.settings.name.clone();
        (!mutant!(wanted.config, ConflictIgnored)).then_some(Refusal::Conflict { name, mismatch })
    }
}

/// A declaration that the node hosts the groups whose names start with `prefix`.
#[derive(Clone, Debug)]
struct Host {
    prefix: String,
    settings: Arc<MemberSettings>,
}

impl Host {
    fn covers(&self, settings: &MemberSettings) -> bool {
        settings.family == self.settings.family && settings.name.starts_with(&self.prefix)
    }
}

/// The members of a node, and the requests that wait for them. See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct MemberSupervisor {
    members: BTreeMap<GroupId, SupervisedMember>,
    waiting: BTreeMap<GroupId, VecDeque<QueuedRequest>>,
    /// The groups whose copy is being erased, each with the interest that erases it.
    erasing: BTreeMap<GroupId, InterestId>,
    hosts: Vec<Host>,
    /// The hosted groups that the node has left, each with its generation at that time.
    left: BTreeMap<GroupId, Generation>,
    is_shut_down: bool,
    outputs: VecDeque<(GroupId, Output)>,
}

impl MemberSupervisor {
    pub(super) fn handle(&mut self, group: GroupId, input: Input) {
        let is_occupied = self.members.contains_key(&group) || self.erasing.contains_key(&group);
        match (input, self.members.get_mut(&group)) {
            // The store does not wait, because the descriptor may be changed or erased meanwhile.
            (Input::Request(request), _) if request.joiner == Joiner::Store && is_occupied => {
                self.answer(group, request.id, Decision::Refuse(Refusal::Occupied));
            }
            (Input::Request(request), _) => self.enqueue(group, QueuedRequest::Member(request)),
            // Only the outcome of an earlier departure can be awaited, which this request shares.
            (Input::Leave(id), Some(member)) if member.phase == Phase::Running => {
                member.closing.insert(id);
                self.answer(group, id, Decision::Share);
            }
            (Input::Leave(id), _) => self.enqueue(group, QueuedRequest::Leave(id)),
            // Safety: a later request must wait, because it would share a member that is ending.
            (Input::Abandon(id), Some(member)) if member.is_abandonable() => {
                member.closing.insert(id);
                self.answer(group, id, Decision::Share);
            }
            (Input::Abandon(id), _) => self.answer(group, id, Decision::Absent),
            (Input::Forget(id), _) => self.enqueue(group, QueuedRequest::Forget(id)),
            (Input::Released(id), _) => self.release(group, id),
            (Input::Ended(ending), _) => self.end(group, ending),
            (_, None) => {}
            (Input::Retain(id), Some(member)) => {
                let preference = member
                    .handles
                    .get(&id)
                    .and_then(|it| it.settings.preference);
                member.is_retained |=
                    preference.is_some_and(|it| it != LeadershipPreference::Observer);
            }
            (Input::Closing(id), Some(member)) => _ = member.closing.insert(id),
            (Input::Started, Some(member)) => member.phase = Phase::Running,
            (Input::Status(copy), Some(member)) => member.copy = copy,
            (Input::Stopping, Some(member)) if member.phase == Phase::Running => {
                member.phase = Phase::Stopping;
            }
            (Input::Stopping, Some(_)) => {}
        }
        self.reconcile(group);
    }

    /// Declares that the node hosts the groups that have the family of `settings`, and whose names
    /// start with `prefix`. A refused declaration has no effect.
    pub(super) fn host(
        &mut self,
        prefix: String,
        settings: Arc<MemberSettings>,
    ) -> Result<(), Refusal> {
        let host = Host { prefix, settings };
        let overlaps = |it: &&Host| {
            it.settings.family == host.settings.family
                && (it.prefix.starts_with(&host.prefix) || host.prefix.starts_with(&it.prefix))
        };
        if let Some(other) = self.hosts.iter().find(overlaps) {
            return Err(Refusal::Overlap(other.prefix.clone()));
        }
        let mut adopted = Vec::new();
        for (group, member) in &self.members {
            let stays = matches!(member.phase, Phase::Starting(_) | Phase::Running);
            if stays && host.covers(&member.settings) {
                if let Some(refusal) = member.conflict(&host.settings) {
                    return Err(refusal);
                }
                adopted.push(*group);
            }
        }
        let preference = host.settings.preference;
        self.hosts.push(host);
        for group in adopted {
            self.adopt(group, true, preference);
            self.reconcile(group);
        }
        Ok(())
    }

    /// Stops all members, and refuses all requests from now on.
    pub(super) fn shut_down(&mut self) {
        self.is_shut_down = true;
        let groups = self.members.keys().chain(self.erasing.keys());
        for group in Vec::from_iter(groups.copied()) {
            self.reconcile(group);
        }
    }

    pub(super) fn poll_output(&mut self) -> Option<(GroupId, Output)> {
        self.outputs.pop_front()
    }

    /// Returns whether the application has a handle of the group's member.
    pub(super) fn is_open(&self, group: &GroupId) -> bool {
        self.members
            .get(group)
            .is_some_and(SupervisedMember::is_open)
    }

    pub(super) fn is_hosted(&self, group: &GroupId) -> bool {
        self.members.get(group).is_some_and(|it| it.is_hosted)
    }

    /// Returns whether the store has started the group's member, which has no state machine.
    pub(super) fn is_passive(&self, group: &GroupId) -> bool {
        self.members.get(group).is_some_and(|it| it.is_passive)
    }

    /// Returns whether the group's member has failed, and has not been started again.
    pub(super) fn has_failed(&self, group: &GroupId) -> bool {
        let member = self.members.get(group);
        member.is_some_and(|it| it.phase == Phase::Failed)
    }

    pub(super) fn has_hosts(&self) -> bool {
        !self.hosts.is_empty()
    }

    /// Returns whether all members have ended, and no copy is being erased.
    pub(super) fn is_idle(&self) -> bool {
        self.erasing.is_empty() && self.members.values().all(|it| it.phase == Phase::Failed)
    }

    /// Returns whether a host must request a member of `group`. `announced` lists the generations
    /// of the other members.
    pub(super) fn needs_host(
        &self,
        group: &GroupId,
        mut announced: impl Iterator<Item = Generation>,
    ) -> bool {
        let left = self.left.get(group);
        let member = self.members.get(group);
        member.is_none_or(|it| !it.is_hosted && it.phase != Phase::Failed)
            && left.is_none_or(|left| announced.any(|it| it != *left))
    }

    fn enqueue(&mut self, group: GroupId, request: QueuedRequest) {
        self.waiting.entry(group).or_default().push_back(request);
    }

    fn answer(&mut self, group: GroupId, id: InterestId, decision: Decision) {
        let answer = Output::Answer(id, decision);
        self.outputs.push_back((group, answer));
    }

    fn release(&mut self, group: GroupId, id: InterestId) {
        if let Some(waiting) = self.waiting.get_mut(&group) {
            waiting.retain(|request| request.id() != id);
        }
        if self.erasing.get(&group) == Some(&id) {
            self.erasing.remove(&group);
            self.outputs.push_back((group, Output::Vacant));
        }
        let Some(member) = self.members.get_mut(&group) else {
            return;
        };
        member.handles.remove(&id);
        member.closing.remove(&id);
        let is_retained = mutant!(member.settings.config, CancelledStartRetained);
        if member.phase == Phase::Starting(id) && !is_retained {
            self.end(group, Ending::Stopped);
        }
    }

    fn end(&mut self, group: GroupId, ending: Ending) {
        match (ending, self.members.get_mut(&group)) {
            (Ending::Failed | Ending::Refused, Some(member)) => {
                member.phase = Phase::Failed;
                member.is_refused = matches!(ending, Ending::Refused);
            }
            (Ending::Left(generation), Some(member)) if member.is_hosted => {
                self.left.insert(group, generation);
                self.members.remove(&group);
            }
            _ => _ = self.members.remove(&group),
        }
        self.outputs.push_back((group, Output::Vacant));
    }

    /// Stops the member if nothing needs it, and answers the requests that can be answered.
    fn reconcile(&mut self, group: GroupId) {
        // The group still counts this node as a voter, and nothing would report the failure.
        let is_abandoned = |it: &SupervisedMember| it.is_refused && it.usage().is_standby;
        if self.members.get(&group).is_some_and(is_abandoned) {
            self.outputs.push_back((group, Output::ClearFailure));
            self.end(group, Ending::Stopped);
        }
        let member = self.members.get_mut(&group);
        if let Some(member) = member.filter(|it| it.phase == Phase::Running)
            && (self.is_shut_down || member.is_disposable())
        {
            member.phase = Phase::Stopping;
            self.outputs.push_back((group, Output::ShutDown));
        }
        let mut waiting = self.waiting.remove(&group).unwrap_or_default();
        while let Some(request) = waiting.front()
            && let Some(decision) = self.decide(group, request)
        {
            self.answer(group, request.id(), decision);
            waiting.pop_front();
        }
        if !waiting.is_empty() {
            self.waiting.insert(group, waiting);
        }
        let member = self.members.get_mut(&group);
        if let Some(member) = member.filter(|it| it.phase == Phase::Running) {
            let usage = member.usage();
            if std::mem::replace(&mut member.announced, usage) != usage {
                self.outputs.push_back((group, Output::SetUsage(usage)));
            }
        }
    }

    /// Carries out a request, or returns `None` if it must wait.
    fn decide(&mut self, group: GroupId, request: &QueuedRequest) -> Option<Decision> {
        if self.is_shut_down {
            return Some(Decision::Refuse(Refusal::ShutDown));
        }
        // Safety: a new member would vote with a log that is about to be erased.
        if self.erasing.contains_key(&group) {
            return None;
        }
        match request {
            QueuedRequest::Member(request) => self.decide_member(group, request),
            QueuedRequest::Leave(id) => self.decide_leave(group, *id),
            QueuedRequest::Forget(id) => self.decide_forget(group, *id),
        }
    }

    fn decide_leave(&mut self, group: GroupId, id: InterestId) -> Option<Decision> {
        let Some(member) = self.members.get_mut(&group) else {
            return Some(Decision::Absent);
        };
        match member.phase {
            Phase::Starting(_) | Phase::Stopping => None,
            Phase::Failed => Some(Decision::Absent),
            Phase::Running => {
                member.closing.insert(id);
                Some(Decision::Share)
            }
        }
    }

    fn decide_forget(&mut self, group: GroupId, id: InterestId) -> Option<Decision> {
        match self.members.get_mut(&group) {
            None => {}
            Some(member) if member.phase == Phase::Failed => {
                self.members.remove(&group);
                self.outputs.push_back((group, Output::ClearFailure));
            }
            // Liveness: do not wait for a dropped handle. Without a quorum, a set of leases tries
            // to release its keys for minutes.
            Some(member) if member.phase == Phase::Running && !member.is_departing() => {
                if member.copy == CopyState::Empty {
                    return Some(Decision::Absent);
                }
                // Safety: the group counts on this copy for its majority, and can release it with
                // `leave`.
                if member.copy == CopyState::Available
                    && !mutant!(member.settings.config, AvailableCopyErased)
                {
                    return Some(Decision::Refuse(Refusal::CopyInUse));
                }
                member.phase = Phase::Stopping;
                self.outputs.push_back((group, Output::Discard));
                return None;
            }
            Some(_) => return None,
        }
        // A host joins again, as it would with an empty disk.
        self.left.remove(&group);
        self.erasing.insert(group, id);
        Some(Decision::Erase)
    }

    fn decide_member(&mut self, group: GroupId, request: &MemberRequest) -> Option<Decision> {
        let wanted = &*request.settings;
        let is_stored = self
            .members
            .get(&group)
            .is_some_and(SupervisedMember::is_stored);
        if is_stored && wanted.config.storage == Storage::InMemory {
            return Some(Decision::Refuse(Refusal::Stored));
        }
        // Safety: the new member would reject the stored data, so the group would lose a voter.
        if is_stored && let Some(refusal) = self.members[&group].ticket_conflict(wanted) {
            return Some(Decision::Refuse(refusal));
        }
        let host = self.hosts.iter().find(|it| it.covers(wanted));
        // Safety: the other nodes join a hosted group with the declared type, and would stop at the
        // first key of another type.
        if let Some(host) = host.filter(|_| !mutant!(wanted.config, DeclarationIgnored))
            && let Some(mismatch) = host.settings.mismatch(host.settings.preference, wanted)
        {
            let prefix = host.prefix.clone();
            return Some(Decision::Refuse(Refusal::Hosted { prefix, mismatch }));
        }
        let is_hosted = host.is_some() || request.joiner == Joiner::Host;
        let preference = host.map_or(wanted.preference, |it| it.settings.preference);
        let Some(member) = self.members.get_mut(&group) else {
            return Some(self.start(group, request, is_hosted, preference));
        };
        match member.phase {
            Phase::Failed if request.joiner == Joiner::Application => {
                self.outputs.push_back((group, Output::ClearFailure));
                return Some(self.start(group, request, is_hosted, preference));
            }
            Phase::Failed => return Some(Decision::Refuse(Refusal::Occupied)),
            Phase::Running if member.closing.is_empty() => {}
            // Safety: two members would share one store, and could vote twice in one term.
            Phase::Stopping if mutant!(wanted.config, StartedWhileStopping) => {
                return Some(self.start(group, request, is_hosted, preference));
            }
            _ => return None,
        }
        let conflict = member.conflict(wanted);
        // Safety: an in-memory member would lose its state, and handles would lose their member.
        // The other members would lose a voter if the new type or settings turned out to be wrong.
        if conflict.is_some() && member.is_replaceable() {
            let ours = wanted.signature;
            let theirs = member.settings.signature;
            if is_stored && ours != theirs {
                let difference = Difference::Machine { ours, theirs };
                return Some(Decision::Refuse(Refusal::Incompatible(difference)));
            }
            member.phase = Phase::Stopping;
            self.outputs.push_back((group, Output::Restart));
            return None;
        }
        if let Some(refusal) = conflict {
            return Some(Decision::Refuse(refusal));
        }
        if request.joiner == Joiner::Application {
            member.handles.insert(request.id, request.clone());
        }
        self.adopt(group, is_hosted, preference);
        Some(Decision::Share)
    }

    fn start(
        &mut self,
        group: GroupId,
        request: &MemberRequest,
        is_hosted: bool,
        preference: Option<LeadershipPreference>,
    ) -> Decision {
        let handle = (request.joiner == Joiner::Application).then(|| (request.id, request.clone()));
        let mut member = SupervisedMember {
            phase: Phase::Starting(request.id),
            settings: request.settings.clone(),
            preference,
            is_passive: request.joiner == Joiner::Store,
            is_hosted,
            is_retained: false,
            copy: CopyState::Empty,
            is_refused: false,
            handles: handle.into_iter().collect(),
            closing: BTreeSet::new(),
            announced: Usage {
                is_standby: false,
                may_create: false,
            },
        };
        member.announced = member.usage();
        // Hosts never create a log, so their limits apply if the application sets none.
        let mut retention = request.settings.retention;
        if let Some(host) = self.hosts.iter().find(|it| it.covers(&request.settings))
            && retention == Retention::default()
        {
            retention = host.settings.retention;
        }
        let decision = Decision::Start {
            preference,
            retention,
            usage: member.announced,
        };
        self.members.insert(group, member);
        decision
    }

    /// Adds a user to the member. A reader votes from now on if that user does.
    fn adopt(&mut self, group: GroupId, is_hosted: bool, wanted: Option<LeadershipPreference>) {
        let Some(member) = self.members.get_mut(&group) else {
            return;
        };
        member.is_hosted |= is_hosted;
        if let Some(preference) = wanted.filter(|_| member.preference.is_none()) {
            member.preference = wanted;
            self.outputs
                .push_back((group, Output::SetPreference(preference)));
        }
    }
}
