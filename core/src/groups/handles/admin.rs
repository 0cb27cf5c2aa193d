//! The administration handle that all replicated types share.

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use smalti_base::error::Error;
use smalti_base::id::{GroupId, PeerId};
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::driver::{Input, TransferError};
use smalti_consensus::entries::Retention;
use smalti_consensus::ids::{Generation, Term};

use super::conditions::GroupConditions;
use super::led_term::LedTerm;
use super::opened::OpenGroup;
use crate::groups::admin::operation::OperationRefused;
use crate::groups::error::{CommandError, Stopped};
use crate::groups::member::commands::{SendMode, SendOptions};
use crate::groups::member::feature::Feature;
use crate::groups::member::inbox::Event;
use crate::groups::member::pending;
use crate::groups::operations::departure;
use crate::groups::status::event::GroupEvent;
use crate::groups::status::generation_changes::GenerationChange;
use crate::groups::status::{GroupStatus, RecoveryOrigin};
use crate::runtime::oneshot;
use crate::task::events::Events;

/// A handle that monitors and administers the Raft group of a replicated type.
///
/// A [`Group`](crate::groups::Group), a [`Log`](crate::logs::Log),
/// [`Leases`](crate::leases::Leases) and the [handles of a collection](crate::collections::Reader)
/// all dereference to this type. Call its methods on them directly, or accept a `&GroupAdmin` to
/// support all of them.
///
/// The handle is *read-only* if it belongs to the reader of a collection. A read-only handle can
/// monitor and [leave](Self::leave) the group, and [discard a stale copy](Self::resolve). Its other
/// operations fail without effect.
///
/// # Examples
/// ```
/// use smalti::collections::MapWriter;
/// use smalti::groups::GroupAdmin;
/// use smalti::logs::Log;
///
/// async fn drain(prices: &MapWriter<u64, u64>, audit: &Log<String>) -> Result<(), smalti::Error> {
///     let groups: [&GroupAdmin; 2] = [prices, audit];
///     for group in groups {
///         if group.status().is_leader() {
///             group.transfer_leadership(None).await?;
///         }
///     }
///     Ok(())
/// }
/// ```
pub struct GroupAdmin {
    pub(in crate::groups) opened: Arc<OpenGroup>,
    may_write: bool,
}

impl GroupAdmin {
    pub(in crate::groups) fn new(opened: Arc<OpenGroup>) -> Self {
        Self {
            opened,
            may_write: true,
        }
    }

    /// Returns another handle of the group, which is read-only unless `may_write` is set.
    pub(crate) fn share(&self, may_write: bool) -> Self {
        Self {
            opened: self.opened.clone(),
            may_write: self.may_write && may_write,
        }
    }

    const fn check_writable(&self) -> Result<(), OperationRefused> {
        if self.may_write {
            Ok(())
        } else {
            Err(OperationRefused::ReadOnly)
        }
    }

    fn send(&self, event: Event) -> Result<(), Error> {
        if self.opened.inbox.send(event) {
            Ok(())
        } else {
            Err(OperationRefused::NotAMember.into())
        }
    }

    /// Returns the id of the group, for admin commands and backups.
    #[must_use]
    pub fn group_id(&self) -> GroupId {
        self.opened.group
    }

    /// Returns a factory for conditions that wait for a state of the group.
    #[must_use]
    pub fn when(&self) -> GroupConditions {
        GroupConditions::new(self.opened.status.clone())
    }

    /// Returns this node's current status in the group.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        self.opened.status.get()
    }

    /// Runs a task whenever this node is the leader, and returns the output of the first one that
    /// completes.
    ///
    /// `task` is called once in each term that this node leads, as soon as the node is
    /// [online](GroupConditions::online). Its replica then has all writes of the earlier leaders.
    /// The future is dropped when that leadership ends, even if the node is elected again
    /// immediately. An output that it produces afterwards is discarded. The future is also dropped
    /// if the generation [is sealed](GroupStatus::is_sealed). If an operator keeps that generation,
    /// the task starts again, possibly in the same term.
    ///
    /// **Two tasks can overlap**, because a partitioned or paused leader learns late that it was
    /// replaced. Pass the term to [`execute_in_term`](crate::groups::Group::execute_in_term), and
    /// protect other effects with a [lease](crate::leases) or make them idempotent.
    ///
    /// The task runs inside the returned future, and is not spawned. It can be dropped at any
    /// `await`, so it must be able to resume from the replicated state. An error that it returns
    /// ends the call like any other output.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the group stops on this node.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running task. Another call starts a new task, even in the same
    /// term.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::{Group, StateMachine, Term};
    ///
    /// async fn produce_blocks<M: StateMachine<Command = ()>>(
    ///     chain: &Group<M>,
    /// ) -> Result<(), smalti::Error> {
    ///     let produce = |term: Term| async move {
    ///         loop {
    ///             chain.execute_in_term(term, ()).await?;
    ///         }
    ///     };
    ///     chain.while_leader(produce).await?
    /// }
    /// ```
    #[doc(alias("singleton", "leader_only"))]
    pub async fn while_leader<F: Future>(
        &self,
        mut task: impl FnMut(Term) -> F,
    ) -> Result<F::Output, Stopped> {
        loop {
            let led = LedTerm::next(&self.opened).await?;
            let mut ended = led.ended(&self.opened);
            let output = crate::select! {
                ended = &mut ended => {
                    ended?;
                    continue;
                },
                output = async { task(led.term).await } => output,
            };
            // On another thread, the term can end during the last poll of the task. The resulting
            // `NotLeader` must not end the call.
            if !ended.is_condition_met() {
                return Ok(output);
            }
        }
    }

    /// Subscribes to the group's future events.
    ///
    /// Earlier events are not replayed. Use [`status`](Self::status) for the current state, and
    /// [`take_generation_changes`](crate::groups::GroupAdmin::take_generation_changes) for past
    /// generation changes.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) {
    /// use smalti::groups::GroupEvent;
    ///
    /// let mut events = group.events();
    /// while let Some(event) = events.recv().await {
    ///     if let Ok(GroupEvent::QuorumLost { missing, .. }) = event {
    ///         eprintln!("{} voters are unreachable", missing.len());
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn events(&self) -> Events<GroupEvent> {
        self.opened.notices.subscribe()
    }

    /// Removes and returns this node's generation changes, oldest first, with the discarded states.
    ///
    /// Unlike [events](Self::events), changes are retained until they are taken. Use
    /// [`generation_changed`](crate::groups::GroupConditions::generation_changed) to wait for one.
    /// Only the latest four are retained, and a gap in the numbers indicates evicted changes. All
    /// handles share one queue, which does not survive a restart of the node.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// group.when().generation_changed().await?;
    /// for change in group.take_generation_changes() {
    ///     eprintln!("writes may have been lost: {change:?}");
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use = "the returned changes are removed from the queue"]
    pub fn take_generation_changes(&self) -> Vec<GenerationChange> {
        self.opened.data.generation_changes.take()
    }

    /// Changes how willing this node is to lead, for example after a failed health check.
    ///
    /// The preference replaces that of the
    /// [state machine](crate::groups::StateMachine::leadership_preference) until the node joins the
    /// group again. Other members learn it asynchronously. A leader that becomes
    /// [reluctant](LeadershipPreference::Reluctant) does not step down for that reason; call
    /// [`transfer_leadership`](Self::transfer_leadership). A node that becomes an
    /// [observer](LeadershipPreference::Observer) gives up its vote and its leadership as soon as
    /// other members can take them.
    ///
    /// A reluctant node still votes, and leads if no other node can. Smalti does not move a healthy
    /// leader because of latency or load. If the voters are far apart, make the distant ones
    /// reluctant, and transfer the leadership away from them.
    ///
    /// # Errors
    /// Fails without effect if the handle is read-only, or if the group has stopped on this node.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::{Group, LeadershipPreference};
    ///
    /// fn report_health(group: &Group, is_healthy: bool) -> Result<(), smalti::Error> {
    ///     group.set_leadership_preference(match is_healthy {
    ///         true => LeadershipPreference::Normal,
    ///         false => LeadershipPreference::Reluctant { factor: 3 },
    ///     })
    /// }
    /// ```
    pub fn set_leadership_preference(&self, preference: LeadershipPreference) -> Result<(), Error> {
        self.check_writable()?;
        self.send(Event::Input(Input::SetPreference(preference)))
    }

    /// Transfers leadership from this node to another voter, and returns the new leader.
    ///
    /// If `target` is `None`, the leader selects the reachable voter with the best
    /// [preference](Self::set_leadership_preference). If the leader's own preference is normal, the
    /// selected voter may be reluctant. If the leader is reluctant, the voter must have a strictly
    /// better preference than the leader, or the call fails. An
    /// explicit `target` may be reluctant. Commands wait during the transfer, which usually takes
    /// two round trips and at most two [election
    /// timeouts](crate::groups::ConsensusConfig::election_timeout).
    ///
    /// # Errors
    /// Fails without effect if this node is not the leader, if the handle is read-only, if the
    /// target cannot lead, or if a transfer to another target is in progress. If the
    /// transfer times out, another node is elected or the group stops, the leader may have changed.
    ///
    /// # Cancel safety
    /// The transfer continues if the future is dropped. Another call with the same target waits for
    /// the same transfer.
    ///
    /// # Examples
    /// ```
    /// async fn step_down(group: &smalti::Group) {
    ///     match group.transfer_leadership(None).await {
    ///         Ok(leader) => println!("{} leads now", leader.short()),
    ///         Err(error) => eprintln!("{error}"),
    ///     }
    /// }
    /// ```
    pub async fn transfer_leadership(&self, target: Option<PeerId>) -> Result<PeerId, Error> {
        if !self.may_write {
            return Err(TransferError::NotLeader.into());
        }
        let (reply, result) = oneshot::channel();
        // The sender is dropped if the group has stopped.
        self.opened
            .inbox
            .send(Event::TransferLeadership(target, reply));
        Ok(result.await.unwrap_or(Err(TransferError::Stopped))?)
    }

    /// Forces the recovery of a group that [has lost its quorum](GroupEvent::QuorumLost), without
    /// proof that the unreachable voters have failed. The group continues in a new generation, from
    /// the most complete log among the connected members. Writes that only the unreachable voters
    /// have are lost. If those voters are alive and form a majority, two generations exist. If both
    /// generations have new writes when they reconnect, they [conflict](GroupStatus::conflict). The
    /// recovered generation wins, because it has the higher epoch.
    ///
    /// A durable group never recovers without this call, even if its voters have provably failed.
    ///
    /// The method returns once the request is accepted, and a [`GenerationChange`] reports the
    /// recovery. No recovery takes place if the group elects a leader first.
    ///
    /// # Errors
    /// Fails without effect if the group has a leader, if the handle is read-only, or if the group
    /// is still forming, has stopped on this node or
    /// [was created again](crate::groups::Waiting::CreatedAgain) and has writes.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// // An operator has confirmed that the unreachable voters have failed permanently.
    /// if group.status().quorum_lost.is_some() {
    ///     group.recover()?;
    ///     group.when().online().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn recover(&self) -> Result<(), Error> {
        self.check_writable()?;
        self.status().check_recover(RecoveryOrigin::Handle)?;
        self.send(Event::Input(Input::Recover))
    }

    /// Resolves a [conflict](GroupStatus::conflict) by keeping one of its two generations.
    ///
    /// The kept generation accepts commands, even if it was sealed. The members of the discarded
    /// generation switch to the kept one as soon as they can reach it. **Their writes are removed
    /// from the group.** Before a durable member switches, it writes its state to a `.backup` file
    /// in its data directory. [`Admin::restore`](crate::admin::Admin::restore) can restore that
    /// backup. An in-memory member writes no backup.
    ///
    /// Any writer of either generation can call this method. It returns immediately, and has no
    /// effect if the kept generation has no reachable leader. Call it again if
    /// [`GroupStatus::conflict`] is still set after a few seconds.
    ///
    /// On a node that reports [`Waiting::CreatedAgain`](crate::groups::Waiting::CreatedAgain), pass
    /// the reported generation. The node then discards its stale copy, and its handles continue in
    /// that generation. A read-only handle may do this too.
    ///
    /// # Errors
    /// Fails without effect if the handle is read-only and has no stale copy, if this node knows of
    /// no conflict, or if `keep` is not part of the conflict.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::Group;
    ///
    /// fn keep_active(group: &Group) -> Result<(), smalti::Error> {
    ///     match group.status().conflict {
    ///         Some(conflict) => group.resolve(conflict.active),
    ///         None => Ok(()),
    ///     }
    /// }
    /// ```
    pub fn resolve(&self, keep: Generation) -> Result<(), Error> {
        let status = self.status();
        // A stale copy belongs only to this node, but a conflict concerns the whole group.
        if status.created_again() != Some(keep) || status.conflict.is_some() {
            self.check_writable()?;
        }
        status.check_resolve(keep)?;
        self.send(Event::Input(Input::Resolve(keep)))
    }

    /// Declares that the events or log messages at `offsets` are lost.
    ///
    /// Members repair a damaged event from any intact copy. If no member has one, they all report
    /// the event in [`GroupStatus::missing_events`] and are offline, and consumers wait for it.
    /// This method ends that state. **All members and consumers skip the events from then on**,
    /// even if a member with an intact copy returns. Consumers report the skipped events as missed.
    ///
    /// The method returns immediately. It has no effect if the group has no leader, or if a member
    /// that is connected to the leader may still have one of the events. Call it again if the
    /// events are still missing after a few seconds.
    ///
    /// # Errors
    /// Fails without effect if the handle is read-only, or if this node does not report all of the
    /// events as missing.
    ///
    /// # Examples
    /// ```
    /// use smalti::groups::Group;
    ///
    /// fn accept_loss(group: &Group) -> Result<(), smalti::Error> {
    ///     for offsets in group.status().missing_events.iter() {
    ///         group.declare_events_lost(offsets.clone())?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn declare_events_lost(&self, offsets: Range<u64>) -> Result<(), Error> {
        self.check_writable()?;
        self.status().check_lost(&offsets)?;
        self.send(Event::Input(Input::DeclareEventsLost(offsets)))
    }

    /// Returns the limits on the messages of a log, or on the events of a state machine, according
    /// to this node's replica.
    pub fn retention(&self) -> Retention {
        self.opened.events().status().retention
    }

    /// Replaces the limits on the messages of a log, or on the events of a state machine, on all
    /// members. **Messages that exceed the new limits are removed.** The command also works while
    /// the disks are full.
    ///
    /// # Errors
    /// Fails if no quorum commits the command in time. Repeating the call is safe.
    ///
    /// # Cancel safety
    /// If the future is dropped, the limits may still be replaced.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(log: smalti::logs::Log<String>) -> Result<(), smalti::Error> {
    /// log.set_retention(log.retention().max_bytes(1 << 30)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_retention(&self, retention: Retention) -> Result<(), CommandError<()>> {
        let group = &self.opened.commands();
        let outcomes = group
            .send(
                retention.command(),
                1,
                SendOptions::new(SendMode::CancelSafe, "set_retention"),
            )
            .await;
        let outcomes = outcomes.ok_or_else(|| CommandError::Stopped {
            command: (),
            reason: group.stop_reason(),
        })?;
        let mut result = Err(CommandError::Unknown);
        outcomes
            .await
            .unwrap_or_default()
            .for_each_result(1, |ended| {
                if let Some(ended) = ended {
                    result = ended.map(drop).map_err(|it| pending::error(group, it));
                }
            });
        result
    }

    /// Returns the feature of the member, which an earlier join may have provided.
    pub(crate) fn feature_of<T: Feature>(&self) -> Arc<T> {
        let feature: Arc<dyn Any + Send + Sync> = self.opened.data.feature.clone();
        feature
            .downcast()
            .expect("a member is shared only for the same type")
    }

    /// Leaves the group permanently, and deletes this node's copy of its data.
    ///
    /// If this node votes, the leader first transfers the vote to a learner or reduces the number
    /// of voters. That usually takes a few round trips. The group then stops on this node with
    /// [`Stopped::Left`], and the node can join it again as a new
    /// member. An in-memory group ends when its last member leaves.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, or if no leader confirms the departure, for
    /// example because the remaining voters would lack a reachable majority. A full disk does not
    /// prevent it. Before it fails, the call waits up to the [graceful departure
    /// window](crate::discovery::Config::graceful_departure_window) for the situation to change. It
    /// fails without waiting if no other member could take the data. After an error, nothing has
    /// been deleted and the node remains a member. Use [`delete`](Self::delete) to remove the last
    /// copy.
    ///
    /// # Cancel safety
    /// The request continues if the future is dropped after its first poll. Another call of `leave`
    /// or [`join`](crate::groups::GroupBuilder::join) waits for the outcome.
    ///
    /// # Examples
    /// ```
    /// async fn retire(group: smalti::Group, network: smalti::Network) {
    ///     if let Err(error) = group.leave().await {
    ///         eprintln!("do not discard the disk of this node: {error}");
    ///     }
    ///     network.shutdown().await;
    /// }
    /// ```
    pub async fn leave(&self) -> Result<(), Error> {
        departure::leave_with(self.opened.groups.table(), &self.opened).await
    }

    /// Deletes the group and its data on all nodes. This cannot be undone.
    ///
    /// The deletion is committed like a command, so it requires a quorum of the voters. Each member
    /// stops with [`Stopped::Deleted`] and erases its data, and a
    /// member that is down does so when it returns. The handles of a collection are then empty, and
    /// connected clients stop. Joining the group again creates an empty group. If a majority of the
    /// voters is lost permanently, [`recover`](Self::recover) the group first.
    ///
    /// A node that was down retains its copy if it has missed more than 32 deletions of the group,
    /// or if the group requires tickets and the node neither opens nor hosts it. Remove such a copy
    /// with [`Groups::forget`](crate::groups::Groups::forget).
    ///
    /// # Errors
    /// Fails without effect if the handle is read-only, or if this node lacks a required ticket.
    /// After a timeout, or if the group has stopped on this node, it may or may not be deleted.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node continues to request the deletion until the command
    /// timeout expires.
    ///
    /// # Examples
    /// ```
    /// async fn remove_tenant(tenant: smalti::Group) -> Result<(), smalti::Error> {
    ///     tenant.delete().await
    /// }
    /// ```
    pub async fn delete(&self) -> Result<(), Error> {
        if !self.may_write {
            let cause = "the handle is read-only; use a writer of the collection";
            return Err(departure::deletion_denied(cause));
        }
        let opened = &self.opened;
        departure::delete(opened.groups.context(), opened, opened.command_timeout).await
    }
}

impl fmt::Debug for GroupAdmin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupAdmin")
            .field("group", &self.group_id())
            .finish_non_exhaustive()
    }
}
