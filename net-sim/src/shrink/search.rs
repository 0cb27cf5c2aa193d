//! The strategy that searches for the smallest failing run.
//!
//! Every candidate must be a run that a correct application passes. Otherwise the search could
//! replace the failure with one that remains after the bug is fixed. Candidates therefore retain
//! all hosts, the faults of the script, and the repair of every remaining fault.
//!
//! Runs are sensitive to changes, because removing one packet can alter everything that follows.
//! The search therefore tries large, meaningful reductions first, such as removing all faults of
//! one kind. It repeats every pass after another pass has changed the run.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{kind_of, minimize};
use crate::cluster::OperationId;
use crate::faults::{Fault, FaultSchedule, Latency, LinkFaults};
use crate::runner::{Options, Outcome};

/// The initial limit on consecutive runs that do not reproduce the failure. At the limit, the
/// search moves on to its next reduction. The limit doubles whenever a whole round of reductions
/// makes no progress.
const PASS_LIMIT_INITIAL: usize = 12;

/// The smallest failing run that shrinking has found.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShrunkRun {
    /// The remaining faults, for [`Options::faults`].
    pub faults: FaultSchedule,
    /// The remaining operations, for [`Options::operations`].
    pub operations: BTreeSet<OperationId>,
    /// The cause of the failure of the shrunk run.
    pub cause: String,
    /// The number of faults in the original run. A fault and its repair count as one.
    pub faults_before: usize,
    /// The number of operations in the original run.
    pub operations_before: usize,
    /// The number of runs that the search used.
    pub runs: u32,
}

impl ShrunkRun {
    /// Returns the options that replay the shrunk run, given the options of the `original` run.
    #[must_use]
    pub fn options(&self, original: &Options) -> Options {
        Options {
            faults: Some(self.faults.clone()),
            operations: Some(self.operations.clone()),
            ..original.clone()
        }
    }

    fn size(&self) -> usize {
        self.faults.events.len() + self.operations.len()
    }
}

/// Removes the faults and operations that the failure of `original` does not require.
///
/// `original` is the result of `run` for `options`. The search stops once `is_exhausted` returns
/// `true` for the best result so far. Returns `None` if `original` has passed, or if replaying
/// its faults does not reproduce its failure.
pub(crate) fn search(
    original: &Outcome,
    options: &Options,
    run: &dyn Fn(&Options) -> Outcome,
    is_exhausted: &dyn Fn(&ShrunkRun) -> bool,
) -> Option<ShrunkRun> {
    let cause = original.failure.clone()?;
    let recorded = || FaultSchedule::from_recorded(&original.faults);
    let faults = original.schedule.clone().unwrap_or_else(recorded);
    let mut search = ShrinkSearch {
        options,
        run,
        is_exhausted,
        kind: kind_of(&cause),
        found: ShrunkRun {
            faults_before: faults.fault_count(),
            faults,
            operations_before: original.operations.len(),
            operations: original.operations.iter().copied().collect(),
            cause,
            runs: 0,
        },
        started: Vec::new(),
        skips_operations: false,
        limit: None,
        passed: Vec::new(),
        pass_limit: PASS_LIMIT_INITIAL,
    };
    if !search.reproduces(search.found.clone()) {
        return None;
    }
    while !is_exhausted(&search.found) {
        let before = search.found.size();
        search.try_constant_links();
        search.remove_faults(first_of_kind);
        search.remove_faults(|_, first| first);
        search.remove_operations(source);
        search.remove_operations(|index, _| index);
        if search.found.size() == before {
            // Stop once `pass_limit` is so high that it never ends a reduction early. A complete
            // reduction tries chunks of all sizes, which requires about twice as many runs as there
            // are items.
            if search.pass_limit > 3 * before {
                break;
            }
            search.pass_limit *= 2;
        }
    }
    Some(search.found)
}

/// Returns the index of the first event that has the same kind of fault as the event `index`.
fn first_of_kind(faults: &FaultSchedule, index: usize) -> usize {
    let kind = |index: usize| std::mem::discriminant(&faults.events[index].fault);
    let first = (0..index).find(|earlier| kind(*earlier) == kind(index));
    first.unwrap_or(index)
}

/// Groups the events of one buggify point on all hosts, and the other operations of each host.
fn source(_: usize, operation: &OperationId) -> usize {
    operation.point.unwrap_or(operation.host.0.into()) as usize
}

struct ShrinkSearch<'a> {
    options: &'a Options,
    run: &'a dyn Fn(&Options) -> Outcome,
    is_exhausted: &'a dyn Fn(&ShrunkRun) -> bool,
    /// The [kind](kind_of) of the original failure.
    kind: String,
    /// The latest run that reproduced the failure.
    found: ShrunkRun,
    /// The operations of `found`, in start order.
    started: Vec<OperationId>,
    /// Whether the search has removed any operation.
    skips_operations: bool,
    /// The simulated time after which a candidate is assumed to pass.
    limit: Option<Duration>,
    /// The candidates that have passed since `found` last changed.
    passed: Vec<Options>,
    pass_limit: usize,
}

impl ShrinkSearch<'_> {
    /// Runs `candidate`. If it reproduces the failure, the search continues from it.
    fn reproduces(&mut self, candidate: ShrunkRun) -> bool {
        self.found.runs += 1;
        let mut options = candidate.options(self.options);
        options.limit = self.limit;
        // With fewer faults, clients reach further operations, in which the failure may recur.
        let skips_operations =
            self.skips_operations || candidate.operations != self.found.operations;
        if !skips_operations {
            options.operations.clone_from(&self.options.operations);
        }
        let outcome = (self.run)(&options);
        // A run that has reached the limit may have failed only because it was stopped early.
        let is_complete = self.limit.is_none_or(|limit| outcome.simulated < limit);
        let is_same = |cause: &String| is_complete && kind_of(cause) == self.kind;
        let Some(cause) = outcome.failure.filter(is_same) else {
            self.passed.push(candidate.options(self.options));
            return false;
        };
        self.found = ShrunkRun {
            // The run may fail earlier than before, without starting all its operations.
            operations: outcome.operations.iter().copied().collect(),
            cause,
            runs: self.found.runs,
            ..candidate
        };
        self.skips_operations = skips_operations;
        self.started = outcome.operations;
        // The time of the failure is unknown after a panic.
        let after = Some(outcome.simulated).filter(|after| !after.is_zero());
        self.limit = after.map(|after| after * 5 / 4 + Duration::from_secs(5));
        self.passed.clear();
        true
    }

    /// Returns whether the run still fails after `change`. If so, the search continues from the
    /// changed run.
    fn fails(&mut self, change: impl FnOnce(&mut ShrunkRun)) -> bool {
        let mut candidate = self.found.clone();
        change(&mut candidate);
        let options = candidate.options(self.options);
        if options == self.found.options(self.options) {
            return true;
        }
        let is_skipped = (self.is_exhausted)(&self.found) || self.passed.contains(&options);
        !is_skipped && self.reproduces(candidate)
    }

    /// Tries to remove some of the `groups`, and stops once `pass_limit` consecutive runs have not
    /// reproduced the failure. `retain` restricts a candidate to the given sorted groups.
    fn remove_groups(
        &mut self,
        groups: BTreeSet<usize>,
        retain: impl Fn(&mut ShrunkRun, &[usize]),
    ) {
        let mut passed = 0;
        minimize(Vec::from_iter(groups), |left| {
            if passed >= self.pass_limit || (self.is_exhausted)(&self.found) {
                return false;
            }
            let fails = self.fails(|candidate| retain(candidate, left));
            passed = if fails { 0 } else { passed + 1 };
            fails
        });
    }

    /// Tries a network with constant latency and no loss.
    ///
    /// With random latency and loss, removing one packet changes the outcome for all later packets.
    /// Removing an unrelated operation can then hide the failure.
    fn try_constant_links(&mut self) {
        let make_constant = |links: &mut LinkFaults| {
            let Latency { min, mean, max } = links.latency;
            *links = LinkFaults::constant(mean.min(max).max(min));
        };
        self.fails(|ShrunkRun { faults, .. }| {
            make_constant(&mut faults.links);
            for event in &mut faults.events {
                if let Fault::Links(links) | Fault::Path(_, _, links) = &mut event.fault {
                    make_constant(links);
                }
            }
        });
    }

    /// Tries to remove whole episodes. `group` maps the first event of an episode to its group.
    fn remove_faults(&mut self, group: fn(&FaultSchedule, usize) -> usize) {
        let all = self.found.faults.clone();
        let firsts = all.episodes().into_iter().flatten();
        let groups = firsts.map(|first| group(&all, first)).collect();
        self.remove_groups(groups, |candidate, left| {
            let is_retained = |first| left.binary_search(&group(&all, first)).is_ok();
            candidate.faults = all.clone();
            candidate.faults.retain_episodes(is_retained);
        });
    }

    /// Tries to remove operations. `group` maps an operation and its index to its group.
    fn remove_operations(&mut self, group: fn(usize, &OperationId) -> usize) {
        let all = self.started.iter().enumerate();
        let all: Vec<_> = all.map(|(index, id)| (group(index, id), *id)).collect();
        let groups = all.iter().map(|(group, _)| *group).collect();
        self.remove_groups(groups, |candidate, left| {
            let retained = all.iter();
            let retained = retained.filter(|(group, _)| left.binary_search(group).is_ok());
            candidate.operations = retained.map(|(_, id)| *id).collect();
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::NodeIndex;
    use crate::faults::FaultEvent;
    use crate::time::SimTime;

    const SECOND: Duration = Duration::from_secs(1);

    /// Shrinks a run that has 100 operations, 30 crashes and 30 pauses, and returns the result and
    /// all candidates. `fails_after` returns the time at which a candidate fails.
    fn run_search(
        runs_max: u32,
        fails_after: impl Fn(&Options) -> Option<Duration>,
    ) -> (Options, Vec<Options>) {
        let faults = (0..30).map(NodeIndex).flat_map(|node| {
            [Fault::Crash, Fault::Restart, Fault::Pause, Fault::Resume].map(|fault| fault(node))
        });
        let at = SimTime::ZERO;
        let operation = |number| OperationId {
            host: NodeIndex(number % 3),
            boot: 0,
            point: None,
            number,
        };
        let original = Outcome {
            faults: faults.map(|fault| FaultEvent { at, fault }).collect(),
            operations: (0..100).map(operation).collect(),
            failure: Some("failed".to_owned()),
            ..Outcome::default()
        };
        let runs = RefCell::new(Vec::new());
        let run = |options: &Options| {
            runs.borrow_mut().push(options.clone());
            let is_original = runs.borrow().len() == 1;
            let after = fails_after(options).or(is_original.then_some(SECOND));
            Outcome {
                operations: options.operations.iter().flatten().copied().collect(),
                simulated: after.unwrap_or_default(),
                failure: after.and(original.failure.clone()),
                ..Outcome::default()
            }
        };
        let options = Options {
            operations: Some(original.operations.iter().copied().collect()),
            ..Options::default()
        };
        let found = search(&original, &options, &run, &|found| found.runs >= runs_max);
        (found.unwrap().options(&options), runs.into_inner())
    }

    fn faults(options: &Options) -> Vec<Fault> {
        let events = options.faults.iter().flat_map(|faults| &faults.events);
        events.map(|event| event.fault.clone()).collect()
    }

    /// The failure requires one crash and two operations, but no repair.
    fn bug(options: &Options) -> Option<Duration> {
        let operations = options.operations.iter().flatten();
        let required = operations.filter(|operation| operation.number % 50 == 7);
        let has_crash = faults(options).contains(&Fault::Crash(NodeIndex(17)));
        (has_crash && required.count() == 2).then_some(SECOND)
    }

    #[test]
    fn fault_is_removed_only_together_with_its_repair() {
        let (found, _) = run_search(u32::MAX, bug);
        let node = NodeIndex(17);
        assert_eq!(faults(&found), [Fault::Crash(node), Fault::Restart(node)]);
        assert_eq!(found.operations.unwrap().len(), 2);
    }

    #[test]
    fn failure_may_move_to_an_operation_that_a_fault_had_prevented() {
        let operation = |number| OperationId {
            host: NodeIndex(0),
            boot: 0,
            point: None,
            number,
        };
        let run = |options: &Options| {
            let id = operation(faults(options).is_empty().into());
            let is_enabled = options
                .operations
                .as_ref()
                .is_none_or(|all| all.contains(&id));
            Outcome {
                schedule: options.faults.clone(),
                operations: vec![id],
                failure: is_enabled.then(String::new),
                ..Outcome::default()
            }
        };
        let pause = FaultEvent {
            at: SimTime::ZERO,
            fault: Fault::Pause(NodeIndex(0)),
        };
        let options = Options {
            faults: Some(FaultSchedule::from_recorded(&[pause])),
            ..Options::default()
        };
        let found = search(&run(&options), &options, &run, &|_| false).unwrap();
        assert_eq!(found.faults.events, []);
        assert_eq!(found.operations, [operation(1)].into());
    }

    #[test]
    fn failure_at_the_lowered_time_limit_is_not_accepted() {
        let (found, _) = run_search(u32::MAX, |options| bug(options).or(options.limit));
        assert!(bug(&found).is_some());
    }

    #[test]
    fn no_candidate_runs_twice_as_the_pass_limit_grows() {
        let (found, runs) = run_search(u32::MAX, |_| None);
        assert_eq!(found.operations.unwrap().len(), 100);
        for (number, run) in runs.iter().enumerate() {
            assert!(!runs[..number].contains(run), "run {number}");
        }
    }

    #[test]
    fn interrupted_search_returns_failing_run() {
        for runs_max in 1..20 {
            let (found, runs) = run_search(runs_max, bug);
            assert!(bug(&found).is_some() && runs.len() == runs_max as usize);
        }
    }
}
