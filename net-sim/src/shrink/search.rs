//! The search for the smallest run that fails: what is left out, and in which order.
//!
//! A run is sensitive: one packet less may change all that follows. So the search first tries steps that are large and mean something,
//! such as all faults of one kind, and it comes back to each step after another one has changed the run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::episodes::{episodes, kinds};
use super::minimize;
use crate::NodeIndex;
use crate::cluster::OperationId;
use crate::faults::{Fault, FaultEvent, LinkFaults};
use crate::reduced::Reduced;

/// After so many runs in a row that pass, the search turns to its next step. It gets more patient where no step helps.
const PATIENCE_FIRST: usize = 12;

/// A run that has failed in the way that is looked for.
pub(crate) struct Failed {
    /// Its operations, in the order in which they began.
    pub(crate) operations: Vec<OperationId>,
    /// The simulated time until it failed.
    pub(crate) after: Duration,
}

/// Runs what the search asks for.
pub(crate) trait Runner {
    /// Runs `reduced`. A run that has not failed after the simulated time `limit` may be taken to pass.
    fn run(&mut self, reduced: &Reduced, limit: Duration) -> Option<Failed>;

    /// Whether there is no time for another run.
    fn is_over(&self) -> bool;

    /// Returns whether a fault may be retained without its end. A permanent fault also blocks a
    /// correct application, so it would replace the real cause of a timeout.
    fn allows_permanent_faults(&self) -> bool {
        true
    }
}

/// Leaves out of `whole`, which has `failed`, all that the failure does not need: faults, operations, and any of `hosts`.
pub(crate) fn search(
    runner: &mut impl Runner,
    whole: Reduced,
    failed: Failed,
    hosts: &[NodeIndex],
) -> Reduced {
    let mut search = Search {
        runner,
        found: whole,
        failed,
        passed: Vec::new(),
        patience: PATIENCE_FIRST,
    };
    while !search.runner.is_over() {
        let before = search.size(hosts);
        search.calm_links();
        search.fewer_faults(kinds);
        search.fewer_operations(by_host);
        search.fewer_faults(episodes);
        search.fewer_operations(singly);
        if search.runner.allows_permanent_faults() {
            search.fewer_faults(singly);
        }
        search.fewer_hosts(hosts);
        if search.size(hosts) == before {
            // Parts of all sizes, down to single ones, are about twice as many as there are things.
            if search.patience > 3 * before {
                break;
            }
            search.patience *= 2;
        }
    }
    search.found
}

/// Says for each thing which group it is in. The things of one group are left out together.
type Grouping<T> = fn(&[T]) -> Vec<usize>;

fn singly<T>(all: &[T]) -> Vec<usize> {
    (0..all.len()).collect()
}

fn by_host(operations: &[OperationId]) -> Vec<usize> {
    operations.iter().map(|it| it.host.0 as usize).collect()
}

struct Search<'a, R> {
    runner: &'a mut R,
    /// The last run that failed as it should.
    found: Reduced,
    failed: Failed,
    /// The runs that have passed since.
    passed: Vec<Reduced>,
    patience: usize,
}

impl<R: Runner> Search<'_, R> {
    fn size(&self, hosts: &[NodeIndex]) -> usize {
        let found = &self.found;
        found.faults.events.len() + found.operations.len() + hosts.len() - found.absent.len()
    }

    /// Whether the run still fails after `change`; the search then goes on from there.
    fn fails(&mut self, change: impl FnOnce(&mut Reduced)) -> bool {
        let mut tried = self.found.clone();
        change(&mut tried);
        if tried == self.found {
            return true;
        }
        if self.runner.is_over() || self.passed.contains(&tried) {
            return false;
        }
        let limit = match self.failed.after {
            // A panic has taken the time of the failure along.
            Duration::ZERO => Duration::MAX,
            after => after * 5 / 4 + Duration::from_secs(5),
        };
        let Some(failed) = self.runner.run(&tried, limit) else {
            self.passed.push(tried);
            return false;
        };
        // It may fail sooner than before, and not come to all of them.
        tried.operations = failed.operations.iter().copied().collect();
        (self.found, self.failed) = (tried, failed);
        self.passed.clear();
        true
    }

    /// Leaves out groups of `all`, as long as the patience lasts. `put` makes a run of what is left.
    fn fewer<T: Clone>(
        &mut self,
        all: &[T],
        grouping: Grouping<T>,
        put: impl Fn(&mut Reduced, Vec<T>),
    ) {
        let mut groups: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (place, group) in grouping(all).into_iter().enumerate() {
            groups.entry(group).or_default().push(place);
        }
        let groups: Vec<&[usize]> = groups.values().map(Vec::as_slice).collect();
        let mut passed = 0;
        minimize(groups, |left| {
            if passed >= self.patience || self.runner.is_over() {
                return false;
            }
            let mut places = left.concat();
            places.sort_unstable();
            let left = places.into_iter().map(|place| all[place].clone());
            let fails = self.fails(|reduced| put(reduced, left.collect()));
            passed = if fails { 0 } else { passed + 1 };
            fails
        });
    }

    /// Tries a network that draws nothing. Where latencies and losses are drawn, one packet less changes the fate of all later ones, and the
    /// failure goes away with operations that it has nothing to do with.
    fn calm_links(&mut self) {
        let calm = |links: &mut LinkFaults| *links = LinkFaults::constant(links.latency.mean);
        self.fails(|Reduced { faults, .. }| {
            calm(&mut faults.links);
            for event in &mut faults.events {
                if let Fault::Links(links) | Fault::Path(_, _, links) = &mut event.fault {
                    calm(links);
                }
            }
        });
    }

    fn fewer_faults(&mut self, grouping: Grouping<FaultEvent>) {
        let events = self.found.faults.events.clone();
        self.fewer(&events, grouping, |reduced, left| {
            reduced.faults.events = left;
        });
    }

    fn fewer_operations(&mut self, grouping: Grouping<OperationId>) {
        let operations = self.failed.operations.clone();
        self.fewer(&operations, grouping, |reduced, left| {
            reduced.operations = left.into_iter().collect();
        });
    }

    fn fewer_hosts(&mut self, hosts: &[NodeIndex]) {
        let all: BTreeSet<NodeIndex> = hosts.iter().copied().collect();
        let present: Vec<NodeIndex> = all.difference(&self.found.absent).copied().collect();
        self.fewer(&present, singly, |reduced, left| {
            reduced.absent = &all - &left.into_iter().collect();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::FaultSchedule;
    use crate::time::SimTime;

    /// Fails where `is_wrong` says so, and remembers what it has run.
    struct Table<F> {
        is_wrong: F,
        runs: Vec<Reduced>,
        runs_max: usize,
    }

    impl<F: Fn(&Reduced) -> bool> Runner for Table<F> {
        fn run(&mut self, reduced: &Reduced, _: Duration) -> Option<Failed> {
            self.runs.push(reduced.clone());
            (self.is_wrong)(reduced).then(|| failed(reduced))
        }

        fn is_over(&self) -> bool {
            self.runs.len() >= self.runs_max
        }
    }

    fn failed(reduced: &Reduced) -> Failed {
        Failed {
            operations: reduced.operations.iter().copied().collect(),
            after: Duration::from_secs(1),
        }
    }

    /// Thirty crashes and thirty pauses, each with its end, and a hundred operations.
    fn searched(runs_max: usize, is_wrong: impl Fn(&Reduced) -> bool) -> (Reduced, Vec<Reduced>) {
        let faults = (0..30).map(NodeIndex).flat_map(|node| {
            [Fault::Crash, Fault::Pause, Fault::Restart, Fault::Resume].map(|fault| fault(node))
        });
        let at = SimTime::ZERO;
        let whole = Reduced {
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
        let mut table = Table {
            is_wrong,
            runs: Vec::new(),
            runs_max,
        };
        let hosts = [0, 1, 2].map(NodeIndex);
        let found = search(&mut table, whole.clone(), failed(&whole), &hosts);
        (found, table.runs)
    }

    fn count(reduced: &Reduced, is_it: impl Fn(&Fault) -> bool) -> usize {
        let events = reduced.faults.events.iter();
        events.filter(|event| is_it(&event.fault)).count()
    }

    /// It takes one crash, two operations and one host; and a run passes in which a node stays down or paused.
    fn is_wrong(reduced: &Reduced) -> bool {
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
    fn a_fault_is_left_out_together_with_its_end() {
        let (found, _) = searched(usize::MAX, is_wrong);
        let faults: Vec<&Fault> = found.faults.events.iter().map(|it| &it.fault).collect();
        let node = NodeIndex(17);
        assert_eq!(faults, [&Fault::Crash(node), &Fault::Restart(node)]);
        assert_eq!((found.operations.len(), found.absent.len()), (2, 2));
    }

    #[test]
    fn nothing_runs_twice_while_the_search_gets_more_patient() {
        let (found, runs) = searched(usize::MAX, |_| false);
        assert_eq!(found.operations.len(), 100);
        for (number, run) in runs.iter().enumerate() {
            assert!(!runs[..number].contains(run), "run {number}");
        }
    }

    #[test]
    fn a_search_that_is_cut_short_gives_a_run_that_fails() {
        for runs_max in 0..20 {
            let (found, runs) = searched(runs_max, is_wrong);
            assert!(is_wrong(&found) && runs.len() == runs_max);
        }
    }
}
