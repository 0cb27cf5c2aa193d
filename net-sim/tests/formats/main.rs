//! Reads the frozen messages, data directories and backups of all versions.
//!
//! Each folder in `fixtures` is named after the versions that have written it, and never changes
//! once it is released. This command adds the folder for the current versions:
//!
//! ```text
//! SMALTI_FREEZE=1 cargo test -p smalti-sim --test formats new_fixtures -- --ignored
//! ```

mod application;
mod encodings;
mod lists;
mod sampler;
mod storage;
mod strings;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use smalti_base::id::Digest;
use smalti_base::wire::WIRE_VERSIONS;
use smalti_consensus::entries::RULES_RELEASE;
use smalti_core::testing::FORMAT_VERSION;
use smalti_sim::Simulation;

/// The contents of each file of a version, by its relative path.
type Files = BTreeMap<String, Vec<u8>>;

const INCOMPATIBLE: &str = "This build is incompatible with a released format. Do not edit or \
    regenerate the fixtures. Undo the change, or follow \"Change a format\" in CONTRIBUTING.md.";

const NOT_FROZEN: &str = "Raise the version of the format as described in \"Change a format\" in \
    CONTRIBUTING.md, and then run\n\
    SMALTI_FREEZE=1 cargo test -p smalti-sim --test formats new_fixtures -- --ignored";

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/fixtures")
}

fn current_version() -> String {
    let wire = WIRE_VERSIONS.max;
    format!("wire{wire}-store{FORMAT_VERSION}-rules{RULES_RELEASE}")
}

/// Returns the fixtures of each version, which include the current one.
fn frozen() -> BTreeMap<String, Files> {
    let mut files = Files::new();
    load(&fixtures(), "", &mut files).expect("the fixtures can be read");
    let mut versions = BTreeMap::<_, Files>::new();
    for (path, contents) in files {
        if let Some((version, name)) = path.split_once('/') {
            let files = versions.entry(version.to_owned()).or_default();
            files.insert(name.to_owned(), contents);
        }
    }
    let current = current_version();
    let is_frozen = versions.contains_key(&current);
    assert!(is_frozen, "{current} has no fixtures. {NOT_FROZEN}");
    versions
}

fn load(folder: &Path, prefix: &str, files: &mut Files) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            load(&entry.path(), &format!("{name}/"), files)?;
        } else {
            files.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(())
}

fn save(folder: &Path, files: &Files) -> io::Result<()> {
    // This fails if the folder exists, so a frozen version is never overwritten.
    fs::create_dir(folder)?;
    for (name, contents) in files {
        fs::write(folder.join(name), contents)?;
    }
    Ok(())
}

/// The digest of the fixtures of each release. The other tests would accept regenerated fixtures.
const RELEASED: [(&str, &str); 2] = [
    (
        "config.json",
        "493faafd5347925e192fda5d34ddc56eeb739f223c2e6f48ba45afccc43ef524",
    ),
    (
        "wire17-store17-rules3/",
        "069707ea844c7bb9c80ca451265d32f71190a527791c18dea3e1dc315d74e937",
    ),
];

#[test]
fn released_fixtures_are_unchanged() {
    let mut files = Files::new();
    load(&fixtures(), "", &mut files).unwrap();
    let digests = RELEASED.map(|(prefix, _)| {
        let released = files.iter().filter(|(path, _)| path.starts_with(prefix));
        let parts = released.flat_map(|(path, contents)| [path.as_bytes(), contents]);
        (
            prefix,
            Digest::of("fixtures", &Vec::from_iter(parts)).to_string(),
        )
    });
    let expected = RELEASED.map(|(prefix, digest)| (prefix, digest.to_owned()));
    assert_eq!(digests, expected, "{INCOMPATIBLE}");
}

#[test]
fn frozen_messages_and_records_are_unchanged() {
    for (version, files) in frozen() {
        let changed = encodings::read(&files).changed.join("\n");
        assert!(changed.is_empty(), "{version}:\n{changed}\n{INCOMPATIBLE}");
    }
}

#[test]
fn every_message_and_record_is_frozen() {
    let missing = encodings::read(&frozen()[&current_version()]).missing;
    assert!(missing.is_empty(), "{missing:#?} are new. {NOT_FROZEN}");
}

#[test]
fn every_protocol_is_frozen() {
    let simulation = Simulation::new(0).host("node", |network| async move {
        let files = &frozen()[&current_version()];
        for protocol in smalti_core::internal::protocols(&network).into_keys() {
            assert!(
                encodings::has_protocol(files, protocol.as_str()),
                "Add the messages of {protocol} to `visit_formats`. {NOT_FROZEN}"
            );
        }
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn frozen_data_directories_are_opened() {
    for (version, files) in frozen() {
        if let Err(error) = storage::open_directory(&files) {
            panic!("{version}: {error}\n{INCOMPATIBLE}");
        }
    }
}

#[test]
fn frozen_backups_are_restored() {
    for (version, files) in frozen() {
        if let Err(error) = storage::restore_backup(&files) {
            panic!("{version}: {error}\n{INCOMPATIBLE}");
        }
    }
}

#[test]
fn frozen_configuration_is_accepted() {
    let text = include_str!("fixtures/config.json");
    if let Err(error) = serde_json::from_str::<smalti_core::network::Config>(text) {
        panic!("config.json: {error}\n{INCOMPATIBLE}");
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn new_fixtures_can_be_read() {
    let mut files = storage::write().unwrap();
    encodings::write(&mut files);
    let findings = encodings::read(&files);
    assert!(
        findings.changed.is_empty() && findings.missing.is_empty(),
        "{findings:#?}"
    );
    storage::open_directory(&files).unwrap();
    storage::restore_backup(&files).unwrap();
    if env::var_os("SMALTI_FREEZE").is_some() {
        let version = current_version();
        if let Err(error) = save(&fixtures().join(&version), &files) {
            panic!("failed to create the fixtures of {version}: {error}. {NOT_FROZEN}");
        }
    }
}
