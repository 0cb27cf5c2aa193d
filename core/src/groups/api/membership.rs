//! The state that all handles of a group share, independent of the state machine type.

use std::any::Any;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::id::{GroupId, PeerId};
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_consensus::group::VersionLimit;
use smalti_consensus::{Commands, Config, LeaveRefusal, StorageClass, Term};
use tokio::sync::{Semaphore, broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use super::backlog::CommandBacklog;
use super::registry::Groups;
use crate::groups::bonds::multiplexer::BondMultiplexer;
use crate::groups::error::{CommandError, DeleteError, LeaveError, Stopped};
use crate::groups::status::GroupStatus;
use crate::groups::status::event::GroupEvent;
use crate::groups::status::generation_changes::GenerationChanges;
use crate::groups::worker::calls::Outcomes;
use crate::groups::worker::inbox::{Event, LeaveRequest};
use crate::runtime::coop::Budgeted;
use crate::runtime::oneshot;
use crate::store::events::reader::EventStore;
use crate::task::Tasks;
use crate::task::condition::Condition;
use crate::tickets::Gate;
use crate::watch;

/// The backpressure budget for pending commands, in permits. A command costs one permit per KiB,
/// rounded up.
pub(in crate::groups) const BUDGET: usize = 65_536;

/// The guarantee for commands that have to wait for the budget.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::groups) enum SendMode {
    /// Concurrent commands are submitted in the order in which they were first polled.
    Ordered,
    /// The commands are not submitted if the future is dropped before completion.
    CancelSafe,
}

/// The application's use of a group, which all of its handles share.
///
/// When it is dropped, the node leaves the group, unless the group is durable or hosted.
pub(in crate::groups) struct Membership {
    pub(super) member: Arc<LocalMember>,
    pub(super) usage: Usage,
}

/// The end of one [`Membership`].
#[derive(Clone)]
pub(in crate::groups) struct Usage {
    /// Cancelled when the application has no handle left.
    pub(in crate::groups) released: CancellationToken,
    /// Cancelled when the background tasks of those handles have ended too.
    pub(super) dropped: CancellationToken,
}

impl Usage {
    pub(super) fn new() -> Self {
        let dropped = CancellationToken::new();
        Self {
            released: dropped.child_token(),
            dropped,
        }
    }
}

impl Deref for Membership {
    type Target = LocalMember;

    fn deref(&self) -> &LocalMember {
        &self.member
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let is_hosted = self.controls.is_hosted.load(Ordering::Relaxed);
        if is_hosted || self.config.storage == StorageClass::Durable {
            self.send_event(Event::Released { is_hosted });
        } else {
            self.controls.closing.cancel();
        }
        self.usage.dropped.cancel();
    }
}

/// The handles' side of a running member.
pub(in crate::groups) struct LocalMember {
    pub(in crate::groups) group: GroupId,
    /// The group's name in logs and metrics.
    pub(in crate::groups) name: Arc<str>,
    pub(in crate::groups) config: Config,
    pub(in crate::groups) groups: Groups,
    pub(in crate::groups) outputs: Arc<EventStore>,
    pub(in crate::groups) version_limit: Arc<Mutex<VersionLimit>>,
    pub(in crate::groups) events: mpsc::UnboundedSender<Event>,
    pub(in crate::groups) status: watch::Sender<GroupStatus>,
    pub(in crate::groups) budget: Arc<Semaphore>,
    pub(in crate::groups) backlog: Arc<CommandBacklog<Option<oneshot::ReplyReceiver<Outcomes>>>>,
    pub(in crate::groups) notices: broadcast::WeakSender<GroupEvent>,
    pub(in crate::groups) generation_changes: Arc<GenerationChanges>,
    pub(in crate::groups) multiplexer: BondMultiplexer,
    pub(super) controls: MemberControls,
    /// The state that a higher layer shares between its handles and its state machine.
    pub(in crate::groups) shared: Option<Arc<dyn Any + Send + Sync>>,
    /// Whether this node has the write key, or the group has none.
    pub(in crate::groups) has_write_access: bool,
    /// The ticket gate, if the group requires tickets.
    pub(in crate::groups) gate: Option<Gate>,
    pub(in crate::groups) local: PeerId,
    pub(in crate::groups) tasks: Tasks,
    pub(in crate::groups) command_timeout: Duration,
    /// Whether this node knows the voters' versions, which it needs to check commands. They
    /// are unknown until the node has been online once.
    pub(super) knows_voters: AtomicBool,
}

/// The state of a member that its handles share with the node's registry.
#[derive(Clone)]
pub(super) struct MemberControls {
    /// Cancelled to stop the member gracefully.
    pub(super) closing: CancellationToken,
    /// Counts the undecided requests to leave, and a join that no application waits for.
    pub(super) requests: Tasks,
    pub(super) ended: watch::Receiver<bool>,
    /// Whether the node [hosts](crate::Network::host) the group.
    pub(super) is_hosted: Arc<AtomicBool>,
}

impl LocalMember {
    /// Sends an event to the worker. Returns `false` if the group has stopped.
    pub(in crate::groups) fn send_event(&self, event: Event) -> bool {
        self.events.send(event).is_ok()
    }

    /// Waits until the voters' versions are known, or the group has stopped.
    ///
    /// # Errors
    /// Fails after the command timeout, or if the generation is sealed.
    pub(super) async fn wait_for_voters(&self) -> Result<(), CommandError<()>> {
        if self.knows_voters.load(Ordering::Relaxed) {
            return Ok(());
        }
        let is_settled =
            |status: &GroupStatus| status.is_ready || status.awaits_vote || status.is_sealed();
        let settled = Condition::when(&self.status, is_settled);
        let limit = self.command_timeout;
        let in_time = self.tasks.timeout(limit, "group online", settled).await;
        // A stopped group is not reported here. The subsequent send reports it, with an error that
        // contains the command.
        if in_time.is_none() {
            return Err(CommandError::TimedOut(()));
        }
        let status = self.status.get();
        if let Some(conflict) = status.conflict.filter(|_| status.is_sealed()) {
            let command = ();
            return Err(CommandError::Conflict { command, conflict });
        }
        self.knows_voters.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that all voters support a command that requires the version `required`.
    pub(in crate::groups) fn check_version(&self, required: u32) -> Result<(), CommandError<()>> {
        if required == 0 {
            return Ok(());
        }
        CommandError::check_version(*self.version_limit.lock().ignore_poison(), required)
    }

    /// Acquires `cost` permits from the budget and submits the commands. Returns `None` if the
    /// group has stopped.
    pub(in crate::groups) async fn send(
        &self,
        commands: Commands,
        term: Option<Term>,
        cost: usize,
        mode: SendMode,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let permits = u32::try_from(cost).unwrap_or(u32::MAX);
        let permit = if self.backlog.is_empty()
            && let Ok(permit) = self.budget.try_acquire_many(permits)
        {
            permit
        } else if mode == SendMode::CancelSafe {
            let acquire = pin!(self.budget.acquire_many(permits));
            Budgeted::new(acquire).await.ok()?
        } else {
            let (events, tasks) = (self.events.clone(), self.tasks.clone());
            let submit = Box::new(move || Self::submit(&events, &tasks, commands, term, cost));
            let submitted = self
                .backlog
                .push(&self.tasks, &self.budget, permits, submit);
            return submitted.await?;
        };
        // The worker returns the permits when it answers the request.
        permit.forget();
        Self::submit(&self.events, &self.tasks, commands, term, cost)
    }

    /// The synchronous part of [`send`](Self::send). It is a separate function so that it is
    /// compiled once, whereas an `async fn` is compiled in each crate that awaits it.
    fn submit(
        events: &mpsc::UnboundedSender<Event>,
        tasks: &Tasks,
        commands: Commands,
        term: Option<Term>,
        cost: usize,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let (reply, answer) = oneshot::channel();
        let event = Event::Execute {
            commands,
            term,
            cost,
            reply,
            sent: tasks.runtime().now(),
        };
        events.send(event).is_ok().then_some(answer)
    }

    /// See [`leave`](crate::groups::GroupAdmin::leave).
    pub(in crate::groups) async fn leave(&self) -> Result<(), LeaveError> {
        let (sender, refusal) = oneshot::channel();
        if self.controls.is_hosted.load(Ordering::Relaxed)
            && let Some(generation) = self.status.get().generation
        {
            self.groups.stop_hosting(self.group, generation);
        }
        // A worker that ends drops the sender.
        self.send_event(Event::Leave(LeaveRequest {
            refusal: sender,
            _pending: self.controls.requests.running(),
        }));
        match refusal.await {
            Ok(LeaveRefusal::LastCopy) => return Err(LeaveError::LastCopy),
            Ok(LeaveRefusal::NoQuorum) => return Err(LeaveError::NoQuorum),
            Err(_) => self.ended().await,
        }
        match self.stop_reason() {
            Stopped::Left | Stopped::Deleted => Ok(()),
            _ if self.config.storage == StorageClass::Volatile => Ok(()),
            reason => Err(LeaveError::Stopped(reason)),
        }
    }

    /// Waits until the group has ended on this node, after which the node may join it again.
    pub(in crate::groups) async fn ended(&self) {
        let mut ended = self.controls.ended.clone();
        // An error means that the worker has ended.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// See [`delete`](crate::groups::GroupAdmin::delete).
    pub(in crate::groups) async fn delete(&self) -> Result<(), DeleteError> {
        if !self.has_write_access {
            return Err(DeleteError::ReadOnly);
        }
        // Without a ticket, the request could only time out, because no member accepts this node.
        if self.status.get().stopped.is_none()
            && let Some(gate) = &self.gate
            && !gate.authorize(&self.local, None).await
        {
            return Err(DeleteError::MissingTicket);
        }
        // The worker of a stopped group ignores the request, so an old handle cannot delete a group
        // that the node has joined again.
        self.send_event(Event::Delete);
        let (limit, ended) = (self.command_timeout, self.ended());
        let in_time = self.tasks.timeout(limit, "delete group", ended).await;
        in_time.ok_or(DeleteError::TimedOut)?;
        match self.stop_reason() {
            Stopped::Deleted => Ok(()),
            other => Err(DeleteError::Stopped(other)),
        }
    }

    pub(super) fn stop_reason(&self) -> Stopped {
        let stopped = self.status.get().stopped;
        stopped.unwrap_or(Stopped::ShutDown)
    }
}
