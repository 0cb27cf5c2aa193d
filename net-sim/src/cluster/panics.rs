//! Attributes each panic to the run in which it occurs.
//!
//! Normally, a panic in a spawned task is noticed only by a task that awaits its join handle. To
//! catch every panic, this module installs a process-wide panic hook. The hook records the panic
//! for the run that is active on the panicking thread, before it calls the previously installed
//! hook. Runs on other threads are unaffected.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, PanicHookInfo};
use std::sync::Once;

/// A panic in a run.
#[derive(Clone, Debug)]
pub(super) struct PanicReport {
    pub(super) message: String,
    pub(super) location: String,
    /// The executor on which the panic occurred, which identifies the host.
    pub(super) executor: Option<tokio::runtime::Id>,
}

thread_local! {
    /// The first panic of the current run. The outer `Option` is `None` outside a run.
    static WATCHED: RefCell<Option<Option<PanicReport>>> = const { RefCell::new(None) };
    /// Whether panics in runs are recorded without being printed.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
    /// While the tasks of a host are being dropped, whether the reason is a crash.
    static TEARDOWN: Cell<Option<bool>> = const { Cell::new(None) };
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
    TEARDOWN.get() == Some(true)
}

/// Calls `drop_tasks` after a crash or the exit of a process, and ignores its panics.
pub(super) fn tear_down(is_crash: bool, drop_tasks: impl FnOnce()) {
    let outer = TEARDOWN.replace(Some(is_crash));
    let _ = std::panic::catch_unwind(AssertUnwindSafe(drop_tasks));
    TEARDOWN.set(outer);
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

/// A guard that records the panics of this thread.
pub(super) struct PanicWatch {
    /// The state of the enclosing run, which is restored on drop because runs can be nested.
    outer: Option<Option<PanicReport>>,
}

impl PanicWatch {
    pub(super) fn begin() -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| {
            let previous = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |info| {
                if TEARDOWN.get().is_some() || (record_panic(info) && IS_QUIET.get()) {
                    print_only_on_abort(info);
                } else {
                    previous(info);
                }
            }));
        });
        UNPRINTED.set(None);
        Self {
            outer: WATCHED.with(|watched| watched.replace(Some(None))),
        }
    }

    /// Returns the first panic since the last call.
    #[expect(
        clippy::unused_self,
        reason = "panics are recorded only while the guard exists"
    )]
    pub(super) fn take(&self) -> Option<PanicReport> {
        WATCHED.with(|watched| watched.borrow_mut().as_mut().and_then(Option::take))
    }
}

impl Drop for PanicWatch {
    fn drop(&mut self) {
        let outer = self.outer.take();
        // A panic that unwinds through this guard also belongs to the enclosing guard.
        let unwinding = self.take().filter(|_| std::thread::panicking());
        WATCHED.set(outer.map(|first| first.or(unwinding)));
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

/// Records the panic if it is the first of the current run. Returns whether the panic occurred in a
/// run.
fn record_panic(info: &PanicHookInfo<'_>) -> bool {
    // A second panic would abort the process, so tolerate a cell that is borrowed or destroyed.
    let recorded = WATCHED.try_with(|watched| {
        let Ok(mut watched) = watched.try_borrow_mut() else {
            return false;
        };
        if let Some(first) = watched.as_mut().filter(|first| first.is_none()) {
            let payload = info.payload();
            let text = payload.downcast_ref::<&str>().copied();
            let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
            let message = text
                .unwrap_or("a panic with a non-string payload")
                .to_owned();
            let location = info
                .location()
                .map_or_else(String::new, ToString::to_string);
            let executor = tokio::runtime::Handle::try_current()
                .ok()
                .map(|handle| handle.id());
            *first = Some(PanicReport {
                message,
                location,
                executor,
            });
        }
        watched.is_some()
    });
    recorded.unwrap_or(false)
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
