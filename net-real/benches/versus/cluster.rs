//! The systems under test, and a running cluster of one of them.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use crate::log::{Appends, Work};
use crate::member::{self, Status};
use crate::options::Options;
use crate::process::{Process, wait_for};
use crate::protocol::{Command, Role};
use crate::workload::{GRACE, Outcome, State, Workload};
use crate::{Result, etcd, nats};

pub(crate) const MEMBERS: usize = 3;
const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);
/// The time limit for starting a process and for electing a leader.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A cluster is idle if its members write less than `IDLE_BYTES` during `IDLE_TIME`.
const IDLE_TIME: Duration = Duration::from_millis(300);
const IDLE_BYTES: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum System {
    Smalti,
    SmaltiClient,
    Etcd,
    Nats,
    NatsSync,
}

impl System {
    pub(crate) const ALL: [Self; 5] = [
        Self::Smalti,
        Self::SmaltiClient,
        Self::Etcd,
        Self::Nats,
        Self::NatsSync,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Smalti => "smalti",
            Self::SmaltiClient => "smalti-client",
            Self::Etcd => "etcd",
            Self::Nats => "nats",
            Self::NatsSync => "nats-sync",
        }
    }

    pub(crate) fn is_smalti(self) -> bool {
        matches!(self, Self::Smalti | Self::SmaltiClient)
    }

    /// Describes the durability of a write, the encryption and the client.
    pub(crate) fn settings(self) -> &'static str {
        match self {
            Self::Smalti => "syncs on a majority before it replies; TLS; the leader writes",
            Self::SmaltiClient => "syncs on a majority before it replies; TLS; a client writes",
            Self::Etcd => "syncs on a majority before it replies; no TLS; 8 GiB quota",
            Self::Nats => "replies WITHOUT a sync, which is the default; no TLS; 3 replicas",
            Self::NatsSync => "`sync_interval: always`; no TLS; 3 replicas",
        }
    }

    /// Returns the version, or the reason why the system cannot run.
    pub(crate) fn version(self) -> Result<String> {
        let program = match self {
            Self::Smalti | Self::SmaltiClient => return Ok(env!("CARGO_PKG_VERSION").to_owned()),
            Self::Etcd => etcd::PROGRAM,
            Self::Nats | Self::NatsSync => nats::PROGRAM,
        };
        let output = std::process::Command::new(program)
            .arg("--version")
            .output();
        let output = output.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!("`{program}` is not on the PATH; install it first"),
            _ => format!("failed to run `{program}`: {error}"),
        })?;
        // The first line is "etcd Version: 3.4.16" or "nats-server: v2.9.10".
        let text = String::from_utf8(output.stdout)?;
        let word = text.lines().next().and_then(|it| it.rsplit(' ').next());
        let version = word.ok_or_else(|| format!("`{program}` did not print its version"))?;
        let version = version.trim_start_matches('v');
        let numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
        if self == Self::NatsSync && numbers.lt(nats::SYNC_VERSION) {
            let [major, minor] = nats::SYNC_VERSION;
            let reason = format!("it requires `{program}` {major}.{minor} or later, not {version}");
            return Err(reason.into());
        }
        Ok(version.to_owned())
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A directory that is deleted when dropped.
struct Directory(PathBuf);

impl Drop for Directory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("failed to delete {}: {error}", self.0.display());
        }
    }
}

pub(crate) struct Cluster {
    system: System,
    is_log: bool,
    pub(crate) members: Vec<Process>,
    /// The process that writes, or `None` if the leader writes.
    client: Option<Process>,
    /// The client addresses of the etcd or NATS servers.
    servers: Vec<SocketAddr>,
    /// This field is last, so that the processes end before their data is deleted.
    directory: Directory,
}

impl Cluster {
    /// Starts a cluster in a new directory, and waits until it accepts writes.
    pub(crate) fn start(system: System, options: &Options) -> Result<Self> {
        let parent = &options.directory;
        let path = parent.join(format!("versus-{}", std::process::id()));
        fs::create_dir_all(parent)?;
        fs::create_dir(&path)?;
        let mut cluster = Self {
            system,
            is_log: options.is_log,
            members: Vec::new(),
            client: None,
            servers: Vec::new(),
            directory: Directory(path),
        };
        if system.is_smalti() {
            cluster.start_smalti(system)?;
        } else {
            cluster.start_servers(system)?;
        }
        Ok(cluster)
    }

    fn start_smalti(&mut self, system: System) -> Result<()> {
        for number in 0..MEMBERS {
            let config = self.new_config(&number.to_string(), true)?;
            let mut member = start_member(&config)?;
            member.ready(START_TIMEOUT)?;
            self.members.push(member);
        }
        for member in &mut self.members {
            online(member, START_TIMEOUT)?.ok_or("timeout while a member joined")?;
        }
        self.leader()?;
        if system == System::SmaltiClient {
            let role = Role::SmaltiClient {
                bootstrap: self.members[0].ready(START_TIMEOUT)?,
                is_log: self.is_log,
            };
            let mut client = Process::with_role(&role, &self.directory.0.join("client.log"))?;
            client.ready(START_TIMEOUT)?;
            self.client = Some(client);
        }
        Ok(())
    }

    fn new_config(&mut self, name: &str, is_voter: bool) -> Result<member::Config> {
        let first = self.members.first_mut();
        Ok(member::Config {
            address: UdpSocket::bind(ANY_PORT)?.local_addr()?,
            bootstrap: first.map(|it| it.ready(START_TIMEOUT)).transpose()?,
            directory: self.directory.0.join(name),
            is_voter,
            is_log: self.is_log,
        })
    }

    fn start_servers(&mut self, system: System) -> Result<()> {
        let addresses = free_addresses(2 * MEMBERS)?;
        let (clients, peers) = addresses.split_at(MEMBERS);
        for number in 0..MEMBERS {
            let data = self.directory.0.join(number.to_string());
            let command = match system {
                System::Etcd => etcd::server(number, clients, peers, &data),
                _ => nats::server(number, clients, peers, &data, system == System::NatsSync)?,
            };
            let server = Process::start(command, &data.with_extension("log"))?;
            self.members.push(server);
        }
        self.servers = clients.to_vec();
        let role = match system {
            System::Etcd => Role::EtcdClient(clients.to_vec()),
            _ if self.is_log => Role::NatsProducer(clients.to_vec()),
            _ => Role::NatsClient(clients.to_vec()),
        };
        let mut client = Process::with_role(&role, &self.directory.0.join("client.log"))?;
        let ready = client.ready(START_TIMEOUT);
        // The error of a server explains more than the timeout of the client.
        self.check()?;
        self.client = Some(client);
        ready.map(drop)
    }

    /// Returns an error if a process has exited.
    fn check(&mut self) -> Result<()> {
        let mut processes = self.members.iter_mut().chain(&mut self.client);
        processes.try_for_each(Process::check)
    }

    /// Returns the latest status of each member. Only Smalti's members report a status.
    pub(crate) fn statuses(&self) -> Vec<Status> {
        self.members.iter().map(|it| it.reports().status).collect()
    }

    /// Waits until a Smalti member is the leader of three voters, and returns its number. For a
    /// JetStream log, returns the leader at the time when the producer started.
    pub(crate) fn leader(&mut self) -> Result<usize> {
        if !self.system.is_smalti() {
            return Ok(self.writer(None).ready(START_TIMEOUT)?.parse()?);
        }
        let leader = wait_for(START_TIMEOUT, || {
            self.check()?;
            let is_leader = |status: &Status| status.is_leader && status.voters == MEMBERS;
            Ok(self.statuses().iter().position(is_leader))
        })?;
        Ok(leader.ok_or("timeout while waiting for a leader")?)
    }

    /// Runs a workload, and allows it to finish once `may_finish` accepts the members' statuses.
    pub(crate) fn run(
        &mut self,
        workload: Workload,
        may_finish: impl Fn(&[Status]) -> bool,
    ) -> Result<Outcome> {
        let leader = self.client.is_none().then(|| self.leader()).transpose()?;
        self.writer(leader).send(&Command::Run(workload))?;
        let mut awaits_finish = workload.awaits_finish;
        let outcome = wait_for(workload.limit + 2 * GRACE, || {
            self.check()?;
            if awaits_finish && may_finish(&self.statuses()) {
                awaits_finish = false;
                self.writer(leader).send(&Command::Finish)?;
            }
            Ok(self.writer(leader).reports().outcome.take())
        })?;
        Ok(outcome.ok_or("timeout while waiting for the writing process")?)
    }

    /// Returns the client if there is one, and otherwise `member`.
    fn writer(&mut self, member: Option<usize>) -> &mut Process {
        let member = member.map(|number| &mut self.members[number]);
        let writer = self.client.as_mut().or(member);
        writer.expect("a member writes if there is no client")
    }

    /// Starts `appends` on the client if there is one, and otherwise on `member`.
    pub(crate) fn start_appends(&mut self, member: usize, appends: Appends) -> Result<()> {
        self.writer(Some(member)).send(&Command::Append(appends))
    }

    /// Runs a worker in the producer's process, and returns its outcome.
    pub(crate) fn work(&mut self, work: Work, timeout: Duration) -> Result<Outcome> {
        let leader = self.leader()?;
        self.writer(Some(leader)).send(&Command::Work(work))?;
        self.finish_appends(leader, timeout)
    }

    /// Waits for the outcome of [`start_appends`](Self::start_appends).
    pub(crate) fn finish_appends(&mut self, member: usize, timeout: Duration) -> Result<Outcome> {
        let outcome = wait_for(timeout, || {
            self.check()?;
            Ok(self.writer(Some(member)).reports().outcome.take())
        })?;
        Ok(outcome.ok_or("timeout while waiting for the producer")?)
    }

    /// Starts a process that consumes the log from its oldest message.
    pub(crate) fn start_consumer(&mut self) -> Result<Process> {
        let role = if self.system.is_smalti() {
            Role::LogConsumer(self.members[0].ready(START_TIMEOUT)?)
        } else {
            Role::NatsConsumer(self.servers.clone())
        };
        let mut consumer = Process::with_role(&role, &self.directory.0.join("consumer.log"))?;
        consumer.ready(START_TIMEOUT)?;
        Ok(consumer)
    }

    /// Returns the number of the member from which `consumer` reads.
    pub(crate) fn source(&self, consumer: &mut Process) -> Result<usize> {
        let source = consumer.ready(START_TIMEOUT)?;
        if !self.system.is_smalti() {
            return Ok(source.parse()?);
        }
        // The address of a member starts with its id.
        let is_source = |address: &String| address.starts_with(source.as_str());
        let mut members = self.members.iter();
        let number = members.position(|it| it.reports().ready.as_ref().is_some_and(is_source));
        Ok(number.ok_or("the consumer's source is not a member")?)
    }

    /// Returns the mean of [`Process::written`] over the members.
    pub(crate) fn written(&self) -> Result<u64> {
        let total: Result<u64> = self.members.iter().map(Process::written).sum();
        Ok(total? / MEMBERS as u64)
    }

    /// Waits until the members have stopped writing. Returns `false` after `timeout`.
    pub(crate) fn settle(&mut self, timeout: Duration) -> Result<bool> {
        let idle = wait_for(timeout, || {
            self.check()?;
            let before = self.written()?;
            std::thread::sleep(IDLE_TIME);
            Ok((self.written()? - before < IDLE_BYTES).then_some(()))
        })?;
        Ok(idle.is_some())
    }

    /// Returns the disk space of the largest data directory, in bytes.
    pub(crate) fn disk_usage(&self) -> Result<u64> {
        (0..MEMBERS).try_fold(0, |largest, number| {
            Ok(allocated(&self.directory.0.join(number.to_string()))?.max(largest))
        })
    }

    /// Returns the resident memory of a process that holds `state` in a `BTreeMap`, in bytes.
    pub(crate) fn baseline_memory(&self, state: State) -> Result<u64> {
        let log = self.directory.0.join("baseline.log");
        let mut process = Process::with_role(&Role::Baseline(state), &log)?;
        process.ready(START_TIMEOUT)?;
        process.memory()
    }

    /// Kills and restarts a Smalti follower. Returns the time until it is online, or `None` after
    /// `timeout`.
    pub(crate) fn restart(&mut self, timeout: Duration) -> Result<Option<Duration>> {
        let follower = (self.leader()? + 1) % MEMBERS;
        self.restart_member(follower, timeout)
    }

    /// Restarts a Smalti member or a server of a JetStream log. Returns the time until it has
    /// caught up. After `timeout`, the result is `None` for Smalti and an error for NATS.
    pub(crate) fn restart_member(
        &mut self,
        number: usize,
        timeout: Duration,
    ) -> Result<Option<Duration>> {
        self.members[number].restart()?;
        if self.system.is_smalti() {
            return online(&mut self.members[number], timeout);
        }
        // A new producer waits until all replicas are current, and connects to the new leader.
        let (start, producer) = (Instant::now(), self.writer(None));
        producer.restart()?;
        producer.ready(timeout)?;
        Ok(Some(start.elapsed()))
    }

    /// Starts a new Smalti member. Returns the time until it is online, or `None` after
    /// `timeout`.
    ///
    /// The member does not vote, so that it can be removed without affecting later phases.
    pub(crate) fn join(&mut self, timeout: Duration) -> Result<Option<Duration>> {
        let config = self.new_config("joiner", false)?;
        fs::create_dir(&config.directory)?;
        let _directory = Directory(config.directory.clone());
        let mut member = start_member(&config)?;
        online(&mut member, timeout)
    }
}

fn start_member(config: &member::Config) -> Result<Process> {
    let log = config.directory.with_extension("log");
    Process::with_role(&Role::Member(config.clone()), &log)
}

/// Waits until a member has applied all acknowledged writes, and returns the elapsed time.
fn online(member: &mut Process, timeout: Duration) -> Result<Option<Duration>> {
    let start = Instant::now();
    wait_for(timeout, || {
        member.check()?;
        Ok(member.reports().status.is_online.then(|| start.elapsed()))
    })
}

/// Returns distinct TCP addresses that are currently unused.
fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let listeners = (0..count).map(|_| TcpListener::bind(ANY_PORT));
    let listeners = listeners.collect::<io::Result<Vec<_>>>()?;
    listeners.iter().map(TcpListener::local_addr).collect()
}

/// Returns the disk space of a file or a directory tree in bytes, like `du`.
fn allocated(path: &Path) -> io::Result<u64> {
    let metadata = match fs::symlink_metadata(path) {
        // A running server may delete a file at any time.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        result => result?,
    };
    let mut bytes = metadata.blocks() * 512;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            bytes += allocated(&entry?.path())?;
        }
    }
    Ok(bytes)
}
