//! The strategy that searches for the smallest failing run.
//!
//! Runs are sensitive to changes, because removing one packet can alter everything that follows.
//! The search therefore tries large, meaningful reductions first, such as removing all faults of
//! one kind. It repeats every pass after another pass has changed the run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::episodes::{episodes, kinds};
use super::minimize;
use crate::NodeIndex;
use crate::cluster::OperationId;
use crate::faults::{Fault, FaultEvent, LinkFaults};
use crate::reduced::Reduced;

/// The initial limit on consecutive runs that do not reproduce the failure. At the limit, the
/// search moves on to its next reduction. The limit doubles whenever a whole round of reductions
/// makes no progress.
const PASS_LIMIT_INITIAL: usize = 12;

/// A run that reproduced the failure.
pub(crate) struct FailedRun {
    /// The operations of the run, in start order.
    pub(crate) operations: Vec<OperationId>,
    /// The simulated time until the failure.
    pub(crate) after: Duration,
}

/// Executes the candidate runs of a search.
pub(crate) trait Runner {
    /// Runs `reduced`. A run that has not failed after the simulated time `limit` may be treated as
    /// passing.
    fn run(&mut self, reduced: &Reduced, limit: Duration) -> Option<FailedRun>;

    /// Returns whether the budget for further runs is exhausted.
    fn is_exhausted(&self) -> bool;

    /// Returns whether the search may make a fault permanent by removing only its repair. This must
    /// not be allowed if the failure is a timeout. A permanent fault makes even a correct
    /// application time out, which would hide the real cause.
    fn allows_permanent_faults(&self) -> bool {
        true
    }
}

/// Shrinks the run `original`, whose failure is described by `failed`. Removes the faults,
/// operations and `hosts` that the failure does not depend on.
pub(crate) fn search(
    runner: &mut impl Runner,
    original: Reduced,
    failed: FailedRun,
    hosts: &[NodeIndex],
) -> Reduced {
    let mut search = ShrinkSearch {
        runner,
        found: original,
        failed,
        passed: Vec::new(),
        pass_limit: PASS_LIMIT_INITIAL,
    };
    while !search.runner.is_exhausted() {
        let before = search.size(hosts);
        search.try_constant_links();
        search.remove_faults(kinds);
        search.remove_operations(by_host);
        search.remove_faults(episodes);
        search.remove_operations(individually);
        if search.runner.allows_permanent_faults() {
            search.remove_faults(individually);
        }
        search.remove_hosts(hosts);
        if search.size(hosts) == before {
            // Stop once `pass_limit` is so high that it never ends a reduction early. A complete
            // reduction tries chunks of all sizes, which requires about twice as many runs as there
            // are items.
            if search.pass_limit > 3 * before {
                break;
            }
            search.pass_limit *= 2;
        }
    }
    search.found
}

/// Maps each item to a group. The items of a group are removed together.
type Grouping<T> = fn(&[T]) -> Vec<usize>;

fn individually<T>(all: &[T]) -> Vec<usize> {
    (0..all.len()).collect()
}

fn by_host(operations: &[OperationId]) -> Vec<usize> {
    operations.iter().map(|it| it.host.0 as usize).collect()
}

struct ShrinkSearch<'a, R> {
    runner: &'a mut R,
    /// The latest run that reproduced the failure.
    found: Reduced,
    failed: FailedRun,
    /// The candidates that have passed since `found` last changed.
    passed: Vec<Reduced>,
    pass_limit: usize,
}

impl<R: Runner> ShrinkSearch<'_, R> {
    fn size(&self, hosts: &[NodeIndex]) -> usize {
        let found = &self.found;
        found.faults.events.len() + found.operations.len() + hosts.len() - found.absent.len()
    }

    /// Returns whether the run still fails after `change`. If so, the search continues from the
    /// changed run.
    fn fails(&mut self, change: impl FnOnce(&mut Reduced)) -> bool {
        let mut candidate = self.found.clone();
        change(&mut candidate);
        if candidate == self.found {
            return true;
        }
        if self.runner.is_exhausted() || self.passed.contains(&candidate) {
            return false;
        }
        let limit = match self.failed.after {
            // The time of the failure is unknown after a panic.
            Duration::ZERO => Duration::MAX,
            after => after * 5 / 4 + Duration::from_secs(5),
        };
        let Some(failed) = self.runner.run(&candidate, limit) else {
            self.passed.push(candidate);
            return false;
        };
        // The run may fail earlier than before, without starting all its operations.
        candidate.operations = failed.operations.iter().copied().collect();
        (self.found, self.failed) = (candidate, failed);
        self.passed.clear();
        true
    }

    /// Tries to remove groups of items from `all`, and stops once `pass_limit` consecutive runs
    /// have not reproduced the failure. `set_items` stores the remaining items in a candidate run.
    fn remove_groups<T: Clone>(
        &mut self,
        all: &[T],
        grouping: Grouping<T>,
        set_items: impl Fn(&mut Reduced, Vec<T>),
    ) {
        let mut groups: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (index, group) in grouping(all).into_iter().enumerate() {
            groups.entry(group).or_default().push(index);
        }
        let groups: Vec<&[usize]> = groups.values().map(Vec::as_slice).collect();
        let mut passed = 0;
        minimize(groups, |left| {
            if passed >= self.pass_limit || self.runner.is_exhausted() {
                return false;
            }
            let mut indices = left.concat();
            indices.sort_unstable();
            let left = indices.into_iter().map(|index| all[index].clone());
            let fails = self.fails(|reduced| set_items(reduced, left.collect()));
            passed = if fails { 0 } else { passed + 1 };
            fails
        });
    }

    /// Tries a network with constant latency and no loss.
    ///
    /// With random latency and loss, removing one packet changes the outcome for all later packets.
    /// Removing an unrelated operation can then hide the failure.
    fn try_constant_links(&mut self) {
        let make_constant =
            |links: &mut LinkFaults| *links = LinkFaults::constant(links.latency.mean);
        self.fails(|Reduced { faults, .. }| {
            make_constant(&mut faults.links);
            for event in &mut faults.events {
                if let Fault::Links(links) | Fault::Path(_, _, links) = &mut event.fault {
                    make_constant(links);
                }
            }
        });
    }

    fn remove_faults(&mut self, grouping: Grouping<FaultEvent>) {
        let events = self.found.faults.events.clone();
        self.remove_groups(&events, grouping, |reduced, left| {
            reduced.faults.events = left;
        });
    }

    fn remove_operations(&mut self, grouping: Grouping<OperationId>) {
        let operations = self.failed.operations.clone();
        self.remove_groups(&operations, grouping, |reduced, left| {
            reduced.operations = left.into_iter().collect();
        });
    }

    fn remove_hosts(&mut self, hosts: &[NodeIndex]) {
        let all: BTreeSet<NodeIndex> = hosts.iter().copied().collect();
        let present: Vec<NodeIndex> = all.difference(&self.found.absent).copied().collect();
        self.remove_groups(&present, individually, |reduced, left| {
            reduced.absent = &all - &left.into_iter().collect();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::FaultSchedule;
    use crate::time::SimTime;

    /// A runner that fails if `should_fail` returns `true`, and records all runs.
    struct FakeRunner<F> {
        should_fail: F,
        runs: Vec<Reduced>,
        runs_max: usize,
    }

    impl<F: Fn(&Reduced) -> bool> Runner for FakeRunner<F> {
        fn run(&mut self, reduced: &Reduced, _: Duration) -> Option<FailedRun> {
            self.runs.push(reduced.clone());
            (self.should_fail)(reduced).then(|| failed(reduced))
        }

        fn is_exhausted(&self) -> bool {
            self.runs.len() >= self.runs_max
        }
    }

    fn failed(reduced: &Reduced) -> FailedRun {
        FailedRun {
            operations: reduced.operations.iter().copied().collect(),
            after: Duration::from_secs(1),
        }
    }

    /// Shrinks a run that has 100 operations, 30 crashes and 30 pauses. Each crash is followed by a
    /// restart, and each pause by a resume.
    fn run_search(
        runs_max: usize,
        should_fail: impl Fn(&Reduced) -> bool,
    ) -> (Reduced, Vec<Reduced>) {
        let faults = (0..30).map(NodeIndex).flat_map(|node| {
            [Fault::Crash, Fault::Pause, Fault::Restart, Fault::Resume].map(|fault| fault(node))
        });
        let at = SimTime::ZERO;
        let original = Reduced {
            seed: 0,
            faults: FaultSchedule {
                links: LinkFaults::default(),
                events: faults.map(|fault| FaultEvent { at, fault }).collect(),
            },
            absent: BTreeSet::new(),
            operations: (0..100)
                .map(|number| OperationId {
                    host: NodeIndex(number % 3),
                    boot: 0,
                    number,
                })
                .collect(),
        };
        let mut table = FakeRunner {
            should_fail,
            runs: Vec::new(),
            runs_max,
        };
        let hosts = [0, 1, 2].map(NodeIndex);
        let found = search(&mut table, original.clone(), failed(&original), &hosts);
        (found, table.runs)
    }

    fn count(reduced: &Reduced, is_it: impl Fn(&Fault) -> bool) -> usize {
        let events = reduced.faults.events.iter();
        events.filter(|event| is_it(&event.fault)).count()
    }

    /// The failure requires one crash, two operations and one host. A run passes if any node stays
    /// down or paused.
    fn should_fail(reduced: &Reduced) -> bool {
        let has = |fault| count(reduced, |it| *it == fault) > 0;
        let all_end = (0..30).map(NodeIndex).all(|node| {
            has(Fault::Crash(node)) == has(Fault::Restart(node))
                && has(Fault::Pause(node)) == has(Fault::Resume(node))
        });
        let needed = reduced.operations.iter().filter(|it| it.number % 50 == 7);
        all_end
            && has(Fault::Crash(NodeIndex(17)))
            && needed.count() == 2
            && !reduced.absent.contains(&NodeIndex(1))
    }

    #[test]
    fn fault_is_removed_together_with_its_repair() {
        let (found, _) = run_search(usize::MAX, should_fail);
        let faults: Vec<&Fault> = found.faults.events.iter().map(|it| &it.fault).collect();
        let node = NodeIndex(17);
        assert_eq!(faults, [&Fault::Crash(node), &Fault::Restart(node)]);
        assert_eq!((found.operations.len(), found.absent.len()), (2, 2));
    }

    #[test]
    fn no_candidate_runs_twice_as_the_pass_limit_grows() {
        let (found, runs) = run_search(usize::MAX, |_| false);
        assert_eq!(found.operations.len(), 100);
        for (number, run) in runs.iter().enumerate() {
            assert!(!runs[..number].contains(run), "run {number}");
        }
    }

    #[test]
    fn interrupted_search_returns_failing_run() {
        for runs_max in 0..20 {
            let (found, runs) = run_search(runs_max, should_fail);
            assert!(should_fail(&found) && runs.len() == runs_max);
        }
    }
}
