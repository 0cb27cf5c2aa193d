//! A simulation, as users set it up and run it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_core::discovery::PeerAddr;
use smalti_core::network::{Backend, Error as NetworkError};
use smalti_core::runtime::Variation;
use smalti_core::{Network, NetworkBuilder};

use super::control::Control;
use super::deployment::Settings;
use super::error::{Cause, SimulationError};
use super::nat::{Nat, Router};
use super::operations::OperationId;
use super::places::first_address_of;
use super::pulse::Pulse;
use super::report::Report;
use super::running::Running;
use super::warm::WarmStart;
use super::{determinism, variation};
use crate::faults::{Fault, FaultPlan, FaultSchedule};
use crate::names::Names;
use crate::reduced::Reduced;
use crate::rng::Streams;
use crate::time::SimTime;
use crate::trace::Trace;
use crate::{Coverage, NodeIndex};

/// What an application returns. Any error converts by `?`.
pub type AppResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// The port on which the nodes of hosts listen.
pub const PORT: u16 = 4_400;

/// How long a run may last by default, in simulated time.
const DURATION_DEFAULT: Duration = Duration::from_secs(300);

pub(super) type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;
/// The application that a host runs on each start.
pub(super) type App = Rc<dyn Fn(Arc<dyn Backend>, Key) -> LocalFuture<AppResult>>;
pub(super) type Script = Rc<dyn Fn(Control) -> LocalFuture<()>>;

/// The key with which the node of a host starts.
#[derive(Clone, Copy)]
pub(super) enum Key {
    /// The key that is derived from the seed and the host name, on the first start.
    New,
    /// The same key, on a later start.
    Retained,
    /// The key in the data directory, or else a new random key.
    Generated,
}

pub(super) struct Host {
    pub(super) name: Arc<str>,
    pub(super) awaited: bool,
    /// Other hosts list this host by its node id, so its key must not change.
    pub(super) is_listed: bool,
    /// The host has no node, and fault plans do not crash it.
    pub(super) is_client: bool,
    /// Set if the host belongs to a deployment.
    pub(super) deployment: Option<Arc<Settings>>,
    pub(super) app: App,
}

/// Hosts in a network, and what goes wrong. See the [module](crate::cluster).
///
/// A run is a function of the seed, the hosts and the faults. It ends when all hosts' applications have
/// returned `Ok` and the script has ended, or at the first failure.
pub struct Simulation {
    pub(super) seed: u64,
    pub(super) network: NetworkId,
    pub(super) hosts: Vec<Host>,
    pub(super) plan: FaultPlan,
    pub(super) faults_until: Option<Duration>,
    pub(super) schedule: Option<FaultSchedule>,
    /// Whether the faults that the script asks for strike.
    pub(super) heeds_script: bool,
    /// What of the run is to happen, where not all is.
    pub(super) reduced: Option<Reduced>,
    /// The operations that take place, where not all do.
    pub(super) operations: Option<BTreeSet<OperationId>>,
    /// Whether hosts have no bootstrap peers and find each other by themselves.
    pub(super) are_near: bool,
    /// The hosts behind routers.
    nats: Vec<(String, Nat)>,
    pub(super) coverage_points: Vec<&'static str>,
    pub(super) states_may_differ: bool,
    pub(super) has_tokio_timers: bool,
    pub(super) has_stable_keys: bool,
    has_production_settings: bool,
    pub(super) warm_start: Option<WarmStart>,
    pub(super) script: Option<Script>,
    pub(super) duration: Duration,
    pub(super) recorded: Range<u64>,
    pub(super) pulse: Arc<Pulse>,
    #[cfg(feature = "full")]
    pub(super) over_quic: bool,
    #[cfg(feature = "full")]
    pub(super) real_stores: bool,
}

impl std::fmt::Debug for Simulation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation").finish_non_exhaustive()
    }
}

impl Simulation {
    /// A simulation without hosts and without faults. Packets take 5 ms at least and 10 ms on average.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            network: NetworkId::from("simulation"),
            hosts: Vec::new(),
            plan: FaultPlan::default(),
            faults_until: None,
            schedule: None,
            heeds_script: true,
            reduced: None,
            operations: None,
            are_near: false,
            nats: Vec::new(),
            coverage_points: Vec::new(),
            states_may_differ: false,
            has_tokio_timers: true,
            has_stable_keys: false,
            has_production_settings: false,
            warm_start: None,
            script: None,
            duration: DURATION_DEFAULT,
            recorded: 0..0,
            pulse: Arc::default(),
            #[cfg(feature = "full")]
            over_quic: false,
            #[cfg(feature = "full")]
            real_stores: false,
        }
    }

    /// A simulation that goes on from `warm_start`, in the same network and with the same kind of stores. Hosts are added as ever. One that has the name of
    /// a host of the warm start is that host, started again; the others are new. All that happens from here on follows from `seed`, and the time of the run
    /// begins at zero.
    #[must_use]
    pub fn from_warm_start(warm_start: &WarmStart, seed: u64) -> Self {
        Self {
            network: warm_start.network(),
            warm_start: Some(warm_start.clone()),
            #[cfg(feature = "full")]
            real_stores: warm_start.has_real_stores(),
            ..Self::new(seed)
        }
    }

    /// Runs each host only when something is due on it, which is faster. Tokio does not tell when its timers are due, so applications must do without
    /// them: they wait by [`Network::clock`], and tests also by [`sleep`](crate::sleep) and [`timeout`](crate::timeout). A timer of `tokio::time` fails the run.
    /// `tokio::spawn` and `tokio::time::Instant` work as ever.
    ///
    /// It changes nothing where the hosts speak real QUIC.
    #[must_use]
    pub const fn without_tokio_timers(mut self) -> Self {
        self.has_tokio_timers = false;
        self
    }

    /// Lets the nodes speak QUIC with each other as in production, with TLS and all, over the simulated
    /// network. It is several times slower; what it shows beyond is what only the real transport does.
    #[cfg(feature = "full")]
    #[must_use]
    pub const fn over_quic(mut self) -> Self {
        self.over_quic = true;
        self
    }

    /// Lets nodes with a data directory keep it in the store of production, on files of the simulated disk, which tear
    /// and lose sectors of what was not synced. As [`over_quic`](Self::over_quic) does, at a smaller price.
    #[cfg(feature = "full")]
    #[must_use]
    pub const fn with_real_stores(mut self) -> Self {
        self.real_stores = true;
        self
    }

    /// Gives the hosts that are added from now on no bootstrap peer. They find each other by themselves, within a second, as nodes do in one local network.
    #[must_use]
    pub const fn without_bootstrap(mut self) -> Self {
        self.are_near = true;
        self
    }

    /// Lets every host retain its key when it restarts, as if the key were configured.
    ///
    /// By default, a host without a data directory restarts with a new key, as in production. The
    /// exception is the first host, which the other hosts list by its node id. This setting does
    /// not apply to [deployments](Self::deployment).
    #[must_use]
    pub const fn with_stable_keys(mut self) -> Self {
        self.has_stable_keys = true;
        self
    }

    /// Runs the nodes with the default settings of production.
    ///
    /// By default, the seed selects a [`Variation`] with frequent snapshots, a short log, small
    /// chunks and queues, and delayed writes, so that a short test reaches rarely executed code.
    /// Use this method if a test measures performance or depends on the value of a default.
    #[must_use]
    pub const fn with_production_settings(mut self) -> Self {
        self.has_production_settings = true;
        self
    }

    /// Returns the default settings that the seed replaces.
    pub(crate) fn variation(&self) -> Variation {
        match self.has_production_settings {
            true => Variation::default(),
            false => variation::generate(&Streams::new(self.seed)),
        }
    }

    /// Puts the host called `name` behind a router that translates its port, and lets in only some packets. Others reach its node through a
    /// [relay](NetworkBuilder::with_relaying).
    #[must_use]
    pub fn behind(mut self, name: &str, nat: Nat) -> Self {
        self.nats.push((name.to_owned(), nat));
        self
    }

    /// The routers of all hosts that have one.
    pub(super) fn routers(&self) -> BTreeMap<NodeIndex, Router> {
        let router = |(name, nat): &(String, Nat)| {
            let place = self.hosts.iter().position(|host| *host.name == **name);
            let place = place.unwrap_or_else(|| panic!("no host is called {name}"));
            (NodeIndex(place as u32), Router::new(*nat))
        };
        self.nats.iter().map(router).collect()
    }

    /// The network that the hosts' nodes are in. Default: one named `simulation`.
    #[must_use]
    pub fn network(mut self, network: impl Into<NetworkId>) -> Self {
        self.network = network.into();
        self
    }

    /// Adds a host that runs `app`, from its beginning at each start of the host. The run waits for it to
    /// return `Ok`. The node lives on after it, so that the others still find it, unless the application has
    /// shut it down.
    ///
    /// The node bootstraps from the first host. Its first key is derived from the seed and the
    /// name. Without a data directory, it [restarts with a new key](Self::with_stable_keys).
    #[must_use]
    pub fn host<F>(self, name: &str, app: impl Fn(Network) -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.host_with(name, |builder| builder, app)
    }

    /// As [`host`](Self::host), with a node configured by `configure`, which is given a builder that has key,
    /// address and bootstrap peer already.
    #[must_use]
    pub fn host_with<F>(
        self,
        name: &str,
        configure: impl Fn(NetworkBuilder) -> NetworkBuilder + 'static,
        app: impl Fn(Network) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        let app = give_node(app);
        self.add_network_host(name, true, configure, app)
    }

    /// Adds a host whose application need not return: the run does not wait for it.
    #[must_use]
    pub fn service<F>(self, name: &str, app: impl Fn(Network) -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.service_with(name, |builder| builder, app)
    }

    /// As [`service`](Self::service), with a node configured by `configure`.
    #[must_use]
    pub fn service_with<F>(
        self,
        name: &str,
        configure: impl Fn(NetworkBuilder) -> NetworkBuilder + 'static,
        app: impl Fn(Network) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        let app = give_node(app);
        self.add_network_host(name, false, configure, app)
    }

    /// As [`service_with`](Self::service_with), of an application that is told why its node could not be started, such as
    /// for a disk that failed meanwhile. Elsewhere that fails the run.
    #[must_use]
    pub fn service_with_start_errors<F>(
        self,
        name: &str,
        configure: impl Fn(NetworkBuilder) -> NetworkBuilder + 'static,
        app: impl Fn(Result<Network, NetworkError>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.add_network_host(name, false, configure, app)
    }

    /// Adds a host without a Smalti node, which reaches services through [sockets](crate::net).
    ///
    /// The run waits for `app` to return `Ok`. A [fault plan](Self::faults) partitions and pauses a
    /// client but never crashes one, because a client usually holds the expectations of the test.
    /// A [script](Control::crash) can crash a client.
    #[must_use]
    pub fn client<F>(mut self, name: &str, app: impl Fn() -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.hosts.push(Host {
            name: name.into(),
            awaited: true,
            is_listed: false,
            is_client: true,
            deployment: None,
            app: Rc::new(move |_, _| Box::pin(app())),
        });
        self
    }

    /// Returns whether the fault crashes or restarts a [client](Self::client).
    pub(super) fn restarts_client(&self, fault: &Fault) -> bool {
        let (Fault::Crash(node) | Fault::CrashAfter(node, _) | Fault::Restart(node)) = fault else {
            return false;
        };
        let host = self.hosts.get(node.0 as usize);
        host.is_some_and(|host| host.is_client)
    }

    /// Adds a host without a node: `app` is given the bare runtime, to test what is built on it.
    #[must_use]
    pub fn host_on_runtime<F>(
        mut self,
        name: &str,
        app: impl Fn(Arc<dyn Backend>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        let app: App = Rc::new(move |runtime, _| Box::pin(app(runtime)));
        self.hosts.push(Host {
            name: name.into(),
            awaited: true,
            is_listed: false,
            is_client: false,
            deployment: None,
            app,
        });
        self
    }

    /// Draws the run's faults from `plan`, by the seed.
    #[must_use]
    pub fn faults(mut self, plan: FaultPlan) -> Self {
        self.plan = plan;
        self
    }

    /// Injects the faults of the [`FaultPlan::swarm`] plan that this simulation's seed selects.
    ///
    /// Each seed enables a different combination of packet loss, partitions, crashes, pauses and
    /// clock errors. This replaces any plan set with [`faults`](Self::faults). To adjust the plan,
    /// start from [`FaultPlan::for_seed`].
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::{Simulation, check};
    ///
    /// check(4, |seed| Simulation::new(seed).swarm_faults().host("a", |_| async { Ok(()) }));
    /// ```
    #[must_use]
    pub fn swarm_faults(self) -> Self {
        let plan = FaultPlan::for_seed(self.seed);
        self.faults(plan)
    }

    /// Until when faults of the plan come and go; by then all is well again, but for the network's
    /// loss and latency. Default: half of the run's [`duration`](Self::duration).
    #[must_use]
    pub fn faults_until(mut self, until: Duration) -> Self {
        self.faults_until = Some(until);
        self
    }

    /// Lets exactly these faults strike, and none of the plan.
    #[must_use]
    pub fn fault_schedule(mut self, schedule: FaultSchedule) -> Self {
        self.schedule = Some(schedule);
        self
    }

    /// Lets exactly these faults strike, and none that the script asks for: [those of an earlier run](Report::fault_schedule), or some of them.
    #[must_use]
    pub fn with_fault_schedule(mut self, schedule: FaultSchedule) -> Self {
        self.heeds_script = false;
        self.fault_schedule(schedule)
    }

    /// Lets only that happen of the run which is in `reduced`. Faults that the script asks for do not strike: they are in there.
    #[must_use]
    pub(crate) fn reduced_to(mut self, reduced: &Reduced) -> Self {
        self.reduced = Some(reduced.clone());
        self.only_operations(reduced.operations.clone())
            .with_fault_schedule(reduced.faults.clone())
    }

    /// Lets the run last no longer than this, and than it does anyway.
    #[must_use]
    pub(crate) fn for_at_most(mut self, limit: Duration) -> Self {
        self.duration = self.duration.min(limit);
        self
    }

    /// How long the run may last, in simulated time. Default: 300 s.
    #[must_use]
    pub const fn duration(mut self, limit: Duration) -> Self {
        self.duration = limit;
        self
    }

    /// Runs `script` beside the hosts, on none of them; the run waits for it to end. It waits by
    /// [`Control::sleep`] and [`Control::wait_until`] alone: it has no executor of its own.
    #[must_use]
    pub fn script<F>(mut self, script: impl Fn(Control) -> F + 'static) -> Self
    where
        F: Future<Output = ()> + 'static,
    {
        self.script = Some(Rc::new(move |control| Box::pin(script(control))));
        self
    }

    /// Names states that matter and are seldom [reached](crate::reached()). [`check`](crate::check()) and campaigns say which of them no seed has reached.
    #[must_use]
    pub fn coverage_points(mut self, states: impl IntoIterator<Item = &'static str>) -> Self {
        self.coverage_points.extend(states);
        self
    }

    /// Does not compare what the members of groups hold. By default a run fails where two of them hold different states after the same entries, as their
    /// snapshots show. Equal states have several forms where a snapshot has the order of a hashed map, or where an application runs in two versions.
    #[must_use]
    pub const fn states_may_differ(mut self) -> Self {
        self.states_may_differ = true;
        self
    }

    /// Enables only these [operations](crate::operation_enabled), for example a subset of the
    /// operations of an [earlier run](Report::operations).
    #[must_use]
    pub fn only_operations(mut self, operations: BTreeSet<OperationId>) -> Self {
        self.operations = Some(operations);
        self
    }

    /// How many hosts it has.
    #[cfg(feature = "campaign")]
    pub(crate) fn hosts(&self) -> u32 {
        u32::try_from(self.hosts.len()).unwrap_or(u32::MAX)
    }

    /// Keeps the events numbered within `events` as text, in [`Report::trace`].
    #[must_use]
    pub const fn record_lines(mut self, events: Range<u64>) -> Self {
        self.recorded = events;
        self
    }

    pub(crate) fn host_names(&self) -> Vec<String> {
        self.hosts
            .iter()
            .map(|host| host.name.to_string())
            .collect()
    }

    /// What the hosts are called whose nodes have these ids.
    pub(crate) fn names(&self) -> Names {
        let hosts = self.hosts.iter();
        Names::new(hosts.map(|host| (self.peer_id(&host.name), &*host.name)))
    }

    /// Where a run of it is.
    pub(crate) fn pulse(&self) -> Arc<Pulse> {
        self.pulse.clone()
    }

    /// Returns the key with which the node of the host first starts.
    #[must_use]
    pub fn secret_key(&self, name: &str) -> SecretKey {
        let new = || SecretKey::from_bytes(Streams::new(self.seed).seed(&format!("key of {name}")));
        let kept = self.warm_start.as_ref().and_then(|it| it.key_of(name));
        kept.unwrap_or_else(new)
    }

    /// Returns the id with which the node of the host first starts.
    ///
    /// A restart [may change the id](Self::with_stable_keys).
    #[must_use]
    pub fn peer_id(&self, name: &str) -> PeerId {
        self.secret_key(name).peer_id()
    }

    /// Where the host's node listens; `None` for a name that no host has.
    #[must_use]
    pub fn address(&self, name: &str) -> Option<SocketAddr> {
        let place = self.hosts.iter().position(|host| &*host.name == name)?;
        Some(socket_address(u32::try_from(place).ok()?))
    }

    /// Runs the simulation, from its beginning, on this thread. It brings its own executors, so it is called
    /// from plain code, such as a `#[test]`, and never from within a task.
    ///
    /// # Errors
    /// [`SimulationError`], with the report of what happened until then.
    pub fn run(&self) -> Result<Report, SimulationError> {
        self.run_recording(self.recorded.clone())
    }

    /// Runs the simulation, and keeps what it leaves on the hosts, for other simulations to [go on from](Self::from_warm_start).
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub fn run_to_warm_start(&self) -> Result<WarmStart, SimulationError> {
        Running::start(self, self.recorded.clone())?.run_to_warm_start()
    }

    /// Runs the simulation, and adds the items of a timeline to the report.
    pub(crate) fn run_for_timeline(&self) -> Result<Report, SimulationError> {
        Running::start(self, 0..0)?.with_recording().run()
    }

    pub(super) fn run_recording(&self, events: Range<u64>) -> Result<Report, SimulationError> {
        Running::start(self, events)?.run()
    }

    /// Runs the simulation twice and compares the traces.
    ///
    /// The second run sees any changes that the first run has made to state that the closures of
    /// the hosts capture. If the test has such state, use [`check`](crate::check()), which builds
    /// a new simulation for each run.
    ///
    /// # Errors
    /// Fails if the first run fails, or with [`Cause::NotReplayable`] if the traces differ.
    pub fn run_twice(&self) -> Result<Report, SimulationError> {
        let first = self.run()?;
        determinism::compare(&first, || self).map(|()| first)
    }

    fn add_network_host<F>(
        mut self,
        name: &str,
        awaited: bool,
        configure: impl Fn(NetworkBuilder) -> NetworkBuilder + 'static,
        app: impl Fn(Result<Network, NetworkError>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        let key = self.secret_key(name);
        let place = u32::try_from(self.hosts.len()).expect("there are fewer hosts than addresses");
        let is_node = |host: &&mut Host| host.deployment.is_none() && !host.is_client;
        let first = self.hosts.iter_mut().find(is_node);
        let first = first.filter(|_| !self.are_near).map(|first| {
            first.is_listed = true;
            first.name.clone()
        });
        let bootstrap =
            first.map(|first| PeerAddr::new(self.peer_id(&first), self.address(&first)));
        let network = self.network;
        let app = Rc::new(app);
        let configure = Rc::new(configure);
        let app: App = Rc::new(move |runtime, start| {
            let builder = NetworkBuilder::new(network);
            let builder = match start {
                Key::New => builder.with_new_secret_key(key.clone()),
                Key::Retained => builder.with_secret_key(key.clone()),
                Key::Generated => builder,
            };
            let builder = builder
                .with_addresses([socket_address(place)])
                .with_bootstrap(bootstrap.clone());
            let (builder, app) = (configure(builder), app.clone());
            Box::pin(async move {
                let network = builder.build_on(runtime.clone()).await;
                if let Ok(kept) = network.clone() {
                    let keep = async move {
                        std::future::pending::<()>().await;
                        drop(kept);
                    };
                    runtime.spawn("keep the node", Box::pin(keep));
                }
                app(network).await
            })
        });
        self.hosts.push(Host {
            name: name.into(),
            awaited,
            is_listed: false,
            is_client: false,
            deployment: None,
            app,
        });
        self
    }

    /// Why it cannot run as it is set up.
    pub(super) fn flaw(&self) -> Option<String> {
        #[cfg(feature = "full")]
        if let Some(warm_start) = &self.warm_start
            && (self.over_quic || self.real_stores)
            && !warm_start.has_real_stores()
        {
            let why = "real stores cannot read those of the warm start: make it `with_real_stores`";
            return Some(why.to_owned());
        }
        let mut names = BTreeSet::new();
        let name = &self
            .hosts
            .iter()
            .find(|host| !names.insert(&host.name))?
            .name;
        Some(format!(
            "two hosts are called {name:?}: give each a name of its own"
        ))
    }

    pub(super) fn failed_to_set_up(&self, why: String) -> SimulationError {
        let report = Report {
            seed: self.seed,
            trace_hash: 0,
            events: 0,
            time: SimTime::ZERO,
            hosts: Vec::new(),
            faults: Vec::new(),
            effects: Vec::new(),
            operations: Vec::new(),
            coverage: Coverage::default(),
            trace: Trace::new(),
            milestones: BTreeSet::new(),
            recording: None,
        };
        SimulationError {
            cause: Cause::Setup(why),
            report: Box::new(report),
        }
    }
}

/// What is given a node, for a host whose start must not fail.
fn give_node<F>(
    app: impl Fn(Network) -> F + 'static,
) -> impl Fn(Result<Network, NetworkError>) -> LocalFuture<AppResult> + 'static
where
    F: Future<Output = AppResult> + 'static,
{
    move |network| match network {
        Ok(network) => Box::pin(app(network)),
        Err(error) => Box::pin(std::future::ready(Err(error.into()))),
    }
}

fn socket_address(place: u32) -> SocketAddr {
    SocketAddr::new(first_address_of(NodeIndex(place)), PORT)
}
