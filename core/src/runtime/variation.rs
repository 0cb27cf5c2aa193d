//! Smaller defaults with which a simulation reaches rarely executed code.

use smalti_consensus::config::{Config, InternalSettings};

/// Replacements for default settings. With the production defaults, a short test would never reach
/// some code paths.
///
/// For example, a group takes its first snapshot after 16,384 log entries, so a test with 100
/// writes would never restore one. The simulator derives a variation from its seed. A field that is
/// `None` keeps the production default, and a variation never replaces a non-default value that the
/// application has set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Variation {
    /// Replaces [`snapshot_interval`](Config::snapshot_interval).
    pub snapshot_interval: Option<u64>,
    /// The number of entries that are retained below a snapshot.
    pub log_window: Option<u64>,
    /// Replaces [`fetch_batch_size`](Config::fetch_batch_size).
    pub fetch_batch_size: Option<u32>,
    /// The length of the chunks of a small snapshot, in bytes.
    pub chunk_len: Option<usize>,
    /// The size in bytes above which a snapshot is restored in the background and is downloaded to
    /// disk. It also scales the backlog that is applied in the background.
    pub small_state_len: Option<usize>,
    /// The number of messages in the queue of a stream's producer or consumer.
    pub queue_len: Option<usize>,
    /// Lowers the number of groups that a node can join. An application would notice this limit, so
    /// only Smalti's own tests set it.
    pub groups_max: Option<usize>,
}

impl Variation {
    /// Replaces the settings in `config` that have their default values.
    pub(crate) fn apply_to(&self, config: &mut Config) {
        fn replace<T: Copy + PartialEq>(value: &mut T, default: T, varied: Option<T>) {
            *value = varied.filter(|_| *value == default).unwrap_or(*value);
        }
        let mut default = Config::default();
        replace(
            &mut config.snapshot_interval,
            default.snapshot_interval,
            self.snapshot_interval,
        );
        let inline_bytes_max = self.small_state_len.map(|len| len as u64);
        config.inline_bytes_max = inline_bytes_max.unwrap_or(config.inline_bytes_max);
        replace(
            config.log_window_mut(),
            *default.log_window_mut(),
            self.log_window,
        );
        replace(
            &mut config.fetch_batch_size,
            default.fetch_batch_size,
            self.fetch_batch_size,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_values_are_replaced() {
        let variation = Variation {
            snapshot_interval: Some(8),
            log_window: Some(2),
            ..Variation::default()
        };
        let mut config = Config::default().with_log_window(100);
        variation.apply_to(&mut config);
        assert_eq!(
            config,
            Config::default()
                .with_log_window(100)
                .with_snapshot_interval(8)
        );
    }
}
