//! Compares `EXCUSES.md` with the scenarios, and with the documentation that it quotes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use smalti_sim_tests::SCENARIOS;

/// The pages of the book that an excuse may cite. A citation of any other page would make that page
/// grow with each tolerance of a checker.
const REFERENCE_PAGES: [&str; 3] = [
    "../docs/src/guarantees.md",
    "../docs/src/timing.md",
    "../docs/src/limits.md",
];

/// Reads a file whose path is relative to `EXCUSES.md`.
fn read(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(file).unwrap_or_else(|error| panic!("failed to read {path}: {error}"))
}

/// Returns `markdown` without link targets and emphasis, and with single spaces between its words.
fn plain_text(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.push_str(part.split_once(')').map_or(part, |(_, rest)| rest));
    }
    let text = text.replace(['[', ']', '*'], "");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn has_identifier(code: &str, name: &str) -> bool {
    let mut identifiers = code.split(|c: char| !c.is_alphanumeric() && c != '_');
    identifiers.any(|identifier| identifier == name)
}

/// Returns the doc comments of the `pub` items in `code` whose declarations contain `name`.
fn doc_comments(code: &str, name: &str) -> String {
    let mut found = Vec::new();
    let mut comment = Vec::new();
    for line in code.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text);
        } else if line.starts_with("pub ") && has_identifier(line, name) {
            found.append(&mut comment);
        } else if !line.starts_with("#[") {
            comment.clear();
        }
    }
    found.join("\n")
}

/// Returns the text that the link `[label](path)` cites, or `None` if an excuse may not cite it.
///
/// The label of a doc comment is `Type` or `Type::member`, and must be in the listing of the API.
fn cited_text(label: &str, path: &str) -> Option<String> {
    if REFERENCE_PAGES.contains(&path) {
        return Some(read(path));
    }
    let item = label.trim_matches('`');
    let (owner, name) = item.split_once("::").unwrap_or((item, item));
    let is_public = read("../docs/api/smalti.txt")
        .split("\nsmalti")
        .filter_map(|entry| entry.split_once(": "))
        .any(|(it, members)| it.ends_with(&format!("::{owner}")) && has_identifier(members, name));
    let is_code = Path::new(path).extension().is_some_and(|it| it == "rs");
    (is_public && is_code).then(|| doc_comments(&read(path), name))
}

#[test]
fn each_counted_excuse_is_listed() {
    let page = read("EXCUSES.md");
    let (counted, _) = page
        .split_once("## Allowances that are not counted")
        .unwrap();
    let mut listed = BTreeSet::new();
    for entry in counted.split("\n- **").skip(1) {
        let (name, _) = entry.split_once(".**").unwrap();
        listed.insert(plain_text(name).to_lowercase());
    }
    let excuses = SCENARIOS.iter().flat_map(|scenario| scenario.excuses());
    let defined = BTreeSet::from_iter(excuses.map(|excuse| excuse.name.to_lowercase()));
    assert_eq!(listed, defined);
}

#[test]
fn each_excuse_quotes_a_reference_page_or_a_public_doc_comment() {
    for entry in read("EXCUSES.md").split("\n- **").skip(1) {
        assert!(entry.contains("\n  - ["), "no quotation in: {entry}");
        // A citation has the form `[Label](path#section): "Sentence."`.
        for citation in entry.split("\n  - [").skip(1) {
            let (label, target) = citation.split_once("](").unwrap();
            let path = target.split(['#', ')']).next().unwrap();
            let Some(text) = cited_text(label, path) else {
                panic!("{label} in {path} is neither in {REFERENCE_PAGES:?} nor a public item");
            };
            let sentence = plain_text(citation.split('"').nth(1).unwrap());
            assert!(
                plain_text(&text).contains(&sentence),
                "{label} in {path} lacks '{sentence}'"
            );
        }
    }
}

#[test]
fn other_sources_cannot_be_cited() {
    assert_eq!(cited_text("Leases", "../docs/src/leases.md"), None);
    assert_eq!(cited_text("Testing", "README.md"), None);
    let internal = "../core/consensus/src/clients/protocol.rs";
    assert_eq!(cited_text("`WATCHES_MAX`", internal), None);
    assert_eq!(cited_text("`Group::WATCHES_MAX`", internal), None);

    let code = "
        /// Internal.
        pub(crate) fn leave() {}
        /// Another item.
        pub fn leave_all() {}
        // A plain comment.
        /// Public.
        #[must_use]
        pub fn leave() {}";
    assert_eq!(doc_comments(code, "leave"), " Public.");
}
