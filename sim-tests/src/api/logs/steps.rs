//! Generates and describes the steps of a world of logs.

use std::time::Duration;

use super::calls::{ExitOrder, Health, ProducerPlan, WorkerPlan};
use crate::api::actions::{ARGUMENTS, Argument, LogCall, NodeAction, StepAction};
use crate::api::generator::Dice;
use crate::api::world::{NodeSettings, Subject, WorldSetup, WorldStep};

/// The trials that take minutes, which are expensive to simulate.
const LONG_TRIALS: [LogCall; 4] = [
    LogCall::TimeBacklog,
    LogCall::TimeHotKey,
    LogCall::TimeOutage,
    LogCall::TimePoison,
];

/// A key that two failing messages block, and the operator's remedies. Independent steps would
/// rarely apply several remedies to the same message.
const INCIDENT: [LogCall; 6] = [
    LogCall::AppendPoison,
    LogCall::AppendPoison,
    LogCall::Work,
    LogCall::RejectPending,
    LogCall::Requeue,
    LogCall::MoveGroup,
];

pub(in crate::api) fn setup(nodes: Option<usize>, dice: &mut Dice) -> WorldSetup {
    let count = dice.pick(&[1, 2, 2, 2, 3, 3, 3, 4]);
    let settings = |node| match dice.below(4) {
        0 => NodeSettings::FrequentSnapshots,
        1 | 2 if node > 0 => NodeSettings::PrefersClient,
        _ => NodeSettings::Defaults,
    };
    WorldSetup {
        subject: Subject::Log,
        nodes: (0..nodes.unwrap_or(count)).map(settings).collect(),
        is_durable: true,
        latency_ms: dice.pick(&[None, Some(2), Some(10), Some(30), Some(100)]),
        has_lowered_limits: dice.percent(30),
        uses_turmoil: dice.percent(10),
        ..WorldSetup::default()
    }
}

/// Returns all actions that a world of logs can have.
pub(in crate::api) fn actions() -> Vec<StepAction> {
    let calls = LogCall::ALL.iter().copied().map(StepAction::Log);
    NodeAction::without_rollback().chain(calls).collect()
}

pub(in crate::api) fn steps(setup: &WorldSetup, dice: &mut Dice) -> Vec<WorldStep> {
    let usual = [LogCall::AppendJobs, LogCall::AppendKeyed, LogCall::Work];
    let mut enabled = usual.map(StepAction::Log).to_vec();
    let has_faults = dice.percent(50);
    enabled.extend(actions().into_iter().filter(|action| match action {
        StepAction::Log(LogCall::TimeRecovery) => false,
        // A restart excuses failures, like a fault.
        StepAction::Log(LogCall::ExitAtJob) => has_faults && dice.percent(50),
        StepAction::Log(call) => !LONG_TRIALS.contains(call) && dice.percent(50),
        StepAction::Node(NodeAction::Pause) => dice.percent(40),
        _ => has_faults && dice.percent(40),
    }));
    let mut selected = Vec::from_iter((0..6 + dice.below(16)).map(|_| dice.pick(&enabled)));
    match dice.below(10) {
        0 => selected.push(StepAction::Log(dice.pick(&LONG_TRIALS))),
        1 => selected.push(StepAction::Log(LogCall::TimeRecovery)),
        _ => {}
    }
    let step = |action| WorldStep {
        next_after_ms: dice.pick(&[None, None, Some(0), Some(100), Some(700)]),
        ..step_of(setup, action, dice)
    };
    let mut steps = Vec::from_iter(selected.into_iter().map(step));
    if dice.percent(30) {
        let index = dice.below(steps.len());
        steps.splice(index..index, incident(setup, dice));
    }
    steps
}

fn step_of(setup: &WorldSetup, action: StepAction, dice: &mut Dice) -> WorldStep {
    WorldStep {
        argument: dice.below(ARGUMENTS.into()) as u8,
        ..WorldStep::new(dice.below(setup.nodes.len()), action)
    }
}

/// Returns most steps of the [`INCIDENT`], all with the same key.
fn incident(setup: &WorldSetup, dice: &mut Dice) -> Vec<WorldStep> {
    let key = dice.below(2) as u8;
    let mut steps = Vec::new();
    for call in INCIDENT {
        let mut step = step_of(setup, StepAction::Log(call), dice);
        step.argument = step.argument / 2 * 2 + key;
        // The worker needs time to fail.
        step.next_after_ms = (call == LogCall::Work).then_some(700);
        steps.extend(dice.percent(90).then_some(step));
    }
    steps
}

/// Returns the worker that a step starts, if it starts one.
pub(super) fn plan_of(call: LogCall, argument: Argument) -> Option<WorkerPlan> {
    let health = match call {
        LogCall::Work => Health::Healthy,
        LogCall::FailJobs if argument.key() == 0 => Health::Retries,
        LogCall::FailJobs => Health::RetriesImmediately,
        LogCall::DropJobs => Health::ReturnsErrors,
        LogCall::StallJobs => Health::Stalls,
        LogCall::ExitAtJob if argument.key() == 0 => Health::Exits(ExitOrder::DropFirst),
        LogCall::ExitAtJob => Health::Exits(ExitOrder::ShutdownFirst),
        _ => return None,
    };
    // The last quarter of the arguments contains every combination of the other choices.
    let is_variant = argument.0 >= ARGUMENTS / 4 * 3;
    Some(WorkerPlan {
        acks_all: is_variant && health == Health::Healthy,
        extends: is_variant && health == Health::Stalls,
        batch: argument.choose([1, 1, 1, 4, 64]),
        job_length: Duration::from_millis(argument.choose([0, 100, 1_200])),
        ..WorkerPlan::new(health)
    })
}

/// Returns the number of messages that a step appends.
pub(super) fn count_of(argument: Argument) -> usize {
    argument.choose([1, 2, 4])
}

/// Returns the producer that a step runs, whose jobs overlap with the next steps.
pub(super) fn producer_of(argument: Argument) -> ProducerPlan {
    ProducerPlan {
        jobs: 8,
        keys: argument.choose([0, 4]),
        interval: Duration::from_millis(argument.choose([10, 100, 700])),
    }
}

/// Returns the number of messages to which a step limits the retention.
pub(super) fn retained_of(argument: Argument) -> u64 {
    argument.choose([1, 3, 8])
}

/// Returns the distance from the end of the log to which a step moves the consumer group.
pub(super) fn distance_of(argument: Argument) -> u64 {
    argument.choose([0, 1, 2, 5, 100])
}

pub(in crate::api) fn describe(call: LogCall, argument: Argument) -> String {
    let key = argument.key();
    let count = count_of(argument);
    match call {
        LogCall::AppendJobs => format!("log.append_many({count} jobs)"),
        LogCall::AppendKeyed => format!("log.with_key({key}).append_many({count} jobs)"),
        LogCall::AppendPoison => format!("log.with_key({key}).append(a job that always fails)"),
        LogCall::AppendInvalid => format!("log.with_key({key}).append(a job to reject)"),
        LogCall::Work
        | LogCall::FailJobs
        | LogCall::DropJobs
        | LogCall::StallJobs
        | LogCall::ExitAtJob => {
            let plan = plan_of(call, argument).expect("the step starts a worker");
            format!("start {plan:?}")
        }
        LogCall::StopWorkers => "drop(workers)".to_owned(),
        LogCall::MoveGroup => format!("log.move_consumer_group(end - {})", distance_of(argument)),
        LogCall::RejectPending => "log.reject_pending(highest_attempt_offset)".to_owned(),
        LogCall::Requeue => "log.requeue_dead_letters(..)".to_owned(),
        LogCall::AppendSteadily => format!("run {:?}", producer_of(argument)),
        LogCall::LimitRetention => format!("log.set_retention({} messages)", retained_of(argument)),
        LogCall::Consume => "log.consumer().build(), append a job, and receive it".to_owned(),
        LogCall::TimeBacklog
        | LogCall::TimeHotKey
        | LogCall::TimeOutage
        | LogCall::TimePoison
        | LogCall::TimeRecovery => {
            format!("run the trial {call:?} after the last step")
        }
    }
}
