//! Tests the saved worlds, the shrinking, and that the worlds cover the API.

mod coverage;
mod methods;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use smalti_base::Mutant;
use smalti_sim::internal::{run_seed, shrink_failure};

use super::COLLECTIONS;
use super::engine::{self, CheckedRun};
use super::world::World;
use crate::Options;

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

/// Returns the paths of all files in a folder and its subfolders.
fn files(folder: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(folder).expect("the folder should exist");
    let paths = entries.map(|entry| entry.expect("the entry should be readable").path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                [path].into()
            }
        })
        .collect()
}

fn run_saved(file: &Path) -> CheckedRun {
    engine::run(&World::load(file), &Options::default())
}

#[test]
fn the_worlds_of_fixed_defects_pass() {
    for file in files(&path("worlds")) {
        let CheckedRun { outcome, journal } = run_saved(&file);
        let failures = Vec::from_iter(outcome.failure.into_iter().chain(journal.violations));
        assert!(failures.is_empty(), "{}: {failures:?}", file.display());
    }
}

#[test]
fn a_failure_shrinks_to_a_few_api_calls() {
    let options = Options {
        mutant: Some(Mutant::BatchAppliedInPart),
        ..Options::default()
    };
    let fails = |seed: &u64| run_seed(&COLLECTIONS, *seed, &options).failure.is_some();
    let seed = (0..50)
        .find(fails)
        .expect("a seed should detect the mutant");
    let shrunk = shrink_failure(&COLLECTIONS, seed, &options, 200).unwrap();
    let lines = run_seed(&COLLECTIONS, seed, &shrunk.options(&options)).generated;
    let steps: Vec<&String> = lines
        .iter()
        .filter(|line| line.starts_with("step "))
        .collect();
    let is_batch = |step: &str| step.contains("].commit(") || step.contains("].transact(");
    assert!(matches!(steps[..], [step] if is_batch(step)), "{lines:#?}");

    let saved = lines.last().and_then(|line| line.strip_prefix("as JSON: "));
    let world: World = serde_json::from_str(saved.unwrap()).unwrap();
    assert_eq!(world.describe(), lines);
}
