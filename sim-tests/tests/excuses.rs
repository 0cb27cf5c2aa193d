//! Compares the book's page of excuses with the scenarios, and with the chapters that it quotes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use smalti_sim_tests::SCENARIOS;

fn read_chapter(name: &str) -> String {
    let book = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/src");
    fs::read_to_string(book.join(name)).expect("the chapter should exist")
}

/// Returns `markdown` without link targets and emphasis, and with single spaces between its words.
fn plain_text(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.push_str(part.split_once(')').map_or(part, |(_, rest)| rest));
    }
    let text = text.replace(['[', '*'], "");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_book_quotes_a_sentence_for_each_excuse() {
    let page = read_chapter("excuses.md");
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

    for entry in page.split("\n- **").skip(1) {
        assert!(entry.contains("\n  - ["), "no quotation in: {entry}");
        // A citation has the form `[Title](chapter.md#section): "Sentence."`.
        for citation in entry.split("\n  - [").skip(1) {
            let (_, target) = citation.split_once("](").unwrap();
            let chapter = target.split(['#', ')']).next().unwrap();
            let sentence = plain_text(citation.split('"').nth(1).unwrap());
            let text = plain_text(&read_chapter(chapter));
            assert!(text.contains(&sentence), "{chapter} lacks '{sentence}'");
        }
    }
}
