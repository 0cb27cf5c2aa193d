//! The driver of the node's [`MemberSupervisor`].

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

use smalti_base::error::{Error, ErrorKind, shutting_down};
use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::ids::Generation;

use super::feature::MemberData;
use super::local::LocalMember;
use super::registry::{Groups, MemberEntry};
use crate::groups::admin::operation::OperationRefused;
use crate::groups::supervisor::{
    ClaimId, CopyState, Decision, Input, Joiner, MemberRequest, MemberSettings, MemberSupervisor,
    Output, Refusal,
};
use crate::groups::worker::inbox::Event;
use crate::runtime::oneshot;

/// A decision, with the member that the node had when it was made.
pub(in crate::groups) struct Answer {
    pub(in crate::groups) decision: Decision,
    pub(in crate::groups) member: Option<Arc<LocalMember>>,
    pub(super) data: Option<MemberData>,
}

/// The supervisor, and the requests that wait for its answers. Its lock is taken before that of the
/// registry.
#[derive(Default)]
pub(super) struct Supervision {
    pub(super) supervisor: MemberSupervisor,
    waiting: BTreeMap<ClaimId, oneshot::Sender<Answer>>,
    claims: u64,
}

/// A request for a member, or a use of it, which ends when this value is dropped.
pub(in crate::groups) struct Claim {
    groups: Groups,
    group: GroupId,
    id: ClaimId,
    /// A validator may own a handle, whose drop takes the supervisor's lock. The supervisor must
    /// therefore never have the last reference to any settings.
    settings: Option<Arc<MemberSettings>>,
}

impl Claim {
    pub(super) fn new(groups: &Groups, group: GroupId) -> Self {
        let mut supervision = groups.supervision();
        supervision.claims += 1;
        Self {
            groups: groups.clone(),
            group,
            id: ClaimId(supervision.claims),
            settings: None,
        }
    }

    /// Requests a member, and waits for the answer.
    pub(super) async fn request(
        &mut self,
        joiner: Joiner,
        settings: Arc<MemberSettings>,
        join_only: bool,
    ) -> Answer {
        let request = MemberRequest {
            id: self.id,
            joiner,
            settings: self.settings.insert(settings).clone(),
            join_only,
        };
        self.submit(|_| Input::Request(request)).await
    }

    /// Submits the input that `request` creates from the claim's id, and waits for the answer.
    pub(super) async fn submit(&self, request: impl FnOnce(ClaimId) -> Input) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.groups.supervision().waiting.insert(self.id, reply);
        self.groups.supervise(self.group, request(self.id));
        answer.await.expect("only the claim removes its sender")
    }

    /// See [`Input::Retain`].
    pub(super) fn retain(&self) {
        self.groups.supervise(self.group, Input::Retain(self.id));
    }

    /// Makes further requests wait until this claim has ended.
    pub(super) fn close(&self) {
        self.groups.supervise(self.group, Input::Closing(self.id));
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.groups.supervise(self.group, Input::Released(self.id));
        self.groups.supervision().waiting.remove(&self.id);
    }
}

impl Refusal {
    /// Returns the error of the failed `operation`.
    pub(super) fn into_error(self, operation: std::fmt::Arguments<'_>) -> Error {
        let kind = match self {
            Self::ShutDown => return shutting_down(),
            Self::CopyInUse => return OperationRefused::CopyInUse.into(),
            Self::Stored => ErrorKind::InvalidInput,
            Self::Incompatible(_) => ErrorKind::Incompatible,
            _ => ErrorKind::AlreadyExists,
        };
        Error::new(kind, format!("{operation}: {self}"))
    }
}

/// Returns the input that informs the supervisor of a member's status.
fn input_from_status(joined: &MemberEntry) -> Input {
    let status = joined.member.status.borrow();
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

impl Groups {
    pub(super) fn supervision(&self) -> MutexGuard<'_, Supervision> {
        self.0.supervision.lock().ignore_poison()
    }

    pub(super) fn supervise(&self, group: GroupId, input: Input) {
        self.with_supervisor(|supervisor| {
            // A decision must not be older than the status. For example, an application that has
            // seen its member stop must not be given that member again.
            if let Some(news) = self.members().get(&group).map(input_from_status) {
                supervisor.handle(group, news);
            }
            supervisor.handle(group, input);
        });
    }

    /// Calls `change`, and executes the supervisor's outputs.
    pub(super) fn with_supervisor<R>(&self, change: impl FnOnce(&mut MemberSupervisor) -> R) -> R {
        // An entry owns settings, so it is dropped after the lock has been released.
        let mut removed = Vec::new();
        let mut supervision = self.supervision();
        let result = change(&mut supervision.supervisor);
        while let Some((group, output)) = supervision.supervisor.poll_output() {
            let event = match output {
                Output::Answer(id, decision) => {
                    let members = self.members();
                    let entry = members.get(&group);
                    let answer = Answer {
                        decision,
                        member: entry.map(|it| it.member.clone()),
                        data: entry.and_then(|it| it.data.clone()),
                    };
                    let reply = supervision.waiting.remove(&id);
                    // Sending fails only if the claim is about to be dropped.
                    let _ = reply.map(|reply| reply.send(answer));
                    continue;
                }
                Output::ClearFailure => {
                    removed.extend(self.members().remove(&group));
                    continue;
                }
                Output::Vacant => {
                    self.0.member_ended.send_replace(());
                    continue;
                }
                Output::SetPreference(preference) => {
                    self.remember_preference(group, preference);
                    Event::Input(smalti_consensus::driver::Input::SetPreference(preference))
                }
                Output::SetUsage(usage) => Event::Usage(usage),
                Output::ShutDown => Event::ShutDown,
                Output::Discard => Event::Discard,
                Output::Restart => Event::Input(smalti_consensus::driver::Input::Restart),
            };
            self.send_event(group, event);
        }
        self.0.members_changed.send_replace(());
        result
    }

    /// Returns whether a host must join `group`.
    pub(crate) fn needs_host(&self, group: GroupId) -> bool {
        let catalog = self.0.discovery.catalog();
        let announced = catalog
            .iter()
            .filter_map(|entry| entry.groups().get(&group)?.generation.map(Generation));
        self.supervision().supervisor.needs_host(&group, announced)
    }
}
