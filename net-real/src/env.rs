//! Configuration of a node from environment variables.
//!
//! [`FromEnv`] adds `from_env` to [`NetworkBuilder`]. It reads the variables of `smalti node`,
//! so an application and the CLI can share one deployment manifest.
//!
//! # Examples
//! ```no_run
//! use smalti::NetworkBuilder;
//! use smalti::env::FromEnv;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let network = NetworkBuilder::from_env()?.build().await?;
//! # Ok(()) }
//! ```
//!
//! # Variables
//!
//! | Variable | Value |
//! | --- | --- |
//! | `SMALTI_NETWORK` (required) | the name of the network, or its generated id |
//! | `SMALTI_NAME` | the name of the node |
//! | `SMALTI_ZONE` | the zone of the node, or an empty string if it has none |
//! | `SMALTI_NETWORK_SECRET`, `SMALTI_ACCEPTED_SECRET`, `SMALTI_NODE_KEY` | a secret |
//! | the same names followed by `_FILE` | the path of a file that contains the secret |
//! | `SMALTI_LISTEN`, `SMALTI_PROMETHEUS_ADDR` | `IP:PORT` |
//! | `SMALTI_ADVERTISE` | one or more `IP:PORT`, separated by commas |
//! | `SMALTI_DATA_DIR` | a path |
//! | `SMALTI_BOOTSTRAP` | bootstrap peers, separated by spaces |
//! | `SMALTI_BOOTSTRAP_WAIT` | a number of seconds |
//! | `SMALTI_BOOTSTRAP_EXPECT` | a number of nodes |
//! | `SMALTI_TAG` | tags, separated by commas |
//! | `SMALTI_OPEN_NETWORK`, `SMALTI_NO_AUTO_BOOTSTRAP` | `true` or `false` |
//! | `SMALTI_RELAY`, `SMALTI_DHT` | `true` or `false` |
//!
//! Each variable calls the corresponding setter, and `false` is equivalent to an unset variable.
//! Setters that are called afterwards take precedence over the variables, and the variables take
//! precedence over a [`Config`](crate::network::Config).
//!
//! # Guarantees
//!
//! An invalid variable is an error and never falls back to a default. The error names the variable,
//! and never contains a secret. A value is invalid in these cases, which also apply to the options
//! of the CLI and to a `Config`:
//!
//! - It is empty, except for `SMALTI_ZONE`, or it is not UTF-8.
//! - It begins with `~`, or begins or ends with a space.
//! - It begins with a quote. A secret may do so, unless it also ends with one.
//! - It contains a control character, an invisible character or a ` #` comment. ` #2` is valid.
//! - It contains `${..}` or `$(..)`, or has a path component `$NAME` or `%NAME%`.
//!
//! Whitespace around the items of a list is ignored, and so is the final line ending of a network
//! secret or an accepted secret. The one line of a secret file may contain any character.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::str::FromStr;
use std::time::Duration;

use smalti_base::error::{Error, invalid_input};
use smalti_base::setting;
use smalti_base::text::quote;
use smalti_core::discovery::{self, BootstrapPeer};
use smalti_core::{NetworkBuilder, SecretKey};

/// The maximum size of a secret file in bytes. A path such as `/dev/urandom` has no end.
const FILE_SIZE_MAX: u64 = 4_096;

/// A builder that can be created from the [`SMALTI_*` variables](self).
pub trait FromEnv: Sized {
    /// Creates the builder from the environment of the process.
    ///
    /// # Errors
    /// Fails if `SMALTI_NETWORK` is not set, if a variable is empty or invalid, if a secret file
    /// cannot be read, or if a secret is set both directly and as a file.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::NetworkBuilder;
    /// use smalti::env::FromEnv;
    ///
    /// # async fn example() -> Result<(), smalti::Error> {
    /// // The name overrides `SMALTI_NAME`.
    /// let network = NetworkBuilder::from_env()?.with_name("worker-1").build().await?;
    /// # Ok(()) }
    /// ```
    fn from_env() -> Result<Self, Error> {
        Self::from_vars(std::env::vars_os())
    }

    /// Creates the builder from pairs of variable names and values. If a name occurs more than
    /// once, the last value is used.
    ///
    /// # Errors
    /// Fails under the same conditions as [`from_env`](Self::from_env).
    ///
    /// # Examples
    /// ```
    /// use smalti::NetworkBuilder;
    /// use smalti::env::FromEnv;
    ///
    /// // Reads the environment, with a default for the network name.
    /// let defaults = [("SMALTI_NETWORK".into(), "shop".into())];
    /// let builder = NetworkBuilder::from_vars(defaults.into_iter().chain(std::env::vars_os()))?;
    /// # Ok::<(), smalti::Error>(())
    /// ```
    fn from_vars(
        variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<Self, Error>;
}

/// Returns the error for a missing or invalid variable. `reason` must never contain a secret.
fn invalid(variable: &str, reason: impl Display) -> Error {
    invalid_input(format!("environment variable {variable}: {reason}"))
}

impl FromEnv for NetworkBuilder {
    fn from_vars(
        variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<Self, Error> {
        let pairs = variables.into_iter();
        Variables(
            pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        )
        .builder()
    }
}

/// Parses an item of a list that is separated by commas, and ignores the spaces around it.
///
/// # Errors
/// Fails if the item is [invalid](self#guarantees), or if it contains a space, which suggests
/// another separator.
///
/// # Examples
/// ```
/// assert_eq!(smalti::env::list_item(" edge").unwrap(), "edge");
/// assert!(smalti::env::list_item("edge eu").is_err());
/// ```
pub fn list_item(text: &str) -> Result<String, Error> {
    let item = setting::check(text.trim())?;
    if item.contains(char::is_whitespace) {
        return Err(invalid_input(format!(
            "{} is not one item; separate the items with single commas",
            quote(item)
        )));
    }
    Ok(item.to_owned())
}

/// Parses bootstrap peers that are separated by whitespace.
#[doc(hidden)]
pub fn bootstrap_peers(text: &str) -> Result<Vec<BootstrapPeer>, Error> {
    let list = Vec::from_iter(text.split_whitespace()).join(" ");
    let peers = setting::check(&list)?.split(' ');
    peers.map(|peer| setting::check(peer)?.parse()).collect()
}

struct Variables(BTreeMap<OsString, OsString>);

impl Variables {
    fn builder(&self) -> Result<NetworkBuilder, Error> {
        self.0
            .keys()
            .try_for_each(|name| setting::check_variable_name(name))?;
        // `SMALTI_SECRET` is an obsolete name. Reject it, because ignoring it would start the node
        // without the secret that the user has set.
        if self.value("SMALTI_SECRET").is_some() {
            let reason = "not supported; use SMALTI_NETWORK_SECRET or SMALTI_NODE_KEY";
            return Err(invalid("SMALTI_SECRET", reason));
        }
        let network = self.text("SMALTI_NETWORK")?;
        let peers = self.read("SMALTI_BOOTSTRAP", bootstrap_peers)?;
        let tags = self.list("SMALTI_TAG", list_item)?;
        let advertised = self.list("SMALTI_ADVERTISE", |it| setting::address(it.trim()))?;
        let mut builder = NetworkBuilder::new(network.unwrap_or_default())
            .with_addresses(self.read("SMALTI_LISTEN", setting::address)?)
            .with_advertised_addresses(advertised)
            .with_bootstrap(peers.unwrap_or_default())
            .with_discovery(
                discovery::Config::builder().with_tags(tags.iter().map(String::as_str)),
            );
        if let Some(name) = self.text("SMALTI_NAME")? {
            builder = builder.with_name(name);
        }
        // Kubernetes sets an empty value if the pod has no zone label.
        let has_zone = self.value("SMALTI_ZONE").is_some_and(|it| !it.is_empty());
        if has_zone && let Some(zone) = self.text("SMALTI_ZONE")? {
            builder = builder.with_zone(zone);
        }
        if let Some(secret) = self.secret("SMALTI_NETWORK_SECRET", network_secret)? {
            builder = builder.with_network_secret(secret);
        }
        if let Some(secret) = self.secret("SMALTI_ACCEPTED_SECRET", network_secret)? {
            builder = builder.with_accepted_secret(secret);
        }
        // Safety: 0.1.0 hashed this variable's line ending, so removing it would change the id.
        if let Some(key) = self.secret("SMALTI_NODE_KEY", setting::check_secret)? {
            builder = builder.with_secret_key(derive_key(&key));
        }
        if let Some(directory) = self.text("SMALTI_DATA_DIR")? {
            builder = builder.with_data_dir(directory);
        }
        if let Some(seconds) = self.parse::<u32>("SMALTI_BOOTSTRAP_WAIT")? {
            builder = builder.with_bootstrap_wait(Duration::from_secs(seconds.into()));
        }
        if let Some(nodes) = self.parse("SMALTI_BOOTSTRAP_EXPECT")? {
            builder = builder.with_bootstrap_expect(nodes);
        }
        if let Some(address) = self.read("SMALTI_PROMETHEUS_ADDR", setting::address)? {
            builder = builder.with_prometheus_addr(address);
        }
        for (name, enable) in [
            (
                "SMALTI_OPEN_NETWORK",
                NetworkBuilder::with_open_network as fn(_) -> _,
            ),
            (
                "SMALTI_NO_AUTO_BOOTSTRAP",
                NetworkBuilder::no_auto_bootstrap,
            ),
            ("SMALTI_RELAY", NetworkBuilder::with_relaying),
            ("SMALTI_DHT", NetworkBuilder::with_dht),
        ] {
            if self.parse(name)? == Some(true) {
                builder = enable(builder);
            }
        }
        // This error comes last, because a damaged variable may contain the later lines of a file.
        let missing = || invalid("SMALTI_NETWORK", "not set; set it to the network's name");
        network.map(|_| builder).ok_or_else(missing)
    }

    fn value(&self, name: &str) -> Option<&OsStr> {
        self.0.get(OsStr::new(name)).map(OsString::as_os_str)
    }

    /// Passes a variable to `parse`, which must apply the rule for settings.
    fn read<'a, T>(
        &'a self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let value = self.value(name).map(|it| parse(setting::utf8(it)?));
        value.transpose().map_err(|error| invalid(name, error))
    }

    fn text(&self, name: &str) -> Result<Option<&str>, Error> {
        self.read(name, setting::check)
    }

    fn parse<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, Error> {
        let value = self.text(name)?.map(str::parse).transpose();
        value.map_err(|error| invalid(name, error))
    }

    /// Parses a list that is separated by commas.
    fn list<T>(&self, name: &str, parse: fn(&str) -> Result<T, Error>) -> Result<Vec<T>, Error> {
        let items = self.read(name, |text| text.split(',').map(parse).collect())?;
        Ok(items.unwrap_or_default())
    }

    fn secret(
        &self,
        name: &str,
        check: fn(&str) -> Result<&str, Error>,
    ) -> Result<Option<String>, Error> {
        let file = format!("{name}_FILE");
        match (self.read(name, check)?, self.text(&file)?) {
            (secret, None) => Ok(secret.map(str::to_owned)),
            (None, Some(path)) => read_secret_file(path)
                .map(Some)
                .map_err(|reason| invalid(&file, reason)),
            (Some(_), Some(_)) => Err(invalid(
                name,
                format!("conflicts with {file}; set only one of them"),
            )),
        }
    }
}

fn network_secret(text: &str) -> Result<&str, Error> {
    setting::check_secret(setting::without_line_ending(text))
}

/// Reads a secret from the file at `path`, ignoring trailing newlines.
#[doc(hidden)]
pub fn read_secret_file(path: &str) -> Result<String, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_SIZE_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("failed to read the file: {error}"))?;
    let invalid =
        |reason: &str| format!("the file {reason}; create it with `smalti secret > FILE`");
    if bytes.len() as u64 > FILE_SIZE_MAX {
        let reason = format!("exceeds the maximum of {FILE_SIZE_MAX} bytes");
        return Err(invalid(&reason));
    }
    let text = str::from_utf8(&bytes).map_err(|_| invalid("is not UTF-8 text"))?;
    // Some editors on Windows add this invisible character, which would change the derived key.
    if text.starts_with('\u{feff}') {
        return Err(invalid("begins with a byte order mark"));
    }
    let secret = setting::without_line_ending(text);
    if secret.trim().is_empty() {
        return Err(invalid("is empty"));
    }
    // Reject a file with several lines, which may be the whole output of `smalti id`. Hashing that
    // output would produce a different key from the key that it contains.
    if secret.contains('\n') {
        return Err(invalid("has more than one line"));
    }
    Ok(secret.to_owned())
}

/// Derives the key of a node or an operator, and logs a warning if `text` is short.
#[doc(hidden)]
pub fn derive_key(text: &str) -> SecretKey {
    let minimum = smalti_core::internal::RECOMMENDED_SECRET_LEN;
    if text.len() < minimum {
        tracing::warn!(
            recommended_bytes = minimum,
            "key is short and can be guessed from its public id; generate one with `smalti secret`"
        );
    }
    SecretKey::from(text)
}
