//! Invariants of a network of discovery state machines.

use std::collections::BTreeSet;
use std::time::Duration;

use smalti_discovery::Catalog;
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent};
use smalti_sim::internal::catch;
use smalti_sim::time::SimTime;

use super::coverage_points;
use super::membership::OverlayMembers;
use super::network::Overlay;
use crate::Outcome;

/// Runs `scenario` in `world` and returns the outcome, even if the scenario panics.
pub(super) fn observe(
    mut world: Overlay,
    generated: Vec<String>,
    scenario: impl FnOnce(&mut Overlay, &mut Vec<String>) -> Result<(), String>,
) -> Outcome {
    let mut measured = Vec::new();
    let result = catch(|| scenario(&mut world, &mut measured));
    measured.push(format!(
        "{} steps in the busiest second",
        world.busiest_second()
    ));
    let mut coverage = world.environment().coverage.clone();
    let in_step = |event: &&FaultEvent| matches!(event.fault, Fault::CrashAfter(..));
    let faults = world.recorded_faults().to_vec();
    coverage.reach_times(
        coverage_points::CRASHED_IN_STEP,
        faults.iter().filter(in_step).count() as u64,
    );
    Outcome {
        trace: world.trace().clone(),
        simulated: world.now().since(SimTime::ZERO),
        generated,
        measured,
        faults,
        coverage,
        failure: match result {
            Ok(Ok(())) => None,
            Ok(Err(cause)) | Err(cause) => Some(cause),
        },
        ..Outcome::default()
    }
}

/// Checks that the catalog of every live node lists exactly the live nodes, each with its current
/// incarnation.
pub(super) fn check_catalogs(world: &Overlay) -> Result<(), String> {
    let members = &world.environment().members;
    let mut live: Vec<_> = members.live().map(|(_, id, run)| (id, run)).collect();
    live.sort_unstable();
    let catalogs: Vec<_> = members
        .live()
        .filter_map(|(node, ..)| Some((node, world.machine(node)?.catalog())))
        .collect();
    if catalogs.len() < live.len() {
        return Err("a live node is down".to_owned());
    }
    // Run the cheap check first, because this function is called many times before it succeeds.
    for (node, catalog) in &catalogs {
        if catalog.peers_count() + 1 != live.len() {
            return Err(describe_mismatch(*node, catalog, members));
        }
    }
    for (node, catalog) in &catalogs {
        // A catalog that has only signed entries is sorted by id.
        let known = catalog
            .iter()
            .map(|entry| (*entry.id(), *entry.incarnation()));
        if !known.eq(live.iter().copied()) {
            return Err(describe_mismatch(*node, catalog, members));
        }
    }
    Ok(())
}

fn describe_mismatch(node: NodeIndex, catalog: &Catalog, members: &OverlayMembers) -> String {
    let missing = members
        .live()
        .filter(|(other, id, _)| *other != node && catalog.get(id).is_none());
    let missing: Vec<String> = missing.map(|(node, ..)| node.to_string()).collect();
    let surplus = catalog.peers().filter(|entry| {
        let member = members.node(entry.id()).map(|node| members.member(node));
        member.is_none_or(|member| member.live != Some(*entry.incarnation()))
    });
    let surplus: Vec<String> = surplus
        .filter_map(|entry| members.node(entry.id()))
        .map(|node| node.to_string())
        .collect();
    format!("{node} is missing {missing:?} and has stale incarnations of {surplus:?}")
}

/// Checks that the live nodes form a connected graph, and that no node is isolated or has too many
/// neighbours. A link counts only if each end regards the other as a neighbour.
pub(super) fn check_connectivity(world: &Overlay) -> Result<(), String> {
    let members = &world.environment().members;
    let machines: Vec<_> = members
        .live()
        .filter_map(|(node, id, _)| Some((node, id, world.machine(node)?)))
        .collect();
    let mut unreached: BTreeSet<_> = machines.iter().map(|(node, ..)| *node).collect();
    let least = usize::from(machines.len() > 1);
    let most = ACTIVE_MAX;
    for (node, _, machine) in &machines {
        let neighbours = machine.neighbours().len();
        if !(least..=most).contains(&neighbours) {
            return Err(format!("{node} has {neighbours} neighbours"));
        }
    }
    let mut reached = Vec::from_iter(unreached.pop_first());
    while let Some(node) = reached.pop() {
        let id = members.id(node);
        let Some(machine) = world.machine(node) else {
            continue;
        };
        for peer in machine.neighbours() {
            let Some(peer) = members.node(peer) else {
                continue;
            };
            let is_mutual = world
                .machine(peer)
                .is_some_and(|machine| machine.neighbours().contains(&id));
            if is_mutual && unreached.remove(&peer) {
                reached.push(peer);
            }
        }
    }
    if unreached.is_empty() {
        return Ok(());
    }
    let disconnected = unreached.len();
    let all = machines.len();
    Err(format!(
        "{disconnected} of {all} nodes are disconnected from the overlay: {unreached:?}"
    ))
}

/// The maximum number of neighbours of a node in the overlay.
pub(super) const ACTIVE_MAX: usize = 5;

/// Advances time until `check` succeeds or `limit` has elapsed.
pub(super) fn settle(
    world: &mut Overlay,
    limit: Duration,
    check: impl Fn(&Overlay) -> Result<(), String>,
) -> Result<(), String> {
    let limit = world.now() + limit;
    loop {
        let cause = match check(world) {
            Ok(()) => return Ok(()),
            Err(cause) => cause,
        };
        if world.now() >= limit {
            return Err(cause);
        }
        let next = world.now() + POLL_INTERVAL;
        world.run_until(next.min(limit));
    }
}

/// The interval between checks while waiting for convergence.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
