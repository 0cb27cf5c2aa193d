//! How a group is run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most voters a group may have, but for one more while another is replaced.
pub const VOTERS_MAX: usize = 7;

/// No time that is waited for may be longer: a year. Some of them are doubled and added up.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The most entries that may be asked for at a time: far more than an answer carries.
const FETCH_BATCH_MAX: u32 = 65_536;

/// Whether promises outlive the process that made them. All members of a group have the same: those that forget
/// and members that do not are never counted together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StorageClass {
    /// In memory: a member that starts again is another one. Default.
    #[default]
    Volatile,
    /// On a disk that is synchronised before anything is answered.
    Durable,
}

/// How willing a member is to become the leader.
///
/// The variants are listed from most to least preferred. A preference affects elections and
/// leadership transfers, but it does not guarantee which member leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LeadershipPreference {
    /// The member votes and starts elections without delay. This is the default.
    #[default]
    Normal,
    /// The member votes, but waits longer than others before it starts an election.
    Reluctant {
        /// The multiplier of the election timeout, typically 3. A member with a higher factor is
        /// less preferred.
        factor: u32,
    },
    /// The member replicates the log and is never promoted to a voter. If it is already a voter, it
    /// votes until another member replaces it, and leads only if no other member can.
    Observer,
}

impl LeadershipPreference {
    /// Returns a sort key that is lowest for the most preferred leader.
    pub(crate) const fn reluctance(self) -> (u8, u32) {
        match self {
            Self::Normal => (0, 0),
            Self::Reluctant { factor } => (1, factor),
            Self::Observer => (2, 0),
        }
    }
}

/// The consensus settings of one member of a group. Members may use different settings.
///
/// ```
/// use smalti_consensus::Config;
///
/// let config = Config::default().with_max_voters(3);
/// assert!(config.validate().is_ok());
/// let config = config.with_max_voters(0);
/// assert!(config.validate().is_err());
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// Time between two heartbeats of the leader. Default: 500 ms.
    #[serde(with = "humantime_serde")]
    pub heartbeat_interval: Duration,
    /// Each interval is longer by a random part of this. Default: 150 ms.
    #[serde(with = "humantime_serde")]
    pub heartbeat_jitter: Duration,
    /// A voter that was silent for so many heartbeat intervals, and for two election timeouts at least, may
    /// be demoted. Default: 10.
    pub max_missed_heartbeats: u32,
    /// The shortest time without a sign of a leader after which a voter stands for election. Default: 2 s.
    #[serde(with = "humantime_serde")]
    pub election_timeout: Duration,
    /// The timeout is longer by a random part of this. Default: 500 ms.
    #[serde(with = "humantime_serde")]
    pub election_timeout_jitter: Duration,
    /// Time after which what was sent to the leader and not answered is sent again. Default: 2 s.
    #[serde(with = "humantime_serde")]
    pub forward_timeout: Duration,
    /// Time after which a strong read that no majority has confirmed fails. Default: 2 s.
    #[serde(with = "humantime_serde")]
    pub query_timeout: Duration,
    /// The most entries that are asked of one member at a time while this one catches up; an answer of 256 KiB may
    /// bring fewer. Values above 65,536 are treated as 65,536. Default: 2,000.
    pub fetch_batch_size: u32,
    /// Entries that were asked for and have not come after so long are asked of another member, if there is one.
    /// Default: 5 s.
    #[serde(with = "humantime_serde")]
    pub fetch_timeout: Duration,
    /// The same for a part of a snapshot, or for what says of which parts it consists. Default: 15 s.
    #[serde(with = "humantime_serde")]
    pub snapshot_request_timeout: Duration,
    /// A snapshot that a newer one has replaced, and the log above it, are kept for who fetches it until nothing of it
    /// was asked for during this time. A member that takes longer to restore it is waited for four times as long the next time.
    /// Default: 10 s.
    #[serde(with = "humantime_serde")]
    pub snapshot_ttl: Duration,
    /// The most voters that a group makes of its members. Default: 5.
    pub max_voters: u32,
    /// The storage class, which the group builder derives from its storage.
    #[doc(hidden)]
    #[serde(skip)]
    pub storage: StorageClass,
    /// A snapshot is taken each time so many entries have been committed. Default: 16,384.
    pub snapshot_interval: u64,
    /// A snapshot is also taken when entries of about so many bytes have been committed since the last one, and
    /// no more than that is kept below it. Default: 64 MiB.
    pub snapshot_bytes: u64,
    /// So many entries below the snapshot are kept, so that small gaps need none. Default: 16,384.
    pub log_window: u64,
    /// Sessions that a group keeps; opening one more ends the one unused for longest. Default: 4,096.
    pub sessions_max: u32,
    /// Bytes of outputs kept for one session; above, the oldest go, and before that where all sessions together
    /// keep more than 64 MiB. Default: 1 MiB.
    pub session_bytes_max: u32,
    /// A group that has lost its quorum, because too many of its voters are silent, goes on without them after so long, at
    /// the price of what only they have, and of a fork where they live. `None`: it waits for them, or for an operator.
    /// Where it is proved that they are gone it goes on at once. Default: `None`.
    #[serde(with = "humantime_serde")]
    pub recover_after: Option<Duration>,
    /// The rule that this member breaks.
    #[cfg(feature = "testing")]
    #[serde(skip)]
    #[doc(hidden)]
    pub mutant: Option<smalti_base::Mutant>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(500),
            heartbeat_jitter: Duration::from_millis(150),
            max_missed_heartbeats: 10,
            election_timeout: Duration::from_secs(2),
            election_timeout_jitter: Duration::from_millis(500),
            forward_timeout: Duration::from_secs(2),
            query_timeout: Duration::from_secs(2),
            fetch_batch_size: 2_000,
            fetch_timeout: Duration::from_secs(5),
            snapshot_request_timeout: Duration::from_secs(15),
            snapshot_ttl: Duration::from_secs(10),
            max_voters: 5,
            storage: StorageClass::Volatile,
            snapshot_interval: 16_384,
            snapshot_bytes: 64 << 20,
            log_window: 16_384,
            sessions_max: 4_096,
            session_bytes_max: 1 << 20,
            recover_after: None,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }
}

/// A leader may be gone once its followers have missed so many heartbeats.
const HEARTBEATS_MISSED: u32 = 4;

impl Config {
    smalti_base::setters! {
        with_heartbeat_interval(heartbeat_interval: Duration);
        with_heartbeat_jitter(heartbeat_jitter: Duration);
        with_max_missed_heartbeats(max_missed_heartbeats: u32);
        with_election_timeout(election_timeout: Duration);
        with_election_timeout_jitter(election_timeout_jitter: Duration);
        with_forward_timeout(forward_timeout: Duration);
        with_query_timeout(query_timeout: Duration);
        with_fetch_batch_size(fetch_batch_size: u32);
        with_fetch_timeout(fetch_timeout: Duration);
        with_snapshot_request_timeout(snapshot_request_timeout: Duration);
        with_snapshot_ttl(snapshot_ttl: Duration);
        with_max_voters(max_voters: u32);
        with_snapshot_interval(snapshot_interval: u64);
        with_snapshot_bytes(snapshot_bytes: u64);
        with_log_window(log_window: u64);
        with_sessions_max(sessions_max: u32);
        with_session_bytes_max(session_bytes_max: u32);
        with_recover_after(recover_after: Duration);
    }

    /// Sets the storage class. Applications call `with_storage` on the group's builder instead.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_storage(mut self, storage: StorageClass) -> Self {
        self.storage = storage;
        self
    }

    /// Enables a deliberate bug.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    #[must_use]
    pub const fn with_mutant(mut self, mutant: Option<smalti_base::Mutant>) -> Self {
        self.mutant = mutant;
        self
    }

    /// Returns the number of entries to request at a time.
    pub(crate) fn fetch_batch(&self) -> u64 {
        self.fetch_batch_size.min(FETCH_BATCH_MAX).into()
    }

    /// So long followers of a member with this configuration wait for its heartbeats at least: for four of them, and for two of the
    /// longest intervals.
    pub(crate) fn patience(&self) -> Duration {
        let longest = self
            .heartbeat_interval
            .saturating_add(self.heartbeat_jitter);
        let four = self.heartbeat_interval.saturating_mul(HEARTBEATS_MISSED);
        four.max(longest.saturating_mul(2))
    }

    /// Checks that the values make sense together.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let zero = [
            ("heartbeat_interval", self.heartbeat_interval),
            ("election_timeout", self.election_timeout),
            ("forward_timeout", self.forward_timeout),
            ("query_timeout", self.query_timeout),
            ("fetch_timeout", self.fetch_timeout),
            ("snapshot_request_timeout", self.snapshot_request_timeout),
            ("snapshot_ttl", self.snapshot_ttl),
        ];
        if let Some((what, _)) = zero.into_iter().find(|(_, value)| value.is_zero()) {
            return Err(ConfigError::Zero { what });
        }
        let long = [
            ("heartbeat_jitter", self.heartbeat_jitter),
            ("election_timeout_jitter", self.election_timeout_jitter),
        ];
        let mut all = zero.into_iter().chain(long);
        if let Some((what, _)) = all.find(|(_, value)| *value > TIME_MAX) {
            return Err(ConfigError::TooLong { what });
        }
        if self.recover_after.is_some_and(|after| after.is_zero()) {
            return Err(ConfigError::Zero {
                what: "recover_after",
            });
        }
        if self.election_timeout < 2 * (self.heartbeat_interval + self.heartbeat_jitter) {
            return Err(ConfigError::ElectionTimeoutTooShort {
                election_timeout: self.election_timeout,
                heartbeat: self.heartbeat_interval + self.heartbeat_jitter,
            });
        }
        if self.max_voters == 0 || self.max_voters as usize > VOTERS_MAX {
            return Err(ConfigError::Voters(self.max_voters));
        }
        let counts = [
            (
                "max_missed_heartbeats",
                u64::from(self.max_missed_heartbeats),
            ),
            ("fetch_batch_size", u64::from(self.fetch_batch_size)),
            ("snapshot_interval", self.snapshot_interval),
            ("snapshot_bytes", self.snapshot_bytes),
            ("sessions_max", u64::from(self.sessions_max)),
        ];
        if let Some((what, _)) = counts.into_iter().find(|(_, count)| *count == 0) {
            return Err(ConfigError::Zero { what });
        }
        Ok(())
    }
}

/// A configuration that cannot work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A value that must be above zero.
    #[error("{what} is zero; give a value above it")]
    Zero {
        /// Which.
        what: &'static str,
    },
    /// A time that nobody waits for.
    #[error("{what} is more than a year; give a value below that")]
    TooLong {
        /// Which.
        what: &'static str,
    },
    /// Elections would begin between two heartbeats.
    #[error(
        "the election timeout of {election_timeout:?} is below twice the longest heartbeat interval, {heartbeat:?}: raise it, or lower heartbeat_interval and heartbeat_jitter"
    )]
    ElectionTimeoutTooShort {
        /// The election timeout.
        election_timeout: Duration,
        /// The longest interval between two heartbeats.
        heartbeat: Duration,
    },
    /// Too few or too many voters.
    #[error("max_voters is {0}; it must be from 1 to {VOTERS_MAX}")]
    Voters(u32),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_that_cannot_be_added_up_are_refused() {
        let long: [fn(&mut Config) -> &mut Duration; 9] = [
            |it| &mut it.heartbeat_interval,
            |it| &mut it.heartbeat_jitter,
            |it| &mut it.election_timeout,
            |it| &mut it.election_timeout_jitter,
            |it| &mut it.forward_timeout,
            |it| &mut it.query_timeout,
            |it| &mut it.fetch_timeout,
            |it| &mut it.snapshot_request_timeout,
            |it| &mut it.snapshot_ttl,
        ];
        for time in long {
            let mut config = Config::default();
            *time(&mut config) = Duration::MAX;
            let refused = config.validate();
            assert!(
                matches!(refused, Err(ConfigError::TooLong { .. })),
                "{refused:?}"
            );
        }
        let config = Config {
            recover_after: Some(Duration::MAX),
            ..Config::default()
        };
        assert_eq!(config.validate(), Ok(()));
    }
    #[test]
    fn as_many_entries_are_asked_for_at_a_time_as_make_sense() {
        let batch = |fetch_batch_size| Config {
            fetch_batch_size,
            ..Config::default()
        };
        assert!(matches!(batch(0).validate(), Err(ConfigError::Zero { .. })));
        assert_eq!(batch(1).validate(), Ok(()));
        assert_eq!(batch(FETCH_BATCH_MAX).validate(), Ok(()));
        assert_eq!(batch(u32::MAX).validate(), Ok(()));
        assert_eq!(batch(u32::MAX).fetch_batch(), 65_536);
    }
}
