//! The page that shows the measurements.

use std::ops::Range;
use std::sync::Mutex;

use smalti_base::sync::IgnorePoison;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lifecycle/results.md");

/// Serializes the tests that access the page.
static PAGE: Mutex<()> = Mutex::new(());

fn rewrites() -> bool {
    std::env::var_os("SMALTI_REWRITE").is_some()
}

/// Returns the seeds of each measurement.
pub(crate) fn seeds() -> Range<u64> {
    0..if rewrites() { 10 } else { 2 }
}

/// Prints a row of a table. Asserts that the page has a row that starts with `key`, and replaces
/// that row if `SMALTI_REWRITE` is set.
pub(crate) fn record(key: &str, values: &str) {
    let start = format!("| {key} | ");
    let _guard = PAGE.lock().ignore_poison();
    let row = format!("{start}{values} |");
    println!("{row}");
    let page = std::fs::read_to_string(PATH).expect("the page can be read");
    let old = page.lines().find(|line| line.starts_with(&start));
    let old = old.unwrap_or_else(|| panic!("{PATH} lacks the row\n{row}"));
    if rewrites() {
        std::fs::write(PATH, page.replace(old, &row)).expect("the page can be written");
    }
}
