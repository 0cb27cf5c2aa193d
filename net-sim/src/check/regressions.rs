//! The file of failing seeds, which later runs of a test replay first.
//!
//! Each line contains the name of a test and a seed. All tests of a package share the file.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

pub(super) const FILE_NAME: &str = "smalti-regressions.txt";
const HEADER: &str = "\
# Seeds that have failed in `smalti_sim::check`, which runs them before any other seed.
# Commit this file, so that the seeds also run in CI.
";

/// Returns the saved seeds of `test`.
pub(super) fn load(file: &Path, test: &str) -> Result<BTreeSet<u64>, String> {
    let path = file.display();
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        result => result.map_err(|error| format!("failed to read {path}: {error}"))?,
    };
    let lines = text.lines().filter_map(|line| line.trim().rsplit_once(' '));
    let seeds = lines.filter(|(name, _)| *name == test).map(|(_, seed)| {
        let parsed = seed.parse();
        parsed.map_err(|_| format!("{path}: '{seed}' is not a valid seed for {test}"))
    });
    seeds.collect()
}

/// Adds a seed of `test` to the file.
pub(super) fn save(file: &Path, test: &str, seed: u64) -> io::Result<()> {
    // Tests fail concurrently, so the file is only ever extended, with a single write.
    let mut options = fs::OpenOptions::new();
    let mut opened = options.create(true).append(true).open(file)?;
    let prefix = match fs::read(file)?.last() {
        None => HEADER,
        Some(b'\n') => "",
        Some(_) => "\n",
    };
    opened.write_all(format!("{prefix}{test} {seed}\n").as_bytes())
}
