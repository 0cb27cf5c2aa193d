//! Services for operators: inspection, admin commands, remote reads and metrics.

pub(crate) mod inspection;
pub mod metrics;
#[cfg(feature = "prometheus")]
mod openmetrics;
pub(crate) mod operations;
pub(crate) mod reads;

use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::id::PeerId;

use self::inspection::{InspectionSources, Inspections};
use self::operations::{Operations, Operators};
use self::reads::Reads;
use crate::connections::Listener;
use crate::task::Tasks;

/// The incoming links of the admin protocols.
pub(crate) struct AdminListeners {
    pub(crate) inspections: Listener<Inspections>,
    pub(crate) operations: Listener<Operations>,
    pub(crate) reads: Listener<Reads>,
}

/// Starts serving inspections, remote reads and admin commands.
pub(crate) fn start(
    tasks: &Tasks,
    inspected: InspectionSources,
    operators: Option<BTreeSet<PeerId>>,
    listeners: AdminListeners,
) {
    let groups = inspected.groups.clone();
    let serving = inspection::serve(tasks.clone(), inspected, listeners.inspections);
    tasks.spawn("answer inspections", serving);
    let serving = reads::serve(tasks.clone(), groups.clone(), listeners.reads);
    tasks.spawn("serve remote readers", serving);
    let operators: Operators = operators.map(Arc::new);
    let serving = operations::serve(tasks.clone(), groups, operators, listeners.operations);
    tasks.spawn("answer operators", serving);
}
