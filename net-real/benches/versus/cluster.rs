//! The running processes of one system.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use crate::consumer::Received;
use crate::node::member::{self, Status};
use crate::options::Options;
use crate::process::{Process, wait_for};
use crate::protocol::{Command, Role, Target};
use crate::system::{Service, System};
use crate::values::State;
use crate::wide_area::{Host, WideArea};
use crate::workload::{GRACE, Outcome, Workload};
use crate::{Result, etcd, nats};

pub(crate) const MEMBERS: usize = 3;
const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);
/// The time limit for starting a process and for electing a leader.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A cluster is idle if its members write less than `IDLE_BYTES` during `IDLE_TIME`.
const IDLE_TIME: Duration = Duration::from_millis(150);
const IDLE_BYTES: u64 = 50_000;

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
    service: Service,
    /// The servers. For messaging, the only member is Smalti's handler or a NATS server.
    pub(crate) members: Vec<Process>,
    /// The process that sends the requests, or `None` if a member sends them.
    client: Option<Process>,
    /// The process that watches the map, or consumes the log or the stream.
    consumer: Option<Process>,
    /// The process that answers requests through the NATS server.
    responder: Option<Process>,
    /// The process that writes batches alongside the client.
    importer: Option<Process>,
    /// The network between the processes, or `None` for loopback.
    wide_area: Option<WideArea>,
    /// The client addresses of the etcd or NATS servers.
    pub(crate) servers: Vec<SocketAddr>,
    /// This field is last, so that the processes end before their data is deleted.
    directory: Directory,
}

impl Cluster {
    /// Starts a cluster in a new directory, and waits until it accepts requests.
    pub(crate) fn start(system: System, service: Service, options: &Options) -> Result<Self> {
        let wide_area = (service == Service::DistantMaps).then(|| WideArea::create(options.rtt));
        let wide_area = wide_area.transpose()?;
        let parent = &options.directory;
        let path = parent.join(format!("versus-{}", std::process::id()));
        fs::create_dir_all(parent)?;
        fs::create_dir(&path)?;
        let mut cluster = Self {
            system,
            service,
            members: Vec::new(),
            client: None,
            consumer: None,
            responder: None,
            importer: None,
            wide_area,
            servers: Vec::new(),
            directory: Directory(path),
        };
        match (system.is_smalti(), service) {
            (true, Service::Messaging) => {
                let handler = cluster.spawn(&Role::Handler, "handler")?;
                cluster.members.push(handler);
            }
            (true, _) => cluster.start_members()?,
            (false, Service::Messaging) => {
                cluster.start_servers(1, 0)?;
                let role = Role::Responder(cluster.servers[0]);
                cluster.responder = Some(cluster.spawn(&role, "responder")?);
            }
            (false, _) => cluster.start_servers(MEMBERS, MEMBERS)?,
        }
        if system != System::Smalti {
            cluster.start_clients(1)?;
        }
        Ok(cluster)
    }

    fn start_members(&mut self) -> Result<()> {
        for number in 0..MEMBERS {
            let mut config = self.new_config(&number.to_string(), true)?;
            config.address.set_ip(self.ip(Host(number)));
            let mut member = self.start_member(Host(number), &config)?;
            member.ready(START_TIMEOUT)?;
            self.members.push(member);
        }
        for member in &mut self.members {
            online(member, START_TIMEOUT)?.ok_or("timeout while a member joined")?;
        }
        self.leader().map(drop)
    }

    fn ip(&self, host: Host) -> IpAddr {
        match self.wide_area {
            Some(_) => host.address().into(),
            None => Ipv4Addr::LOCALHOST.into(),
        }
    }

    fn start_on(&self, host: Host, command: std::process::Command, log: &Path) -> Result<Process> {
        match self.wide_area {
            Some(_) => Process::start(host.wrap(&command), log),
            None => Process::start(command, log),
        }
    }

    fn start_member(&self, host: Host, config: &member::Config) -> Result<Process> {
        let log = config.directory.with_extension("log");
        self.start_on(host, Role::Member(config.clone()).command()?, &log)
    }

    fn new_config(&mut self, name: &str, is_voter: bool) -> Result<member::Config> {
        let first = self.members.first_mut();
        Ok(member::Config {
            address: UdpSocket::bind(ANY_PORT)?.local_addr()?,
            bootstrap: first.map(|it| it.ready(START_TIMEOUT)).transpose()?,
            directory: self.directory.0.join(name),
            is_voter,
            service: self.service,
        })
    }

    fn start_servers(&mut self, count: usize, peers: usize) -> Result<()> {
        let mut addresses = free_addresses(count + peers)?;
        for (number, address) in addresses.iter_mut().enumerate() {
            address.set_ip(self.ip(Host(number % count)));
        }
        let (clients, peers) = addresses.split_at(count);
        for number in 0..count {
            let data = self.directory.0.join(number.to_string());
            let syncs = self.system == System::NatsSync;
            let command = match self.system {
                System::Etcd => etcd::server(number, clients, peers, &data),
                _ => nats::server(number, clients, peers, &data, syncs)?,
            };
            let server = self.start_on(Host(number), command, &data.with_extension("log"))?;
            self.members.push(server);
        }
        self.servers = clients.to_vec();
        Ok(())
    }

    /// Starts a process, and waits until it is ready.
    fn spawn(&mut self, role: &Role, name: &str) -> Result<Process> {
        self.spawn_on(Host::CLIENT, role, name)
    }

    fn spawn_on(&mut self, host: Host, role: &Role, name: &str) -> Result<Process> {
        let log = self.directory.0.join(format!("{name}.log"));
        let mut process = self.start_on(host, role.command()?, &log)?;
        let ready = process.ready(START_TIMEOUT);
        // The error of a server explains more than the timeout of its client.
        self.check()?;
        ready.map(|_| process)
    }

    fn target(&mut self) -> Result<Target> {
        Ok(match self.system {
            System::Smalti | System::SmaltiClient => {
                Target::Smalti(self.members[0].ready(START_TIMEOUT)?)
            }
            System::SmaltiCli => Target::SmaltiCli(self.members[0].ready(START_TIMEOUT)?),
            System::Etcd => Target::Etcd(self.servers.clone()),
            System::Nats | System::NatsSync => Target::Nats(self.servers.clone()),
        })
    }

    /// Replaces the client process with a process that runs each workload on `count` clients.
    pub(crate) fn start_clients(&mut self, count: usize) -> Result<()> {
        self.client = None;
        let role = Role::Clients(self.target()?, self.service, count);
        self.client = Some(self.spawn(&role, "client")?);
        Ok(())
    }

    /// Replaces the client of etcd or NATS with one whose connection survives the leader.
    pub(crate) fn start_follower_client(&mut self) -> Result<()> {
        self.client = None;
        let role = Role::FollowerClient(self.target()?);
        self.client = Some(self.spawn(&role, "client")?);
        Ok(())
    }

    pub(crate) fn start_importer(&mut self) -> Result<()> {
        let role = Role::Clients(self.target()?, self.service, 1);
        self.importer = Some(self.spawn_on(Host::IMPORTER, &role, "importer")?);
        Ok(())
    }

    fn importer(&mut self) -> Result<&mut Process> {
        Ok(self.importer.as_mut().ok_or("no importer is running")?)
    }

    /// Starts a workload on the importer, which runs until [`finish_import`](Self::finish_import).
    pub(crate) fn begin_import(&mut self, workload: Workload) -> Result<()> {
        self.importer()?.send(&Command::Run(workload))
    }

    pub(crate) fn finish_import(&mut self) -> Result<Outcome> {
        self.importer()?.send(&Command::Finish)?;
        let outcome = wait_for(GRACE, || {
            self.check()?;
            Ok(self.importer()?.reports().outcome.take())
        })?;
        Ok(outcome.ok_or("timeout while waiting for the importer")?)
    }

    /// Starts the consumer. A consumer of a log starts with the oldest message.
    pub(crate) fn start_consumer(&mut self) -> Result<()> {
        self.stop_consumer();
        let role = Role::Consumer(self.target()?, self.service);
        self.consumer = Some(self.spawn(&role, "consumer")?);
        Ok(())
    }

    pub(crate) fn stop_consumer(&mut self) {
        self.consumer = None;
    }

    fn consumer(&mut self) -> Result<&mut Process> {
        Ok(self.consumer.as_mut().ok_or("no consumer is running")?)
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        let others = [
            &mut self.client,
            &mut self.consumer,
            &mut self.responder,
            &mut self.importer,
        ];
        self.members.iter_mut().chain(others.into_iter().flatten())
    }

    /// Returns an error if a process has exited.
    fn check(&mut self) -> Result<()> {
        self.processes().try_for_each(Process::check)
    }

    /// Returns the total CPU time of all running processes.
    pub(crate) fn cpu_time(&mut self) -> Result<Duration> {
        self.processes().map(|it| it.cpu_time()).sum()
    }

    /// Returns the latest status of each member. Only Smalti's members report a status.
    pub(crate) fn statuses(&self) -> Vec<Status> {
        self.members.iter().map(|it| it.reports().status).collect()
    }

    /// Waits until a Smalti member is the leader of three voters, and returns its number. For the
    /// other systems, returns the leader at the time when the client started.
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
        self.begin(leader, workload)?;
        self.finish(leader, workload, may_finish)
    }

    /// Starts a workload on the client if there is one, and otherwise on `member`.
    pub(crate) fn begin(&mut self, member: Option<usize>, workload: Workload) -> Result<()> {
        self.writer(member).send(&Command::Run(workload))
    }

    /// Waits for the outcome of the workload that [`begin`](Self::begin) has started.
    pub(crate) fn finish(
        &mut self,
        member: Option<usize>,
        workload: Workload,
        may_finish: impl Fn(&[Status]) -> bool,
    ) -> Result<Outcome> {
        let mut awaits_finish = workload.awaits_finish;
        let outcome = wait_for(workload.limit + 2 * GRACE, || {
            self.check()?;
            if awaits_finish && may_finish(&self.statuses()) {
                awaits_finish = false;
                self.writer(member).send(&Command::Finish)?;
            }
            Ok(self.writer(member).reports().outcome.take())
        })?;
        Ok(outcome.ok_or("timeout while waiting for the writing process")?)
    }

    /// Returns the client if there is one, and otherwise `member`.
    fn writer(&mut self, member: Option<usize>) -> &mut Process {
        let member = member.map(|number| &mut self.members[number]);
        let writer = self.client.as_mut().or(member);
        writer.expect("a member writes if there is no client")
    }

    /// Waits until the consumer has received `count` messages in total or has stopped receiving.
    pub(crate) fn receive(&mut self, count: u64, timeout: Duration) -> Result<Received> {
        self.consumer()?.send(&Command::Expect(count))?;
        let received = wait_for(timeout, || {
            self.check()?;
            Ok(self.consumer()?.reports().received.take())
        })?;
        Ok(received.ok_or("timeout while waiting for the consumer")?)
    }

    /// Returns the number of the member from which the consumer reads the log.
    pub(crate) fn source(&mut self) -> Result<usize> {
        let source = self.consumer()?.ready(START_TIMEOUT)?;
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
        Ok(total? / self.members.len() as u64)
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
    pub(crate) fn baseline_memory(&mut self, state: State) -> Result<u64> {
        self.spawn(&Role::Baseline(state), "baseline")?.memory()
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
        let start = Instant::now();
        let producer = self.writer(None);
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
        let mut member = self.start_member(Host::CLIENT, &config)?;
        online(&mut member, timeout)
    }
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
