//! Submits orders as typed commands, and as JSON like the CLI.

use bytes::BytesMut;
use serde_json::json;
use smalti::{Error, ErrorKind};
use smalti_base::value;
use smalti_core::internal::raw::RawMachineClient;

use super::calls::{TypedCounter, with_counter};
use super::counter::{CounterState, NewCommand, VersionedCommand};
use super::model::{BONUS_APPLIED, BONUS_REFUSED};
use crate::api::process::AppProcess;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OrderKind {
    Plain,
    /// An order that requires the new version.
    Bonus,
    /// An order with a field that no version knows.
    Misspelled,
}

impl AppProcess {
    pub(super) async fn execute_command(&self, command: NewCommand) -> Result<CounterState, Error> {
        Ok(with_counter!(self, |counter| {
            counter.execute(VersionedCommand::of(command)).await?.output
        }))
    }

    pub(super) async fn add_order(&self, kind: OrderKind) {
        let is_old = matches!(self.counter().await, TypedCounter::Old(_));
        let kind = if is_old { OrderKind::Plain } else { kind };
        let bonus = (kind == OrderKind::Bonus).then_some(1);
        let execute = async |id| self.execute_command(NewCommand::Add { id, bonus }).await;
        self.check_order(kind, execute).await;
    }

    pub(super) async fn add_json_order(&self, kind: OrderKind) {
        let client = RawMachineClient::new(self.counter_client().await);
        let execute = async |id: u64| -> Result<CounterState, Error> {
            let command = match kind {
                OrderKind::Plain => json!({"Add": {"id": id}}),
                OrderKind::Bonus => json!({"Add": {"id": id, "bonus": 1}}),
                OrderKind::Misspelled => json!({"Add": {"id": id, "bonsu": 1}}),
            };
            let mut bytes = BytesMut::new();
            value::encode(&command, &mut bytes).expect("JSON can always be encoded");
            let command = client.encode(bytes.freeze()).await?;
            let output = client.execute(command).await?.output;
            Ok(value::decode(&output).expect("the output is a state"))
        };
        self.check_order(kind, execute).await;
    }

    /// Passes the id of a new order to `execute`, and checks the result.
    async fn check_order(
        &self,
        kind: OrderKind,
        execute: impl AsyncFnOnce(u64) -> Result<CounterState, Error>,
    ) {
        let from = self.journal().stamp();
        let had_old_member = self.journal().machines.has_old_member();
        let is_disturbed = self.journal().is_disturbed(from.until(from));
        // An old member that neither votes nor is connected does not prevent the command, and would
        // stop at it, as documented.
        if kind == OrderKind::Bonus && had_old_member && is_disturbed {
            return;
        }
        let floor = self.journal().machines.changes() + 1;
        let id = self.journal().machines.orders;
        self.journal().machines.orders += 1;
        let execute = async {
            let error = match execute(id).await {
                Ok(state) => return Ok(Some(state)),
                Err(error) => error,
            };
            if !error.may_have_applied() {
                self.journal().machines.refused.insert(id);
            }
            match (kind, error.kind()) {
                (OrderKind::Misspelled, ErrorKind::Incompatible) => {}
                (OrderKind::Bonus, ErrorKind::Incompatible) if had_old_member => {
                    self.journal().coverage.reach(BONUS_REFUSED);
                }
                // The version of an unreachable voter can be unknown or outdated.
                (OrderKind::Bonus, ErrorKind::Incompatible) => {
                    self.fail_unless_disturbed(from, format_args!("a bonus is refused: {error}"));
                }
                _ => return Err(error),
            }
            Ok(None)
        };
        let Some(Some(state)) = self.checked(execute).await else {
            return;
        };
        self.observe("a command", &state, floor);
        self.check_delay("a command", from);
        let has_old_member = self.journal().machines.has_old_member();
        let has_upgraded = !self.journal().machines.upgraded.is_empty();
        match kind {
            _ if state.orders.last() != Some(&id) => {
                self.fail(format_args!("order {id} has a wrong output: {state:?}"));
            }
            OrderKind::Misspelled => self.fail("a command with an unknown field is applied"),
            OrderKind::Bonus if has_old_member => {
                self.fail("a command is applied although a member lacks its version");
            }
            OrderKind::Bonus if has_upgraded => self.journal().coverage.reach(BONUS_APPLIED),
            OrderKind::Plain | OrderKind::Bonus => {}
        }
    }
}
