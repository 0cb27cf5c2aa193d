//! What a run leaves on its hosts, for many other runs to begin with.

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::{NetworkId, SecretKey};

use super::simulation::Simulation;
use super::state::{HostState, RunState};
use super::stores::DiskImage;
use crate::time::{EPOCH, NodeClock, SimTime};

/// The final state of a run's hosts: their disks, the keys on those disks, and their wall clocks.
/// Any number of seeds can resume from this state, on any thread, without repeating the run.
/// Cloning is cheap.
///
/// The hosts have lost their power, all in the same instant. What they had made durable is there, such as a [durable](smalti_core::groups::Storage::Durable)
/// group or collection. What they had in memory is not, since running tasks cannot be copied: applications start from their beginning.
///
/// ```
/// use smalti_core::collections::{CollectionConfig, Map, Writer};
/// use smalti_core::groups::Storage;
/// use smalti_core::{Network, NetworkBuilder};
/// use smalti_core::unique_id;
/// use smalti_sim::{Simulation, check};
///
/// async fn open(network: &Network) -> Result<Writer<Map<u32, u32>>, Box<dyn std::error::Error + Send + Sync>> {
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
pub struct WarmStart(Arc<Left>);

struct Left {
    network: NetworkId,
    #[cfg(feature = "full")]
    has_real_stores: bool,
    /// A clock that has been right all along, for hosts that are new.
    clock: NodeClock,
    hosts: BTreeMap<Arc<str>, Host>,
}

struct Host {
    key: SecretKey,
    /// The life that it goes on with.
    life: u32,
    clock: NodeClock,
    disk: DiskImage,
}

impl WarmStart {
    /// What is left of a run whose hosts have crashed.
    pub(super) fn left_by(simulation: &Simulation, state: &RunState) -> Self {
        let host = |host: &HostState| Host {
            key: simulation.secret_key(&host.name),
            life: host.life + 1,
            clock: going_on(&host.clock, state.now),
            disk: host.disk.image(),
        };
        let hosts = state.hosts.iter().map(|it| (it.name.clone(), host(it)));
        let before = simulation.warm_start.as_ref();
        let clock = before.map_or_else(NodeClock::new, |before| before.0.clock.clone());
        Self(Arc::new(Left {
            network: simulation.network,
            #[cfg(feature = "full")]
            has_real_stores: state.real_stores,
            clock: going_on(&clock, state.now),
            hosts: hosts.collect(),
        }))
    }

    /// Gives a host of a new run what the host of that name has left.
    pub(super) fn restore(&self, host: &mut HostState) {
        let Some(left) = self.0.hosts.get(&host.name) else {
            host.clock = self.0.clock.clone();
            return;
        };
        host.life = left.life;
        host.clock = left.clock.clone();
        host.disk.restore(&left.disk);
    }

    /// The key of the host, where it has taken part.
    pub(super) fn key_of(&self, name: &str) -> Option<SecretKey> {
        self.0.hosts.get(name).map(|host| host.key.clone())
    }

    pub(super) fn network(&self) -> NetworkId {
        self.0.network
    }

    #[cfg(feature = "full")]
    pub(super) fn has_real_stores(&self) -> bool {
        self.0.has_real_stores
    }
}

impl std::fmt::Debug for WarmStart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hosts = self.0.hosts.keys();
        f.debug_tuple("WarmStart").field(&hosts).finish()
    }
}

/// A clock that shows at the beginning of a run the time of day that `clock` shows at `now`.
fn going_on(clock: &NodeClock, now: SimTime) -> NodeClock {
    let [shown, first] = [clock.wall(now), EPOCH].map(|time| time.as_micros().cast_signed());
    let mut clock = NodeClock::new();
    clock.jump(shown - first);
    clock
}
