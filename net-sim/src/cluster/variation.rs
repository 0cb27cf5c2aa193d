//! Derives the settings of a run from its seed.
//!
//! The production defaults suit millions of operations, so a test with a few hundred would never
//! take a snapshot, compact a log or fill a queue. FoundationDB varies its settings for the same
//! reason (Zhou et al., SIGMOD 2021, section 4).

use smalti_core::runtime::Variation;

use crate::rng::{Streams, below};

/// Selects each setting independently. Every setting keeps its default in some runs.
pub(super) fn generate(streams: &Streams) -> Variation {
    let mut rng = streams.stream("settings");
    let mut pick = |values: [Option<u32>; 4]| values[below(&mut rng, 4) as usize];
    let mut variation = Variation::default();
    variation.snapshot_interval = pick([None, Some(8), Some(16), Some(128)]).map(u64::from);
    variation.log_window = pick([None, Some(0), Some(4), Some(32)]).map(u64::from);
    variation.fetch_batch_size = pick([None, None, Some(16), Some(128)]);
    variation.chunk_len = pick([None, None, Some(16), Some(1_024)]).map(|len| len as usize);
    variation.queue_len = pick([None, None, Some(2), Some(32)]).map(|len| len as usize);
    variation.small_state_len = pick([None, None, None, Some(32)]).map(|len| len as usize);
    variation
}

/// Lists the settings that differ from production, as `name=value`.
pub(crate) fn describe(variation: &Variation) -> Vec<String> {
    fn show(name: &str, value: Option<impl std::fmt::Debug>) -> Option<String> {
        Some(format!("{name}={:?}", value?))
    }
    let all = [
        show("snapshot_interval", variation.snapshot_interval),
        show("log_window", variation.log_window),
        show("fetch_batch_size", variation.fetch_batch_size),
        show("chunk_len", variation.chunk_len),
        show("small_state_len", variation.small_state_len),
        show("queue_len", variation.queue_len),
        show("groups_max", variation.groups_max),
    ];
    all.into_iter().flatten().collect()
}
