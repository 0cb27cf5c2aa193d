//! One run of a test, with a request and a result that can pass between processes.

use std::cell::OnceCell;
use std::ops::Range;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tracing::subscriber::with_default;

use super::LOG;
use crate::cluster::determinism::{self, Nondeterminism};
use crate::cluster::panics::catch;
use crate::cluster::{EnabledOperation, log_to_sink, log_to_stderr, variation};
use crate::isolation::parent::{ChildError, ChildOutput, Launcher};
use crate::isolation::{Isolation, isolated, threads};
use crate::names::HostNameMap;
use crate::runner::{Options, Outcome};
use crate::timeline::{Timeline, capture_log};
use crate::trace::Trace;
use crate::{Cause, Report, Simulation, SimulationError};

/// The function of a test, which builds the simulation of a seed.
pub(super) type Build<'a> = &'a (dyn Fn(u64) -> Simulation + Sync);

/// All inputs of a run.
#[derive(Serialize, Deserialize)]
pub(super) struct RunRequest {
    seed: u64,
    options: Options,
    purpose: Purpose,
}

/// The reason for a run, which determines its output.
#[derive(Serialize, Deserialize)]
pub(super) enum Purpose {
    /// The first run of a seed.
    Test,
    /// A repetition, or an attempt to shrink a failure.
    Repeat,
    /// The run prints its log and its panics.
    Log { filter: String, names: HostNameMap },
    /// The run discards its log, which shows whether logging changes the run.
    DiscardedLog { filter: String },
    /// The run writes its timeline to `file`.
    Timeline { file: PathBuf },
}

/// The way in which a run has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ending {
    /// The run has passed or failed, and a repetition must have the same trace.
    #[default]
    Regular,
    /// The number of events depends on the moment at which the loop was stopped.
    BusyLoop,
    /// The run has no report, for example because its process has aborted.
    Lost,
    /// The test is invalid or not deterministic, so a replay of the seed would be misleading.
    InvalidTest,
}

/// The result of a run.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RunSummary {
    pub(super) outcome: Outcome,
    pub(super) ending: Ending,
    pub(super) hosts: Vec<String>,
    pub(super) names: HostNameMap,
    pub(super) operations: Vec<EnabledOperation>,
    /// The reason why a requested timeline was not written.
    pub(super) timeline_error: Option<String>,
    /// Whether the run has started a thread. Only a child process on Linux detects this.
    pub(super) has_gained_threads: bool,
}

impl RunSummary {
    pub(super) fn without_report(ending: Ending, cause: String) -> Self {
        let outcome = Outcome {
            failure: Some(cause),
            ..Outcome::default()
        };
        Self {
            outcome,
            ending,
            ..Self::default()
        }
    }

    pub(super) const fn hash(&self) -> u64 {
        self.outcome.trace.hash()
    }
}

/// A run that has produced a report.
struct CompletedRun {
    report: Report,
    cause: Option<Cause>,
    /// The settings that differ from production.
    settings: Vec<String>,
    has_gained_threads: bool,
}

impl From<CompletedRun> for RunSummary {
    fn from(run: CompletedRun) -> Self {
        Self {
            outcome: Outcome {
                generated: run.settings,
                ..Outcome::of(&run.report, run.cause.as_ref())
            },
            ending: match run.cause {
                Some(Cause::BusyLoop { .. }) => Ending::BusyLoop,
                Some(Cause::Setup(_)) => Ending::InvalidTest,
                _ => Ending::Regular,
            },
            hosts: run.report.hosts,
            names: run.report.names,
            operations: run.report.operations,
            timeline_error: None,
            has_gained_threads: run.has_gained_threads,
        }
    }
}

impl RunRequest {
    /// Performs the run on a new thread of this process.
    pub(super) fn execute(&self, build: Build<'_>) -> RunSummary {
        self.try_execute(build)
            .unwrap_or_else(|panic| RunSummary::without_report(Ending::Lost, panic))
    }

    fn try_execute(&self, build: Build<'_>) -> Result<RunSummary, String> {
        // Panic messages are suppressed because the final report includes them.
        let quietly = || isolated(self.seed, || catch(|| self.simulate(build)));
        Ok(match &self.purpose {
            Purpose::Test | Purpose::Repeat => quietly()?.into(),
            Purpose::Log { filter, names } => {
                let run = || isolated(self.seed, || self.simulate(build));
                with_default(log_to_stderr(filter, names), run).into()
            }
            Purpose::DiscardedLog { filter } => with_default(log_to_sink(filter), quietly)?.into(),
            Purpose::Timeline { file } => {
                let (run, log) = capture_log(LOG, quietly);
                let mut run = run?;
                let title = file.file_stem().unwrap_or_default().to_string_lossy();
                let timeline = Timeline::new(&title, &mut run.report, run.cause.as_ref(), log);
                RunSummary {
                    timeline_error: timeline.save(file).err().map(|error| error.to_string()),
                    ..run.into()
                }
            }
        })
    }

    /// Calls `build` exactly once, because a second call could change the state of the process.
    fn simulate(&self, build: Build<'_>) -> CompletedRun {
        threads::watch();
        let simulation = self.options.apply(build(self.seed));
        let run = || {
            simulation.require_seed(self.seed)?;
            simulation.require_replayable()?;
            match self.purpose {
                Purpose::Timeline { .. } => simulation.run_for_timeline(),
                _ => simulation.run(),
            }
        };
        let settings = variation::describe(&simulation.variation());
        let result = run();
        let has_gained_threads = threads::finish();
        match result {
            Ok(report) => CompletedRun {
                report,
                cause: None,
                settings,
                has_gained_threads,
            },
            Err(SimulationError { cause, report }) => CompletedRun {
                report: *report,
                cause: Some(cause),
                settings,
                has_gained_threads,
            },
        }
    }
}

/// Performs the runs of a test.
pub(super) enum Runner<'a> {
    Threads(Build<'a>),
    Processes(Launcher),
}

impl Runner<'_> {
    pub(super) const fn isolation(&self) -> Isolation {
        match self {
            Self::Threads(_) => Isolation::Thread,
            Self::Processes(_) => Isolation::Process,
        }
    }

    pub(super) fn run(&self, seed: u64, options: &Options, purpose: Purpose) -> RunSummary {
        let request = RunRequest {
            seed,
            options: options.clone(),
            purpose,
        };
        let launcher = match self {
            Self::Threads(build) => return request.execute(*build),
            Self::Processes(launcher) => launcher,
        };
        let output = match request.purpose {
            Purpose::Test => ChildOutput::Captured,
            Purpose::Log { .. } => ChildOutput::Uncaptured,
            _ => ChildOutput::Discarded,
        };
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("simulation");
        let name = match options.faults {
            Some(_) => format!("{test}: a shrunk run of seed {seed}"),
            None => format!("{test}: seed {seed}"),
        };
        let result = launcher.run(&name, &request, output);
        result.unwrap_or_else(|error| match error {
            ChildError::NotStarted(cause) => RunSummary::without_report(Ending::InvalidTest, cause),
            ChildError::Lost(cause) => RunSummary::without_report(Ending::Lost, cause),
        })
    }

    /// Repeats the run that has produced `first`, and fails if the trace differs.
    pub(super) fn repeat(
        &self,
        seed: u64,
        options: &Options,
        first: &RunSummary,
    ) -> Result<(), RepeatError> {
        let interrupted = OnceCell::new();
        let run = |lines: Range<u64>| {
            if interrupted.get().is_none() {
                let options = Options {
                    lines,
                    ..options.clone()
                };
                let summary = self.run(seed, &options, Purpose::Repeat);
                if matches!(summary.ending, Ending::Regular | Ending::BusyLoop) {
                    return summary.outcome.trace;
                }
                interrupted.get_or_init(|| Box::new(summary));
            }
            Trace::new()
        };
        let compared = determinism::compare(&first.outcome.trace, &first.hosts, &run);
        match interrupted.into_inner() {
            Some(summary) => Err(RepeatError::NoTrace(summary)),
            None => compared.map_err(RepeatError::Differs),
        }
    }

    /// Explains why a run with the log `filter` has differed from `quiet`.
    pub(super) fn explain_logged_run(
        &self,
        seed: u64,
        options: &Options,
        filter: &str,
        quiet: &RunSummary,
    ) -> String {
        let repeat = || self.run(seed, options, Purpose::Repeat).hash();
        let logged = || {
            let filter = filter.to_owned();
            self.run(seed, options, Purpose::DiscardedLog { filter })
                .hash()
        };
        determinism::explain_logged_run(quiet.hash(), &repeat, &logged, self.isolation())
    }
}

/// The reason why a run has not repeated.
pub(super) enum RepeatError {
    Differs(Nondeterminism),
    /// A repetition has not started or was lost.
    NoTrace(Box<RunSummary>),
}
