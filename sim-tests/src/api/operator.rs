//! The admin commands that one member sends to another, and `forget`.

use smalti::Error;

use super::actions::{AdminCommand, Argument};
use super::excuses::Finding;
use super::handles::NAME;
use super::journal::{CallIndex, CallRecord, CallResult, Declaration, Journal, Method};
use super::process::{AppProcess, RunningCall};

pub(super) const COPY_FORGOTTEN: &str = "a node forgot a copy that had lost its quorum";
pub(super) const GROUP_DELETED: &str = "an admin command deleted the group";

/// An admin command of a node that has all credentials, or its call of `forget`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandRecord {
    call: CallIndex,
    pub(super) command: AdminCommand,
    /// The node that executes the command.
    pub(super) target: usize,
}

impl AppProcess {
    fn begin_command(&self, command: AdminCommand, target: usize) -> RunningCall<'_> {
        let method = match command {
            AdminCommand::Delete => Method::Delete,
            AdminCommand::TransferLeadership => Method::FutileTransfer,
            _ => Method::Admin(Some(command)),
        };
        let running = self.begin(method, None);
        let call = running.index;
        self.journal().commands.push(CommandRecord {
            call,
            command,
            target,
        });
        running
    }

    pub(super) async fn forget_copy(&self) -> Result<(), Error> {
        let Some(group) = self.journal().group.filter(|_| !self.is_guest) else {
            return Ok(());
        };
        let has_lost_quorum = self.handles.borrow().iter().any(|handle| {
            handle
                .member()
                .is_some_and(|it| it.status().quorum_lost.is_some())
        });
        let call = self.begin_command(AdminCommand::Forget, self.node);
        call.end(self.network.groups().forget(group).await)?;
        if has_lost_quorum {
            self.journal().coverage.reach(COPY_FORGOTTEN);
        }
        Ok(())
    }

    /// Sends an admin command to the next node.
    pub(super) async fn command(&self, argument: Argument) -> Result<(), Error> {
        let setup = &self.run.setup;
        let target = (self.node + 1) % (setup.nodes.len() - usize::from(setup.guest.is_some()));
        let is_possible = target != self.node && !setup.is_guest(self.node);
        let Some(group) = self.journal().group.filter(|_| is_possible) else {
            return Ok(());
        };
        let command = argument.admin_command();
        let peer = self.journal().peer_of(target);
        let credentials = self.config(Declaration::Usual).credentials(NAME, group);
        let operation = command.operation(self.network.local().id());
        let call = self.begin_command(command, target);
        call.end(
            self.network
                .admin()
                .operate(peer, credentials, operation)
                .await,
        )?;
        if command == AdminCommand::Delete {
            self.journal().coverage.reach(GROUP_DELETED);
        }
        Ok(())
    }
}

impl Journal {
    pub(super) fn command_of(&self, call: &CallRecord) -> Option<CommandRecord> {
        let mut commands = self.commands.iter().copied();
        commands.find(|it| self.call(it.call).period == call.period)
    }

    /// Checks that a healthy member commits a deletion, and refuses the commands that lose data.
    pub(super) fn check_command(&self, record: CommandRecord) -> Finding {
        let call = self.call(record.call);
        let is_wrong = match record.command {
            AdminCommand::Delete => call.is_refused(),
            AdminCommand::Recover | AdminCommand::Create | AdminCommand::Forget => {
                call.result == CallResult::Succeeded
            }
            AdminCommand::TransferLeadership | AdminCommand::Remove => false,
        };
        // An accepted command does not end the writer in the journal, unless a fault permits it.
        if !is_wrong || !self.writer_nodes(call.period).contains(&record.target) {
            return Ok(None);
        }
        let earlier = call.period.from.minus(self.propagation());
        let excuse = self.excuse_outage(earlier.until(earlier));
        let excuse = excuse.or_else(|| self.excuse_failover(call.period));
        // Neither of two conflicting generations can be deleted.
        let conflict = self.excuse_split_brain(call.period);
        let excuse = excuse.or(conflict.filter(|_| record.command == AdminCommand::Delete));
        excuse.map(Some).ok_or_else(|| {
            format!(
                "a healthy member gives the wrong answer to an admin command: {:?}: {}",
                call.result,
                self.describe(call)
            )
        })
    }

    /// Returns the commands that may have erased a copy or split the group, each with its call.
    pub(super) fn forced_commands(&self) -> impl Iterator<Item = (CommandRecord, &CallRecord)> {
        let commands = self.commands.iter().map(|it| (*it, self.call(it.call)));
        commands.filter(|(record, call)| {
            let can_lose_data = match record.command {
                AdminCommand::Create => true,
                // Only a fault or a wrong type costs a member its quorum, or stops it.
                AdminCommand::Recover | AdminCommand::Forget => {
                    let mut faults = self.faults.iter();
                    let mut handles = self.handles.iter();
                    faults.any(|it| it.period.from <= call.period.until)
                        || handles.any(|it| it.declaration == Declaration::WrongKeyType)
                }
                _ => false,
            };
            can_lose_data && !call.is_refused()
        })
    }
}
