//! Submits commands to a group, and converts their outcomes into results.

use std::collections::VecDeque;
use std::future::Future;
use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};

use smalti_base::time::Duration;
use smalti_consensus::driver::{Outcome, Rejection};
use smalti_consensus::entries::{COMMAND_LEN_MAX, Commands, CommandsBuilder};
use smalti_consensus::ids::{Index, Version};
use tracing::Instrument;

use super::calls::{CallResult, Outcomes};
use super::commands::{BUDGET, CommandQueue, CommandSender, SendMode, SendOptions};
use crate::groups::error::CommandError;
use crate::groups::state::adapter::Adapter;
use crate::groups::state::codec::{CommandCodec, decode_reply};
use crate::groups::state::machine::StateMachine;
use crate::observer::{self, Activity, Span};
use crate::runtime::oneshot;

/// The number of command bytes per permit of the backpressure budget.
pub(in crate::groups) const COST_UNIT: usize = 1_024;

/// The cost at which a batch of commands is split into another request.
const REQUEST_COST: usize = BUDGET / 4;

/// The result of a command that a majority of the voters committed and that was applied exactly
/// once.
///
/// This type dereferences to the output.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::MapWriter;
/// # async fn example(prices: MapWriter<String, u64>)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let executed = prices.insert("bread".to_owned(), 310).await?;
/// println!("replaced {:?} at {}", executed.output, executed.version);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Executed<O> {
    /// The position of the command in the group's history.
    pub version: Version,
    /// The output of the state machine.
    pub output: O,
}

impl<O> Deref for Executed<O> {
    type Target = O;

    fn deref(&self) -> &O {
        &self.output
    }
}

impl<O> From<Executed<O>> for Index {
    fn from(executed: Executed<O>) -> Self {
        executed.version.index
    }
}

impl<O> From<Executed<O>> for Version {
    fn from(executed: Executed<O>) -> Self {
        executed.version
    }
}

/// The result of a command that `C` has encoded.
pub(crate) type ExecuteResult<C> =
    Result<Executed<<C as CommandCodec>::Output>, CommandError<<C as CommandCodec>::Command>>;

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

/// Appends a command to a batch, and returns its cost in budget permits.
fn encode<C: CommandCodec>(
    command: &C::Command,
    group: &CommandQueue,
    to: &mut CommandsBuilder,
) -> Result<usize, CommandError<()>> {
    group.check_version(C::required_version(command))?;
    let before = to.len_bytes();
    let written = to.push_with(|out| C::encode(command, out));
    let len = written.map_err(|error| CommandError::Unencodable { command: (), error })?;
    if len > COMMAND_LEN_MAX {
        return Err(CommandError::TooLong { command: (), len });
    }
    // Include the command's framing, because consensus counts it against its own limit.
    Ok((to.len_bytes() - before).div_ceil(COST_UNIT))
}

/// Converts the outcome of a call into the caller's result.
fn result<C: CommandCodec>(
    group: &CommandQueue,
    command: C::Command,
    ended: Option<CallResult<'_>>,
) -> ExecuteResult<C> {
    let result = match ended {
        Some(Ok((version, reply))) => {
            decode_reply::<C>(reply).map(|output| Executed { version, output })
        }
        Some(Err(outcome)) => Err(error(group, outcome)),
        None => Err(CommandError::Unknown),
    };
    result.map_err(|error| error.map(|()| command))
}

/// Converts an outcome without an output into an error.
pub(in crate::groups) fn error(group: &CommandQueue, outcome: Outcome) -> CommandError<()> {
    match outcome {
        // An applied command only gets here if its output is unavailable.
        Outcome::Applied(..) | Outcome::OutputLost { .. } => CommandError::OutputLost,
        Outcome::Cancelled => CommandError::TimedOut(()),
        Outcome::Unknown => CommandError::Unknown,
        Outcome::Discarded { generation, into } => CommandError::Discarded {
            command: (),
            generation,
            into,
        },
        Outcome::Rejected(rejection) => match rejection {
            Rejection::TooLong { len, .. } => CommandError::TooLong { command: (), len },
            Rejection::Busy { .. } => CommandError::Busy(()),
            Rejection::Invalid(reason) => CommandError::Unencodable {
                command: (),
                error: smalti_base::value::EncodeError::custom(&*reason),
            },
            Rejection::DiskFull => CommandError::DiskFull(()),
            Rejection::NotEnoughVoters => CommandError::NotEnoughVoters(()),
            Rejection::NotLeader => CommandError::NotLeader(()),
            Rejection::ReadOnly => CommandError::ReadOnly(()),
            Rejection::Conflict(conflict) => CommandError::Conflict {
                command: (),
                conflict,
            },
            Rejection::Stopped => CommandError::Stopped {
                command: (),
                reason: group.stop_reason(),
            },
        },
    }
}

/// Converts the result of a command for the simulator.
fn observed<O, C>(result: &Result<Executed<O>, CommandError<C>>) -> observer::Outcome<'_> {
    match result {
        Ok(executed) => observer::Outcome::Committed(executed.version.index),
        Err(error) if !error.may_have_applied() => observer::Outcome::Failed(error),
        Err(error) => observer::Outcome::Unknown(error),
    }
}

/// A future for the result of a command that was submitted with
/// [`Group::feed`](crate::groups::Group::feed).
///
/// Dropping the future does not cancel the command.
#[must_use = "the result of the command is lost unless the future is awaited"]
pub struct Pending<M: StateMachine>(pub(in crate::groups) Submitted<Adapter<M>>);

impl<M: StateMachine> std::fmt::Debug for Pending<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pending").finish_non_exhaustive()
    }
}

impl<M: StateMachine> Future for Pending<M> {
    type Output = Result<Executed<M::Output>, CommandError<M::Command>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

/// The future of a submitted command, for any kind of state.
pub(in crate::groups) struct Submitted<C: CommandCodec> {
    answer: oneshot::ReplyReceiver<Outcomes>,
    /// Taken when the future completes.
    command: Option<C::Command>,
    group: CommandSender,
    span: Span,
}

// No field is structurally pinned.
impl<C: CommandCodec> Unpin for Submitted<C> {}

impl<C: CommandCodec> Submitted<C> {
    /// See [`Group::feed`](crate::groups::Group::feed).
    pub(in crate::groups) async fn feed(
        group: &CommandSender,
        command: C::Command,
        mut options: SendOptions,
    ) -> Result<Self, CommandError<C::Command>> {
        let mut span = Span::start(Activity::Command {
            group: &group.name,
            operation: options.operation,
        });
        let ready = group.wait_for_voters().await;
        options.spent += ready.clone().unwrap_or_default();
        let mut commands = CommandsBuilder::default();
        let cost = match ready.and_then(|_| encode::<C>(&command, group, &mut commands)) {
            Ok(cost) => cost,
            Err(error) => {
                span.end(observer::Outcome::Failed(&error));
                return Err(error.map(|()| command));
            }
        };
        match group.send(commands.take(), cost, options).await {
            Some(answer) => Ok(Self {
                answer,
                command: Some(command),
                group: group.clone(),
                span,
            }),
            None => {
                let reason = group.stop_reason();
                span.end(observer::Outcome::Failed(&reason));
                Err(CommandError::Stopped { command, reason })
            }
        }
    }
}

impl<C: CommandCodec> Future for Submitted<C> {
    type Output = Result<Executed<C::Output>, CommandError<C::Command>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let outcomes = std::task::ready!(Pin::new(&mut self.answer).poll(cx));
        let mut command = self.command.take();
        let mut result = Err(CommandError::Unknown);
        outcomes.unwrap_or_default().for_each_result(1, |ended| {
            if let Some(command) = command.take() {
                result = self::result::<C>(&self.group, command, ended);
            }
        });
        self.span.end(observed(&result));
        Poll::Ready(result)
    }
}

/// A future for the results of commands that were submitted with
/// [`Group::feed_many`](crate::groups::Group::feed_many).
///
/// The results are in the order of the commands. Dropping the future does not cancel the commands.
#[must_use = "the results of the commands are lost unless the future is awaited"]
pub struct PendingMany<M: StateMachine>(pub(in crate::groups) SubmittedMany<Adapter<M>>);

impl<M: StateMachine> std::fmt::Debug for PendingMany<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PendingMany").finish_non_exhaustive()
    }
}

impl<M: StateMachine> Future for PendingMany<M> {
    type Output = Vec<Result<Executed<M::Output>, CommandError<M::Command>>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

/// The future of submitted commands, for any kind of state.
pub(in crate::groups) struct SubmittedMany<C: CommandCodec> {
    requests: VecDeque<SentBatch<C>>,
    results: Vec<ExecuteResult<C>>,
    group: CommandSender,
    span: Span,
}

/// Commands that are submitted in one request.
struct CommandBatch<C> {
    commands: Vec<C>,
    /// The index and the error of each command that cannot be sent.
    refused: Vec<(usize, CommandError<()>)>,
}

impl<C> Default for CommandBatch<C> {
    fn default() -> Self {
        Self {
            commands: Vec::new(),
            refused: Vec::new(),
        }
    }
}

struct SentBatch<C: CommandCodec> {
    request: CommandBatch<C::Command>,
    /// `None` if the group has stopped.
    answer: Option<oneshot::ReplyReceiver<Outcomes>>,
}

// No field is structurally pinned.
impl<C: CommandCodec> Unpin for SubmittedMany<C> {}

impl<C: CommandCodec> SubmittedMany<C> {
    /// See [`Group::feed_many`](crate::groups::Group::feed_many).
    pub(in crate::groups) async fn feed(
        group: &CommandSender,
        operation: &'static str,
        commands: impl IntoIterator<Item = C::Command>,
    ) -> Self {
        let span = Span::start(Activity::Command {
            group: &group.name,
            operation,
        });
        let ready = group.wait_for_voters().await;
        let options = SendOptions {
            spent: ready.clone().unwrap_or_default(),
            ..SendOptions::new(SendMode::Ordered, operation)
        };
        let commands = commands.into_iter();
        let count = commands.size_hint().0;
        let mut pending = Self {
            requests: VecDeque::new(),
            results: Vec::with_capacity(count),
            group: group.clone(),
            span,
        };
        let mut request = CommandBatch {
            commands: Vec::with_capacity(count),
            refused: Vec::new(),
        };
        let mut encoded = CommandsBuilder::default();
        let mut cost = 0;
        for command in commands {
            let written = ready
                .clone()
                .and_then(|_| encode::<C>(&command, group, &mut encoded));
            match written {
                Ok(command_cost) => cost += command_cost,
                Err(error) => request.refused.push((request.commands.len(), error)),
            }
            request.commands.push(command);
            if cost >= REQUEST_COST {
                let request = std::mem::take(&mut request);
                pending
                    .send(request, encoded.take(), std::mem::take(&mut cost), options)
                    .await;
            }
        }
        pending.send(request, encoded.take(), cost, options).await;
        pending
    }

    async fn send(
        &mut self,
        request: CommandBatch<C::Command>,
        encoded: Commands,
        cost: usize,
        options: SendOptions,
    ) {
        let answer = if encoded.is_empty() {
            let (reply, answer) = oneshot::channel();
            // This cannot fail, because the receiver is still in scope.
            let _ = reply.send(Outcomes::default());
            Some(answer)
        } else {
            self.group.send(encoded, cost, options).await
        };
        self.requests.push_back(SentBatch { request, answer });
    }

    /// Appends the results of a request. `outcomes` is `None` if the group had stopped.
    fn push_results(&mut self, request: CommandBatch<C::Command>, outcomes: Option<Outcomes>) {
        let CommandBatch { commands, refused } = request;
        let sent = commands.len() - refused.len();
        let outcomes =
            outcomes.unwrap_or_else(|| Outcomes::all(sent, &Outcome::Rejected(Rejection::Stopped)));
        let results = &mut self.results;
        let group = &self.group;
        let mut commands = (0..).zip(commands);
        let mut refused = refused.into_iter().peekable();
        // Returns the next command that was sent, after recording the errors of unsent commands.
        let mut next = |results: &mut Vec<ExecuteResult<C>>| loop {
            let (index, command) = commands.next()?;
            match refused.next_if(|(at, _)| *at == index) {
                Some((_, error)) => results.push(Err(error.map(|()| command))),
                None => return Some(command),
            }
        };
        outcomes.for_each_result(sent, |ended| {
            if let Some(command) = next(results) {
                results.push(result::<C>(group, command, ended));
            }
        });
        next(results);
    }
}

impl<C: CommandCodec> Future for SubmittedMany<C> {
    type Output = Vec<ExecuteResult<C>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        while let Some(sent) = this.requests.front_mut() {
            let outcomes = match &mut sent.answer {
                Some(answer) => {
                    let answered = std::task::ready!(Pin::new(answer).poll(cx));
                    Some(answered.unwrap_or_default())
                }
                None => None,
            };
            let request = std::mem::take(&mut sent.request);
            this.requests.pop_front();
            this.push_results(request, outcomes);
        }
        if this.span.is_open() {
            // A batch is reported with its first error, or else with the index of its last command.
            let error = this.results.iter().find(|result| result.is_err());
            let result = error.or(this.results.last());
            this.span
                .end(result.map_or(observer::Outcome::Ok, observed));
        }
        Poll::Ready(std::mem::take(&mut this.results))
    }
}
