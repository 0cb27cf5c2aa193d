//! Replicas of one application under a simulated orchestrator.

mod dns;
mod orchestrator;
mod replica;
mod state;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use smalti_core::{Network, NetworkBuilder};

pub(super) use self::dns::resolve;
pub use self::orchestrator::{DiskSnapshot, NotReady, Orchestrator};
pub use self::replica::Replica;
pub(super) use self::state::{Fleet, HostAction, ReplicaState};
use super::control::HostNames;
use super::simulation::{AppResult, HostSpec, LocalFuture, Simulation};
use crate::NodeIndex;

/// A set of replicas that run the same application, like a Kubernetes `StatefulSet`.
///
/// Add it with [`Simulation::deployment`], and operate it from the script with an [`Orchestrator`].
/// The replicas of the deployment `shop` run on the hosts `shop-0`, `shop-1` and so on. Each host
/// name resolves to its replica, and the name `shop` resolves to all replicas.
///
/// The defaults match production. A replica has no disk and generates a new key on each start. It
/// gets a new address after it has been stopped, and it caches DNS answers for 30 s. All
/// deployments of a simulation share a network secret. Unlike in production, the first start skips
/// the [bootstrap wait](Self::with_initial_bootstrap_wait).
///
/// # Limits
///
/// - The orchestrator has no liveness probe, and its restart backoff is not configurable.
/// - Addresses are never reused, and there are no load balancers.
/// - Shrinking does not skip the orchestrator's actions. To make an action optional, guard it with
///   [`operation_enabled`](crate::operation_enabled).
///
/// # Examples
/// ```
/// use smalti::Network;
/// use smalti::collections::Map;
/// use smalti_sim::{AppResult, Deployment, Replica, Simulation};
///
/// async fn shop(network: Network, replica: Replica) -> AppResult {
///     let visits = Map::<String, u32>::builder(&network, "visits").online_writer().await?;
///     if replica.revision() > 0 {
///         assert!(visits.contains_key(replica.name()), "the update lost a write");
///     }
///     visits.insert(replica.name().to_owned(), replica.revision()).await?;
///     replica.terminated().await;
///     network.shutdown().await;
///     Ok(())
/// }
///
/// let simulation = Simulation::new(7)
///     .deployment(Deployment::new("shop", shop).replicas(3))
///     .script(|control| async move {
///         let shop = control.deployment("shop");
///         shop.ready().await.unwrap();
///         shop.rolling_update().await.unwrap();
///     });
/// simulation.run().unwrap();
/// ```
#[must_use]
pub struct Deployment {
    settings: Settings,
    /// The DNS names of the bootstrap peers.
    bootstrap: Vec<String>,
    has_disks: bool,
    has_initial_wait: bool,
    restarts_on_error: bool,
    configure: Configure,
    app: Box<dyn Fn(Network, Replica) -> LocalFuture<AppResult>>,
}

impl std::fmt::Debug for Deployment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deployment").finish_non_exhaustive()
    }
}

type Configure = Box<dyn Fn(NetworkBuilder, &Replica) -> NetworkBuilder>;

/// The settings that the orchestrator and the DNS server require.
#[derive(Clone)]
pub(super) struct Settings {
    name: Arc<str>,
    replicas: usize,
    max_hosts: usize,
    has_fixed_addresses: bool,
    publishes_only_ready: bool,
    dns_cache: Duration,
    shares_dns_cache: bool,
    start_delay: Duration,
    probe_period: Duration,
    grace_period: Duration,
    progress_deadline: Duration,
}

impl Deployment {
    /// Creates a deployment of three replicas that run `app`.
    ///
    /// `app` is the `main` function of the process. If it returns `Ok`, the process exits. If it
    /// panics, the run fails. An error also fails the run, unless
    /// [`restart_on_error`](Self::restart_on_error) is set.
    ///
    /// A process that exits without having received SIGTERM is restarted with the same address,
    /// disk and revision. The backoff starts at 1 s and doubles up to 60 s. It is reset when a
    /// process has run for 10 minutes, or when the script starts the replica. A crash or a pause of
    /// the host postpones the restart until the fault ends.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Deployment;
    /// let shop = Deployment::new("shop", |network, replica| async move {
    ///     replica.terminated().await;
    ///     network.shutdown().await;
    ///     Ok(())
    /// });
    /// ```
    pub fn new<F>(name: &str, app: impl Fn(Network, Replica) -> F + 'static) -> Self
    where
        F: Future<Output = AppResult> + 'static,
    {
        Self {
            settings: Settings {
                name: name.into(),
                replicas: 3,
                max_hosts: 16,
                has_fixed_addresses: false,
                publishes_only_ready: false,
                dns_cache: Duration::from_secs(30),
                shares_dns_cache: false,
                start_delay: Duration::from_millis(500),
                probe_period: Duration::from_secs(1),
                grace_period: Duration::from_secs(30),
                progress_deadline: Duration::from_secs(120),
            },
            bootstrap: vec![name.to_owned()],
            has_disks: false,
            has_initial_wait: false,
            restarts_on_error: false,
            configure: Box::new(|builder, _| builder),
            app: Box::new(move |network, replica| Box::pin(app(network, replica))),
        }
    }

    /// Sets the number of replicas that start when the run begins. The default is 3.
    pub const fn replicas(mut self, count: usize) -> Self {
        self.settings.replicas = count;
        self
    }

    /// Sets the number of hosts that the deployment can use during the run. The default is 16.
    ///
    /// Surge and blue/green updates use one new host per replica. Unused hosts cost no CPU time.
    pub const fn max_hosts(mut self, count: usize) -> Self {
        self.settings.max_hosts = count;
        self
    }

    /// Gives each replica a data directory, which stores its key and its durable groups.
    pub const fn with_disks(mut self) -> Self {
        self.has_disks = true;
        self
    }

    /// Sets the bootstrap list to these DNS names, which are names of hosts or of deployments.
    ///
    /// The default is the name of this deployment.
    pub fn bootstrap(mut self, names: impl HostNames) -> Self {
        self.bootstrap = names.into_names();
        self
    }

    /// Empties the bootstrap list, so that the replicas find each other with mDNS.
    ///
    /// This also applies [`Simulation::without_bootstrap`].
    pub fn without_bootstrap(mut self) -> Self {
        self.bootstrap.clear();
        self
    }

    /// Makes the first start wait as in production, in order to test that start.
    ///
    /// New bootstrap peers [wait](NetworkBuilder::with_bootstrap_wait) 45 s for the members of
    /// existing groups before they create a group. No group exists when a run begins, so by default
    /// the processes that start at that moment skip the wait, which would use up the fault period.
    /// All later starts wait, as does a [warm start](Simulation::from_warm_start). A wait that is
    /// set with [`configure`](Self::configure) always applies.
    pub const fn with_initial_bootstrap_wait(mut self) -> Self {
        self.has_initial_wait = true;
        self
    }

    /// Treats an error of the application as an exit of its process, which is then
    /// [restarted](Self::new). By default, an error fails the run.
    ///
    /// The error is logged. A panic, an error of a [workload](crate::Workload) and a failure to
    /// build the node still fail the run.
    ///
    /// # Examples
    /// ```
    /// # use smalti::leases::Leases;
    /// # use smalti_sim::Deployment;
    /// let controller = Deployment::new("controller", |network, _| async move {
    ///     let locks = Leases::<String>::builder(&network, "locks").online_writer().await?;
    ///     locks.lock("leader".into()).await?.lost().await;
    ///     Err("the leader lease is lost".into())
    /// });
    /// let controller = controller.restart_on_error();
    /// ```
    pub const fn restart_on_error(mut self) -> Self {
        self.restarts_on_error = true;
        self
    }

    /// Sets a function that configures the node on each start.
    ///
    /// The builder already has its address, network secret, bootstrap list and data directory.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Deployment;
    /// # fn example(shop: Deployment) {
    /// let shop = shop.configure(|builder, _replica| builder.with_bootstrap_expect(3));
    /// # }
    /// ```
    pub fn configure(
        mut self,
        configure: impl Fn(NetworkBuilder, &Replica) -> NetworkBuilder + 'static,
    ) -> Self {
        self.configure = Box::new(configure);
        self
    }

    /// Retains the address of a replica when it is stopped and started, as on a virtual machine.
    pub const fn with_fixed_addresses(mut self) -> Self {
        self.settings.has_fixed_addresses = true;
        self
    }

    /// Hides replicas from DNS while they are not ready.
    ///
    /// This is `publishNotReadyAddresses: false` on Kubernetes. By default, DNS lists a replica
    /// from its start until it has been [stopped](Orchestrator::stop).
    pub const fn publish_only_ready(mut self) -> Self {
        self.settings.publishes_only_ready = true;
        self
    }

    /// Sets how long each process caches a DNS answer. The default is 30 s.
    ///
    /// An empty answer is cached for at most 5 s.
    pub const fn dns_cache(mut self, ttl: Duration) -> Self {
        self.settings.dns_cache = ttl;
        self
    }

    /// Makes all replicas share one DNS cache, like the DNS server of a Kubernetes cluster.
    ///
    /// A new process then receives the stale answers that other processes have caused, and an empty
    /// answer is cached for as long as any other.
    pub const fn with_shared_dns_cache(mut self) -> Self {
        self.settings.shares_dns_cache = true;
        self
    }

    /// Sets the maximum of the random delay before a process starts. The default is 500 ms.
    pub const fn start_delay(mut self, max: Duration) -> Self {
        self.settings.start_delay = max;
        self
    }

    /// Sets the period of the readiness probe. The default is 1 s, and the minimum is 10 ms.
    ///
    /// The probe performs the same check as `/readyz`. It first runs one period after the start.
    pub fn probe_period(mut self, period: Duration) -> Self {
        self.settings.probe_period = period.max(Duration::from_millis(10));
        self
    }

    /// Sets the time between SIGTERM and SIGKILL. The default is 30 s.
    pub const fn grace_period(mut self, period: Duration) -> Self {
        self.settings.grace_period = period;
        self
    }

    /// Sets how long the orchestrator waits for replicas to become ready. The default is 120 s.
    pub const fn progress_deadline(mut self, limit: Duration) -> Self {
        self.settings.progress_deadline = limit;
        self
    }
}

impl Simulation {
    /// Adds the hosts of a [`Deployment`]. The run does not wait for its replicas to exit.
    ///
    /// # Panics
    /// Panics if the deployment has more replicas than [hosts](Deployment::max_hosts).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # use smalti_sim::Deployment;
    /// # fn example(shop: Deployment) {
    /// let simulation = Simulation::new(7).deployment(shop).script(|control| async move {
    ///     control.deployment("shop").ready().await.unwrap();
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn deployment(mut self, mut deployment: Deployment) -> Self {
        deployment.has_initial_wait |= self.warm_start.is_some();
        let settings = Arc::new(deployment.settings.clone());
        assert!(
            settings.replicas <= settings.max_hosts,
            "{} replicas exceed the maximum of {} hosts; raise Deployment::max_hosts",
            settings.replicas,
            settings.max_hosts
        );
        self.uses_local_discovery |= deployment.bootstrap.is_empty();
        let deployment = Rc::new(deployment);
        let network = self.network;
        self.deployments
            .borrow_mut()
            .entry(network)
            .or_insert_with(|| deployment.clone());
        for ordinal in 0..settings.max_hosts {
            let node = NodeIndex(self.hosts.len() as u32);
            let deployment = deployment.clone();
            let workloads = self.workloads.clone();
            self.hosts.push(HostSpec {
                name: format!("{}-{ordinal}", settings.name).into(),
                awaited: false,
                is_listed: false,
                is_client: false,
                deployment: Some(settings.clone()),
                app: Rc::new(move |runtime, _| {
                    let deployment = deployment.clone();
                    Box::pin(replica::run(
                        deployment,
                        workloads.clone(),
                        network,
                        node,
                        runtime,
                    ))
                }),
            });
        }
        self
    }
}
