//! Configuration of discovery.

use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use smalti_base::error::{Error, invalid_input};
use smalti_base::id::Tag;
use smalti_base::setting;
use smalti_base::wire::PeerAddr;

use super::bootstrap_peer::BootstrapPeer;
use super::entry::TAGS_MAX;

/// The maximum number of bootstrap peers in a configuration.
pub const BOOTSTRAP_MAX: usize = 64;

/// The settings of gossip discovery.
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
/// use std::time::Duration;
///
/// use smalti::discovery::Config;
///
/// let config = Config::builder()
///     .with_tags(["matcher", "eu-west"])
///     .with_announce_interval(Duration::from_secs(5))
///     .build()?;
/// assert_eq!(config.tags.len(), 2);
/// # Ok::<(), smalti_base::Error>(())
/// ```
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The peers through which the node joins the network, at most 64. The default is none.
    pub bootstrap: Vec<BootstrapPeer>,
    /// The peers that the node knew in its previous run. The node dials each of them until it
    /// receives the peer's entry. Unlike bootstrap peers, they do not count towards the quorum that
    /// creates a new group.
    #[doc(hidden)]
    #[serde(skip)]
    pub remembered: Vec<PeerAddr>,
    /// The node's initial tags, at most 128. The default is none.
    #[serde(deserialize_with = "tags_by_name")]
    pub tags: Vec<Tag>,
    /// The mean interval between two announcements of an unchanged entry. The default is 15 s.
    ///
    /// Nodes may use different values. Peers without a connection to this node consider it failed
    /// once its announcement is overdue, so a longer interval delays that.
    #[serde(with = "smalti_base::duration_text")]
    pub announce_interval: Duration,
    /// The maximum random deviation from the announce interval, as a fraction of the interval.
    ///
    /// Jitter prevents nodes that start together from announcing in lockstep. The default is 0.5,
    /// which selects intervals between 0.5 and 1.5 times the mean.
    pub announce_jitter: f64,
    /// The time to live (TTL) of an entry that is not renewed. The default is 300 s.
    #[serde(with = "smalti_base::duration_text")]
    pub purge_after: Duration,
    /// The clock skew above which the node reports that its clock is behind those of most peers.
    ///
    /// No entry is rejected because of its timestamp. The default is 10 s.
    #[serde(with = "smalti_base::duration_text")]
    pub max_time_drift: Duration,
    /// The number of events that a subscriber can lag behind before it loses events. The default is
    /// 100.
    pub events_backlog: usize,
    /// The interval between two round-trip time (RTT) measurements of one peer.
    ///
    /// The default is 30 s.
    #[serde(with = "smalti_base::duration_text")]
    pub rtt_probe_interval: Duration,
    /// The smoothed RTT above which a peer is hidden from the catalog. The default is no limit.
    #[serde(with = "smalti_base::duration_text::option")]
    pub max_rtt: Option<Duration>,
    /// The timeout for a graceful shutdown, in which the node drains its work and transfers
    /// leadership.
    ///
    /// The node leaves as soon as it has finished. The default is 15 s.
    #[serde(with = "smalti_base::duration_text")]
    pub graceful_departure_window: Duration,
    /// Whether the node uses mDNS if it has no bootstrap peers, or if a bootstrap peer has no
    /// address. The default is `true`.
    pub auto_bootstrap: bool,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    #[serde(skip)]
    #[doc(hidden)]
    pub mutant: Option<smalti_base::Mutant>,
}

fn tags_by_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Tag>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    let tag = |name: &String| {
        setting::check(name)
            .map(Tag::from)
            .map_err(D::Error::custom)
    };
    names.iter().map(tag).collect()
}

impl Default for Config {
    fn default() -> Self {
        Self {
            bootstrap: Vec::new(),
            remembered: Vec::new(),
            tags: Vec::new(),
            announce_interval: Duration::from_secs(15),
            announce_jitter: 0.5,
            purge_after: Duration::from_secs(300),
            max_time_drift: Duration::from_secs(10),
            events_backlog: 100,
            rtt_probe_interval: Duration::from_secs(30),
            max_rtt: None,
            graceful_departure_window: Duration::from_secs(15),
            auto_bootstrap: true,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }
}

impl Config {
    /// Returns the longest time between two announcements.
    pub(crate) fn announce_interval_max(&self) -> Duration {
        self.announce_interval.mul_f64(1.0 + self.announce_jitter)
    }

    /// Returns a builder with the default settings.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
    /// use smalti::discovery::Config;
    ///
    /// let config = Config::builder().with_tags("matcher").build()?;
    /// assert_eq!(config.tags.len(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn builder() -> ConfigBuilder {
        ConfigBuilder::default()
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Fails in these cases:
    ///
    /// - `announce_interval` or `rtt_probe_interval` is below 100 ms.
    /// - `announce_jitter` is not in the range `0.0..1.0`.
    /// - `purge_after` is below twice the longest announce interval including jitter, or above
    ///   24 h.
    /// - `events_backlog` is 0.
    /// - There are more than 64 bootstrap peers or 128 tags.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
    /// use smalti::discovery::Config;
    ///
    /// let mut config = Config::default();
    /// config.announce_jitter = 1.5;
    /// assert!(config.validate().is_err());
    /// ```
    pub fn validate(&self) -> Result<(), Error> {
        for (field, value) in [
            ("announce_interval", self.announce_interval),
            ("rtt_probe_interval", self.rtt_probe_interval),
        ] {
            if value < MIN_INTERVAL {
                return Err(invalid_input(format!(
                    "{field} is {value:?}; it must be at least {MIN_INTERVAL:?}"
                )));
            }
        }
        // This also rejects NaN, which no range contains.
        if !(0.0..1.0).contains(&self.announce_jitter) {
            return Err(invalid_input(format!(
                "announce_jitter is {}; it must be at least 0 and below 1",
                self.announce_jitter
            )));
        }
        let longest = self.announce_interval_max();
        if self.purge_after < longest * 2 || self.purge_after > MAX_PURGE_AFTER {
            return Err(invalid_input(format!(
                "purge_after is {:?}; it must be at least {:?} (twice the longest time between two \
                 announcements) and at most {MAX_PURGE_AFTER:?}",
                self.purge_after,
                longest * 2
            )));
        }
        if self.events_backlog == 0 {
            return Err(invalid_input("events_backlog is 0; it must be at least 1"));
        }
        for (field, count, max) in [
            ("bootstrap peers", self.bootstrap.len(), BOOTSTRAP_MAX),
            ("tags", self.tags.len(), TAGS_MAX),
        ] {
            if count > max {
                return Err(invalid_input(format!(
                    "{count} {field} exceed the maximum of {max}"
                )));
            }
        }
        self.bootstrap.iter().try_for_each(BootstrapPeer::validate)
    }
}

/// Shorter intervals would flood the network with discovery traffic.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Ages are encoded as 32-bit milliseconds.
const MAX_PURGE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// Defines [`ConfigBuilder`], given the fields of [`Config`] that hold a single value.
macro_rules! builder {
    ($($field:ident: $type:ty,)*) => {
        /// A builder for the discovery [`Config`]. It changes only the settings whose setters were
        /// called.
        ///
        /// # Examples
        /// ```
        /// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
        /// use std::time::Duration;
        ///
        /// use smalti::discovery::Config;
        ///
        /// // Remove crashed peers from the catalog after 30 s instead of 300 s.
        /// let config = Config::builder()
        ///     .with_announce_interval(Duration::from_secs(5))
        ///     .with_purge_after(Duration::from_secs(30))
        ///     .build()?;
        /// # Ok::<(), smalti_base::Error>(())
        /// ```
        #[derive(Clone, Debug, Default)]
        #[must_use]
        pub struct ConfigBuilder {
            bootstrap: Vec<BootstrapPeer>,
            tags: Vec<Tag>,
            $($field: Option<$type>,)*
        }

        /// Copies every setting into the builder. `auto_bootstrap` is copied only if it is `false`,
        /// so that merging this builder never enables mDNS again.
        impl From<Config> for ConfigBuilder {
            fn from(config: Config) -> Self {
                let mut builder = Self {
                    bootstrap: config.bootstrap,
                    tags: config.tags,
                    $($field: Some(config.$field),)*
                };
                builder.auto_bootstrap.take_if(|is_enabled| *is_enabled);
                builder
            }
        }

        impl ConfigBuilder {
            /// Merges `other` into this builder. Bootstrap peers and tags are combined. For any
            /// other setting, a value that is set in `other` wins.
            #[doc(hidden)]
            pub fn merge(mut self, other: Self) -> Self {
                self.bootstrap.extend(other.bootstrap);
                self.tags.extend(other.tags);
                $(self.$field = other.$field.or(self.$field);)*
                self
            }

            /// Returns the configuration.
            ///
            /// # Errors
            /// Fails if an interval is below 100 ms, the jitter is not in the
            /// range `0.0..1.0`, `purge_after` is too short or too long, `events_backlog` is 0, or
            /// there are too many bootstrap peers or tags. [`Config::validate`] lists the limits.
            ///
            /// # Examples
            /// ```
            /// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
            /// use smalti::discovery::Config;
            ///
            /// assert!(Config::builder().with_events_backlog(1_000).build().is_ok());
            /// assert!(Config::builder().with_events_backlog(0).build().is_err());
            /// ```
            pub fn build(self) -> Result<Config, Error> {
                let default = Config::default();
                let config = Config {
                    bootstrap: self.bootstrap,
                    remembered: Vec::new(),
                    tags: self.tags,
                    $($field: self.$field.unwrap_or(default.$field),)*
                    #[cfg(feature = "testing")]
                    mutant: None,
                };
                config.validate()?;
                Ok(config)
            }
        }
    };
}

builder! {
    announce_interval: Duration,
    announce_jitter: f64,
    purge_after: Duration,
    max_time_drift: Duration,
    events_backlog: usize,
    rtt_probe_interval: Duration,
    max_rtt: Option<Duration>,
    graceful_departure_window: Duration,
    auto_bootstrap: bool,
}

impl ConfigBuilder {
    /// Adds one or more bootstrap peers, through which the node joins the network.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
    /// use smalti::discovery::{BootstrapPeer, Config};
    ///
    /// let seed: BootstrapPeer = "seed.example.com:4433".parse()?;
    /// let config = Config::builder().with_bootstrap(seed).build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn with_bootstrap<M>(mut self, peers: impl OneOrMany<BootstrapPeer, M>) -> Self {
        peers.append_to(&mut self.bootstrap);
        self
    }

    /// Adds one or more initial tags to the node's entry.
    pub fn with_tags<M>(mut self, tags: impl OneOrMany<Tag, M>) -> Self {
        tags.append_to(&mut self.tags);
        self
    }

    /// Sets the mean interval between two announcements of an unchanged entry.
    ///
    /// The default is 15 s, and the minimum is 100 ms.
    pub const fn with_announce_interval(mut self, interval: Duration) -> Self {
        self.announce_interval = Some(interval);
        self
    }

    /// Sets the maximum random deviation from the announce interval, as a fraction of the interval.
    ///
    /// The default is 0.5. The value must be at least 0 and below 1.
    pub const fn with_announce_jitter(mut self, jitter: f64) -> Self {
        self.announce_jitter = Some(jitter);
        self
    }

    /// Sets the time to live (TTL) of an entry that is not renewed.
    ///
    /// The default is 300 s. The value must be at least twice the longest announce interval
    /// including jitter, and at most 24 h.
    pub const fn with_purge_after(mut self, age: Duration) -> Self {
        self.purge_after = Some(age);
        self
    }

    /// Sets the clock skew above which the node reports that its clock is behind those of most
    /// peers.
    ///
    /// The default is 10 s.
    pub const fn with_max_time_drift(mut self, drift: Duration) -> Self {
        self.max_time_drift = Some(drift);
        self
    }

    /// Sets the number of events that a subscriber can lag behind before it loses events.
    ///
    /// The default is 100, and the minimum is 1.
    pub const fn with_events_backlog(mut self, events: usize) -> Self {
        self.events_backlog = Some(events);
        self
    }

    /// Sets the interval between two round-trip time measurements of one peer.
    ///
    /// The default is 30 s, and the minimum is 100 ms.
    pub const fn with_rtt_probe_interval(mut self, interval: Duration) -> Self {
        self.rtt_probe_interval = Some(interval);
        self
    }

    /// Hides peers whose smoothed round-trip time exceeds `rtt`. By default, there is no limit.
    pub const fn with_max_rtt(mut self, rtt: Duration) -> Self {
        self.max_rtt = Some(Some(rtt));
        self
    }

    /// Sets the timeout for a graceful shutdown, in which the node drains its work and transfers
    /// leadership.
    ///
    /// The default is 15 s.
    pub const fn with_graceful_departure_window(mut self, window: Duration) -> Self {
        self.graceful_departure_window = Some(window);
        self
    }

    /// Disables mDNS discovery. Peers added by [`with_bootstrap`](Self::with_bootstrap) are still
    /// dialled.
    pub const fn no_auto_bootstrap(mut self) -> Self {
        self.auto_bootstrap = Some(false);
        self
    }
}

/// An argument that is either one `T` or a collection. The marker `M` distinguishes the two cases
/// and is always inferred.
pub trait OneOrMany<T, M> {
    /// Appends the values to `list`.
    fn append_to(self, list: &mut Vec<T>);
}

/// Marks an argument that is a single value.
#[derive(Debug)]
pub enum One {}

/// Marks an argument that is a collection.
#[derive(Debug)]
pub enum Many {}

impl<T, U: Into<T>> OneOrMany<T, One> for U {
    fn append_to(self, list: &mut Vec<T>) {
        list.push(self.into());
    }
}

impl<T, I: IntoIterator<Item: Into<T>>> OneOrMany<T, Many> for I {
    fn append_to(self, list: &mut Vec<T>) {
        list.extend(self.into_iter().map(Into::into));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Config::default().validate(), Ok(()));
    }

    #[test]
    fn tags_and_bootstrap_peers_accumulate() {
        let peer: PeerAddr = format!("{}@127.0.0.1:1", "0".repeat(64)).parse().unwrap();
        let config = Config::builder()
            .with_tags("a")
            .with_tags(["b", "c"])
            .with_tags(Tag::from("d"))
            .with_bootstrap(peer.clone())
            .with_bootstrap(vec![peer.clone(), peer])
            .build()
            .unwrap();
        assert_eq!(config.tags, ["a", "b", "c", "d"].map(Tag::from));
        assert_eq!(config.bootstrap.len(), 3);
    }

    #[test]
    fn invalid_values_are_rejected() {
        type Build = fn(ConfigBuilder) -> ConfigBuilder;
        let cases: [(Build, &str); 8] = [
            (
                |b| b.with_announce_interval(Duration::ZERO),
                "announce_interval is 0ns",
            ),
            (
                |b| b.with_rtt_probe_interval(Duration::ZERO),
                "rtt_probe_interval is 0ns",
            ),
            (|b| b.with_announce_jitter(1.0), "announce_jitter is 1;"),
            (
                |b| b.with_announce_jitter(f64::NAN),
                "announce_jitter is NaN",
            ),
            (
                |b| b.with_purge_after(Duration::from_secs(44)),
                "at least 45s",
            ),
            (
                |b| b.with_purge_after(Duration::from_secs(90_000)),
                "at most 86400s",
            ),
            (|b| b.with_events_backlog(0), "events_backlog is 0"),
            (
                |b| b.with_tags(vec![Tag::from("x"); TAGS_MAX + 1]),
                "129 tags",
            ),
        ];
        for (build, message) in cases {
            let error = build(Config::builder()).build().unwrap_err().to_string();
            assert!(error.contains(message), "{error} lacks {message}");
        }
    }
}
