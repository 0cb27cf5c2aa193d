//! The operations that a script performs on a deployment.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::Settings;
use super::state::{Fleet, HostAction};
use crate::NodeIndex;
use crate::cluster::{Control, HostNames};
use crate::disk::DiskImage;

/// Starts, stops and replaces the replicas of a [`Deployment`](super::Deployment).
///
/// [`Control::deployment`] returns the orchestrator. Rolling, surge and blue/green updates wait for
/// each new replica to become ready. All other operations return as soon as they have started their
/// replicas. Call [`ready`](Self::ready) afterwards to wait until the replicas are ready. The
/// faults of [`Control`], such as partitions, also apply to replicas.
///
/// # Panics
/// An operation panics, which fails the run, if it names a host outside this deployment or requires
/// more than [`max_hosts`](super::Deployment::max_hosts) hosts.
///
/// # Examples
/// ```
/// # use std::time::Duration;
/// # async fn example(control: smalti_sim::Control) -> Result<(), smalti_sim::NotReady> {
/// let shop = control.deployment("shop");
/// shop.rolling_update().await?;
/// shop.evict("shop-1", Duration::from_secs(10)).await;
/// shop.scale_to(5).await;
/// shop.ready().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Orchestrator {
    control: Control,
    settings: Arc<Settings>,
}

impl fmt::Debug for Orchestrator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Orchestrator").finish_non_exhaustive()
    }
}

/// The error for replicas that were not ready within the
/// [progress deadline](super::Deployment::progress_deadline).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotReady {
    /// The name of each replica that was not ready, and the result of its latest readiness probe.
    pub replicas: Vec<(String, String)>,
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("replicas did not become ready")?;
        let mut replicas = self.replicas.iter();
        replicas.try_for_each(|(name, reason)| write!(f, "\n  {name}: {reason}"))
    }
}

impl std::error::Error for NotReady {}

/// A copy of the disk of a replica, including its key.
pub struct DiskSnapshot(DiskImage);

impl fmt::Debug for DiskSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskSnapshot").finish_non_exhaustive()
    }
}

impl Control {
    /// Returns the orchestrator of the deployment `name`.
    ///
    /// # Panics
    /// Panics if the simulation has no such deployment.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(control: smalti_sim::Control) -> Result<(), smalti_sim::NotReady> {
    /// let shop = control.deployment("shop");
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn deployment(&self, name: &str) -> Orchestrator {
        let settings = self.0.lock().fleets.get(name).map(|it| it.settings.clone());
        Orchestrator {
            control: self.clone(),
            settings: settings.unwrap_or_else(|| panic!("no deployment is named {name:?}")),
        }
    }
}

impl Orchestrator {
    /// Returns the host names of the current replicas, including those that are down.
    #[must_use]
    pub fn replicas(&self) -> Vec<String> {
        let current = self.current();
        let state = self.control.0.lock();
        let name = |node| state.host(node).name.to_string();
        current.into_iter().map(name).collect()
    }

    /// Returns whether the replica is running and passed its latest readiness probe.
    #[must_use]
    pub fn is_ready(&self, replica: &str) -> bool {
        self.are_ready(&self.nodes(replica))
    }

    /// Waits until all current replicas are ready.
    ///
    /// # Errors
    /// Returns [`NotReady`] if the progress deadline expires.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.scale_to(5).await;
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub async fn ready(&self) -> Result<(), NotReady> {
        self.wait_for_ready(&self.current()).await
    }

    /// Restarts the replicas one at a time, from the last to the first, on the same hosts.
    ///
    /// # Errors
    /// Returns [`NotReady`] and abandons the update if a restarted replica does not become ready.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.ready().await?;
    /// shop.rolling_update().await?;
    /// # Ok(()) }
    /// ```
    pub async fn rolling_update(&self) -> Result<(), NotReady> {
        self.with_fleet(|fleet| fleet.revision += 1);
        for node in self.current().into_iter().rev() {
            self.stop_nodes(&[node]).await;
            self.start_nodes(&[node]);
            self.wait_for_ready(&[node]).await?;
        }
        Ok(())
    }

    /// Replaces the replicas one at a time, and stops each one when its replacement is ready.
    ///
    /// A replacement runs on a new host, so it has a new name and an empty disk.
    ///
    /// # Errors
    /// Returns [`NotReady`] and abandons the update if a replacement does not become ready. The
    /// replacement then counts as an additional replica.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.surge_update().await?;
    /// assert_eq!(shop.replicas(), ["shop-3", "shop-4", "shop-5"]);
    /// # Ok(()) }
    /// ```
    pub async fn surge_update(&self) -> Result<(), NotReady> {
        self.with_fleet(|fleet| fleet.revision += 1);
        for node in self.current() {
            self.replace(&[node]).await?;
        }
        Ok(())
    }

    /// Starts a second set of replicas on new hosts, and stops the old set when the new set is
    /// ready.
    ///
    /// # Errors
    /// Returns [`NotReady`] if a new replica does not become ready. The old and the new replicas
    /// then all remain in the deployment.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// let blue = shop.replicas();
    /// shop.blue_green_update().await?;
    /// assert!(shop.replicas().iter().all(|green| !blue.contains(green)));
    /// # Ok(()) }
    /// ```
    pub async fn blue_green_update(&self) -> Result<(), NotReady> {
        self.with_fleet(|fleet| fleet.revision += 1);
        self.replace(&self.current()).await
    }

    /// Scales the deployment to `count` replicas, by starting additional replicas or stopping the
    /// last ones. The affected replicas start or stop simultaneously.
    ///
    /// A stopped replica retains its name and disk. Scaling up restarts stopped replicas before it
    /// adds new ones.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.scale_to(5).await;
    /// shop.ready().await?;
    /// shop.scale_to(3).await;
    /// # Ok(()) }
    /// ```
    pub async fn scale_to(&self, count: usize) {
        let removed = self.with_fleet(|fleet| {
            let removed = fleet.current.split_off(count.min(fleet.current.len()));
            fleet.freed.extend(removed.iter().rev());
            removed
        });
        self.stop_nodes(&removed).await;
        while self.current().len() < count {
            self.add(|fleet| fleet.freed.pop().or_else(|| fleet.unused.pop_front()));
        }
    }

    /// Stops the replicas simultaneously, and starts them again after `downtime`.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// // Drain a machine that runs two replicas.
    /// shop.evict(["shop-0", "shop-1"], Duration::from_secs(10)).await;
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub async fn evict(&self, replicas: impl HostNames, downtime: Duration) {
        let nodes = self.nodes(replicas);
        self.stop_nodes(&nodes).await;
        self.control.sleep(downtime).await;
        self.start_nodes(&nodes);
    }

    /// Stops all replicas simultaneously, and starts them again after `downtime`.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.full_restart(Duration::from_secs(60)).await;
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub async fn full_restart(&self, downtime: Duration) {
        self.evict(self.replicas(), downtime).await;
    }

    /// Kills a replica `crashes` times. After each kill, the replica is down for `downtime`. It
    /// runs for `uptime` between a restart and the next kill.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// let downtime = Duration::from_secs(10);
    /// let uptime = Duration::from_secs(2);
    /// shop.crash_loop("shop-1", 5, downtime, uptime).await;
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub async fn crash_loop(
        &self,
        replica: &str,
        crashes: u32,
        downtime: Duration,
        uptime: Duration,
    ) {
        for crash in 0..crashes {
            if crash > 0 {
                self.control.sleep(uptime).await;
            }
            self.kill(replica);
            self.control.sleep(downtime).await;
            self.start(replica);
        }
    }

    /// Kills the replicas, and starts them with empty disks after `downtime`.
    ///
    /// This simulates the loss of their machines, so they also get new addresses.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.lose_disks("shop-2", Duration::from_secs(30)).await;
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub async fn lose_disks(&self, replicas: impl HostNames, downtime: Duration) {
        let nodes = self.nodes(replicas);
        for &node in &nodes {
            let mut state = self.control.0.lock();
            state.remove_replica(node);
            state.actions.push((node, HostAction::WipeDisk));
        }
        self.control.sleep(downtime).await;
        self.start_nodes(&nodes);
    }

    /// Stops a replica and returns a copy of its disk.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) {
    /// let snapshot = shop.snapshot_disk("shop-0").await;
    /// // The replica stays down until the script starts it.
    /// shop.start("shop-0");
    /// # }
    /// ```
    pub async fn snapshot_disk(&self, replica: &str) -> DiskSnapshot {
        let node = self.power_off(replica).await;
        DiskSnapshot(self.control.0.lock().host(node).disk.image())
    }

    /// Stops a replica and replaces its disk with a snapshot.
    ///
    /// An older snapshot of the same replica simulates a rollback. A snapshot of another replica
    /// simulates a cloned machine.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) {
    /// // Clone the machine of shop-0, including its key.
    /// let snapshot = shop.snapshot_disk("shop-0").await;
    /// shop.restore_disk("shop-1", &snapshot).await;
    /// shop.start(["shop-0", "shop-1"]);
    /// # }
    /// ```
    pub async fn restore_disk(&self, replica: &str, snapshot: &DiskSnapshot) {
        let node = self.power_off(replica).await;
        let mut state = self.control.0.lock();
        state.wipe_disk(node);
        state.host_mut(node).disk.restore(&snapshot.0);
    }

    /// Starts the replicas that are not running.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// shop.stop("shop-0").await;
    /// shop.start("shop-0");
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub fn start(&self, replicas: impl HostNames) {
        self.start_nodes(&self.nodes(replicas));
    }

    /// Sends SIGTERM to the replicas and waits for them to exit, at most for the grace period.
    ///
    /// Each replica loses its DNS record and its address when it exits. It stays down until the
    /// script starts it, even if a restart was pending.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) {
    /// shop.stop("shop-2").await;
    /// assert!(shop.is_ready("shop-0"), "the other replicas stay available");
    /// # }
    /// ```
    pub async fn stop(&self, replicas: impl HostNames) {
        self.stop_nodes(&self.nodes(replicas)).await;
    }

    /// Kills the replicas, which lose all data that they have not synced to disk.
    ///
    /// Like a crashed container, a killed replica retains its DNS record and its address. It stays
    /// down until the script starts it, even if a restart was pending.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(shop: smalti_sim::Orchestrator) -> Result<(), smalti_sim::NotReady> {
    /// // Simulate an out-of-memory kill.
    /// shop.kill("shop-0");
    /// shop.start("shop-0");
    /// shop.ready().await?;
    /// # Ok(()) }
    /// ```
    pub fn kill(&self, replicas: impl HostNames) {
        for node in self.nodes(replicas) {
            self.control.0.lock().kill_replica(node);
        }
    }

    /// Removes a replica from the current ones, so that the run no longer waits for it to become
    /// ready. Its process, its address and its DNS record are not changed.
    pub(crate) fn abandon(&self, replica: &str) {
        let nodes = self.nodes(replica);
        self.with_fleet(|fleet| fleet.current.retain(|node| !nodes.contains(node)));
    }

    /// Stops a replica and waits until the actions on its host have taken effect.
    async fn power_off(&self, replica: &str) -> NodeIndex {
        let nodes = self.nodes(replica);
        self.stop_nodes(&nodes).await;
        let is_off = || self.control.0.lock().actions.is_empty();
        self.control.wait_until(is_off).await;
        nodes[0]
    }

    fn start_nodes(&self, nodes: &[NodeIndex]) {
        let mut state = self.control.0.lock();
        nodes.iter().for_each(|node| state.start_replica(*node));
    }

    async fn stop_nodes(&self, nodes: &[NodeIndex]) {
        for &node in nodes {
            self.control.0.send_sigterm(node);
        }
        let deadline = self.control.elapsed() + self.settings.grace_period;
        let mut running = nodes.to_vec();
        let have_exited = || {
            let is_late = self.control.elapsed() >= deadline;
            let mut state = self.control.0.lock();
            running.retain(|&node| {
                let has_exited = is_late || !state.replica(node).is_scheduled;
                if has_exited {
                    state.remove_replica(node);
                }
                !has_exited
            });
            running.is_empty()
        };
        self.control.wait_until(have_exited).await;
    }

    /// Starts one new replica for each of `old`, and stops `old` when the new ones are ready.
    async fn replace(&self, old: &[NodeIndex]) -> Result<(), NotReady> {
        let unused = |fleet: &mut Fleet| fleet.unused.pop_front();
        let new: Vec<_> = old.iter().map(|_| self.add(unused)).collect();
        self.wait_for_ready(&new).await?;
        self.with_fleet(|fleet| fleet.current.retain(|node| !old.contains(node)));
        self.stop_nodes(old).await;
        Ok(())
    }

    /// Starts an additional replica on the host that `take` returns.
    fn add(&self, take: impl FnOnce(&mut Fleet) -> Option<NodeIndex>) -> NodeIndex {
        let Some(node) = self.with_fleet(take) else {
            let Settings {
                name, max_hosts, ..
            } = &*self.settings;
            panic!("deployment {name} has used its {max_hosts} hosts; raise Deployment::max_hosts");
        };
        self.with_fleet(|fleet| fleet.current.push(node));
        self.start_nodes(&[node]);
        node
    }

    fn are_ready(&self, nodes: &[NodeIndex]) -> bool {
        let state = self.control.0.lock();
        nodes.iter().all(|node| state.not_ready(*node).is_none())
    }

    async fn wait_for_ready(&self, nodes: &[NodeIndex]) -> Result<(), NotReady> {
        let deadline = self.control.elapsed() + self.settings.progress_deadline;
        let is_over = || self.are_ready(nodes) || self.control.elapsed() >= deadline;
        self.control.wait_until(is_over).await;
        let state = self.control.0.lock();
        let failure = |node: &NodeIndex| {
            let reason = state.not_ready(*node)?.to_owned();
            Some((state.host(*node).name.to_string(), reason))
        };
        let replicas: Vec<_> = nodes.iter().filter_map(failure).collect();
        if replicas.is_empty() {
            Ok(())
        } else {
            Err(NotReady { replicas })
        }
    }

    fn current(&self) -> Vec<NodeIndex> {
        self.with_fleet(|fleet| fleet.current.clone())
    }

    fn with_fleet<T>(&self, access: impl FnOnce(&mut Fleet) -> T) -> T {
        let mut state = self.control.0.lock();
        let fleet = state.fleets.get_mut(&self.settings.name);
        access(fleet.expect("an orchestrator has a deployment"))
    }

    fn nodes(&self, names: impl HostNames) -> Vec<NodeIndex> {
        let nodes = self.control.nodes(names);
        for &node in &nodes {
            let state = self.control.0.lock();
            let host = state.host(node);
            let name = &self.settings.name;
            let is_own = |it: &super::ReplicaState| it.settings.name == *name;
            assert!(
                host.replica.as_ref().is_some_and(is_own),
                "host {} does not belong to deployment {name}",
                host.name
            );
        }
        nodes
    }
}
