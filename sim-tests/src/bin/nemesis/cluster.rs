//! The node processes of one run. This module starts them, injects faults, and records their
//! history.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use smalti::SecretKey;
use smalti::discovery::PeerAddr;
use smalti_sim_tests::processes::Process;

use crate::history::{Entry, Event, PROCESSES_MAX, VALUES_MAX};
use crate::hosts::Hosts;
use crate::node::{AWAIT_READY, LEAVE, STOP, Workload};
use crate::runs::name;
use crate::{Failure, Storage};

/// The time limit for each node to resume writing after a fault.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for one step of a schedule that has its own workload.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit for a write to have an outcome: the default command timeout of 30 s, plus a
/// margin for paused nodes.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(35);

/// The time limit for a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The default interval between strong reads on all nodes.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between checks for exited processes and for Ctrl-C.
const TURN: Duration = Duration::from_millis(50);

/// The maximum number of events that one call to `turn` processes, so that busy clients cannot
/// delay the schedule.
const EVENTS_PER_TURN: usize = 1_000;

/// A running node.
struct RunningNode {
    process: Process,
    client: u32,
    is_paused: bool,
    /// Whether the node has been asked to shut down.
    is_leaving: bool,
    /// The latest value that the client has started to write.
    begun: Option<u64>,
    /// The highest acknowledged value.
    acknowledged: Option<u64>,
    /// The number of acknowledgements that this process has reported.
    acknowledgements: usize,
    /// Whether the workload answers requests for strong reads.
    can_read: bool,
    has_settled: bool,
    /// Whether the node has answered the latest request to await its readiness.
    is_ready: bool,
    /// The number of the pending strong read.
    reading: Option<u32>,
    /// The number of the latest successful strong read.
    has_read: Option<u32>,
}

/// The parameters for the next start of a node.
#[derive(Clone, Copy, Default)]
pub(crate) struct StartParameters {
    /// The number of times that the node has been started.
    processes: u32,
    /// The number of the node's key, starting at 0. With a different key, the node returns as a new
    /// node.
    pub(crate) key: u32,
    /// The number of settings that differ from their defaults.
    pub(crate) changed: usize,
    /// Whether the node runs the build that was passed with `--other`.
    pub(crate) is_other: bool,
    workload: Workload,
}

/// The environment of a run.
pub(crate) struct RunEnv<'a> {
    pub(crate) hosts: Hosts<'a>,
    pub(crate) interrupted: &'a AtomicBool,
    /// The executable that was passed with `--other`, if any.
    pub(crate) other: Option<&'a Path>,
    /// The directory for logs and data.
    pub(crate) directory: &'a Path,
}

pub(crate) struct ProcessCluster<'a> {
    env: RunEnv<'a>,
    storage: Storage,
    /// The number of nodes if all are running.
    pub(crate) size: u32,
    begun: Instant,
    nodes: BTreeMap<u32, RunningNode>,
    starts: BTreeMap<u32, StartParameters>,
    receiver: Receiver<(u32, Event)>,
    sender: Sender<(u32, Event)>,
    reads: u32,
    next_read: Instant,
    pub(crate) read_interval: Duration,
    pub(crate) history: Vec<Entry>,
    /// The violations that the history does not reveal.
    pub(crate) violations: Vec<String>,
}

impl<'a> ProcessCluster<'a> {
    pub(crate) fn new(env: RunEnv<'a>, size: u32, storage: Storage) -> Self {
        let (sender, receiver) = channel();
        Self {
            env,
            storage,
            size,
            begun: Instant::now(),
            nodes: BTreeMap::new(),
            starts: BTreeMap::new(),
            receiver,
            sender,
            reads: 0,
            next_read: Instant::now(),
            read_interval: READ_INTERVAL,
            history: Vec::new(),
            violations: Vec::new(),
        }
    }

    /// Returns a cluster on loopback without running nodes, whose nodes join this one through node
    /// 1. They have data directories and their own history, and their numbers end at `last`.
    pub(crate) fn guests(&self, last: u32) -> Result<Self, Failure> {
        let mut hosts = Hosts::loopback(last)?;
        if let Hosts::Loopback(addresses) = &mut hosts {
            addresses[0] = self.env.hosts.address(1);
        }
        let env = RunEnv { hosts, ..self.env };
        Ok(Self::new(env, last, Storage::Durable))
    }

    pub(crate) const fn is_durable(&self) -> bool {
        matches!(self.storage, Storage::Durable)
    }

    /// Starts a node with its current start parameters.
    pub(crate) fn start(&mut self, number: u32) -> Result<(), Failure> {
        let start = self.starts.entry(number).or_default();
        start.processes += 1;
        let StartParameters {
            processes,
            key,
            changed,
            is_other,
            workload,
        } = *start;
        let client = number * PROCESSES_MAX + processes;
        let other = self.env.other.filter(|_| is_other);
        let program = other.map_or_else(std::env::current_exe, |it| Ok(it.to_owned()))?;
        let mut command = self.env.hosts.node_command(number, &program);
        command.args(["--node-key", &secret(number, key)]);
        // Pass this option only if it is needed. The upgrade schedules start older builds, which do
        // not have it.
        if workload != Workload::Map {
            command.args(["--workload", &name(&workload)]);
        }
        if let Some(bootstrap) = self.bootstrap_of(number) {
            command.args(["--bootstrap", &bootstrap.to_string()]);
        }
        let first = u64::from(client) * VALUES_MAX;
        command.args(["--first", &first.to_string()]);
        if changed > 0 {
            command.args(["--changed", &changed.to_string()]);
        }
        let directory = self.env.directory;
        if self.is_durable() {
            command.args(["--storage", "durable", "--directory"]);
            command.arg(self.data_directory(number));
        } else {
            command.args(["--storage", "memory"]);
        }
        let log = File::create(directory.join(format!("client-{client}.log")))?;
        command.stdin(Stdio::piped()).stderr(log);
        let sender = self.sender.clone();
        let process = Process::start(&mut command, move |line| {
            let event = serde_json::from_str(line);
            let event =
                event.unwrap_or_else(|_| Event::Failed(format!("unexpected output '{line}'")));
            sender.send((client, event)).is_ok()
        })?;
        let node = RunningNode {
            process,
            client,
            is_paused: false,
            is_leaving: false,
            begun: None,
            acknowledged: None,
            acknowledgements: 0,
            can_read: matches!(
                workload,
                Workload::Map | Workload::Ledger | Workload::Stores | Workload::Soak
            ),
            has_settled: false,
            is_ready: false,
            reading: None,
            has_read: None,
        };
        self.nodes.insert(number, node);
        self.record(client, Event::Started);
        Ok(())
    }

    /// Starts a node that runs the given workload.
    pub(crate) fn start_workload(
        &mut self,
        number: u32,
        workload: Workload,
    ) -> Result<(), Failure> {
        self.start_of(number).workload = workload;
        self.start(number)
    }

    /// Returns the parameters for the next start of a node.
    pub(crate) fn start_of(&mut self, number: u32) -> &mut StartParameters {
        self.starts.entry(number).or_default()
    }

    /// Returns the data directory of a node.
    pub(crate) fn data_directory(&self, number: u32) -> PathBuf {
        let key = self.starts.get(&number).map_or(0, |start| start.key);
        self.env.directory.join(format!("node-{number}-key-{key}"))
    }

    fn running(&mut self, number: u32) -> Result<&mut RunningNode, Failure> {
        let node = self.nodes.get_mut(&number);
        node.ok_or_else(|| format!("node {number} is not running").into())
    }

    /// Returns the process id of a running node.
    pub(crate) fn process_id(&mut self, number: u32) -> Result<u32, Failure> {
        Ok(self.running(number)?.process.id())
    }

    /// Sends a request to a running node.
    pub(crate) fn request(&mut self, number: u32, request: &str) -> Result<(), Failure> {
        Ok(self.running(number)?.process.write_line(request)?)
    }

    /// Waits until a node exits on its own.
    pub(crate) fn require_exit(&mut self, number: u32) -> Result<(), Failure> {
        self.running(number)?.is_leaving = true;
        let goal = format!("node {number} has exited");
        self.require(STEP_TIMEOUT, &goal, |it| !it.nodes.contains_key(&number))
    }

    /// Returns the bootstrap peer of a node, which is normally node 1. Node 1 itself needs a
    /// bootstrap peer only if it restarts with a new key. The other nodes cannot know that key, so
    /// node 1 must join through one of them.
    fn bootstrap_of(&self, number: u32) -> Option<PeerAddr> {
        let key = |number| self.starts.get(&number).map_or(0, |start| start.key);
        let peer = if number != 1 {
            1
        } else if key(1) > 0 {
            *self.nodes.keys().next()?
        } else {
            return None;
        };
        let id = SecretKey::from(secret(peer, key(peer)).as_str()).peer_id();
        Some(PeerAddr::new(id, [self.env.hosts.address(peer)]))
    }

    /// Kills nodes.
    pub(crate) fn kill(&mut self, numbers: &[u32]) {
        self.fault(format!("kill {numbers:?}"));
        // Kill all processes before waiting for any, so that they stop at nearly the same time.
        for (_, node) in self.nodes.iter_mut().filter(|(it, _)| numbers.contains(it)) {
            node.process.kill();
        }
        for number in numbers {
            self.end(*number);
        }
    }

    /// Kills the process if it is still running, and processes its remaining output.
    fn end(&mut self, number: u32) {
        let Some(RunningNode {
            client, process, ..
        }) = self.nodes.remove(&number)
        else {
            return;
        };
        drop(process);
        while let Ok((client, event)) = self.receiver.try_recv() {
            self.on_event(client, event);
        }
        self.record(client, Event::Ended);
    }

    /// Waits until all running nodes other than `number` are ready, as an orchestrator does before
    /// it stops that node.
    pub(crate) fn wait_until_others_are_ready(&mut self, number: u32) -> Result<(), Failure> {
        for (_, node) in self.nodes.iter_mut().filter(|(it, _)| **it != number) {
            node.is_ready = false;
            node.process.write_line(AWAIT_READY)?;
        }
        let unready = |cluster: &Self| -> Vec<u32> {
            let nodes = cluster.nodes.iter();
            let unready = nodes.filter(|(it, node)| **it != number && !node.is_ready);
            unready.map(|(it, _)| *it).collect()
        };
        if !self.wait_until(RESUME_TIMEOUT, |it| unready(it).is_empty())? {
            let unready = unready(self);
            let limit = RESUME_TIMEOUT.as_secs();
            self.fail(format!("nodes {unready:?} were not ready within {limit} s"));
        }
        Ok(())
    }

    /// Shuts a node down gracefully and waits until it has exited. If the node will not return, it
    /// leaves the group, so that another node replaces it.
    pub(crate) fn shut_down(&mut self, number: u32, comes_back: bool) -> Result<(), Failure> {
        self.fault(format!("shut down node {number}"));
        if let Some(node) = self.nodes.get_mut(&number) {
            if comes_back {
                node.process.signal("TERM")?;
            } else {
                node.process.write_line(LEAVE)?;
            }
            node.is_leaving = true;
        }
        if !self.wait_until(SHUTDOWN_TIMEOUT, |it| !it.nodes.contains_key(&number))? {
            let limit = SHUTDOWN_TIMEOUT.as_secs();
            self.fail(format!("node {number} has not shut down within {limit} s"));
            self.end(number);
        }
        Ok(())
    }

    /// Pauses or resumes nodes.
    pub(crate) fn pause(&mut self, numbers: &[u32], is_paused: bool) -> Result<(), Failure> {
        let (description, signal) = if is_paused {
            ("pause", "STOP")
        } else {
            ("continue", "CONT")
        };
        self.fault(format!("{description} {numbers:?}"));
        for number in numbers {
            if let Some(node) = self.nodes.get_mut(number) {
                node.process.signal(signal)?;
                node.is_paused = is_paused;
            }
        }
        Ok(())
    }

    /// Configures the network to deliver packets from one node to another only if `passes` returns
    /// `true`.
    pub(crate) fn connect(
        &mut self,
        description: String,
        passes: impl Fn(u32, u32) -> bool,
    ) -> Result<(), Failure> {
        self.fault(description);
        match self.env.hosts {
            Hosts::Namespaces(switch) => Ok(switch.connect(passes)?),
            Hosts::Loopback(_) => Err("loopback cannot be partitioned".to_owned().into()),
        }
    }

    /// Records and prints a fault.
    pub(crate) fn fault(&mut self, description: String) {
        println!(
            "{:7.1} s  {description}",
            self.begun.elapsed().as_secs_f64()
        );
        self.record(0, Event::Fault(description));
    }

    /// Records a violation that the history does not reveal.
    pub(crate) fn fail(&mut self, description: String) {
        if !self.violations.contains(&description) {
            self.violations.push(description.clone());
        }
        self.fault(description);
    }

    /// Records a failed check, and returns the error that ends the run.
    pub(crate) fn violation(&mut self, reason: String) -> Failure {
        self.fail(reason);
        Failure::Violation
    }

    /// Returns the time since the start of the run.
    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Sends a request to all running nodes.
    pub(crate) fn request_all(&mut self, request: &str) -> Result<(), Failure> {
        for node in self.nodes.values_mut() {
            node.process.write_line(request)?;
        }
        Ok(())
    }

    /// Waits until `is_reached` returns `true`. Ends the run on a timeout or if a node fails.
    pub(crate) fn require(
        &mut self,
        limit: Duration,
        goal: &str,
        mut is_reached: impl FnMut(&Self) -> bool,
    ) -> Result<(), Failure> {
        if !self.wait_until(limit, |it| !it.violations.is_empty() || is_reached(it))? {
            self.fail(format!("timed out after {limit:?} waiting until {goal}"));
        }
        if self.violations.is_empty() {
            Ok(())
        } else {
            Err(Failure::Violation)
        }
    }

    /// Waits until the running processes have together reported `count` acknowledgements.
    pub(crate) fn require_acknowledgements(&mut self, count: usize) -> Result<(), Failure> {
        let goal = format!("{count} writes are acknowledged");
        self.require(STEP_TIMEOUT, &goal, |cluster| {
            let counts = cluster.nodes.values().map(|node| node.acknowledgements);
            counts.sum::<usize>() >= count
        })
    }

    fn record(&mut self, client: u32, event: Event) {
        let at = self.begun.elapsed();
        self.history.push(Entry { at, client, event });
    }

    /// Processes events for `time`.
    pub(crate) fn wait(&mut self, time: Duration) -> Result<(), Failure> {
        self.wait_until(time, |_| false)?;
        Ok(())
    }

    /// Waits up to `limit` until `is_reached` returns `true`. Returns `false` on timeout.
    pub(crate) fn wait_until(
        &mut self,
        limit: Duration,
        mut is_reached: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let deadline = Instant::now() + limit;
        while !is_reached(self) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            if Instant::now() >= self.next_read {
                self.next_read = Instant::now() + self.read_interval;
                let writes = |node: &RunningNode| node.acknowledged.is_some();
                self.read(writes)?;
            }
            self.turn(left.min(TURN))?;
        }
        Ok(true)
    }

    /// Waits until every running node has completed a write that it started after this call. On
    /// timeout, records the nodes that have not, and returns `false`.
    pub(crate) fn all_write(&mut self) -> Result<bool, Failure> {
        let begun = self
            .nodes
            .iter()
            .map(|(number, node)| (*number, node.begun));
        let begun: BTreeMap<u32, Option<u64>> = begun.collect();
        let writes = move |number: &u32, node: &RunningNode| {
            node.acknowledged.is_some() && node.acknowledged > begun.get(number).copied().flatten()
        };
        if self.wait_until(RESUME_TIMEOUT, |it| {
            it.nodes.iter().all(|(n, node)| writes(n, node))
        })? {
            return Ok(true);
        }
        let stuck = self.nodes.iter().filter(|(n, node)| !writes(n, node));
        let stuck: Vec<u32> = stuck.map(|(number, _)| *number).collect();
        let limit = RESUME_TIMEOUT.as_secs();
        let text =
            format!("nodes {stuck:?} did not resume writing within {limit} s after the last fault");
        self.fail(text);
        Ok(false)
    }

    /// Ends the run. All nodes must resume writing and then complete a final read.
    ///
    /// After all clients have resumed writing, they continue for `aftermath`, to reveal delayed
    /// effects of the faults.
    pub(crate) fn conclude(&mut self, aftermath: Duration) -> Result<(), Failure> {
        self.record(0, Event::Healed);
        if self.all_write()? {
            self.wait(aftermath)?;
        }
        self.record(0, Event::Stop);
        self.request_all(STOP)?;
        self.wait_until(OUTCOME_TIMEOUT, |it| {
            it.nodes.values().all(|it| it.has_settled)
        })?;
        // A timeout is not an error here, because the checker reports each client that has no final
        // read.
        self.all_read().map(drop)
    }

    /// Kills all remaining processes without recording this in the history.
    pub(crate) fn stop_all(&mut self) {
        self.nodes.clear();
    }

    /// Waits until every running node has completed a new strong read. Returns `false` on timeout.
    pub(crate) fn all_read(&mut self) -> Result<bool, Failure> {
        let last = self.reads;
        let deadline = Instant::now() + RESUME_TIMEOUT;
        let reads = |node: &RunningNode| node.has_read > Some(last);
        while !self.nodes.values().all(reads) && Instant::now() < deadline {
            self.read(|node| !reads(node))?;
            self.turn(TURN)?;
        }
        Ok(self.nodes.values().all(reads))
    }

    /// Starts a strong read on each node for which `is_selected` returns `true` and that has no
    /// pending read.
    fn read(&mut self, is_selected: impl Fn(&RunningNode) -> bool) -> Result<(), Failure> {
        let numbers: Vec<u32> = self.nodes.keys().copied().collect();
        for number in numbers {
            let Some(node) = self.nodes.get_mut(&number) else {
                continue;
            };
            if !node.can_read || node.is_paused || node.reading.is_some() || !is_selected(node) {
                continue;
            }
            self.reads += 1;
            let read = self.reads;
            let client = node.client;
            node.reading = Some(read);
            self.record(client, Event::BeginsRead(read));
            if let Some(node) = self.nodes.get_mut(&number) {
                // If the process has just exited, the next turn detects it.
                let _ = node.process.write_line(&read.to_string());
            }
        }
        Ok(())
    }

    /// Waits up to `limit` for events, processes them, and checks for processes that have exited.
    fn turn(&mut self, limit: Duration) -> Result<(), Failure> {
        if self.env.interrupted.load(Ordering::Relaxed) {
            return Err(Failure::Interrupted);
        }
        let first = self.receiver.recv_timeout(limit).into_iter();
        let events: Vec<_> = first
            .chain(self.receiver.try_iter())
            .take(EVENTS_PER_TURN)
            .collect();
        for (client, event) in events {
            self.on_event(client, event);
        }
        let mut ended = Vec::new();
        for (number, node) in &mut self.nodes {
            if node.process.exit_status()?.is_some() {
                ended.push((*number, node.is_leaving));
            }
        }
        for (number, was_requested) in ended {
            self.end(number);
            if !was_requested {
                self.fail(format!("node {number} exited unexpectedly"));
            }
        }
        Ok(())
    }

    fn on_event(&mut self, client: u32, event: Event) {
        let nodes = self.nodes.values_mut();
        if let Some(node) = nodes.into_iter().find(|node| node.client == client) {
            match &event {
                Event::Write(value) => node.begun = Some(*value),
                Event::Acknowledged(value) | Event::Repeated(value) => {
                    node.acknowledged = node.acknowledged.max(Some(*value));
                    node.acknowledgements += 1;
                }
                Event::Settled => node.has_settled = true,
                Event::Ready => node.is_ready = true,
                Event::Read(number, _) => {
                    node.reading = None;
                    node.has_read = Some(*number);
                }
                Event::Unread(..) => node.reading = None,
                _ => {}
            }
        }
        if let Event::Failed(error) = &event {
            self.fail(format!("client {client} failed: {error}"));
        }
        self.record(client, event);
    }
}

/// Returns the string from which a node's secret key is derived.
fn secret(number: u32, key: u32) -> String {
    format!("nemesis node {number} key {key}")
}
