//! Prints the results of the completed seeds if the process is interrupted.

use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use smalti_base::sync::IgnorePoison;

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
#[cfg(unix)]
pub(crate) mod tests {
    use super::*;

    /// Reruns the calling test in a child process that executes `work`, and returns the standard
    /// error of the child. `work` must end with [`press_ctrl_c`].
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
    pub(crate) fn press_ctrl_c() -> ! {
        signal_hook::low_level::raise(signal_hook::consts::SIGINT).unwrap();
        loop {
            std::thread::park();
        }
    }

    #[test]
    fn interrupt_terminates_the_process_even_if_stderr_is_blocked() {
        let output = stderr_after_interrupt(|| {
            let _guard = InterruptMessage::register(|| "never read".to_owned());
            let _taken = std::io::stderr().lock();
            press_ctrl_c();
        });
        assert_eq!(output, "");
    }
}
