//! The configuration of a deployment under test.

use std::time::Duration;

use smalti_base::Mutant;
use smalti_core::groups::Storage;
use smalti_sim::{Deployment, Simulation};

use super::app::{self, DeploymentBoard};
use super::cluster::DeploymentChecker;

/// The deployment that runs the application.
pub(super) const APP: &str = "shop";
/// The deployment of dedicated bootstrap peers.
pub(super) const SEEDS: &str = "seed";

/// The maximum delay between the orchestrator's order and the start of a process.
pub(super) const START_DELAY: Duration = Duration::from_millis(500);

/// The way in which the nodes discover each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// One DNS name that resolves to all replicas.
    DnsName,
    /// The host names of the first three replicas.
    List,
    /// The host name of the first replica.
    FirstReplica,
    /// One dedicated bootstrap peer without a disk.
    Single,
    /// Three dedicated bootstrap peers.
    Seeds,
    /// No bootstrap list.
    Mdns,
}

/// The configuration of a deployment under test.
#[derive(Clone, Debug)]
pub struct DeploymentSetup {
    /// The way in which the nodes discover each other.
    pub layout: Layout,
    /// The number of replicas of the first start.
    pub replicas: usize,
    /// The storage of each group. Every replica opens all groups.
    pub groups: Vec<Storage>,
    /// Whether the nodes have data directories, which durable groups require.
    pub has_disks: bool,
    /// Whether the nodes have names.
    pub has_names: bool,
    /// Whether `bootstrap_wait` is zero instead of the default.
    pub skips_wait: bool,
    /// Whether only an operator creates the groups.
    pub is_join_only: bool,
    /// Whether a replica retains its address when it is stopped.
    pub has_fixed_addresses: bool,
    /// Whether DNS hides the replicas that are not ready.
    pub publishes_only_ready: bool,
    /// How long DNS answers are cached.
    pub dns_cache: Duration,
    /// The period of the readiness probe.
    pub probe_period: Duration,
    /// The pause between two writes of one replica to one group.
    pub write_interval: Duration,
    /// How long the operator waits for a group to recover automatically.
    pub intervention_delay: Duration,
    /// The deliberate bug that all nodes have.
    pub mutant: Option<Mutant>,
}

impl DeploymentSetup {
    /// Returns the recommended settings for three replicas with one group, and frequent writes.
    #[must_use]
    pub fn recommended(storage: Storage) -> Self {
        Self {
            layout: Layout::DnsName,
            replicas: 3,
            groups: vec![storage],
            has_disks: storage == Storage::Durable,
            has_names: true,
            skips_wait: true,
            is_join_only: false,
            has_fixed_addresses: false,
            publishes_only_ready: false,
            dns_cache: Duration::from_secs(30),
            probe_period: Duration::from_millis(100),
            write_interval: Duration::from_millis(100),
            intervention_delay: Duration::from_secs(120),
            mutant: None,
        }
    }

    /// Returns how long bootstrap peers without stored state wait for members to reconnect.
    pub(super) const fn bootstrap_wait(&self) -> Duration {
        Duration::from_secs(match self.layout {
            _ if self.skips_wait => 0,
            Layout::Mdns => 15,
            _ => 45,
        })
    }

    /// Returns a simulation that runs `script`. No replica runs until the script starts it.
    pub fn simulation<F>(
        &self,
        seed: u64,
        script: impl Fn(DeploymentChecker) -> F + 'static,
    ) -> Simulation
    where
        F: Future<Output = ()> + 'static,
    {
        let board = DeploymentBoard::new(self.groups.len());
        let setup = self.clone();
        let shared = board.clone();
        let app = Deployment::new(APP, move |network, replica| {
            app::run(network, replica, setup.clone(), shared.clone())
        });
        let app = self.apply(app.replicas(0).max_hosts(48), self.has_disks);
        let mut simulation = Simulation::new(seed)
            .duration(Duration::from_secs(3_600))
            .deployment(app);
        if self.seeds() > 0 {
            let seeds = Deployment::new(SEEDS, |network, replica| async move {
                replica.terminated().await;
                network.shutdown().await;
                Ok(())
            });
            let seeds = seeds.replicas(self.seeds()).max_hosts(self.seeds());
            let has_disks = self.has_disks && self.layout == Layout::Seeds;
            simulation = simulation.deployment(self.apply(seeds, has_disks));
        }
        let setup = self.clone();
        simulation
            .script(move |control| script(DeploymentChecker::new(control, setup.clone(), &board)))
    }

    /// Returns the number of dedicated bootstrap peers.
    pub(super) const fn seeds(&self) -> usize {
        match self.layout {
            Layout::Single => 1,
            Layout::Seeds => 3,
            _ => 0,
        }
    }

    fn apply(&self, deployment: Deployment, has_disks: bool) -> Deployment {
        let mut deployment = match self.layout {
            Layout::DnsName => deployment.bootstrap(APP),
            Layout::List => deployment.bootstrap(["shop-0", "shop-1", "shop-2"]),
            Layout::FirstReplica => deployment.bootstrap("shop-0"),
            Layout::Single => deployment.bootstrap("seed-0"),
            Layout::Seeds => deployment.bootstrap(["seed-0", "seed-1", "seed-2"]),
            Layout::Mdns => deployment.without_bootstrap(),
        };
        if has_disks {
            deployment = deployment.with_disks();
        }
        if self.has_fixed_addresses {
            deployment = deployment.with_fixed_addresses();
        }
        if self.publishes_only_ready {
            deployment = deployment.publish_only_ready();
        }
        let has_names = self.has_names;
        let skips_wait = self.skips_wait;
        deployment
            .configure(move |mut builder, _| {
                if !has_names {
                    builder = builder.without_name();
                }
                if skips_wait {
                    builder = builder.with_bootstrap_wait(Duration::ZERO);
                }
                builder
            })
            .with_initial_bootstrap_wait()
            .dns_cache(self.dns_cache)
            .start_delay(START_DELAY)
            .probe_period(self.probe_period)
            .progress_deadline(self.join_limit())
    }

    /// Returns the time limit for a new process to join the groups, provided that they are
    /// available.
    pub(super) fn join_limit(&self) -> Duration {
        // A new node joins through a bootstrap peer. Allow extra time, because that peer may have
        // just restarted too.
        let wait = match self.layout {
            Layout::FirstReplica | Layout::Single | Layout::Seeds => self.bootstrap_wait(),
            Layout::DnsName | Layout::List | Layout::Mdns => Duration::ZERO,
        };
        Duration::from_secs(20) + self.dns_cache + wait
    }
}
