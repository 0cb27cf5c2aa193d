//! The child process that performs one run.
//!
//! The child reads one request from standard input, and writes its messages to standard output.
//! Both are lines of JSON. The test harness and the application also write to standard output, so
//! each message starts with a marker.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::{process, thread};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::interrupt::print_uncaptured;

/// The environment variable that names the call which a child must reach.
pub(super) const VARIABLE: &str = "SMALTI_SIM_CHILD";
/// The start of a message. JSON never contains this control character.
pub(super) const MARKER: &str = "\u{1e}smalti-sim:";
/// The exit code of a failed test binary.
pub(crate) const EXIT_FAILURE: i32 = 101;

/// A message from a child to its parent.
#[derive(Serialize, Deserialize)]
pub(super) enum ChildMessage<R> {
    /// The child has reached the call.
    Started,
    /// A simulation has advanced to the step with this description.
    Progress(String),
    Finished(R),
}

/// Returns the call that this process must serve, or `None` if the process is not a child.
pub(crate) fn expected_call() -> Option<&'static str> {
    static CALL: LazyLock<Option<String>> = LazyLock::new(|| std::env::var(VARIABLE).ok());
    CALL.as_deref()
}

/// Notifies the parent that the child does not hang.
pub(crate) fn report_progress(step: String) {
    send(&ChildMessage::<()>::Progress(step));
}

/// Answers the request of the parent with `run`, and exits.
pub(crate) fn serve<Q: DeserializeOwned, R: Serialize>(run: impl FnOnce(Q) -> R) -> ! {
    let request = read_request().unwrap_or_else(|error| {
        fail(&format!(
            "failed to read the request: {error}; the test must not read standard input"
        ))
    });
    // On Unix, the parent's `ProcessGroup` has this task.
    if cfg!(not(unix)) {
        exit_with_parent();
    }
    send(&ChildMessage::<()>::Started);
    // The caller could catch a panic and continue with code that must run only in the parent.
    let Ok(result) = catch_unwind(AssertUnwindSafe(|| run(request))) else {
        process::exit(EXIT_FAILURE);
    };
    send(&ChildMessage::Finished(result));
    process::exit(0)
}

/// Exits without a result. The parent includes `reason` in its report.
pub(crate) fn fail(reason: &str) -> ! {
    print_uncaptured(reason);
    process::exit(EXIT_FAILURE)
}

fn read_request<Q: DeserializeOwned>() -> io::Result<Q> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Exits as soon as standard input is closed, which also happens if the parent is killed.
fn exit_with_parent() {
    let watcher = thread::Builder::new().spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(EXIT_FAILURE)
    });
    if let Err(error) = watcher {
        fail(&format!("failed to start a thread: {error}"));
    }
}

fn send<R: Serialize>(message: &ChildMessage<R>) {
    let write = || {
        let json = serde_json::to_string(message)?;
        let mut stdout = io::stdout().lock();
        writeln!(stdout, "{MARKER}{json}")?;
        stdout.flush()
    };
    if let Err(error) = write() {
        fail(&format!("failed to write to the parent process: {error}"));
    }
}
