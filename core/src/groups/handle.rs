//! The public handle of a group.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::schema::Schema;
use smalti_consensus::{
    Config, Generation, Index, LeadershipPreference, Position, Term, TransferError,
};
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;
use tracing::Instrument;

use super::error::{CommandError, DeleteError, LeaveError, QueryError};
use super::event::GroupEvent;
use super::generation_changes::GenerationChange;
use super::inbox::Event;
use super::machine::{NoOp, StateMachine};
use super::membership::Membership;
use super::operation::OperationRefused;
use super::pending::{Executed, Pending, PendingMany};
use super::query::{self, Consistency, Queried};
use super::view::{Bonds, GroupStatus, When};
use crate::observer::{Activity, Outcome, Span};
use crate::task::events::Events;
use crate::task::watched::Watched;

/// A group on this node: sends commands, asks queries, and says where the group stands.
///
/// A clone is the same membership. When the last clone is dropped the node leaves the group if it
/// keeps nothing on disk, and otherwise goes away as for a restart. [`leave`](Self::leave) leaves
/// permanently. In each case, the group can be [joined](super::GroupBuilder::join) again
/// immediately. A [`Pending`] result counts as a handle.
#[doc(alias("raft", "consensus"))]
pub struct Group<M: StateMachine = NoOp> {
    membership: Arc<Membership>,
    /// The worker runs a machine of exactly this type: the handle must not pass for one of a
    /// subtype's.
    machine: PhantomData<fn(M) -> M>,
}

impl<M: StateMachine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self::new(self.membership.clone())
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
    /// A handle of `membership`, whose worker runs an `M`.
    pub(super) const fn new(membership: Arc<Membership>) -> Self {
        Self {
            membership,
            machine: PhantomData,
        }
    }

    /// The group's id: the digest of its key and of all that its members agree on.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.membership.group
    }

    /// How consensus is run.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.membership.config
    }

    /// Where this node stands in the group.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        self.membership.status.get()
    }

    /// The leader, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<PeerId> {
        self.status().leader
    }

    /// Whether this node leads, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.status().is_leader()
    }

    /// How far this node knows the log to be committed.
    #[must_use]
    pub fn committed(&self) -> Index {
        self.status().committed
    }

    /// Where this node's log ends.
    #[must_use]
    pub fn log_position(&self) -> Position {
        self.status().last
    }

    /// Conditions to wait for.
    #[must_use]
    pub fn when(&self) -> When {
        When::new(
            self.membership.status.clone(),
            self.membership.events.clone(),
        )
    }

    /// See [`Membership::begins`].
    pub(crate) async fn begins(&self) -> Result<(), CommandError<()>> {
        self.membership.begins().await
    }

    /// Looks whether all voters can read values in a command, which are written in `schema`, where those that are `present` are
    /// written in others.
    ///
    /// # Errors
    /// [`CommandError::IncompatibleSchema`].
    pub(crate) fn judge<'a>(
        &self,
        schema: &Schema,
        values: &(impl Iterator<Item = &'a [u8]> + Clone),
        present: &(impl Iterator<Item = &'a Schema> + Clone),
    ) -> Result<(), CommandError<()>> {
        let judged = self.membership.writer.judge(schema, values, present);
        judged.map_err(CommandError::from)
    }

    /// The status, to be watched.
    pub(crate) fn watched(&self) -> &Arc<Watched<GroupStatus>> {
        &self.membership.status
    }

    /// What happens from now on. What was before is in the [status](Self::status), and the
    /// generations that the node has come through in [`take_generation_changes`](Self::take_generation_changes).
    #[must_use]
    pub fn events(&self) -> Events<GroupEvent> {
        Events::new(&self.membership.notices)
    }

    /// How this node has come from one generation of the group to another since it joined, with the
    /// states that were discarded: all that was not taken yet, the oldest first, each with its
    /// number. They are numbered from 1, and the [status](GroupStatus::generation_changes) has the number of
    /// the latest.
    ///
    /// Unlike [events](Self::events) they wait for whoever looks for them; [`When::generation_changed`] tells
    /// that there are some. The latest four are kept: where more have come meanwhile their numbers
    /// show a gap. All handles take from the same. Nothing is kept across a restart of the node.
    #[must_use = "what was taken is not kept any more"]
    pub fn take_generation_changes(&self) -> Vec<(u64, GenerationChange)> {
        self.membership.generation_changes.take()
    }

    /// The bonds with the other members, at this moment.
    #[must_use]
    pub fn bonds(&self) -> Bonds {
        let switchboard = &self.membership.switchboard;
        Bonds(switchboard.topology(self.id()))
    }

    /// Executes a command and gives what the state machine made of it. When it returns, the command
    /// is committed by a majority of the voters, durably where the group is, and applied on this
    /// node.
    ///
    /// It is applied exactly once, however often it has to be sent. Commands of one handle are
    /// applied in the order in which they were first polled, unless they have to wait before they
    /// are sent: then each goes when it is polled again. One that is executed after another was
    /// [fed](Self::feed) is applied after it in any case.
    ///
    /// Waits for at most
    /// twice the [command timeout](super::GroupBuilder::with_command_timeout), and before that
    /// while 65,536 commands or 64 MiB of this node wait already.
    ///
    /// # Errors
    /// [`CommandError`]. It tells what was certainly not applied, and is given back, from what may
    /// have been.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied, at most once. The handle remains
    /// usable. Executing the command again can apply it a second time.
    pub async fn execute(
        &self,
        command: M::Command,
    ) -> Result<Executed<M::Output>, CommandError<M::Command>> {
        let span = tracing::debug_span!("execute", group = %self.membership.name);
        let executed = async { self.feed(command).await?.await };
        executed.instrument(span).await
    }

    /// Executes a command only if this node is the leader of `term`.
    ///
    /// [`execute`](Self::execute) retries a command at the next leader, so a deposed leader's
    /// command can be applied after commands of its successor. This method never forwards the
    /// command and never retries it in another term. If the command is applied, its
    /// [`ApplyContext::term`](super::ApplyContext::term) is `term`, and it precedes all commands of
    /// later terms. Read the term from [`status`](Self::status) before you compute the command.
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
    /// # use smalti_core as smalti;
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
        let span = tracing::debug_span!("execute", group = %self.membership.name);
        let pending = Pending::<M>::feed(&self.membership, command, Some(term));
        async { pending.await?.await }.instrument(span).await
    }

    /// Executes commands, in their order. Other commands may come between them; they share entries
    /// of the log, so this is far cheaper than one at a time.
    ///
    /// Gives one result for each. What holds of [`execute`](Self::execute) holds of each.
    ///
    /// # Cancel safety
    /// If the future is dropped, any of the commands may still be applied, each at most once.
    pub async fn execute_many(
        &self,
        commands: impl IntoIterator<Item = M::Command>,
    ) -> Vec<Result<Executed<M::Output>, CommandError<M::Command>>> {
        let span = tracing::debug_span!("execute", group = %self.membership.name);
        let executed = async { self.feed_many(commands).await.await };
        executed.instrument(span).await
    }

    /// Hands over a command without waiting for its outcome, which the future that is returned
    /// gives. Dropping that future takes nothing back.
    ///
    /// Waits while 65,536 commands or 64 MiB of this node wait already. Cancellation safe: where it
    /// is dropped before it ends, the command is not sent.
    ///
    /// # Errors
    /// [`CommandError`], where the command was not sent.
    pub async fn feed(&self, command: M::Command) -> Result<Pending<M>, CommandError<M::Command>> {
        Pending::feed(&self.membership, command, None).await
    }

    /// Hands over commands, in their order, without waiting for their outcomes, which the future
    /// that is returned gives, one for each. Dropping that future takes nothing back.
    ///
    /// Waits as [`feed`](Self::feed) does. Where it is dropped before it ends, some of the commands
    /// may have been sent.
    pub async fn feed_many(
        &self,
        commands: impl IntoIterator<Item = M::Command>,
    ) -> PendingMany<M> {
        PendingMany::feed(&self.membership, commands).await
    }

    /// Asks about the state.
    ///
    /// Cancellation safe. Waits for at most [`query_timeout`](Config::query_timeout) where it is
    /// [`Strong`](Consistency::Strong).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn query(
        &self,
        query: M::Query,
        consistency: Consistency,
    ) -> Result<Queried<M::QueryResult>, QueryError> {
        let mut observed = Span::start(Activity::Query(&self.membership.name));
        let (query, answer) = query::ask::<M>(query);
        // Where the group has stopped the query is dropped, and the answer fails.
        self.membership.tell(Event::Query { query, consistency });
        let span = tracing::debug_span!("query", group = %self.membership.name, ?consistency);
        let answer = answer.instrument(span).await;
        let result =
            answer.unwrap_or_else(|_| Err(QueryError::Stopped(self.membership.why_stopped())));
        observed.end(match &result {
            Ok(_) => Outcome::Ok,
            Err(error) => Outcome::Failed(error),
        });
        result
    }

    /// Changes how willing this node is to lead, for example after a failed health check.
    ///
    /// The preference replaces that of [`StateMachine::leadership_preference`] until the node joins
    /// the group again. Other members learn it asynchronously. A leader that becomes
    /// [reluctant](LeadershipPreference::Reluctant) continues to lead until it calls
    /// [`transfer_leadership`](Self::transfer_leadership). A node that becomes an
    /// [observer](LeadershipPreference::Observer) gives up its vote and its leadership as soon as
    /// other members can take them.
    ///
    /// # Errors
    /// Fails without effect if this node is read-only, or if the group has stopped on this node.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// use smalti::groups::{Group, LeadershipPreference, OperationRefused};
    ///
    /// fn report_health(group: &Group, is_healthy: bool) -> Result<(), OperationRefused> {
    ///     group.set_leadership_preference(match is_healthy {
    ///         true => LeadershipPreference::Normal,
    ///         false => LeadershipPreference::Reluctant { factor: 3 },
    ///     })
    /// }
    /// ```
    pub fn set_leadership_preference(
        &self,
        preference: LeadershipPreference,
    ) -> Result<(), OperationRefused> {
        if self.membership.creation.is_none() {
            return Err(OperationRefused::ReadOnly);
        }
        let is_sent = self.membership.tell(Event::SetPreference(preference));
        is_sent.then_some(()).ok_or(OperationRefused::NotAMember)
    }

    /// Transfers leadership from this node to another voter, and returns the new leader.
    ///
    /// If `target` is `None`, the leader selects the reachable voter with the best
    /// [preference](Self::set_leadership_preference), even if its own preference is better. A named
    /// target may be reluctant. Commands wait during the transfer, which usually takes two round
    /// trips and at most two [election timeouts](Config::election_timeout).
    ///
    /// # Errors
    /// Fails without effect if this node is not the leader, if the target cannot lead, or if a
    /// transfer to another target is in progress. After [`TransferError::TimedOut`],
    /// [`TransferError::OtherElected`] or [`TransferError::Stopped`], the leader may have changed.
    ///
    /// # Cancel safety
    /// The transfer continues if the future is dropped. Another call with the same target waits for
    /// the same transfer.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// async fn step_down(group: &smalti::Group) {
    ///     match group.transfer_leadership(None).await {
    ///         Ok(leader) => println!("{} leads now", leader.short()),
    ///         Err(error) => eprintln!("{error}"),
    ///     }
    /// }
    /// ```
    pub async fn transfer_leadership(
        &self,
        target: Option<PeerId>,
    ) -> Result<PeerId, TransferError> {
        let (reply, result) = oneshot::channel();
        // The sender is dropped if the group has stopped.
        self.membership
            .tell(Event::TransferLeadership(target, reply));
        result.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// Forces the recovery of a group that [has lost its quorum](GroupEvent::QuorumLost), without
    /// proof that the other voters have failed. The group continues in a new generation, from the
    /// most complete log among the connected members. Writes that only the other voters have are
    /// lost. If those voters are alive and form a majority, two generations exist. The recovered
    /// generation has the higher epoch, so it wins the [conflict](GroupStatus::conflict) if both
    /// have new writes when they reconnect.
    ///
    /// The method returns once the request is accepted, and [`GroupEvent::Recovered`] reports the
    /// recovery. No recovery takes place if the group elects a leader first.
    ///
    /// # Errors
    /// Fails without effect if the group has a leader, if this node is
    /// [read-only](super::GroupBuilder::with_write_verifier), or if the group is still forming or
    /// has stopped on this node.
    pub fn recover(&self) -> Result<(), OperationRefused> {
        let membership = &self.membership;
        self.status().check_recover(membership.creation.is_some())?;
        let is_sent = membership.tell(Event::Recover);
        is_sent.then_some(()).ok_or(OperationRefused::NotAMember)
    }

    /// Resolves a [conflict](GroupStatus::conflict) by keeping one of its two generations.
    ///
    /// The kept generation accepts commands, even if it was sealed. The members of the other
    /// generation switch to it as soon as they can reach it. **Their writes are removed from the
    /// group.** Each of them first writes its state to a `.backup` file in its data directory,
    /// which [`Groups::restore`](super::Groups::restore) accepts.
    ///
    /// Any writer of either generation can call this method. It returns immediately, and has no
    /// effect if the kept generation has no reachable leader. Call it again if
    /// [`GroupStatus::conflict`] is still set after a few seconds.
    ///
    /// # Errors
    /// Fails without effect if this node is read-only or knows of no conflict, or if `keep` is not
    /// part of the conflict.
    ///
    /// # Examples
    /// ```
    /// use smalti_core::groups::{Group, OperationRefused};
    ///
    /// fn keep_active(group: &Group) -> Result<(), OperationRefused> {
    ///     match group.status().conflict {
    ///         Some(conflict) => group.resolve(conflict.active),
    ///         None => Ok(()),
    ///     }
    /// }
    /// ```
    pub fn resolve(&self, keep: Generation) -> Result<(), OperationRefused> {
        let membership = &self.membership;
        self.status()
            .check_resolve(keep, membership.creation.is_some())?;
        let is_sent = membership.tell(Event::Resolve(keep));
        is_sent.then_some(()).ok_or(OperationRefused::NotAMember)
    }

    /// Leaves the group permanently, and deletes this node's copy of its data.
    ///
    /// If this node votes, the leader first transfers the vote to a learner or reduces the number
    /// of voters. That usually takes a few round trips. The group then stops on this node with
    /// [`Stopped::Left`](super::Stopped::Left), and the node can join it again as a new member. An
    /// in-memory group ends when its last member leaves.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, or if the remaining voters would lack a
    /// reachable majority. The call waits for that to change for up to the [graceful departure
    /// window](crate::discovery::Config::graceful_departure_window), unless no other member could
    /// take the data. After an error, nothing has been deleted and the node remains a member. Use
    /// [`delete`](Self::delete) to remove the last copy.
    ///
    /// # Cancel safety
    /// The request continues if the future is dropped after its first poll. Another call of `leave`
    /// or [`join`](super::GroupBuilder::join) waits for the outcome.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// async fn retire(group: smalti::Group, network: smalti::Network) {
    ///     if let Err(error) = group.leave().await {
    ///         eprintln!("do not discard the disk of this node: {error}");
    ///     }
    ///     network.shutdown().await;
    /// }
    /// ```
    pub async fn leave(&self) -> Result<(), LeaveError> {
        self.membership.leave().await
    }

    /// Deletes the group and its data on all nodes. This cannot be undone.
    ///
    /// The group does not need a quorum of its voters. The deletion is stored on a quorum of the
    /// bootstrap peers, which forward it to the members. Each member stops with
    /// [`Stopped::Deleted`](super::Stopped::Deleted) and removes its stored state; a member that is
    /// down does so when it returns. Joining the group again creates an empty group.
    ///
    /// # Errors
    /// [`DeleteError::ReadOnly`] if this node lacks the write key, and
    /// [`DeleteError::MissingTicket`] if it lacks a required ticket. After any other error, the
    /// group may or may not be deleted.
    ///
    /// # Cancel safety
    /// The deletion continues if the future is dropped.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// async fn remove_tenant(tenant: smalti::Group) -> Result<(), smalti::groups::DeleteError> {
    ///     tenant.delete().await
    /// }
    /// ```
    pub async fn delete(&self) -> Result<(), DeleteError> {
        self.membership.delete().await
    }

    /// Returns a guard for a wrapper whose background tasks hold handles. Once the guard is
    /// dropped, a new join waits for the remaining handles instead of failing.
    pub(crate) fn release_guard(&self) -> DropGuard {
        self.membership.departure.released.clone().drop_guard()
    }

    /// Waits until the group has ended on this node, which may join it again then.
    pub(crate) async fn ended(&self) {
        self.membership.ended().await;
    }
}
