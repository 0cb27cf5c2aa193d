//! The list of phases, and their grouping into turns.

mod log;
mod map;
mod messaging;
mod operations;
mod transfers;
mod turn;
mod wide_area;

use std::fmt;

use self::turn::Turn;
use crate::Result;
use crate::options::Options;
use crate::system::{Service, System};
use crate::tables::Tables;
use crate::workload::Mix;

/// All phases in the order in which they run. The footprint is first, because timed phases write
/// a different amount of data to each system. The clients are last, because Smalti's members would
/// spend the next phase detecting their failure.
pub(crate) const PHASES: [Phase; 20] = [
    Phase::new("footprint", Service::Map, map::footprint),
    Phase::new("puts", Service::Map, map::puts),
    Phase::new("reads", Service::Map, map::reads),
    Phase::new("watches", Service::Map, map::watches),
    Phase::new("overwrite", Service::Map, map::overwrite).optional(),
    Phase::new("restart", Service::Map, map::restart)
        .optional()
        .only(System::is_smalti),
    Phase::new("join", Service::Map, map::join)
        .optional()
        .only(System::is_smalti),
    Phase::new("clients", Service::Map, map::clients).only(|it| it != System::Smalti),
    Phase::new("transfers", Service::Transfers, transfers::run),
    Phase::new("locks", Service::Locks, locks),
    Phase::new("consume", Service::Log, log::consume),
    Phase::new("acknowledge", Service::Log, log::acknowledge),
    Phase::new("latency", Service::Log, log::latency),
    Phase::new("append", Service::Log, log::append),
    Phase::new("failover", Service::Log, log::failover)
        .optional()
        .isolated(),
    Phase::new("growth", Service::Log, log::growth)
        .optional()
        .isolated()
        .only(|it| it == System::Smalti),
    Phase::new("calls", Service::Messaging, messaging::calls),
    Phase::new("streams", Service::Messaging, messaging::streams),
    Phase::new("operations", Service::MapAndMachine, operations::run).optional(),
    Phase::new("wide-area", Service::DistantMaps, wide_area::run).optional(),
];

#[derive(Clone, Copy)]
pub(crate) struct Phase {
    name: &'static str,
    pub(crate) service: Service,
    run: fn(&mut Turn<'_>) -> Result<()>,
    is_optional: bool,
    is_isolated: bool,
    applies_to: fn(System) -> bool,
}

impl Phase {
    const fn new(
        name: &'static str,
        service: Service,
        run: fn(&mut Turn<'_>) -> Result<()>,
    ) -> Self {
        Self {
            name,
            service,
            run,
            is_optional: false,
            is_isolated: false,
            applies_to: |_| true,
        }
    }

    /// Marks a slow phase, which runs only if it is selected by name.
    const fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }

    /// Marks a phase that requires a dedicated cluster.
    const fn isolated(mut self) -> Self {
        self.is_isolated = true;
        self
    }

    const fn only(mut self, applies_to: fn(System) -> bool) -> Self {
        self.applies_to = applies_to;
        self
    }

    /// Returns whether `name` on the command line selects this phase.
    pub(crate) fn matches(&self, name: &str) -> bool {
        name == self.name || (!self.is_optional && name == self.service.to_string())
    }

    pub(crate) fn shares_cluster_with(&self, next: &Self) -> bool {
        self.service == next.service && !self.is_isolated && !next.is_isolated
    }

    fn includes(&self, system: System) -> bool {
        system.provides(self.service) && (self.applies_to)(system)
    }
}

/// The phases for which each system starts one cluster.
pub(crate) struct Case {
    service: Service,
    phases: Vec<Phase>,
    /// The size of the state, if the service is a map.
    megabytes: Option<u64>,
}

impl Case {
    /// Creates a case from one or more phases of the same service.
    pub(crate) fn new(phases: &[Phase], megabytes: Option<u64>) -> Self {
        Self {
            service: phases[0].service,
            phases: phases.to_vec(),
            megabytes,
        }
    }

    pub(crate) fn includes(&self, system: System) -> bool {
        self.phases.iter().any(|phase| phase.includes(system))
    }

    /// Starts a cluster, loads its state, and runs the phases.
    pub(crate) fn run(&self, system: System, options: &Options, tables: &mut Tables) -> Result<()> {
        let mut turn = Turn::start(system, self.service, options, tables)?;
        if let Some(megabytes) = self.megabytes {
            map::load(&mut turn, megabytes)?;
        }
        for phase in self.phases.iter().filter(|phase| phase.includes(system)) {
            (phase.run)(&mut turn).map_err(|error| format!("{}: {error}", phase.name))?;
        }
        Ok(())
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.megabytes {
            Some(megabytes) => write!(f, "{} of {megabytes} MB", self.service),
            None => self.service.fmt(f),
        }
    }
}

fn locks(turn: &mut Turn<'_>) -> Result<()> {
    turn.warm_up(Mix::Locks)?;
    let measured = turn.measure(turn.timed(Mix::Locks, 1))?;
    let title = "Acquiring and releasing an uncontended lock";
    turn.add(title, &measured.cells("Cycles/s"));
    Ok(())
}
