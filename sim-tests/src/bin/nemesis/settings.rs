//! All node settings of durable groups, each of which can be changed while the other nodes are
//! running.

use smalti::Tag;
use smalti::discovery::Config;
use smalti::groups::{BondsConfig, ConsensusConfig};
use smalti::primitives::Duration;
use smalti::streams::Backoff;
use smalti_core::internal::{InternalBondSettings, InternalSettings};

/// The configuration of a node.
#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) discovery: Config,
    pub(crate) groups: BondsConfig,
    pub(crate) consensus: ConsensusConfig,
}

/// The name of a setting, and a function that changes it.
type SettingChange = (&'static str, fn(&mut Settings));

macro_rules! changes {
    ($($part:ident { $($name:ident $(($($none:tt)*))? = $value:expr),* $(,)? })*) => {
        &[$($((stringify!($part.$name), |it| changes!(@ it.$part.$name $(($($none)*))? = $value)),)*)*]
    };
    // An internal setting has an accessor instead of a public field.
    (@ $it:ident.$part:ident.$name:ident() = $value:expr) => { *$it.$part.$name() = $value };
    (@ $it:ident.$part:ident.$name:ident = $value:expr) => { $it.$part.$name = $value };
}

/// One change for each setting, which sets it to a non-default value.
const ALL: &[SettingChange] = changes! {
    consensus {
        heartbeat_interval = millis(400),
        heartbeat_jitter = millis(100),
        max_missed_heartbeats = 14,
        election_timeout = millis(1_500),
        election_timeout_jitter = millis(700),
        forward_timeout = millis(1_500),
        query_timeout = millis(3_000),
        fetch_batch_size = 500,
        fetch_timeout = millis(4_000),
        snapshot_request_timeout = millis(9_000),
        snapshot_ttl = millis(20_000),
        max_voters = 7,
        snapshot_interval = 1_000,
        snapshot_bytes_mut() = 1 << 20,
        log_window_mut() = 500,
        sessions_max_mut() = 200,
        session_bytes_max_mut() = 64 << 10,
    }
    groups {
        heartbeat_interval = millis(700),
        heartbeat_jitter_mut() = millis(50),
        max_missed_heartbeats_mut() = 7,
        handshake_timeout = millis(3_000),
        batch_delay_mut() = millis(20),
        second_dial_delay_mut() = millis(100),
        redial_mut() = backoff(200, 3_000),
        offer_backoff_mut() = backoff(500, 20_000),
    }
    discovery {
        tags = vec![Tag::from("changed")],
        announce_interval = millis(5_000),
        announce_jitter = 0.2,
        purge_after = millis(60_000),
        max_time_drift = millis(30_000),
        events_backlog = 20,
        rtt_probe_interval = millis(1_000),
        max_rtt = Some(millis(5_000)),
        graceful_departure_window = millis(10_000),
        auto_bootstrap = false,
    }
};

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn backoff(first: u64, longest: u64) -> Backoff {
    Backoff::new(millis(first), millis(longest), 0.3)
        .expect("the initial delay does not exceed the maximum")
}

/// Returns the number of settings.
pub(crate) const fn count() -> usize {
    ALL.len()
}

/// Returns the names of the settings in `range`.
pub(crate) fn names(range: std::ops::Range<usize>) -> Vec<&'static str> {
    ALL[range].iter().map(|(name, _)| *name).collect()
}

impl Settings {
    /// Returns the default configuration with the first `changed` settings changed.
    pub(crate) fn new(changed: usize) -> Self {
        let mut settings = Self::default();
        for (_, change) in ALL.iter().take(changed) {
            change(&mut settings);
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_prefix_of_changes_is_valid() {
        for changed in 0..=count() {
            let settings = Settings::new(changed);
            settings.consensus.validate().unwrap();
            settings.groups.validate().unwrap();
            settings.discovery.validate().unwrap();
        }
    }
}
