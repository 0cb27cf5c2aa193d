//! The address of a peer, which consists of its id, socket addresses and host names.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::HostAddr;
use crate::error::{Error, context, invalid_input};
use crate::id::PeerId;
use crate::wire::bounded_list;

/// The maximum number of socket addresses that a node announces.
pub const ADDRESSES_MAX: usize = 16;

/// A peer id and the addresses at which the peer may be reachable.
///
/// The string form is `ID@IP:PORT`. Further addresses are separated by commas, as in
/// `ID@192.0.2.1:4433,[2001:db8::1]:4433`. A host name can replace an IP address, as in
/// `ID@seed.example.com:4433`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_base::wire::PeerAddr; } }
/// use smalti::discovery::PeerAddr;
///
/// # let id = "ab".repeat(32);
/// let peer: PeerAddr = format!("{id}@192.0.2.1:4433,seed.example.com:4433").parse().unwrap();
/// assert_eq!((peer.addresses.len(), peer.hosts.len()), (1, 1));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerAddr {
    /// The id of the peer, which is authenticated in the TLS handshake.
    pub id: PeerId,
    /// The socket addresses to dial, at most [`ADDRESSES_MAX`].
    #[serde(deserialize_with = "bounded_list::vec::<_, _, ADDRESSES_MAX>")]
    pub addresses: Vec<SocketAddr>,
    /// Host names to dial in addition, which are resolved again for each dial. They are not
    /// serialized, because another node may resolve them differently.
    #[serde(skip)]
    pub hosts: Vec<HostAddr>,
}

impl PeerAddr {
    /// Creates an address from a peer id and its socket addresses.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod discovery { pub use smalti_base::wire::PeerAddr; } }
    /// use smalti::discovery::PeerAddr;
    ///
    /// # let id = smalti_base::id::SecretKey::from("node").peer_id();
    /// let peer = PeerAddr::new(id, ["192.0.2.1:4433".parse()?]);
    /// assert_eq!(peer.to_string(), format!("{id}@192.0.2.1:4433"));
    /// # Ok::<(), std::net::AddrParseError>(())
    /// ```
    pub fn new(id: PeerId, addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self {
            id,
            addresses: addresses.into_iter().collect(),
            hosts: Vec::new(),
        }
    }
}

impl From<PeerId> for PeerAddr {
    /// Creates a value without addresses. A node can dial it only if it already knows the peer.
    fn from(id: PeerId) -> Self {
        Self::new(id, [])
    }
}

impl fmt::Display for PeerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)?;
        let addresses = self.addresses.iter().map(|it| it as &dyn fmt::Display);
        let hosts = self.hosts.iter().map(|it| it as &dyn fmt::Display);
        for (i, address) in addresses.chain(hosts).enumerate() {
            write!(f, "{}{address}", if i == 0 { '@' } else { ',' })?;
        }
        Ok(())
    }
}

const EXPECTED: &str = "expected a peer address of the form ID@IP:PORT or ID@HOST:PORT";

impl FromStr for PeerAddr {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, addresses) = text
            .split_once('@')
            .ok_or_else(|| invalid_input(format!("{EXPECTED}, but the string has no '@'")))?;
        let id = id
            .trim()
            .parse()
            .map_err(|error| context(EXPECTED, error))?;
        let (addresses, hosts) = parse_addresses(addresses)?;
        Ok(Self {
            id,
            addresses,
            hosts,
        })
    }
}

/// Parses a comma-separated list of socket addresses and host names.
pub fn parse_addresses(text: &str) -> Result<(Vec<SocketAddr>, Vec<HostAddr>), Error> {
    let mut addresses = Vec::new();
    let mut hosts = Vec::new();
    for address in text.split(',').map(str::trim) {
        match address.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => hosts.push(address.parse().map_err(|error| {
                context(
                    format_args!("{EXPECTED}, with addresses separated by commas"),
                    error,
                )
            })?),
        }
    }
    let count = addresses.len() + hosts.len();
    if count > ADDRESSES_MAX {
        return Err(invalid_input(format!(
            "{count} addresses exceed the maximum of {ADDRESSES_MAX} per peer"
        )));
    }
    Ok((addresses, hosts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips() {
        for addresses in [
            "10.0.0.1:80",
            "10.0.0.1:80,[2001:db8::1]:443",
            "localhost:80",
            "shop.default.svc.cluster.local.:80",
            "10.0.0.1:80,a-1.example.com:443",
        ] {
            let text = format!("{}@{addresses}", "ab".repeat(32));
            assert_eq!(text.parse::<PeerAddr>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn parse_errors_describe_the_problem() {
        let id = "ab".repeat(32);
        let many = vec!["1.1.1.1:1"; 17].join(",");
        for (text, message) in [
            (id.clone(), "has no '@'"),
            (format!("{}@1.1.1.1:1", &id[1..]), "63 characters"),
            (format!("{id}@"), "'' is neither IP:PORT nor HOST:PORT"),
            (format!("{id}@1.1.1.1"), "'1.1.1.1' is neither"),
            (format!("{id}@1.1.1:1"), "'1.1.1:1' is neither"),
            (
                format!("{id}@1.1.1.1:1,localhost"),
                "'localhost' is neither",
            ),
            (format!("{id}@localhost:0"), "'localhost:0' is neither"),
            (
                format!("{id}@2001:db8::1:443"),
                "'2001:db8::1:443' is neither",
            ),
            (format!("{id}@a..b:443"), "'a..b:443' is neither"),
            (format!("{id}@a..:443"), "'a..:443' is neither"),
            (format!("{id}@.:443"), "'.:443' is neither"),
            (format!("{id}@1.1.1.1.:443"), "'1.1.1.1.:443' is neither"),
            (format!("{id}@{many}"), "17 addresses"),
        ] {
            let error = text.parse::<PeerAddr>().unwrap_err().to_string();
            assert!(error.contains(message), "{error} lacks {message}");
        }
    }
}
