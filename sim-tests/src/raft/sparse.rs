//! Networks in which few nodes reach each other, though each reaches some that do: a ring, and two halves with one node in
//! common. A group goes on there, and every member with it, as long as one member lies between any two.

use std::collections::BTreeSet;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::{CallId, Generation, LeadershipPreference, Status, Term};
use smalti_sim::NodeIndex;
use smalti_sim::faults::Fault;
use smalti_sim::rng::{below, chance};

use super::clients::End;
use super::cluster::{Cluster, Group};
use super::rare;
use super::settle::{LOOK_EVERY, describe, limit};

/// In a ring of more than so many some have more than one between them.
const RING_MAX: u32 = 5;
/// Election timeouts for which the leader must stay once every member has written.
const STEADY_TIMEOUTS: u32 = 10;

/// The pairs that do not reach each other in a ring of these nodes.
fn ring(nodes: &[NodeIndex]) -> Vec<(NodeIndex, NodeIndex)> {
    let last = nodes.len().saturating_sub(1);
    pairs(nodes, |one, other| {
        other - one > 1 && (one, other) != (0, last)
    })
}

/// The pairs that do not reach each other where all that the two halves have in common is the node in the middle.
fn bridge(nodes: &[NodeIndex]) -> Vec<(NodeIndex, NodeIndex)> {
    let middle = nodes.len() / 2;
    pairs(nodes, |one, other| one < middle && middle < other)
}

/// The pairs of different nodes whose places are `cut`, the lower one first.
fn pairs(nodes: &[NodeIndex], cut: impl Fn(usize, usize) -> bool) -> Vec<(NodeIndex, NodeIndex)> {
    let mut pairs = Vec::new();
    for (place, one) in nodes.iter().enumerate() {
        for (other_place, other) in nodes.iter().enumerate().skip(place + 1) {
            if cut(place, other_place) {
                pairs.push((*one, *other));
            }
        }
    }
    pairs
}

/// All nodes in any order.
fn shuffled(rng: &mut ChaCha8Rng, nodes: u32) -> Vec<NodeIndex> {
    let mut left: Vec<NodeIndex> = (0..nodes).map(NodeIndex).collect();
    let mut order = Vec::new();
    while !left.is_empty() {
        let place = below(rng, left.len() as u64) as usize;
        order.push(left.remove(place));
    }
    order
}

/// Makes a ring or two halves of the nodes, for so long.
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

/// Expects of a group that is well that every member can write and read where few of them reach each other, and that a
/// leader stays.
pub(super) fn all_go_on(
    world: &mut Group,
    went_on: &BTreeSet<Generation>,
    rng: &mut ChaCha8Rng,
) -> Result<(), String> {
    let nodes = world.context().nodes_count();
    if nodes < 3 || went_on.len() != 1 || !is_whole(world, went_on) {
        return Ok(());
    }
    let mut order = shuffled(rng, nodes);
    let is_ring = (4..=RING_MAX).contains(&nodes) && chance(rng, 500_000);
    let pairs = if is_ring {
        ring(&order)
    } else {
        // The node in the middle reaches all, and must be one that may lead: no half need have a majority.
        let may_lead = order.iter().position(|node| may_lead(world, *node));
        let Some(place) = may_lead else {
            return Ok(());
        };
        let middle = order.len() / 2;
        order.swap(place, middle);
        bridge(&order)
    };
    let may_go_on =
        |world: &Group| (0..nodes).any(|node| can_be_elected(world, NodeIndex(node), &pairs));
    if !may_go_on(world) {
        return Ok(());
    }
    for (one, other) in &pairs {
        world.apply(Fault::Partition(vec![*one], vec![*other]));
    }
    let environment = world.environment();
    let idle_timeout = environment.setup.bonds.idle_timeout;
    let limit = limit(world, &environment.setup.preferences);
    let shape = if is_ring { "ring" } else { "bridge" };
    let place = format!("in a {shape} of {order:?}");
    // Until then some take themselves for connected.
    world.run_until(world.now() + idle_timeout);
    // A change of voters may have been under way as the links were cut: those who vote now may not reach each other.
    if !may_go_on(world) {
        world.apply(Fault::RepairAll);
        world.run_until(world.now() + limit);
        return Ok(());
    }
    for node in (0..nodes).map(NodeIndex) {
        all_answered(world, node, limit).map_err(|cause| format!("{place} {cause}"))?;
    }
    let (environment, _) = world.environment_mut();
    environment.coverage.reach(rare::ALL_WENT_ON);
    let before = leader(world);
    let steady = world.environment().config().election_timeout * STEADY_TIMEOUTS;
    world.run_until(world.now() + steady);
    let after = leader(world);
    if before.is_none() || before != after {
        let states = describe(world);
        return Err(format!(
            "{place} {before:?} led, and {steady:?} later {after:?}; {states}"
        ));
    }
    world.apply(Fault::RepairAll);
    world.run_until(world.now() + limit);
    Ok(())
}

/// Whether all nodes are members of the generation that has gone on, and stay.
fn is_whole(world: &Group, went_on: &BTreeSet<Generation>) -> bool {
    let environment = world.environment();
    let live = environment.live(world.context());
    let stays = |node: &NodeIndex| {
        let generation = world.machine(*node).and_then(|it| it.status().generation);
        generation.is_some_and(|of| went_on.contains(&of)) && !environment.is_leaving(*node)
    };
    live.len() == world.context().nodes_count() as usize && live.iter().all(stays)
}

fn may_lead(world: &Group, node: NodeIndex) -> bool {
    let preference = world.environment().setup.preferences[node.0 as usize];
    let machine = world.machine(node);
    preference == LeadershipPreference::Normal
        && machine.is_some_and(|machine| {
            let status = machine.status();
            status.configuration.is_voter(&status.me)
        })
}

/// Whether a node reaches a majority of the voters itself that would vote for its log, where these pairs do not reach each other. Votes are
/// not passed on, some voters may be gone for good, and one whose store was rolled back does not count until others have taken it in again.
fn can_be_elected(world: &Group, node: NodeIndex, cut: &[(NodeIndex, NodeIndex)]) -> bool {
    let Some(machine) = world.machine(node).filter(|_| may_lead(world, node)) else {
        return false;
    };
    let Status {
        me,
        configuration,
        last,
        ..
    } = machine.status();
    let is_reached =
        |other: NodeIndex| !cut.contains(&(node, other)) && !cut.contains(&(other, node));
    let ledger = &world.environment().harness.ledger;
    if ledger.has_forgotten(&me) {
        return false;
    }
    let reached = world.machines().filter(|(other, machine)| {
        let status = machine.status();
        let votes = configuration.is_voter(&status.me) && !ledger.has_forgotten(&status.me);
        is_reached(*other) && votes && status.last <= last
    });
    let reached: Vec<_> = reached.map(|(_, machine)| machine.status().me).collect();
    configuration.is_quorum(|voter| reached.contains(voter))
}

/// The leader of the highest term.
fn leader(world: &Group) -> Option<(Term, NodeIndex)> {
    let leaders = world.machines().filter(|(_, machine)| {
        let status = machine.status();
        status.leader == Some(status.me)
    });
    leaders
        .map(|(node, machine)| (machine.status().term, node))
        .max()
}

/// Expects that a write and a read of `node` are answered in time.
fn all_answered(world: &mut Group, node: NodeIndex, limit: Duration) -> Result<(), String> {
    let by = world.now() + limit;
    let (mut call, mut read) = (write(world, node), ask(world, node));
    loop {
        let clients = &world.environment().clients;
        let end = clients.calls[call.0 as usize].end;
        let is_read = clients.reads[read].shown.is_some();
        let is_written = matches!(end, End::Applied { .. } | End::OutputLost(_));
        if is_written && is_read {
            return Ok(());
        }
        if world.now() >= by {
            let states = describe(world);
            return Err(format!(
                "{limit:?} after it was asked for a write of {node} is {end:?}, and a read {is_read}; {states}"
            ));
        }
        let has_open = clients.has_open(node);
        if matches!(end, End::Unknown | End::Never) {
            call = write(world, node);
        } else if !is_read && !has_open {
            read = ask(world, node);
        }
        world.run_until(world.now() + LOOK_EVERY);
    }
}

fn write(world: &mut Group, node: NodeIndex) -> CallId {
    let (environment, ctx) = world.environment_mut();
    environment
        .clients
        .write(node, 0, &mut environment.harness, ctx)
}

/// Asks for a strong read.
fn ask(world: &mut Group, node: NodeIndex) -> usize {
    let (environment, ctx) = world.environment_mut();
    let Cluster {
        clients, harness, ..
    } = environment;
    clients.read(node, 0, false, harness, ctx);
    clients.reads.len() - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many lie between the two that are furthest from each other, at least.
    fn between(nodes: u32, cut: &[(NodeIndex, NodeIndex)]) -> usize {
        let all = || (0..nodes).map(NodeIndex);
        let reach = |one: NodeIndex, other: NodeIndex| {
            one == other || !(cut.contains(&(one, other)) || cut.contains(&(other, one)))
        };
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
    fn one_lies_between_any_two() {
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
