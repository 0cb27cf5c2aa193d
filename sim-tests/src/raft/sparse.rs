//! Partially connected networks: a ring, and two halves that share one bridge node.
//!
//! The group must stay available on every member that is connected to the leader. The other members
//! must not disrupt the group, and must catch up once the network is repaired.

use std::collections::BTreeSet;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::driver::{CallId, Status};
use smalti_consensus::ids::{Generation, Term};
use smalti_consensus::testing::Majorities;
use smalti_sim::NodeIndex;
use smalti_sim::faults::Fault;
use smalti_sim::rng::{below, chance};

use super::clients::CallOutcome;
use super::cluster::{RaftCluster, RaftSim};
use super::settle::{POLL_INTERVAL, describe, lacks_voters, limit, reach};
use super::{excuses, rare};

/// The largest ring in which any two nodes are connected through at most one other node. In a
/// larger ring, a member may reach no follower of the leader, and may then recover the group.
const RING_MAX: u32 = 5;
/// The number of election timeouts for which the leader must be stable after the members have
/// written.
const STEADY_TIMEOUTS: u32 = 10;

/// Returns the pairs that are disconnected in a ring of these nodes.
fn ring(nodes: &[NodeIndex]) -> Vec<(NodeIndex, NodeIndex)> {
    let last = nodes.len().saturating_sub(1);
    pairs(nodes, |one, other| {
        other - one > 1 && (one, other) != (0, last)
    })
}

/// Returns the pairs that are disconnected if two halves share only the middle node.
fn bridge(nodes: &[NodeIndex]) -> Vec<(NodeIndex, NodeIndex)> {
    let middle = nodes.len() / 2;
    pairs(nodes, |one, other| one < middle && middle < other)
}

/// Returns the pairs of distinct nodes whose positions satisfy `disconnected`, lower position
/// first.
fn pairs(
    nodes: &[NodeIndex],
    disconnected: impl Fn(usize, usize) -> bool,
) -> Vec<(NodeIndex, NodeIndex)> {
    let mut pairs = Vec::new();
    for (index, one) in nodes.iter().enumerate() {
        for (other_index, other) in nodes.iter().enumerate().skip(index + 1) {
            if disconnected(index, other_index) {
                pairs.push((*one, *other));
            }
        }
    }
    pairs
}

/// Returns all nodes in random order.
fn shuffled(rng: &mut ChaCha8Rng, nodes: u32) -> Vec<NodeIndex> {
    let mut left: Vec<NodeIndex> = (0..nodes).map(NodeIndex).collect();
    let mut order = Vec::new();
    while !left.is_empty() {
        let index = below(rng, left.len() as u64) as usize;
        order.push(left.remove(index));
    }
    order
}

/// Returns the faults that arrange the nodes in a ring or in two halves for the duration `lasts`.
pub(super) fn faults(rng: &mut ChaCha8Rng, lasts: Duration, nodes: u32) -> Vec<(Duration, Fault)> {
    let order = shuffled(rng, nodes);
    let pairs = if chance(rng, 500_000) {
        ring(&order)
    } else {
        bridge(&order)
    };
    let faults = pairs.into_iter().flat_map(|(one, other)| {
        [
            (Duration::ZERO, Fault::Partition(vec![one], vec![other])),
            (lasts, Fault::EndPartition(vec![one], vec![other])),
        ]
    });
    faults.collect()
}

/// Checks that a healthy group has a stable leader in a partially connected network, that the
/// leader's neighbours can write and read, and that all members can do so after the repair.
pub(super) fn check_availability(
    sim: &mut RaftSim,
    available: &BTreeSet<Generation>,
    rng: &mut ChaCha8Rng,
) -> Result<(), String> {
    let nodes = sim.context().nodes_count();
    if nodes < 3 || available.len() != 1 || !is_whole(sim, available) {
        return Ok(());
    }
    if (0..nodes).any(|node| lacks_voters(sim, NodeIndex(node))) {
        return Ok(());
    }
    let mut order = shuffled(rng, nodes);
    let is_ring = (4..=RING_MAX).contains(&nodes) && chance(rng, 500_000);
    let pairs = if is_ring {
        ring(&order)
    } else {
        // Put a node that is eligible to lead in the middle. Only the middle node reaches all
        // nodes, and it is possible that neither half has a majority.
        let may_lead = order.iter().position(|node| may_lead(sim, *node));
        let Some(index) = may_lead else {
            return Ok(());
        };
        let middle = order.len() / 2;
        order.swap(index, middle);
        bridge(&order)
    };
    let can_elect_leader =
        |sim: &RaftSim| (0..nodes).any(|node| can_be_elected(sim, NodeIndex(node), &pairs));
    if !can_elect_leader(sim) {
        reach(sim, excuses::NO_MAJORITY);
        return Ok(());
    }
    for (one, other) in &pairs {
        sim.apply(Fault::Partition(vec![*one], vec![*other]));
    }
    let idle_timeout = sim.environment().setup.bonds.idle_timeout;
    let limit = limit(sim);
    let shape = if is_ring { "ring" } else { "bridge" };
    let index = format!("in a {shape} of {order:?}");
    // Until the idle timeout, some nodes still consider themselves connected.
    sim.run_until(sim.now() + idle_timeout);
    // A configuration change may have been in progress when the links failed, so the new voters may
    // be unable to reach each other.
    if !can_elect_leader(sim) {
        reach(sim, excuses::NO_MAJORITY);
        sim.apply(Fault::RepairAll);
        sim.run_until(sim.now() + limit);
        return Ok(());
    }
    for node in (0..nodes).map(NodeIndex) {
        reach(sim, excuses::SPARSE_CHECKS);
        check_write_and_read(sim, node, limit, &pairs)
            .map_err(|cause| format!("{index} {cause}"))?;
    }
    reach(sim, rare::AVAILABLE_IN_SPARSE_NETWORK);
    let before = leader(sim);
    let steady = sim.environment().config().election_timeout * STEADY_TIMEOUTS;
    sim.run_until(sim.now() + steady);
    let after = leader(sim);
    if before.is_none() || before != after {
        let states = describe(sim);
        return Err(format!(
            "{index} the leader was {before:?}, but {steady:?} later it is {after:?}; {states}"
        ));
    }
    sim.apply(Fault::RepairAll);
    sim.run_until(sim.now() + limit);
    for node in (0..nodes).map(NodeIndex) {
        check_write_and_read(sim, node, limit, &[])
            .map_err(|cause| format!("after the repair {index} {cause}"))?;
    }
    Ok(())
}

/// Returns whether all nodes are members of the available generation, and none is leaving.
fn is_whole(sim: &RaftSim, available: &BTreeSet<Generation>) -> bool {
    let environment = sim.environment();
    let live = environment.live(sim.context());
    let stays = |node: &NodeIndex| {
        let generation = sim.machine(*node).and_then(|it| it.status().generation);
        generation.is_some_and(|of| available.contains(&of)) && !environment.is_departing(*node)
    };
    live.len() == sim.context().nodes_count() as usize && live.iter().all(stays)
}

fn may_lead(sim: &RaftSim, node: NodeIndex) -> bool {
    let preference = sim.environment().setup.preferences[node.0 as usize];
    let machine = sim.machine(node);
    preference == LeadershipPreference::Normal
        && machine.is_some_and(|machine| {
            let status = machine.status();
            status.configuration.is_voter(&status.me)
        })
}

fn is_connected(one: NodeIndex, other: NodeIndex, disconnected: &[(NodeIndex, NodeIndex)]) -> bool {
    !disconnected.contains(&(one, other)) && !disconnected.contains(&(other, one))
}

/// Returns whether `node` is connected to a quorum of its voters, of which only those that satisfy
/// `counts` are counted. Some voters may have failed permanently.
fn reaches_quorum(
    sim: &RaftSim,
    node: NodeIndex,
    disconnected: &[(NodeIndex, NodeIndex)],
    counts: impl Fn(&Status<'_>) -> bool,
) -> bool {
    let reached = sim.machines().filter(|(other, machine)| {
        is_connected(node, *other, disconnected) && counts(&machine.status())
    });
    let reached: Vec<_> = reached.map(|(_, machine)| machine.status().me).collect();
    sim.machine(node).is_some_and(|machine| {
        let configuration = machine.status().configuration;
        Majorities::of(configuration, |voter| reached.contains(voter)).is_quorum()
    })
}

/// Returns whether `node` can win an election while the pairs in `disconnected` are disconnected.
/// The node must reach a quorum that would vote for its log.
///
/// A voter whose store was rolled back does not count until the others have readmitted it.
fn can_be_elected(sim: &RaftSim, node: NodeIndex, disconnected: &[(NodeIndex, NodeIndex)]) -> bool {
    let Some(machine) = sim.machine(node).filter(|_| may_lead(sim, node)) else {
        return false;
    };
    let Status { me, last, .. } = machine.status();
    let ledger = &sim.environment().harness.ledger;
    !ledger.was_rolled_back(&me)
        && reaches_quorum(sim, node, disconnected, |voter| {
            !ledger.was_rolled_back(&voter.me) && voter.last <= last
        })
}

/// Returns an excuse if the group has a leader that retains its quorum, but that cannot serve
/// `node` while the pairs in `disconnected` are disconnected.
fn must_wait(
    sim: &RaftSim,
    node: NodeIndex,
    disconnected: &[(NodeIndex, NodeIndex)],
) -> Option<&'static str> {
    let (_, leader) = leader(sim).filter(|_| !disconnected.is_empty())?;
    let has_quorum = reaches_quorum(sim, leader, disconnected, |_| true);
    (has_quorum && !is_connected(node, leader, disconnected)).then_some(excuses::LEADER_UNREACHABLE)
}

/// Returns the leader with the highest term.
pub(super) fn leader(sim: &RaftSim) -> Option<(Term, NodeIndex)> {
    let leaders = sim.machines().filter(|(_, machine)| {
        let status = machine.status();
        status.leader == Some(status.me)
    });
    leaders
        .map(|(node, machine)| (machine.status().term, node))
        .max()
}

/// Checks that a write and a read on `node` complete within the limit, unless they
/// [must wait](must_wait) until the pairs in `disconnected` are connected again.
fn check_write_and_read(
    sim: &mut RaftSim,
    node: NodeIndex,
    limit: Duration,
    disconnected: &[(NodeIndex, NodeIndex)],
) -> Result<(), String> {
    let by = sim.now() + limit;
    let mut call = write(sim, node);
    let mut read = request_read(sim, node);
    loop {
        let clients = &sim.environment().clients;
        let end = clients.calls[call.0 as usize].end;
        let is_read = clients.reads[read].result.is_some();
        let is_written = matches!(
            end,
            CallOutcome::Applied { .. } | CallOutcome::OutputLost(_)
        );
        if is_written && is_read {
            return Ok(());
        }
        if let Some(excuse) = must_wait(sim, node, disconnected) {
            reach(sim, excuse);
            return Ok(());
        }
        if sim.now() >= by {
            let states = describe(sim);
            return Err(format!(
                "{limit:?} after the request, a write of {node} is {end:?} (read completed: \
                 {is_read}); {states}"
            ));
        }
        let has_open = clients.has_pending(node);
        if matches!(end, CallOutcome::Unknown | CallOutcome::NotApplied) {
            call = write(sim, node);
        } else if !is_read && !has_open {
            read = request_read(sim, node);
        }
        sim.run_until(sim.now() + POLL_INTERVAL);
    }
}

fn write(sim: &mut RaftSim, node: NodeIndex) -> CallId {
    let (environment, ctx) = sim.environment_mut();
    environment
        .clients
        .write(node, 0, &mut environment.harness, ctx)
}

/// Requests a linearizable read, and returns its index in the history.
pub(super) fn request_read(sim: &mut RaftSim, node: NodeIndex) -> usize {
    let (environment, ctx) = sim.environment_mut();
    let RaftCluster {
        clients, harness, ..
    } = environment;
    clients.read(node, 0, false, harness, ctx);
    clients.reads.len() - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of intermediate nodes between the two most distant nodes, up to 2.
    fn between(nodes: u32, disconnected: &[(NodeIndex, NodeIndex)]) -> usize {
        let all = || (0..nodes).map(NodeIndex);
        let reach = |one, other| is_connected(one, other, disconnected);
        let two = |one, other| all().any(|by| reach(one, by) && reach(by, other));
        let most = all().flat_map(|one| all().map(move |other| (one, other)));
        let most = most.map(|(one, other)| match (reach(one, other), two(one, other)) {
            (true, _) => 0,
            (_, true) => 1,
            _ => 2,
        });
        most.max().unwrap_or(0)
    }

    #[test]
    fn any_two_nodes_are_connected_through_at_most_one_other() {
        for nodes in 3..=9 {
            let order: Vec<NodeIndex> = (0..nodes).map(NodeIndex).collect();
            assert_eq!(between(nodes, &bridge(&order)), 1, "{nodes}");
            let expected = match nodes {
                3 => 0,
                4..=RING_MAX => 1,
                _ => 2,
            };
            assert_eq!(between(nodes, &ring(&order)), expected, "{nodes}");
        }
    }
}
