//! Prints the results of the completed seeds if the process is interrupted.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use smalti_base::sync::IgnorePoison;

/// The maximum number of failed seeds that are listed individually.
const NAMED_MAX: usize = 10;

/// The results so far for a range of seeds, which may complete in any order.
#[derive(Debug)]
pub(crate) struct Results {
    /// The seeds from the lowest incomplete seed to the end of the range.
    left: Range<u64>,
    /// The seeds in `left` that have already completed.
    ahead: BTreeSet<u64>,
    passed: u64,
    failed: BTreeSet<u64>,
}

impl Results {
    pub(crate) const fn of(seeds: Range<u64>) -> Self {
        Self {
            left: seeds,
            ahead: BTreeSet::new(),
            passed: 0,
            failed: BTreeSet::new(),
        }
    }

    /// Records the result of a seed.
    pub(crate) fn note(&mut self, seed: u64, has_passed: bool) {
        if has_passed {
            self.passed += 1;
        } else {
            self.failed.insert(seed);
        }
        self.ahead.insert(seed);
        while self.ahead.remove(&self.left.start) {
            self.left.start += 1;
        }
    }

    /// Returns a hint on how to run the remaining seeds, or an empty string if none remain.
    ///
    /// `option` is the command-line prefix that precedes the range.
    pub(crate) fn how_to_go_on(&self, option: &str) -> String {
        match self.left.is_empty() {
            true => String::new(),
            false => format!("; resume with {option}{:?}", self.left),
        }
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} seeds passed", self.passed)?;
        for seed in self.failed.iter().take(NAMED_MAX) {
            write!(f, ", seed {seed} failed")?;
        }
        match self.failed.len().saturating_sub(NAMED_MAX) {
            0 => Ok(()),
            more => write!(f, ", {more} more failed"),
        }
    }
}

type Words = dyn Fn() -> String + Send + Sync;

/// The message of each test or campaign that is running in this process.
static UNDER_WAY: Mutex<Vec<Weak<Words>>> = Mutex::new(Vec::new());

/// A guard that prints a message if the process is interrupted while the guard exists.
pub(crate) struct LastWords {
    _words: Arc<Words>,
}

impl LastWords {
    /// Registers a message to print on `SIGINT` or `SIGTERM`. This has no effect except on Unix.
    ///
    /// The signals still terminate the process, even after the guard is dropped.
    pub(crate) fn are(words: impl Fn() -> String + Send + Sync + 'static) -> Self {
        #[cfg(unix)]
        {
            static LISTENS: std::sync::Once = std::sync::Once::new();
            LISTENS.call_once(|| {
                if let Err(error) = listen() {
                    tell(&format!(
                        "failed to install the Ctrl-C handler, so an interrupt will print no \
                         results: {error}"
                    ));
                }
            });
        }
        let words: Arc<Words> = Arc::new(words);
        let mut under_way = lock(&UNDER_WAY);
        under_way.retain(|words| words.strong_count() > 0);
        under_way.push(Arc::downgrade(&words));
        Self { _words: words }
    }
}

/// Starts the thread that waits for signals. The thread does not wait for runs, because a run may
/// never end.
#[cfg(unix)]
fn listen() -> std::io::Result<()> {
    use signal_hook::consts::{SIGINT, SIGTERM};

    // Register the signals only after the thread has started. Otherwise a failure to start the
    // thread would leave no way to terminate the process.
    let mut signals = signal_hook::iterator::Signals::new([0; 0])?;
    let handle = signals.handle();
    let thread = std::thread::Builder::new().name("interrupts".to_owned());
    thread.spawn(move || {
        for signal in &mut signals {
            tell_last_words();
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
fn tell_last_words() {
    let (telling, told) = std::sync::mpsc::channel::<()>();
    // If the thread cannot be started, the channel closes immediately.
    let _ = std::thread::Builder::new().spawn(move || {
        for words in lock(&UNDER_WAY).iter().filter_map(Weak::upgrade) {
            tell(&words());
        }
        drop(telling);
    });
    let _ = told.recv_timeout(std::time::Duration::from_secs(1));
}

/// Writes a line to standard error, bypassing the output capture of the test harness.
pub(crate) fn tell(line: &str) {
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
    pub(crate) fn told_when_interrupted(work: impl FnOnce()) -> String {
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
        let told = told_when_interrupted(|| {
            let _last_words = LastWords::are(|| "never read".to_owned());
            let _taken = std::io::stderr().lock();
            press_ctrl_c();
        });
        assert_eq!(told, "");
    }

    #[test]
    fn resume_hint_starts_at_the_lowest_incomplete_seed() {
        let mut results = Results::of(5..9);
        for (seed, has_passed, told) in [
            (6, true, "1 seeds passed; resume with S=5..9"),
            (
                5,
                false,
                "1 seeds passed, seed 5 failed; resume with S=7..9",
            ),
            (8, true, "2 seeds passed, seed 5 failed; resume with S=7..9"),
            (7, true, "3 seeds passed, seed 5 failed"),
        ] {
            results.note(seed, has_passed);
            assert_eq!(format!("{results}{}", results.how_to_go_on("S=")), told);
        }
    }

    #[test]
    fn only_the_first_failed_seeds_are_listed() {
        let mut results = Results::of(0..100);
        (0..12).for_each(|seed| results.note(seed, false));
        let told = results.to_string();
        assert!(told.ends_with("seed 9 failed, 2 more failed"), "{told}");
    }
}
