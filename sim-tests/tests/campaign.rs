//! Tests the `campaign` binary, and the guarantees that the book attributes to scenarios.
//!
//! The steps `campaign`, `long_campaign` and `determinism` of `.ci/run` run the other scenarios.

use std::process::{Command, Output};

fn campaign(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_campaign"))
        .args(arguments)
        .output()
        .expect("the command was built for this test")
}

fn text(output: &Output) -> String {
    let out = &output.stdout;
    let error = &output.stderr;
    format!(
        "{}{}",
        String::from_utf8_lossy(out),
        String::from_utf8_lossy(error)
    )
}

#[test]
fn the_system_meets_its_guarantees() {
    let output = campaign(&["run", "system", "--nodes", "3", "--seeds", "0..4"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn the_promises_of_availability_hold() {
    let output = campaign(&["run", "availability", "--seeds", "0..30"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn generated_applications_get_the_guarantees_of_streams_and_calls() {
    for scenario in ["api-streams", "api-calls"] {
        let output = campaign(&["run", scenario, "--seeds", "0..200"]);
        assert!(output.status.success(), "{}", text(&output));
    }
}

#[test]
fn generated_workers_get_the_guarantees_of_consumer_groups() {
    let output = campaign(&["run", "api-logs", "--seeds", "0..100"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn generated_state_machines_get_their_guarantees() {
    let output = campaign(&["run", "api-machines", "--seeds", "0..50"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn full_nodes_are_deterministic_across_processes() {
    let arguments = [
        "replay", "system", "--seed", "5", "--nodes", "3", "--faults",
    ];
    let first = campaign(&arguments);
    let second = campaign(&arguments);
    assert!(first.status.success(), "{}", text(&first));
    assert!(text(&first).contains("trace hash: "), "{}", text(&first));
    assert_eq!(text(&first), text(&second));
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
