//! Attributes each panic to the run in which it occurs.
//!
//! Normally, a panic in a spawned task is noticed only by a task that awaits its join handle. To
//! catch every panic, this module installs a process-wide panic hook. The hook records the panic
//! for the run that is active on the panicking thread, before it calls the previously installed
//! hook. A thread of `spawn_blocking` belongs to the run of its executor. Other runs continue.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, PanicHookInfo};
use std::sync::{Arc, Mutex, Once};

use smalti_base::sync::IgnorePoison;
use tokio::runtime::Handle;

/// A panic in a run.
#[derive(Clone, Debug)]
pub(super) struct PanicReport {
    pub(super) message: String,
    pub(super) location: String,
    /// The executor on which the panic occurred, which identifies the host.
    pub(super) executor: Option<tokio::runtime::Id>,
}

/// The first panic of a run that has not been reported yet.
#[derive(Clone, Default)]
struct FirstPanic(Arc<Mutex<Option<PanicReport>>>);

impl FirstPanic {
    fn record(&self, panic: PanicReport) {
        self.0.lock().ignore_poison().get_or_insert(panic);
    }
}

/// The executor of a host, through which its blocking threads find their run.
struct WatchedExecutor {
    id: tokio::runtime::Id,
    first: FirstPanic,
    is_quiet: bool,
    has_crashed: bool,
}

/// The executors of all runs in progress.
static EXECUTORS: Mutex<Vec<WatchedExecutor>> = Mutex::new(Vec::new());

thread_local! {
    /// The first panic of the current run, or `None` outside a run.
    static WATCHED: RefCell<Option<FirstPanic>> = const { RefCell::new(None) };
    /// Whether panics in runs are recorded without being printed.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
    /// Whether the tasks of a host that has crashed are being dropped.
    static IS_CRASHING: Cell<bool> = const { Cell::new(false) };
    /// The first panic of the current run that was not printed.
    static UNPRINTED: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns whether the caller is a destructor on a host that has crashed.
///
/// A crash is a power loss, but the simulator must drop the tasks of the host to free their memory.
/// Their destructors cannot affect the simulated network or disk, tasks that they spawn never run,
/// and their panics are ignored. State that the test shares between hosts, such as a fake database,
/// must ignore writes while this function returns `true`. It returns `false` for the tasks of a
/// replica whose application has returned.
///
/// Two panics in the destructors of one task still abort the process.
///
/// # Examples
/// ```
/// use std::sync::Mutex;
///
/// struct FakeDatabase(Mutex<Vec<u32>>);
///
/// impl FakeDatabase {
///     fn insert(&self, row: u32) {
///         if !smalti_sim::is_crashing() {
///             self.0.lock().unwrap().push(row);
///         }
///     }
/// }
/// ```
#[must_use]
pub fn is_crashing() -> bool {
    IS_CRASHING.get()
}

/// Calls `drop_tasks` after a crash or the exit of a process.
///
/// Its panics are ignored after a crash, in which a real process runs no destructors. After an
/// exit, they fail the run.
pub(super) fn tear_down(is_crash: bool, drop_tasks: impl FnOnce()) {
    let outer = IS_CRASHING.replace(is_crash);
    let _ = std::panic::catch_unwind(AssertUnwindSafe(drop_tasks));
    IS_CRASHING.set(outer);
}

/// Returns whether the caller runs within [`quietly`].
pub(crate) fn is_quiet() -> bool {
    IS_QUIET.get()
}

/// Calls `body` without printing the panics of its runs. The errors of the runs still include
/// the panics.
pub(crate) fn quietly<R>(body: impl FnOnce() -> R) -> R {
    let was_quiet = IS_QUIET.replace(true);
    let result = std::panic::catch_unwind(AssertUnwindSafe(body));
    IS_QUIET.set(was_quiet);
    result.unwrap_or_else(|payload| std::panic::resume_unwind(payload))
}

/// Runs `body` and catches any panic without printing it.
///
/// A panic may leave the data that `body` borrows in an inconsistent state. That data can be
/// inspected, but should not be used further.
///
/// # Errors
/// Returns the message and source location of the panic if `body` panics.
#[cfg_attr(
    not(feature = "campaign"),
    expect(unreachable_pub, reason = "only the campaign module exports it")
)]
pub fn catch<T>(body: impl FnOnce() -> T) -> Result<T, String> {
    let watch = PanicWatch::begin();
    let result = quietly(|| std::panic::catch_unwind(AssertUnwindSafe(body)));
    result.map_err(|_| match watch.take() {
        Some(panic) => format!("panic at {}: {}", panic.location, panic.message),
        None => "panic without a message".to_owned(),
    })
}

/// Attributes the panics of the current executor's blocking threads to the current run.
pub(super) fn watch_blocking_threads() {
    let first = WATCHED.with_borrow(Clone::clone);
    let executor = WatchedExecutor {
        id: Handle::current().id(),
        first: first.expect("a host should run within a run"),
        is_quiet: IS_QUIET.get(),
        has_crashed: false,
    };
    EXECUTORS.lock().ignore_poison().push(executor);
}

/// Ignores all further panics of the blocking threads of `executor`, whose host is crashing.
///
/// A real crash ends these threads. Here, they survive and see the channels of their tasks close.
pub(super) fn ignore_blocking_threads(executor: &Handle) {
    let mut executors = EXECUTORS.lock().ignore_poison();
    if let Some(found) = executors.iter_mut().find(|it| it.id == executor.id()) {
        found.has_crashed = true;
    }
}

/// A guard that records the panics of this thread, and of the [executors](watch_blocking_threads)
/// that start on it.
pub(super) struct PanicWatch {
    first: FirstPanic,
    /// The state of the enclosing run, which is restored on drop because runs can be nested.
    outer: Option<FirstPanic>,
}

impl PanicWatch {
    pub(super) fn begin() -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| {
            let previous = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |info| {
                if is_crashing() || record_panic(info) {
                    print_only_on_abort(info);
                } else {
                    previous(info);
                }
            }));
        });
        UNPRINTED.set(None);
        let first = FirstPanic::default();
        let outer = WATCHED.replace(Some(first.clone()));
        Self { first, outer }
    }

    /// Returns the first panic since the last call.
    pub(super) fn take(&self) -> Option<PanicReport> {
        self.first.0.lock().ignore_poison().take()
    }
}

impl Drop for PanicWatch {
    fn drop(&mut self) {
        // A panic that unwinds through this guard also belongs to the enclosing guard.
        let unwinding = self.take().filter(|_| std::thread::panicking());
        if let (Some(outer), Some(panic)) = (&self.outer, unwinding) {
            outer.record(panic);
        }
        WATCHED.set(self.outer.take());
        let mut executors = EXECUTORS.lock().ignore_poison();
        executors.retain(|executor| !Arc::ptr_eq(&executor.first.0, &self.first.0));
    }
}

/// Replaces a panic message from tokio if the advice in that message does not apply to a
/// simulation.
pub(super) fn with_advice(message: String) -> String {
    let advice = if message.contains("timers are disabled") {
        "tokio's timers are disabled; use `Network::clock`, or remove `without_tokio_timers`"
    } else if message.contains("IO is disabled") {
        "real sockets, signals and processes are unavailable in a simulation; replace `tokio::net` \
         with `smalti_sim::net`"
    } else {
        return message;
    };
    advice.to_owned()
}

/// Prints the first panic of a quiet run if a destructor panics during unwinding. The process then
/// aborts, so no error can report the cause.
fn print_only_on_abort(info: &PanicHookInfo<'_>) {
    let _ = UNPRINTED.try_with(|unprinted| {
        let first = unprinted.take().unwrap_or_else(|| info.to_string());
        if info.payload().downcast_ref() == Some(&"panic in a destructor during cleanup") {
            eprintln!("the process aborts because a simulation {first}");
        }
        unprinted.set(Some(first));
    });
}

/// Records the panic if it is the first of its run. Returns whether it must not be printed.
fn record_panic(info: &PanicHookInfo<'_>) -> bool {
    let executor = Handle::try_current().ok().map(|handle| handle.id());
    // A second panic would abort the process, so tolerate a cell that is borrowed or destroyed.
    let watched = WATCHED.try_with(|watched| watched.try_borrow().ok()?.clone());
    let (first, is_quiet) = if let Ok(Some(first)) = watched {
        (first, IS_QUIET.get())
    } else {
        let executors = EXECUTORS.lock().ignore_poison();
        let Some(found) = executors.iter().find(|it| Some(it.id) == executor) else {
            return false;
        };
        if found.has_crashed {
            return true;
        }
        (found.first.clone(), found.is_quiet)
    };
    let payload = info.payload();
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    first.record(PanicReport {
        message: text
            .unwrap_or("a panic with a non-string payload")
            .to_owned(),
        location: info
            .location()
            .map_or_else(String::new, ToString::to_string),
        executor,
    });
    is_quiet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_an_error_with_message_and_location() {
        assert_eq!(catch(|| 7), Ok(7));
        let error = catch(|| panic!("no {}", "way")).unwrap_err();
        assert!(
            error.ends_with(": no way") && error.contains("panics.rs:"),
            "{error}"
        );
        let inner = catch(|| {
            assert!(catch(|| panic!("within")).is_err());
            let _run = PanicWatch::begin();
            panic!("without")
        });
        assert!(inner.unwrap_err().ends_with(": without"));
    }

    #[test]
    fn first_panic_is_printed_if_a_destructor_aborts_the_process() {
        const CHILD: &str = "SMALTI_SIM_TEST_CHILD";
        struct PanicOnDrop;
        impl Drop for PanicOnDrop {
            fn drop(&mut self) {
                panic!("the consequence");
            }
        }
        if std::env::var_os(CHILD).is_some() {
            let _ = catch(|| {
                let _guard = PanicOnDrop;
                panic!("the cause")
            });
            return;
        }
        let name = "cluster::panics::tests::first_panic_is_printed";
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args([name, "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&child.stderr);
        assert!(output.contains("the cause"), "{output}");
    }
}
