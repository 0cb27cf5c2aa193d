//! Generates different settings for each member.

use rand_chacha::ChaCha8Rng;
use smalti_consensus::config::Config;
use smalti_core::internal::InternalSettings;
use smalti_sim::rng::{below, chance};

/// The probability, in parts per million, of a run in which each start of a member uses different
/// settings.
pub(super) const MIXED_PPM: u32 = 400_000;

/// Generates the settings for one start. No setting makes the member slower than its peers expect.
pub(super) fn generate(common: &Config, rng: &mut ChaCha8Rng) -> Config {
    let mut config = common.clone();
    if chance(rng, 500_000) {
        config.heartbeat_interval /= 2;
    }
    if chance(rng, 500_000) {
        config.snapshot_interval = 1 << (4 + below(rng, 9));
        *config.log_window_mut() = below(rng, config.snapshot_interval * 2);
    }
    if chance(rng, 500_000) {
        *config.snapshot_bytes_mut() = 1 << (10 + below(rng, 10));
    }
    if chance(rng, 500_000) {
        *config.sessions_max_mut() = config
            .sessions_max_mut()
            .saturating_mul(1 + below(rng, 4) as u32);
    }
    if chance(rng, 500_000) {
        *config.session_bytes_max_mut() = config
            .session_bytes_max_mut()
            .saturating_mul(1 + below(rng, 4) as u32);
    }
    if chance(rng, 500_000) {
        config.fetch_batch_size = 1 + below(rng, 1_000) as u32;
    }
    config
}

/// Returns whether one start of a member discards the writes of an in-memory loser that it leads.
/// Such a start is rare, because the run can then no longer check that those writes are retained.
pub(super) fn discards_on_conflict(rng: &mut ChaCha8Rng) -> bool {
    chance(rng, 100_000)
}
