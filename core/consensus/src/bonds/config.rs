//! How bonds are kept.

use serde::Deserialize;
use smalti_base::backoff::Backoff;
use smalti_base::time::Duration;

/// How a node keeps its bonds. Nodes need not agree on it, as long as nobody takes the others' usual silence
/// between two heartbeats for their end.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The interval between two heartbeats, and the only setting of the node's failure detector.
    ///
    /// Groups, calls, jobs and consumers with standby producers suspect a peer after 2.5 intervals
    /// without a packet, or up to 10 intervals on an unreliable link. The default is 250 ms.
    #[serde(with = "humantime_serde")]
    pub heartbeat_interval: Duration,
    /// Each interval is longer by a random part of this. Default: 20 ms.
    #[serde(with = "humantime_serde")]
    pub heartbeat_jitter: Duration,
    /// A peer that was silent for so many intervals, or has taken nothing for as long, loses its link. Default: 20.
    pub max_missed_heartbeats: u32,
    /// Time that a peer has to answer an offer, and that a link without use is kept. Default: 5 s.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// Messages that need not hurry wait so long for others to share a frame with. Default: 50 ms.
    #[serde(with = "humantime_serde")]
    pub batch_delay: Duration,
    /// The node of the greater id dials so much later, so that both rarely dial at once. Default: 200 ms.
    #[serde(with = "humantime_serde")]
    pub second_dial_delay: Duration,
    /// Time before a peer that could not be reached, or whose link was lost, is dialled again. Default: 100 ms to
    /// 5 s, jitter 0.5.
    pub redial: Backoff,
    /// Time before a bond is offered again to a peer that has refused it or has not answered. Default: 1 s to 30 s,
    /// jitter 0.5.
    pub offer_backoff: Backoff,
    /// The rule that this node breaks.
    #[cfg(feature = "testing")]
    #[serde(skip)]
    #[doc(hidden)]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Default for Config {
    fn default() -> Self {
        let (first, max) = (Duration::from_secs(1), Duration::from_secs(30));
        Self {
            heartbeat_interval: Duration::from_millis(250),
            heartbeat_jitter: Duration::from_millis(20),
            max_missed_heartbeats: 20,
            handshake_timeout: Duration::from_secs(5),
            batch_delay: Duration::from_millis(50),
            second_dial_delay: Duration::from_millis(200),
            redial: Backoff::default(),
            offer_backoff: Backoff::new(first, max, 0.5).expect("1 s is below 30 s"),
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }
}

/// A configuration that cannot work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A value that must be above zero.
    #[error("{what} is zero; give a value above it")]
    Zero {
        /// Which.
        what: &'static str,
    },
    /// A live peer would be taken for silent.
    #[error(
        "a peer is given up after {silence:?} of silence, and pings are up to {longest:?} apart: raise max_missed_heartbeats, or lower heartbeat_jitter"
    )]
    ElectionTimeoutTooShort {
        /// The silence after which a peer is given up.
        silence: Duration,
        /// The longest time between two pings.
        longest: Duration,
    },
}

impl Config {
    smalti_base::setters! {
        with_heartbeat_interval(heartbeat_interval: Duration);
        with_heartbeat_jitter(heartbeat_jitter: Duration);
        with_max_missed_heartbeats(max_missed_heartbeats: u32);
        with_handshake_timeout(handshake_timeout: Duration);
        with_batch_delay(batch_delay: Duration);
        with_second_dial_delay(second_dial_delay: Duration);
        with_redial(redial: Backoff);
        with_offer_backoff(offer_backoff: Backoff);
    }

    /// Checks that the values make sense together.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let times = [
            ("heartbeat_interval", self.heartbeat_interval),
            ("handshake_timeout", self.handshake_timeout),
        ];
        if let Some((what, _)) = times.into_iter().find(|(_, time)| time.is_zero()) {
            return Err(ConfigError::Zero { what });
        }
        let (silence, longest) = (
            self.silence(),
            self.heartbeat_interval + self.heartbeat_jitter,
        );
        if silence < 2 * longest {
            return Err(ConfigError::ElectionTimeoutTooShort { silence, longest });
        }
        Ok(())
    }

    /// So much before its time a ping may come, where it has company.
    pub(super) fn earliest_ping(&self) -> Duration {
        self.heartbeat_interval / 2
    }

    /// The silence after which a peer is given up.
    pub(super) fn silence(&self) -> Duration {
        self.heartbeat_interval
            .saturating_mul(self.max_missed_heartbeats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_configurations_are_refused() {
        let config = Config::default();
        assert_eq!(config.validate(), Ok(()));
        let zero = Config {
            heartbeat_interval: Duration::ZERO,
            ..config.clone()
        };
        let what = "heartbeat_interval";
        assert_eq!(zero.validate(), Err(ConfigError::Zero { what }));
        let impatient = Config {
            max_missed_heartbeats: 2,
            ..config
        };
        assert!(matches!(
            impatient.validate(),
            Err(ConfigError::ElectionTimeoutTooShort { .. })
        ));
    }
}
