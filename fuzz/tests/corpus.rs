//! Checks that the committed corpus matches the seeds that this version generates.
//!
//! The corpus is only the fuzzer's input. The tests in `net-sim/tests/formats` check compatibility.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use smalti_fuzz::{TARGETS, Target};

/// The environment variable that regenerates the corpus after a format or a protocol has changed.
pub(crate) const REWRITE: &str = "SMALTI_REWRITE_CORPUS";

/// The file name prefix that distinguishes seeds from the inputs that a fuzzer adds.
const PREFIX: &str = "seed-";

#[test]
fn corpus_has_the_seeds_of_this_version() {
    let is_rewriting = env::var_os(REWRITE).is_some();
    for Target { name, seeds, .. } in TARGETS {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("corpus")
            .join(name);
        let seeds = seeds().into_iter();
        let expected: BTreeMap<_, _> = seeds
            .map(|(n, bytes)| (format!("{PREFIX}{n}"), bytes))
            .collect();
        if is_rewriting {
            rewrite(&folder, &expected);
        }
        let committed = read(&folder);
        assert!(
            committed == expected,
            "{name}: the seeds are out of date. Run {REWRITE}=1 cargo test --profile fuzz \
             -p smalti-fuzz corpus and commit the result. Differing seeds: {:?}",
            differing(&committed, &expected)
        );
    }
}

fn differing<'a>(
    a: &'a BTreeMap<String, Vec<u8>>,
    b: &'a BTreeMap<String, Vec<u8>>,
) -> Vec<&'a String> {
    let of_a = a.keys().filter(|name| a.get(*name) != b.get(*name));
    of_a.chain(b.keys().filter(|name| !a.contains_key(*name)))
        .collect()
}

fn seed_files(folder: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    let files = entries.map(|entry| entry.expect("the folder can be read").path());
    let named = files.map(|path| {
        let name = path.file_name().expect("a file has a name");
        (name.to_string_lossy().into_owned(), path.clone())
    });
    named.filter(|(name, _)| name.starts_with(PREFIX)).collect()
}

fn read(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let read = |(name, path)| (name, fs::read(path).expect("a seed can be read"));
    seed_files(folder).into_iter().map(read).collect()
}

fn rewrite(folder: &Path, seeds: &BTreeMap<String, Vec<u8>>) {
    fs::create_dir_all(folder).expect("the folder can be created");
    for (_, path) in seed_files(folder) {
        fs::remove_file(path).expect("a seed can be removed");
    }
    for (name, bytes) in seeds {
        fs::write(folder.join(name), bytes).expect("a seed can be written");
    }
}
