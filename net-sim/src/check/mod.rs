//! Runs a simulation for many seeds, as one test.

mod failure;
mod plan;
mod progress;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};

use self::failure::{Test, explain, folder};
use self::plan::Plan;
use self::progress::Progress;
use crate::cluster::{log_to_stderr, quietly};
use crate::interrupt::{LastWords, lock, tell};
use crate::stopwatch::Stopwatch;
use crate::{Coverage, Simulation, SimulationError};

/// The filter of the log where `SMALTI_LOG` gives none.
const LOG: &str = "debug";

/// Runs a simulation for each of the first `count` seeds, on all processors, and panics where one fails.
///
/// ```
/// use smalti_sim::{Simulation, check};
///
/// // Within a function with `#[test]`.
/// check(8, |seed| {
///     Simulation::new(seed)
///         .host("alice", |network| async move {
///             network.discovery().catalog_watch().wait_for(|catalog| catalog.peers_count() == 1).await?;
///             Ok(())
///         })
///         .service("bob", |_network| std::future::pending())
/// });
/// ```
///
/// The panic names the lowest seed that failed, and the command that runs it again. It says which faults, hosts and
/// [operations](crate::takes_place) the failure takes: what else there was in the run is left out, as far as that can be found within 20 s. What is
/// left is a file that replays, and a page that shows what each host did. The first seed is run twice, which finds applications that no seed can
/// replay.
///
/// | variable of the environment | what is run |
/// | --- | --- |
/// | `SMALTI_SEED=17` | this seed alone, with a log, each line of which has the simulated time and the host; `SMALTI_LOG=smalti_core=info` says what is in it |
/// | `SMALTI_REPLAY=FILE` | what is left of a failure, with a log as well |
/// | `SMALTI_SEEDS=0..5000` | these seeds; a single number is how many |
/// | `SMALTI_FOR=10m` | as many seeds as there is time for, in `s`, `m` or `h` |
///
/// A long test says every 10 s how far it has come. On Unix it says so as well when `SIGINT` (Ctrl-C) or `SIGTERM` comes, with the seeds to go on from. From the first
/// call on these signals end the process, also where it has ignored them or something else in it listens for them.
///
/// `simulation` is called on several threads, and must give the same simulation for the same seed.
///
/// # Panics
/// Where a run fails, and where a variable makes no sense.
#[track_caller]
pub fn check(count: u64, simulation: impl Fn(u64) -> Simulation + Sync) {
    let plan = Plan::read(count, |name| std::env::var(name).ok());
    let plan = plan.unwrap_or_else(|why| panic!("{why}"));
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    let is_replay = plan.log.is_some();
    let runs = Runs::new(plan);
    let called = test.unwrap_or("simulation");
    runs.run(called, &simulation);
    runs.tell_untested(called);
    let (passed, failed) = runs.end();
    if let Some((seed, error)) = failed {
        if is_replay {
            panic!("{}", simulation(seed).names().put_into(&error.to_string()));
        }
        tell(&format!(
            "{called}: seed {seed} has failed; looking for the smallest run that still fails"
        ));
        let package = std::env::var("CARGO_PKG_NAME").ok();
        let test = Test {
            package: package.as_deref(),
            name: test,
        };
        let again = || simulation(seed);
        let told = explain(&error, again, &folder(), &test);
        panic!("{told}{passed} seeds had passed until then");
    }
}

/// Runs under way.
struct Runs {
    plan: Plan,
    begun: Stopwatch,
    next: AtomicU64,
    progress: Arc<Mutex<Progress>>,
    /// No further run begins.
    has_failed: AtomicBool,
    failed: Mutex<BTreeMap<u64, SimulationError>>,
    coverage: Mutex<Coverage>,
    /// How many faults have struck in runs that passed, and how many of them have changed nothing.
    faults: AtomicU64,
    idle_faults: AtomicU64,
}

impl Runs {
    fn new(plan: Plan) -> Self {
        Self {
            next: AtomicU64::new(plan.seeds.start),
            progress: Arc::new(Mutex::new(Progress::of(plan.seeds.clone()))),
            plan,
            begun: Stopwatch::start(),
            has_failed: AtomicBool::new(false),
            failed: Mutex::default(),
            coverage: Mutex::default(),
            faults: AtomicU64::new(0),
            idle_faults: AtomicU64::new(0),
        }
    }

    /// Runs all seeds, and tells under this name how far it has come.
    fn run(&self, name: &str, simulation: &(impl Fn(u64) -> Simulation + Sync)) {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let count = self.plan.seeds.end - self.plan.seeds.start;
        let threads = threads.min(usize::try_from(count).unwrap_or(threads));
        let _last_words = self.last_words(name);
        // Over once the last worker has dropped its end, however it ends.
        let (working, over) = mpsc::channel::<Infallible>();
        std::thread::scope(|scope| {
            for working in std::iter::repeat_n(working, threads) {
                scope.spawn(move || {
                    while self.run_next(simulation) {}
                    drop(working);
                });
            }
            while over.recv_timeout(progress::EVERY) == Err(RecvTimeoutError::Timeout) {
                let line = format!("{name}: {}", lock(&self.progress));
                tell(&line);
            }
        });
    }

    fn last_words(&self, name: &str) -> LastWords {
        let (name, progress) = (name.to_owned(), self.progress.clone());
        let (begun, limit) = (self.begun, self.plan.limit);
        LastWords::are(move || {
            let left = limit.map(|limit| limit.saturating_sub(begun.elapsed()).as_secs());
            let time = left.map(|left| format!("SMALTI_FOR={left}s "));
            let option = time.unwrap_or_default() + "SMALTI_SEEDS=";
            let progress = lock(&progress);
            let go_on = progress.results.how_to_go_on(&option);
            format!("{name} is interrupted: {progress}{go_on}")
        })
    }

    /// Runs the next seed; `false` where there is none.
    fn run_next(&self, simulation: &impl Fn(u64) -> Simulation) -> bool {
        let is_over = self
            .plan
            .limit
            .is_some_and(|limit| self.begun.elapsed() >= limit);
        let seed = self.next.fetch_add(1, Ordering::Relaxed);
        if is_over || self.has_failed.load(Ordering::Relaxed) || !self.plan.seeds.contains(&seed) {
            return false;
        }
        let simulation = simulation(seed);
        lock(&self.progress).begin(seed, &simulation);
        let simulation = match &self.plan.reduced {
            Some(reduced) => simulation.reduced_to(reduced),
            None => simulation,
        };
        let result = match &self.plan.log {
            Some(filter) => {
                let log = log_to_stderr(filter, &simulation.names());
                tracing::subscriber::with_default(log, || simulation.run())
            }
            // The report at the end has the words of a panic.
            None if seed == self.plan.seeds.start => quietly(|| simulation.run_twice()),
            None => quietly(|| simulation.run()),
        };
        lock(&self.progress).end(seed, result.is_ok());
        match result {
            Ok(report) => {
                lock(&self.coverage).add(&report.coverage);
                let faults = report.faults.iter().filter(|fault| fault.is_harm());
                let (faults, idle) = (faults.count(), report.idle_faults().count());
                self.faults.fetch_add(faults as u64, Ordering::Relaxed);
                self.idle_faults.fetch_add(idle as u64, Ordering::Relaxed);
            }
            Err(error) => {
                self.has_failed.store(true, Ordering::Relaxed);
                lock(&self.failed).insert(seed, error);
            }
        }
        true
    }

    /// Says which states no seed has reached, and whether most of the faults have tested nothing.
    fn tell_untested(&self, name: &str) {
        let counts = [&self.faults, &self.idle_faults];
        let [faults, idle] = counts.map(|count| count.load(Ordering::Relaxed));
        if idle * 2 > faults {
            tell(&format!(
                "{name}: {idle} of {faults} faults have changed nothing: do they strike while the application is at work?"
            ));
        }
        let passed = lock(&self.progress).results.passed;
        for state in lock(&self.coverage).unreached() {
            tell(&format!(
                "{name}: none of {passed} seeds has reached: {state}"
            ));
        }
    }

    /// How many seeds have passed, and the lowest that has not.
    fn end(self) -> (u64, Option<(u64, SimulationError)>) {
        let passed = lock(&self.progress).results.passed;
        (passed, lock(&self.failed).pop_first())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::takes_place;

    /// A run that fails from the fourth seed on, for want of others.
    #[expect(clippy::disallowed_methods, reason = "an application may do so")]
    fn fails_late(seed: u64) -> Simulation {
        Simulation::new(seed)
            .host("alice", |network| async move {
                for number in 0..8 {
                    takes_place(format_args!("count to {number}"));
                }
                if !takes_place("look around") {
                    return Ok(());
                }
                let mut catalog = network.discovery().catalog_watch();
                let meets = catalog.wait_for(|catalog| catalog.peers_count() == 2);
                match tokio::time::timeout(Duration::from_secs(5), meets).await {
                    Ok(_) => Ok(()),
                    Err(_) => Err("nobody is there".into()),
                }
            })
            .service("bob", |_| std::future::pending())
            .service("carol", |_| std::future::pending())
            .script(move |control| async move {
                control.jump("bob", 1_000);
                if seed > 2 {
                    control.partition("alice", "bob");
                }
            })
    }

    fn plan(variables: &[(&str, &str)]) -> Plan {
        let value = |name: &str| variables.iter().find(|(known, _)| *known == name);
        let read = |name: &str| value(name).map(|(_, value)| (*value).to_owned());
        Plan::read(100, read).unwrap()
    }

    #[test]
    fn the_lowest_seed_that_fails_is_told_with_what_it_takes() {
        let runs = Runs::new(plan(&[]));
        runs.run("test", &fails_late);
        let (passed, failed) = runs.end();
        let (seed, error) = failed.unwrap();
        assert_eq!((seed, passed), (3, 3));
        let folder = std::env::temp_dir().join(format!("smalti-check-{}", std::process::id()));
        let test = Test {
            package: Some("bank"),
            name: Some("it_balances"),
        };
        let told = explain(&error, || fails_late(seed), &folder, &test);
        let lines: Vec<&str> = told.lines().collect();
        assert!(lines[0].starts_with("seed 3 fails after 5"), "{told}");
        assert!(lines[0].ends_with("host alice failed: nobody is there"));
        assert_eq!(
            lines[1],
            "it still fails with 0 of 2 faults, 1 of 9 operations, 1 of 3 hosts:"
        );
        assert!(lines[2].ends_with("alice: look around"), "{told}");
        let again =
            "the whole run, with its log: SMALTI_SEED=3 cargo test -p bank -- --exact it_balances";
        assert_eq!(lines[3], again);
        let file = folder.join("it-balances-3.json");
        assert!(lines[4].contains(&format!("SMALTI_REPLAY={} ", file.display())));

        let replayed = plan(&[("SMALTI_REPLAY", file.to_str().unwrap())]);
        let runs = Runs::new(replayed);
        runs.run("test", &fails_late);
        let (_, error) = runs.end().1.unwrap();
        assert_eq!(error.report.operations.len(), 1);
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    #[cfg(unix)]
    fn a_test_that_is_interrupted_says_what_has_passed_and_where_to_go_on() {
        use crate::interrupt::tests::{press_ctrl_c, told_when_interrupted};

        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let all_are_there = std::sync::Barrier::new(threads);
        let told = told_when_interrupted(|| {
            check(100_000, |seed| {
                if seed >= 5 {
                    all_are_there.wait();
                    press_ctrl_c();
                }
                Simulation::new(seed).host("a", |_| async { Ok(()) })
            });
        });
        let line =
            "where_to_go_on is interrupted: 5 seeds passed; go on with SMALTI_SEEDS=5..100000\n";
        assert!(told.ends_with(line), "{told}");
    }

    #[test]
    fn no_run_begins_once_the_time_is_over() {
        let runs = Runs::new(plan(&[("SMALTI_FOR", "0s")]));
        runs.run("test", &fails_late);
        assert!(matches!(runs.end(), (0, None)));
    }
}
