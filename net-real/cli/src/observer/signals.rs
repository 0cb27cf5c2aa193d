//! The signals that interrupt a command.

use std::io;

/// Installs the handlers of Ctrl-C, SIGTERM and SIGHUP, and returns a future that waits for one.
#[cfg(unix)]
pub(super) fn interruption() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        smalti::select! {
            _ = interrupt.recv() => (),
            _ = terminate.recv() => (),
            _ = hangup.recv() => (),
        }
    })
}

/// Installs the handlers of Ctrl-C and of the closing of the console, and returns a future that
/// waits for one.
#[cfg(windows)]
pub(super) fn interruption() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::windows::{ctrl_c, ctrl_close};

    let mut interrupt = ctrl_c()?;
    let mut close = ctrl_close()?;
    Ok(async move {
        smalti::select! {
            _ = interrupt.recv() => (),
            _ = close.recv() => (),
        }
    })
}
