//! The builder and entry point of a simulation.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_core::Backend;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::Variation;
use smalti_core::{Network, NetworkBuilder};

use super::addresses::first_address_of;
use super::control::Control;
use super::deployment::{Deployment, Settings};
use super::error::{Cause, SimulationError};
use super::nat::{Nat, NatRouter};
use super::operations::OperationId;
use super::report::Report;
use super::running::ActiveRun;
use super::warm_start::WarmStart;
use super::workload::Workloads;
use super::{determinism, variation};
use crate::faults::{FaultPlan, FaultSchedule};
use crate::names::HostNameMap;
use crate::rng::Streams;
use crate::time::SimTime;
use crate::trace::Trace;
use crate::{Coverage, NodeIndex};

/// The result of a simulated application. The `?` operator converts any error into it.
pub type AppResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// The port on which the node of each host listens.
pub const PORT: u16 = 4_400;

/// The default time limit of a run, in simulated time.
const DURATION_DEFAULT: Duration = Duration::from_secs(300);

pub(super) type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;
/// The application that a host runs on each start.
pub(super) type App = Rc<dyn Fn(Arc<dyn Backend>, StartKey) -> LocalFuture<AppResult>>;
pub(super) type Script = Rc<dyn Fn(Control) -> LocalFuture<()>>;
type BoxedApp<A, T = AppResult> = Box<dyn Fn(A) -> LocalFuture<T>>;
type ConfigureNode = Box<dyn Fn(NetworkBuilder) -> NetworkBuilder>;

/// Whether a simulation waits for the application of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HostRole {
    /// The run ends only once the application has returned.
    Awaited,
    /// The application runs until the run ends.
    Service,
}

/// The key with which the node of a host starts.
#[derive(Clone, Copy)]
pub(super) enum StartKey {
    /// The key that is derived from the seed and the host name, on the first start.
    New,
    /// Like `New`, on a host that retains its key.
    NewAndStable,
    /// The key of the first start, which the host has retained.
    Retained,
    /// The key in the data directory, or a new random key if none is stored.
    Generated,
}

pub(super) struct HostSpec {
    pub(super) name: Arc<str>,
    pub(super) awaited: bool,
    /// Whether the bootstrap lists of other hosts contain the node id of this host. If so, its key
    /// must not change.
    pub(super) is_listed: bool,
    /// Whether the host is a client, which has no node and is never crashed by a fault plan.
    pub(super) is_client: bool,
    /// Set if the host belongs to a deployment.
    pub(super) deployment: Option<Arc<Settings>>,
    pub(super) app: App,
}

/// A simulated cluster, which consists of hosts, faults and an optional script.
///
/// The seed, the hosts and the faults determine a run. The run ends when the application of every
/// [host](Self::host) has returned `Ok` and the script has finished, or at the first failure. Use
/// [`check_isolated`](crate::check_isolated) to run a simulation for many seeds.
///
/// # Failures
///
/// [`Cause`] lists the reasons why a run fails. A panic in any task fails the run, including a task
/// that is never awaited, a task of `spawn_blocking`, and a destructor at the exit of a replica.
///
/// A test also fails if it cannot test what it describes: its faults end before they begin, a
/// deployment never becomes ready, the `process` of a workload never runs, or the test ignores its
/// seed. Only a script without a fault plan may end before its deployment is ready.
///
/// The simulator cannot interrupt code that never yields, such as a loop without `await` or a
/// blocking call. After 10 s of real time, it prints the seed and the host that are stuck.
/// `check_isolated` fails the seed after 60 s. Any other run terminates the process after five
/// minutes.
///
/// # Limits
///
/// - Hosts run in turn, for one step of 2 to 10 ms each. Timers retain their millisecond precision
///   within a step.
/// - Traffic grows with the square of the number of hosts, so a simulation suits up to about ten
///   nodes.
/// - BBR congestion control is not deterministic, so tests and campaigns refuse it.
///
/// # Examples
/// ```
/// use smalti_sim::Simulation;
///
/// let simulation = Simulation::new(7)
///     .service("server", |_network| std::future::pending())
///     .host("worker", |network| async move {
///         let mut catalog = network.discovery().catalog_watch();
///         catalog.wait_for(|catalog| catalog.peers_count() == 1).await?;
///         Ok(())
///     });
/// simulation.run().unwrap();
/// ```
pub struct Simulation {
    pub(crate) seed: u64,
    pub(super) network: NetworkId,
    pub(super) hosts: Vec<HostSpec>,
    pub(super) plan: FaultPlan,
    pub(super) faults_until: Option<Duration>,
    pub(super) faults_for: Option<Duration>,
    pub(super) workloads: Workloads,
    /// The first deployment of each network, which the other hosts of that network join.
    pub(super) deployments: Rc<RefCell<BTreeMap<NetworkId, Rc<Deployment>>>>,
    pub(super) schedule: Option<FaultSchedule>,
    /// The enabled operations, or `None` if all operations are enabled.
    pub(super) operations: Option<BTreeSet<OperationId>>,
    /// Whether hosts use local discovery instead of bootstrap peers.
    pub(super) uses_local_discovery: bool,
    /// The hosts that are behind a NAT.
    nats: Vec<(String, Nat)>,
    /// The hosts that the fault plan never crashes, in addition to the clients.
    pub(super) spared: BTreeSet<String>,
    pub(super) coverage_points: Vec<&'static str>,
    pub(super) states_may_differ: bool,
    pub(super) has_tokio_timers: bool,
    pub(super) has_stable_keys: bool,
    has_production_settings: bool,
    /// The lowered number of groups that a node can join.
    pub(crate) groups_max: Option<usize>,
    pub(super) warm_start: Option<WarmStart>,
    pub(super) script: Option<Script>,
    pub(super) duration: Duration,
    /// The time at which shrinking abandons the run. Nothing else may depend on this value.
    pub(crate) stop_at: Duration,
    pub(super) recorded: Range<u64>,
    pub(super) tuning: Option<smalti::network::Tuning>,
}

impl std::fmt::Debug for Simulation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation").finish_non_exhaustive()
    }
}

impl Simulation {
    /// Creates a simulation without hosts or faults.
    ///
    /// The default packet latency is at least 5 ms and 10 ms on average.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # fn example() -> Result<(), smalti_sim::SimulationError> {
    /// let report = Simulation::new(7).host("a", |_network| async { Ok(()) }).run()?;
    /// assert_eq!(report.seed, 7);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            network: NetworkId::from("simulation"),
            hosts: Vec::new(),
            plan: FaultPlan::default(),
            faults_until: None,
            faults_for: None,
            workloads: Workloads::default(),
            deployments: Rc::default(),
            schedule: None,
            operations: None,
            uses_local_discovery: false,
            nats: Vec::new(),
            spared: BTreeSet::new(),
            coverage_points: Vec::new(),
            states_may_differ: false,
            has_tokio_timers: true,
            has_stable_keys: false,
            has_production_settings: false,
            groups_max: None,
            warm_start: None,
            script: None,
            duration: DURATION_DEFAULT,
            stop_at: Duration::MAX,
            recorded: 0..0,
            tuning: None,
        }
    }

    /// Creates a simulation that resumes from `warm_start`, with the same network id and the same
    /// kind of stores.
    ///
    /// Add hosts as usual. A host restarts with its saved state if its name occurs in the warm
    /// start, and is new otherwise. The run is determined by `seed`, and its simulated time starts
    /// at zero. See [`WarmStart`] for a complete example.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # fn example(filled: smalti_sim::WarmStart) {
    /// smalti_sim::check(100, |seed| {
    ///     Simulation::from_warm_start(&filled, seed)
    ///         .swarm_faults()
    ///         .service_with("bank", |node| node.with_data_dir("data"), |_| std::future::pending())
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn from_warm_start(warm_start: &WarmStart, seed: u64) -> Self {
        Self {
            network: warm_start.network(),
            warm_start: Some(warm_start.clone()),
            ..Self::new(seed)
        }
    }

    /// Disables tokio's timers to make runs faster. The simulator then runs a host only when one of
    /// its tasks is due.
    ///
    /// Using a timer from `tokio::time` then fails the run, because tokio does not tell the
    /// simulator when its timers are due. Applications must wait with [`Network::clock`], and tests
    /// can also use [`sleep`](crate::sleep) and [`timeout`](crate::timeout). `tokio::spawn` and
    /// `tokio::time::Instant` still work.
    #[must_use]
    pub const fn without_tokio_timers(mut self) -> Self {
        self.has_tokio_timers = false;
        self
    }

    /// Omits the bootstrap peer for hosts that are added after this call.
    ///
    /// These hosts find each other within one second through simulated mDNS.
    #[must_use]
    pub const fn without_bootstrap(mut self) -> Self {
        self.uses_local_discovery = true;
        self
    }

    /// Lets every host retain its key when it restarts, as if the key were configured.
    ///
    /// By default, a host without a data directory restarts with a new key, as in production. The
    /// first host always retains its key, because the other hosts bootstrap from its node id. This
    /// setting does not apply to [deployments](Self::deployment).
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

    /// Returns the settings that this seed uses instead of the production defaults.
    pub(crate) fn variation(&self) -> Variation {
        let mut variation = if self.has_production_settings {
            Variation::default()
        } else {
            variation::generate(&Streams::new(self.seed))
        };
        variation.groups_max = self.groups_max;
        variation
    }

    /// Places the host `name` behind a NAT, which translates its port and filters incoming packets.
    ///
    /// Other nodes reach the host through a [relay](NetworkBuilder::with_relaying).
    ///
    /// # Panics
    /// Running the simulation panics if no host has this name.
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::{Nat, Simulation};
    ///
    /// let simulation = Simulation::new(7)
    ///     .service("server", |_network| std::future::pending())
    ///     .service("laptop", |_network| std::future::pending())
    ///     .behind("laptop", Nat::PortRestricted);
    /// ```
    #[must_use]
    pub fn behind(mut self, name: &str, nat: Nat) -> Self {
        self.nats.push((name.to_owned(), nat));
        self
    }

    /// Creates the NAT of each host that has one.
    pub(super) fn routers(&self) -> BTreeMap<NodeIndex, NatRouter> {
        let router = |(name, nat): &(String, Nat)| {
            let index = self.hosts.iter().position(|host| *host.name == **name);
            let index = index.unwrap_or_else(|| panic!("no host is named {name}"));
            (NodeIndex(index as u32), NatRouter::new(*nat))
        };
        self.nats.iter().map(router).collect()
    }

    /// Sets the network id of the hosts that are added after this call. The default is
    /// `simulation`.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7)
    ///     .network("production")
    ///     .service("a", |_network| std::future::pending())
    ///     .network("staging")
    ///     .service("b", |_network| std::future::pending());
    /// ```
    #[must_use]
    pub fn network(mut self, network: impl Into<NetworkId>) -> Self {
        self.network = network.into();
        self
    }

    /// Adds a host that runs `app`. The run waits for the application to return `Ok`.
    ///
    /// The application runs from the beginning on each start of the host. After it returns, the
    /// node keeps running and remains reachable, unless the application has shut it down.
    ///
    /// The node bootstraps from the first host. If the simulation has a
    /// [deployment](Self::deployment), the node instead has the bootstrap peers and the network
    /// secret of the first deployment, and can be its client.
    ///
    /// The first key of the node is derived from the seed and the name. Without a data directory,
    /// it [restarts with a new key](Self::with_stable_keys).
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::Simulation;
    ///
    /// let simulation = Simulation::new(7).host("a", |network| async move {
    ///     println!("started as {}", network.local().id());
    ///     Ok(())
    /// });
    /// ```
    #[must_use]
    pub fn host<F>(self, name: &str, app: impl Fn(Network) -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.add_node(name, HostRole::Awaited, None, box_app(app))
    }

    /// Adds a [host](Self::host) whose node is configured by `configure`.
    ///
    /// The builder already has its key, address and bootstrap peer.
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::Simulation;
    ///
    /// let simulation = Simulation::new(7).host_with(
    ///     "a",
    ///     |builder| builder.with_data_dir("data"),
    ///     |_network| async { Ok(()) },
    /// );
    /// ```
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
        self.add_node(
            name,
            HostRole::Awaited,
            Some(Box::new(configure)),
            box_app(app),
        )
    }

    /// Adds a [host](Self::host) whose application does not have to return, because the run does
    /// not wait for it.
    ///
    /// An error from the application still fails the run.
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::Simulation;
    ///
    /// let simulation = Simulation::new(7).service("idle", |_network| std::future::pending());
    /// ```
    #[must_use]
    pub fn service<F>(self, name: &str, app: impl Fn(Network) -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.add_node(name, HostRole::Service, None, box_app(app))
    }

    /// Adds a [service](Self::service) whose node is configured by `configure`.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7).service_with(
    ///     "relay",
    ///     |builder| builder.with_relaying(),
    ///     |_network| std::future::pending(),
    /// );
    /// ```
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
        self.add_node(
            name,
            HostRole::Service,
            Some(Box::new(configure)),
            box_app(app),
        )
    }

    /// Adds a [service](Self::service_with) that handles startup errors. If the node fails to
    /// start, for example because of a disk fault, the application receives the error.
    ///
    /// On all other hosts, such an error fails the run.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let on_disk = |builder: smalti::NetworkBuilder| builder.with_data_dir("data");
    /// let simulation = Simulation::new(7);
    /// let simulation = simulation.service_with_start_errors("a", on_disk, |started| async move {
    ///     // Only a disk fault may prevent the node from starting.
    ///     assert!(started.err().is_none_or(|error| error.kind() == smalti::ErrorKind::Io));
    ///     Ok(())
    /// });
    /// ```
    #[must_use]
    pub fn service_with_start_errors<F>(
        self,
        name: &str,
        configure: impl Fn(NetworkBuilder) -> NetworkBuilder + 'static,
        app: impl Fn(Result<Network, smalti_core::Error>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.add_network_host(
            name,
            HostRole::Service,
            Some(Box::new(configure)),
            box_app(app),
        )
    }

    /// Adds a host without a Smalti node, which reaches services through [sockets](crate::net).
    ///
    /// The run waits for `app` to return `Ok`. A [fault plan](Self::faults) can partition a
    /// client, but never crashes or pauses one, because a client usually holds the state that the
    /// test checks. A [script](Control::crash) can crash a client.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7).client("user", || async {
    ///     let stream = smalti_sim::net::TcpStream::connect("server:80").await?;
    ///     println!("connected to {}", stream.peer_addr()?);
    ///     Ok(())
    /// });
    /// ```
    #[must_use]
    pub fn client<F>(self, name: &str, app: impl Fn() -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.add_plain_host(name, true, box_app(move |_| app()))
    }

    /// Adds a host without a node. `app` receives the raw runtime, which allows testing code that
    /// is built directly on it.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7).host_on_runtime("a", |runtime| async move {
    ///     let network = smalti::Network::builder("shop").build_on(runtime).await?;
    ///     network.shutdown().await;
    ///     Ok(())
    /// });
    /// ```
    #[must_use]
    pub fn host_on_runtime<F>(
        self,
        name: &str,
        app: impl Fn(Arc<dyn Backend>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        self.add_plain_host(name, false, box_app(app))
    }

    /// Sets the plan from which the seed generates the faults of the run.
    ///
    /// The faults begin when all [deployments](Self::deployment) and [workloads](Self::workload)
    /// are ready. One seed in four also injects faults while a deployment starts. Link faults,
    /// clock drift and clock offsets apply from the start of the run.
    #[must_use]
    pub fn faults(mut self, plan: FaultPlan) -> Self {
        self.plan = plan;
        self
    }

    /// Injects a random mix of faults, using the [`FaultPlan::swarm`] plan for this simulation's
    /// seed.
    ///
    /// Each seed enables a different combination of packet loss, partitions, crashes, SIGTERM, full
    /// restarts, pauses, clock errors and [rare outcomes](FaultPlan::buggify). This replaces any
    /// plan set with [`faults`](Self::faults). To adjust the plan, start from
    /// [`FaultPlan::for_seed`].
    #[must_use]
    pub fn swarm_faults(self) -> Self {
        let plan = FaultPlan::for_seed(self.seed);
        self.faults(plan)
    }

    /// Exempts the host `name` from the crashes, pauses, slowdowns and disk faults of the plan.
    ///
    /// Use this method for the host that drives the test, such as a Smalti client of a deployment.
    /// A restart would discard its expectations and repeat its requests. The host still experiences
    /// network faults, clock drift and [rare outcomes](FaultPlan::buggify), and a script can crash
    /// it. The run fails if no host has this name.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7)
    ///     .service("server", |_network| std::future::pending())
    ///     .host("customer", |_network| async { Ok(()) })
    ///     .swarm_faults()
    ///     .spare("customer");
    /// ```
    #[must_use]
    pub fn spare(mut self, name: &str) -> Self {
        self.spared.insert(name.to_owned());
        self
    }

    /// Sets the time at which the fault plan ends. The default is half of the
    /// [`duration`](Self::duration), unless [`faults_for`](Self::faults_for) applies.
    ///
    /// By that time, all faults of the plan have been repaired, except for link faults such as
    /// packet loss and latency.
    #[must_use]
    pub fn faults_until(mut self, until: Duration) -> Self {
        self.faults_until = Some(until);
        self
    }

    /// Ends the fault plan `length` after all deployments and workloads have become ready, or at
    /// [`faults_until`](Self::faults_until) if that is set and earlier.
    ///
    /// The default is 60 s if the simulation has a [workload](Self::workload).
    #[must_use]
    pub const fn faults_for(mut self, length: Duration) -> Self {
        self.faults_for = Some(length);
        self
    }

    /// Injects exactly the faults of `schedule` instead of those of the plan. The script can still
    /// inject additional faults.
    ///
    /// Use this method to replay the [faults of an earlier run](Report::fault_schedule).
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # use smalti_sim::Simulation;
    /// # use smalti_sim::NodeIndex;
    /// # fn example(simulation: Simulation) -> Result<(), smalti_sim::SimulationError> {
    /// use smalti_sim::faults::{Fault, FaultEvent, FaultSchedule};
    ///
    /// let at = Duration::from_secs(3).into();
    /// let events = vec![FaultEvent { at, fault: Fault::Crash(NodeIndex(0)) }];
    /// simulation.fault_schedule(FaultSchedule { events, ..FaultSchedule::default() }).run()?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn fault_schedule(mut self, schedule: FaultSchedule) -> Self {
        self.schedule = Some(schedule);
        self
    }

    /// Sets the time limit of the run, in simulated time. The default is 300 s.
    ///
    /// The run fails with [`Cause::Timeout`] if a host or the script has not finished by then. A
    /// run that has only services and no script ends successfully at the limit.
    #[must_use]
    pub const fn duration(mut self, limit: Duration) -> Self {
        self.duration = limit;
        self
    }

    /// Adds a script that runs alongside the hosts and injects faults. The run waits for the script
    /// to finish. If this method is called several times, the scripts run concurrently.
    ///
    /// The script does not run on a host and has no executor, so it must use [`Control`] to
    /// wait, for example with [`Control::sleep`] or [`Control::wait_until`].
    ///
    /// Shrinking retains the faults of the script, because the script may depend on them. To make a
    /// fault and its repair optional, guard both with one call of
    /// [`operation_enabled`](crate::operation_enabled).
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    ///
    /// use smalti_sim::Simulation;
    ///
    /// let simulation = Simulation::new(7)
    ///     .service("a", |_network| std::future::pending())
    ///     .script(|control| async move {
    ///         control.sleep(Duration::from_secs(5)).await;
    ///         control.crash("a");
    ///     });
    /// ```
    #[must_use]
    pub fn script<F>(self, script: impl Fn(Control) -> F + 'static) -> Self
    where
        F: Future<Output = ()> + 'static,
    {
        self.add_script(box_app(script))
    }

    fn add_script(mut self, script: BoxedApp<Control, ()>) -> Self {
        let earlier = self.script.take();
        self.script = Some(Rc::new(move |control| {
            let earlier = earlier.iter().map(|earlier| earlier(control.clone()));
            let mut scripts: Vec<_> = earlier.collect();
            scripts.push(script(control));
            Box::pin(std::future::poll_fn(move |context| {
                scripts.retain_mut(|script| script.as_mut().poll(context).is_pending());
                if scripts.is_empty() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            }))
        }));
        self
    }

    /// Declares coverage points, which are important but rare states that the application marks
    /// with [`reached`](crate::reached()).
    ///
    /// [`check`](crate::check()) fails if no seed has reached one of these points. Campaigns list
    /// such points.
    #[must_use]
    pub fn coverage_points(mut self, states: impl IntoIterator<Item = &'static str>) -> Self {
        self.coverage_points.extend(states);
        self
    }

    /// Disables the comparison of states between the members of a group.
    ///
    /// By default, a run fails if two members have different snapshots after applying the same
    /// entries. Disable the check if equal states can have different snapshots, for example because
    /// a snapshot depends on the order of a hash map, or because two versions of the application
    /// are running.
    #[must_use]
    pub const fn states_may_differ(mut self) -> Self {
        self.states_may_differ = true;
        self
    }

    /// Enables only these [operations](crate::operation_enabled), for example a subset of the
    /// operations of an [earlier run](Report::operations).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # fn example(simulation: Simulation) {
    /// // Check whether a failure also occurs with only the first ten operations.
    /// let report = simulation.run().unwrap_err().report;
    /// let first = report.operations.iter().take(10).map(|operation| operation.id).collect();
    /// let still_fails = simulation.only_operations(first).run().is_err();
    /// # }
    /// ```
    #[must_use]
    pub fn only_operations(mut self, operations: BTreeSet<OperationId>) -> Self {
        self.operations = Some(operations);
        self
    }

    /// Returns the number of hosts.
    pub(crate) fn hosts(&self) -> u32 {
        u32::try_from(self.hosts.len()).unwrap_or(u32::MAX)
    }

    /// Records the events whose numbers are in `events` as text in [`Report::trace`].
    #[must_use]
    pub const fn record_lines(mut self, events: Range<u64>) -> Self {
        self.recorded = events;
        self
    }

    /// Returns the mapping from initial node ids to host names.
    pub(super) fn names(&self) -> HostNameMap {
        let mut names = HostNameMap::default();
        for host in &self.hosts {
            names.insert(self.peer_id(&host.name), &host.name);
        }
        names
    }

    /// Returns the key with which the node of the host first starts.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// // The key is known before the run, so a test can sign data with it in advance.
    /// let simulation = Simulation::new(7);
    /// assert_eq!(simulation.secret_key("a").peer_id(), simulation.peer_id("a"));
    /// ```
    #[must_use]
    pub fn secret_key(&self, name: &str) -> SecretKey {
        let new = || SecretKey::from_bytes(Streams::new(self.seed).seed(&format!("key of {name}")));
        let stored = self.warm_start.as_ref().and_then(|it| it.key_of(name));
        stored.unwrap_or_else(new)
    }

    /// Returns the id with which the node of the host first starts.
    ///
    /// A restart [may change the id](Self::with_stable_keys).
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7);
    /// let id = simulation.peer_id("a");
    /// let simulation = simulation.host("a", move |network| async move {
    ///     assert_eq!(network.local().id(), id);
    ///     Ok(())
    /// });
    /// ```
    #[must_use]
    pub fn peer_id(&self, name: &str) -> PeerId {
        self.secret_key(name).peer_id()
    }

    /// Returns the initial address on which the node of the host listens, or `None` if no host has
    /// this name.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// let simulation = Simulation::new(7).service("a", |_network| std::future::pending());
    /// assert_eq!(simulation.address("a").unwrap().port(), smalti_sim::cluster::PORT);
    /// assert_eq!(simulation.address("b"), None);
    /// ```
    #[must_use]
    pub fn address(&self, name: &str) -> Option<SocketAddr> {
        let index = self.hosts.iter().position(|host| &*host.name == name)?;
        Some(socket_address(u32::try_from(index).ok()?))
    }

    /// Runs the simulation from the beginning on the current thread.
    ///
    /// The simulation creates its own executors. Call this method from synchronous code, such as a
    /// `#[test]` function, and never from an async task.
    ///
    /// `HashMap` and `rand::rng()` keep their state per thread, so they follow the seed only in
    /// [`check`](crate::check()) and in campaigns, which use a new thread for each run.
    ///
    /// # Errors
    /// Returns a [`SimulationError`] if an application fails, a task or the script panics, the time
    /// limit expires, a host is in a busy loop, the states of a group diverge, or the setup is
    /// invalid. The error contains the report up to the failure.
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::{Cause, Simulation};
    ///
    /// let simulation = Simulation::new(7).host("a", |_network| async { Err("no stock".into()) });
    /// assert!(matches!(simulation.run().unwrap_err().cause, Cause::App { .. }));
    /// ```
    pub fn run(&self) -> Result<Report, SimulationError> {
        self.run_recording(self.recorded.clone())
    }

    /// Runs the simulation and returns the final state of its hosts, from which other simulations
    /// can [resume](Self::from_warm_start).
    ///
    /// # Errors
    /// Returns a [`SimulationError`] if an application fails, a task or the script panics, the time
    /// limit expires, a host is in a busy loop, the states of a group diverge, or the setup is
    /// invalid.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # fn example(simulation: Simulation) -> Result<(), smalti_sim::SimulationError> {
    /// // Run the expensive setup once, and resume from its result with another seed.
    /// let filled = simulation.run_to_warm_start()?;
    /// let resumed = Simulation::from_warm_start(&filled, 1);
    /// # Ok(()) }
    /// ```
    pub fn run_to_warm_start(&self) -> Result<WarmStart, SimulationError> {
        ActiveRun::start(self, self.recorded.clone())?.run_to_warm_start()
    }

    /// Runs the simulation, and adds the items of a timeline to the report.
    pub(crate) fn run_for_timeline(&self) -> Result<Report, SimulationError> {
        ActiveRun::start(self, 0..0)?.with_recording().run()
    }

    pub(crate) fn run_recording(&self, events: Range<u64>) -> Result<Report, SimulationError> {
        ActiveRun::start(self, events)?.run()
    }

    /// Runs the simulation twice and compares the traces.
    ///
    /// If the closures of the hosts capture shared state, the second run sees the changes that the
    /// first run made to it. In that case, use [`check`](crate::check()), which builds a new
    /// simulation for each run. Only `check` also repeats the order of a `HashMap` and the values
    /// of `rand::rng()`.
    ///
    /// # Errors
    /// Fails if the first run fails, or with [`Cause::NotReplayable`] if the traces differ.
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::Simulation;
    ///
    /// Simulation::new(7).host("a", |_network| async { Ok(()) }).run_twice().unwrap();
    /// ```
    pub fn run_twice(&self) -> Result<Report, SimulationError> {
        self.require_replayable()?;
        determinism::run_twice(self)
    }

    /// Adds a host for which the simulator starts no node.
    fn add_plain_host(
        mut self,
        name: &str,
        is_client: bool,
        app: BoxedApp<Arc<dyn Backend>>,
    ) -> Self {
        self.hosts.push(HostSpec {
            name: name.into(),
            awaited: true,
            is_listed: false,
            is_client,
            deployment: None,
            app: Rc::new(move |runtime, _| app(runtime)),
        });
        self
    }

    /// Adds a host whose application fails if its node fails to start.
    fn add_node(
        self,
        name: &str,
        role: HostRole,
        configure: Option<ConfigureNode>,
        app: BoxedApp<Network>,
    ) -> Self {
        let app = box_app(move |network: Result<Network, smalti_core::Error>| {
            let running = network.map(&app);
            async move { running?.await }
        });
        self.add_network_host(name, role, configure, app)
    }

    fn add_network_host(
        mut self,
        name: &str,
        role: HostRole,
        configure: Option<ConfigureNode>,
        app: BoxedApp<Result<Network, smalti_core::Error>>,
    ) -> Self {
        let awaited = role == HostRole::Awaited;
        let key = self.secret_key(name);
        let index = u32::try_from(self.hosts.len()).expect("there are fewer hosts than addresses");
        let is_node = |host: &&mut HostSpec| host.deployment.is_none() && !host.is_client;
        let first = self.hosts.iter_mut().find(is_node);
        let first = first.filter(|_| !self.uses_local_discovery).map(|first| {
            first.is_listed = true;
            first.name.clone()
        });
        let bootstrap =
            first.map(|first| PeerAddr::new(self.peer_id(&first), self.address(&first)));
        let network = self.network;
        let deployments = self.deployments.clone();
        let app = Rc::new(app);
        let app: App = Rc::new(move |runtime, start| {
            let builder = NetworkBuilder::new(network);
            let builder = match start {
                StartKey::New => smalti_core::internal::with_generated_key(builder, key.clone()),
                StartKey::NewAndStable => {
                    smalti_core::internal::with_unused_key(builder, key.clone())
                }
                StartKey::Retained => builder.with_secret_key(key.clone()),
                StartKey::Generated => builder,
            };
            let builder = builder.with_addresses([socket_address(index)]);
            let builder = match deployments.borrow().get(&network) {
                Some(deployment) => match deployment.join(builder) {
                    Ok(builder) => builder,
                    Err(error) => return Box::pin(std::future::ready(Err(error))),
                },
                None => builder.with_bootstrap(bootstrap.clone()),
            };
            let builder = match &configure {
                Some(configure) => configure(builder),
                None => builder,
            };
            let app = app.clone();
            Box::pin(async move {
                let network = builder.build_on(runtime.clone()).await;
                if let Ok(stored) = network.clone() {
                    let keep = async move {
                        std::future::pending::<()>().await;
                        drop(stored);
                    };
                    runtime.spawn("keep the node", Box::pin(keep));
                }
                app(network).await
            })
        });
        self.hosts.push(HostSpec {
            name: name.into(),
            awaited,
            is_listed: false,
            is_client: false,
            deployment: None,
            app,
        });
        self
    }

    /// Returns the reason why the setup is invalid, if any.
    pub(super) fn setup_error(&self) -> Option<String> {
        if self.hosts.iter().all(|host| host.deployment.is_none())
            && let Some(reason) = self.workloads.unused_process()
        {
            return Some(reason);
        }
        if let Some(name) = self.spared.iter().find(|name| self.address(name).is_none()) {
            return Some(format!(
                "cannot spare {name:?}, because no host has this name"
            ));
        }
        let mut names = BTreeSet::new();
        let name = &self
            .hosts
            .iter()
            .find(|host| !names.insert(&host.name))?
            .name;
        Some(format!(
            "two hosts are named {name:?}; host names must be unique"
        ))
    }

    pub(super) fn failed_to_set_up(&self, reason: String) -> SimulationError {
        let report = Report {
            seed: self.seed,
            trace_hash: 0,
            events: 0,
            time: SimTime::ZERO,
            hosts: Vec::new(),
            faults: Vec::new(),
            schedule: FaultSchedule::default(),
            effects: Vec::new(),
            operations: Vec::new(),
            coverage: Coverage::default(),
            trace: Trace::new(),
            milestones: BTreeSet::new(),
            recording: None,
            names: self.names(),
        };
        SimulationError {
            cause: Cause::Setup(reason),
            report: Box::new(report),
        }
    }
}

/// Erases the types of `app` and its future.
///
/// A generic function is compiled again for each closure of a test, so the public methods call
/// this function first and do their work in functions that are not generic.
fn box_app<A, F>(app: impl Fn(A) -> F + 'static) -> BoxedApp<A, F::Output>
where
    F: Future + 'static,
{
    Box::new(move |argument| Box::pin(app(argument)))
}

fn socket_address(index: u32) -> SocketAddr {
    SocketAddr::new(first_address_of(NodeIndex(index)), PORT)
}
