//! Relayed paths, and the synthetic addresses that identify them to the transport.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// A random 56-bit label that identifies one direction of a path.
pub type Route = u64;

/// The parameters of a relayed path, as seen from one end.
#[derive(Clone)]
pub struct RelayedPath {
    /// The address of the relay.
    pub relay: SocketAddr,
    /// The route of packets to the peer.
    pub to_peer: Route,
    /// The route of packets from the peer.
    pub from_peer: Route,
    /// The secret that authenticates hole punching probes. Both ends and the relay know it.
    pub secret: [u8; 32],
    /// The addresses at which the peer may be directly reachable.
    pub candidates: Vec<SocketAddr>,
}

impl fmt::Debug for RelayedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secret.
        write!(
            f,
            "RelayedPath(relay {}, candidates {:?})",
            self.relay, self.candidates
        )
    }
}

/// The port of all synthetic addresses. Some clouds assign addresses from the reserved range to
/// real hosts, but no node listens on this port.
const SYNTHETIC_PORT: u16 = 1;

/// Returns the synthetic address with the given number, from the reserved range 240.0.0.0/4 (RFC
/// 1112, section 4).
#[must_use]
pub fn synthetic_address(number: u32) -> SocketAddr {
    let ip = Ipv4Addr::from_bits(0xf000_0000 | (number & 0x07ff_ffff));
    SocketAddr::new(ip.into(), SYNTHETIC_PORT)
}

/// Returns whether `address` is synthetic, and therefore meaningless to other nodes.
#[must_use]
pub const fn is_synthetic(address: &SocketAddr) -> bool {
    address.port() == SYNTHETIC_PORT
        && matches!(address.ip().to_canonical(), IpAddr::V4(ip) if ip.octets()[0] >> 3 == 0x1e)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synthetic_addresses_are_distinguished_from_real_ones() {
        assert!(is_synthetic(&synthetic_address(0)) && is_synthetic(&synthetic_address(u32::MAX)));
        for real in [
            "192.0.2.1:1",
            "255.255.255.255:1",
            "[::1]:1",
            "239.1.1.1:1",
            "240.0.0.1:4433",
        ] {
            assert!(!is_synthetic(&real.parse().unwrap()), "{real}");
        }
    }
}
