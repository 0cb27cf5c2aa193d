//! Runs the commands of an operator.

use smalti_base::error::ErrorKind;
use smalti_base::id::GroupId;
use smalti_consensus::creation::{GroupInput, Waiting};
use smalti_consensus::driver::Input;
use smalti_consensus::ids::{Generation, Position};

use super::departure;
use crate::groups::admin::operation::{Operation, OperationRefused};
use crate::groups::error::Stopped;
use crate::groups::member::commands::COMMAND_TIMEOUT;
use crate::groups::member::inbox::Event;
use crate::groups::node::table::MemberTable;
use crate::groups::state::codec::is_refusal;
use crate::groups::status::RecoveryOrigin;
use crate::runtime::oneshot;

/// A log entry that the next start of a member skips.
struct SkippedEntry {
    generation: Generation,
    entry: Position,
}

/// Runs an admin command. The caller must have authorized the operator.
pub(crate) async fn operate(
    table: &MemberTable,
    group: GroupId,
    operation: Operation,
) -> Result<(), OperationRefused> {
    if operation == Operation::Forget {
        // The node's log has the cause of any other error.
        let refusal = |error: smalti_base::Error| match error.kind() {
            ErrorKind::Stopped => Some(OperationRefused::NotAMember),
            _ => error.downcast_ref().copied(),
        };
        let forgotten = departure::forget(table, group).await;
        return forgotten.map_err(|it| refusal(it).unwrap_or(OperationRefused::NotStored));
    }
    let commands = match operation {
        Operation::SetRetention(retention) => Some(retention.command()),
        Operation::ConsumerGroup { name, change } => {
            let feature = table
                .find(group)
                .and_then(|it| it.feature)
                .ok_or(OperationRefused::UnknownConsumerGroup)?;
            Some(feature.operator_command(name, change)?)
        }
        _ => None,
    };
    let skips = dispatch_operation(table, group, operation)?;
    if let Some(commands) = commands {
        let outcomes = table
            .find(group)
            .and_then(|it| it.submit_for_operator(commands));
        let outcomes = outcomes.ok_or(OperationRefused::NotAMember)?.await;
        let mut result = Err(OperationRefused::NotCommitted);
        outcomes.unwrap_or_default().for_each_result(1, |ended| {
            if let Some(Ok((_, output))) = ended {
                let is_log_command = matches!(operation, Operation::ConsumerGroup { .. });
                result = if is_log_command && is_refusal(output) {
                    Err(OperationRefused::RulesTooOld)
                } else {
                    Ok(())
                };
            }
        });
        return result;
    }
    if operation == Operation::Delete {
        return delete(table, group).await;
    }
    let Some(SkippedEntry { generation, entry }) = skips else {
        return Ok(());
    };
    let is_stored = table.context().skipped.add(group, generation, entry).await;
    is_stored.then_some(()).ok_or(OperationRefused::NotStored)
}

/// Commits the deletion of a group through this node's member, which may be passive.
async fn delete(table: &MemberTable, group: GroupId) -> Result<(), OperationRefused> {
    let running = table
        .find(group)
        .filter(|it| it.feature.is_some() && !it.has_failed);
    let member = running.map(|it| it.member);
    let member = member.ok_or(OperationRefused::NotAMember)?;
    departure::delete(table.context(), &member, COMMAND_TIMEOUT)
        .await
        .map_err(|error| {
            if error.may_have_applied() {
                OperationRefused::NotCommitted
            } else if error.kind() == ErrorKind::PermissionDenied {
                OperationRefused::NodeLacksTicket
            } else {
                OperationRefused::NotAMember
            }
        })
}

/// Validates an operation and forwards it to the group. For a skip, returns the entry to persist.
fn dispatch_operation(
    table: &MemberTable,
    group: GroupId,
    operation: Operation,
) -> Result<Option<SkippedEntry>, OperationRefused> {
    if operation == Operation::Create {
        return force_creation(table, group, false).map(|()| None);
    }
    let member = table.find(group).ok_or(OperationRefused::NotAMember)?;
    let status = member.status.get();
    let event = match operation {
        Operation::Create | Operation::Forget => return Ok(None),
        Operation::Delete => return status.check_delete().map(|()| None),
        Operation::SetRetention(_) | Operation::ConsumerGroup { .. } => {
            return (!member.is_passive)
                .then_some(None)
                .ok_or(OperationRefused::Passive);
        }
        // The operator observes the result in the group's status.
        Operation::TransferLeadership if status.is_leader() => {
            Event::TransferLeadership(None, oneshot::channel().0)
        }
        Operation::Remove(peer) if status.is_leader() => Event::Input(Input::Remove(peer)),
        Operation::TransferLeadership | Operation::Remove(_) => {
            return Err(OperationRefused::NotLeader);
        }
        Operation::Recover | Operation::Skip(_) if member.is_passive => {
            return Err(OperationRefused::Passive);
        }
        Operation::Recover => {
            status.check_recover(RecoveryOrigin::Operator)?;
            Event::Input(Input::Recover)
        }
        Operation::Resolve(keep) => {
            status.check_resolve(keep)?;
            Event::Input(Input::Resolve(keep))
        }
        Operation::DeclareEventsLost { first, end } => {
            status.check_lost(&(first..end))?;
            Event::Input(Input::DeclareEventsLost(first..end))
        }
        Operation::Skip(entry) => {
            // Only the entry at which the state machine panicked may be skipped. Any other
            // entry may hold an acknowledged write, which a skip would delete at the next
            // restart.
            let has_failed = matches!(
                status.stopped,
                Some(Stopped::Poisoned { entry: poisoned, .. }) if poisoned == entry
            );
            if !member.has_disk() {
                return Err(OperationRefused::NotStored);
            }
            let generation = status.generation.filter(|_| has_failed);
            let generation = generation.ok_or(OperationRefused::NotPoisoned)?;
            return Ok(Some(SkippedEntry { generation, entry }));
        }
    };
    let sent = member.inbox.events.send(event);
    sent.map_err(|_| OperationRefused::NotAMember)?;
    Ok(None)
}

/// See [`Admin::create`](crate::admin::Admin::create).
pub(crate) fn force_creation(
    table: &MemberTable,
    group: GroupId,
    is_restore: bool,
) -> Result<(), OperationRefused> {
    let status = table
        .find(group)
        .and_then(|it| it.live_status())
        .ok_or(OperationRefused::NotAMember)?;
    match status.waiting {
        _ if status.flags.is_passive => Err(OperationRefused::Passive),
        // The node may have a generation that it cannot confirm without the operator.
        None | Some(Waiting::Restore | Waiting::CreatedAgain { .. })
            if status.generation.is_some() =>
        {
            Err(OperationRefused::Exists)
        }
        _ if status.generation.is_some() && is_restore => Err(OperationRefused::Exists),
        Some(waiting) if waiting.names_live_node() => Err(OperationRefused::Exists),
        None | Some(Waiting::Searching | Waiting::Ticket) => Err(OperationRefused::NotWaiting),
        Some(_) => {
            table
                .context()
                .creation
                .send(group, GroupInput::Force { is_restore });
            Ok(())
        }
    }
}
