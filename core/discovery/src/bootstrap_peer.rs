//! Bootstrap peers, identified by id, by address, or by both.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smalti_base::Error;
use smalti_base::error::invalid_input;
use smalti_base::id::{Digest, PeerId};
use smalti_base::text::quote;
use smalti_base::wire::{HostAddr, PeerAddr, parse_addresses};

/// A peer through which a node joins the network.
///
/// A bootstrap peer is parsed from one of three formats:
///
/// - `ID@IP:PORT` or `ID@HOST:PORT`, like a [`PeerAddr`], which can have several addresses
///   separated by commas.
/// - `IP:PORT` or `HOST:PORT`, which requires a network secret. Any node that responds at the
///   address and proves the secret is accepted. Such a value has exactly one address.
/// - `ID`, in which case the address is looked up using mDNS or the DHT.
///
/// A host name is resolved at each dial. It may end with a dot, which skips the search list of the
/// resolver. A node runs one lookup at a time for each name, and uses the answer even if it takes
/// minutes. If a lookup takes longer than 2 s, a dial uses the name's previous answer, whereas the
/// creation of a group waits for the new one.
///
/// # Examples
/// ```
/// # mod smalti { pub mod discovery { pub use smalti_discovery::*; } }
/// use smalti::discovery::BootstrapPeer;
///
/// let peer: BootstrapPeer = "seed.example.com:4433".parse()?;
/// assert!(peer.id.is_none() && peer.has_address());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BootstrapPeer {
    /// The peer's id, or `None` to accept any node that responds and proves the network secret.
    pub id: Option<PeerId>,
    /// The IP addresses to dial.
    pub addresses: Vec<SocketAddr>,
    /// The host names to dial. They are resolved again for each dial.
    pub hosts: Vec<HostAddr>,
}

impl BootstrapPeer {
    /// Returns `true` if the peer has an IP address or a host name.
    #[must_use]
    pub const fn has_address(&self) -> bool {
        !self.addresses.is_empty() || !self.hosts.is_empty()
    }

    /// Checks that a peer without an id has at most one address.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        if self.id.is_none() && self.addresses.len() + self.hosts.len() > 1 {
            Err(several_peers(self))
        } else {
            Ok(())
        }
    }

    /// Returns the peer's id and addresses, or `None` if the id is unknown.
    #[doc(hidden)]
    pub fn peer(&self) -> Option<PeerAddr> {
        self.id.map(|id| self.with_id(id))
    }

    /// Returns the peer's id and addresses, using a placeholder id if the real id is unknown. No
    /// node has the key for a placeholder id.
    #[doc(hidden)]
    pub fn peer_or_placeholder(&self) -> PeerAddr {
        self.peer().unwrap_or_else(|| {
            let address = self.to_string();
            let id = Digest::of("bootstrap peer without an id", &[address.as_bytes()]);
            self.with_id(PeerId::from_bytes(*id.as_bytes()))
        })
    }

    /// Returns the address of this peer, given its id.
    #[doc(hidden)]
    pub fn with_id(&self, id: PeerId) -> PeerAddr {
        PeerAddr {
            id,
            addresses: self.addresses.clone(),
            hosts: self.hosts.clone(),
        }
    }
}

fn several_peers(text: impl fmt::Display) -> Error {
    invalid_input(format!(
        "{} is not one bootstrap peer; separate peers with spaces, because a comma separates only \
         the addresses of one id, as in ID@A,B",
        quote(&text.to_string())
    ))
}

impl From<PeerAddr> for BootstrapPeer {
    fn from(peer: PeerAddr) -> Self {
        Self {
            id: Some(peer.id),
            addresses: peer.addresses,
            hosts: peer.hosts,
        }
    }
}

impl From<PeerId> for BootstrapPeer {
    /// Creates a bootstrap peer whose address is found using mDNS or the DHT.
    fn from(id: PeerId) -> Self {
        PeerAddr::from(id).into()
    }
}

impl fmt::Display for BootstrapPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(peer) = self.peer() {
            return peer.fmt(f);
        }
        let addresses = self.addresses.iter().map(|it| it as &dyn fmt::Display);
        let hosts = self.hosts.iter().map(|it| it as &dyn fmt::Display);
        for (i, address) in addresses.chain(hosts).enumerate() {
            write!(f, "{}{address}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

impl FromStr for BootstrapPeer {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Each listed node would count itself as the one peer of such a list, and as its quorum.
        let has_id = |part: &str| part.contains('@');
        if text
            .split_once(',')
            .is_some_and(|(first, rest)| !has_id(first) || has_id(rest))
        {
            return Err(several_peers(text));
        }
        if text.contains('@') {
            return text.parse().map(PeerAddr::into);
        }
        if let Ok(id) = text.parse::<PeerId>() {
            return Ok(id.into());
        }
        let (addresses, hosts) = parse_addresses(text)?;
        Ok(Self {
            id: None,
            addresses,
            hosts,
        })
    }
}

impl From<BootstrapPeer> for String {
    fn from(peer: BootstrapPeer) -> Self {
        peer.to_string()
    }
}

impl TryFrom<String> for BootstrapPeer {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        smalti_base::setting::check(text.trim())?.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips_with_and_without_an_id() {
        let id = "ab".repeat(32);
        for (text, has_id) in [
            (format!("{id}@seed.example.com:4433"), true),
            ("seed.example.com:4433".to_owned(), false),
            (format!("{id}@10.0.0.1:80,seed:443"), true),
            (id, true),
        ] {
            let peer: BootstrapPeer = text.parse().unwrap();
            assert_eq!((peer.id.is_some(), peer.to_string()), (has_id, text));
        }
        let error = "seed".parse::<BootstrapPeer>().unwrap_err().to_string();
        assert!(error.contains("neither IP:PORT nor HOST:PORT"), "{error}");
    }

    #[test]
    fn commas_do_not_separate_peers() {
        let id = "ab".repeat(32);
        for text in ["a:1,b:1", "a:1,", "ID,ID", "ID@a:1,ID@b:1", "a:1,ID@b:1"] {
            let error = text.replace("ID", &id).parse::<BootstrapPeer>();
            assert!(error.unwrap_err().to_string().contains("with spaces"));
        }
        let mut peer: BootstrapPeer = "a:1".parse().unwrap();
        peer.addresses.push(([10, 0, 0, 1], 80).into());
        assert!(peer.validate().is_err());
    }
}
