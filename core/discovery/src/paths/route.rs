//! Relayed paths, and the synthetic addresses that identify them to the transport.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Marks the packets that go one way between two ends: 56 random bits.
pub type Route = u64;

/// What one end knows of the way to the other.
#[derive(Clone)]
pub struct RelayedPath {
    /// Where the relay is.
    pub relay: SocketAddr,
    /// Marks the packets to the peer.
    pub to_peer: Route,
    /// Marks the packets from the peer.
    pub from_peer: Route,
    /// Known to both ends and the relay. By it they know each other's questions whether a straight way works.
    pub secret: [u8; 32],
    /// Where the peer may be reached straight.
    pub candidates: Vec<SocketAddr>,
}

impl fmt::Debug for RelayedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Without the secret.
        write!(f, "Way(by {}, maybe {:?})", self.relay, self.candidates)
    }
}

/// Some clouds give addresses of the reserved range to machines of their own. No node listens on this port there.
const MADE_UP_PORT: u16 = 1;

/// The made-up address with this number: 240.0.0.0/4 is reserved (RFC 1112, section 4).
#[must_use]
pub fn made_up_address(number: u32) -> SocketAddr {
    let ip = Ipv4Addr::from_bits(0xf000_0000 | (number & 0x07ff_ffff));
    SocketAddr::new(ip.into(), MADE_UP_PORT)
}

/// Whether an address is made up, and so means nothing to other nodes.
#[must_use]
pub const fn is_made_up(address: &SocketAddr) -> bool {
    address.port() == MADE_UP_PORT
        && matches!(address.ip().to_canonical(), IpAddr::V4(ip) if ip.octets()[0] >> 3 == 0x1e)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_addresses_are_told_from_others() {
        assert!(is_made_up(&made_up_address(0)) && is_made_up(&made_up_address(u32::MAX)));
        for real in [
            "192.0.2.1:1",
            "255.255.255.255:1",
            "[::1]:1",
            "239.1.1.1:1",
            "240.0.0.1:4433",
        ] {
            assert!(!is_made_up(&real.parse().unwrap()), "{real}");
        }
    }
}
