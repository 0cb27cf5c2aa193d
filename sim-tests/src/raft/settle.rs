//! Checks liveness: after the faults end, the group must recover within a time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_consensus::testing::Recorded as _;
use smalti_consensus::{
    CallId, Configuration, Generation, Index, LeadershipPreference, Member, Payload,
};
use smalti_sim::NodeIndex;
use smalti_sim::faults::{Fault, FaultEvent};
use smalti_sim::rng::{below, chance};
use smalti_sim::time::SimTime;

use super::clients::End;
use super::cluster::{Group, Scheduled, creation_delay};
use super::driven::Driven;
use super::plan::quiet;
use super::{peers, rare};

/// The number of election timeouts within which a write must be acknowledged, and again within
/// which all members must converge.
const TIMEOUTS: u32 = 10;
/// The number of election timeouts for which generations may back off after a failed merge attempt,
/// and then wait for a response.
const MEETING_TIMEOUTS: u32 = 2 * (2 + 2) * 8;
/// The interval at which the checks poll the group.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Ends all faults. If `breaks_minority` is set, then crashes or partitions a minority for the rest
/// of the run, and returns those nodes.
pub(super) fn heal(
    world: &mut Group,
    breaks_minority: bool,
    rng: &mut ChaCha8Rng,
) -> BTreeSet<NodeIndex> {
    world.apply(Fault::RepairAll);
    world.apply(Fault::Links(quiet()));
    let paths = world.recorded_faults().iter();
    let paths = paths.filter_map(|event| match &event.fault {
        Fault::Path(from, to, _) => Some((*from, *to)),
        _ => None,
    });
    for (from, to) in paths.collect::<BTreeSet<_>>() {
        world.apply(Fault::Path(from, to, quiet()));
    }
    let nodes = world.context().nodes_count();
    for node in (0..nodes).map(NodeIndex) {
        world.apply(Fault::Resume(node));
        world.apply(Fault::SlowDisk(node, 1));
        world.apply(Fault::FreeDisk(node));
        let host = world.environment().node(node);
        let has_left = host.has_left();
        let will_fail = world.environment().devices[node.0 as usize].fails_next_sync;
        let will_stop = world.environment().stopping.contains(&node);
        if (host.is_stopped() || will_stop || host.disk.has_failed() || will_fail) && !has_left {
            world.apply(Fault::Crash(node));
        }
        if !has_left && !world.environment().is_leaving(node) {
            world.apply(Fault::Restart(node));
        }
    }
    let broken = if breaks_minority {
        minority(world, rng)
    } else {
        BTreeSet::new()
    };
    for node in &broken {
        let others = (0..nodes).map(NodeIndex);
        let others = others.filter(|other| !broken.contains(other)).collect();
        world.apply(match below(rng, 4) {
            0 => Fault::Crash(*node),
            1 => Fault::PartitionOneWay(vec![*node], others),
            2 => Fault::PartitionOneWay(others, vec![*node]),
            _ => Fault::Partition(vec![*node], others),
        });
    }
    if !broken.is_empty() {
        let (environment, _) = world.environment_mut();
        environment.coverage.reach(rare::MINORITY_BROKEN);
    }
    broken
}

/// Picks random nodes whose loss leaves every available generation available.
fn minority(world: &Group, rng: &mut ChaCha8Rng) -> BTreeSet<NodeIndex> {
    let nodes = world.context().nodes_count();
    let viable = |broken: &BTreeSet<NodeIndex>| {
        let survivors = survivors(world, broken).into_iter();
        let viable = survivors.filter(|survivor| survivor.outlook == Outlook::GoesOn);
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
enum Outlook {
    /// Every configuration in use has a live majority.
    GoesOn,
    /// No configuration in use has a live majority.
    Extinct,
    /// Some configurations in use have a live majority, or may get one.
    Unclear,
}

/// A generation and its live members.
struct Living {
    generation: Generation,
    members: Vec<NodeIndex>,
    outlook: Outlook,
}

/// Returns the generations that have live members, excluding the `broken` nodes.
fn survivors(world: &Group, broken: &BTreeSet<NodeIndex>) -> Vec<Living> {
    let environment = world.environment();
    let all = environment.live(world.context());
    let live = all.iter().filter(|node| !broken.contains(node));
    let live: Vec<NodeIndex> = live.copied().collect();
    let machines = || {
        let live = live.iter();
        live.filter_map(|node| Some((*node, world.machine(*node)?.status())))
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
            // A faulty member may be promoted before its leader detects the fault, even if its
            // earlier incarnation is still a voter.
            let is_other = |node: &&NodeIndex| {
                let me = world.machine(**node).map(|machine| machine.status().me);
                let mut voters = configuration.voters.iter();
                !voters.any(|voter| match me {
                    Some(me) => *voter == me,
                    None => peers::node(&voter.peer) == **node,
                })
            };
            let promoted = broken.iter().filter(is_other).count();
            let (old, new) = (configuration.old_voters(), configuration.new_voters());
            2 * old.clone().filter(is_alive).count() > old.count() + promoted
                && 2 * new.clone().filter(is_alive).count() > new.count() + promoted
        };
        let may_have = |configuration: &Configuration| {
            [is_only_one, true].map(|all_join| has_majority(configuration, all_join))
        };
        // A configuration that only a faulty member uses may still be in flight to other members.
        let statuses = all
            .iter()
            .filter_map(|node| Some(world.machine(*node)?.status()));
        let mut configurations: Vec<&Configuration> = statuses
            .filter(|status| status.generation == Some(generation))
            .map(|status| status.configuration)
            .filter(|configuration| !configuration.voters.is_empty())
            .collect();
        let committed = environment.harness.ledger.find(&generation);
        configurations.extend(committed.and_then(|agreed| agreed.configuration()));
        let outlooks: Vec<bool> = configurations.iter().copied().flat_map(may_have).collect();
        // A faulty voter's leave message may also be in flight, after which the others no longer
        // need that voter.
        let may_be_left = || {
            configurations.iter().any(|configuration| {
                let voters = configuration.voters.iter();
                let stay = voters.filter(|it| !environment.is_leaving(peers::node(&it.peer)));
                let stay: Vec<&Member> = stay.collect();
                let is_alive = |voter: &&&Member| alive.get(**voter) == Some(&Some(generation));
                stay.iter().filter(is_alive).count() > stay.len() / 2
            })
        };
        let outlook = if !outlooks.is_empty() && outlooks.iter().all(|has| *has) {
            Outlook::GoesOn
        } else if outlooks.is_empty() || outlooks.iter().any(|has| *has) || may_be_left() {
            Outlook::Unclear
        } else {
            Outlook::Extinct
        };
        Living {
            generation,
            members,
            outlook,
        }
    });
    survivors.collect()
}

/// Returns whether any entry after the genesis entry was committed.
fn has_committed(world: &Group, generation: &Generation) -> bool {
    let agreed = world.environment().harness.ledger.find(generation);
    agreed.is_some_and(|agreed| agreed.last() > Index(1))
}

/// Waits until every available generation has acknowledged a write and its members have converged.
/// Returns those generations.
pub(super) fn settled(
    world: &mut Group,
    broken: &BTreeSet<NodeIndex>,
    preferences: &[LeadershipPreference],
    rng: &mut ChaCha8Rng,
    measured: &mut Vec<String>,
) -> Result<BTreeSet<Generation>, String> {
    let limit = limit(world, preferences);
    let mut went_on = BTreeSet::new();
    let healed = world.now();
    let mut living = survivors(world, broken);
    if living.is_empty() {
        living = created(world, broken, limit)?;
    }
    living = recovered(world, broken, living, limit)?;
    living = merged(world, broken, living, limit)?;
    let alone = living.len() == 1;
    for survivor in living {
        match survivor.outlook {
            Outlook::GoesOn => {
                let taken = match wait_for_write(world, &survivor, limit, rng) {
                    Ok(taken) => taken,
                    Err(_) if is_caught_in_a_change(world, &survivor, broken, healed) => {
                        let (environment, _) = world.environment_mut();
                        environment.coverage.reach(rare::CAUGHT_IN_CHANGE);
                        continue;
                    }
                    Err(cause) => return Err(cause),
                };
                measured.push(format!("a write took {taken:?} after the last fault"));
                // The members may have left a generation without acknowledged writes for another
                // one.
                let next = if has_committed(world, &survivor.generation) {
                    vec![survivor]
                } else {
                    survivors(world, broken)
                };
                let goes_on = |survivor: &&Living| survivor.outlook == Outlook::GoesOn;
                for survivor in next.iter().filter(goes_on) {
                    match converges(world, survivor, broken, alone, limit) {
                        Ok(()) => {
                            went_on.insert(survivor.generation);
                        }
                        // A voter may leave just as other voters become unreachable.
                        Err(_) if is_caught_in_a_change(world, survivor, broken, healed) => {
                            let (environment, _) = world.environment_mut();
                            environment.coverage.reach(rare::CAUGHT_IN_CHANGE);
                        }
                        // Non-members may have created another generation before they discovered
                        // this one, and the two must then merge. An earlier request may also have
                        // recovered this generation in the meantime.
                        Err(_) if alone && has_another(world, survivor, broken) => {
                            let living = survivors(world, broken);
                            let living = merged(world, broken, living, limit)?;
                            let alone = living.len() == 1;
                            for survivor in living.iter().filter(goes_on) {
                                converges(world, survivor, broken, alone, limit)?;
                                went_on.insert(survivor.generation);
                            }
                        }
                        Err(cause) => return Err(cause),
                    }
                }
            }
            Outlook::Extinct => {
                let (environment, _) = world.environment_mut();
                environment.coverage.reach(rare::EXTINCT);
                stays_extinct(world, &survivor, limit, rng)?;
            }
            Outlook::Unclear => {
                let (environment, _) = world.environment_mut();
                environment.coverage.reach(rare::UNCLEAR);
                measured.push("the availability of a generation is unclear".to_owned());
            }
        }
    }
    measured.push(format!(
        "settled {:?} after the last fault",
        world.now().since(healed)
    ));
    Ok(went_on)
}

/// Returns whether another generation has live members.
fn has_another(world: &Group, survivor: &Living, broken: &BTreeSet<NodeIndex>) -> bool {
    let is_other = |other: &Living| other.generation != survivor.generation;
    survivors(world, broken).iter().any(is_other)
}

/// Returns whether a leader demoted a voter that was unreachable just before the faults ended, and
/// the remaining voters depend on nodes that stay faulty.
///
/// A configuration takes effect when it is appended, so the group is then unavailable although a
/// majority of the previous voters is alive.
fn is_caught_in_a_change(
    world: &Group,
    survivor: &Living,
    broken: &BTreeSet<NodeIndex>,
    healed: SimTime,
) -> bool {
    let config = world.environment().config();
    let patience = config.heartbeat_interval * config.max_missed_heartbeats;
    let patience = patience.max(config.election_timeout * 2) * 2;
    let is_late = |event: &&FaultEvent| {
        !matches!(event.fault, Fault::Links(_) | Fault::Drift(..))
            && event.at < healed
            && event.at + patience >= healed
    };
    let now = survivors(world, broken);
    let now = now.iter().find(|it| it.generation == survivor.generation);
    now.is_some_and(|it| it.outlook != Outlook::GoesOn)
        && world.recorded_faults().iter().any(|event| is_late(&event))
}

/// The number of election timeouts within which a group without a quorum must be recovered. This
/// covers establishing that there is no leader, several probe rounds, and the snapshot transfer.
const RECOVERY_TIMEOUTS: u32 = 30;

/// Waits until generations that have lost their voters are recovered. Recovery must be automatic if
/// the loss can be proved. Otherwise, an operator forces it.
fn recovered(
    world: &mut Group,
    broken: &BTreeSet<NodeIndex>,
    mut living: Vec<Living>,
    limit: Duration,
) -> Result<Vec<Living>, String> {
    let stands = |survivor: &&Living| survivor.outlook != Outlook::GoesOn;
    if !living.iter().any(|survivor| stands(&survivor)) {
        return Ok(living);
    }
    let config = world.environment().config();
    let timeout = config.election_timeout + config.election_timeout_jitter;
    let limit = limit + timeout * RECOVERY_TIMEOUTS;
    let by = world.now() + limit;
    while living.iter().any(|survivor| stands(&survivor)) && world.now() < by {
        world.run_until(world.now() + LOOK_EVERY);
        living = survivors(world, broken);
    }
    if let Some(survivor) = living.iter().find(|it| is_proved(world, it, broken)) {
        return Err(format!(
            "{limit:?} after the last fault, {} has not been recovered although it has provably \
             lost its majority; {}",
            survivor.generation,
            describe(world)
        ));
    }
    for survivor in living.iter().filter(stands) {
        let is_told = |node: &NodeIndex| {
            let machine = world.machine(*node);
            machine.is_some_and(|machine| machine.status().stalled.is_some())
        };
        let is_created = has_committed(world, &survivor.generation);
        let is_extinct = survivor.outlook == Outlook::Extinct && is_created;
        if is_extinct && !survivor.members.iter().any(is_told) {
            return Err(format!(
                "{limit:?} after the last fault, {} has lost quorum, but no member reports it; {}",
                survivor.generation,
                describe(world)
            ));
        }
    }
    let ordered: Vec<NodeIndex> = living
        .iter()
        .filter(stands)
        .flat_map(|survivor| survivor.members.iter().copied())
        .collect();
    let by = world.now() + limit;
    for node in ordered {
        let (_, ctx) = world.environment_mut();
        ctx.schedule(ctx.now(), Scheduled::Order(node));
    }
    while living.iter().any(|survivor| stands(&survivor)) && world.now() < by {
        world.run_until(world.now() + LOOK_EVERY);
        living = survivors(world, broken);
    }
    Ok(living)
}

/// Returns whether the live members of a generation can prove that it will never have a leader
/// again.
fn is_proved(world: &Group, survivor: &Living, broken: &BTreeSet<NodeIndex>) -> bool {
    if survivor.outlook != Outlook::Extinct || !has_committed(world, &survivor.generation) {
        return false;
    }
    let environment = world.environment();
    let live = environment.live(world.context());
    let members = survivor.members.iter();
    let members: Vec<&Driven> = members.filter_map(|node| world.machine(*node)).collect();
    // If a member has restarted with an empty log, a departed member is not proof, because the
    // restarted member may have known of voters that joined later.
    let heeds_formers = !members
        .iter()
        .any(|machine| machine.status().last.index == Index::ZERO);
    let answers = |node: &NodeIndex| {
        (live.contains(node) && !broken.contains(node))
            || (heeds_formers && environment.node(*node).former.is_some())
    };
    let mut named = members.iter().flat_map(|machine| named(machine));
    let has_log = |machine: &&Driven| machine.status().last.index > Index(1);
    // A faulty node may know of other voters.
    members.iter().any(has_log)
        && broken.is_empty()
        && named.all(|voter| answers(&peers::node(&voter.peer)))
}

/// Returns the voters of the member's committed configuration and of all later ones. After a
/// restart, the member no longer knows that the removal of a departed voter was committed.
fn named(machine: &Driven) -> BTreeSet<Member> {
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
fn merged(
    world: &mut Group,
    broken: &BTreeSet<NodeIndex>,
    mut living: Vec<Living>,
    limit: Duration,
) -> Result<Vec<Living>, String> {
    let going_on = |living: &[Living]| {
        let goes_on = living.iter().filter(|it| it.outlook == Outlook::GoesOn);
        goes_on.count()
    };
    let count = going_on(&living);
    if count < 2 {
        return Ok(living);
    }
    let limit =
        (limit + world.environment().config().election_timeout * MEETING_TIMEOUTS) * count as u32;
    let by = world.now() + limit;
    while going_on(&living) > 1 {
        if world.now() >= by {
            let states = describe(world);
            return Err(format!(
                "{limit:?} after the last fault, there is still more than one generation; \
                 {states}"
            ));
        }
        world.run_until(world.now() + LOOK_EVERY);
        living = survivors(world, broken);
    }
    // A loser has no quorum once its voters have switched, but its other members still follow.
    let by = world.now() + world.environment().config().election_timeout * TIMEOUTS;
    while living.len() > 1 && world.now() < by {
        world.run_until(world.now() + LOOK_EVERY);
        living = survivors(world, broken);
    }
    let (environment, _) = world.environment_mut();
    environment.coverage.reach(rare::MERGED);
    Ok(living)
}

/// Returns the time limit for a write, which also applies to the convergence after it.
pub(super) fn limit(world: &Group, preferences: &[LeadershipPreference]) -> Duration {
    let config = world.environment().config();
    let factors = preferences.iter().map(|preference| match preference {
        LeadershipPreference::Reluctant { factor } => *factor,
        LeadershipPreference::Normal | LeadershipPreference::Observer => 1,
        _ => unreachable!("the test must handle the new variant"),
    });
    let factor = factors.max().unwrap_or(1);
    let timeout = config.election_timeout + config.election_timeout_jitter;
    timeout * factor * TIMEOUTS
}

/// Waits until a generation is created. Returns an empty list if no live node may create one.
fn created(
    world: &mut Group,
    broken: &BTreeSet<NodeIndex>,
    limit: Duration,
) -> Result<Vec<Living>, String> {
    let limit = limit + creation_delay(world.environment().config()) * 4;
    let by = world.now() + limit;
    loop {
        let survivors = survivors(world, broken);
        if !survivors.is_empty() {
            return Ok(survivors);
        }
        if world.now() >= by {
            let environment = world.environment();
            let live = environment.live(world.context());
            let may_create = |node: &NodeIndex| {
                let preference = environment.setup.preferences[node.0 as usize];
                !environment.is_leaving(*node) && preference != LeadershipPreference::Observer
            };
            if !live.iter().any(may_create) {
                let (environment, _) = world.environment_mut();
                environment.coverage.reach(rare::TOO_FEW_TO_CREATE);
                return Ok(Vec::new());
            }
            return Err(format!(
                "no group was created {limit:?} after the last fault"
            ));
        }
        world.run_until(world.now() + LOOK_EVERY);
    }
}

/// Submits a write on a random member.
fn write(world: &mut Group, survivor: &Living, rng: &mut ChaCha8Rng) -> CallId {
    let environment = world.environment();
    let stays = |node: &NodeIndex| !environment.is_leaving(*node);
    let stay: Vec<NodeIndex> = survivor.members.iter().copied().filter(stays).collect();
    let members = if stay.is_empty() {
        &survivor.members
    } else {
        &stay
    };
    let node = members[below(rng, members.len() as u64) as usize];
    let (environment, ctx) = world.environment_mut();
    environment
        .clients
        .write(node, 0, &mut environment.harness, ctx)
}

/// Checks that a write is acknowledged within the limit, and returns its latency.
fn wait_for_write(
    world: &mut Group,
    survivor: &Living,
    limit: Duration,
    rng: &mut ChaCha8Rng,
) -> Result<Duration, String> {
    let begun = world.now();
    // Members may still have to discover a new generation, or to leave it.
    let bootstrap = creation_delay(world.environment().config());
    let limit = if has_committed(world, &survivor.generation) {
        limit
    } else {
        limit * 2 + bootstrap * 4
    };
    let by = begun + limit;
    let mut call = write(world, survivor, rng);
    loop {
        match world.environment().clients.calls[call.0 as usize].end {
            End::Applied { .. } | End::OutputLost(_) => return Ok(world.now().since(begun)),
            End::Open if world.now() < by => {}
            // A session may have expired with all its pending calls, or the group may have been
            // sealed temporarily after it met another generation.
            End::Unknown | End::Never if world.now() < by => call = write(world, survivor, rng),
            end => {
                let states = describe(world);
                return Err(format!(
                    "{limit:?} after the last fault, a write of {} is {end:?} although a \
                     majority is alive; {states}",
                    world.environment().clients.calls[call.0 as usize].node,
                ));
            }
        }
        world.run_until(world.now() + LOOK_EVERY);
    }
}

/// Checks that a generation that has lost its majority acknowledges no new write.
fn stays_extinct(
    world: &mut Group,
    survivor: &Living,
    limit: Duration,
    rng: &mut ChaCha8Rng,
) -> Result<(), String> {
    let call = write(world, survivor, rng);
    world.run_until(world.now() + limit / 2);
    match world.environment().clients.calls[call.0 as usize].end {
        End::Applied {
            generation, index, ..
        } if generation == survivor.generation => Err(format!(
            "a write is acknowledged at {index} of {generation}, which has no live majority"
        )),
        _ => Ok(()),
    }
}

/// Checks that all members reach the same state within the limit, with no pending calls.
fn converges(
    world: &mut Group,
    survivor: &Living,
    broken: &BTreeSet<NodeIndex>,
    alone: bool,
    limit: Duration,
) -> Result<(), String> {
    let by = world.now() + limit;
    loop {
        let Some(cause) = differs(world, survivor, broken, alone) else {
            return Ok(());
        };
        if world.now() >= by {
            let states = describe(world);
            return Err(format!(
                "{limit:?} after a write was acknowledged: {cause}; {states}"
            ));
        }
        world.run_until(world.now() + LOOK_EVERY);
    }
}

/// Describes why the members of a generation have not converged, or returns `None` if they have.
fn differs(
    world: &Group,
    survivor: &Living,
    broken: &BTreeSet<NodeIndex>,
    alone: bool,
) -> Option<String> {
    let environment = world.environment();
    let mut first: Option<(NodeIndex, Index, u64)> = None;
    for node in environment.live(world.context()) {
        if broken.contains(&node) || environment.is_leaving(node) {
            continue;
        }
        let machine = world.machine(node)?;
        let status = machine.status();
        if status.generation != Some(survivor.generation) {
            if alone {
                return Some(format!("{node} is in generation {:?}", status.generation));
            }
            continue;
        }
        if environment.clients.has_open(node) {
            return Some(format!("{node} has pending calls or reads"));
        }
        let acked = environment.harness.ledger.find(&survivor.generation);
        let acked = acked.map_or(Index::ZERO, |agreed| agreed.acked);
        if status.applied < acked {
            return Some(format!(
                "{node} has applied {}, but {acked} was acknowledged",
                status.applied
            ));
        }
        let seen = (node, status.applied, machine.state().digest());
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
pub(super) fn describe(world: &Group) -> String {
    let machines = world.machines().map(|(node, machine)| {
        let status = machine.status();
        let name = |voter: &Member| peers::node(&voter.peer).to_string();
        let mut voters: Vec<String> = status.configuration.old_voters().map(name).collect();
        if status.configuration.is_joint() {
            voters.push("=>".to_owned());
            voters.extend(status.configuration.new_voters().map(name));
        }
        format!(
            "{node} {:?} term {} last {} commit {} of {} voters {}",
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
    let since = world.now().since(SimTime::ZERO);
    format!("at {since:?}: {}", machines.collect::<Vec<_>>().join("; "))
}
