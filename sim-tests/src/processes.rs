//! Processes that a test starts, hears and kills.

use std::io::{self, BufRead, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

/// A process that the test has started. When this is dropped it is killed, by its own id, and all was heard that it has said.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// Hears it.
    listener: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts `command`, in a process group of its own, so that Ctrl-C reaches the test alone. Each line of its
    /// standard output goes to `hear` until that gives `false`. A line without its end was not said.
    ///
    /// # Errors
    /// Where it cannot be started.
    pub fn start(
        command: &mut Command,
        mut hear: impl FnMut(&str) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let mut child = command.process_group(0).stdout(Stdio::piped()).spawn()?;
        let out = child.stdout.take();
        let mut process = Self {
            child,
            listener: None,
        };
        let mut out = BufReader::new(out.ok_or(io::ErrorKind::BrokenPipe)?);
        process.listener = Some(std::thread::spawn(move || {
            let mut line = String::new();
            while out.read_line(&mut line).is_ok_and(|len| len > 0) && line.ends_with('\n') {
                if !hear(line.trim_end()) {
                    return;
                }
                line.clear();
            }
        }));
        Ok(process)
    }

    /// Writes a line to its standard input, which must be piped.
    ///
    /// # Errors
    /// Where it has ended.
    pub fn say(&mut self, line: &str) -> io::Result<()> {
        let input = self.child.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(format!("{line}\n").as_bytes())
    }

    /// Sends it the signal with this name, such as `TERM`.
    ///
    /// # Errors
    /// Where it has ended.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        // The shell has it built in. The id is no other process's before this one was waited for.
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

    /// How it has ended, if it has.
    ///
    /// # Errors
    /// Where the system does not tell.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        let _ = self.child.wait();
        if let Some(listener) = self.listener.take() {
            let _ = listener.join();
        }
    }
}
