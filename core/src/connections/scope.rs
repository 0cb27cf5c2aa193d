//! The addresses that a node may use.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use smalti_base::wire::HostAddr;

/// Explains why a node is protected, and names the remedies.
pub(crate) const PROTECTION_HINT: &str = "the network has a guessable name and no secret, so this \
    node stays on its machine. To span machines, set the same secret on every node \
    (with_network_secret, --network-secret), replace the name with a generated id (64 \
    hexadecimal digits from `smalti secret`), or admit any host that knows the name \
    (with_open_network, --open-network)";

/// The machines with which a node may exchange packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Only its own machine, because any host could guess how to join the network.
    Protected,
    Unrestricted,
}

/// Returns whether `address` is a loopback address, possibly an IPv4-mapped one.
pub(crate) const fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Returns the addresses of `host` if it is `localhost` or a subdomain of it (RFC 6761, section
/// 6.3). A protected node resolves no other name, because the query would leave the machine.
pub(crate) fn resolve_localhost(host: &HostAddr) -> Option<[SocketAddr; 2]> {
    let domain = host.name().trim_end_matches('.').rsplit('.').next()?;
    let ips: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    domain
        .eq_ignore_ascii_case("localhost")
        .then(|| ips.map(|ip| SocketAddr::new(ip, host.port())))
}
