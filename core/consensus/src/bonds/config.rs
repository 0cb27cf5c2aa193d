//! The configuration of bonds.

use serde::Deserialize;
use smalti_base::backoff::Backoff;
use smalti_base::error::{Error, invalid_input};
use smalti_base::time::Duration;

/// The heartbeat and timeout settings of a node's connections to other group members.
///
/// A node has one link to each peer with which it shares a group. A *bond* is the authenticated
/// session of one group on such a link.
///
/// Nodes may use different settings, but each node's timeouts must be at least as long as the
/// normal heartbeat interval of every other node.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::bonds::Config as BondsConfig; } }
/// use std::time::Duration;
///
/// use smalti::groups::BondsConfig;
///
/// // Detect failures more slowly on a high-latency network.
/// let config = BondsConfig::default()
///     .with_heartbeat_interval(Duration::from_secs(1))
///     .with_handshake_timeout(Duration::from_secs(10));
/// assert!(config.validate().is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The interval between two heartbeats, and the only setting of the node's failure detector.
    ///
    /// Groups, calls, jobs and consumers with standby producers suspect a peer after 2.5 intervals
    /// without a packet, or up to 10 intervals on an unreliable link. The link is closed after
    /// 20 intervals. The default is 250 ms.
    #[serde(with = "smalti_base::duration_text")]
    pub heartbeat_interval: Duration,
    /// The maximum random delay that is added to each heartbeat interval. The default is 20 ms.
    #[serde(skip)]
    pub(crate) heartbeat_jitter: Duration,
    /// The number of heartbeat intervals after which a link is closed if the peer has sent nothing
    /// or has accepted no data. The default is 20.
    #[serde(skip)]
    pub(crate) max_missed_heartbeats: u32,
    /// The time that a peer has to answer a bond offer, and the idle timeout of an unused link. The
    /// default is 5 s.
    #[serde(with = "smalti_base::duration_text")]
    pub handshake_timeout: Duration,
    /// The maximum time for which a non-urgent message is delayed so that it can share a frame with
    /// other messages. The default is 50 ms.
    #[serde(skip)]
    pub(crate) batch_delay: Duration,
    /// The time that a node waits before dialing a peer with a lower id. The peer dials without
    /// this delay, so simultaneous dials are rare. The default is 200 ms.
    #[serde(skip)]
    pub(crate) second_dial_delay: Duration,
    /// The backoff before a peer is dialed again after a failed dial or a lost link. The default is
    /// 100 ms to 5 s, with a jitter of 0.5.
    #[serde(skip)]
    pub(crate) redial: Backoff,
    /// The backoff before a bond is offered again to a peer that has refused or not answered an
    /// offer. The default is 1 s to 30 s, with a jitter of 0.5.
    #[serde(skip)]
    pub(crate) offer_backoff: Backoff,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    #[serde(skip)]
    #[doc(hidden)]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Default for Config {
    fn default() -> Self {
        let first = Duration::from_secs(1);
        let max = Duration::from_secs(30);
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

internal_settings! {
    /// The bond settings that only the simulator and tests change.
    InternalBondSettings for Config {
        heartbeat_jitter: Duration, heartbeat_jitter_mut, with_heartbeat_jitter;
        max_missed_heartbeats: u32, max_missed_heartbeats_mut, with_max_missed_heartbeats;
        batch_delay: Duration, batch_delay_mut, with_batch_delay;
        second_dial_delay: Duration, second_dial_delay_mut, with_second_dial_delay;
        redial: Backoff, redial_mut, with_redial;
        offer_backoff: Backoff, offer_backoff_mut, with_offer_backoff;
    }
}

impl Config {
    smalti_base::setters! {
        with_heartbeat_interval(heartbeat_interval: Duration);
        with_handshake_timeout(handshake_timeout: Duration);
    }

    /// Checks that the configuration is valid.
    ///
    /// # Errors
    ///
    /// Fails if `handshake_timeout` is zero, or if `heartbeat_interval` is so short, about 2 ms or
    /// less, that links to healthy peers could time out.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::bonds::Config as BondsConfig; } }
    /// use smalti::groups::BondsConfig;
    ///
    /// let config = BondsConfig::default().with_heartbeat_interval(std::time::Duration::ZERO);
    /// assert!(config.validate().is_err());
    /// ```
    pub fn validate(&self) -> Result<(), Error> {
        let times = [
            ("heartbeat_interval", self.heartbeat_interval),
            ("handshake_timeout", self.handshake_timeout),
        ];
        if let Some((field, _)) = times.into_iter().find(|(_, time)| time.is_zero()) {
            return Err(invalid_input(format!("{field} must be greater than zero")));
        }
        let link_timeout = self.link_timeout();
        let longest = self.heartbeat_interval + self.heartbeat_jitter;
        if link_timeout < 2 * longest {
            return Err(invalid_input(format!(
                "the link timeout of {link_timeout:?} is too short for heartbeats that are up to \
                 {longest:?} apart; increase heartbeat_interval"
            )));
        }
        Ok(())
    }

    /// Returns how early a ping may be sent in order to accompany other traffic.
    pub(super) fn max_ping_advance(&self) -> Duration {
        self.heartbeat_interval / 2
    }

    /// Returns the time without progress after which a link is closed.
    pub(super) fn link_timeout(&self) -> Duration {
        self.heartbeat_interval
            .saturating_mul(self.max_missed_heartbeats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_configurations_are_rejected() {
        let config = Config::default();
        assert_eq!(config.validate(), Ok(()));
        let zero = Config {
            heartbeat_interval: Duration::ZERO,
            ..config.clone()
        };
        let error = invalid_input("heartbeat_interval must be greater than zero");
        assert_eq!(zero.validate(), Err(error));
        let impatient = Config {
            max_missed_heartbeats: 2,
            ..config
        };
        let error = impatient.validate().unwrap_err();
        assert!(error.to_string().contains("too short"), "{error}");
    }
}
