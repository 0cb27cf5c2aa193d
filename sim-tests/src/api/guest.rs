//! The calls with which a node that lacks a credential tries to use or to disturb the group.

use smalti::collections::Map;
use smalti::{Error, ErrorKind};
use smalti_core::internal::OperationRefused;

use super::actions::{Argument, GuestCall};
use super::engine::LOWERED_GROUPS_MAX;
use super::handles::{HandleNeed, NAME, PREFIX};
use super::journal::{Declaration, Method};
use super::process::AppProcess;
use super::world::Credential;

pub(super) const COMMAND_ACCEPTED: &str = "the guest's own member accepted an admin command";
pub(super) const COMMAND_DENIED: &str = "a member denied an admin command of the guest";
pub(super) const FORGET_DENIED: &str = "a stopped member denied `forget` to the guest";
pub(super) const BACKUP_DENIED: &str = "a member denied a backup to the guest";

impl AppProcess {
    pub(super) async fn call_as_guest(
        &self,
        call: GuestCall,
        argument: Argument,
    ) -> Result<(), Error> {
        if !self.is_guest || self.journal().admitted.is_some() {
            return Ok(());
        }
        match call {
            GuestCall::Operate => self.operate(argument).await,
            GuestCall::BackUp => self.back_up().await,
            GuestCall::OpenMany => {
                self.journal().has_guest_groups = true;
                for number in 0..LOWERED_GROUPS_MAX {
                    let builder = Map::builder(&self.network, format!("{PREFIX}{number}").as_str());
                    let builder = builder.with_config(self.config(Declaration::Usual));
                    let call = self.begin(Method::OpenUnrelated, None);
                    let map = call.end(builder.writer().await)?;
                    self.other_maps.borrow_mut().push(map);
                }
                Ok(())
            }
            // The guest's groups would become legitimate, and would then use up its own limit too.
            GuestCall::ReceiveCredentials if self.journal().has_guest_groups => Ok(()),
            GuestCall::ReceiveCredentials => {
                let mut journal = self.journal();
                journal.admitted = Some(journal.stamp());
                drop(journal);
                self.add_ticket()
            }
        }
    }

    async fn operate(&self, argument: Argument) -> Result<(), Error> {
        let member = self.journal().peer_of(0);
        let command = argument.admin_command();
        let operation = command.operation(member);
        let mut group = self
            .journal()
            .group
            .expect("the members have created the group");
        let mut target = member;
        if argument.targets_own_node() {
            let handle = self.select(argument, HandleNeed::Writer).await?;
            group = handle.member().expect("a writer is a member").group_id();
            target = self.network.local().id();
        }
        let credentials = self.config(Declaration::Usual).credentials(NAME, group);
        let cli = self
            .run
            .guest_cli
            .borrow()
            .clone()
            .expect("the guest's second node has started");
        let call = self.begin(Method::Admin(Some(command)), None);
        let result = call.end(cli.admin().operate(target, credentials, operation).await);
        match &result {
            Ok(()) if target == member => self.fail(format_args!(
                "a member accepts the guest's command {command:?}"
            )),
            Ok(()) => self.journal().coverage.reach(COMMAND_ACCEPTED),
            Err(error) if error.downcast_ref() == Some(&OperationRefused::CannotCheckTickets) => {
                self.journal().coverage.reach(FORGET_DENIED);
            }
            Err(error) => self.count_denial(error, COMMAND_DENIED),
        }
        result
    }

    fn count_denial(&self, error: &Error, point: &'static str) {
        if error.kind() == ErrorKind::PermissionDenied {
            self.journal().coverage.reach(point);
        }
    }

    async fn back_up(&self) -> Result<(), Error> {
        let member = self.journal().peer_of(0);
        let group = self
            .journal()
            .group
            .expect("the members have created the group");
        let credentials = || self.config(Declaration::Usual).credentials(NAME, group);
        let admin = self.network.admin();
        let call = self.begin(Method::Admin(None), None);
        // A refused verification must not keep the guest from trying.
        drop(call.end(admin.verify_member(member, credentials()).await));
        let mut file = Vec::new();
        let call = self.begin(Method::Admin(None), None);
        let result = call.end(
            admin
                .backup_from(member, credentials(), &mut file, drop)
                .await,
        );
        let may_read = self.lacks(Credential::WriteKey) || self.journal().admitted.is_some();
        if !file.is_empty() && !may_read {
            self.fail("the guest receives a backup");
        }
        result
            .map(drop)
            .inspect_err(|error| self.count_denial(error, BACKUP_DENIED))
    }
}
