//! Checks the output of a failing target, and that its replay command works.

use std::fs;
use std::path::Path;
use std::process::Command;

use smalti_base::Mutant;
use smalti_fuzz::actions::ScheduleTarget;
use smalti_fuzz::{catalog_merge, raft};

#[test]
fn raft_failure_fits_on_a_screen() {
    let binary = env!("CARGO_BIN_EXE_raft");
    let report = report(&raft::TARGET, binary, Mutant::VoteForShorterLog);
    assert!(report.contains("grants its vote, although"), "{report}");
}

#[test]
fn catalog_failure_fits_on_a_screen() {
    let binary = env!("CARGO_BIN_EXE_catalog_merge");
    let report = report(&catalog_merge::TARGET, binary, Mutant::SyncOmitsTombstones);
    assert!(report.contains("synchronise n"), "{report}");
    assert!(report.contains("as the model, but n"), "{report}");
}

/// Runs a binary on a failing input with many actions, and returns its checked report.
fn report(target: &ScheduleTarget, binary: &str, mutant: Mutant) -> String {
    let run = |file: &Path| {
        let mut command = Command::new(binary);
        command
            .arg(file)
            .env("SMALTI_MUTANT", format!("{mutant:?}"));
        let output = command.output().expect("the binary was built");
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let is_long_failure = |input: &Vec<u8>| {
        (target.check)(input, Some(mutant)).is_err_and(|failure| failure.actions.len() > 20)
    };
    let input = (0..1_000).map(target.generate).find(is_long_failure);
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{mutant:?}"));
    fs::write(&file, input.expect("a seed fails")).expect("the input can be saved");

    let report = run(&file);
    assert!(report.lines().count() <= 24, "{report}");
    let command = format!("fuzz/run {} --mutant {mutant:?} fuzz/", target.name);
    let (_, saved) = report
        .split_once(&command)
        .expect("the report has a command");
    let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join(saved.trim());
    assert_eq!(run(&saved), report);
    for file in [saved.with_extension("log"), saved] {
        fs::remove_file(file).expect("the file was saved");
    }
    report
}
