use std::time::Duration;

use smalti_base::Mutant;
use smalti_consensus::config::{Config, Storage};
use smalti_sim::internal::shrink_failure;

use super::action::{ActionKind, ActionTarget, Span, Trigger};
use super::setup::InitialState;
use super::*;
use crate::raft::chaos::FinalNetwork;
use crate::raft::moments::Moment;
use crate::raft::plan::healthy_links;

/// Returns an immediate action with the maximum size and duration.
fn action(kind: ActionKind, target: ActionTarget) -> RaftAction {
    RaftAction {
        trigger: Trigger::Events(0),
        kind,
        target,
        lasts: Span(u8::MAX),
        level: 7,
    }
}

/// Runs actions on three durable voters with the default settings, and syncs of up to 128 ms.
fn run(seed: u64, actions: &[RaftAction]) -> Outcome {
    let options = Options {
        lines: 0..u64::MAX,
        ..Options::default()
    };
    let mut setup = ScheduleSetup::generate(seed, &options);
    setup.cluster.nodes = 3;
    setup.cluster.config = Config::default()
        .with_max_voters(3)
        .with_storage(Storage::Durable);
    setup.cluster.disk = (Duration::from_micros(500), Duration::from_millis(128));
    setup.links = healthy_links();
    setup.initial = InitialState::Formed;
    setup.final_network = FinalNetwork::Healthy;
    let actions = actions.to_vec();
    RaftSchedule { seed, actions }.run_with(&setup, &options)
}

#[test]
fn a_slow_sync_ends_with_its_fault() {
    // A sync takes up to 65 s during the fault, and the group has 25 s to recover.
    let actions = [
        action(ActionKind::SlowDisk, ActionTarget::Follower(0)),
        action(ActionKind::SlowDisk, ActionTarget::Follower(1)),
        action(ActionKind::Write, ActionTarget::Leader),
    ];
    for seed in 0..24 {
        assert_eq!(
            run(seed, &actions[1..]).failure,
            None,
            "one disk, seed {seed}"
        );
        assert_eq!(run(seed, &actions).failure, None, "two disks, seed {seed}");
    }
}

#[test]
fn an_action_hits_the_subject_of_its_moment() {
    let pause = RaftAction {
        trigger: Trigger::After {
            moment: Moment::Vote,
            events: 0,
        },
        ..action(ActionKind::Pause, ActionTarget::Subject)
    };
    let lines = run(0, &[action(ActionKind::Crash, ActionTarget::Leader), pause]).generated;
    let is_hit = |node| lines[2].contains(&format!("n{node} grants its vote: pause n{node}"));
    assert!((0..3).any(is_hit), "{lines:#?}");
}

#[test]
fn changing_an_action_leaves_the_earlier_events_unchanged() {
    let [paused, crashed] = [ActionKind::Pause, ActionKind::Crash].map(|kind| {
        let last = RaftAction {
            trigger: Trigger::Elapsed(Span(220)),
            ..action(kind, ActionTarget::Leader)
        };
        run(0, &[action(ActionKind::Load, ActionTarget::Leader), last]).trace
    });
    let mut lines = paused.lines().iter().zip(crashed.lines());
    let (first, _) = lines.find(|(one, other)| one != other).unwrap();
    assert!(first.contains("pause"), "{first}");
}

#[test]
fn the_fuzzer_can_express_every_generated_schedule() {
    for seed in 0..1_000 {
        let schedule = RaftSchedule::generate(seed);
        assert_eq!(RaftSchedule::decode(&schedule.encode()), schedule);
    }
}

#[test]
fn a_campaign_shrinks_the_actions() {
    let options = Options {
        mutant: Some(Mutant::VoteNotPersisted),
        ..Options::default()
    };
    let shrunk = (0..100).find_map(|seed| {
        let shrunk = shrink_failure(&Small, seed, &options, 200).ok()?;
        (shrunk.operations_before >= 8).then_some(shrunk)
    });
    let shrunk = shrunk.unwrap();
    assert!(shrunk.operations.len() <= 5, "{shrunk:?}");
}
