//! The start and the end of a world of state machines.

use std::time::Duration;

use super::counter::CounterState;
use super::orders::OrderKind;
use crate::api::actions::Argument;
use crate::api::engine::{Completion, Script};

/// The time in which the calls end. It exceeds twice the command timeout.
const ENDS_WITHIN: Duration = Duration::from_secs(70);

impl Script {
    pub(in crate::api) async fn open_counter(&self) {
        self.on_each(&self.all_nodes(), "open the counter", async |process| {
            process.counter().await;
            Ok(())
        })
        .await;
    }

    /// Ends the waits, and checks the outbox, and the events and the report of the nodes that
    /// `seed` selects.
    pub(in crate::api) async fn finish_counter(&self, seed: u64, steps: &[Completion]) {
        self.repair_all().await;
        self.on_each(&[0], "end the waits", async |process| {
            let is_awaited = || {
                let journal = process.journal();
                journal.machines.changes() < journal.machines.awaited && !journal.has_failed()
            };
            while is_awaited() {
                process.add_order(OrderKind::Plain).await;
            }
            Ok(())
        })
        .await;
        let have_ended = || steps.iter().all(Completion::is_done);
        if !self.wait(ENDS_WITHIN, have_ended).await {
            self.journal().time_out("a call does not end".to_owned());
        }
        let node = (seed % self.run.setup.nodes.len() as u64) as usize;
        self.on_each(&[node], "see the outbox relay an order", async |process| {
            let restores = process.read_counter().await.map(|state| state.restores);
            process.add_order(OrderKind::Bonus).await;
            process.add_order(OrderKind::Plain).await;
            let end = process.journal().machines.latest().map(CounterState::end);
            // A cancelled restore can still erase the orders.
            process
                .wait_for_state(|it| Some(it.shop.cursor) >= end || Some(it.restores) > restores)
                .await;
            Ok(())
        })
        .await;
        self.on_each(&[node], "read the events", async |process| {
            // The inspection also gives all members the time to apply the last restore.
            let next = (process.node + 1) % process.run.setup.nodes.len();
            process.inspect_machine(next).await;
            process.read_events(Argument::default()).await;
            Ok(())
        })
        .await;
        let journal = &mut *self.journal();
        let records = &journal.machines;
        if let Some(Err(violation)) = records.latest().map(|last| records.check_history(last)) {
            journal.fail(violation);
        }
    }
}
