//! The queue through which a handle submits commands, to a member or to the worker of a client.

use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::application::VersionLimit;
use smalti_consensus::entries::Commands;
use smalti_consensus::ids::Term;
use tokio::sync::Semaphore;

use super::backlog::CommandBacklog;
use super::calls::Outcomes;
use crate::groups::error::{CommandError, Stopped};
use crate::groups::status::GroupStatus;
use crate::runtime::coop::Budgeted;
use crate::runtime::oneshot;
use crate::task::Tasks;
use crate::task::condition::Condition;
use crate::watch;

/// The backpressure budget for pending commands, in permits. A command costs one permit per KiB,
/// rounded up.
pub(in crate::groups) const BUDGET: usize = 65_536;

/// The default command timeout.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The guarantee for commands that have to wait for the budget.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::groups) enum SendMode {
    /// Concurrent commands are submitted in the order in which they were first polled.
    Ordered,
    /// The commands are not submitted if the future is dropped before completion.
    CancelSafe,
}

/// How commands are submitted.
#[derive(Clone, Copy)]
pub(in crate::groups) struct SendOptions {
    pub(in crate::groups) mode: SendMode,
    /// The name of the operation in the simulator's reports, which is usually that of the method.
    pub(in crate::groups) operation: &'static str,
    /// The only term in which the commands may be applied.
    pub(in crate::groups) term: Option<Term>,
    /// The part of the command timeout that has already passed.
    pub(in crate::groups) spent: Duration,
}

impl SendOptions {
    pub(in crate::groups) const fn new(mode: SendMode, operation: &'static str) -> Self {
        Self {
            mode,
            operation,
            term: None,
            spent: Duration::ZERO,
        }
    }
}

/// Commands that a worker receives together.
pub(in crate::groups) struct Submission {
    pub(in crate::groups) commands: Commands,
    /// The name of the operation in the simulator's reports.
    pub(in crate::groups) operation: &'static str,
    /// The only term in which the commands may be applied.
    pub(in crate::groups) term: Option<Term>,
    /// The number of budget permits that the commands hold.
    pub(in crate::groups) cost: usize,
    pub(in crate::groups) reply: oneshot::Sender<Outcomes>,
    pub(in crate::groups) sent: Instant,
    /// The command timeout of the handle.
    pub(in crate::groups) timeout: Duration,
}

/// The state that a worker shares with all senders of its commands.
pub(crate) struct CommandQueue {
    /// The group's name in logs and metrics.
    pub(crate) name: Name,
    pub(crate) status: watch::Sender<GroupStatus>,
    pub(crate) tasks: Tasks,
    pub(in crate::groups) version_limit: Mutex<VersionLimit>,
    pub(in crate::groups) budget: Arc<Semaphore>,
    /// Whether this node knows the voters' versions, which it needs to check commands. They
    /// are unknown until the node has been online once.
    pub(in crate::groups) knows_voters: AtomicBool,
    backlog: Arc<CommandBacklog<Option<oneshot::ReplyReceiver<Outcomes>>>>,
    sink: Box<dyn Fn(Submission) -> bool + Send + Sync>,
}

impl CommandQueue {
    /// Creates a queue. `sink` passes a submission to the worker, and returns `false` if the worker
    /// has ended.
    pub(in crate::groups) fn new(
        name: Name,
        tasks: &Tasks,
        local: PeerId,
        sink: impl Fn(Submission) -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            status: watch::Sender::new(GroupStatus::new()),
            tasks: tasks.clone(),
            version_limit: Mutex::new(VersionLimit::unknown(local)),
            budget: Arc::new(Semaphore::new(BUDGET)),
            knows_voters: AtomicBool::new(false),
            backlog: CommandBacklog::new(),
            sink: Box::new(sink),
        })
    }

    /// Checks that all voters support a command that requires the version `required`.
    pub(in crate::groups) fn check_version(&self, required: u32) -> Result<(), CommandError<()>> {
        if required == 0 {
            return Ok(());
        }
        CommandError::check_version(*self.version_limit.lock().ignore_poison(), required)
    }

    /// Submits the commands of an operator. Few of them are in flight, so they are not charged to
    /// the application's budget. Returns `None` if the group has stopped.
    pub(in crate::groups) fn submit_for_operator(
        &self,
        commands: Commands,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let options = SendOptions::new(SendMode::CancelSafe, "admin_command");
        self.submit(commands, 0, options, COMMAND_TIMEOUT)
    }

    /// The synchronous part of [`CommandSender::send`]. It is a separate function so that it is
    /// compiled once, whereas an `async fn` is compiled in each crate that awaits it.
    fn submit(
        &self,
        commands: Commands,
        cost: usize,
        options: SendOptions,
        timeout: Duration,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let (reply, answer) = oneshot::channel();
        let submission = Submission {
            commands,
            operation: options.operation,
            term: options.term,
            cost,
            reply,
            sent: self.tasks.runtime().now() - options.spent,
            timeout,
        };
        (self.sink)(submission).then_some(answer)
    }

    pub(crate) fn stop_reason(&self) -> Stopped {
        let stopped = self.status.get().stopped;
        stopped.unwrap_or(Stopped::ShutDown)
    }
}

/// Submits commands with a timeout.
#[derive(Clone)]
pub(crate) struct CommandSender {
    /// The queue itself, or a handle's share of it, which keeps the group or the client open.
    pub(in crate::groups) queue: Arc<dyn AsRef<CommandQueue> + Send + Sync>,
    pub(crate) command_timeout: Duration,
}

impl AsRef<Self> for CommandQueue {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl Deref for CommandSender {
    type Target = CommandQueue;

    fn deref(&self) -> &CommandQueue {
        (*self.queue).as_ref()
    }
}

impl CommandSender {
    /// Waits until the voters' versions are known, or the group has stopped. Returns the time that
    /// this has taken.
    ///
    /// # Errors
    /// Fails after the command timeout, or if the generation is sealed.
    pub(crate) async fn wait_for_voters(&self) -> Result<Duration, CommandError<()>> {
        if self.knows_voters.load(Ordering::Relaxed) {
            return Ok(Duration::ZERO);
        }
        let start = self.tasks.runtime().now();
        let is_settled = |status: &GroupStatus| {
            status.flags.is_ready || status.flags.awaits_vote || status.is_sealed()
        };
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
        Ok(self.tasks.runtime().now().since(start))
    }

    /// Acquires `cost` permits from the budget and submits the commands. Returns `None` if the
    /// group has stopped.
    pub(in crate::groups) async fn send(
        &self,
        commands: Commands,
        cost: usize,
        options: SendOptions,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let permits = u32::try_from(cost).unwrap_or(u32::MAX);
        let timeout = self.command_timeout;
        let permit = if self.backlog.is_empty()
            && let Ok(permit) = self.budget.try_acquire_many(permits)
        {
            permit
        } else if options.mode == SendMode::CancelSafe {
            let acquire = pin!(self.budget.acquire_many(permits));
            Budgeted::new(acquire).await.ok()?
        } else {
            let sender = self.clone();
            let submit = Box::new(move || sender.submit(commands, cost, options, timeout));
            let submitted = self
                .backlog
                .push(&self.tasks, &self.budget, permits, submit);
            return submitted.await?;
        };
        // The worker returns the permits when it answers the request.
        permit.forget();
        self.submit(commands, cost, options, timeout)
    }
}
