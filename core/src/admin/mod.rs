//! Services for operators: inspection, admin commands and metrics.

pub(crate) mod inspection;
pub mod metrics;
#[cfg(feature = "prometheus")]
mod openmetrics;
pub(crate) mod operations;

use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::id::PeerId;

use self::inspection::{Inspected, Inspections};
use self::operations::{Operations, Operators};
use crate::connections::Listener;
use crate::task::Tasks;

/// The incoming links of the admin protocols.
pub(crate) struct Listeners {
    pub(crate) inspections: Listener<Inspections>,
    pub(crate) operations: Listener<Operations>,
}

/// Starts serving inspections and admin commands.
pub(crate) fn start(
    tasks: &Tasks,
    inspected: Inspected,
    operators: Option<BTreeSet<PeerId>>,
    listeners: Listeners,
) {
    let groups = inspected.groups.clone();
    let serving = inspection::serve(tasks.clone(), inspected, listeners.inspections);
    tasks.spawn("answer inspections", serving);
    let operators: Operators = operators.map(Arc::new);
    let serving = operations::serve(tasks.clone(), groups, operators, listeners.operations);
    tasks.spawn("answer operators", serving);
}
