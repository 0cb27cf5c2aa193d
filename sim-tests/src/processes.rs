//! Child processes that a test starts, reads from and kills.

use std::io::{self, BufRead, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

/// A child process of a test.
///
/// Dropping it kills the process by its id and waits until all of its output has been read.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// The thread that reads standard output.
    reader: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts `command` in a new process group, so that Ctrl-C only reaches the test.
    ///
    /// Each line of standard output is passed to `on_line` until `on_line` returns `false`. An
    /// unterminated last line is discarded.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started.
    pub fn start(
        command: &mut Command,
        mut on_line: impl FnMut(&str) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let mut child = command.process_group(0).stdout(Stdio::piped()).spawn()?;
        let out = child.stdout.take();
        let mut process = Self {
            child,
            reader: None,
        };
        let mut out = BufReader::new(out.ok_or(io::ErrorKind::BrokenPipe)?);
        process.reader = Some(std::thread::spawn(move || {
            let mut line = String::new();
            while out.read_line(&mut line).is_ok_and(|len| len > 0) && line.ends_with('\n') {
                if !on_line(line.trim_end()) {
                    return;
                }
                line.clear();
            }
        }));
        Ok(process)
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Writes a line to standard input, which must be piped.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn write_line(&mut self, line: &str) -> io::Result<()> {
        let input = self.child.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(format!("{line}\n").as_bytes())
    }

    /// Sends the signal with the given name, such as `TERM`.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        // Use a shell, because `kill` is a shell builtin. The signal cannot reach an unrelated
        // process, because the child's id is not reused until the child has been reaped.
        let kill = format!("kill -{name} {}", self.child.id());
        let status = Command::new("sh").args(["-c", &kill]).status()?;
        if !status.success() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    }

    /// Sends `SIGKILL` without waiting for the process to exit.
    pub fn kill(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
    }

    /// Returns the exit status, or `None` if the process is still running.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report the status.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        let _ = self.child.wait();
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}
