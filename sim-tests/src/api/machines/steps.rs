//! Generates and describes the steps of a world of state machines.

use super::leading::BRIEF_TASK;
use super::orders::OrderKind;
use crate::api::actions::{ARGUMENTS, Argument, MachineCall, NodeAction, StepAction};
use crate::api::generator::{Dice, FAULTS};
use crate::api::world::{NodeSettings, Subject, World, WorldSetup, WorldStep};

/// The number of simultaneous waits of one client. It exceeds the turns that a gateway gives to the
/// reads of a client.
pub(super) const CROWD: usize = 6;

/// Orders that a restore undoes. Independent steps would rarely have this order.
const UNDONE_ORDERS: [MachineCall; 5] = [
    MachineCall::AddOrder,
    MachineCall::TakeBackup,
    MachineCall::AddOrder,
    MachineCall::AddOrder,
    MachineCall::RestoreBackup,
];

pub(in crate::api) fn generate(seed: u64, nodes: Option<usize>, dice: &mut Dice) -> World {
    let setup = setup(nodes, dice);
    let steps = steps(&setup, dice);
    World { seed, setup, steps }
}

fn setup(nodes: Option<usize>, dice: &mut Dice) -> WorldSetup {
    // The cost of a run grows with the square of this number.
    let count = dice.pick(&[1, 1, 2, 2, 2, 2, 2, 3, 3, 3, 3, 4]);
    let settings = |node| match dice.below(5) {
        0 => NodeSettings::FrequentSnapshots,
        1 => NodeSettings::OldVersion,
        2 if node > 0 => NodeSettings::PrefersClient,
        _ => NodeSettings::Defaults,
    };
    WorldSetup {
        subject: Subject::Machine,
        nodes: (0..nodes.unwrap_or(count)).map(settings).collect(),
        is_durable: true,
        latency_ms: dice.pick(&[None, Some(2), Some(10), Some(10), Some(30), Some(100)]),
        has_lowered_limits: dice.percent(30),
        uses_turmoil: dice.percent(5),
        ..WorldSetup::default()
    }
}

/// Returns all actions that a world of state machines can have.
pub(in crate::api) fn actions() -> Vec<StepAction> {
    let calls = MachineCall::ALL.iter().copied().map(StepAction::Machine);
    NodeAction::without_rollback().chain(calls).collect()
}

fn steps(setup: &WorldSetup, dice: &mut Dice) -> Vec<WorldStep> {
    let usual = [MachineCall::AddOrder, MachineCall::WaitFor];
    let mut enabled = usual.map(StepAction::Machine).to_vec();
    let has_faults = dice.percent(50);
    enabled.extend(actions().into_iter().filter(|action| match action {
        // An upgrade includes a restart, which excuses failures like a fault.
        StepAction::Machine(MachineCall::Upgrade) => has_faults,
        StepAction::Machine(_) => dice.percent(50),
        StepAction::Node(NodeAction::Pause) => dice.percent(20),
        _ => has_faults && dice.percent(40),
    }));
    let mut steps = Vec::new();
    for _ in 0..4 + dice.below(9) {
        let action = dice.pick(&enabled);
        let mut step = step_of(dice.below(setup.nodes.len()), action, dice);
        if action != StepAction::Machine(MachineCall::Upgrade) {
            steps.push(step);
            continue;
        }
        let mut nodes = setup.nodes.iter();
        let old = nodes.rposition(|it| *it == NodeSettings::OldVersion);
        if setup.nodes[step.node] != NodeSettings::OldVersion {
            step.node = old.unwrap_or(step.node);
        }
        let restart = step_of(step.node, StepAction::Node(NodeAction::Shutdown), dice);
        steps.extend(old.map(|_| [step, restart]).into_iter().flatten());
    }
    let members = (0..setup.nodes.len()).filter(|node| !setup.is_diskless_client(*node));
    let members = Vec::from_iter(members);
    if has_faults && members.len() >= 3 && dice.percent(70) {
        // Random faults rarely cause a failover during a wait. Node 0 is the most likely leader.
        let other = 1 + dice.below(setup.nodes.len() - 1);
        let failover = [
            step_of(other, StepAction::Machine(MachineCall::WaitFor), dice),
            step_of(0, StepAction::Node(dice.pick(&FAULTS)), dice),
            step_of(members[1], StepAction::Machine(MachineCall::AddOrder), dice),
        ];
        let index = dice.below(steps.len() + 1);
        steps.splice(index..index, failover);
    }
    if dice.percent(50) {
        let mut index = dice.below(steps.len() + 1);
        for call in UNDONE_ORDERS {
            let step = step_of(dice.pick(&members), StepAction::Machine(call), dice);
            steps.insert(index, step);
            index = steps.len().min(index + dice.pick(&[1, 1, 2, 3]));
        }
    }
    steps
}

fn step_of(node: usize, action: StepAction, dice: &mut Dice) -> WorldStep {
    let mut step = WorldStep {
        argument: dice.below(ARGUMENTS.into()) as u8,
        ..WorldStep::new(node, action)
    };
    step.next_after_ms = match action {
        // A fault must not begin while an old member has to prevent a bonus. The other calls
        // prepare the next step, or time a query in a group without writes.
        StepAction::Machine(
            MachineCall::AddBonus
            | MachineCall::ExecuteJson
            | MachineCall::Upgrade
            | MachineCall::TakeBackup
            | MachineCall::WaitInCrowd,
        ) => return step,
        StepAction::Machine(MachineCall::WaitFor) => Some(dice.pick(&[0, 100, 300])),
        _ => dice.pick(&[None, None, Some(0), Some(30), Some(300)]),
    };
    if matches!(action, StepAction::Machine(_)) && dice.percent(10) {
        step.cancel_after_ms = Some(dice.pick(&[0, 15, 40, 100, 300]));
    }
    step
}

/// Returns the number of further changes for which a step waits.
pub(super) fn changes_of(argument: Argument) -> u64 {
    argument.choose([0, 1, 2, 3, 5])
}

pub(super) fn json_order_of(argument: Argument) -> OrderKind {
    argument.choose([OrderKind::Plain, OrderKind::Bonus, OrderKind::Misspelled])
}

/// Returns whether a step lifts the hold before it takes a backup.
pub(super) fn lifts_hold(argument: Argument) -> bool {
    argument.choose([false, false, false, true])
}

/// Returns whether a consumer starts at the cursor of the outbox, instead of the first offset.
pub(super) const fn starts_at_cursor(argument: Argument) -> bool {
    argument.key() == 1
}

pub(in crate::api) fn describe(call: MachineCall, argument: Argument) -> String {
    match call {
        MachineCall::AddOrder => "counter.execute(Add)".to_owned(),
        MachineCall::AddBonus => "counter.execute(Add with a bonus)".to_owned(),
        MachineCall::ExecuteJson => format!("smalti execute ({:?})", json_order_of(argument)),
        MachineCall::ReadCounter => "counter.query((), Strong)".to_owned(),
        MachineCall::WaitFor => format!("counter.wait_for({} changes)", changes_of(argument)),
        MachineCall::WaitInCrowd => format!("client.query((), Strong) during {CROWD} waits"),
        MachineCall::LeadBriefly => format!("counter.while_leader(sleep({BRIEF_TASK:?}))"),
        MachineCall::PassLeadership => "counter.transfer_leadership(None)".to_owned(),
        MachineCall::Upgrade => "use the new version after the next restart".to_owned(),
        MachineCall::InspectMachine => format!("admin.inspect({} % nodes)", argument.0),
        MachineCall::TakeBackup if lifts_hold(argument) => {
            "counter.execute(LiftHold), admin.backup()".to_owned()
        }
        MachineCall::TakeBackup => "admin.backup()".to_owned(),
        MachineCall::RestoreBackup => format!("admin.restore(backups[{}])", argument.handle()),
        MachineCall::ReadEvents if starts_at_cursor(argument) => {
            "read the events from the cursor".to_owned()
        }
        MachineCall::ReadEvents => "read all events".to_owned(),
    }
}
