//! Output that tolerates a broken pipe.

use std::io::{self, Write};

/// A writer that discards its output once the reader has closed the pipe, as `head` does.
///
/// The remaining seeds still run, so that the exit code covers all of them.
pub(super) struct IgnoreBrokenPipe<'a, W> {
    inner: &'a mut W,
    is_broken: bool,
}

impl<'a, W: Write> IgnoreBrokenPipe<'a, W> {
    pub(super) const fn new(inner: &'a mut W) -> Self {
        Self {
            inner,
            is_broken: false,
        }
    }

    /// Calls `work` with the writer, or returns `otherwise` if the pipe is broken.
    fn unless_broken<T>(
        &mut self,
        otherwise: T,
        work: impl FnOnce(&mut W) -> io::Result<T>,
    ) -> io::Result<T> {
        if self.is_broken {
            return Ok(otherwise);
        }
        match work(self.inner) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.is_broken = true;
                Ok(otherwise)
            }
            result => result,
        }
    }
}

impl<W: Write> Write for IgnoreBrokenPipe<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unless_broken(bytes.len(), |inner| inner.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unless_broken((), Write::flush)
    }
}
