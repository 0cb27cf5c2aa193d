//! Runs seeds on multiple threads.

use std::num::NonZeroUsize;
use std::time::Duration;

use super::panics::catch;
use super::{Options, Outcome, Scenario};
use crate::runner::run_seeds;
use crate::seeds::Seeds;
use crate::stopwatch::Stopwatch;

/// The order in which seeds are started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// From the lowest seed to the highest.
    Ascending,
    /// Every second seed first, and then the rest. Compared with ascending order, this changes
    /// which seeds run at the same time.
    Alternating,
}

impl Order {
    /// Returns the offset of the seed that starts at position `index`, out of `count` seeds.
    const fn seed_at(self, index: u64, count: u64) -> u64 {
        let odd = count / 2;
        match self {
            Self::Ascending => index,
            Self::Alternating if index < odd => index * 2 + 1,
            Self::Alternating => (index - odd) * 2,
        }
    }
}

/// The result of running one seed.
pub struct Finished<R> {
    /// The seed.
    pub seed: u64,
    /// The value that the run returned.
    pub result: R,
    /// The CPU time of the run.
    pub elapsed: Duration,
}

impl<R> std::fmt::Debug for Finished<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Finished").finish_non_exhaustive()
    }
}

/// Runs `work` for every seed in `order`, on `jobs` threads or on one thread per core.
///
/// Each result is passed to `finished` on the calling thread as soon as it is available. The
/// threads exit before this function returns.
///
/// # Errors
/// Returns the first error of `finished`, and skips the seeds that have not started.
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

/// Runs one seed. A panic in the scenario is reported as the failure of the run.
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
    fn each_order_starts_every_seed_once() {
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
