//! `campaign shrink`, which finds a minimal set of faults and operations with which a seed still
//! fails.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use super::arguments::ShrinkArguments;
use super::schedule::Schedule;
use super::workers::run_seed;
use super::{Campaign, Options, Scenario, UsageError};
use crate::cluster::OperationId;
use crate::faults::FaultSchedule;
use crate::reduced::Reduced;
use crate::shrink::{FailedRun, Runner, kind_of, search};

/// Shrinks the failure of one seed. As for the other commands, the result is whether the seed
/// passed, so it is `false` even if shrinking succeeds.
pub(super) fn shrink(
    arguments: &ShrinkArguments,
    selected: &[&dyn Scenario],
    campaign: &Campaign<'_>,
    out: &mut impl Write,
) -> io::Result<Result<bool, UsageError>> {
    for &scenario in selected {
        let options = arguments.shape.options();
        let shrunk = match shrink_failure(scenario, arguments.seed, &options, arguments.runs) {
            Ok(shrunk) => shrunk,
            Err(usage_error) => return Ok(Err(usage_error)),
        };
        let file = arguments.output.clone().unwrap_or_else(|| {
            PathBuf::from(format!("{}-{}.json", scenario.name(), arguments.seed))
        });
        let schedule = Schedule {
            scenario: scenario.name().to_owned(),
            seed: arguments.seed,
            shape: arguments.shape,
            operations: shrunk.operation_filter(shrunk.operations.clone()),
            faults: shrunk.faults.clone(),
        };
        if let Err(usage_error) = schedule.save(&file) {
            return Ok(Err(usage_error));
        }
        print(scenario, arguments, &shrunk, out)?;
        writeln!(
            out,
            "replay: {} replay {} --seed {} --schedule {}",
            campaign.program,
            scenario.name(),
            arguments.seed,
            file.display()
        )?;
    }
    Ok(Ok(false))
}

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
    /// The number of faults in the original run.
    pub faults_before: usize,
    /// The number of operations in the original run.
    pub operations_before: usize,
    /// The number of runs that the search used.
    pub runs: u32,
}

impl ShrunkRun {
    /// Returns the value for [`Options::operations`]. This is `None` if the original run reported
    /// no operations, for example because a panic discarded its outcome.
    fn operation_filter(&self, operations: BTreeSet<OperationId>) -> Option<BTreeSet<OperationId>> {
        (self.operations_before > 0).then_some(operations)
    }
}

fn print(
    scenario: &dyn Scenario,
    arguments: &ShrinkArguments,
    shrunk: &ShrunkRun,
    out: &mut impl Write,
) -> io::Result<()> {
    writeln!(
        out,
        "{} seed {}: {} of {} faults and {} of {} operations remain after {} runs",
        scenario.name(),
        arguments.seed,
        shrunk.faults.events.len(),
        shrunk.faults_before,
        shrunk.operations.len(),
        shrunk.operations_before,
        shrunk.runs,
    )?;
    write!(out, "{}", shrunk.faults)?;
    writeln!(out, "failed: {}", shrunk.cause)
}

/// Searches for a minimal set of faults and operations with which `seed` fails in the same way,
/// using at most `runs_max` runs.
///
/// # Errors
/// - [`UsageError::FixedFaults`] if the scenario does not accept a fault schedule.
/// - [`UsageError::Passes`] if the seed does not fail.
/// - [`UsageError::NotReproduced`] if the recorded faults do not reproduce the failure.
pub fn shrink_failure(
    scenario: &dyn Scenario,
    seed: u64,
    options: &Options,
    runs_max: u32,
) -> Result<ShrunkRun, UsageError> {
    let name = scenario.name();
    if !scenario.accepts_faults() {
        return Err(UsageError::FixedFaults { scenario: name });
    }
    let original = run_seed(scenario, seed, options);
    let Some(cause) = original.failure else {
        return Err(UsageError::Passes {
            scenario: name,
            seed,
        });
    };
    let whole = Reduced {
        seed,
        faults: FaultSchedule::from_recorded(&original.faults),
        absent: BTreeSet::new(),
        operations: original.operations.into_iter().collect(),
    };
    let mut runs = ScenarioRunner {
        scenario,
        options,
        kind: kind_of(&cause),
        runs_max,
        found: ShrunkRun {
            faults: whole.faults.clone(),
            faults_before: whole.faults.events.len(),
            operations_before: whole.operations.len(),
            operations: whole.operations.clone(),
            cause: cause.clone(),
            runs: 0,
        },
    };
    let Some(failed) = runs.run(&whole, Duration::MAX) else {
        return Err(UsageError::NotReproduced {
            scenario: name,
            seed,
            generated: cause,
        });
    };
    let Reduced {
        faults, operations, ..
    } = search(&mut runs, whole, failed, &[]);
    Ok(ShrunkRun {
        faults,
        operations,
        ..runs.found
    })
}

/// Reruns a scenario and checks whether it fails with the same kind of error.
struct ScenarioRunner<'a> {
    scenario: &'a dyn Scenario,
    options: &'a Options,
    kind: String,
    runs_max: u32,
    /// The number of runs so far and the cause of the latest failure.
    found: ShrunkRun,
}

impl Runner for ScenarioRunner<'_> {
    fn run(&mut self, reduced: &Reduced, limit: Duration) -> Option<FailedRun> {
        self.found.runs += 1;
        let operations = self.found.operation_filter(reduced.operations.clone());
        let options = Options {
            faults: Some(reduced.faults.clone()),
            operations: operations.or_else(|| self.options.operations.clone()),
            limit: Some(limit),
            ..self.options.clone()
        };
        let outcome = run_seed(self.scenario, reduced.seed, &options);
        let cause = outcome.failure.filter(|it| kind_of(it) == self.kind)?;
        self.found.cause = cause;
        Some(FailedRun {
            operations: outcome.operations,
            after: outcome.simulated,
        })
    }

    fn is_exhausted(&self) -> bool {
        self.found.runs >= self.runs_max
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::{Nodes, Outcome, run_arguments};
    use super::*;
    use crate::NodeIndex;
    use crate::faults::{Churn, Fault, FaultEvent, FaultPlan};
    use crate::rng::Streams;
    use crate::time::SimTime;

    /// A scenario that generates its faults. It fails if three specific operations are enabled and
    /// `n1` crashes before `n2` is paused.
    struct Pair {
        accepts_faults: bool,
    }

    impl Pair {
        fn generate(seed: u64) -> FaultSchedule {
            let churn = Some(Churn {
                every: Duration::from_secs(1),
                lasts: Duration::from_secs(1),
            });
            let plan = FaultPlan {
                crashes: churn,
                pauses: churn,
                partitions: churn,
                ..FaultPlan::default()
            };
            let until = SimTime::from(Duration::from_secs(60));
            plan.schedule(&Streams::new(seed), 4, until)
        }
    }

    impl Scenario for Pair {
        fn name(&self) -> &'static str {
            "pair"
        }

        fn description(&self) -> &'static str {
            "fails for a pair of faults"
        }

        fn nodes(&self) -> Nodes {
            Nodes {
                default: 4,
                min: 4,
                max: 4,
            }
        }

        fn coverage_points(&self) -> &'static [&'static str] {
            &[]
        }

        fn accepts_faults(&self) -> bool {
            self.accepts_faults
        }

        fn run(&self, seed: u64, options: &Options) -> Outcome {
            let schedule = options
                .faults
                .clone()
                .unwrap_or_else(|| Self::generate(seed));
            let all = (0..100).map(|number| OperationId {
                host: NodeIndex(0),
                boot: 0,
                number,
            });
            let allowed = |id: &OperationId| {
                let allowed = options.operations.as_ref();
                allowed.is_none_or(|allowed| allowed.contains(id))
            };
            let operations: Vec<OperationId> = all.filter(allowed).collect();
            let needed = operations.iter().filter(|it| it.number % 40 == 7).count();
            let events = &schedule.events;
            let is_crash = |event: &FaultEvent| {
                matches!(
                    event.fault,
                    Fault::Crash(NodeIndex(1)) | Fault::CrashAfter(NodeIndex(1), _)
                )
            };
            let is_pause = |event: &FaultEvent| event.fault == Fault::Pause(NodeIndex(2));
            let crash = events.iter().position(is_crash);
            let pause = events.iter().rposition(is_pause);
            let fails = crash.is_some() && crash < pause && needed == 3;
            Outcome {
                faults: events.clone(),
                operations,
                failure: fails.then(|| format!("after {} faults", events.len())),
                ..Outcome::default()
            }
        }
    }

    fn campaign(pair: &Pair, line: &str) -> (u8, String) {
        let arguments = std::iter::once("campaign").chain(line.split_whitespace());
        let mut out = Vec::new();
        let code = run_arguments(arguments.map(OsString::from), &[pair], &mut out).unwrap();
        (code, String::from_utf8(out).unwrap())
    }

    const PAIR: Pair = Pair {
        accepts_faults: true,
    };

    #[test]
    fn a_failure_shrinks_to_the_two_faults_that_it_needs() {
        let file = std::env::temp_dir().join(format!("smalti-shrink-{}.json", std::process::id()));
        let path = file.display();
        let (code, text) = campaign(&PAIR, &format!("shrink pair --seed 3 --output {path}"));
        assert_eq!(code, 1, "{text}");
        assert!(text.contains(": 2 of "), "{text}");
        assert!(text.contains("3 of 100 operations"), "{text}");
        assert!(text.contains("failed: after 2 faults"), "{text}");
        assert!(
            text.contains("crash n1") && text.contains("pause n2"),
            "{text}"
        );

        let (code, text) = campaign(
            &PAIR,
            &format!("replay pair --seed 3 --faults --schedule {path}"),
        );
        assert_eq!(code, 1, "{text}");
        assert_eq!(text.matches("fault: ").count(), 2, "{text}");
        // The schedule is rejected for any other seed.
        let (code, text) = campaign(&PAIR, &format!("replay pair --seed 4 --schedule {path}"));
        assert_eq!((code, text.as_str()), (2, ""));
        std::fs::remove_file(file).unwrap();
    }

    #[test]
    fn invalid_shrink_requests_are_rejected() {
        let fixed = Pair {
            accepts_faults: false,
        };
        let passes = (0..).find(|seed| PAIR.run(*seed, &Options::default()).failure.is_none());
        let passes = format!("shrink pair --seed {}", passes.unwrap());
        for (pair, line) in [
            (&fixed, "shrink pair --seed 3"),
            (&PAIR, passes.as_str()),
            (&PAIR, "shrink nothing --seed 3"),
            (&PAIR, "replay pair --seed 3 --schedule /nowhere.json"),
        ] {
            assert_eq!(campaign(pair, line), (2, String::new()), "{line}");
        }
    }
}
