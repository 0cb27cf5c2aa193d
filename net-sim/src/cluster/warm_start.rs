//! Warm starts, which let many runs resume from the final state of one run.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::{NetworkId, SecretKey};

use super::simulation::Simulation;
use super::state::{HostState, RunState};
use crate::clock::NodeClock;
use crate::disk::DiskImage;
use crate::time::{EPOCH, SimTime};

/// The final state of a run's hosts: their disks, the keys on those disks, and their wall clocks.
///
/// Any number of seeds can resume from this state, on any thread, without repeating the run.
/// Cloning is cheap.
///
/// The state is captured as if all hosts had lost power at the same instant. It contains durable
/// data, such as a [durable](smalti_core::groups::Storage::Durable) group or collection. It does
/// not contain memory, because running tasks cannot be copied, so applications start from the
/// beginning.
///
/// # Examples
/// ```
/// use smalti::collections::{CollectionConfig, Map, Writer};
/// use smalti::groups::Storage;
/// use smalti::{Network, NetworkBuilder, unique_id};
/// use smalti_sim::{Simulation, check};
///
/// type Error = Box<dyn std::error::Error + Send + Sync>;
///
/// async fn open(network: &Network) -> Result<Writer<Map<u32, u32>>, Error> {
///     let durable = CollectionConfig::default().with_storage(Storage::Durable);
///     Ok(Map::builder(network, unique_id!("accounts"))
///         .with_config(durable)
///         .online_writer()
///         .await?)
/// }
/// let on_disk = |builder: NetworkBuilder| builder.with_data_dir("data");
///
/// let filled = Simulation::new(0).host_with("bank", on_disk, |network| async move {
///     open(&network).await?.extend((0..1_000).map(|account| (account, 50))).await?;
///     Ok(())
/// });
/// let filled = filled.run_to_warm_start().unwrap();
///
/// check(4, |seed| {
///     Simulation::from_warm_start(&filled, seed).host_with("bank", on_disk, |network| async move {
///         let accounts = open(&network).await?;
///         accounts.insert(1_000, 0).await?;
///         assert_eq!(accounts.len(), 1_001);
///         Ok(())
///     })
/// });
/// ```
#[derive(Clone)]
pub struct WarmStart(Arc<ClusterImage>);

struct ClusterImage {
    network: NetworkId,
    /// A clock without drift or jumps, for hosts that are added later.
    clock: NodeClock,
    hosts: BTreeMap<Arc<str>, HostImage>,
}

struct HostImage {
    key: SecretKey,
    /// The boot number with which the host resumes.
    boot: u32,
    clock: NodeClock,
    disk: DiskImage,
}

impl WarmStart {
    /// Captures the state of a run whose hosts have all crashed.
    pub(super) fn capture(simulation: &Simulation, state: &RunState) -> Self {
        let host = |host: &HostState| HostImage {
            key: simulation.secret_key(&host.name),
            boot: host.boot + 1,
            clock: resumed_clock(&host.clock, state.now),
            disk: host.disk.image(),
        };
        let hosts = state.hosts.iter().map(|it| (it.name.clone(), host(it)));
        let before = simulation.warm_start.as_ref();
        let clock = before.map_or_else(NodeClock::new, |before| before.0.clock);
        Self(Arc::new(ClusterImage {
            network: simulation.network,
            clock: resumed_clock(&clock, state.now),
            hosts: hosts.collect(),
        }))
    }

    /// Restores the saved state of the host with the same name, if there is one.
    pub(super) fn restore(&self, host: &mut HostState) {
        let Some(image) = self.0.hosts.get(&host.name) else {
            host.clock = self.0.clock;
            return;
        };
        host.boot = image.boot;
        host.clock = image.clock;
        host.disk.restore(&image.disk);
    }

    /// Returns the key of the host, if the host is part of the warm start.
    pub(super) fn key_of(&self, name: &str) -> Option<SecretKey> {
        self.0.hosts.get(name).map(|host| host.key.clone())
    }

    pub(super) fn network(&self) -> NetworkId {
        self.0.network
    }
}

impl std::fmt::Debug for WarmStart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hosts = self.0.hosts.keys();
        f.debug_tuple("WarmStart").field(&hosts).finish()
    }
}

/// Returns a clock whose wall time at the start of a run equals the wall time of `clock` at `now`.
fn resumed_clock(clock: &NodeClock, now: SimTime) -> NodeClock {
    let [reading, first] = [clock.wall(now), EPOCH].map(|time| time.as_micros().cast_signed());
    let mut clock = NodeClock::new();
    clock.jump(reading - first);
    clock
}
