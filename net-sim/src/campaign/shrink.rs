//! `campaign shrink`, which finds a minimal set of faults and operations with which a seed still
//! fails.

use std::io::{self, Write};
use std::path::PathBuf;

use super::arguments::ShrinkArguments;
use super::{Campaign, Options, Scenario, ShrunkRun, UsageError, run_seed};
use crate::faults::FaultSchedule;
use crate::runner::Replay;
use crate::shrink::search::search;

/// Shrinks the failure of one seed. As for the other commands, the result is whether the seed
/// passed, so it is `false` even if shrinking succeeds.
pub(super) fn shrink(
    arguments: &ShrinkArguments,
    selected: &[&dyn Scenario],
    campaign: &Campaign<'_>,
    out: &mut impl Write,
) -> io::Result<Result<bool, UsageError>> {
    let seed = arguments.seed;
    let options = arguments.shape.options();
    for &scenario in selected {
        let name = scenario.name();
        let shrunk = match shrink_failure(scenario, seed, &options, arguments.runs) {
            Ok(shrunk) => shrunk,
            Err(usage_error) => return Ok(Err(usage_error)),
        };
        let default = || PathBuf::from(format!("{name}-{seed}.json"));
        let file = arguments.output.clone().unwrap_or_else(default);
        let replay = Replay {
            name: name.to_owned(),
            seed,
            options: shrunk.options(&options),
        };
        if let Err(cause) = replay.save(&file) {
            return Ok(Err(UsageError::Other(cause)));
        }
        writeln!(
            out,
            "{name} seed {seed}: {} of {} faults and {} of {} operations remain after {} runs",
            shrunk.faults.fault_count(),
            shrunk.faults_before,
            shrunk.operations.len(),
            shrunk.operations_before,
            shrunk.runs,
        )?;
        let outcome = run_seed(scenario, seed, &replay.options);
        for line in &outcome.generated {
            writeln!(out, "{line}")?;
        }
        // A scenario whose faults are operations reports an empty schedule.
        if outcome.schedule != Some(FaultSchedule::default()) {
            write!(out, "{}", shrunk.faults)?;
        }
        writeln!(out, "failed: {}", shrunk.cause)?;
        let command = campaign.replay_command(scenario, seed, arguments.shape);
        writeln!(out, "replay: {command} --schedule {}", file.display())?;
    }
    Ok(Ok(false))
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
    let run = |options: &Options| run_seed(scenario, seed, options);
    // The seed has failed in a process whose lazy statics were initialized.
    drop(run(options));
    let original = run(options);
    let Some(generated) = original.failure.clone() else {
        return Err(UsageError::Passes {
            scenario: name,
            seed,
        });
    };
    search(&original, options, &run, &|found| found.runs >= runs_max).ok_or(
        UsageError::NotReproduced {
            scenario: name,
            seed,
            generated,
        },
    )
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::time::Duration;

    use super::super::{Nodes, Outcome, run_arguments};
    use super::*;
    use crate::faults::{Churn, Fault, FaultEvent, FaultPlan, FaultSchedule};
    use crate::rng::Streams;
    use crate::time::SimTime;
    use crate::{NodeIndex, OperationId};

    /// A scenario that generates its faults. It fails if three specific operations are enabled and
    /// `n1` crashes before the disk of `n2` becomes full.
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
                full_disks: churn,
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
                point: None,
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
            let is_fill = |event: &FaultEvent| event.fault == Fault::FillDisk(NodeIndex(2));
            let crash = events.iter().position(is_crash);
            let fill = events.iter().rposition(is_fill);
            let fails = crash.is_some() && crash < fill && needed == 3;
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
    fn a_failure_shrinks_to_two_faults_and_their_repairs() {
        let file = std::env::temp_dir().join(format!("smalti-shrink-{}.json", std::process::id()));
        let path = file.display();
        let (code, text) = campaign(&PAIR, &format!("shrink pair --seed 3 --output {path}"));
        assert_eq!(code, 1, "{text}");
        assert!(text.contains(": 2 of "), "{text}");
        assert!(text.contains("3 of 100 operations"), "{text}");
        assert!(text.contains("failed: after 4 faults"), "{text}");
        assert!(
            text.contains("crash n1") && text.contains("fill the disk of n2"),
            "{text}"
        );

        let (code, text) = campaign(
            &PAIR,
            &format!("replay pair --seed 3 --faults --schedule {path}"),
        );
        assert_eq!(code, 1, "{text}");
        assert_eq!(text.matches("fault: ").count(), 4, "{text}");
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
