//! Leaves or deletes a group, and erases the node's copy of one.

use smalti_base::error::{Error, ErrorKind, context, shutting_down, uncertain};
use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_consensus::driver::LeaveRefusal;

use crate::groups::Stopped;
use crate::groups::member::context::GroupsContext;
use crate::groups::member::inbox::{Event, LeaveRequest};
use crate::groups::member::local::LocalMember;
use crate::groups::node::interest::Interest;
use crate::groups::node::records;
use crate::groups::node::stored::DormantGroup;
use crate::groups::node::table::{Answer, MemberTable};
use crate::groups::supervisor::{Decision, Input};
use crate::runtime::oneshot;

const CANNOT_LEAVE: &str = "cannot leave the group";

/// See [`Groups::leave`](crate::groups::Groups::leave).
pub(in crate::groups) async fn leave(table: &MemberTable, group: GroupId) -> Result<(), Error> {
    let mut changed = table.watch_members();
    loop {
        while table.groups_to_resume().contains(&group) && !table.context().shutdown.is_cancelled()
        {
            // The table owns the sender, so the call cannot fail.
            let _ = changed.changed().await;
        }
        let interest = Interest::new(table, group);
        let Answer {
            decision, member, ..
        } = interest.submit(Input::Leave).await;
        match (decision, member) {
            (Decision::Share, Some(member)) => return leave_with(table, &member).await,
            (Decision::Refuse(_), _) => return Err(context(CANNOT_LEAVE, Stopped::ShutDown)),
            _ => {}
        }
        if let Some(DormantGroup { name, reason }) = table.dormant_groups().get(&group) {
            let message = format!(
                "failed to leave group '{name}', which is not running because {reason}; open \
                 the group first, or erase this node's copy with Groups::forget"
            );
            return Err(Error::new(ErrorKind::FailedPrecondition, message));
        }
        let failed = table.find(group).filter(|it| it.has_failed);
        if let Some(reason) = failed.and_then(|it| it.status.get().stopped) {
            return Err(context(CANNOT_LEAVE, reason));
        }
        // A member may have started since the answer.
        if !table.joined_groups().contains(&group) {
            return Ok(());
        }
    }
}

/// See [`Groups::forget`](crate::groups::Groups::forget).
pub(in crate::groups) async fn forget(table: &MemberTable, group: GroupId) -> Result<(), Error> {
    let (reply, result) = oneshot::channel();
    let owned = table.clone();
    // A cancelled call must not let a member start while its files are being removed.
    table.context().tasks.spawn("forget a group", async move {
        // The caller may have dropped its future.
        let _ = reply.send(forget_in_turn(&owned, group).await);
    });
    result.await.unwrap_or_else(|_| Err(shutting_down()))
}

async fn forget_in_turn(table: &MemberTable, group: GroupId) -> Result<(), Error> {
    let name = table.name_of(group);
    let interest = Interest::new(table, group);
    match interest.submit(Input::Forget).await.decision {
        Decision::Erase => {}
        Decision::Refuse(refusal) => {
            return Err(refusal.into_error(format_args!("failed to forget '{name}'")));
        }
        _ => return Ok(()),
    }
    if let Err(error) = records::erase(table, group).await {
        tracing::error!(group = %name, %error, "failed to erase the copy of a group");
        let error = context(format_args!("failed to erase the copy of '{name}'"), error);
        return Err(uncertain(error.kind(), error));
    }
    tracing::info!(group = %name, "erased the copy of a group");
    Ok(())
}

/// See [`leave`](crate::groups::GroupAdmin::leave).
pub(in crate::groups) async fn leave_with(
    table: &MemberTable,
    member: &LocalMember,
) -> Result<(), Error> {
    let (sender, refusal) = oneshot::channel();
    let pending = Interest::new(table, member.group);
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
            "this node does not reach a majority of the remaining voters; restart or replace the \
             unreachable voters first, or run `smalti group remove`",
        ),
        LeaveRefusal::NoLeader => Error::new(
            ErrorKind::Unavailable,
            "this node is not connected to a leader; try again, or run `smalti inspect` for the \
             reason",
        ),
        LeaveRefusal::Unconfirmed => Error::new(
            ErrorKind::Unavailable,
            "the leader has not confirmed the departure in time; try again, because it may still \
             be verifying its copy; if `smalti inspect` reports missing events, start a member \
             that has a copy, or run `smalti group declare-lost`",
        ),
    }
}
