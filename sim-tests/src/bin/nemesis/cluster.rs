//! The nodes of one run: starts, strikes and hears them, and writes their history down.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use smalti::SecretKey;
use smalti::discovery::PeerAddr;
use smalti_sim_tests::processes::Process;

use crate::history::{Entry, Event, PROCESSES_MAX, VALUES_MAX};
use crate::hosts::Hosts;
use crate::node::{LEAVE, MAY_STOP, STOP, Workload};
use crate::runs::name;
use crate::{Failure, Storage};

/// Each node writes again so long after a fault, at the latest.
pub(crate) const BOUND: Duration = Duration::from_secs(30);

/// The time limit for one step of a schedule that has its own workload.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A write has an outcome after so long: the command timeout, which is 30 s by default, and something for who was paused.
const OUTCOME_MAX: Duration = Duration::from_secs(35);

/// A node that was asked to leave has ended after so long.
const LEAVING_MAX: Duration = Duration::from_secs(15);

/// Time from one strong read of all nodes to the next.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// How often is looked whether a process has ended, or somebody has pressed Ctrl-C.
const TURN: Duration = Duration::from_millis(50);

/// The most events that one turn processes, so that busy clients cannot delay the schedule.
const EVENTS_PER_TURN: usize = 1_000;

/// A node that runs.
struct Node {
    process: Process,
    client: u32,
    is_paused: bool,
    /// Whether it was asked to end.
    is_leaving: bool,
    /// The latest value that its client has begun to write.
    begun: Option<u64>,
    /// The highest that was acknowledged.
    acknowledged: Option<u64>,
    /// The number of acknowledgements that this process has reported.
    acknowledgements: usize,
    /// Whether the workload answers requests for strong reads.
    can_read: bool,
    has_settled: bool,
    may_stop: bool,
    /// The strong read that it has not answered yet.
    reading: Option<u32>,
    /// The latest one that it has answered with what it saw.
    has_read: Option<u32>,
}

/// A node as it is started, or started again.
#[derive(Clone, Copy, Default)]
pub(crate) struct Start {
    /// How often.
    processes: u32,
    /// With which of its keys. The first is 0; with another one it comes back as a node that nobody knows.
    pub(crate) key: u32,
    /// With so many settings changed.
    pub(crate) changed: usize,
    /// From the other build.
    pub(crate) is_other: bool,
    workload: Workload,
}

/// What the run has to work with.
pub(crate) struct Place<'a> {
    pub(crate) hosts: Hosts<'a>,
    pub(crate) interrupted: &'a AtomicBool,
    /// The other build, where there is one.
    pub(crate) other: Option<&'a Path>,
    /// For logs and data.
    pub(crate) directory: &'a Path,
}

pub(crate) struct Cluster<'a> {
    place: Place<'a>,
    storage: Storage,
    /// How many nodes there are when all run.
    pub(crate) size: u32,
    begun: Instant,
    nodes: BTreeMap<u32, Node>,
    starts: BTreeMap<u32, Start>,
    said: Receiver<(u32, Event)>,
    sender: Sender<(u32, Event)>,
    reads: u32,
    next_read: Instant,
    pub(crate) history: Vec<Entry>,
    /// What went wrong, beside what the history shows.
    pub(crate) wrong: Vec<String>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(place: Place<'a>, size: u32, storage: Storage) -> Self {
        let (sender, said) = channel();
        Self {
            place,
            storage,
            size,
            begun: Instant::now(),
            nodes: BTreeMap::new(),
            starts: BTreeMap::new(),
            said,
            sender,
            reads: 0,
            next_read: Instant::now(),
            history: Vec::new(),
            wrong: Vec::new(),
        }
    }

    pub(crate) const fn is_durable(&self) -> bool {
        matches!(self.storage, Storage::Durable)
    }

    /// Starts a node, with the key that it had before.
    pub(crate) fn start(&mut self, number: u32) -> Result<(), Failure> {
        let start = self.starts.entry(number).or_default();
        start.processes += 1;
        let Start {
            processes,
            key,
            changed,
            is_other,
            workload,
        } = *start;
        let client = number * PROCESSES_MAX + processes;
        let other = self.place.other.filter(|_| is_other);
        let program = other.map_or_else(std::env::current_exe, |it| Ok(it.to_owned()))?;
        let mut command = self.place.hosts.node_command(number, &program);
        command.args(["--node-key", &secret(number, key)]);
        // Older builds, which the upgrade schedules start, do not have this option.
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
        let directory = self.place.directory;
        if self.is_durable() {
            command.args(["--storage", "durable", "--directory"]);
            command.arg(directory.join(format!("node-{number}-key-{key}")));
        } else {
            command.args(["--storage", "memory"]);
        }
        let log = File::create(directory.join(format!("client-{client}.log")))?;
        command.stdin(Stdio::piped()).stderr(log);
        let sender = self.sender.clone();
        let process = Process::start(&mut command, move |line| {
            let event = serde_json::from_str(line);
            let event = event.unwrap_or_else(|_| Event::Failed(format!("it says '{line}'")));
            sender.send((client, event)).is_ok()
        })?;
        let node = Node {
            process,
            client,
            is_paused: false,
            is_leaving: false,
            begun: None,
            acknowledged: None,
            acknowledgements: 0,
            can_read: matches!(workload, Workload::Map | Workload::Ledger),
            has_settled: false,
            may_stop: false,
            reading: None,
            has_read: None,
        };
        self.nodes.insert(number, node);
        self.note(client, Event::Started);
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

    /// How a node that does not run is started the next time.
    pub(crate) fn start_of(&mut self, number: u32) -> &mut Start {
        self.starts.entry(number).or_default()
    }

    /// The peer that a node is told to join through: the first one. That one itself needs nobody, but where it comes back with another key:
    /// then none of the others can know it, and it joins through one of them.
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
        Some(PeerAddr::new(id, [self.place.hosts.address(peer)]))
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

    /// Ends the process, if it has not ended yet, and hears all that it has said.
    fn end(&mut self, number: u32) {
        let Some(Node {
            client, process, ..
        }) = self.nodes.remove(&number)
        else {
            return;
        };
        drop(process);
        while let Ok((client, event)) = self.said.try_recv() {
            self.hear(client, event);
        }
        self.note(client, Event::Ended);
    }

    /// Waits until a node may be stopped, as it says itself.
    pub(crate) fn wait_until_safe(&mut self, number: u32) -> Result<(), Failure> {
        if let Some(node) = self.nodes.get_mut(&number) {
            node.process.say(MAY_STOP)?;
        }
        let may_stop = |it: &Self| it.nodes.get(&number).is_some_and(|node| node.may_stop);
        if !self.wait_until(BOUND, may_stop)? {
            let limit = BOUND.as_secs();
            self.fail(format!("node {number} may not be stopped within {limit} s"));
        }
        Ok(())
    }

    /// Lets a node end in good order, and waits until it has. Where it does not come back, others take its place.
    pub(crate) fn shut_down(&mut self, number: u32, comes_back: bool) -> Result<(), Failure> {
        self.fault(format!("shut down node {number}"));
        if let Some(node) = self.nodes.get_mut(&number) {
            if comes_back {
                node.process.signal("TERM")?;
            } else {
                node.process.say(LEAVE)?;
            }
            node.is_leaving = true;
        }
        if !self.wait_until(LEAVING_MAX, |it| !it.nodes.contains_key(&number))? {
            let limit = LEAVING_MAX.as_secs();
            self.fail(format!("node {number} has not shut down within {limit} s"));
            self.end(number);
        }
        Ok(())
    }

    /// Stops nodes in the middle of what they do, or lets them go on.
    pub(crate) fn pause(&mut self, numbers: &[u32], is_paused: bool) -> Result<(), Failure> {
        let (what, signal) = match is_paused {
            true => ("pause", "STOP"),
            false => ("continue", "CONT"),
        };
        self.fault(format!("{what} {numbers:?}"));
        for number in numbers {
            if let Some(node) = self.nodes.get_mut(number) {
                node.process.signal(signal)?;
                node.is_paused = is_paused;
            }
        }
        Ok(())
    }

    /// Lets packets through where `passes` says so, from one node to another.
    pub(crate) fn connect(
        &mut self,
        what: String,
        passes: impl Fn(u32, u32) -> bool,
    ) -> Result<(), Failure> {
        self.fault(what);
        match self.place.hosts {
            Hosts::Namespaces(switch) => Ok(switch.connect(passes)?),
            Hosts::Loopback(_) => Err("loopback cannot be partitioned".to_owned().into()),
        }
    }

    /// Notes and shows what is done to the nodes.
    pub(crate) fn fault(&mut self, what: String) {
        println!("{:7.1} s  {what}", self.begun.elapsed().as_secs_f64());
        self.note(0, Event::Fault(what));
    }

    /// Something is wrong that the history does not show.
    fn fail(&mut self, what: String) {
        if !self.wrong.contains(&what) {
            self.wrong.push(what.clone());
        }
        self.fault(what);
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
            node.process.say(request)?;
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
        if !self.wait_until(limit, |it| !it.wrong.is_empty() || is_reached(it))? {
            self.fail(format!("timed out after {limit:?} waiting until {goal}"));
        }
        match self.wrong.is_empty() {
            true => Ok(()),
            false => Err(Failure::Violation),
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

    fn note(&mut self, client: u32, event: Event) {
        let at = self.begun.elapsed();
        self.history.push(Entry { at, client, event });
    }

    /// Lets time pass.
    pub(crate) fn wait(&mut self, time: Duration) -> Result<(), Failure> {
        self.wait_until(time, |_| false)?;
        Ok(())
    }

    /// Waits until something is so, but no longer than `limit`, and gives whether it is.
    fn wait_until(
        &mut self,
        limit: Duration,
        mut is_so: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let deadline = Instant::now() + limit;
        while !is_so(self) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            if Instant::now() >= self.next_read {
                self.next_read = Instant::now() + READ_INTERVAL;
                let writes = |node: &Node| node.acknowledged.is_some();
                self.read(writes)?;
            }
            self.turn(left.min(TURN))?;
        }
        Ok(true)
    }

    /// Waits until all nodes that run have written something that they had not begun before this was called. Gives
    /// whether they have, and else notes who has not.
    pub(crate) fn all_write(&mut self) -> Result<bool, Failure> {
        let begun = self
            .nodes
            .iter()
            .map(|(number, node)| (*number, node.begun));
        let begun: BTreeMap<u32, Option<u64>> = begun.collect();
        let writes = move |number: &u32, node: &Node| {
            node.acknowledged.is_some() && node.acknowledged > begun.get(number).copied().flatten()
        };
        if self.wait_until(BOUND, |it| it.nodes.iter().all(|(n, node)| writes(n, node)))? {
            return Ok(true);
        }
        let silent = self.nodes.iter().filter(|(n, node)| !writes(n, node));
        let silent: Vec<u32> = silent.map(|(number, _)| *number).collect();
        let limit = BOUND.as_secs();
        let text = format!("nodes {silent:?} do not write {limit} s after the last fault");
        self.fail(text);
        Ok(false)
    }

    /// Ends the run: all must write again, and then show what they have.
    ///
    /// Clients continue for `aftermath` once all write again, to reveal delayed effects of faults.
    pub(crate) fn conclude(&mut self, aftermath: Duration) -> Result<(), Failure> {
        self.note(0, Event::Healed);
        if self.all_write()? {
            self.wait(aftermath)?;
        }
        self.note(0, Event::Stop);
        self.request_all(STOP)?;
        self.wait_until(OUTCOME_MAX, |it| it.nodes.values().all(|it| it.has_settled))?;
        // The checker reports the clients that cannot read.
        self.all_read().map(drop)
    }

    /// Kills all remaining processes without recording this in the history.
    pub(crate) fn stop_all(&mut self) {
        self.nodes.clear();
    }

    /// Waits until every running node has completed a new strong read. Returns `false` on timeout.
    pub(crate) fn all_read(&mut self) -> Result<bool, Failure> {
        let last = self.reads;
        let deadline = Instant::now() + BOUND;
        let reads = |node: &Node| node.has_read > Some(last);
        while !self.nodes.values().all(reads) && Instant::now() < deadline {
            self.read(|node| !reads(node))?;
            self.turn(TURN)?;
        }
        Ok(self.nodes.values().all(reads))
    }

    /// Lets those nodes begin a strong read that `may` and have none under way.
    fn read(&mut self, may: impl Fn(&Node) -> bool) -> Result<(), Failure> {
        let numbers: Vec<u32> = self.nodes.keys().copied().collect();
        for number in numbers {
            let Some(node) = self.nodes.get_mut(&number) else {
                continue;
            };
            if !node.can_read || node.is_paused || node.reading.is_some() || !may(node) {
                continue;
            }
            self.reads += 1;
            let (read, client) = (self.reads, node.client);
            node.reading = Some(read);
            self.note(client, Event::BeginsRead(read));
            if let Some(node) = self.nodes.get_mut(&number) {
                // Where it has just ended, the next turn finds out.
                let _ = node.process.say(&read.to_string());
            }
        }
        Ok(())
    }

    /// Waits up to `limit` for events, processes them, and checks for processes that have exited.
    fn turn(&mut self, limit: Duration) -> Result<(), Failure> {
        if self.place.interrupted.load(Ordering::Relaxed) {
            return Err(Failure::Interrupted);
        }
        let first = self.said.recv_timeout(limit).into_iter();
        let events: Vec<_> = first
            .chain(self.said.try_iter())
            .take(EVENTS_PER_TURN)
            .collect();
        for (client, event) in events {
            self.hear(client, event);
        }
        let mut ended = Vec::new();
        for (number, node) in &mut self.nodes {
            if node.process.ended()?.is_some() {
                ended.push((*number, node.is_leaving));
            }
        }
        for (number, was_asked) in ended {
            self.end(number);
            if !was_asked {
                self.fail(format!("node {number} has ended by itself"));
            }
        }
        Ok(())
    }

    fn hear(&mut self, client: u32, event: Event) {
        let nodes = self.nodes.values_mut();
        if let Some(node) = nodes.into_iter().find(|node| node.client == client) {
            match &event {
                Event::Write(value) => node.begun = Some(*value),
                Event::Acknowledged(value) | Event::Repeated(value) => {
                    node.acknowledged = node.acknowledged.max(Some(*value));
                    node.acknowledgements += 1;
                }
                Event::Settled => node.has_settled = true,
                Event::MayStop => node.may_stop = true,
                Event::Read(number, _) => (node.reading, node.has_read) = (None, Some(*number)),
                Event::Unread(..) => node.reading = None,
                _ => {}
            }
        }
        if let Event::Failed(error) = &event {
            self.fail(format!("client {client} failed: {error}"));
        }
        self.note(client, event);
    }
}

/// What a key of a node is made of.
fn secret(number: u32, key: u32) -> String {
    format!("nemesis node {number} key {key}")
}
