//! Runs a process in a pseudo-terminal, sends keystrokes to it and reads its screen.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{Read, Write};
use std::process::{Child, ExitStatus};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use pty_process::Size;
use pty_process::blocking::{Command, Pty};

/// The timeout for every wait. A passing test takes far less time.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A process in a terminal of 24 rows and 80 columns. The process is killed when dropped.
pub(crate) struct InTerminal {
    pub(crate) process: Child,
    terminal: Pty,
    output: Receiver<Vec<u8>>,
    screen: vt100::Parser,
}

impl Drop for InTerminal {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl InTerminal {
    pub(crate) fn start(command: Command) -> Self {
        let (terminal, inside) = pty_process::blocking::open().unwrap();
        terminal.resize(Size::new(24, 80)).unwrap();
        let process = command.env("TERM", "xterm").spawn(inside);
        let (sender, output) = mpsc::channel();
        let fd = std::os::fd::AsFd::as_fd(&terminal).try_clone_to_owned();
        let mut reader = std::fs::File::from(fd.unwrap());
        std::thread::spawn(move || {
            let mut bytes = [0; 4_096];
            // The read fails once the process has closed the terminal.
            while let Ok(len @ 1..) = reader.read(&mut bytes) {
                if sender.send(bytes[..len].to_vec()).is_err() {
                    return;
                }
            }
        });
        Self {
            process: process.expect("the binary should have been built"),
            terminal,
            output,
            screen: vt100::Parser::new(24, 80, 0),
        }
    }

    pub(crate) fn type_in(&mut self, keys: &str) {
        self.terminal.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits until the screen shows every string in `present` and no string in `absent`.
    pub(crate) fn sees(&mut self, present: &[&str], absent: &[&str]) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let screen = self.screen.screen().contents();
            let is_present = present.iter().all(|it| screen.contains(it));
            if is_present && !absent.iter().any(|it| screen.contains(it)) {
                return;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            match self.output.recv_timeout(left) {
                Ok(bytes) => self.screen.process(&bytes),
                Err(RecvTimeoutError::Timeout) => {
                    panic!("timed out waiting for {present:?} in\n{screen}")
                }
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the process exited with this screen:\n{screen}")
                }
            }
        }
    }

    /// Waits until the process exits.
    pub(crate) fn ends(&mut self) -> ExitStatus {
        self.process.wait().unwrap()
    }
}
