//! Tests of the cost of loading a group.

use super::writes::{group, with_log};

#[test]
fn a_long_log_is_loaded_with_few_reads() {
    let (run, mut store) = with_log(1, 5_000, 100);
    let before = run.disk.counts().reads;
    let found = super::load(&mut store, &group()).expect("the disk is healthy");
    assert_eq!(found.expect("the group is stored").entries.len(), 5_000);
    let reads = run.disk.counts().reads - before;
    assert!(reads < 10, "{reads} reads");
}
