//! The schedule `upgrade`: a rolling upgrade from another build and a rollback, during which nodes
//! create groups.

use std::time::Duration;

use crate::Failure;
use crate::checker::check;
use crate::cluster::{ProcessCluster, RESUME_TIMEOUT};
use crate::disks::client::START;
use crate::node::Workload;
use crate::schedule::restart;

/// Performs a rolling restart with this build, and then one with the other build.
pub(crate) fn upgrade_and_roll_back(cluster: &mut ProcessCluster<'_>) -> Result<(), Failure> {
    // The other build cannot open a group under another name, so each creation has its workload.
    for (is_other, workload) in [(false, Workload::Ledger), (true, Workload::Stores)] {
        let which = if is_other { "the other" } else { "this" };
        cluster.fault(format!("switch to {which} build"));
        for number in 1..=cluster.size {
            restart(cluster, number, true, |start| start.is_other = is_other)?;
            if number == 1 {
                create_groups(cluster, workload)?;
            }
        }
        if !cluster.all_write()? {
            break;
        }
    }
    Ok(())
}

/// Starts two further nodes with `workload`. The first creates its groups, and runs another build
/// than node 1, its bootstrap peer. The second joins them, and runs the build of node 1.
fn create_groups(cluster: &mut ProcessCluster<'_>, workload: Workload) -> Result<(), Failure> {
    if !cluster.all_write()? {
        return Err(Failure::Violation);
    }
    cluster.fault(format!("create the groups of {workload:?}"));
    let is_other = cluster.start_of(1).is_other;
    // Unused numbers give the nodes new keys and data directories.
    let creator = cluster.size + if is_other { 3 } else { 1 };
    let mut guests = cluster.guests(creator + 1)?;
    let mut run = || {
        for (number, is_other) in [(creator, !is_other), (creator + 1, is_other)] {
            guests.start_of(number).is_other = is_other;
            guests.start_workload(number, workload)?;
            if workload == Workload::Stores {
                guests.request(number, START)?;
            }
            if !guests.all_write()? {
                return Ok(Vec::new());
            }
        }
        guests.conclude(Duration::ZERO)?;
        Ok::<_, Failure>(check(&guests.history, RESUME_TIMEOUT).violations)
    };
    let violations = run()?;
    guests.stop_all();
    for violation in violations.into_iter().chain(guests.violations) {
        cluster.fail(format!("in the groups of {workload:?}: {violation}"));
    }
    Ok(())
}
