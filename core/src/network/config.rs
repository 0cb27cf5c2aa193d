//! The settings of a node as data.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use smalti_base::error::{Error, context};
use smalti_base::id::PeerId;
use smalti_base::setting;
use smalti_base::time::Duration;

use crate::groups::{BondsConfig, ConsensusConfig};
use crate::relays::RelayMode;

/// The settings of a node, which can be deserialized from any self-describing serde format.
///
/// Pass it to [`NetworkBuilder::with_config`](super::NetworkBuilder::with_config). Every field is
/// optional, and unknown fields are rejected. Durations are strings such as `"500ms"` or `"1m
/// 30s"`. `Debug` hides the secrets, and the type does not implement `Serialize`, which would
/// reveal them. Some formats, such as TOML, add the whole line of the file to an error.
///
/// Values follow the rule of the environment variables, so that stray quotes or a `~` cannot
/// select another directory or key. An invalid value fails the deserialization or
/// [`build`](super::NetworkBuilder::build), with an error that names the field.
///
/// # Examples
/// ```
/// let config: smalti::network::Config = serde_json::from_str(r#"{
///     "listen": ["0.0.0.0:4433"],
///     "data_dir": "/var/lib/shop",
///     "discovery": { "bootstrap": ["shop:4433"], "tags": ["eu-west"] },
///     "consensus": { "heartbeat_interval": "250ms", "max_voters": 3 }
/// }"#)?;
/// let builder = smalti::Network::builder("shop").with_config(config);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Config {
    /// The node's name in logs and tools.
    /// See [`with_name`](super::NetworkBuilder::with_name).
    pub name: Option<String>,
    /// See [`with_zone`](crate::NetworkBuilder::with_zone).
    pub zone: Option<String>,
    /// The node's private key, as 64 hexadecimal digits or a string that is hashed.
    /// See [`with_secret_key`](super::NetworkBuilder::with_secret_key).
    pub node_key: Option<Secret>,
    /// The secret that peers must prove.
    /// See [`with_network_secret`](super::NetworkBuilder::with_network_secret).
    pub network_secret: Option<Secret>,
    /// The secrets that are also accepted during a rotation.
    /// See [`with_accepted_secret`](super::NetworkBuilder::with_accepted_secret).
    pub accepted_secrets: Vec<Secret>,
    /// Whether a named network without a secret may span machines.
    /// See [`with_open_network`](super::NetworkBuilder::with_open_network).
    pub open_network: bool,
    /// The addresses to listen on, of which the first available one is used.
    /// See [`with_addresses`](super::NetworkBuilder::with_addresses).
    pub listen: Vec<SocketAddr>,
    /// The addresses at which other nodes dial this node, instead of those of its interfaces.
    /// See [`with_advertised_addresses`](super::NetworkBuilder::with_advertised_addresses).
    pub advertise: Vec<SocketAddr>,
    /// The directory for the node's key and durable data.
    /// See [`with_data_dir`](super::NetworkBuilder::with_data_dir).
    pub data_dir: Option<PathBuf>,
    /// The memory in bytes that all groups together use for applied log entries, change histories
    /// and recent messages. Default: 32 MiB.
    ///
    /// The budget includes indexes and the overhead of allocations, but not the states themselves.
    /// A group exceeds its share if its state is larger than a quarter of that share, because the
    /// entries since its last snapshot can occupy about as much as the encoded state. A larger
    /// budget lets members and watches lag further before they need a snapshot.
    pub cache_bytes: Option<u64>,
    /// How long bootstrap peers without stored state wait for existing members.
    /// See [`with_bootstrap_wait`](super::NetworkBuilder::with_bootstrap_wait).
    pub bootstrap_wait: Option<Duration>,
    /// The minimum number of bootstrap peers that must agree to create a group.
    /// See [`with_bootstrap_expect`](super::NetworkBuilder::with_bootstrap_expect).
    pub bootstrap_expect: Option<u32>,
    /// Whether the node uses the Mainline DHT.
    /// See [`with_dht`](super::NetworkBuilder::with_dht).
    pub dht: bool,
    /// Whether the node relays traffic for others.
    /// See [`with_relaying`](super::NetworkBuilder::with_relaying).
    pub relay: bool,
    /// The relays to use: `"auto"`, `"disabled"` or `{ "only": [ids] }`.
    /// See [`with_relay_mode`](super::NetworkBuilder::with_relay_mode).
    pub relay_mode: RelayMode,
    /// The address of the metrics server.
    /// See [`with_prometheus_addr`](super::NetworkBuilder::with_prometheus_addr).
    pub prometheus_addr: Option<SocketAddr>,
    /// The nodes that may send admin commands.
    /// See [`with_operators`](super::NetworkBuilder::with_operators).
    pub operators: Option<BTreeSet<PeerId>>,
    /// The bootstrap list, the tags and the gossip settings.
    /// See [`with_discovery`](super::NetworkBuilder::with_discovery).
    pub discovery: smalti_discovery::Config,
    /// The settings of the connections between members of groups.
    /// See [`with_groups`](super::NetworkBuilder::with_groups).
    pub bonds: BondsConfig,
    /// The consensus settings of every group and collection that does not set its own.
    pub consensus: ConsensusConfig,
}

impl Config {
    /// Applies the rule for settings to the fields that accept any text. A format's own error could
    /// quote the line of a secret, and an application can assign the fields, so the deserialization
    /// does not check them.
    pub(super) fn validate(&self) -> Result<(), Error> {
        let invalid = |field, error| context(format_args!("invalid setting `{field}`"), error);
        let zone = self.zone.as_ref().filter(|it| !it.is_empty());
        for (field, value) in [
            ("name", self.name.as_ref().map(OsStr::new)),
            ("zone", zone.map(OsStr::new)),
            ("data_dir", self.data_dir.as_ref().map(OsStr::new)),
        ] {
            let checked = value.map(|it| setting::check(setting::utf8(it)?));
            checked.transpose().map_err(|it| invalid(field, it))?;
        }
        for (field, secrets) in [
            ("node_key", self.node_key.as_slice()),
            ("network_secret", self.network_secret.as_slice()),
            ("accepted_secrets", self.accepted_secrets.as_slice()),
        ] {
            for secret in secrets {
                setting::check_secret(secret.text()).map_err(|it| invalid(field, it))?;
            }
        }
        Ok(())
    }
}

/// A secret string in a [`Config`], which `Debug` does not show.
#[derive(Clone)]
pub struct Secret(pub(super) String);

impl Secret {
    pub(super) fn text(&self) -> &str {
        setting::without_line_ending(&self.0)
    }
}

impl From<String> for Secret {
    fn from(secret: String) -> Self {
        Self(secret)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
