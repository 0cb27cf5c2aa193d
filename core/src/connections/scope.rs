//! The addresses that a node may use.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use smalti_base::wire::HostAddr;

use super::{Connections, LinkError};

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

impl Connections {
    pub(crate) fn is_protected(&self) -> bool {
        self.0.local.scope == Scope::Protected
    }

    /// Returns whether this node may dial `address`.
    ///
    /// A process that listens on all interfaces, such as a CLI command, announces no loopback
    /// address. Packets to the machine's other addresses also use the loopback interface.
    pub(super) fn may_dial(&self, address: &SocketAddr) -> bool {
        let is_own = || self.tasks().runtime().is_own_address(address.ip());
        !self.is_protected() || is_loopback(address) || is_own()
    }

    /// Fails if a peer has addresses or host names, but this node may dial none of them.
    pub(crate) fn check_scope(
        &self,
        addresses: &[SocketAddr],
        hosts: &[HostAddr],
    ) -> Result<(), LinkError> {
        if !self.is_protected()
            || addresses.iter().any(|it| self.may_dial(it))
            || hosts.iter().any(|it| resolve_localhost(it).is_some())
        {
            return Ok(());
        }
        let address = addresses.first().map(ToString::to_string);
        let address = address.or_else(|| hosts.first().map(ToString::to_string));
        address.map_or(Ok(()), |address| Err(LinkError::OtherMachine { address }))
    }
}
