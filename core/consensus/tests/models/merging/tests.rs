//! Checks the model with all rules, and with each rule omitted.

use super::*;
use crate::models::search::{Model, Report, Step, search};

const STATES_MAX: usize = 20_000_000;

/// The initial number of voters of each generation, and the maximum numbers of commands, failures,
/// promotions, establishments, stale entries and recoveries.
type Run = (&'static [u8], [u8; 6]);

const SMALL: [Run; 5] = [
    (&[3, 1], [2, 1, 1, 0, 1, 0]),
    (&[2, 1], [2, 1, 0, 2, 1, 0]),
    (&[3, 2], [2, 1, 0, 0, 1, 0]),
    (&[2, 1, 1], [1, 1, 0, 0, 1, 0]),
    (&[2, 2], [2, 1, 0, 0, 1, 1]),
];

const LARGE: [Run; 9] = [
    (&[3, 1], [3, 1, 2, 0, 2, 0]),
    (&[3, 2], [3, 2, 1, 0, 1, 0]),
    (&[3, 3], [2, 1, 0, 0, 2, 0]),
    (&[3, 3], [3, 1, 1, 0, 1, 0]),
    (&[1, 1, 1], [3, 2, 3, 2, 1, 0]),
    (&[2, 2, 2], [1, 1, 0, 0, 1, 0]),
    (&[3, 2, 1], [1, 1, 0, 0, 1, 0]),
    (&[2, 2], [3, 1, 2, 0, 2, 1]),
    (&[3, 3], [2, 2, 0, 0, 1, 1]),
];

fn merging((voters, bounds): Run, rules: MergingRules) -> Merging {
    let [
        commands,
        deaths,
        promotions,
        establishments,
        stale_entries,
        recoveries,
    ] = bounds;
    let bounds = Bounds {
        commands,
        deaths,
        promotions,
        establishments,
        stale_entries,
        recoveries,
    };
    Merging {
        voters,
        bounds,
        rules,
    }
}

fn check(run: Run, rules: MergingRules) -> Report {
    let model = merging(run, rules);
    let report = search(&model, STATES_MAX);
    println!("{:?} voters, {:?}, {rules:?}", model.voters, model.bounds);
    println!("  {report}");
    report
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn generations_merge() {
    let is_large = std::env::var_os("SMALTI_LARGE_MODELS").is_some();
    for &run in if is_large { &LARGE[..] } else { &SMALL } {
        check(run, MergingRules::All).assert_sound();
    }
}

/// Returns the property that is violated under `rules`.
fn broken(run: Run, rules: MergingRules) -> &'static str {
    let report = check(run, rules);
    report.broken.map_or("nothing", |broken| broken.rule)
}

#[test]
fn seal_validated_only_by_leader_closes_both_generations() {
    let run: Run = (&[3, 1], [1, 0, 0, 0, 1, 0]);
    assert_eq!(
        broken(run, MergingRules::SealValidatedByLeader),
        ONE_IS_OPEN
    );
}

#[test]
fn rank_that_rises_after_seal_creates_cycle() {
    let run: Run = (&[1, 1, 1], [0, 0, 0, 1, 1, 0]);
    assert_eq!(broken(run, MergingRules::EstablishedAfterSeal), ONE_IS_OPEN);
}

#[test]
fn leaving_without_target_state_can_lose_both_states() {
    let run: Run = (&[3, 1], [2, 1, 0, 0, 0, 0]);
    assert_eq!(
        broken(run, MergingRules::LeavesWithoutState),
        STATE_IS_PRESERVED
    );
}

#[test]
fn leaving_with_stale_state_can_lose_both_states() {
    let run: Run = (&[1, 1, 1], [1, 1, 0, 0, 0, 0]);
    assert_eq!(
        broken(run, MergingRules::LeavesWithAnyState),
        STATE_IS_PRESERVED
    );
}

#[test]
fn leaving_after_reopening_can_lose_committed_commands() {
    let run: Run = (&[3, 1], [2, 0, 0, 0, 1, 0]);
    assert_eq!(
        broken(run, MergingRules::LeavesAfterReopening),
        MAJORITY_HOLDS
    );
}

/// Returns whether members can wait forever under `rules`.
fn gets_stuck(run: Run, rules: MergingRules) -> bool {
    let report = check(run, rules);
    report.complete && report.stuck > 0
}

#[test]
fn without_reopening_generation_waits_for_failed_target() {
    let run: Run = (&[3, 1], [1, 1, 0, 0, 0, 0]);
    assert!(gets_stuck(run, MergingRules::NoReopening));
}

#[test]
fn staying_after_uncommitted_reopening_strands_member() {
    let run: Run = (&[3, 1], [1, 0, 0, 0, 1, 0]);
    assert!(gets_stuck(run, MergingRules::StaysAfterReopening));
}

#[test]
fn unannounced_seal_strands_member() {
    let run: Run = (&[3, 1], [1, 0, 0, 0, 0, 0]);
    assert!(gets_stuck(run, MergingRules::SealNotAnnounced));
}

#[test]
fn waiting_for_sealed_target_strands_member() {
    let run: Run = (&[2, 2, 1], [1, 0, 0, 0, 0, 0]);
    assert!(gets_stuck(run, MergingRules::NamedTargetOnly));
}

/// The model with recoveries, in which a cycle of seals counts as a violation.
struct WithoutCycle(Merging);

impl Model for WithoutCycle {
    type State = MergingState;
    type Action = MergingAction;

    fn starts(&self) -> Vec<MergingState> {
        self.0.starts()
    }

    fn steps(&self, state: &MergingState, steps: &mut Vec<Step<MergingState, MergingAction>>) {
        self.0.steps(state, steps);
    }

    /// Detects a cycle of seals. A recovered generation is sealed in favor of a second generation,
    /// which is sealed in favor of the recovered generation's parent.
    fn broken_by(&self, state: &MergingState) -> Option<&'static str> {
        let target = |id| state.log(id).newest().sealed;
        let mut generations = state.generations();
        let has_cycle = generations.any(|id| {
            let parent = state.log(id).recovered_from;
            parent.is_some() && target(id).and_then(target) == parent
        });
        has_cycle.then_some("seals form no cycle")
    }

    fn is_goal(&self, state: &MergingState) -> bool {
        self.0.is_goal(state)
    }
}

/// [`SMALL`] contains the same run with all rules, in which no state is stuck.
#[test]
fn recovery_can_create_cycle_that_only_reopening_breaks() {
    let run: Run = (&[2, 2], [2, 1, 0, 0, 1, 1]);
    let report = search(&WithoutCycle(merging(run, MergingRules::All)), STATES_MAX);
    println!("{report}");
    assert!(report.broken.is_some(), "{report}");
    assert!(gets_stuck(run, MergingRules::NoReopening));
}
