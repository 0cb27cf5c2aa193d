//! Runs the `campaign` binary with a few seeds per scenario, and checks that traces are
//! deterministic.

use std::process::{Command, Output};

fn campaign(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_campaign"))
        .args(arguments)
        .output()
        .expect("the command was built for this test")
}

fn text(output: &Output) -> String {
    let (out, error) = (&output.stdout, &output.stderr);
    format!(
        "{}{}",
        String::from_utf8_lossy(out),
        String::from_utf8_lossy(error)
    )
}

/// Runs a scenario for `seeds` with few nodes, and asserts that all seeds pass.
fn assert_passes(scenario: &str, nodes: &str, seeds: &str) {
    let output = campaign(&["run", scenario, "--nodes", nodes, "--seeds", seeds]);
    assert!(output.status.success(), "{}", text(&output));
}

/// Replays a seed in two processes, and asserts that the outputs are identical.
fn assert_deterministic(scenario: &str, nodes: &str) {
    let arguments = [
        "replay", scenario, "--seed", "5", "--nodes", nodes, "--faults",
    ];
    let (first, second) = (campaign(&arguments), campaign(&arguments));
    assert!(first.status.success(), "{}", text(&first));
    assert!(text(&first).contains("trace hash: "), "{}", text(&first));
    assert_eq!(text(&first), text(&second));
}

#[test]
fn hosts_discover_each_other_and_survive_churn() {
    assert_passes("discovery-churn", "6", "0..6");
}

#[test]
fn the_system_meets_its_guarantees() {
    assert_passes("system", "3", "0..4");
}

#[test]
fn leadership_settles() {
    assert_passes("groups-placement", "3", "0..1");
}

#[test]
fn leadership_does_not_settle_without_hysteresis() {
    let mutant = "--mutant=PlacementWithoutHysteresis";
    let mut outputs = String::new();
    let is_detected = ["--seed=0", "--seed=1", "--seed=2"].iter().any(|seed| {
        let output = campaign(&["replay", "groups-placement", "--nodes=3", seed, mutant]);
        outputs += &text(&output);
        outputs.contains("leadership has not settled")
    });
    assert!(is_detected, "{outputs}");
}

#[test]
fn overlay_converges_at_scale() {
    assert_passes("overlay-scale", "60", "0..3");
}

#[test]
fn overlay_survives_churn() {
    assert_passes("overlay-churn", "16", "0..6");
}

#[test]
fn overlay_stays_converged_for_an_hour() {
    assert_passes("overlay-steady", "4", "0..3");
}

#[test]
fn groups_survive_chaos() {
    assert_passes("raft-chaos", "5", "0..2");
    assert_passes("raft-rolled-back", "3", "0..2");
    assert_passes("raft-meetings", "5", "0..2");
    assert_passes("raft-small", "3", "0..12");
}

#[test]
fn raft_is_deterministic_across_processes() {
    assert_deterministic("raft-chaos", "5");
}

#[test]
fn full_nodes_are_deterministic_across_processes() {
    assert_deterministic("system", "3");
}

#[test]
fn overlay_is_deterministic_across_processes() {
    assert_deterministic("overlay-churn", "12");
}

#[test]
fn parallel_runs_are_deterministic() {
    let output = campaign(&[
        "check-determinism",
        "overlay-churn",
        "--nodes",
        "10",
        "--seeds",
        "0..6",
        "--jobs",
        "3",
    ]);
    assert!(output.status.success(), "{}", text(&output));
    // A slow machine also prints progress, which goes to standard error.
    let summary = b"6 seeds, 0 failures\n";
    assert!(output.stdout.ends_with(summary), "{}", text(&output));
}

#[test]
fn unknown_scenario_error_lists_available_scenarios() {
    let output = campaign(&["run", "overlay-scales"]);
    assert_eq!(output.status.code(), Some(2));
    let text = text(&output);
    assert!(
        text.contains("unknown scenario 'overlay-scales'") && text.contains("raft-chaos"),
        "{text}"
    );
}

#[test]
fn help_lists_every_command_and_option() {
    let help = text(&campaign(&["--help"]));
    for word in ["list", "run", "replay", "check-determinism", "exit code"] {
        assert!(help.contains(word), "{help} lacks {word}");
    }
    let help = text(&campaign(&["run", "--help"]));
    for word in ["--seeds", "--jobs", "--nodes", "FIRST..END", "`all`"] {
        assert!(help.contains(word), "{help} lacks {word}");
    }
}
