//! Tests the saved worlds, the shrinking, and that the worlds cover the API.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use smalti_base::Mutant;
use smalti_sim::internal::{run_seed, shrink_failure};

use super::engine::{self, CheckedRun};
use super::world::World;
use super::{COLLECTIONS, excuses};
use crate::Options;

/// The async methods that no world calls. Each entry is a part of a line of the form
/// `TYPE IMPL_HEADER METHOD`.
const EXEMPT: &[&str] = &[
    // The world of logs concentrates on consumer groups. `system` uses the other methods.
    "smalti::logs::",
    // These features have no world yet.
    "smalti::discovery::",
    "smalti::Group ",
    "smalti::groups::GroupBuilder ",
    "smalti::groups::GroupClient ",
    "smalti::groups::Events ",
    // `system` restores backups.
    "smalti::admin::Backup ",
    " backup",
    " restore",
    " restore_to",
    // The other collections submit their writes as a map does, and have property tests.
    " Cell<T>",
    "<Cell<T>",
    "<Once<T>",
    "<Set<T>",
    "<Vec<T>",
    "<PriorityQueue<",
    // These methods involve no other node.
    "smalti::network::",
    "smalti::tickets::tdx::",
    " build_on",
];

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

/// Returns the text of a file, with single spaces instead of line breaks.
fn read_words(relative: &str) -> String {
    let text = fs::read_to_string(path(relative)).expect("the file should exist");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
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
fn the_book_lists_each_excuse() {
    let page = read_words("../docs/src/testing.md").to_lowercase();
    for excuse in excuses::ALL {
        assert!(
            page.contains(excuse.name),
            "testing.md lacks '{}'",
            excuse.name
        );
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
    assert!(
        matches!(steps[..], [step] if step.contains("].commit(")),
        "{lines:#?}"
    );

    let saved = lines.last().and_then(|line| line.strip_prefix("as JSON: "));
    let world: World = serde_json::from_str(saved.unwrap()).unwrap();
    assert_eq!(world.describe(), lines);
}

#[test]
fn each_async_method_is_in_a_world_or_exempt() {
    let sources = files(&path("src/api")).into_iter();
    let sources =
        sources.filter(|file| !file.ends_with("tests.rs") && !file.ends_with("actions.rs"));
    let sources: String = sources
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();
    let listing = fs::read_to_string(path("../docs/api/smalti.txt")).unwrap();
    let mut owner = "";
    let mut header = "";
    let mut unused = BTreeSet::from_iter(EXEMPT);
    let mut missing = Vec::new();
    for line in listing.lines() {
        if let Some((name, _)) = line.split_once(": ").filter(|_| !line.starts_with(' ')) {
            owner = name;
        } else if line.trim_start().starts_with("impl") {
            header = line.trim_start();
        } else if let Some((_, signature)) = line.split_once("async fn ") {
            let method = signature.split(['(', '<']).next().unwrap();
            let entry = format!("{owner} {header} {method}");
            // A name must match completely, unlike a part of a type.
            let exempts = |part: &&&str| match part.strip_prefix(' ') {
                Some(name) if !name.contains('<') => name == method,
                _ => entry.contains(**part),
            };
            let exemptions: Vec<&&str> = EXEMPT.iter().filter(exempts).collect();
            unused.retain(|part| !exemptions.contains(part));
            if exemptions.is_empty() && !sources.contains(&format!(".{method}(")) {
                missing.push(entry);
            }
        }
    }
    assert!(missing.is_empty(), "no world calls {missing:#?}");
    assert!(
        unused.is_empty(),
        "these exemptions match no method: {unused:?}"
    );
}
