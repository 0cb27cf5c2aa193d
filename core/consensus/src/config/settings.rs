//! The consensus settings of a group member.

use smalti_base::error::{Error, invalid_input};

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::flow_control::ReplicationLimits;

/// The maximum number of old or new voters in a configuration.
pub const VOTERS_MAX: usize = 7;

/// The maximum configured duration, one year. The limit prevents overflow when durations are
/// doubled and added.
pub const TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The maximum number of entries per fetch request, which is far more than fit in a response.
pub(crate) const FETCH_BATCH_MAX: u32 = 65_536;

/// The storage for a group's log and snapshots.
///
/// Groups are durable by default on a node with a data directory. They are in memory by default on
/// other nodes, if [`recover_after`](Config::recover_after) is set, and on a node for tests.
///
/// All members must use the same storage, so that a quorum never mixes in-memory and durable
/// members. A node with the other storage does not participate, and reports the mismatch.
///
/// A member that cannot vote needs no data directory. If neither its storage nor `recover_after` is
/// set, it also joins a durable group, and holds its replica in memory.
///
/// Custom storage backends are not supported, because the safety of consensus depends on the order
/// in which writes become durable.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Storage {
    /// In memory. A restarted node joins as a new member, and the group is lost if all of its nodes
    /// stop.
    #[default]
    InMemory,
    /// In the node's data directory. Acknowledged writes survive a restart of all nodes.
    Durable,
}

/// How willing a member is to become the leader.
///
/// The variants are listed from most to least preferred. A preference affects elections and
/// leadership transfers, but it does not guarantee which member leads.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::config::*; } }
/// use smalti::groups::LeadershipPreference;
///
/// // Wait three times as long as other voters before starting an election.
/// let preference = LeadershipPreference::Reluctant { factor: 3 };
/// assert_ne!(preference, LeadershipPreference::default());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

/// The consensus settings of one member of a group.
///
/// Members of the same group may use different settings. Each field has a `with_` setter, and
/// [`validate`](Self::validate) checks that the values are consistent.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::config::Config as ConsensusConfig; } }
/// use std::time::Duration;
///
/// use smalti::groups::ConsensusConfig;
///
/// // Faster failover for a low-latency network.
/// let config = ConsensusConfig::default()
///     .with_heartbeat_interval(Duration::from_millis(100))
///     .with_heartbeat_jitter(Duration::from_millis(25))
///     .with_election_timeout(Duration::from_millis(500))
///     .with_max_voters(3);
/// assert!(config.validate().is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The interval between the leader's heartbeats. Default: 500 ms.
    #[serde(with = "smalti_base::duration_text")]
    pub heartbeat_interval: Duration,
    /// The maximum random delay that is added to each heartbeat interval. Default: 150 ms.
    #[serde(with = "smalti_base::duration_text")]
    pub heartbeat_jitter: Duration,
    /// The number of heartbeat intervals after which an unresponsive voter may be demoted. The
    /// leader always waits for at least two election timeouts. Default: 10.
    pub max_missed_heartbeats: u32,
    /// The minimum time without a message from the leader before a voter starts an election. It
    /// must be at least twice the sum of the heartbeat interval and its jitter. Repeated
    /// elections extend it temporarily, by a factor of up to 4. Default: 2 s.
    #[serde(with = "smalti_base::duration_text")]
    pub election_timeout: Duration,
    /// The maximum random delay that is added to the election timeout. Default: 500 ms.
    #[serde(with = "smalti_base::duration_text")]
    pub election_timeout_jitter: Duration,
    /// The time after which an unanswered request to the leader is retried. Commands are sent again
    /// only if a probe then shows that they were lost. Default: 2 s.
    #[serde(with = "smalti_base::duration_text")]
    pub forward_timeout: Duration,
    /// The time after which a strong read fails if no quorum has confirmed it. A confirmed read
    /// waits for the local replica until the command timeout. Default: 2 s.
    #[serde(with = "smalti_base::duration_text")]
    pub query_timeout: Duration,
    /// The maximum number of entries per request during catch-up. A response ends at about 256 KiB,
    /// so it may contain fewer. Values above 65,536 are treated as 65,536. Default: 2,000.
    pub fetch_batch_size: u32,
    /// The timeout of a request for entries during catch-up. The request is then retried, with
    /// another member if possible. Default: 5 s.
    #[serde(with = "smalti_base::duration_text")]
    pub fetch_timeout: Duration,
    /// The timeout of a request for a snapshot manifest or chunk. The request is then retried, with
    /// another member if possible. Default: 15 s.
    #[serde(with = "smalti_base::duration_text")]
    pub snapshot_request_timeout: Duration,
    /// How long a snapshot and the log after it are retained for a member that is fetching them,
    /// measured from that member's last request. If the time runs out while the member is still
    /// restoring the snapshot, the member gets four times as long for its next attempt.
    /// Default: 10 s.
    #[serde(with = "smalti_base::duration_text")]
    pub snapshot_ttl: Duration,
    /// The maximum number of voters, from 1 to 7. Additional members are learners. Default: 5.
    pub max_voters: u32,
    /// The number of voters that a durable group needs to accept commands: 1, 3 or 5, and at most
    /// `max_voters`. A majority of the voters stores each acknowledged command, so three voters
    /// guarantee two copies. An in-memory group with a value above 1 fails to open.
    ///
    /// With fewer voters, commands wait, and fail once that state has lasted for two election
    /// timeouts. Membership changes, reads, readiness, deletions and restores are not affected. Set
    /// the same value on all members. Default: 1.
    ///
    /// A voter that is down counts until it is removed. The leader's value decides whether a
    /// command is accepted, so one node without the setting voids the guarantee while it leads. On
    /// a node with a lower value than the leader's, refused commands time out instead of failing
    /// with `NotEnoughVoters`.
    ///
    /// TTLs still expire. The renewal of a lease and the acknowledgement of a message are commands,
    /// so holders lose their leases, and consumer groups receive errors.
    ///
    /// The setting does not prevent voters from leaving, and a recovered group starts with one
    /// voter. In both cases, add nodes or lower the setting to resume writes. With a minimum of
    /// five, writes also stop if two voters fail and no other member can replace them.
    pub min_voters: u32,
    /// The storage, which the group builder derives from its storage.
    #[doc(hidden)]
    #[serde(skip)]
    pub storage: Storage,
    /// The number of committed entries between snapshots. A durable group with more than 1 MiB of
    /// state saves a snapshot only if its log has also grown by about the size of the previous one.
    /// About 64 MiB of commands trigger an earlier snapshot. Default: 16,384.
    pub snapshot_interval: u64,
    /// The approximate number of committed bytes that triggers a snapshot before
    /// `snapshot_interval` is reached. It also limits the size of the log that is retained below a
    /// snapshot. Default: 64 MiB.
    #[serde(skip)]
    pub(crate) snapshot_bytes: u64,
    /// The number of entries that are retained below a snapshot, so that a slightly lagging member
    /// can catch up from the log. Default: 16,384.
    #[serde(skip)]
    pub(crate) log_window: u64,
    /// The maximum number of sessions of members, and separately of clients. Opening another one
    /// evicts the least recently used session of the same kind. Default: 4,096.
    #[serde(skip)]
    pub(crate) sessions_max: u32,
    /// The maximum size in bytes of the command outputs that are retained per session. The oldest
    /// outputs are evicted first. A lower limit applies while all sessions together retain more
    /// than 64 MiB. Default: 1 MiB.
    #[serde(skip)]
    pub(crate) session_bytes_max: u32,
    /// The limits of log replication.
    #[serde(skip)]
    pub(crate) replication: ReplicationLimits,
    /// The time after which an in-memory group that has lost its quorum forces a recovery without
    /// its unreachable voters. Only an operator may recover durable data, so a group with this
    /// setting is in memory by default, and fails to open with [`Storage::Durable`].
    ///
    /// A node that cannot create the group, because bootstrap peers or registered voters are
    /// unreachable, also creates it after this time, but not before 60 s.
    ///
    /// Both actions lose the writes that only the unreachable nodes have stored, and cause a split
    /// brain if those nodes are still running. With `None`, the group waits for them or for an
    /// operator. If the voters of an in-memory group are proved to have failed permanently, the
    /// group recovers immediately regardless of this setting.
    ///
    /// With this setting, the loser of a split brain also discards its writes and switches to the
    /// winner, instead of being [sealed](crate::entries::Conflict). The setting of the loser's
    /// leader decides. Default: `None`.
    #[serde(with = "smalti_base::duration_text::option")]
    pub recover_after: Option<Duration>,
    /// Whether commands are applied on a blocking thread instead of the group's async task.
    ///
    /// Enable this if `apply` can take longer than about 100 ms, for example because it performs
    /// I/O. The member then keeps sending heartbeats and votes, and other tasks keep running. Each
    /// batch of commands costs two more thread wake-ups, and queries wait for the running batch.
    /// Default: `false`.
    ///
    /// Without this setting, a member logs a warning if applying takes 250 ms or longer.
    pub blocking_apply: bool,
    /// The number of bytes that a group's task may decode or buffer without the help of another
    /// thread. Simulations lower it, so that small states use background jobs as large ones do.
    #[serde(skip)]
    #[doc(hidden)]
    pub inline_bytes_max: u64,
    /// The deliberate bug that is enabled on this member.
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
            min_voters: 1,
            storage: Storage::InMemory,
            snapshot_interval: 16_384,
            snapshot_bytes: 64 << 20,
            log_window: 16_384,
            sessions_max: 4_096,
            session_bytes_max: 1 << 20,
            replication: ReplicationLimits::DEFAULT,
            recover_after: None,
            blocking_apply: false,
            inline_bytes_max: 1 << 20,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }
}

internal_settings! {
    /// The consensus settings that only the simulator, tests and benchmarks change.
    InternalSettings for Config {
        snapshot_bytes: u64, snapshot_bytes_mut, with_snapshot_bytes;
        log_window: u64, log_window_mut, with_log_window;
        sessions_max: u32, sessions_max_mut, with_sessions_max;
        session_bytes_max: u32, session_bytes_max_mut, with_session_bytes_max;
        replication: ReplicationLimits, replication_mut, with_replication;
    }
}

/// The number of missed heartbeats after which followers may suspect the leader.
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
        with_min_voters(min_voters: u32);
        with_snapshot_interval(snapshot_interval: u64);
        with_recover_after(recover_after: Duration);
        with_blocking_apply(blocking_apply: bool);
    }

    /// Sets the storage. Applications call `with_storage` on the group's builder instead.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_storage(mut self, storage: Storage) -> Self {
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

    /// Returns the longest time that a voter waits before it starts an election.
    pub(crate) fn max_election_timeout(&self) -> Duration {
        self.election_timeout + self.election_timeout_jitter
    }

    /// Returns the minimum time that followers must wait for this member's heartbeats. This is four
    /// heartbeat intervals, or two intervals with maximum jitter if that is longer.
    pub(crate) fn min_leader_timeout(&self) -> Duration {
        let longest = self
            .heartbeat_interval
            .saturating_add(self.heartbeat_jitter);
        let four = self.heartbeat_interval.saturating_mul(HEARTBEATS_MISSED);
        four.max(longest.saturating_mul(2))
    }

    /// Checks that the settings are in range and consistent.
    ///
    /// # Errors
    ///
    /// Fails if a timeout, an interval or a required count is zero, if a duration other than
    /// `recover_after` exceeds one year, if the election timeout is less than twice the sum of the
    /// heartbeat interval and its jitter, if `max_voters` is not between 1 and 7, or if
    /// `min_voters` is not 1, 3 or 5 or exceeds `max_voters`.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti {
    /// #     pub mod groups { pub use smalti_consensus::config::Config as ConsensusConfig; }
    /// # }
    /// use smalti::groups::ConsensusConfig;
    ///
    /// assert!(ConsensusConfig::default().with_max_voters(0).validate().is_err());
    /// ```
    pub fn validate(&self) -> Result<(), Error> {
        let is_zero = |field| Err(invalid_input(format!("{field} must be greater than zero")));
        let zero = [
            ("heartbeat_interval", self.heartbeat_interval),
            ("election_timeout", self.election_timeout),
            ("forward_timeout", self.forward_timeout),
            ("query_timeout", self.query_timeout),
            ("fetch_timeout", self.fetch_timeout),
            ("snapshot_request_timeout", self.snapshot_request_timeout),
            ("snapshot_ttl", self.snapshot_ttl),
        ];
        if let Some((field, _)) = zero.into_iter().find(|(_, value)| value.is_zero()) {
            return is_zero(field);
        }
        let long = [
            ("heartbeat_jitter", self.heartbeat_jitter),
            ("election_timeout_jitter", self.election_timeout_jitter),
        ];
        let mut all = zero.into_iter().chain(long);
        if let Some((field, _)) = all.find(|(_, value)| *value > TIME_MAX) {
            return Err(invalid_input(format!(
                "{field} exceeds the maximum of one year"
            )));
        }
        if self.recover_after.is_some_and(|after| after.is_zero()) {
            return is_zero("recover_after");
        }
        let timeout = self.election_timeout;
        let heartbeat = self.heartbeat_interval + self.heartbeat_jitter;
        if timeout < 2 * heartbeat {
            return Err(invalid_input(format!(
                "election_timeout ({timeout:?}) must be at least twice the longest heartbeat \
                 interval ({heartbeat:?}); increase it, or reduce heartbeat_interval and \
                 heartbeat_jitter"
            )));
        }
        if self.max_voters == 0 || self.max_voters as usize > VOTERS_MAX {
            return Err(invalid_input(format!(
                "max_voters is {}; it must be from 1 to {VOTERS_MAX}",
                self.max_voters
            )));
        }
        let min = self.min_voters;
        let max = self.max_voters;
        if ![1, 3, 5].contains(&min) {
            return Err(invalid_input(format!(
                "min_voters is {min}; it must be 1, 3 or 5"
            )));
        }
        if min > max {
            return Err(invalid_input(format!(
                "min_voters ({min}) exceeds max_voters ({max}); reduce min_voters, or allow more \
                 voters"
            )));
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
        if let Some((field, _)) = counts.into_iter().find(|(_, count)| *count == 0) {
            return is_zero(field);
        }
        Ok(())
    }

    /// Checks that the storage supports the settings. This is separate from
    /// [`validate`](Self::validate), because the storage is known only once a group is opened.
    ///
    /// # Errors
    ///
    /// Fails if a durable group has `recover_after`, or if an in-memory group has a `min_voters`
    /// above 1.
    #[doc(hidden)]
    pub fn validate_storage(&self) -> Result<(), Error> {
        if self.storage == Storage::Durable && self.recover_after.is_some() {
            return Err(invalid_input(
                "recover_after is set, but only an operator may recover a durable group; remove \
                 the setting from this group and from the node's consensus settings, and run \
                 `smalti group recover` if the group loses its quorum",
            ));
        }
        if self.storage == Storage::InMemory && self.min_voters > 1 {
            return Err(invalid_input(
                "min_voters above 1 requires a durable group; give the node a data directory and \
                 set neither Storage::InMemory nor recover_after, or remove min_voters from this \
                 group and from the node's consensus settings",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_that_could_overflow_are_rejected() {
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
            let error = config.validate().unwrap_err();
            assert!(error.to_string().ends_with("one year"), "{error}");
        }
        let config = Config {
            recover_after: Some(Duration::MAX),
            ..Config::default()
        };
        assert_eq!(config.validate(), Ok(()));
    }

    #[test]
    fn only_an_in_memory_group_accepts_recover_after() {
        let config = Config::default().with_recover_after(Duration::from_secs(1));
        assert_eq!(config.validate_storage(), Ok(()));
        let error = config.with_storage(Storage::Durable).validate_storage();
        let error = error.unwrap_err().to_string();
        assert!(error.contains("smalti group recover"), "{error}");
    }

    #[test]
    fn min_voters_is_odd_within_the_maximum_and_durable() {
        let config = |min| Config::default().with_min_voters(min);
        for min in 0..=7 {
            let is_valid = config(min).with_max_voters(7).validate().is_ok();
            assert_eq!(is_valid, matches!(min, 1 | 3 | 5), "{min}");
        }
        assert!(config(5).with_max_voters(4).validate().is_err());
        assert!(config(3).validate_storage().is_err());
        let durable = config(3).with_storage(Storage::Durable);
        assert_eq!(durable.validate_storage(), Ok(()));
    }

    #[test]
    fn fetch_batch_size_is_validated_and_capped() {
        let batch = |fetch_batch_size| Config {
            fetch_batch_size,
            ..Config::default()
        };
        assert!(batch(0).validate().is_err());
        assert_eq!(batch(1).validate(), Ok(()));
        assert_eq!(batch(FETCH_BATCH_MAX).validate(), Ok(()));
        assert_eq!(batch(u32::MAX).validate(), Ok(()));
        assert_eq!(batch(u32::MAX).fetch_batch(), 65_536);
    }
}
