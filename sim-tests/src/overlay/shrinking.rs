//! Support for shrinking a failure by running the overlay with fewer operations.

use smalti_sim::{NodeIndex, OperationId};

use crate::Options;

/// Removes the optional steps that `options` does not allow, and returns the ids of the optional
/// steps that remain. `subject` returns the node that a step affects, or `None` if the step is not
/// optional.
pub(super) fn retain_allowed<T>(
    steps: &mut Vec<T>,
    options: &Options,
    subject: impl Fn(&T) -> Option<NodeIndex>,
) -> Vec<OperationId> {
    let mut retained = Vec::new();
    let mut number = 0;
    steps.retain(|step| {
        let Some(host) = subject(step) else {
            return true;
        };
        let id = OperationId {
            host,
            boot: 0,
            point: None,
            number,
        };
        number += 1;
        let stays = options
            .operations
            .as_ref()
            .is_none_or(|allowed| allowed.contains(&id));
        if stays {
            retained.push(id);
        }
        stays
    });
    retained
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::{OverlayChurn, Steady};
    use super::*;
    use crate::Scenario;

    #[test]
    fn recorded_run_replays_identically_and_reduced_run_differs() {
        for scenario in [&OverlayChurn as &dyn Scenario, &Steady] {
            let mut options = Options {
                nodes: Some(4),
                ..Options::default()
            };
            let mut runs = (0..20).map(|seed| (seed, scenario.run(seed, &options)));
            let (seed, original) = runs.find(|(_, run)| !run.operations.is_empty()).unwrap();
            options.faults = original.schedule.clone();
            options.operations = Some(original.operations.iter().copied().collect());
            assert_eq!(
                scenario.run(seed, &options).trace.hash(),
                original.trace.hash()
            );

            options.faults.as_mut().unwrap().events.clear();
            options.operations = Some(BTreeSet::new());
            let calm = scenario.run(seed, &options);
            assert_ne!(calm.trace.hash(), original.trace.hash());
            assert_eq!((calm.operations, calm.failure), (vec![], None));
        }
    }
}
