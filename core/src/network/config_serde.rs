//! Deserializes a [`Config`]. The errors of serde repeat the rejected value, which may be a secret
//! and can have any length, so they are rewritten.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use smalti_base::id::PeerId;
use smalti_base::setting;
use smalti_base::text::{LEN_MAX, escape, redact};
use smalti_base::time::Duration;

use super::config_section::{ConfigSection, section};
use super::{Config, Secret};
use crate::groups::{BondsConfig, ConsensusConfig};
use crate::relays::RelayMode;

/// The derived deserializer. The compiler checks that the fields are those of [`Config`].
#[derive(Deserialize)]
#[serde(remote = "Config", rename = "Config")]
#[serde(default = "Config::default", deny_unknown_fields)]
struct ConfigFields {
    name: Option<String>,
    zone: Option<String>,
    node_key: Option<Secret>,
    network_secret: Option<Secret>,
    #[serde(deserialize_with = "secrets")]
    accepted_secrets: Vec<Secret>,
    open_network: bool,
    #[serde(deserialize_with = "addresses")]
    listen: Vec<SocketAddr>,
    #[serde(deserialize_with = "addresses")]
    advertise: Vec<SocketAddr>,
    data_dir: Option<PathBuf>,
    cache_bytes: Option<u64>,
    #[serde(with = "smalti_base::duration_text::option")]
    bootstrap_wait: Option<Duration>,
    bootstrap_expect: Option<u32>,
    dht: bool,
    relay: bool,
    relay_mode: RelayMode,
    #[serde(deserialize_with = "optional_address")]
    prometheus_addr: Option<SocketAddr>,
    operators: Option<BTreeSet<PeerId>>,
    #[serde(deserialize_with = "section")]
    discovery: smalti_discovery::Config,
    #[serde(deserialize_with = "section")]
    bonds: BondsConfig,
    #[serde(deserialize_with = "section")]
    consensus: ConsensusConfig,
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ConfigFields::deserialize(ConfigSection(deserializer)).map_err(|error| {
            let message = error.to_string();
            let redacted = redact(&without_string(&message));
            // The original error has more information than its message, such as its category.
            if redacted == message && message.len() <= LEN_MAX {
                return error;
            }
            D::Error::custom(escape(&redacted))
        })
    }
}

/// Removes the value from `invalid type: string "..", expected ..`. That value is the whole
/// configuration if it was encoded twice.
fn without_string(message: &str) -> String {
    let parts = message.split_once(": string \"").and_then(|(start, rest)| {
        let (_, expected) = rest.rsplit_once("\", expected ")?;
        Some(format!("{start}: string, expected {expected}"))
    });
    parts.unwrap_or_else(|| message.to_owned())
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let secret = String::deserialize(deserializer).map(Self);
        secret.map_err(|_| D::Error::custom("a secret must be a valid string in quotes"))
    }
}

fn secrets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Secret>, D::Error> {
    Vec::deserialize(deserializer)
        .map_err(|_| D::Error::custom("`accepted_secrets` must be a list of valid strings"))
}

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SocketAddr>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    let parse = |text: &String| setting::address(text).map_err(D::Error::custom);
    texts.iter().map(parse).collect()
}

fn optional_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    let address = text.as_deref().map(setting::address).transpose();
    address.map_err(D::Error::custom)
}
