//! Members that were started with other settings than the rest.

use rand_chacha::ChaCha8Rng;
use smalti_consensus::Config;
use smalti_sim::rng::{below, chance};

/// In so many of a million runs each member has settings of its own, at each start others.
pub(super) const MIXED_PPM: u32 = 400_000;

/// The settings of one start. None of them makes the member slower than the others expect it to be.
pub(super) fn draw(common: &Config, rng: &mut ChaCha8Rng) -> Config {
    let mut config = common.clone();
    if chance(rng, 500_000) {
        config.heartbeat_interval /= 2;
    }
    if chance(rng, 500_000) {
        config.snapshot_interval = 1 << (4 + below(rng, 9));
        config.log_window = below(rng, config.snapshot_interval * 2);
    }
    if chance(rng, 500_000) {
        config.snapshot_bytes = 1 << (10 + below(rng, 10));
    }
    if chance(rng, 500_000) {
        config.sessions_max = config.sessions_max.saturating_mul(1 + below(rng, 4) as u32);
    }
    if chance(rng, 500_000) {
        config.session_bytes_max = config
            .session_bytes_max
            .saturating_mul(1 + below(rng, 4) as u32);
    }
    if chance(rng, 500_000) {
        config.fetch_batch_size = 1 + below(rng, 1_000) as u32;
    }
    config
}
