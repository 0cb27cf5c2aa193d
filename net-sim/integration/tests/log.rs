//! Captures the log of a simulation.

use std::io;
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().ignore_poison().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the warnings and errors that `run` logs on this thread.
pub(crate) fn warnings(run: impl FnOnce()) -> String {
    capture(tracing::Level::WARN, run)
}

/// Returns the lines up to `level` that `run` logs on this thread, with their time and host.
pub(crate) fn capture(level: tracing::Level, run: impl FnOnce()) -> String {
    // Register a second subscriber to work around the callsite cache of `tracing`. With only one
    // subscriber, a callsite is disabled for all threads if the first thread to reach it has no
    // subscriber.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let buffer = Buffer::default();
    let writer = buffer.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(format!("{level},turmoil=off"))
        .with_timer(smalti_sim::SimulatedTime)
        .with_target(false)
        .with_ansi(false)
        .with_writer(move || writer.clone());
    tracing::subscriber::with_default(subscriber.finish(), run);
    String::from_utf8_lossy(&buffer.0.lock().ignore_poison()).into_owned()
}
