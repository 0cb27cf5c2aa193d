//! Seeds on several threads.

use std::num::NonZeroUsize;
use std::time::Duration;

use super::panics::catch;
use super::{Options, Outcome, Scenario};
use crate::runner::run_seeds;
use crate::seeds::Seeds;
use crate::stopwatch::Stopwatch;

/// In which order seeds are begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// From the smallest to the greatest.
    Ascending,
    /// Every second one first, then those in between: beside each other run others than ascending.
    Alternating,
}

impl Order {
    /// Which of `count` seeds is begun at the place `index`.
    const fn seed_at(self, index: u64, count: u64) -> u64 {
        let odd = count / 2;
        match self {
            Self::Ascending => index,
            Self::Alternating if index < odd => index * 2 + 1,
            Self::Alternating => (index - odd) * 2,
        }
    }
}

/// A seed that has run.
pub struct Finished<R> {
    /// Which.
    pub seed: u64,
    /// What came of it.
    pub result: R,
    /// Time of one processor that it took.
    pub elapsed: Duration,
}

impl<R> std::fmt::Debug for Finished<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Finished").finish_non_exhaustive()
    }
}

/// Runs `work` for every seed, in `order`, on `jobs` threads that start now and end with it, and
/// hands each result to `finished` on this thread as it comes. Where `finished` fails, the seeds not yet begun are left out.
pub fn for_each_seed<R: Send, E>(
    seeds: &Seeds,
    order: Order,
    jobs: Option<NonZeroUsize>,
    work: impl Fn(u64) -> R + Sync,
    finished: impl FnMut(Finished<R>) -> Result<(), E>,
) -> Result<(), E> {
    let count = seeds.count();
    let ordered = (0..count).map(|index| seeds.first() + order.seed_at(index, count));
    let timed = |seed| {
        let stopwatch = Stopwatch::start();
        let result = work(seed);
        Finished {
            seed,
            result,
            elapsed: stopwatch.cpu_time(),
        }
    };
    run_seeds(ordered, jobs, timed, finished)
}

/// Runs one seed; where the scenario itself panics, that is its failure.
pub fn run_seed(scenario: &dyn Scenario, seed: u64, options: &Options) -> Outcome {
    catch(|| scenario.run(seed, options)).unwrap_or_else(|cause| Outcome {
        failure: Some(cause),
        ..Outcome::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_order_begins_every_seed_once() {
        for (order, expected) in [
            (Order::Ascending, [0, 1, 2, 3, 4]),
            (Order::Alternating, [1, 3, 0, 2, 4]),
        ] {
            assert_eq!(
                [0, 1, 2, 3, 4].map(|index| order.seed_at(index, 5)),
                expected
            );
        }
        assert_eq!(
            [0, 1].map(|index| Order::Alternating.seed_at(index, 2)),
            [1, 0]
        );
        assert_eq!(Order::Alternating.seed_at(0, 1), 0);
    }
}
