//! Detects a step that never ends.
//!
//! The simulator counts the polls of the tasks that it wraps, but stable tokio has no hook for the
//! polls of a task from `tokio::spawn`. A second thread therefore observes each run. The thread
//! only reads counters until it has found a busy loop, so it cannot change any other run.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use tokio::runtime::Handle;

use super::determinism::CRATES_TABLE;
use super::{CurrentRun, SCRIPT, Simulation};
use crate::NodeIndex;
use crate::interrupt::{lock, print_uncaptured};
use crate::isolation::{child, threads};
use crate::time::SimTime;

/// The interval between two samples. It drops to `INTERVAL_MIN` while rounds are being counted.
const INTERVAL_MAX: Duration = Duration::from_millis(250);
const INTERVAL_MIN: Duration = Duration::from_micros(50);
/// The number of scheduler rounds in one step at which a host is in a busy loop.
///
/// Sampling can miss a round but never counts one twice. A step with fewer rounds is therefore
/// never reported, however slow the machine is, and an endless loop is always reported.
const ROUNDS_MAX: u32 = 10_000;
/// The real time for which code may run without yielding before a warning is printed.
pub(crate) const WARN_AFTER: Duration = Duration::from_secs(10);
/// The real time after which code that does not yield terminates the process. No other remedy
/// exists, because a thread cannot be stopped.
const EXIT_AFTER: Duration = Duration::from_secs(300);

/// Observes one run. The observing thread exits when this value is dropped.
pub(super) struct Watchdog {
    pub(super) probe: Arc<ProgressProbe>,
    _running: Sender<Infallible>,
}

/// The progress of a run, which the run publishes to the observing thread.
#[derive(Default)]
pub(super) struct ProgressProbe {
    host: AtomicU32,
    nanos: AtomicU64,
    runtimes: Mutex<BTreeMap<NodeIndex, Handle>>,
}

impl ProgressProbe {
    /// Records that `node`, which may be [`SCRIPT`], starts a step at `now`.
    pub(super) fn update(&self, node: NodeIndex, now: SimTime) {
        // `Relaxed` is sufficient, because only values that stay unchanged for long have an effect.
        self.host.store(node.0, Ordering::Relaxed);
        self.nanos.store(now.as_nanos(), Ordering::Relaxed);
    }

    /// Records that the current tokio runtime belongs to `node`.
    pub(super) fn register(&self, node: NodeIndex) {
        lock(&self.runtimes).insert(node, Handle::current());
    }

    fn sample(&self) -> Sample {
        let host = NodeIndex(self.host.load(Ordering::Relaxed));
        let busy_time = |runtime: &Handle| runtime.metrics().worker_total_busy_duration(0);
        Sample {
            host,
            now: SimTime::from_nanos(self.nanos.load(Ordering::Relaxed)),
            busy_time: lock(&self.runtimes).get(&host).map(busy_time),
        }
    }
}

/// The state of a run at one moment of real time.
#[derive(Clone, Copy)]
struct Sample {
    host: NodeIndex,
    now: SimTime,
    /// Tokio updates this metric after each round of its scheduler.
    busy_time: Option<Duration>,
}

impl Sample {
    fn is_in_step_of(self, other: Self) -> bool {
        self.host == other.host && self.now == other.now
    }

    fn describe(self, hosts: &[Arc<str>]) -> String {
        let host = hosts.get(self.host.0 as usize);
        let host = host.map_or("the script".to_owned(), |name| format!("host {name}"));
        format!("{host} at {} s", self.now.format_seconds())
    }
}

/// Describes a run that has spent the real time `blocked` in `step`.
pub(crate) fn describe_hang(step: &str, blocked: Duration) -> String {
    let seconds = blocked.as_secs();
    format!(
        "is stuck: {step} has not yielded for {seconds} s of real time; look for a loop without \
         `await`, a blocking call, or a crate that waits for the real clock (see {CRATES_TABLE})"
    )
}

/// The observations of the current step.
struct StepWatch {
    last: Sample,
    rounds: u32,
    /// The time since the last round. It is a sum of intervals, so it excludes the time for which a
    /// debugger has stopped the process.
    blocked: Duration,
    interval: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum Alert {
    BusyLoop,
    Warn,
    Exit,
}

impl StepWatch {
    const fn new(sample: Sample) -> Self {
        Self {
            last: sample,
            rounds: 0,
            blocked: Duration::ZERO,
            interval: INTERVAL_MAX,
        }
    }

    /// Adds a sample that was taken `interval` after the previous one.
    fn add(&mut self, sample: Sample) -> Option<Alert> {
        let last = std::mem::replace(&mut self.last, sample);
        if !sample.is_in_step_of(last) {
            *self = Self::new(sample);
            return None;
        }
        if sample.busy_time != last.busy_time {
            self.rounds += 1;
            self.blocked = Duration::ZERO;
            self.interval = INTERVAL_MIN;
            return (self.rounds == ROUNDS_MAX).then_some(Alert::BusyLoop);
        }
        let has_warned = self.blocked >= WARN_AFTER;
        self.blocked += self.interval;
        self.interval = INTERVAL_MAX.min(self.interval * 2);
        if self.blocked >= EXIT_AFTER {
            return Some(Alert::Exit);
        }
        (self.blocked >= WARN_AFTER && !has_warned).then_some(Alert::Warn)
    }
}

impl Watchdog {
    pub(super) fn start(simulation: &Simulation) -> Self {
        let probe = Arc::new(ProgressProbe::default());
        probe.update(SCRIPT, SimTime::ZERO);
        let (running, stopped) = mpsc::channel();
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("simulation");
        let run = format!("{test}: seed {}", simulation.seed);
        let hosts = simulation.hosts.iter().map(|host| host.name.clone());
        let hosts: Vec<_> = hosts.collect();
        let observed = probe.clone();
        threads::exempt(|| {
            std::thread::Builder::new()
                .name("watchdog".to_owned())
                .spawn(move || observe(&observed, &stopped, &run, &hosts))
                .expect("failed to start the watchdog thread");
        });
        Self {
            probe,
            _running: running,
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the task is spawned only to fail the run"
)]
fn observe(probe: &ProgressProbe, stopped: &Receiver<Infallible>, run: &str, hosts: &[Arc<str>]) {
    let mut watch = StepWatch::new(probe.sample());
    let is_child = child::expected_call().is_some();
    if is_child {
        child::report_progress(watch.last.describe(hosts));
    }
    while is_running_after(watch.interval, stopped) {
        let sample = probe.sample();
        if is_child && !sample.is_in_step_of(watch.last) {
            child::report_progress(sample.describe(hosts));
            // A thread of `spawn_blocking` exits after ten idle seconds.
            threads::sample();
        }
        let report = |blocked: Duration, consequence: &str| {
            let hang = describe_hang(&sample.describe(hosts), blocked);
            print_uncaptured(&format!("{run} {hang}; {consequence}"));
        };
        match watch.add(sample) {
            None => {}
            Some(Alert::BusyLoop) => {
                lock(&probe.runtimes)[&sample.host].spawn(async move { fail_run(sample.host) });
            }
            // The parent detects the hang, and fails only this seed.
            Some(Alert::Warn | Alert::Exit) if is_child => {}
            Some(Alert::Warn) => {
                let consequence = format!("the process will exit after {} s", EXIT_AFTER.as_secs());
                report(WARN_AFTER, &consequence);
            }
            Some(Alert::Exit) => {
                report(EXIT_AFTER, "exiting");
                std::process::exit(child::EXIT_FAILURE);
            }
        }
    }
}

/// Waits for `interval`, and returns `false` if the run ends first.
#[expect(clippy::disallowed_methods, reason = "the watchdog uses real time")]
fn is_running_after(interval: Duration, stopped: &Receiver<Infallible>) -> bool {
    // Windows rounds the timeout of a channel up to about 15 ms, whereas `sleep` is precise.
    std::thread::sleep(INTERVAL_MIN);
    stopped.recv_timeout(interval - INTERVAL_MIN) == Err(RecvTimeoutError::Timeout)
}

/// Reports a busy loop and makes the executor return. This must run in a task on `node`.
///
/// Tokio returns from a step only when all tasks are idle, and it catches the panics of tasks.
/// However, it calls the waker of `yield_now` outside any task, so that waker can unwind the step.
fn fail_run(node: NodeIndex) {
    struct UnwindStep;

    impl Wake for UnwindStep {
        fn wake(self: Arc<Self>) {
            std::panic::resume_unwind(Box::new(()));
        }
    }

    if let Some(run) = CurrentRun::get() {
        let mut state = run.lock();
        state.host_mut(node).spins = true;
        state.stepped_at = None;
    }
    let waker = Waker::from(Arc::new(UnwindStep));
    let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the alerts for samples that consist of a step number and a round number.
    fn alerts(samples: impl Iterator<Item = (u32, u32)>) -> impl Iterator<Item = Alert> {
        let sample = |(step, round): (u32, u32)| Sample {
            host: NodeIndex(0),
            now: SimTime::from_nanos(step.into()),
            busy_time: Some(Duration::from_nanos(round.into())),
        };
        let mut watch = StepWatch::new(sample((0, 0)));
        samples.filter_map(move |numbers| watch.add(sample(numbers)))
    }

    #[test]
    fn only_the_rounds_of_one_step_are_a_busy_loop() {
        let rounds = || 0..3 * ROUNDS_MAX;
        let one_step = alerts(rounds().map(|round| (0, round)));
        assert_eq!(one_step.collect::<Vec<_>>(), [Alert::BusyLoop]);
        let several_steps = alerts(rounds().map(|round| (round / ROUNDS_MAX, round)));
        assert_eq!(several_steps.count(), 0);
        let slow_machine = alerts(rounds().map(|sample| (0, sample / 4)));
        assert_eq!(slow_machine.count(), 0);
    }

    #[test]
    fn code_that_never_yields_causes_one_warning_and_then_an_exit() {
        let blocked = alerts(std::iter::repeat_n((0, 0), 10_000)).take(2);
        assert_eq!(blocked.collect::<Vec<_>>(), [Alert::Warn, Alert::Exit]);
    }
}
