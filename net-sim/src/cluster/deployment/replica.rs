//! The process of a replica.

use std::convert::Infallible;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use smalti_base::id::NetworkId;
use smalti_core::Backend;
use smalti_core::discovery::BootstrapPeer;
use smalti_core::{Network, NetworkBuilder};

use super::Deployment;
use super::state::Process;
use crate::NodeIndex;
use crate::cluster::state::Run;
use crate::cluster::workload::Workloads;
use crate::cluster::{AppResult, CurrentRun, PORT, sleep};
use crate::rng::between;
use crate::time::SimTime;

/// The network secret of all deployments. A secret is required because their bootstrap peers are
/// listed without a node id. Hashing a passphrase would take a seventh of a short, isolated run.
const NETWORK_SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// The environment of one process of a [`Deployment`]: its name, its revision and its signals.
///
/// # Examples
/// ```no_run
/// async fn app(network: smalti::Network, replica: smalti_sim::Replica) -> smalti_sim::AppResult {
///     replica.terminated().await;
///     network.shutdown().await;
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Replica {
    run: Run,
    node: NodeIndex,
    name: Arc<str>,
    revision: u32,
    /// The readiness gate that this handle controls.
    gate: usize,
}

impl Replica {
    /// Returns the name of the host, such as `shop-0`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of updates that had begun when this process started.
    ///
    /// Use it to select the version of the application. A process that is restarted after an exit
    /// retains the revision of its predecessor.
    #[must_use]
    pub const fn revision(&self) -> u32 {
        self.revision
    }

    /// Waits until the process receives SIGTERM.
    ///
    /// The application should then call [`Network::shutdown`] and return. Otherwise the process is
    /// killed after the [grace period](Deployment::grace_period).
    ///
    /// # Cancel safety
    /// This method is cancel safe, and returns immediately if the signal has already arrived.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, replica: smalti_sim::Replica) {
    /// replica.terminated().await;
    /// network.shutdown().await;
    /// # }
    /// ```
    pub async fn terminated(&self) {
        let sigterm = self.with_process(|process| process.sigterm.clone());
        let notified = pin!(sigterm.notified());
        if !self.with_process(|process| process.is_terminating) {
            notified.await;
        }
    }

    /// Opens or closes the readiness gate of the application. The gate is initially open.
    ///
    /// The readiness probe succeeds if the gate is open and the node is ready. Each
    /// [workload](crate::Workload::process) has a separate gate, which must be open too.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(network: smalti::Network, replica: smalti_sim::Replica) {
    /// // The replica is not ready while it fills its cache.
    /// replica.set_ready(false);
    /// smalti_sim::sleep(Duration::from_secs(5)).await;
    /// replica.set_ready(true);
    /// # }
    /// ```
    pub fn set_ready(&self, is_ready: bool) {
        self.with_process(|process| {
            if is_ready {
                process.closed_gates.remove(&self.gate)
            } else {
                process.closed_gates.insert(self.gate)
            }
        });
    }

    fn with_process<T>(&self, access: impl FnOnce(&mut Process) -> T) -> T {
        access(&mut self.run.lock().replica_mut(self.node).process)
    }

    async fn probe(&self, network: &Network, period: Duration) -> Infallible {
        loop {
            sleep(period).await;
            let not_ready = network.metrics().read().not_ready();
            self.with_process(|process| {
                let gate = || "the application has closed its readiness gate".to_owned();
                let not_ready = not_ready.or_else(|| (!process.closed_gates.is_empty()).then(gate));
                process.probe = not_ready.map_or(Ok(()), Err);
            });
        }
    }
}

impl Deployment {
    /// Configures a node with the network secret and the bootstrap peers of this deployment.
    pub(in crate::cluster) fn join(
        &self,
        builder: NetworkBuilder,
    ) -> Result<NetworkBuilder, Box<dyn std::error::Error + Send + Sync>> {
        let mut builder = builder.with_network_secret(NETWORK_SECRET);
        for name in &self.bootstrap {
            builder = builder.with_bootstrap(format!("{name}:{PORT}").parse::<BootstrapPeer>()?);
        }
        Ok(builder)
    }
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("name", &self.name)
            .field("revision", &self.revision)
            .finish_non_exhaustive()
    }
}

/// Runs one process of `deployment` on the host `node`.
pub(super) async fn run(
    deployment: Rc<Deployment>,
    workloads: Workloads,
    network: NetworkId,
    node: NodeIndex,
    runtime: Arc<dyn Backend>,
) -> AppResult {
    let run = CurrentRun::get().expect("hosts run within a run");
    let (replica, delay) = {
        let mut state = run.lock();
        let name = state.host(node).name.clone();
        let boot = state.host(node).boot;
        let rng = &mut state.streams.stream(&format!("start {boot} of {name}"));
        let delay = between(rng, Duration::ZERO, deployment.settings.start_delay);
        let replica = state.replica_mut(node);
        replica.process = Process {
            is_terminating: replica.process.is_terminating,
            ..Process::default()
        };
        let replica = Replica {
            run: run.clone(),
            node,
            name,
            revision: replica.revision,
            gate: 0,
        };
        (replica, delay)
    };
    let is_initial = run.lock().now == SimTime::ZERO;
    sleep(delay).await;

    let builder = NetworkBuilder::new(network)
        .with_addresses([SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT))]);
    let mut builder = deployment.join(builder)?;
    if deployment.has_disks {
        builder = builder.with_data_dir("data");
    }
    if is_initial && !deployment.has_initial_wait {
        builder = builder.with_bootstrap_wait(Duration::ZERO);
    }
    let builder = (deployment.configure)(builder, &replica);
    let network = builder.build_on(runtime).await?;
    for (gate, workload) in (1..).zip(workloads.to_vec()) {
        let replica = Replica {
            gate,
            ..replica.clone()
        };
        if !workload.is_endless() {
            run.lock().replica_mut(node).process.checking.insert(gate);
        }
        let run = run.clone();
        let process = workload.clone().process(network.clone(), replica);
        #[expect(clippy::disallowed_methods, reason = "a workload is not `Send`")]
        tokio::task::spawn_local(async move {
            let result = process.await;
            run.lock().replica_mut(node).process.checking.remove(&gate);
            if let Err(error) = result {
                let error = format!("workload {}: {error}", workload.name());
                run.lock().host_mut(node).error = Some(error.into());
            }
        });
    }
    let result = smalti_core::select! {
        result = (deployment.app)(network.clone(), replica.clone()) => result,
        never = replica.probe(&network, deployment.settings.probe_period) => match never {},
    };
    if let Err(error) = &result {
        if !deployment.restarts_on_error {
            return result;
        }
        tracing::info!(%error, "process exited with an error");
    }
    run.lock().record_exit(node, &result);
    // Never return. Returning would drop the node, and a dropped node notifies its peers. A real
    // process cannot do that after it has exited.
    std::future::pending().await
}
