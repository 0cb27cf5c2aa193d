//! The workload for one collection on all hosts of a run.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use smalti_core::Network;
use smalti_sim::history::ClientId;

use super::contents::Modelled;
use super::handle::CollectionClient;
use super::kinds::Kind;
use super::record::{CollectionHistory, check_fresh};
use super::world::{BULK_REMOVAL_OBSERVED, REMOVAL_OBSERVED, REMOVAL_UNKNOWN, RunContext, SWAPPED};

/// The workload for a collection of any kind.
pub(super) trait CollectionWorkload {
    /// Runs the client on a host until a check fails.
    fn run_host(
        &self,
        host: usize,
        client: ClientId,
        network: Network,
    ) -> LocalBoxFuture<'static, Result<(), String>>;

    /// Marks the end of a simulation step.
    fn tick(&self);

    /// Checks that all hosts have completed their final operations and have identical contents.
    ///
    /// # Errors
    ///
    /// Returns the reason why the hosts have not converged yet.
    fn check_converged(&self, hosts: usize) -> Result<(), String>;

    /// Validates all observations after the hosts have converged.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    fn validate(&self) -> Result<(), String>;

    /// Returns a summary for the report of the run.
    fn totals(&self) -> String;
}

struct TypedWorkload<C: Modelled> {
    world: RunContext,
    record: Rc<RefCell<CollectionHistory<C>>>,
}

/// Creates the workload for a collection of kind `C`.
pub(super) fn workload<C: Kind>(world: &RunContext) -> Rc<dyn CollectionWorkload> {
    Rc::new(TypedWorkload::<C> {
        world: world.clone(),
        record: Rc::default(),
    })
}

impl<C: Kind> CollectionWorkload for TypedWorkload<C> {
    fn run_host(
        &self,
        host: usize,
        client: ClientId,
        network: Network,
    ) -> LocalBoxFuture<'static, Result<(), String>> {
        let (world, record) = (self.world.clone(), self.record.clone());
        Box::pin(async move {
            let handle = CollectionClient::<C>::open(world, record, host, client, &network).await?;
            handle.run().await
        })
    }

    fn tick(&self) {
        self.record.borrow_mut().tick();
    }

    fn check_converged(&self, hosts: usize) -> Result<(), String> {
        check_converged(&self.record.borrow(), hosts)
            .map_err(|cause| format!("{}: {cause}", C::NAME))
    }

    fn validate(&self) -> Result<(), String> {
        let record = self.record.borrow();
        if record.items.unknown_takes() > 0 {
            self.world.reach(REMOVAL_UNKNOWN);
        }
        if record.items.observed_removals() > 0 {
            self.world.reach(REMOVAL_OBSERVED);
        }
        if record.items.observed_bulk_removals() > 0 {
            self.world.reach(BULK_REMOVAL_OBSERVED);
        }
        if record.items.observed_swaps() > 0 {
            self.world.reach(SWAPPED);
        }
        let of_items = record
            .final_states
            .values()
            .try_for_each(|(version, contents)| {
                record.items.validate(*version, &C::items_in(contents))
            });
        let validated = of_items.and_then(|()| C::validate(&record.slots));
        validated.map_err(|cause| format!("{}: {cause}", C::NAME))
    }

    fn totals(&self) -> String {
        let record = self.record.borrow();
        let (versions, removals) = (record.views.len(), record.items.observed_removals());
        format!(
            "{}: {versions} versions and {removals} removals observed",
            C::NAME
        )
    }
}

fn check_converged<C: Modelled>(record: &CollectionHistory<C>, hosts: usize) -> Result<(), String> {
    if record.settled.len() < hosts {
        let settled: Vec<_> = record.settled.keys().collect();
        return Err(format!(
            "only hosts {settled:?} of {hosts} completed a write and a read"
        ));
    }
    let mut first = None;
    for (host, settled) in &record.settled {
        let Some((version, contents)) = record.final_states.get(host) else {
            return Err(format!("host {host} has not reported its contents"));
        };
        let (of, generation, all) = *first.get_or_insert((*host, settled.generation, contents));
        if settled.generation != generation || version.generation != generation {
            return Err(format!(
                "hosts {of} and {host} are in different generations"
            ));
        }
        check_fresh(*version, &record.acknowledged)
            .map_err(|error| format!("host {host}: {error}"))?;
        if contents != all {
            return Err(format!(
                "hosts {of} and {host} have different contents: {all:?} and {contents:?}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::collections::contents::NumberSet;
    use crate::collections::record::version;

    #[test]
    fn hosts_converge_when_all_complete_and_report_identical_contents() {
        let mut record = CollectionHistory::<NumberSet>::default();
        let contents = BTreeSet::from([1]);
        record.acknowledge(version(1, 5));
        record.settled.insert(0, version(1, 4));
        record
            .final_states
            .insert(0, (version(1, 5), contents.clone()));
        check_converged(&record, 1).unwrap();
        check_converged(&record, 2).unwrap_err();
        // The strong read of host 1 has index 7, although the last write has index 5. This is
        // valid, because log entries without a command do not change the version of a view.
        record.settled.insert(1, version(1, 7));
        check_converged(&record, 2).unwrap_err();
        for (shown, contents, is_valid) in [
            (version(1, 4), &contents, false),
            (version(1, 5), &BTreeSet::new(), false),
            (version(2, 5), &contents, false),
            (version(1, 6), &contents, true),
        ] {
            record.final_states.insert(1, (shown, contents.clone()));
            assert_eq!(check_converged(&record, 2).is_ok(), is_valid, "{shown:?}");
        }
        record.settled.insert(1, version(2, 5));
        check_converged(&record, 2).unwrap_err();
    }
}
