//! A state machine whose commands and results have any size, and the operations on it.

use std::time::Duration;

use futures_util::future::{TryFutureExt, try_join};
use serde::{Deserialize, Serialize};
use smalti::groups::{
    ApplyContext, Consistency, GroupBuilder, GroupClient, Serialized, StateMachine,
};
use smalti::{Error, Group, GroupKey, Network, PeerId, UniqueId, unique_id};

use super::NAME;
use crate::Result;
use crate::operation::MachineOperation;
use crate::values::{SMALL_LEN, unix_nanos};

/// A command or the result of a query.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Padded {
    time: u64,
    padding: String,
}

impl Padded {
    /// Returns a command with the current time and `len` bytes of padding.
    pub(crate) fn now(len: usize) -> Self {
        Self {
            time: unix_nanos(),
            padding: "x".repeat(len),
        }
    }
}

/// Stores the latest time of any command, and emits each time as an event. A query is the length
/// of its result's padding.
pub(super) struct LatestTime(u64);

impl StateMachine for LatestTime {
    type Command = Padded;
    type Output = ();
    type Query = usize;
    type QueryResult = Padded;
    type Snapshot = Serialized<u64>;

    fn signature(&self) -> UniqueId {
        unique_id!("latest time")
    }

    fn apply(&mut self, command: Padded, context: ApplyContext) {
        self.0 = self.0.max(command.time);
        context
            .emit(&command.time)
            .expect("an integer is a valid event");
    }

    fn query(&self, len: usize) -> Padded {
        Padded {
            time: self.0,
            padding: "x".repeat(len),
        }
    }

    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.0)
    }

    fn restore(&mut self, Serialized(time): Serialized<u64>) {
        self.0 = time;
    }
}

pub(super) fn builder(network: &Network) -> GroupBuilder<LatestTime> {
    network
        .groups()
        .with_key(GroupKey::named(NAME))
        .with_state_machine(LatestTime(0))
}

/// Executes the operations that members and clients share, although no trait has their methods.
macro_rules! execute_shared {
    ($group:expr, $operation:expr) => {
        match $operation {
            MachineOperation::Query(len) => drop($group.query(len, Consistency::Strong).await?),
            MachineOperation::WaitFor(len) => drop($group.wait_for(len, |_| true).await?),
            MachineOperation::Execute(len) => {
                $group.execute(Padded::now(len)).await?;
            }
            MachineOperation::WaitForCommand(len) => {
                let command = Padded::now(SMALL_LEN);
                let time = command.time;
                let wait = $group.wait_for(len, |result| result.time >= time);
                try_join(wait.err_into::<Error>(), $group.execute(command).err_into()).await?;
            }
            other => return Err(format!("the handle does not support {other:?}").into()),
        }
    };
}

pub(super) async fn on_client(
    group: &GroupClient<LatestTime>,
    operation: MachineOperation,
) -> Result<()> {
    execute_shared!(group, operation);
    Ok(())
}

pub(super) async fn on_leader(
    group: &Group<LatestTime>,
    operation: MachineOperation,
) -> Result<()> {
    match operation {
        MachineOperation::WhileLeader => group.while_leader(async |_| ()).await?,
        MachineOperation::RegainLeadership => {
            transfer_leadership(group, None).await;
            group.when().is_leader().await?;
        }
        MachineOperation::RestartWhileLeader => {
            transfer_leadership(group, None).await;
            group.while_leader(async |_| ()).await?;
        }
        _ => execute_shared!(group, operation),
    }
    Ok(())
}

/// Transfers the leadership to `leader` whenever this member has it.
pub(super) async fn return_leadership(group: Group<LatestTime>, leader: PeerId) {
    let transfer = |_| transfer_leadership(&group, Some(leader));
    while group.while_leader(transfer).await.is_ok() {}
}

/// Repeats a transfer, which a new leader refuses until another voter has answered it.
async fn transfer_leadership(group: &Group<LatestTime>, target: Option<PeerId>) {
    while group.transfer_leadership(target).await.is_err() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
