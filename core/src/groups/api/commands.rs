//! The queue through which a handle submits commands, to a member or to the worker of a client.

use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::application::VersionLimit;
use smalti_consensus::entries::Commands;
use smalti_consensus::ids::Term;
use tokio::sync::{Semaphore, mpsc};
use tracing::Instrument;

use super::backlog::CommandBacklog;
use super::pending::{ExecuteResult, Submitted, SubmittedMany};
use crate::groups::error::{CommandError, QueryError, Stopped};
use crate::groups::state::codec::CommandCodec;
use crate::groups::status::GroupStatus;
use crate::groups::worker::calls::Outcomes;
use crate::groups::worker::inbox::Event;
use crate::groups::worker::query::{Consistency, ErasedQuery, Query};
use crate::observer::{Activity, Outcome, Span};
use crate::runtime::coop::Budgeted;
use crate::runtime::oneshot;
use crate::task::Tasks;
use crate::task::condition::Condition;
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

/// The handles' side of the queue of a worker.
#[derive(Clone)]
pub(crate) struct CommandQueue {
    /// The group's name in logs and metrics.
    pub(crate) name: Name,
    pub(crate) status: watch::Sender<GroupStatus>,
    pub(crate) tasks: Tasks,
    pub(crate) command_timeout: Duration,
    pub(in crate::groups) version_limit: Arc<Mutex<VersionLimit>>,
    pub(in crate::groups) events: mpsc::UnboundedSender<Event>,
    pub(in crate::groups) budget: Arc<Semaphore>,
    pub(in crate::groups) backlog: Arc<CommandBacklog<Option<oneshot::ReplyReceiver<Outcomes>>>>,
    /// Whether this node knows the voters' versions, which it needs to check commands. They
    /// are unknown until the node has been online once.
    pub(in crate::groups) knows_voters: Arc<AtomicBool>,
}

/// A reference to a [`CommandQueue`], which may also keep a membership or a client alive.
#[derive(Clone)]
pub(crate) struct CommandSender(pub(in crate::groups) Arc<dyn AsRef<CommandQueue> + Send + Sync>);

impl AsRef<Self> for CommandQueue {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl Deref for CommandSender {
    type Target = CommandQueue;

    fn deref(&self) -> &CommandQueue {
        (*self.0).as_ref()
    }
}

impl CommandSender {
    /// Executes a command that `C` encodes. `C` must match the group's state.
    /// The simulator labels the command with `operation`.
    pub(crate) async fn execute<C: CommandCodec>(
        &self,
        operation: &'static str,
        command: C::Command,
    ) -> ExecuteResult<C> {
        self.execute_after::<C>(operation, command, Duration::ZERO)
            .await
    }

    /// Executes a command for an operation that has already `spent` a part of the command timeout.
    pub(crate) async fn execute_after<C: CommandCodec>(
        &self,
        operation: &'static str,
        command: C::Command,
        spent: Duration,
    ) -> ExecuteResult<C> {
        let span = tracing::debug_span!("execute", group = %self.name);
        let executed = async {
            let options = SendOptions {
                spent,
                ..SendOptions::new(SendMode::Ordered, operation)
            };
            let pending = Submitted::<C>::feed(self, command, options).await?;
            pending.await
        };
        executed.instrument(span).await
    }

    /// Executes commands that `C` encodes. `C` must match the group's state.
    pub(crate) async fn execute_many<C: CommandCodec>(
        &self,
        operation: &'static str,
        commands: impl IntoIterator<Item = C::Command>,
    ) -> Vec<ExecuteResult<C>> {
        let span = tracing::debug_span!("execute", group = %self.name);
        let pending = SubmittedMany::<C>::feed(self, operation, commands);
        async { pending.await.await }.instrument(span).await
    }
}

impl CommandQueue {
    /// Returns the same queue for a handle with another command timeout.
    pub(in crate::groups) fn with_timeout(&self, command_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            command_timeout,
            ..self.clone()
        })
    }

    /// Sends an event to the worker. Returns `false` if the group has stopped.
    pub(in crate::groups) fn send_event(&self, event: Event) -> bool {
        self.events.send(event).is_ok()
    }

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
        cost: usize,
        options: SendOptions,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let permits = u32::try_from(cost).unwrap_or(u32::MAX);
        let permit = if self.backlog.is_empty()
            && let Ok(permit) = self.budget.try_acquire_many(permits)
        {
            permit
        } else if options.mode == SendMode::CancelSafe {
            let acquire = pin!(self.budget.acquire_many(permits));
            Budgeted::new(acquire).await.ok()?
        } else {
            let events = self.events.clone();
            let tasks = self.tasks.clone();
            let timeout = self.command_timeout;
            let submit =
                Box::new(move || Self::submit(&events, &tasks, commands, cost, options, timeout));
            let submitted = self
                .backlog
                .push(&self.tasks, &self.budget, permits, submit);
            return submitted.await?;
        };
        // The worker returns the permits when it answers the request.
        permit.forget();
        Self::submit(
            &self.events,
            &self.tasks,
            commands,
            cost,
            options,
            self.command_timeout,
        )
    }

    /// The synchronous part of [`send`](Self::send). It is a separate function so that it is
    /// compiled once, whereas an `async fn` is compiled in each crate that awaits it.
    fn submit(
        events: &mpsc::UnboundedSender<Event>,
        tasks: &Tasks,
        commands: Commands,
        cost: usize,
        options: SendOptions,
        timeout: Duration,
    ) -> Option<oneshot::ReplyReceiver<Outcomes>> {
        let (reply, answer) = oneshot::channel();
        let event = Event::Execute {
            commands,
            operation: options.operation,
            term: options.term,
            cost,
            reply,
            sent: tasks.runtime().now() - options.spent,
            timeout,
        };
        events.send(event).is_ok().then_some(answer)
    }

    /// Runs a query on the state of a member, and waits for its answer.
    pub(in crate::groups) async fn query<R>(
        &self,
        consistency: Consistency,
        ErasedQuery { query, answer }: ErasedQuery<R>,
    ) -> Result<R, QueryError> {
        let mut observed = Span::start(Activity::Query(&self.name));
        // If the group has stopped, the query is dropped and `answer` fails.
        self.send_event(Event::Query {
            query,
            consistency,
            timeout: self.command_timeout,
        });
        let span = tracing::debug_span!("query", group = %self.name, ?consistency);
        let answer = answer.instrument(span).await;
        let result = answer.unwrap_or_else(|_| Err(QueryError::Stopped(self.stop_reason())));
        observed.end(match &result {
            Ok(_) => Outcome::Ok,
            Err(error) => Outcome::Failed(error),
        });
        result
    }

    /// Waits until the replica of a member has every write that was acknowledged before the call.
    pub(in crate::groups) async fn catch_up(&self) -> Result<(), QueryError> {
        let (reply, answer) = oneshot::channel();
        // The caller may have dropped its future.
        let query: Query = Box::new(move |state| drop(reply.send(state.map(drop))));
        self.query(Consistency::Strong, ErasedQuery { query, answer })
            .await
    }

    pub(crate) fn stop_reason(&self) -> Stopped {
        let stopped = self.status.get().stopped;
        stopped.unwrap_or(Stopped::ShutDown)
    }
}
