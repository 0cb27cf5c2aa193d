//! The calls of `wait_for`, and their oracles.

use std::pin::pin;

use futures_util::future::{Either, select, select_all};
use smalti::Consistency;
use smalti_sim::sleep;

use super::calls::{TypedCounter, with_counter};
use super::counter::CounterState;
use super::model::WAIT_SURVIVED;
use super::steps::{CROWD, changes_of};
use crate::api::actions::Argument;
use crate::api::excuses::OPERATIONS;
use crate::api::process::AppProcess;

impl AppProcess {
    /// Waits for a number of changes, which is a lasting state.
    pub(super) async fn wait_for_changes(&self, argument: Argument) {
        let target = {
            let records = &mut self.journal().machines;
            let target = records.changes() + changes_of(argument);
            records.awaited = records.awaited.max(target);
            target
        };
        self.wait_for_state(|state| state.changes >= target).await;
    }

    /// Waits for a state that lasts once it `holds`, and checks that the wait ends soon afterwards.
    pub(super) async fn wait_for_state(&self, holds: impl Fn(&CounterState) -> bool) {
        let from = self.journal().stamp();
        let result = with_counter!(self, |counter| {
            counter.wait_for((), self.observing(&holds)).await
        });
        self.journal().coverage.reach(OPERATIONS);
        match result {
            Ok(queried) if holds(&queried.result) => {
                let reached = self.journal().machines.first_seen(&holds);
                self.check_delay("a wait", reached.map_or(from, |at| at.max(from)));
                let journal = &mut *self.journal();
                if journal.faults.iter().any(|it| it.period.from > from) {
                    journal.coverage.reach(WAIT_SURVIVED);
                }
            }
            Ok(queried) => self.fail(format_args!("a wait ends too early: {queried:?}")),
            Err(error) => self.fail_unless_stopped(format_args!("a wait fails: {error}")),
        }
    }

    /// Wraps the predicate of a wait, whose first result must be linearizable, and whose later ones
    /// must not go back.
    fn observing(
        &self,
        holds: impl Fn(&CounterState) -> bool,
    ) -> impl FnMut(&CounterState) -> bool {
        let mut floor = self.journal().machines.changes();
        move |state| {
            self.observe("a wait", state, floor);
            floor = state.changes;
            holds(state)
        }
    }

    /// Checks that the waits of a client do not delay its queries, and then cancels the waits.
    pub(super) async fn query_among_waits(&self) {
        let client = self.counter_client().await;
        let wait = |_| Box::pin(client.wait_for((), self.observing(|_| false)));
        let query = async {
            // Each wait first makes a strong query.
            sleep(4 * self.run.setup.longest_round_trip()).await;
            self.check_query(client.query((), Consistency::Strong))
                .await;
        };
        let waits = select_all((0..CROWD).map(wait));
        if let Either::Left(((result, ..), _)) = select(waits, pin!(query)).await {
            self.fail_unless_stopped(format_args!("an endless wait ends: {result:?}"));
        }
    }
}
