//! What seeds have shown so far, which is told when the process is interrupted.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use smalti_base::sync::IgnorePoison;

/// So many seeds that have failed are named.
const NAMED_MAX: usize = 10;

/// What the seeds of a range have shown so far. They end in any order.
#[derive(Debug)]
pub(crate) struct Results {
    /// From the lowest seed on that has not ended.
    left: Range<u64>,
    /// Seeds above it that have.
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

    /// A seed has ended.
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

    /// Says how to run the seeds that are left, where `option` takes a range. Nothing where none is.
    pub(crate) fn how_to_go_on(&self, option: &str) -> String {
        match self.left.is_empty() {
            true => String::new(),
            false => format!("; go on with {option}{:?}", self.left),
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

/// The last words of all that is under way in this process.
static UNDER_WAY: Mutex<Vec<Weak<Words>>> = Mutex::new(Vec::new());

/// A line that is told if the process is interrupted while this exists.
pub(crate) struct LastWords {
    _words: Arc<Words>,
}

impl LastWords {
    /// On Unix, `SIGINT` and `SIGTERM` have the line told from now on. They still end the process, also after this is dropped.
    pub(crate) fn are(words: impl Fn() -> String + Send + Sync + 'static) -> Self {
        #[cfg(unix)]
        {
            static LISTENS: std::sync::Once = std::sync::Once::new();
            LISTENS.call_once(|| {
                if let Err(error) = listen() {
                    tell(&format!("no results will be told on Ctrl-C: {error}"));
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

/// Starts the thread that waits for a signal. It does not wait for any run, which may never end.
#[cfg(unix)]
fn listen() -> std::io::Result<()> {
    use signal_hook::consts::{SIGINT, SIGTERM};

    // No signal is caught before the thread exists, or else nothing would end the process.
    let mut signals = signal_hook::iterator::Signals::new([0; 0])?;
    let handle = signals.handle();
    let thread = std::thread::Builder::new().name("interrupts".to_owned());
    thread.spawn(move || {
        for signal in &mut signals {
            tell_last_words();
            // It fails only for signals that it does not know.
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    })?;
    handle.add_signal(SIGINT)?;
    handle.add_signal(SIGTERM)
}

/// Tells them on a thread of its own, and waits a second at most: a pipe that nobody reads must not keep the process alive.
#[cfg(unix)]
fn tell_last_words() {
    let (telling, told) = std::sync::mpsc::channel::<()>();
    // The channel is closed at once where there is no thread to be had.
    let _ = std::thread::Builder::new().spawn(move || {
        for words in lock(&UNDER_WAY).iter().filter_map(Weak::upgrade) {
            tell(&words());
        }
        drop(telling);
    });
    let _ = told.recv_timeout(std::time::Duration::from_secs(1));
}

/// Writes a line past the capture of a test's output.
pub(crate) fn tell(line: &str) {
    // Nobody reads it where that fails.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Results are good enough to be told even after a panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Runs the calling test again in another process, where it does `work`, which has to end by [`press_ctrl_c`]. Gives what that process told.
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

    /// Interrupts this process, and never returns.
    #[cfg(unix)]
    pub(crate) fn press_ctrl_c() -> ! {
        signal_hook::low_level::raise(signal_hook::consts::SIGINT).unwrap();
        loop {
            std::thread::park();
        }
    }

    #[test]
    #[cfg(unix)]
    fn the_process_ends_although_its_last_words_cannot_be_written() {
        let told = told_when_interrupted(|| {
            let _last_words = LastWords::are(|| "never read".to_owned());
            let _taken = std::io::stderr().lock();
            press_ctrl_c();
        });
        assert_eq!(told, "");
    }

    #[test]
    fn seeds_go_on_from_the_lowest_that_has_not_ended() {
        let mut results = Results::of(5..9);
        for (seed, has_passed, told) in [
            (6, true, "1 seeds passed; go on with S=5..9"),
            (5, false, "1 seeds passed, seed 5 failed; go on with S=7..9"),
            (8, true, "2 seeds passed, seed 5 failed; go on with S=7..9"),
            (7, true, "3 seeds passed, seed 5 failed"),
        ] {
            results.note(seed, has_passed);
            assert_eq!(format!("{results}{}", results.how_to_go_on("S=")), told);
        }
    }

    #[test]
    fn of_many_failures_the_first_are_named() {
        let mut results = Results::of(0..100);
        (0..12).for_each(|seed| results.note(seed, false));
        let told = results.to_string();
        assert!(told.ends_with("seed 9 failed, 2 more failed"), "{told}");
    }
}
