//! Where a peer is: its identity, its socket addresses and its host names.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{HostAddr, ParseHostAddrError};
use crate::id::{ParseIdError, PeerId};
use crate::wire::bounded_list;

/// The most socket addresses that a node announces.
pub const ADDRESSES_MAX: usize = 16;

/// A peer and the socket addresses at which it may be reached.
///
/// Written `ID@IP:PORT`, with more addresses after commas: `ID@192.0.2.1:4433,[2001:db8::1]:4433`. In place of an IP
/// address there may be the name of a host: `ID@seed.example.com:4433`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerAddr {
    /// The peer's id, which the connection proves.
    pub id: PeerId,
    /// Where to try, at most [`ADDRESSES_MAX`].
    #[serde(deserialize_with = "bounded_list::vec::<_, _, ADDRESSES_MAX>")]
    pub addresses: Vec<SocketAddr>,
    /// Names of hosts where it may be reached too, resolved anew at each dial. They stay on this node: another may resolve
    /// them otherwise.
    #[serde(skip)]
    pub hosts: Vec<HostAddr>,
}

impl PeerAddr {
    /// The peer `id` at `addresses`.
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

impl FromStr for PeerAddr {
    type Err = ParsePeerAddrError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, addresses) = text.split_once('@').ok_or(ParsePeerAddrError::NoAddress)?;
        let id = id.trim().parse()?;
        let (addresses, hosts) = parse_addresses(addresses)?;
        Ok(Self {
            id,
            addresses,
            hosts,
        })
    }
}

/// The addresses and the names of hosts that are listed with commas.
pub fn parse_addresses(text: &str) -> Result<(Vec<SocketAddr>, Vec<HostAddr>), ParsePeerAddrError> {
    let (mut addresses, mut hosts) = (Vec::new(), Vec::new());
    for address in text.split(',').map(str::trim) {
        match address.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => hosts.push(address.parse()?),
        }
    }
    let count = addresses.len() + hosts.len();
    if count > ADDRESSES_MAX {
        return Err(ParsePeerAddrError::TooMany(count));
    }
    Ok((addresses, hosts))
}

/// The text is not a peer address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParsePeerAddrError {
    /// There is no `@` in it.
    #[error("a peer address is written ID@IP:PORT or ID@HOST:PORT; this text has no '@'")]
    NoAddress,
    /// What stands before the `@` is no peer id.
    #[error("a peer address is written ID@IP:PORT or ID@HOST:PORT: {0}")]
    Id(#[from] ParseIdError),
    /// One of the addresses is none.
    #[error("a peer address is written ID@IP:PORT or ID@HOST:PORT, with more after commas: {0}")]
    Address(#[from] ParseHostAddrError),
    /// There are more addresses than a node may announce.
    #[error("{0} addresses were given; a peer has at most {ADDRESSES_MAX}")]
    TooMany(usize),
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
            "10.0.0.1:80,a-1.example.com:443",
        ] {
            let text = format!("{}@{addresses}", "ab".repeat(32));
            assert_eq!(text.parse::<PeerAddr>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn wrong_text_is_explained() {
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
            (format!("{id}@{many}"), "17 addresses"),
        ] {
            let error = text.parse::<PeerAddr>().unwrap_err().to_string();
            assert!(error.contains(message), "{error} lacks {message}");
        }
    }
}
