//! Prints the results of the completed seeds if the process is interrupted.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use smalti_base::sync::IgnorePoison;

/// The maximum number of failed seeds that are listed individually.
const LISTED_MAX: usize = 10;

/// The results so far for a range of seeds, which may complete in any order.
#[derive(Debug)]
pub(crate) struct SeedResults {
    /// The seeds from the lowest incomplete seed to the end of the range.
    remaining: Range<u64>,
    /// The seeds in `remaining` that have already completed.
    completed_ahead: BTreeSet<u64>,
    passed: u64,
    failed: BTreeSet<u64>,
}

impl SeedResults {
    pub(crate) const fn of(seeds: Range<u64>) -> Self {
        Self {
            remaining: seeds,
            completed_ahead: BTreeSet::new(),
            passed: 0,
            failed: BTreeSet::new(),
        }
    }

    /// Records the result of a seed.
    pub(crate) fn record(&mut self, seed: u64, has_passed: bool) {
        if has_passed {
            self.passed += 1;
        } else {
            self.failed.insert(seed);
        }
        self.completed_ahead.insert(seed);
        while self.completed_ahead.remove(&self.remaining.start) {
            self.remaining.start += 1;
        }
    }

    /// Returns a hint on how to run the remaining seeds, or an empty string if none remain.
    ///
    /// `option` is the text that precedes the range of seeds on the command line.
    pub(crate) fn resume_hint(&self, option: &str) -> String {
        match self.remaining.is_empty() {
            true => String::new(),
            false => format!("; resume with {option}{:?}", self.remaining),
        }
    }
}

impl fmt::Display for SeedResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} seeds passed", self.passed)?;
        for seed in self.failed.iter().take(LISTED_MAX) {
            write!(f, ", seed {seed} failed")?;
        }
        match self.failed.len().saturating_sub(LISTED_MAX) {
            0 => Ok(()),
            more => write!(f, ", {more} more failed"),
        }
    }
}

type MessageFn = dyn Fn() -> String + Send + Sync;

/// The message to print on an interrupt, for each test or campaign that is running in this process.
static MESSAGES: Mutex<Vec<Weak<MessageFn>>> = Mutex::new(Vec::new());

/// A guard that prints a message if the process is interrupted while the guard exists.
pub(crate) struct InterruptMessage {
    _message: Arc<MessageFn>,
}

impl InterruptMessage {
    /// Registers a message to print on `SIGINT` or `SIGTERM`. This has no effect except on Unix.
    ///
    /// The signals still terminate the process, even after the guard is dropped.
    pub(crate) fn register(message: impl Fn() -> String + Send + Sync + 'static) -> Self {
        #[cfg(unix)]
        {
            static INSTALL: std::sync::Once = std::sync::Once::new();
            INSTALL.call_once(|| {
                if let Err(error) = listen() {
                    print_uncaptured(&format!(
                        "failed to install the Ctrl-C handler, so an interrupt will print no \
                         results: {error}"
                    ));
                }
            });
        }
        let message: Arc<MessageFn> = Arc::new(message);
        let mut messages = lock(&MESSAGES);
        messages.retain(|message| message.strong_count() > 0);
        messages.push(Arc::downgrade(&message));
        Self { _message: message }
    }
}

/// Starts the thread that waits for signals. On a signal, the thread terminates the process without
/// waiting for the runs in progress, because a run may never end.
#[cfg(unix)]
fn listen() -> std::io::Result<()> {
    use signal_hook::consts::{SIGINT, SIGTERM};

    // Register the signals only after the thread has started. If they were registered first and the
    // thread failed to start, nothing would handle them, and they could no longer terminate the
    // process.
    let mut signals = signal_hook::iterator::Signals::new([0; 0])?;
    let handle = signals.handle();
    let thread = std::thread::Builder::new().name("interrupts".to_owned());
    thread.spawn(move || {
        for signal in &mut signals {
            print_messages();
            // This fails only for unknown signals.
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    })?;
    handle.add_signal(SIGINT)?;
    handle.add_signal(SIGTERM)
}

/// Prints the messages on a separate thread and waits for at most one second, so that a blocked
/// pipe cannot keep the process alive.
#[cfg(unix)]
fn print_messages() {
    let (printing, output) = std::sync::mpsc::channel::<()>();
    // If the thread cannot be started, the channel closes immediately.
    let _ = std::thread::Builder::new().spawn(move || {
        for message in lock(&MESSAGES).iter().filter_map(Weak::upgrade) {
            print_uncaptured(&message());
        }
        drop(printing);
    });
    let _ = output.recv_timeout(std::time::Duration::from_secs(1));
}

/// Writes a line to standard error, bypassing the output capture of the test harness.
pub(crate) fn print_uncaptured(line: &str) {
    // A write error cannot be reported anywhere else.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Locks `mutex` and ignores poisoning, because the results are still useful after a panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Reruns the calling test in a child process that executes `work`, and returns the standard
    /// error of the child. `work` must end with [`press_ctrl_c`].
    #[cfg(unix)]
    pub(crate) fn stderr_after_interrupt(work: impl FnOnce()) -> String {
        use std::os::unix::process::ExitStatusExt;

        const CHILD: &str = "SMALTI_SIM_TEST_CHILD";
        if std::env::var_os(CHILD).is_some() {
            work();
            unreachable!("the work was not interrupted");
        }
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", std::thread::current().name().unwrap()])
            .env_clear()
            .env(CHILD, "1")
            .output()
            .unwrap();
        let signal = child.status.signal();
        assert_eq!(signal, Some(signal_hook::consts::SIGINT), "{child:?}");
        String::from_utf8(child.stderr).unwrap()
    }

    /// Sends `SIGINT` to this process and never returns.
    #[cfg(unix)]
    pub(crate) fn press_ctrl_c() -> ! {
        signal_hook::low_level::raise(signal_hook::consts::SIGINT).unwrap();
        loop {
            std::thread::park();
        }
    }

    #[test]
    #[cfg(unix)]
    fn interrupt_terminates_the_process_even_if_stderr_is_blocked() {
        let output = stderr_after_interrupt(|| {
            let _guard = InterruptMessage::register(|| "never read".to_owned());
            let _taken = std::io::stderr().lock();
            press_ctrl_c();
        });
        assert_eq!(output, "");
    }

    #[test]
    fn resume_hint_starts_at_the_lowest_incomplete_seed() {
        let mut results = SeedResults::of(5..9);
        for (seed, has_passed, output) in [
            (6, true, "1 seeds passed; resume with S=5..9"),
            (
                5,
                false,
                "1 seeds passed, seed 5 failed; resume with S=7..9",
            ),
            (8, true, "2 seeds passed, seed 5 failed; resume with S=7..9"),
            (7, true, "3 seeds passed, seed 5 failed"),
        ] {
            results.record(seed, has_passed);
            assert_eq!(format!("{results}{}", results.resume_hint("S=")), output);
        }
    }

    #[test]
    fn only_the_first_failed_seeds_are_listed() {
        let mut results = SeedResults::of(0..100);
        (0..12).for_each(|seed| results.record(seed, false));
        let output = results.to_string();
        assert!(output.ends_with("seed 9 failed, 2 more failed"), "{output}");
    }
}
