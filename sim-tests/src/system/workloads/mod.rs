//! One workload for each feature.

mod backups;
mod calls;
mod cells;
mod clients;
mod dynamic;
pub(super) mod intrusion;
mod jobs;
mod leases;
mod log;
mod log_filters;
mod log_ids;
mod machine;
mod map;
mod queues;
pub(super) mod space;
mod streams;

use smalti_core::collections::{PriorityQueue, Set, Vec};
use smalti_sim::Simulation;

use self::dynamic::DynamicWorkload;
pub(super) use self::machine::MACHINE;
use self::queues::QueueWorkload;
use super::dynamic::{SEGMENTS, TENANTS};
use super::run::SystemRun;
use crate::values::Payload;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feature {
    Map,
    Queue,
    Log,
    Machine,
    Leases,
    Calls,
    Streams,
    Tenants,
    Versions,
    Backups,
    Intrusion,
    Cells,
    /// Rejects the writes of the other features, and is therefore not in [`Self::ALL`].
    Space,
    /// Saturates the links, and is therefore not in [`Self::ALL`].
    Clients,
}

impl Feature {
    pub(super) const ALL: [Self; 12] = [
        Self::Map,
        Self::Queue,
        Self::Log,
        Self::Machine,
        Self::Leases,
        Self::Calls,
        Self::Streams,
        Self::Tenants,
        Self::Versions,
        Self::Backups,
        Self::Intrusion,
        Self::Cells,
    ];

    /// Returns whether the workload is so expensive to simulate that it needs a small cluster.
    pub(super) const fn is_expensive(self) -> bool {
        matches!(self, Self::Space | Self::Clients)
    }

    pub(super) fn add_to(self, simulation: Simulation, run: SystemRun) -> Simulation {
        match self {
            Self::Map => simulation.workload(map::MapWorkload::new(run)),
            Self::Queue => match run.roll(3) {
                0 => simulation.workload(QueueWorkload::<Vec<Payload>>::new(run)),
                1 => simulation.workload(QueueWorkload::<Set<u64>>::new(run)),
                _ => {
                    simulation.workload(QueueWorkload::<PriorityQueue<u8, u64, Payload>>::new(run))
                }
            },
            Self::Log => simulation.workload(log::LogWorkload::new(run)),
            Self::Machine => simulation.workload(machine::MachineWorkload::new(run)),
            Self::Leases => simulation.workload(leases::LeaseWorkload::new(run)),
            Self::Calls => simulation.workload(calls::CallWorkload::new(run)),
            Self::Streams => simulation.workload(streams::StreamWorkload::new(run)),
            Self::Tenants => simulation.workload(DynamicWorkload::new(run, TENANTS)),
            Self::Versions => simulation.workload(DynamicWorkload::new(run, SEGMENTS)),
            Self::Backups => simulation.workload(backups::BackupWorkload::new(run)),
            Self::Intrusion => simulation.workload(intrusion::IntrusionWorkload::new(run)),
            Self::Clients => simulation.workload(clients::ClientWorkload::new(run)),
            Self::Cells => simulation.workload(cells::CellWorkload::new(run)),
            Self::Space => simulation.workload(space::SpaceWorkload::new(run)),
        }
    }
}
