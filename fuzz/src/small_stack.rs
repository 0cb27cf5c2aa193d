//! Runs the body of a target on a small stack, so that unbounded recursion is a finding.

use std::panic::{catch_unwind, resume_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use crate::Body;

/// The size of the stack. The fuzzer has a quarter of the stack of a Tokio worker thread. Tests
/// have half of it, because unoptimised code needs about 5 KiB for each of a value's 128 levels.
const STACK_LEN: usize = if cfg!(fuzzing) { 512 << 10 } else { 1 << 20 };

struct Worker {
    inputs: Sender<(Body, Vec<u8>)>,
    results: Receiver<thread::Result<()>>,
}

thread_local! {
    // The thread is reused, because starting one takes longer than most inputs.
    static WORKER: Worker = start();
}

fn start() -> Worker {
    let (inputs, received) = channel::<(Body, Vec<u8>)>();
    let (sender, results) = channel();
    let serve = move || {
        for (body, input) in received {
            let result = catch_unwind(|| body(&input));
            sender.send(result).expect("the caller waits");
        }
    };
    let thread = thread::Builder::new().stack_size(STACK_LEN);
    thread.spawn(serve).expect("a thread can be started");
    Worker { inputs, results }
}

/// Runs `body` on the small stack, and propagates its panic.
pub(crate) fn run(body: Body, input: &[u8]) {
    let result = WORKER.with(|worker| {
        let sent = worker.inputs.send((body, input.to_vec()));
        sent.expect("the worker runs");
        worker.results.recv().expect("the worker runs")
    });
    result.unwrap_or_else(|panic| resume_unwind(panic));
}

#[cfg(test)]
mod tests {
    #[test]
    #[should_panic(expected = "a finding")]
    fn a_panic_reaches_the_caller() {
        super::run(|_| panic!("a finding"), &[]);
    }
}
