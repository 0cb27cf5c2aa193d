//! Generates a world from a seed.
//!
//! Each seed enables only some of the actions, so that the others do not suppress their effects
//! (Groce et al., "Swarm Testing", ISSTA 2012).

use rand_chacha::ChaCha8Rng;
use smalti_sim::rng::{Streams, below};

use super::actions::{
    ARGUMENTS, Argument, GroupCall, GuestCall, LeaseCall, MapCall, NodeAction, StepAction,
};
use super::world::{
    BootstrapList, Credential, NodeSettings, PermanentFault, Protection, Subject, World,
    WorldSetup, WorldStep,
};
use super::{WorldKind, creation, full_disk, logs, machines, traffic};

/// The share of the seeds that enable an optional action, in percent.
const ENABLED_PERCENT: u64 = 40;
const STEPS_MAX: usize = 50;
/// One of this many worlds with a map has a voter with a full disk. The number is prime, so that it
/// is independent of the turns that the kinds of worlds take.
const FULL_DISK_INTERVAL: u64 = 41;
pub(super) const FAULTS: [NodeAction; 3] =
    [NodeAction::Crash, NodeAction::Partition, NodeAction::Freeze];

pub(super) struct Dice(ChaCha8Rng);

impl Dice {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        below(&mut self.0, bound as u64) as usize
    }

    pub(super) fn percent(&mut self, percent: u64) -> bool {
        below(&mut self.0, 100) < percent
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Selects the bootstrap list of a world that does not concentrate on the creation of a group.
    pub(super) fn usual_list(&mut self) -> BootstrapList {
        if self.percent(15) {
            BootstrapList::Empty
        } else {
            BootstrapList::OnePeer
        }
    }
}

/// Returns the world of `seed`, which also selects the number of nodes unless `nodes` is set.
pub(super) fn generate(kind: WorldKind, seed: u64, nodes: Option<usize>) -> World {
    let dice = &mut Dice(Streams::new(seed).stream("world"));
    // Only three voters can commit without the one whose disk is full.
    let has_full_disk =
        seed % FULL_DISK_INTERVAL == FULL_DISK_INTERVAL - 1 && nodes.is_none_or(|it| it >= 3);
    let subject = dice.pick(match kind {
        WorldKind::Collections if has_full_disk => return full_disk::generate(seed, nodes, dice),
        WorldKind::Collections => &[Subject::Map],
        WorldKind::Leases => &[Subject::Leases, Subject::Leases, Subject::Locks],
        WorldKind::Guest => &[Subject::Map, Subject::Map, Subject::Map, Subject::Leases],
        WorldKind::Streams => &[Subject::Stream],
        WorldKind::Calls => &[Subject::Functions],
        WorldKind::Logs => &[Subject::Log],
        WorldKind::Machines => return machines::steps::generate(seed, nodes, dice),
        WorldKind::Creation => return creation::generate(seed, nodes, dice),
    });
    if subject == Subject::Log {
        let setup = logs::steps::setup(nodes, dice);
        let steps = logs::steps::steps(&setup, dice);
        return World { seed, setup, steps };
    }
    if !subject.is_group() {
        let setup = traffic::setup(subject, nodes, dice);
        let steps = traffic::steps(&setup, dice);
        return World { seed, setup, steps };
    }
    let setup = setup(kind, subject, nodes, dice);
    let steps = steps(&setup, dice);
    World { seed, setup, steps }
}

fn setup(kind: WorldKind, subject: Subject, nodes: Option<usize>, dice: &mut Dice) -> WorldSetup {
    let lacking = [
        Credential::Ticket,
        Credential::Ticket,
        Credential::WriteKey,
        Credential::GroupKey,
    ];
    let guest = (kind == WorldKind::Guest).then(|| dice.pick(&lacking));
    let count = match guest {
        Some(_) => dice.pick(&[2, 2, 3, 4]),
        None => dice.pick(&[1, 2, 2, 3, 3, 3, 3, 4]),
    };
    let count = nodes.unwrap_or(count);
    let protection = dice.pick(match guest {
        Some(Credential::Ticket) => &[Protection::Tickets],
        Some(_) => &[Protection::Keys, Protection::Tickets],
        None => &[
            Protection::Open,
            Protection::Open,
            Protection::Keys,
            Protection::Tickets,
        ],
    });
    // A node without a ticket can block a group by creating it first, as the book says. A durable
    // group with a bootstrap peer is never created again.
    let must_exist = guest == Some(Credential::Ticket);
    let is_durable = must_exist || dice.percent(55);
    let is_uniform = dice.percent(40);
    let varied = [
        NodeSettings::Defaults,
        NodeSettings::ShortTimeouts,
        NodeSettings::ShortTimeouts,
        NodeSettings::SlowElections,
        NodeSettings::FrequentSnapshots,
        NodeSettings::PrefersClient,
        NodeSettings::PrefersClient,
    ];
    let settings = |node| match dice.pick(&varied) {
        NodeSettings::PrefersClient if node == 0 => NodeSettings::Defaults,
        _ if is_uniform => NodeSettings::Defaults,
        settings => settings,
    };
    let nodes = (0..count).map(settings).collect();
    let members = count - usize::from(guest.is_some());
    let lasting_fault = (members >= 3 && dice.percent(30)).then(|| PermanentFault {
        node: dice.below(members),
        action: StepAction::Node(dice.pick(&FAULTS)),
    });
    let latency_ms = dice.pick(&[None, None, Some(10), Some(10), Some(30), Some(100)]);
    WorldSetup {
        subject,
        nodes,
        is_durable,
        protection,
        guest,
        latency_ms,
        has_jitter: latency_ms.is_some() && dice.percent(40),
        bootstrap: if must_exist {
            BootstrapList::OnePeer
        } else {
            dice.usual_list()
        },
        is_diskless: !is_durable && dice.percent(60),
        has_small_disks: is_durable && subject == Subject::Map && dice.percent(10),
        has_lowered_limits: dice.percent(50),
        uses_turmoil: dice.percent(10),
        has_slow_disks: is_durable && dice.percent(20),
        lasting_fault,
        guest_requires_tickets: guest == Some(Credential::Ticket) && dice.percent(30),
        ..WorldSetup::default()
    }
}

/// Returns all actions that a world with `subject` can have, apart from those of the guest.
pub(super) fn actions_of(subject: Subject) -> Vec<StepAction> {
    let node = NodeAction::ALL.iter().copied().map(StepAction::Node);
    let requires_map = |call: &GroupCall| {
        use GroupCall::{Host, Reader, WrongKeyType, WrongValueType};
        matches!(call, Reader | Host | WrongKeyType | WrongValueType)
    };
    let group = GroupCall::ALL.iter().copied();
    let group = group.filter(|call| subject == Subject::Map || !requires_map(call));
    let mut all: Vec<_> = node.chain(group.map(StepAction::Group)).collect();
    match subject {
        Subject::Map => all.extend(MapCall::ALL.iter().copied().map(StepAction::Map)),
        _ => all.extend(LeaseCall::ALL.iter().copied().map(StepAction::Lease)),
    }
    all
}

/// Returns the actions that every seed enables. The first one changes a key.
fn usual_actions(subject: Subject) -> [StepAction; 3] {
    match subject {
        Subject::Map => [MapCall::Insert, MapCall::Insert, MapCall::Read].map(StepAction::Map),
        _ => [
            LeaseCall::Acquire,
            LeaseCall::AcquireBriefly,
            LeaseCall::Release,
        ]
        .map(StepAction::Lease),
    }
}

/// Selects the actions of one seed. An action occurs more often if it is listed several times.
fn enabled_actions(setup: &WorldSetup, dice: &mut Dice) -> Vec<StepAction> {
    let mut enabled = usual_actions(setup.subject).to_vec();
    // A race of particular actions is likely only if a seed has few others.
    if dice.percent(40) {
        let mut all = actions_of(setup.subject);
        all.retain(|action| !matches!(action, StepAction::Map(_)) && share_of(*action, setup) > 0);
        for _ in 0..4 {
            enabled.extend([dice.pick(&all); 2]);
        }
        return enabled;
    }
    // Most excuses require a fault, so half of the seeds have none.
    let has_faults = dice.percent(50);
    for action in actions_of(setup.subject) {
        let is_fault = matches!(action, StepAction::Node(action) if action != NodeAction::Pause);
        if dice.percent(share_of(action, setup)) && (has_faults || !is_fault) {
            enabled.push(action);
        }
    }
    enabled
}

/// Returns the share of the seeds that enable `action`, in percent.
fn share_of(action: StepAction, setup: &WorldSetup) -> u64 {
    match action {
        StepAction::Node(NodeAction::RollBack) if !setup.is_durable => 0,
        StepAction::Map(MapCall::InsertLarge) if setup.has_small_disks => 100,
        StepAction::Map(MapCall::InsertLarge) => 5,
        // The guest could then create the group first.
        StepAction::Group(
            GroupCall::Delete | GroupCall::Recreate | GroupCall::Forget | GroupCall::Command,
        ) if setup.guest == Some(Credential::Ticket) => 0,
        // A deletion or a stopped member ends what the other steps have built up.
        StepAction::Group(GroupCall::Delete | GroupCall::Recreate) => 25,
        StepAction::Group(GroupCall::WrongKeyType) => 10,
        _ => ENABLED_PERCENT,
    }
}

/// Selects the additional actions of the guest.
fn guest_actions(dice: &mut Dice) -> Vec<StepAction> {
    let group = [GroupCall::Delete, GroupCall::Client, GroupCall::Leave].map(StepAction::Group);
    let special = [
        GuestCall::Operate,
        GuestCall::Operate,
        GuestCall::BackUp,
        GuestCall::OpenMany,
    ];
    let all = special.map(StepAction::Guest).into_iter().chain(group);
    all.filter(|_| dice.percent(60)).collect()
}

/// Selects a step that disturbs a request in flight. Node 0 is the most likely leader.
fn interruption(setup: &WorldSetup, dice: &mut Dice) -> WorldStep {
    let any_node = dice.below(setup.nodes.len());
    let fault = StepAction::Node(dice.pick(&FAULTS));
    let handover = StepAction::Group(dice.pick(&[GroupCall::Transfer, GroupCall::Leave]));
    WorldStep {
        argument: dice.below(ARGUMENTS.into()) as u8,
        ..WorldStep::new(dice.pick(&[0, any_node]), dice.pick(&[fault, handover]))
    }
}

fn steps(setup: &WorldSetup, dice: &mut Dice) -> Vec<WorldStep> {
    let enabled = enabled_actions(setup, dice);
    let of_guest = guest_actions(dice);
    let cancelled_percent = dice.pick(&[0, 0, 30]);
    let hurried_percent = dice.pick(&[0, 30, 70]);
    let short_lived_percent = dice.pick(&[0, 0, 40]);
    let interrupted_percent = dice.pick(&[0, 0, 25]);
    let open = |node| WorldStep::new(node, StepAction::Group(GroupCall::OnlineWriter));
    let mut steps = Vec::new();
    // Random steps rarely give a group three voters, and a client needs a member.
    let is_client = |node: &usize| setup.nodes[*node] == NodeSettings::PrefersClient;
    if dice.percent(40) || (0..setup.nodes.len()).any(|node| is_client(&node)) {
        let members =
            (0..setup.nodes.len()).filter(|node| !setup.is_guest(*node) && !is_client(node));
        steps.extend(members.map(open));
    }
    let mut node = 0;
    for _ in 0..10 + dice.below(36) {
        if dice.percent(50) {
            node = dice.below(setup.nodes.len());
        }
        let is_special = setup.is_guest(node) && !of_guest.is_empty() && dice.percent(50);
        let action = dice.pick(if is_special { &of_guest } else { &enabled });
        let is_cancelled =
            !matches!(action, StepAction::Node(_)) && dice.percent(cancelled_percent);
        let is_hurried = dice.percent(hurried_percent);
        let mut step = WorldStep {
            node,
            action,
            argument: dice.below(ARGUMENTS.into()) as u8,
            cancel_after_ms: is_cancelled.then(|| dice.pick(&[0, 1, 15, 40, 100, 300])),
            next_after_ms: is_hurried.then(|| dice.pick(&[0, 0, 0, 10, 30, 100, 700])),
        };
        let is_request = matches!(action, StepAction::Map(_) | StepAction::Lease(_));
        if is_request && dice.percent(interrupted_percent) {
            step.next_after_ms = Some(dice.pick(&[0, 10, 20, 30, 100]));
            steps.extend([step, interruption(setup, dice)]);
            continue;
        }
        steps.push(step);
        if is_request && is_cancelled && dice.percent(50) {
            // An application often continues with the same key after a timeout.
            steps.push(WorldStep {
                argument: step.argument,
                ..WorldStep::new(node, usual_actions(setup.subject)[0])
            });
        } else if !is_hurried && dice.percent(short_lived_percent) {
            steps.push(WorldStep {
                argument: dice.below(ARGUMENTS.into()) as u8,
                ..WorldStep::new(node, StepAction::Group(GroupCall::DropAll))
            });
        }
    }
    steps.truncate(STEPS_MAX - 1);
    // A member that has just restarted cannot check a ticket yet.
    if setup.guest == Some(Credential::Ticket) && dice.percent(25) {
        let forget = WorldStep {
            argument: Argument::FORGET_AT_MEMBER.0,
            ..WorldStep::new(setup.nodes.len() - 1, StepAction::Guest(GuestCall::Operate))
        };
        let position = dice.below(steps.len());
        let restart = WorldStep::new(0, StepAction::Node(NodeAction::Shutdown));
        steps.splice(position..position, [restart, forget]);
        steps.truncate(STEPS_MAX - 1);
    }
    // The other steps of a guest matter most before this one. A guest that requires tickets would
    // become a member without a restart, but the oracles assume that a process stays a guest.
    if setup.guest.is_some() && !setup.guest_requires_tickets && dice.percent(40) {
        let position = steps.len() - dice.below(steps.len() / 2);
        let admission = StepAction::Guest(GuestCall::ReceiveCredentials);
        steps.insert(position, WorldStep::new(setup.nodes.len() - 1, admission));
    }
    if setup.guest.is_none() && dice.percent(3) {
        // Random steps rarely call `forget` on a member that has noticed the loss of its quorum.
        let freeze = WorldStep {
            argument: Argument::LONG_FAULT.0,
            next_after_ms: Some(9_500),
            ..WorldStep::new(0, StepAction::Node(NodeAction::Freeze))
        };
        let forget = WorldStep::new(1, StepAction::Group(GroupCall::Forget));
        steps.splice(..0, [open(0), open(1), freeze, forget]);
    } else if setup.guest.is_none() && setup.nodes.len() >= 3 && dice.percent(5) {
        // Nor do they crash the creator at the moment when the third writer comes online.
        let crash = WorldStep {
            argument: Argument::LONG_FAULT.0,
            next_after_ms: Some(0),
            ..WorldStep::new(0, StepAction::Node(NodeAction::Crash))
        };
        let write = WorldStep {
            next_after_ms: Some(9_500),
            ..WorldStep::new(1, usual_actions(setup.subject)[0])
        };
        steps.splice(..0, [open(0), open(1), open(2), crash, write]);
    }
    steps.truncate(STEPS_MAX);
    steps
}
