//! Checks liveness: after the faults end, the group must recover within a time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::driver::CallId;
use smalti_consensus::entries::{Configuration, Payload};
use smalti_consensus::group::DepartedMember;
use smalti_consensus::ids::{Generation, Index, Member};
use smalti_consensus::testing::{Recorded as _, Registers};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent};
use smalti_sim::rng::{below, chance};
use smalti_sim::time::SimTime;

use super::chaos::FinalNetwork;
use super::clients::{CallOutcome, WriteCall};
use super::cluster::{RaftEvent, RaftSim, creation_delay};
use super::driven::MemberDriver;
use super::plan::healthy_links;
use super::sparse::request_read;
use super::{excuses, peers, rare};

/// The time limit, in election timeouts, for a write to be acknowledged. The members then have the
/// same time again to converge.
const TIMEOUTS: u32 = 10;
/// The time, in election timeouts, that generations may need to retry a failed merge. It covers the
/// backoff and the wait for a response.
const MERGE_TIMEOUTS: u32 = 2 * (2 + 2) * 8;
/// The interval at which the checks poll the group.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Records a coverage point or an excuse.
pub(super) fn reach(sim: &mut RaftSim, point: &'static str) {
    sim.environment_mut().0.coverage.reach(point);
}

/// Ends all faults. For [`FinalNetwork::FaultyMinority`], the function then crashes or partitions a
/// minority of the nodes for the rest of the run, and returns those nodes.
pub(super) fn heal(
    sim: &mut RaftSim,
    final_network: FinalNetwork,
    rng: &mut ChaCha8Rng,
) -> BTreeSet<NodeIndex> {
    sim.environment_mut().0.is_healed = true;
    sim.apply(Fault::RepairAll);
    sim.apply(Fault::Links(healthy_links()));
    let paths = sim.recorded_faults().iter();
    let paths = paths.filter_map(|event| match &event.fault {
        Fault::Path(from, to, _) => Some((*from, *to)),
        _ => None,
    });
    for (from, to) in paths.collect::<BTreeSet<_>>() {
        sim.apply(Fault::Path(from, to, healthy_links()));
    }
    let nodes = sim.context().nodes_count();
    for node in (0..nodes).map(NodeIndex) {
        sim.apply(Fault::Resume(node));
        sim.apply(Fault::SlowDisk(node, 1));
        sim.apply(Fault::FreeDisk(node));
        let host = sim.environment().node(node);
        let has_left = host.has_left();
        let will_fail = sim.environment().devices[node.0 as usize].fails_next_sync;
        let will_stop = sim.environment().stopping.contains(&node);
        if (host.is_stopped() || will_stop || host.disk.has_failed() || will_fail) && !has_left {
            sim.apply(Fault::Crash(node));
        }
        if !has_left && !sim.environment().is_leaving(node) {
            sim.apply(Fault::Restart(node));
        }
    }
    let broken = if final_network == FinalNetwork::FaultyMinority {
        minority(sim, rng)
    } else {
        BTreeSet::new()
    };
    for node in &broken {
        let others = (0..nodes).map(NodeIndex);
        let others = others.filter(|other| !broken.contains(other)).collect();
        sim.apply(match below(rng, 4) {
            0 => Fault::Crash(*node),
            1 => Fault::PartitionOneWay(vec![*node], others),
            2 => Fault::PartitionOneWay(others, vec![*node]),
            _ => Fault::Partition(vec![*node], others),
        });
    }
    if !broken.is_empty() {
        reach(sim, rare::MINORITY_BROKEN);
    }
    broken
}

/// Picks random nodes that can fail without making any generation unavailable.
fn minority(sim: &RaftSim, rng: &mut ChaCha8Rng) -> BTreeSet<NodeIndex> {
    let nodes = sim.context().nodes_count();
    let viable = |broken: &BTreeSet<NodeIndex>| {
        let survivors = survivors(sim, broken).into_iter();
        let viable = survivors.filter(|survivor| survivor.availability == Availability::Available);
        viable.map(|it| it.generation).collect::<Vec<_>>()
    };
    let mut broken = BTreeSet::new();
    let before = viable(&broken);
    // If no group has been created, all nodes are required.
    if before.is_empty() {
        return broken;
    }
    for node in (0..nodes).map(NodeIndex) {
        if chance(rng, 500_000) {
            broken.insert(node);
            if viable(&broken) != before {
                broken.remove(&node);
            }
        }
    }
    broken
}

/// The expected availability of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Availability {
    /// Every configuration in use has a live majority.
    Available,
    /// No configuration in use has a live majority.
    MajorityLost,
    /// Some configurations in use have a live majority, or may get one.
    Unclear,
}

/// A generation and its live members.
struct LiveGeneration {
    generation: Generation,
    members: Vec<NodeIndex>,
    availability: Availability,
}

/// Returns the generations that have live members, excluding the `broken` nodes.
fn survivors(sim: &RaftSim, broken: &BTreeSet<NodeIndex>) -> Vec<LiveGeneration> {
    let environment = sim.environment();
    let all = environment.live(sim.context());
    let live = all.iter().filter(|node| !broken.contains(node));
    let live: Vec<NodeIndex> = live.copied().collect();
    let machines = || {
        let live = live.iter();
        live.filter_map(|node| Some((*node, sim.machine(*node)?.status())))
    };
    // A voter that has not joined yet may still join, or may join another generation that it
    // discovers first.
    let alive: BTreeMap<Member, Option<Generation>> = machines()
        .map(|(_, status)| (status.me, status.generation))
        .collect();
    let mut members = BTreeMap::<Generation, Vec<NodeIndex>>::new();
    for (node, status) in machines() {
        if let Some(generation) = status.generation {
            members.entry(generation).or_default().push(node);
        }
    }
    let is_only_one = members.len() == 1;
    let survivors = members.into_iter().map(|(generation, members)| {
        let has_majority = |configuration: &Configuration, all_join: bool| {
            let is_alive = |voter: &&Member| {
                let of = alive.get(voter);
                of.is_some_and(|of| of.map_or(all_join, |of| of == generation))
            };
            // Count each faulty member that is not a voter as a possible voter, because the leader
            // may promote it before detecting the fault. This applies even if an earlier
            // incarnation of the member is still a voter.
            let is_other = |node: &&NodeIndex| {
                let me = sim.machine(**node).map(|machine| machine.status().me);
                let mut voters = configuration.voters.iter();
                !voters.any(|voter| match me {
                    Some(me) => *voter == me,
                    None => peers::node(&voter.peer) == **node,
                })
            };
            let promoted = broken.iter().filter(is_other).count();
            let old = configuration.old_voters();
            let new = configuration.new_voters();
            2 * old.clone().filter(is_alive).count() > old.count() + promoted
                && 2 * new.clone().filter(is_alive).count() > new.count() + promoted
        };
        let may_have = |configuration: &Configuration| {
            [is_only_one, true].map(|all_join| has_majority(configuration, all_join))
        };
        // Include the configurations that only faulty members have, because such a configuration
        // may still be in flight to a live member.
        let statuses = all
            .iter()
            .filter_map(|node| Some(sim.machine(*node)?.status()));
        let mut configurations: Vec<&Configuration> = statuses
            .filter(|status| status.generation == Some(generation))
            .map(|status| status.configuration)
            .filter(|configuration| !configuration.voters.is_empty())
            .collect();
        let committed = environment.harness.ledger.find(&generation);
        configurations.extend(committed.and_then(|agreed| agreed.configuration()));
        let outlooks: Vec<bool> = configurations.iter().copied().flat_map(may_have).collect();
        // A faulty voter may also have sent a leave message that is still in flight. Once that
        // message arrives, the other members no longer need the voter for a quorum.
        let may_be_left = || {
            configurations.iter().any(|configuration| {
                let voters = configuration.voters.iter();
                let stay = voters.filter(|it| !environment.is_leaving(peers::node(&it.peer)));
                let stay: Vec<&Member> = stay.collect();
                let is_alive = |voter: &&&Member| alive.get(**voter) == Some(&Some(generation));
                stay.iter().filter(is_alive).count() > stay.len() / 2
            })
        };
        let availability = if !outlooks.is_empty() && outlooks.iter().all(|has| *has) {
            Availability::Available
        } else if outlooks.is_empty() || outlooks.iter().any(|has| *has) || may_be_left() {
            Availability::Unclear
        } else {
            Availability::MajorityLost
        };
        LiveGeneration {
            generation,
            members,
            availability,
        }
    });
    survivors.collect()
}

/// Returns whether any entry after the genesis entry was committed.
fn has_committed(sim: &RaftSim, generation: &Generation) -> bool {
    let agreed = sim.environment().harness.ledger.find(generation);
    agreed.is_some_and(|agreed| agreed.last() > Index(1))
}

/// Waits until every available generation has acknowledged a write and its members have converged.
/// Returns those generations.
pub(super) fn wait_until_settled(
    sim: &mut RaftSim,
    broken: &BTreeSet<NodeIndex>,
    rng: &mut ChaCha8Rng,
    measured: &mut Vec<String>,
) -> Result<BTreeSet<Generation>, String> {
    let limit = limit(sim);
    let mut converged = BTreeSet::new();
    let healed = sim.now();
    let mut live_generations = survivors(sim, broken);
    if live_generations.is_empty() {
        live_generations = wait_for_creation(sim, broken, limit)?;
    }
    live_generations = wait_for_recovery(sim, broken, live_generations, limit)?;
    live_generations = wait_for_merge(sim, broken, live_generations, limit)?;
    let alone = live_generations.len() == 1;
    for survivor in live_generations {
        match survivor.availability {
            Availability::Available => {
                let taken = match wait_for_write(sim, &survivor, limit, rng) {
                    Ok(taken) => taken,
                    Err(_) if is_caught_in_a_change(sim, &survivor, broken, healed) => {
                        reach(sim, excuses::NO_MAJORITY);
                        continue;
                    }
                    Err(cause) => return Err(cause),
                };
                measured.push(format!("a write took {taken:?} after the last fault"));
                // If the generation has committed no writes, its members may have switched to
                // another generation, so look them up again.
                let next = if has_committed(sim, &survivor.generation) {
                    vec![survivor]
                } else {
                    survivors(sim, broken)
                };
                let is_available =
                    |survivor: &&LiveGeneration| survivor.availability == Availability::Available;
                if !next.iter().all(|it| is_available(&it)) {
                    reach(sim, excuses::NO_MAJORITY);
                }
                for survivor in next.iter().filter(is_available) {
                    let result = wait_for_convergence(sim, survivor, broken, alone, limit);
                    match result.and_then(|()| wait_for_read(sim, survivor, limit, rng)) {
                        Ok(()) => {
                            converged.insert(survivor.generation);
                        }
                        // A voter may leave just as other voters become unreachable.
                        Err(_) if is_caught_in_a_change(sim, survivor, broken, healed) => {
                            reach(sim, excuses::NO_MAJORITY);
                        }
                        // Another generation can exist for two reasons. Non-members may have
                        // created it before they discovered the surviving generation, and the two
                        // must then merge. Alternatively, an earlier recovery request may have
                        // taken effect in the meantime.
                        Err(_) if alone && has_another(sim, survivor, broken) => {
                            reach(sim, excuses::CREATION_DISTURBED);
                            let live_generations = survivors(sim, broken);
                            let live_generations =
                                wait_for_merge(sim, broken, live_generations, limit)?;
                            let alone = live_generations.len() == 1;
                            for survivor in live_generations.iter().filter(is_available) {
                                wait_for_convergence(sim, survivor, broken, alone, limit)?;
                                converged.insert(survivor.generation);
                            }
                        }
                        Err(cause) => return Err(cause),
                    }
                }
            }
            Availability::MajorityLost => {
                reach(sim, excuses::NO_MAJORITY);
                check_unavailable(sim, &survivor, limit, rng)?;
            }
            Availability::Unclear => {
                reach(sim, excuses::NO_MAJORITY);
                measured.push("the availability of a generation is unclear".to_owned());
            }
        }
    }
    measured.push(format!(
        "settled {:?} after the last fault",
        sim.now().since(healed)
    ));
    Ok(converged)
}

/// Returns whether another generation has live members.
fn has_another(sim: &RaftSim, survivor: &LiveGeneration, broken: &BTreeSet<NodeIndex>) -> bool {
    let is_other = |other: &LiveGeneration| other.generation != survivor.generation;
    survivors(sim, broken).iter().any(is_other)
}

/// Returns whether the group is unavailable because of a configuration change. This happens if the
/// leader demotes a voter that was unreachable just before the faults ended. The remaining voters
/// may then need the permanently faulty nodes for a majority.
///
/// A configuration takes effect when it is appended, so the group is then unavailable although a
/// majority of the previous voters is alive.
fn is_caught_in_a_change(
    sim: &RaftSim,
    survivor: &LiveGeneration,
    broken: &BTreeSet<NodeIndex>,
    healed: SimTime,
) -> bool {
    let config = sim.environment().config();
    let detection_time = config.heartbeat_interval * config.max_missed_heartbeats;
    let detection_time = detection_time.max(config.election_timeout * 2) * 2;
    let is_late = |event: &&FaultEvent| {
        !matches!(event.fault, Fault::Links(_) | Fault::Drift(..))
            && event.at < healed
            && event.at + detection_time >= healed
    };
    let now = survivors(sim, broken);
    let now = now.iter().find(|it| it.generation == survivor.generation);
    now.is_some_and(|it| it.availability != Availability::Available)
        && sim.recorded_faults().iter().any(|event| is_late(&event))
}

/// The number of election timeouts within which a group without a quorum must be recovered. This
/// covers establishing that there is no leader, several probe rounds, and the snapshot transfer.
const RECOVERY_TIMEOUTS: u32 = 30;

/// Waits until generations that have lost their voters are recovered. If the loss can be proved, an
/// in-memory group must recover automatically, and a durable group must report the proof, on which
/// the environment's operator acts. Otherwise, this function forces the recovery.
fn wait_for_recovery(
    sim: &mut RaftSim,
    broken: &BTreeSet<NodeIndex>,
    mut live_generations: Vec<LiveGeneration>,
    limit: Duration,
) -> Result<Vec<LiveGeneration>, String> {
    let is_unavailable =
        |survivor: &&LiveGeneration| survivor.availability != Availability::Available;
    if !live_generations
        .iter()
        .any(|survivor| is_unavailable(&survivor))
    {
        return Ok(live_generations);
    }
    let config = sim.environment().config();
    let timeout = config.election_timeout + config.election_timeout_jitter;
    let limit = limit + timeout * RECOVERY_TIMEOUTS;
    let deadline = sim.now() + limit;
    while live_generations
        .iter()
        .any(|survivor| is_unavailable(&survivor))
        && sim.now() < deadline
    {
        sim.run_until(sim.now() + POLL_INTERVAL);
        live_generations = survivors(sim, broken);
    }
    if let Some(survivor) = live_generations
        .iter()
        .find(|it| is_proved(sim, it, broken))
    {
        return Err(format!(
            "{limit:?} after the last fault, {} has not been recovered although it has provably \
             lost its majority; {}",
            survivor.generation,
            describe(sim)
        ));
    }
    for survivor in live_generations.iter().filter(is_unavailable) {
        let reports_quorum_loss = |node: &NodeIndex| {
            let machine = sim.machine(*node);
            machine.is_some_and(|machine| machine.status().quorum_loss.is_some())
        };
        let is_created = has_committed(sim, &survivor.generation);
        let has_lost_majority = survivor.availability == Availability::MajorityLost && is_created;
        if has_lost_majority && !survivor.members.iter().any(reports_quorum_loss) {
            return Err(format!(
                "{limit:?} after the last fault, {} has lost quorum, but no member reports it; {}",
                survivor.generation,
                describe(sim)
            ));
        }
    }
    let to_recover: Vec<NodeIndex> = live_generations
        .iter()
        .filter(is_unavailable)
        .flat_map(|survivor| survivor.members.iter().copied())
        .collect();
    if !to_recover.is_empty() {
        reach(sim, excuses::NO_MAJORITY);
    }
    let deadline = sim.now() + limit;
    for node in to_recover {
        let (_, ctx) = sim.environment_mut();
        ctx.schedule(ctx.now(), RaftEvent::ForceRecovery(node));
    }
    while live_generations
        .iter()
        .any(|survivor| is_unavailable(&survivor))
        && sim.now() < deadline
    {
        sim.run_until(sim.now() + POLL_INTERVAL);
        live_generations = survivors(sim, broken);
    }
    Ok(live_generations)
}

/// Returns whether the live members of a generation can prove that it will never have a leader
/// again.
fn is_proved(sim: &RaftSim, survivor: &LiveGeneration, broken: &BTreeSet<NodeIndex>) -> bool {
    if survivor.availability != Availability::MajorityLost
        || !has_committed(sim, &survivor.generation)
    {
        return false;
    }
    let environment = sim.environment();
    let live = environment.live(sim.context());
    let members = survivor.members.iter();
    let members: Vec<&MemberDriver> = members.filter_map(|node| sim.machine(*node)).collect();
    let named = members.iter().flat_map(|machine| named(machine));
    let mut awaited: BTreeSet<NodeIndex> = named.map(|voter| peers::node(&voter.peer)).collect();
    awaited.extend(&survivor.members);
    // The recovery must also account for the members that a departed member lists.
    let mut pending: Vec<NodeIndex> = awaited.iter().copied().collect();
    while let Some(node) = pending.pop() {
        let departed = environment.node(node).departed.iter();
        let listed = departed.flat_map(DepartedMember::members);
        let listed = listed.map(|member| peers::node(&member.peer));
        pending.extend(listed.filter(|node| awaited.insert(*node)));
    }
    // A departed member's response normally counts towards the proof. It does not count if an
    // awaited node has lost its log, because that node may have forgotten voters that joined later.
    // Such a node may have rejoined the generation, or may be in an unrelated one.
    let has_forgotten = |node: &NodeIndex| {
        let seen = &environment.node(*node).seen;
        let remembers = |of| {
            if of == survivor.generation {
                seen.last.index > Index::ZERO
            } else {
                environment
                    .harness
                    .ledger
                    .descends(&survivor.generation, &of)
            }
        };
        live.contains(node) && !seen.generation.is_some_and(remembers)
    };
    let trusts_departed = !awaited.iter().any(has_forgotten);
    let answers = |node: &NodeIndex| {
        live.contains(node) || (trusts_departed && environment.node(*node).departed.is_some())
    };
    let has_log = |machine: &&MemberDriver| machine.status().last.index > Index(1);
    // No proof is expected while any node is faulty, because that node may know of other voters.
    members.iter().any(has_log) && broken.is_empty() && awaited.iter().all(answers)
}

/// Returns the voters of the member's committed configuration and of all later configurations. The
/// result can include a voter that has left, because a member forgets at a restart that the voter's
/// removal was committed.
fn named(machine: &MemberDriver) -> BTreeSet<Member> {
    let status = machine.status();
    let mut committed = BTreeSet::new();
    let mut named = status.configuration.voters.clone();
    for index in status.first_retained.0..=status.last.index.0 {
        let voters = match machine.entry(Index(index)).map(|entry| &entry.payload) {
            Some(Payload::Genesis(genesis)) => [genesis.creator].into(),
            Some(Payload::Configuration(configuration)) => configuration.voters.clone(),
            _ => continue,
        };
        if Index(index) <= status.commit {
            committed = voters;
        } else {
            named.extend(voters);
        }
    }
    named.extend(committed);
    named
}

/// Waits until all available generations have merged into one.
fn wait_for_merge(
    sim: &mut RaftSim,
    broken: &BTreeSet<NodeIndex>,
    mut live_generations: Vec<LiveGeneration>,
    limit: Duration,
) -> Result<Vec<LiveGeneration>, String> {
    let count_available = |live_generations: &[LiveGeneration]| {
        let is_available = live_generations
            .iter()
            .filter(|it| it.availability == Availability::Available);
        is_available.count()
    };
    let count = count_available(&live_generations);
    if count < 2 {
        return Ok(live_generations);
    }
    let limit =
        (limit + sim.environment().config().election_timeout * MERGE_TIMEOUTS) * count as u32;
    let deadline = sim.now() + limit;
    while count_available(&live_generations) > 1 {
        if sim.now() >= deadline {
            let states = describe(sim);
            return Err(format!(
                "{limit:?} after the last fault, there is still more than one generation; \
                 {states}"
            ));
        }
        sim.run_until(sim.now() + POLL_INTERVAL);
        live_generations = survivors(sim, broken);
    }
    // Wait for the remaining members of the generation that lost the merge. That generation has no
    // quorum once its voters have switched, but its other members must still switch too.
    let deadline = sim.now() + sim.environment().config().election_timeout * TIMEOUTS;
    while live_generations.len() > 1 && sim.now() < deadline {
        sim.run_until(sim.now() + POLL_INTERVAL);
        live_generations = survivors(sim, broken);
    }
    reach(sim, rare::MERGED);
    Ok(live_generations)
}

/// Returns the time limit for a write, which also applies to the convergence after it.
pub(super) fn limit(sim: &RaftSim) -> Duration {
    sim.environment().setup.election_time() * TIMEOUTS
}

/// Waits until a generation is created. Returns an empty list if no live node may create one.
fn wait_for_creation(
    sim: &mut RaftSim,
    broken: &BTreeSet<NodeIndex>,
    limit: Duration,
) -> Result<Vec<LiveGeneration>, String> {
    let limit = limit + creation_delay(sim.environment().config()) * 4;
    let deadline = sim.now() + limit;
    loop {
        let survivors = survivors(sim, broken);
        if !survivors.is_empty() {
            return Ok(survivors);
        }
        if sim.now() >= deadline {
            let environment = sim.environment();
            let live = environment.live(sim.context());
            let may_create = |node: &NodeIndex| {
                let preference = environment.setup.preferences[node.0 as usize];
                !environment.is_departing(*node) && preference != LeadershipPreference::Observer
            };
            if !live.iter().any(may_create) {
                reach(sim, excuses::CREATION_DISTURBED);
                return Ok(Vec::new());
            }
            return Err(format!(
                "no group was created {limit:?} after the last fault"
            ));
        }
        sim.run_until(sim.now() + POLL_INTERVAL);
    }
}

/// Returns a random member, which is not leaving unless all members are.
fn random_member(sim: &RaftSim, survivor: &LiveGeneration, rng: &mut ChaCha8Rng) -> NodeIndex {
    let environment = sim.environment();
    let stays = |node: &NodeIndex| !environment.is_departing(*node);
    let stay: Vec<NodeIndex> = survivor.members.iter().copied().filter(stays).collect();
    let members = if stay.is_empty() {
        &survivor.members
    } else {
        &stay
    };
    members[below(rng, members.len() as u64) as usize]
}

/// Submits a write on a random member.
fn write(sim: &mut RaftSim, survivor: &LiveGeneration, rng: &mut ChaCha8Rng) -> CallId {
    let node = random_member(sim, survivor, rng);
    let (environment, ctx) = sim.environment_mut();
    environment
        .clients
        .write(node, 0, &mut environment.harness, ctx)
}

/// A time limit that restarts whenever the members have fewer events to copy than before. A copy
/// takes a round trip for every few events, so its duration has no fixed limit.
struct Deadline {
    limit: Duration,
    at: SimTime,
    /// The deadline without any restart.
    first_at: SimTime,
    least_to_copy: u64,
    /// The events to copy at the previous check.
    to_copy: u64,
    /// The number of further snapshots that may add events to copy. The limit exposes a member that
    /// downloads one snapshot after another.
    snapshots_left: u32,
}

impl Deadline {
    fn after(sim: &RaftSim, limit: Duration) -> Self {
        Self {
            limit,
            at: sim.now() + limit,
            first_at: sim.now() + limit,
            least_to_copy: u64::MAX,
            to_copy: 0,
            snapshots_left: 8,
        }
    }

    fn has_passed(&mut self, sim: &mut RaftSim) -> bool {
        let nodes = sim.environment().live(sim.context()).into_iter();
        let to_copy = nodes.filter_map(|node| Some(sim.machine(node)?.status().events_to_copy));
        let to_copy: u64 = to_copy.sum();
        if to_copy > std::mem::replace(&mut self.to_copy, to_copy) && self.snapshots_left > 0 {
            self.snapshots_left -= 1;
            self.least_to_copy = u64::MAX;
        }
        if (1..self.least_to_copy).contains(&to_copy) {
            self.least_to_copy = to_copy;
            self.at = sim.now() + self.limit;
        }
        if (self.first_at..self.at).contains(&sim.now()) {
            reach(sim, excuses::SLOW_COPY);
        }
        sim.now() >= self.at
    }
}

/// Returns whether the latest configuration of `node` has fewer voters than `min_voters`.
pub(super) fn lacks_voters(sim: &RaftSim, node: NodeIndex) -> bool {
    sim.machine(node).is_some_and(|machine| {
        let voters = machine.status().configuration;
        let count = voters.old_voters().count().min(voters.new_voters().count());
        (1..machine.config().min_voters as usize).contains(&count)
    })
}

/// Checks that a write is acknowledged within the limit, and returns its latency. A group that has
/// too few voters must instead keep rejecting writes for that time.
fn wait_for_write(
    sim: &mut RaftSim,
    survivor: &LiveGeneration,
    limit: Duration,
    rng: &mut ChaCha8Rng,
) -> Result<Duration, String> {
    let begun = sim.now();
    // Members may still have to discover a new generation, or to leave it.
    let bootstrap = creation_delay(sim.environment().config());
    let limit = if has_committed(sim, &survivor.generation) {
        limit
    } else {
        limit * 2 + bootstrap * 4
    };
    let mut deadline = Deadline::after(sim, limit);
    let mut call = write(sim, survivor, rng);
    loop {
        let is_in_time = !deadline.has_passed(sim);
        let WriteCall { node, end, .. } = sim.environment().clients.calls[call.0 as usize];
        match end {
            CallOutcome::Applied { .. } | CallOutcome::OutputLost(_) => {
                return Ok(sim.now().since(begun));
            }
            CallOutcome::NotApplied if lacks_voters(sim, node) => {
                if sim.now() >= begun + limit {
                    reach(sim, excuses::NO_MAJORITY);
                    return Ok(sim.now().since(begun));
                }
                deadline = Deadline::after(sim, limit);
                call = write(sim, survivor, rng);
            }
            CallOutcome::Pending if is_in_time => {}
            // The failure had a cause, such as a seal, or it would have failed the run.
            CallOutcome::Unknown | CallOutcome::NotApplied if is_in_time => {
                call = write(sim, survivor, rng);
            }
            end => {
                let states = describe(sim);
                return Err(format!(
                    "{limit:?} after the last fault, a write of {node} is {end:?} although a \
                     majority is alive; {states}"
                ));
            }
        }
        sim.run_until(sim.now() + POLL_INTERVAL);
    }
}

/// Checks that a strong read on a member without other pending requests completes within the limit.
fn wait_for_read(
    sim: &mut RaftSim,
    survivor: &LiveGeneration,
    limit: Duration,
    rng: &mut ChaCha8Rng,
) -> Result<(), String> {
    let node = random_member(sim, survivor, rng);
    if sim.environment().is_departing(node) {
        return Ok(());
    }
    let deadline = sim.now() + limit;
    let mut read = request_read(sim, node);
    while sim.now() < deadline {
        sim.run_until(sim.now() + POLL_INTERVAL);
        let clients = &sim.environment().clients;
        if clients.reads[read].result.is_some() {
            return Ok(());
        }
        if !clients.has_pending(node) {
            read = request_read(sim, node);
        }
    }
    let states = describe(sim);
    Err(format!(
        "{limit:?} after the members had converged, no read of {node} has succeeded; {states}"
    ))
}

/// Checks that a generation that has lost its majority acknowledges no new write.
fn check_unavailable(
    sim: &mut RaftSim,
    survivor: &LiveGeneration,
    limit: Duration,
    rng: &mut ChaCha8Rng,
) -> Result<(), String> {
    let call = write(sim, survivor, rng);
    sim.run_until(sim.now() + limit / 2);
    match sim.environment().clients.calls[call.0 as usize].end {
        CallOutcome::Applied {
            generation, index, ..
        } if generation == survivor.generation => Err(format!(
            "a write is acknowledged at {index} of {generation}, which has no live majority"
        )),
        _ => Ok(()),
    }
}

/// Checks that all members reach the same state within the limit, with no pending calls, and no
/// departure or change of the voters in progress.
fn wait_for_convergence(
    sim: &mut RaftSim,
    survivor: &LiveGeneration,
    broken: &BTreeSet<NodeIndex>,
    alone: bool,
    limit: Duration,
) -> Result<(), String> {
    let mut deadline = Deadline::after(sim, limit);
    loop {
        let environment = sim.environment();
        let mut live = environment.live(sim.context()).into_iter();
        let leaver = live.find(|node| environment.is_departing(*node) && !broken.contains(node));
        // A member waits with its departure until the others have a majority without it.
        let may_leave =
            |node| alone && broken.is_empty() && environment.can_leave(node, sim.context());
        let cause = match (divergence(sim, survivor, broken, alone), leaver) {
            (Some(cause), _) => cause,
            (None, Some(leaver)) if may_leave(leaver) => format!("{leaver} is still leaving"),
            (None, Some(_)) => {
                reach(sim, excuses::NO_MAJORITY);
                return Ok(());
            }
            (None, None) => return Ok(()),
        };
        if deadline.has_passed(sim) {
            let states = describe(sim);
            return Err(format!(
                "{limit:?} after a write was acknowledged: {cause}; {states}"
            ));
        }
        sim.run_until(sim.now() + POLL_INTERVAL);
    }
}

/// Describes why the members of a generation have not converged, or returns `None` if they have.
fn divergence(
    sim: &RaftSim,
    survivor: &LiveGeneration,
    broken: &BTreeSet<NodeIndex>,
    alone: bool,
) -> Option<String> {
    let environment = sim.environment();
    let mut first: Option<(NodeIndex, Index, u64)> = None;
    for node in environment.live(sim.context()) {
        if broken.contains(&node) || environment.is_departing(node) {
            continue;
        }
        let machine = sim.machine(node)?;
        let status = machine.status();
        if status.generation != Some(survivor.generation) {
            if alone {
                return Some(format!("{node} is in generation {:?}", status.generation));
            }
            continue;
        }
        if environment.clients.has_pending(node) {
            return Some(format!("{node} has pending calls or reads"));
        }
        if status.configuration.is_joint() {
            return Some(format!("{node} is still in a joint configuration"));
        }
        let acked = environment.harness.ledger.find(&survivor.generation);
        let acked = acked.map_or(Index::ZERO, |agreed| agreed.acked);
        if status.applied < acked {
            return Some(format!(
                "{node} has applied {}, but {acked} was acknowledged",
                status.applied
            ));
        }
        let Some(state) = machine.state() else {
            return Some(format!("a job holds the state of {node}"));
        };
        let seen = (node, status.applied, state.downcast::<Registers>().digest());
        let (other, applied, digest) = *first.get_or_insert(seen);
        if (applied, digest) != (seen.1, seen.2) {
            return Some(format!(
                "{node} has applied {}, but {other} has applied {applied}",
                status.applied
            ));
        }
    }
    None
}

/// Formats the status of every member.
pub(super) fn describe(sim: &RaftSim) -> String {
    let machines = sim.machines().map(|(node, machine)| {
        let status = machine.status();
        let name = |voter: &Member| peers::node(&voter.peer).to_string();
        let mut voters: Vec<String> = status.configuration.old_voters().map(name).collect();
        if status.configuration.is_joint() {
            voters.push("=>".to_owned());
            voters.extend(status.configuration.new_voters().map(name));
        }
        let missing = status.quorum_loss.map_or(String::new(), |loss| {
            let missing = Vec::from_iter(loss.missing.iter().map(name));
            format!(" missing [{}]", missing.join(","))
        });
        format!(
            "{node} {:?} term {} last {} commit {} of {} voters {}{missing}",
            status.role,
            status.term,
            status.last,
            status.commit,
            status
                .generation
                .map_or("none".to_owned(), |of| of.to_string()),
            voters.join(",")
        )
    });
    let since = sim.now().since(SimTime::ZERO);
    format!("at {since:?}: {}", machines.collect::<Vec<_>>().join("; "))
}
