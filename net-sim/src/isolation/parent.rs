//! Starts and supervises the child process of one run.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::child::{ChildMessage, MARKER, VARIABLE};
use crate::cluster::watchdog::{WARN_AFTER, describe_hang};
use crate::interrupt::print_uncaptured;
use crate::stopwatch::Stopwatch;

/// The real time without progress after which a child is killed.
pub(crate) const HANG_LIMIT: Duration = Duration::from_secs(60);
/// The interval at which the parent checks whether a child has exited or hangs.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of lines of standard error that the report of a lost child includes.
const TAIL_LINES: usize = 10;
/// The number of lines by which the reading threads may be ahead of the supervisor.
const QUEUE_LINES: usize = 256;

/// The settings for starting the current executable again.
pub(crate) struct Launcher {
    pub(crate) arguments: Vec<OsString>,
    /// The name of the call that a child must reach.
    pub(crate) call: String,
    pub(crate) hang_limit: Duration,
}

/// The destination of the lines that a child prints during its run.
#[derive(Clone, Copy)]
pub(crate) enum ChildOutput {
    Discarded,
    /// The output of the test, which the test harness may capture.
    Captured,
    Uncaptured,
}

/// The reason why a child has returned no result.
#[derive(Debug)]
pub(crate) enum ChildError {
    /// The run has not started, so the seed is not the cause.
    NotStarted(String),
    /// The run has aborted, exited or hung.
    Lost(String),
}

impl Launcher {
    /// Sends `request` to a new child, and returns its result. `name` is the prefix of warnings.
    pub(crate) fn run<R: DeserializeOwned>(
        &self,
        name: &str,
        request: &impl Serialize,
        output: ChildOutput,
    ) -> Result<R, ChildError> {
        let mut process = self.spawn(request, output).map_err(|error| {
            ChildError::NotStarted(format!("failed to start a child process: {error}"))
        })?;
        let mut supervisor = Supervisor {
            name,
            output,
            has_started: false,
            step: "the setup".to_owned(),
            stalled: Duration::ZERO,
            tail: VecDeque::new(),
            result: None,
        };
        let ending = supervisor.wait(&mut process, self.hang_limit);
        if let Some(result) = supervisor.result {
            return Ok(result);
        }
        let ending = ending.unwrap_or_else(|error| format!("cannot be supervised: {error}"));
        let tail = String::from_iter(supervisor.tail.iter().map(|line| format!("\n  {line}")));
        Err(if supervisor.has_started {
            ChildError::Lost(format!("the process of the run {ending}{tail}"))
        } else {
            ChildError::NotStarted(format!(
                "a child process did not reach `check_isolated`; call it on the thread of the test \
                 or of `main`, and ensure that the code before the call can run repeatedly\n\
                 the child {ending}{tail}"
            ))
        })
    }

    fn spawn(&self, request: &impl Serialize, output: ChildOutput) -> io::Result<ChildProcess> {
        let request = serde_json::to_string(request)? + "\n";
        let (stdin, requests) = io::pipe()?;
        let (stdout, stdout_writer) = io::pipe()?;
        let (sender, lines) = mpsc::sync_channel(QUEUE_LINES);
        read_lines(stdout, PrintedLine::Stdout, sender.clone())?;
        let stderr_writer = match output {
            // A single pipe preserves the order of `println!` and the log.
            ChildOutput::Uncaptured => stdout_writer.try_clone()?,
            ChildOutput::Discarded | ChildOutput::Captured => {
                let (stderr, writer) = io::pipe()?;
                read_lines(stderr, PrintedLine::Stderr, sender)?;
                writer
            }
        };
        // A large request blocks until the child reads it. If the write fails, the child has
        // exited, which the supervisor reports.
        let mut writer = requests.try_clone()?;
        thread::Builder::new().spawn(move || writer.write_all(request.as_bytes()))?;

        let mut command = Command::new(executable()?);
        command.args(&self.arguments).env(VARIABLE, &self.call);
        command.stdin(stdin);
        command.stdout(stdout_writer).stderr(stderr_writer);
        let group = ProcessGroup::create(&mut command)?;
        Ok(ChildProcess {
            child: command.spawn()?,
            group,
            lines,
            _requests: requests,
        })
    }
}

fn executable() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    // A build during a long test replaces the file, but Linux can still run the old one.
    if cfg!(target_os = "linux") && !path.exists() {
        Ok("/proc/self/exe".into())
    } else {
        Ok(path)
    }
}

/// A line that a child has printed.
enum PrintedLine {
    Stdout(String),
    Stderr(String),
}

fn read_lines(
    pipe: impl Read + Send + 'static,
    label: fn(String) -> PrintedLine,
    sender: SyncSender<PrintedLine>,
) -> io::Result<()> {
    let mut lines = BufReader::new(pipe).split(b'\n').map_while(Result::ok);
    let send = move |line: Vec<u8>| sender.send(label(String::from_utf8_lossy(&line).into()));
    thread::Builder::new().spawn(move || lines.try_for_each(send))?;
    Ok(())
}

/// A child that is killed when this value is dropped.
struct ChildProcess {
    child: Child,
    group: ProcessGroup,
    lines: Receiver<PrintedLine>,
    /// Keeps the standard input of the child open.
    _requests: io::PipeWriter,
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // These calls fail only if the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A process group that is killed when this value is dropped, or when this process is killed.
///
/// The leader of the group is a shell that waits for the end of its input. A thread in the child
/// could not replace it, because the child may hang before it runs any code of this crate. The
/// group also shields the child from Ctrl-C, which would otherwise look like a failure of its seed.
struct ProcessGroup {
    /// `None` on a platform without process groups.
    leader: Option<Child>,
}

impl ProcessGroup {
    /// Creates a group for the process that `member` starts.
    #[cfg(unix)]
    fn create(member: &mut Command) -> io::Result<Self> {
        use std::os::unix::process::CommandExt;
        use std::process::Stdio;

        let leader = Command::new("/bin/sh")
            .args(["-c", "read line; kill -s KILL 0"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| io::Error::other(format!("/bin/sh: {error}")))?;
        member.process_group(leader.id().cast_signed());
        Ok(Self {
            leader: Some(leader),
        })
    }

    #[cfg(not(unix))]
    fn create(_: &mut Command) -> io::Result<Self> {
        Ok(Self { leader: None })
    }

    fn kill(&mut self) {
        if let Some(mut leader) = self.leader.take() {
            // Waiting closes the input of the shell.
            let _ = leader.wait();
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The information that the parent has about a child.
struct Supervisor<'a, R> {
    name: &'a str,
    output: ChildOutput,
    has_started: bool,
    /// The description of the latest step.
    step: String,
    /// The time since the latest message.
    stalled: Duration,
    /// The latest lines of standard error.
    tail: VecDeque<String>,
    result: Option<R>,
}

impl<R: DeserializeOwned> Supervisor<'_, R> {
    /// Waits until the child has exited or hangs, and returns a description of that event.
    fn wait(&mut self, process: &mut ChildProcess, hang_limit: Duration) -> io::Result<String> {
        let seconds = hang_limit.as_secs();
        let mut interval = Stopwatch::start();
        while self.stalled < hang_limit {
            match process.lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) => self.receive(line)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    let status = process.child.wait()?;
                    return Ok(format!("ended without a result ({status})"));
                }
            }
            if interval.elapsed() < POLL_INTERVAL {
                continue;
            }
            // Counting intervals excludes the time for which this process was suspended.
            interval = Stopwatch::start();
            self.stalled += POLL_INTERVAL;
            if self.stalled == WARN_AFTER && self.has_started {
                let hang = describe_hang(&self.step, WARN_AFTER);
                let name = self.name;
                print_uncaptured(&format!("{name} {hang}; it fails after {seconds} s"));
            }
            // A process that the child has started may still hold the pipes open.
            if process.child.try_wait()?.is_some() {
                process.group.kill();
            }
        }
        Ok(if self.has_started {
            describe_hang(&self.step, hang_limit)
        } else {
            format!("was killed after {seconds} s")
        })
    }

    fn receive(&mut self, line: PrintedLine) -> io::Result<()> {
        match line {
            PrintedLine::Stderr(text) => {
                self.forward(&text, |text| eprintln!("{text}"));
                // The indented frames of a backtrace would displace the panic message.
                let follows_header = self.tail.back().is_some_and(|it| it == "stack backtrace:");
                if follows_header && text.starts_with(' ') {
                    return Ok(());
                }
                if self.tail.len() == TAIL_LINES {
                    self.tail.pop_front();
                }
                self.tail.push_back(text);
            }
            PrintedLine::Stdout(line) => {
                let (text, json) = line.rsplit_once(MARKER).unwrap_or((&line, ""));
                // Earlier lines are from the test harness, or the parent has printed them too.
                if self.has_started && (json.is_empty() || !text.is_empty()) {
                    self.forward(text, |text| println!("{text}"));
                }
                if !json.is_empty() {
                    self.handle(serde_json::from_str(json)?);
                }
            }
        }
        Ok(())
    }

    fn handle(&mut self, message: ChildMessage<R>) {
        self.stalled = Duration::ZERO;
        match message {
            ChildMessage::Started => self.has_started = true,
            ChildMessage::Progress(step) if self.has_started => self.step = step,
            // The code before the call has run a simulation, for example for a warm start.
            ChildMessage::Progress(_) => {}
            ChildMessage::Finished(result) => self.result = Some(result),
        }
    }

    fn forward(&self, text: &str, print_captured: fn(&str)) {
        match self.output {
            ChildOutput::Discarded => {}
            ChildOutput::Captured => print_captured(text),
            ChildOutput::Uncaptured => print_uncaptured(text),
        }
    }
}
