//! Checks each row of the table in the book's chapter on third-party crates.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

const CHAPTER: &str = include_str!("../../../docs/src/simulated-crates.md");
const DIRECTORY: &str = env!("CARGO_TARGET_TMPDIR");

/// Returns the distinct lines that the seeds of `probe` print, or the report of its failure.
fn run(function: &str, probe: &str) -> Result<BTreeSet<String>, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_third-party-crates"))
        .args([function, probe])
        .env("SMALTI_REGRESSIONS", "off")
        // Only one run of a process calibrates the clock, and its failure must be the first.
        .envs((probe == "governor").then_some(("SMALTI_JOBS", "1")))
        .current_dir(DIRECTORY)
        .output()
        .unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    let has_threads = matches!(probe, "futures-timer" | "tokio::fs");
    assert_eq!(
        log.contains("started a thread outside the simulation"),
        has_threads && function == "check_isolated",
        "{probe}: {log}"
    );
    if !output.status.success() {
        return Err(log);
    }
    let lines = String::from_utf8(output.stdout).unwrap();
    Ok(lines.lines().map(str::to_owned).collect())
}

/// Returns the behaviour of `probe` in the words of the table.
fn behaviour(function: &str, probe: &str) -> &'static str {
    let result = run(function, probe);
    if std::fs::remove_file(Path::new(DIRECTORY).join("written-by-a-host")).is_ok() {
        return "uses the real disk";
    }
    match &result {
        Ok(seeds) if seeds.len() == 5 && (0..3).all(|_| run(function, probe) == result) => {
            "replays"
        }
        Ok(_) => "diverges",
        Err(report) if report.contains("app read the clock a million times") => "fails the run",
        Err(report) if report.contains("the timer uses real time") => "uses real time",
        Err(report) if report.contains("not deterministic") => "diverges",
        Err(report) => panic!("{probe}: {report}"),
    }
}

#[test]
fn each_crate_behaves_as_the_book_states() {
    let rows = Vec::from_iter(CHAPTER.lines().filter(|line| line.starts_with('|')).skip(2));
    assert!(!rows.is_empty());
    for row in rows {
        println!("{row}");
        let row = row.replace('`', "");
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let ["", probe, isolated, threads, workaround, ""] = cells[..] else {
            panic!("the row does not have four cells");
        };
        assert_eq!(behaviour("check_isolated", probe), isolated);
        assert_eq!(behaviour("check", probe), threads);
        match workaround {
            "" => assert_eq!(isolated, "replays"),
            _ if workaround.contains("Unsupported") => assert_ne!(isolated, "replays"),
            _ => {
                let probe = format!("{probe}, workaround");
                assert_eq!(behaviour("check_isolated", &probe), "replays");
            }
        }
    }
}
