//! Leaves a group without a handle, and erases the node's copy of a group.

use smalti_base::error::{Error, ErrorKind, context, shutting_down, uncertain};
use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_consensus::driver::LeaveRefusal;

use super::context::GroupsContext;
use super::local::LocalMember;
use super::records;
use super::registry::Groups;
use super::stored::DormantGroup;
use super::supervision::Claim;
use super::table::Answer;
use crate::groups::Stopped;
use crate::groups::supervisor::{Decision, Input};
use crate::groups::worker::inbox::{Event, LeaveRequest};
use crate::runtime::oneshot;

const CANNOT_LEAVE: &str = "cannot leave the group";

impl Groups {
    /// Leaves a group permanently, and deletes this node's copy of its data.
    ///
    /// This is [`GroupAdmin::leave`](crate::groups::GroupAdmin::leave) for a group of which the
    /// application may have no handle. It succeeds if the node is not a member. A node that
    /// [hosts](crate::Network::host) the group joins it again only after a restart, or once the
    /// group has a new generation.
    ///
    /// # Errors
    /// Fails if this node has the last durable copy, if the remaining voters would lack a reachable
    /// majority, or if the node is shutting down. Also fails if the member has failed, or if the
    /// node stores the group but cannot run it as a
    /// [passive](crate::groups::MemberFlags::is_passive) member. Nothing has been deleted after an
    /// error. Use [`forget`](Self::forget) to erase a copy with which the node cannot leave.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node may still leave. The call can be repeated immediately.
    ///
    /// # Examples
    /// ```
    /// async fn retire(network: smalti::Network) -> Result<(), smalti::Error> {
    ///     for group in network.groups().joined() {
    ///         network.groups().leave(group).await?;
    ///     }
    ///     network.shutdown().await;
    ///     Ok(())
    /// }
    /// ```
    pub async fn leave(&self, group: GroupId) -> Result<(), Error> {
        let mut changed = self.0.members_changed.subscribe();
        loop {
            while self.groups_to_resume().contains(&group)
                && !self.context().shutdown.is_cancelled()
            {
                // `self` owns the sender, so the call cannot fail.
                let _ = changed.changed().await;
            }
            let claim = Claim::new(self, group);
            let Answer {
                decision, member, ..
            } = claim.submit(Input::Leave).await;
            match (decision, member) {
                (Decision::Share, Some(member)) => return leave_with(self, &member).await,
                (Decision::Refuse(_), _) => return Err(context(CANNOT_LEAVE, Stopped::ShutDown)),
                _ => {}
            }
            if let Some(DormantGroup { name, reason }) = self.dormant_groups().get(&group) {
                let message = format!(
                    "failed to leave group '{name}', which is not running because {reason}; open \
                     the group first, or erase this node's copy with Groups::forget"
                );
                return Err(Error::new(ErrorKind::FailedPrecondition, message));
            }
            let failed = self.find(group).filter(|it| it.has_failed);
            if let Some(reason) = failed.and_then(|it| it.status.get().stopped) {
                return Err(context(CANNOT_LEAVE, reason));
            }
            // A member may have started since the answer.
            if !self.joined().contains(&group) {
                return Ok(());
            }
        }
    }

    /// Erases this node's copy of a group, without the consent or the knowledge of other nodes.
    ///
    /// The effect is that of an empty disk, for this group only. **Writes that only this node has
    /// are lost.** The method is the remedy for a copy with which the node cannot
    /// [leave](Self::leave), such as that of a group that was deleted while the node was down.
    ///
    /// The member must not be running, must be
    /// [suspended](crate::groups::MemberFlags::is_suspended), or must have
    /// [lost its quorum](crate::groups::GroupStatus::quorum_lost). A running member stops with
    /// [`Stopped::Left`]. The node can then join the group as a new member, which a
    /// [host](crate::Network::host) does automatically. The call succeeds if the node has no copy,
    /// and a member that is waiting for the group continues to wait.
    ///
    /// # Errors
    /// - [`ErrorKind::FailedPrecondition`] if the member is running, is not suspended, and has not
    ///   lost its quorum. Nothing has been erased.
    /// - [`ErrorKind::Io`] if the disk fails, and [`ErrorKind::Stopped`] if the node shuts down.
    ///   The copy may have been erased.
    ///
    /// # Cancel safety
    /// The request continues if the future is dropped after its first poll.
    ///
    /// # Examples
    /// ```
    /// use smalti::{Error, GroupId, Network};
    ///
    /// /// Removes a copy of a group that the other nodes have deleted.
    /// async fn discard(network: &Network, group: GroupId) -> Result<(), Error> {
    ///     network.groups().forget(group).await
    /// }
    /// ```
    pub async fn forget(&self, group: GroupId) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        let groups = self.clone();
        // A cancelled call must not let a member start while its files are being removed.
        self.0.tasks.spawn("forget a group", async move {
            // The caller may have dropped its future.
            let _ = reply.send(groups.forget_in_turn(group).await);
        });
        result.await.unwrap_or_else(|_| Err(shutting_down()))
    }

    async fn forget_in_turn(&self, group: GroupId) -> Result<(), Error> {
        let name = self.name_of(group);
        let claim = Claim::new(self, group);
        match claim.submit(Input::Forget).await.decision {
            Decision::Erase => {}
            Decision::Refuse(refusal) => {
                return Err(refusal.into_error(format_args!("failed to forget '{name}'")));
            }
            _ => return Ok(()),
        }
        if let Err(error) = records::erase(self, group).await {
            tracing::error!(group = %name, %error, "failed to erase the copy of a group");
            let error = context(format_args!("failed to erase the copy of '{name}'"), error);
            return Err(uncertain(error.kind(), error));
        }
        tracing::info!(group = %name, "erased the copy of a group");
        Ok(())
    }
}

/// See [`leave`](crate::groups::GroupAdmin::leave).
pub(in crate::groups) async fn leave_with(
    groups: &Groups,
    member: &LocalMember,
) -> Result<(), Error> {
    let (sender, refusal) = oneshot::channel();
    let pending = Claim::new(groups, member.group);
    pending.close();
    // A worker that ends drops the sender.
    member.inbox.send(Event::Leave(LeaveRequest {
        refusal: sender,
        _pending: Box::new(pending),
    }));
    match refusal.await {
        Ok(refusal) => return Err(context(CANNOT_LEAVE, explain(refusal))),
        Err(_) => member.ended().await,
    }
    match member.stop_reason() {
        Stopped::Left | Stopped::Deleted => Ok(()),
        _ if !member.has_disk() => Ok(()),
        reason => Err(context(CANNOT_LEAVE, reason)),
    }
}

/// See [`delete`](crate::groups::GroupAdmin::delete).
pub(in crate::groups) async fn delete(
    node: &GroupsContext,
    member: &LocalMember,
    limit: Duration,
) -> Result<(), Error> {
    // Without a ticket, the request could only time out, because no member accepts this node.
    if member.status.get().stopped.is_none()
        && let Some(gate) = &member.keyring.gate
        && !gate.authorize(&node.local, None).await
    {
        return Err(deletion_denied("this node does not have a valid ticket"));
    }
    // The worker of a stopped group ignores the request, so an old handle cannot delete a group
    // that the node has joined again.
    member.inbox.send(Event::Delete(limit));
    let ended = member.ended();
    let in_time = member.tasks.timeout(limit, "delete group", ended).await;
    in_time.ok_or_else(|| {
        uncertain(
            ErrorKind::TimedOut,
            "the deletion was not committed in time, and may still take effect; it requires \
                 a quorum of the voters",
        )
    })?;
    match member.stop_reason() {
        Stopped::Deleted => Ok(()),
        other => Err(uncertain(
            ErrorKind::Stopped,
            format!("failed to delete the group: {other}"),
        )),
    }
}

pub(in crate::groups) fn deletion_denied(cause: &str) -> Error {
    let message = format!("failed to delete the group: {cause}");
    Error::new(ErrorKind::PermissionDenied, message)
}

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
