//! Handles the closing of the pipes to which a command prints.

use std::io::{ErrorKind, Write as _};

use crate::Failure;

/// Prints a line to standard error. `eprintln!` would panic in `smalti tap 2>&1 | head`.
pub(crate) fn note(line: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Runs `task`, but fails like a write as soon as the reader of standard output has left. The next
/// write of a task that waits for data might never happen.
pub(super) async fn until_closed<R>(
    task: impl Future<Output = Result<R, Failure>>,
) -> Result<R, Failure> {
    smalti::select! {
        result = task => result,
        closed = closed() => {
            Err(Failure::Output(closed.err().unwrap_or_else(|| ErrorKind::BrokenPipe.into())))
        },
    }
}

/// Waits until standard output is a pipe or a socket without a reader.
#[cfg(unix)]
async fn closed() -> std::io::Result<()> {
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::FileTypeExt as _;

    use tokio::io::Interest;
    use tokio::net::unix::pipe::Sender;

    let output = std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let kind = output.metadata()?.file_type();
    if !kind.is_fifo() && !kind.is_socket() {
        return std::future::pending().await;
    }
    // The checked constructor would make the pipe non-blocking, also for `print` and for other
    // processes. This handle never writes, so it can block.
    let pipe = Sender::from_file_unchecked(output)?;
    while !pipe.ready(Interest::WRITABLE).await?.is_write_closed() {
        // This clears the readiness, so that the loop waits for the next event.
        let _ = pipe.try_io(|| Err::<(), _>(ErrorKind::WouldBlock.into()));
    }
    Ok(())
}

/// Waits forever, because only a write detects a closed pipe on this platform.
#[cfg(not(unix))]
async fn closed() -> std::io::Result<()> {
    std::future::pending().await
}
