//! The public handle of a group.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::application::ReplicatedState;
use smalti_consensus::config::Config;
use smalti_consensus::ids::{Index, Position, Term};
use tracing::Instrument;

use super::admin::GroupAdmin;
use super::opened::OpenGroup;
use crate::groups::error::{CommandError, QueryError};
use crate::groups::member::commands::{CommandSender, SendMode, SendOptions};
use crate::groups::member::local::LocalMember;
use crate::groups::member::pending::{Executed, Pending, PendingMany, Submitted, SubmittedMany};
use crate::groups::member::query::{self, Consistency, Queried};
use crate::groups::member::wait::{WaitProgress, changed_since};
use crate::groups::state::adapter::Adapter;
use crate::groups::state::machine::{NoOp, StateMachine};
use crate::groups::status::{Bonds, GroupStatus};
use crate::runtime::coop::cooperate;
use crate::watch;

/// The delay after which [`Group::wait_for`] repeats a strong query that has failed.
const WAIT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A handle of a Raft group, which executes commands, runs queries and reports the group's status.
///
/// The handle dereferences to a [`GroupAdmin`], which provides the status and the administration.
///
/// Clones share one membership. When the last clone is dropped, the effect depends on the storage.
/// If the group is in memory, the node leaves it. If the group is durable, it stops on this node as
/// it would for a restart, and the node remains a member. Use [`leave`](GroupAdmin::leave) to leave
/// permanently. In each case, the group can be [joined](crate::groups::GroupBuilder::join) again
/// immediately. A [`Pending`] result counts as a handle.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let key = smalti::GroupKey::named("scheduler");
/// let group = network.groups().with_key(key).join().await?;
/// group.when().is_leader().await?;
/// println!("leading in term {}", group.status().term);
/// # Ok(()) }
/// ```
#[doc(alias("raft", "consensus"))]
pub struct Group<M: StateMachine = NoOp> {
    admin: GroupAdmin,
    /// Makes the handle invariant in `M`, because the worker runs exactly this type.
    machine: PhantomData<fn(M) -> M>,
}

impl<M: StateMachine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self::new(self.opened.clone())
    }
}

impl<M: StateMachine> Deref for Group<M> {
    type Target = GroupAdmin;

    fn deref(&self) -> &GroupAdmin {
        &self.admin
    }
}

impl<M: StateMachine> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group")
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}

impl<M: StateMachine> Group<M> {
    /// Creates a handle of `opened`, whose worker must run an `M`.
    pub(in crate::groups) fn new(opened: Arc<OpenGroup>) -> Self {
        Self {
            admin: GroupAdmin::new(opened),
            machine: PhantomData,
        }
    }

    pub(crate) fn member(&self) -> &LocalMember {
        &self.opened
    }

    /// Returns a guard that marks this handle and its clones as closed when it is dropped.
    pub(crate) fn closing_guard(&self) -> ClosingGuard {
        ClosingGuard(self.opened.clone())
    }

    /// Returns the groups of this node.
    pub(crate) fn groups(&self) -> &crate::groups::Groups {
        &self.opened.groups
    }

    /// Makes an in-memory member survive its handles, if this handle may vote. A collection or a
    /// log calls this once its open can no longer fail or be cancelled.
    pub(crate) fn retain_member(&self) {
        self.opened.interest.retain();
    }

    /// Returns the group's name in logs and metrics.
    pub(crate) fn name(&self) -> &Name {
        &self.opened.name
    }

    /// Returns the group's id, which is derived from the group key and the write verifier.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.opened.group
    }

    /// Returns this member's consensus configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.opened.settings.config
    }

    /// Returns the leader that this node knows, if any. The result may be stale.
    #[must_use]
    pub fn leader(&self) -> Option<PeerId> {
        self.status().leader
    }

    /// Returns whether this node considers itself the leader. The result may be stale.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.status().is_leader()
    }

    /// Returns the highest log index that this node knows to be committed.
    #[must_use]
    pub fn committed(&self) -> Index {
        self.status().committed
    }

    /// Returns the position of the last entry in this node's log.
    #[must_use]
    pub fn log_position(&self) -> Position {
        self.status().last
    }

    /// Returns the watchable status.
    pub(crate) fn watched(&self) -> &watch::Sender<GroupStatus> {
        &self.opened.status
    }

    /// Returns the current bonds with the other members. Two readers normally have no bond.
    #[must_use]
    pub fn bonds(&self) -> Bonds {
        let multiplexer = &self.groups().context().multiplexer;
        Bonds(multiplexer.topology(self.id()))
    }

    /// Executes a command, and returns the state machine's output.
    ///
    /// On success, the command is committed by a majority of the voters and applied on this node.
    /// In a durable group, that majority has written it to disk. The command is applied exactly
    /// once, even if it is retried internally.
    ///
    /// The commands of one handle are applied in the order in which their futures were first
    /// polled, even under backpressure. The exception is the first commands of a handle, if they
    /// must wait for the group to come online. Once [`feed`](Self::feed) has returned, its
    /// command precedes all commands that are submitted later.
    ///
    /// The method applies backpressure while 65,536 commands or 64 MiB are pending on this node. It
    /// then waits for at most twice the [command
    /// timeout](crate::groups::GroupBuilder::with_command_timeout). If the member is installing a
    /// snapshot, the command first waits for up to one further timeout.
    ///
    /// # Errors
    /// - If the command is invalid, is rejected or times out, it is never applied.
    ///   [`CommandError::may_have_applied`] is `false`, and the error contains the command.
    /// - After [`CommandError::Unknown`], the command may have been applied.
    /// - After [`CommandError::Discarded`], the command has no effect in the surviving generation.
    /// - After [`CommandError::OutputLost`], [`CommandError::UnencodableOutput`] or
    ///   [`CommandError::Undecodable`], the command was applied.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied, at most once. The handle remains
    /// usable. Executing the command again can apply it a second time.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::StateMachine;
    /// # async fn example(
    /// #     counter: smalti::Group<impl StateMachine<Command = u64, Output = u64>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let executed = counter.execute(5).await?;
    /// println!("{} at index {}", executed.output, executed.version.index);
    /// # Ok(()) }
    /// ```
    pub async fn execute(
        &self,
        command: M::Command,
    ) -> Result<Executed<M::Output>, CommandError<M::Command>> {
        self.commands()
            .execute::<Adapter<M>>("execute", command)
            .await
    }

    /// Executes a command only if this node is the leader of `term`.
    ///
    /// [`execute`](Self::execute) retries a command at the next leader, so a deposed leader's
    /// command can be applied after commands of its successor. This method never forwards the
    /// command and never retries it in another term. If the command is applied, its
    /// [`ApplyContext::term`](crate::groups::ApplyContext::term) is `term`, and it precedes all
    /// commands of later terms. Read the term from [`GroupAdmin::status`] before you compute the
    /// command.
    ///
    /// # Errors
    /// [`CommandError::NotLeader`] if this node does not lead `term`, or if the term ended and the
    /// command did not survive. The command is never applied in that case. A deposed leader learns
    /// the outcome from the next leader, and returns [`CommandError::Unknown`] if it reaches none
    /// within twice the command timeout. The other errors are those of `execute`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied, but only in `term`.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::{CommandError, Group, StateMachine};
    ///
    /// async fn sequence<M: StateMachine>(
    ///     group: &Group<M>,
    ///     mut next_block: impl FnMut() -> M::Command,
    /// ) -> CommandError<M::Command> {
    ///     let term = group.status().term;
    ///     loop {
    ///         if let Err(error) = group.execute_in_term(term, next_block()).await {
    ///             return error;
    ///         }
    ///     }
    /// }
    /// ```
    pub async fn execute_in_term(
        &self,
        term: Term,
        command: M::Command,
    ) -> Result<Executed<M::Output>, CommandError<M::Command>> {
        let span = tracing::debug_span!("execute", group = %self.opened.name);
        let commands = self.commands();
        let options = SendOptions {
            term: Some(term),
            ..SendOptions::new(SendMode::Ordered, "execute_in_term")
        };
        let pending = Submitted::<Adapter<M>>::feed(&commands, command, options);
        async { pending.await?.await }.instrument(span).await
    }

    /// Executes commands in order, and returns one result per command.
    ///
    /// The commands share log entries, which is much cheaper than executing them one at a time. The
    /// batch is not atomic: other commands may be applied in between. Each command has the
    /// guarantees of [`execute`](Self::execute).
    ///
    /// # Errors
    /// Each command fails independently, under the same conditions as in
    /// [`execute`](Self::execute). A failed command may have been applied unless its error
    /// [is a rejection](CommandError::may_have_applied).
    ///
    /// # Cancel safety
    /// If the future is dropped, any of the commands may still be applied, each at most once.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::StateMachine;
    /// # async fn example(
    /// #     counter: smalti::Group<impl StateMachine<Command = u64, Output = u64>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// for result in counter.execute_many([1, 2, 3]).await {
    ///     println!("{}", result?.output);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn execute_many(
        &self,
        commands: impl IntoIterator<Item = M::Command>,
    ) -> Vec<Result<Executed<M::Output>, CommandError<M::Command>>> {
        self.commands()
            .execute_many::<Adapter<M>>("execute_many", commands)
            .await
    }

    /// Submits a command, and returns a future for its result.
    ///
    /// Use this method to pipeline commands. Dropping the returned [`Pending`] does not cancel the
    /// command. The method applies backpressure while 65,536 commands or 64 MiB are pending on this
    /// node.
    ///
    /// # Errors
    /// Fails if the command cannot be encoded, is too long or requires a version that a voter
    /// lacks, if the group does not come online within the command timeout, or if the group is
    /// sealed or has stopped. The command was not sent after an error.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If its future is dropped before completion, the command is not
    /// sent.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::StateMachine;
    /// # async fn example(
    /// #     counter: smalti::Group<impl StateMachine<Command = u64, Output = u64>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let first = counter.feed(1).await?;
    /// let second = counter.feed(2).await?;
    /// println!("{}, {}", first.await?.output, second.await?.output);
    /// # Ok(()) }
    /// ```
    pub async fn feed(&self, command: M::Command) -> Result<Pending<M>, CommandError<M::Command>> {
        // A loop that only feeds commands must not starve the other tasks.
        cooperate().await;
        Submitted::feed(
            &self.commands(),
            command,
            SendOptions::new(SendMode::CancelSafe, "feed"),
        )
        .await
        .map(Pending)
    }

    /// Submits commands in order, and returns a future for their results.
    ///
    /// Dropping the returned [`PendingMany`] does not cancel the commands. The method applies the
    /// same backpressure as [`feed`](Self::feed).
    ///
    /// # Errors
    /// The returned future resolves to one result per command. Each command fails independently,
    /// under the same conditions as in [`execute`](Self::execute).
    ///
    /// # Cancel safety
    /// If this method's future is dropped before completion, some of the commands may have been
    /// sent.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::StateMachine;
    /// # async fn example(counter: smalti::Group<impl StateMachine<Command = u64>>) {
    /// let pending = counter.feed_many([1, 2, 3]).await;
    /// let results = pending.await;
    /// assert_eq!(results.len(), 3);
    /// # }
    /// ```
    pub async fn feed_many(
        &self,
        commands: impl IntoIterator<Item = M::Command>,
    ) -> PendingMany<M> {
        cooperate().await;
        PendingMany(SubmittedMany::feed(&self.commands(), "feed_many", commands).await)
    }

    /// Runs a read-only query on this node's replica of the state machine.
    ///
    /// A [`Strong`](Consistency::Strong) query is linearizable. A quorum must confirm it within
    /// [`query_timeout`](Config::query_timeout). If the replica is behind, the query then waits for
    /// it until the command timeout. A [`Weak`](Consistency::Weak) query may return stale data.
    ///
    /// # Errors
    /// [`QueryError::Stopped`] if the group has stopped on this node. A strong query also fails if
    /// either timeout expires, if too many queries are pending, or if the generation is sealed or
    /// discarded. Queries have no effect, so they can always be retried.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::StateMachine;
    /// # async fn example(
    /// #     counter: smalti::Group<impl StateMachine<Query = (), QueryResult = u64>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let count = counter.query((), smalti::Consistency::Strong).await?;
    /// println!("{}", count.result);
    /// # Ok(()) }
    /// ```
    pub async fn query(
        &self,
        query: M::Query,
        consistency: Consistency,
    ) -> Result<Queried<M::QueryResult>, QueryError> {
        let read = |adapter: &Adapter<M>| adapter.machine.query(query);
        self.read_state(consistency, read).await
    }

    /// Waits until the result of `query` satisfies `holds`, and returns that result.
    ///
    /// The first query is [strong](Consistency::Strong), so `holds` never sees a state that was
    /// replaced before the call. The query then runs again whenever this node has applied further
    /// entries, and its results never go back. After a generation change, the next query is strong
    /// again. Several entries can be applied between two queries, so a state that does not last can
    /// be missed.
    ///
    /// The method has no timeout, and continues across elections and a loss of quorum. Each waiting
    /// call runs its query after each batch of writes, so the query should be cheap.
    ///
    /// # Errors
    /// [`QueryError::Stopped`] if the group stops on this node.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::StateMachine;
    /// # async fn example(
    /// #     counter: smalti::Group<impl StateMachine<Query = (), QueryResult = u64>>,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let count = counter.wait_for((), |count| *count >= 100).await?;
    /// println!("the counter has reached {}", count.result);
    /// # Ok(()) }
    /// ```
    pub async fn wait_for(
        &self,
        query: M::Query,
        mut holds: impl FnMut(&M::QueryResult) -> bool,
    ) -> Result<Queried<M::QueryResult>, QueryError>
    where
        M::Query: Clone,
    {
        let mut progress = WaitProgress::default();
        loop {
            let mut consistency = Consistency::Strong;
            if let Some(seen) = progress.seen() {
                let changed = changed_since(&self.opened, seen);
                changed.await.map_err(QueryError::Stopped)?;
                consistency = Consistency::Weak;
            }
            let queried = self.query(query.clone(), consistency);
            match queried.await {
                Ok(queried) if progress.accept(queried.version) && holds(&queried.result) => {
                    return Ok(queried);
                }
                Ok(_) => {}
                Err(error @ QueryError::Stopped(_)) => return Err(error),
                Err(_) => self.opened.tasks.sleep(WAIT_RETRY_DELAY, "wait_for").await,
            }
        }
    }

    /// Calls `read` with the group's state, whose type must be `S`.
    pub(crate) async fn read_state<S: ReplicatedState, R: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<Queried<R>, QueryError> {
        let timeout = self.opened.command_timeout;
        let query = query::erase(read);
        self.opened.inbox.query(consistency, timeout, query).await
    }

    /// Waits until the group has ended on this node, after which the node may join it again.
    pub(crate) async fn ended(&self) {
        self.opened.ended().await;
    }

    /// Returns a sender of commands, which counts as a handle.
    pub(crate) fn commands(&self) -> CommandSender {
        self.opened.commands()
    }
}

/// Marks a handle as closed when it is dropped. If a background task still has a clone of the
/// handle, opening the group again waits until that task has ended.
pub(crate) struct ClosingGuard(Arc<OpenGroup>);

impl Drop for ClosingGuard {
    fn drop(&mut self) {
        self.0.interest.close();
    }
}
