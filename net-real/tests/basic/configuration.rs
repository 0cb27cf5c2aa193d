//! The book says what the defaults are.

use std::fmt::Debug;

use smalti::discovery;
use smalti::groups::{BondsConfig, ConsensusConfig};

const PAGE: &str = include_str!("../../../docs/src/configuration.md");

/// The section of the page under this heading.
fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE
        .split_once(&format!("\n## {heading}\n"))
        .expect("it is there");
    rest.split("\n## ").next().expect("a text has a first part")
}

/// Each field has a row, with its value where that is one of a line.
fn has(heading: &str, config: &impl Debug) {
    let section = section(heading);
    let shown = format!("{config:#?}");
    let fields = shown.lines().filter_map(|line| line.strip_prefix("    "));
    for field in fields.filter(|field| !field.starts_with([' ', '}', ')', ']'])) {
        let (name, value) = field.split_once(": ").expect("a field has a name");
        // These fields are internal.
        if ["remembered", "mutant"].contains(&name) {
            continue;
        }
        let row = match value.strip_suffix(',') {
            Some(value) => format!("| `{name}` | {value} |"),
            None => format!("| `{name}` |"),
        };
        assert!(section.contains(&row), "{heading} lacks '{row}'");
    }
}

#[test]
fn the_book_has_every_setting_with_its_default() {
    has("Discovery", &discovery::Config::default());
    has("Groups and collections", &ConsensusConfig::default());
    has("Connections between members", &BondsConfig::default());
}
