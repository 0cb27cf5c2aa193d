//! The state that all handles of a group share, independent of the state machine type.

use std::any::Any;
use std::ops::Deref;
use std::sync::{Arc, Mutex, Weak};

use smalti_base::error::{Error, ErrorKind, context, uncertain};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_consensus::config::{Config, Storage};
use smalti_consensus::driver::LeaveRefusal;
use tokio::sync::broadcast;

use super::commands::{CommandQueue, CommandSender};
use super::registry::Groups;
use super::supervision::Claim;
use crate::groups::bonds::multiplexer::BondMultiplexer;
use crate::groups::error::Stopped;
use crate::groups::status::event::GroupEvent;
use crate::groups::status::generation_changes::GenerationChanges;
use crate::groups::worker::inbox::{Event, LeaveRequest, MemberInbox};
use crate::groups::worker::storage::GroupStorage;
use crate::runtime::oneshot;
use crate::store::events::reader::EventStore;
use crate::task::HandleGuard;
use crate::tickets::Gate;
use crate::watch;

/// One opening of a group by the application, which the clones of its handle share.
///
/// When the last one is dropped, the node leaves the group, unless the group is durable, hosted or
/// [retained](Claim::retain).
pub(in crate::groups) struct Membership {
    member: Arc<LocalMember>,
    pub(super) command_timeout: Duration,
    pub(super) claim: Claim,
    _handle: HandleGuard,
}

impl Membership {
    pub(super) fn new(
        member: Arc<LocalMember>,
        claim: Claim,
        command_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            _handle: member.tasks.open_handle(),
            member,
            command_timeout,
            claim,
        })
    }

    /// Returns a sender of commands, which counts as a handle.
    pub(super) fn commands(self: &Arc<Self>) -> CommandSender {
        CommandSender {
            queue: self.clone(),
            command_timeout: self.command_timeout,
        }
    }
}

impl Deref for Membership {
    type Target = LocalMember;

    fn deref(&self) -> &LocalMember {
        &self.member
    }
}

/// The handles' side of a running member.
pub(in crate::groups) struct LocalMember {
    pub(in crate::groups) group: GroupId,
    pub(in crate::groups) inbox: MemberInbox,
    pub(in crate::groups) config: Config,
    pub(super) storage: GroupStorage,
    pub(in crate::groups) groups: Groups,
    pub(in crate::groups) outputs: Arc<EventStore>,
    pub(in crate::groups) notices: broadcast::WeakSender<GroupEvent>,
    pub(in crate::groups) generation_changes: Arc<GenerationChanges>,
    pub(in crate::groups) multiplexer: BondMultiplexer,
    pub(super) ended: watch::Receiver<bool>,
    /// See [`Group::wrapper`](crate::Group::wrapper).
    pub(super) wrapper: Arc<Mutex<Option<Weak<dyn Any + Send + Sync>>>>,
    /// The state that a higher layer shares between its handles and its state machine.
    pub(in crate::groups) shared: Option<Arc<dyn Any + Send + Sync>>,
    /// The ticket gate, if the group requires tickets.
    pub(in crate::groups) gate: Option<Gate>,
    pub(in crate::groups) local: PeerId,
}

impl Deref for LocalMember {
    type Target = CommandQueue;

    fn deref(&self) -> &CommandQueue {
        &self.inbox.queue
    }
}

impl AsRef<CommandQueue> for Membership {
    fn as_ref(&self) -> &CommandQueue {
        &self.inbox.queue
    }
}

impl LocalMember {
    /// See [`leave`](crate::groups::GroupAdmin::leave).
    pub(in crate::groups) async fn leave(&self) -> Result<(), Error> {
        let (sender, refusal) = oneshot::channel();
        let pending = Claim::new(&self.groups, self.group);
        pending.close();
        // A worker that ends drops the sender.
        self.inbox.send(Event::Leave(LeaveRequest {
            refusal: sender,
            _pending: Box::new(pending),
        }));
        match refusal.await {
            Ok(refusal) => return Err(context(CANNOT_LEAVE, explain(refusal))),
            Err(_) => self.ended().await,
        }
        match self.stop_reason() {
            Stopped::Left | Stopped::Deleted => Ok(()),
            _ if self.config.storage == Storage::InMemory => Ok(()),
            reason => Err(context(CANNOT_LEAVE, reason)),
        }
    }

    /// Waits until the group has ended on this node, after which the node may join it again.
    pub(in crate::groups) async fn ended(&self) {
        let mut ended = self.ended.clone();
        // An error means that the worker has ended.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// See [`delete`](crate::groups::GroupAdmin::delete).
    pub(in crate::groups) async fn delete(
        &self,
        may_write: bool,
        limit: Duration,
    ) -> Result<(), Error> {
        let denied = |cause| {
            let message = format!("failed to delete the group: {cause}");
            Err(Error::new(ErrorKind::PermissionDenied, message))
        };
        if !may_write {
            return denied("the handle is read-only; use a writer of the collection");
        }
        // Without a ticket, the request could only time out, because no member accepts this node.
        if self.status.get().stopped.is_none()
            && let Some(gate) = &self.gate
            && !gate.authorize(&self.local, None).await
        {
            return denied("this node does not have a valid ticket");
        }
        // The worker of a stopped group ignores the request, so an old handle cannot delete a group
        // that the node has joined again.
        self.inbox.send(Event::Delete(limit));
        let ended = self.ended();
        let in_time = self.tasks.timeout(limit, "delete group", ended).await;
        in_time.ok_or_else(|| {
            uncertain(
                ErrorKind::TimedOut,
                "the deletion was not committed in time, and may still take effect; it requires \
                 a quorum of the voters",
            )
        })?;
        match self.stop_reason() {
            Stopped::Deleted => Ok(()),
            other => Err(uncertain(
                ErrorKind::Stopped,
                format!("failed to delete the group: {other}"),
            )),
        }
    }
}

pub(super) const CANNOT_LEAVE: &str = "cannot leave the group";

fn explain(refusal: LeaveRefusal) -> Error {
    match refusal {
        LeaveRefusal::LastCopy => Error::new(
            ErrorKind::FailedPrecondition,
            "this node has the last durable copy; start another member first, or call `delete()` \
             to discard the data",
        ),
        LeaveRefusal::NoQuorum => Error::new(
            ErrorKind::Unavailable,
            "the remaining voters would lack a majority; restart or replace the unreachable voters \
             first, or run `smalti group remove`; if voters report missing events, start a member \
             that has a copy, or run `smalti group declare-lost`; if all voters are healthy, the \
             leader is still verifying its copy, so try again",
        ),
    }
}
