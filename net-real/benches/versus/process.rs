//! Child processes that are killed when dropped, and waiting with a timeout.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use crate::Result;
use crate::consumer::Received;
use crate::node::member::Status;
use crate::protocol::{Command, Report};
use crate::workload::Outcome;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The unit of the CPU times in `/proc`, which is the same on all common architectures.
const CPU_TICK: Duration = Duration::from_millis(10);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Turns termination signals into errors of [`wait_for`], so that destructors stop the child
/// processes and delete the data.
pub(crate) fn handle_signals() -> Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_io().build()?;
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let _context = runtime.enter();
        let mut signal = signal(kind)?;
        runtime.spawn(async move {
            signal.recv().await;
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
        });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}

pub(crate) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Calls `poll` until it returns a value. Returns `None` after `timeout`.
pub(crate) fn wait_for<T>(
    timeout: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    let start = Instant::now();
    while !is_interrupted() {
        let value = poll()?;
        if value.is_some() || start.elapsed() >= timeout {
            return Ok(value);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err("interrupted".into())
}

/// The latest reports of a child.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) ready: Option<String>,
    pub(crate) status: Status,
    pub(crate) outcome: Option<Outcome>,
    pub(crate) received: Option<Received>,
}

pub(crate) struct Process {
    command: std::process::Command,
    child: Child,
    is_killed: bool,
    /// The file that receives the standard error of the process.
    log: PathBuf,
    reports: Arc<Mutex<Reports>>,
}

impl Process {
    pub(crate) fn start(mut command: std::process::Command, log: &Path) -> Result<Self> {
        let (child, reports) = Self::spawn(&mut command, log)?;
        Ok(Self {
            command,
            child,
            is_killed: false,
            log: log.to_owned(),
            reports,
        })
    }

    /// Kills the process if it is running, and starts it again with the same arguments.
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.kill();
        (self.child, self.reports) = Self::spawn(&mut self.command, &self.log)?;
        self.is_killed = false;
        Ok(())
    }

    fn spawn(
        command: &mut std::process::Command,
        log: &Path,
    ) -> Result<(Child, Arc<Mutex<Reports>>)> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(File::create(log)?).spawn()?;
        let output = BufReader::new(child.stdout.take().expect("the output is piped"));
        let reports = Arc::new(Mutex::new(Reports::default()));
        let shared = Arc::clone(&reports);
        std::thread::spawn(move || {
            for line in output.lines().map_while(io::Result::ok) {
                let mut reports = shared.lock().expect("no thread panics with the lock");
                match serde_json::from_str(&line) {
                    Ok(Report::Ready(address)) => reports.ready = Some(address),
                    Ok(Report::Status(status)) => reports.status = status,
                    Ok(Report::Done(outcome)) => reports.outcome = Some(outcome),
                    Ok(Report::Received(received)) => reports.received = Some(received),
                    Err(_) => eprintln!("unexpected output of a child process: {line}"),
                }
            }
        });
        Ok((child, reports))
    }

    pub(crate) fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().expect("no thread panics with the lock")
    }

    pub(crate) fn send(&mut self, command: &Command) -> Result<()> {
        let input = self.child.stdin.as_mut().expect("the input is piped");
        Ok(writeln!(input, "{}", serde_json::to_string(command)?)?)
    }

    /// Returns an error if the process has exited without being killed.
    pub(crate) fn check(&mut self) -> Result<()> {
        match self.child.try_wait()?.filter(|_| !self.is_killed) {
            Some(status) => Err(format!("a process ended ({status}){}", self.log_tail()).into()),
            None => Ok(()),
        }
    }

    /// Waits until the process has started, and returns the contents of [`Report::Ready`].
    pub(crate) fn ready(&mut self, timeout: Duration) -> Result<String> {
        let ready = wait_for(timeout, || {
            self.check()?;
            Ok(self.reports().ready.clone())
        })?;
        ready.ok_or_else(|| format!("timeout during startup{}", self.log_tail()).into())
    }

    /// Returns the end of the log, formatted as the suffix of an error message.
    fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines = Vec::from_iter(log.lines());
        let last = &lines[lines.len().saturating_sub(3)..];
        last.iter().flat_map(|line| ["\n    ", line]).collect()
    }

    /// Sends `SIGKILL` and waits until the process has exited.
    pub(crate) fn kill(&mut self) {
        self.is_killed = true;
        // Fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Returns the number of bytes that the process has passed to `write` and similar system calls.
    /// The count excludes QUIC, which uses `sendmsg`, but includes the TCP traffic of Go programs.
    pub(crate) fn written(&self) -> Result<u64> {
        self.counter("io", "wchar:")
    }

    /// Returns the resident memory in bytes.
    pub(crate) fn memory(&self) -> Result<u64> {
        Ok(self.counter("status", "VmRSS:")? * 1_024)
    }

    /// Returns the resident memory without the pages of mapped files, in bytes.
    pub(crate) fn anonymous_memory(&self) -> Result<u64> {
        Ok(self.counter("status", "RssAnon:")? * 1_024)
    }

    /// Returns the highest resident memory since the process started, in bytes.
    pub(crate) fn peak_memory(&self) -> Result<u64> {
        Ok(self.counter("status", "VmHWM:")? * 1_024)
    }

    /// Returns the user and system time of all threads, and of the children that have ended.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        let stat = self.read("stat")?;
        // The name of the process, in parentheses, may contain spaces.
        let (_, fields) = stat.rsplit_once(')').ok_or("`stat` lacks a name")?;
        let fields = Vec::from_iter(fields.split_whitespace());
        let times = fields.get(11..15).ok_or("`stat` is too short")?;
        times
            .iter()
            .map(|ticks| Ok(CPU_TICK * ticks.parse::<u32>()?))
            .sum()
    }

    fn read(&self, file: &str) -> Result<String> {
        let path = format!("/proc/{}/{file}", self.child.id());
        fs::read_to_string(&path).map_err(|error| format!("failed to read {path}: {error}").into())
    }

    fn counter(&self, file: &str, name: &str) -> Result<u64> {
        let text = self.read(file)?;
        let mut words = text.split_whitespace().skip_while(|word| *word != name);
        let value = words
            .nth(1)
            .ok_or_else(|| format!("`{file}` lacks {name}"))?;
        Ok(value.parse()?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
