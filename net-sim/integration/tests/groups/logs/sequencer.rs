//! A state machine with events and timers.

use serde::{Deserialize, Serialize};
use smalti_core::groups::{ApplyContext, Group, Serialized, StateMachine, Storage};
use smalti_core::{GroupKey, Network, UniqueId};

use super::cluster::LogCluster;
use super::{SECOND, until};

pub(super) const KEY: GroupKey = GroupKey::from_bytes([1; 32]);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum SequencerCommand {
    /// Emits the number of earlier blocks.
    Block,
    /// Sets a timer, which emits its id after a number of seconds.
    SetTimer(u64, u32),
    CancelTimer(u64),
    /// Retains the events from an offset on, as an outbox does.
    Hold(u64),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Sequencer {
    blocks: u64,
    fired: Vec<u64>,
}

impl StateMachine for Sequencer {
    type Command = SequencerCommand;
    /// The timestamp in microseconds.
    type Output = u64;
    type Query = ();
    /// The timers that have fired.
    type QueryResult = Vec<u64>;
    type Snapshot = Serialized<Self>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("sequencer")
    }

    fn apply(&mut self, command: SequencerCommand, context: ApplyContext) -> u64 {
        match command {
            SequencerCommand::Block => {
                assert!(context.emit(&self.blocks).is_ok());
                self.blocks += 1;
            }
            SequencerCommand::SetTimer(id, seconds) => {
                assert!(context.set_timer(id, seconds * SECOND).is_ok());
            }
            SequencerCommand::CancelTimer(id) => assert!(context.cancel_timer(id)),
            SequencerCommand::Hold(offset) => context.retain_from(Some(offset)),
        }
        context.timestamp.as_micros()
    }

    fn on_timer(&mut self, id: u64, context: ApplyContext) {
        assert!(context.emit(&id).is_ok());
        self.fired.push(id);
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.fired.clone()
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<Self>) {
        *self = state;
    }
}

impl LogCluster {
    /// Joins the sequencer on `hosts`, and waits until it has at least as many voters.
    pub(super) async fn join<const N: usize>(
        &self,
        hosts: [&str; N],
        storage: Storage,
    ) -> [Group<Sequencer>; N] {
        let join = async |node: Network| {
            let builder = node.groups().with_key(KEY).with_storage(storage);
            let group = builder.with_state_machine(Sequencer::default()).join();
            let group = group.await.expect("the settings are valid");
            until(|| group.status().is_online && group.status().voters.len() >= N).await;
            group
        };
        self.on_each(hosts, join).await
    }
}
