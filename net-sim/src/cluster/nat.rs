//! Simulated NATs, which translate ports and filter incoming packets.
//!
//! A host behind a NAT keeps its IP address, and only its port is translated. The NAT drops packets
//! that are sent to the local port of the host, so that port is as unreachable as a private
//! address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The mapping and filtering behaviour of a NAT.
///
/// The names follow RFC 3489, section 5. A "cone" NAT uses an endpoint-independent mapping (RFC
/// 4787, section 4.1). See [`Simulation::behind`](super::Simulation::behind) for an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Nat {
    /// Uses one external port for all destinations, and accepts packets from any sender.
    FullCone,
    /// Uses one external port for all destinations, and accepts packets from the IP addresses that
    /// the host has sent to.
    AddressRestricted,
    /// Uses one external port for all destinations, and accepts packets from the IP addresses and
    /// ports that the host has sent to. Most home routers behave like this.
    PortRestricted,
    /// Uses a different external port for each destination, and accepts packets only from that
    /// destination.
    Symmetric,
}

/// The first external port that a NAT allocates.
const FIRST_PORT: u16 = 20_000;

/// The NAT of one host.
pub(super) struct NatRouter {
    nat: Nat,
    next_port: u16,
    /// The external port for each local port. A symmetric NAT also includes the destination in the
    /// key.
    ports: BTreeMap<(u16, Option<SocketAddr>), u16>,
    /// The mapping of each external port.
    mappings: BTreeMap<u16, PortMapping>,
}

struct PortMapping {
    port: u16,
    /// The destinations that the host has sent to through this mapping.
    sent_to: BTreeSet<SocketAddr>,
}

impl NatRouter {
    pub(super) const fn new(nat: Nat) -> Self {
        Self {
            nat,
            next_port: FIRST_PORT,
            ports: BTreeMap::new(),
            mappings: BTreeMap::new(),
        }
    }

    /// Removes all mappings. New mappings use different ports.
    pub(super) fn clear_mappings(&mut self) {
        self.ports.clear();
        self.mappings.clear();
    }

    /// Translates an outgoing packet from the local `port` to `to`, and returns the external port.
    pub(super) fn send(&mut self, port: u16, to: SocketAddr) -> u16 {
        let key = (port, Some(to).filter(|_| self.nat == Nat::Symmetric));
        let external = *self.ports.entry(key).or_insert_with(|| {
            let port = self.next_port;
            self.next_port += 1;
            port
        });
        let mappings = self
            .mappings
            .entry(external)
            .or_insert_with(|| PortMapping {
                port,
                sent_to: BTreeSet::new(),
            });
        mappings.sent_to.insert(to);
        external
    }

    /// Translates an incoming packet for the external `port`. Returns the local port, or `None` if
    /// the packet is filtered.
    pub(super) fn receive(&self, port: u16, from: SocketAddr) -> Option<u16> {
        let mappings = self.mappings.get(&port)?;
        let knows_host = |ip: IpAddr| mappings.sent_to.iter().any(|to| to.ip() == ip);
        let is_accepted = match self.nat {
            Nat::FullCone => true,
            Nat::AddressRestricted => knows_host(from.ip()),
            Nat::PortRestricted | Nat::Symmetric => mappings.sent_to.contains(&from),
        };
        is_accepted.then_some(mappings.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_nat_type_filters_as_specified() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let relay = "192.168.0.1:1";
        let other_port = "192.168.0.1:2";
        let other = "192.168.0.2:1";
        for (nat, accepts) in [
            (Nat::FullCone, [true, true, true]),
            (Nat::AddressRestricted, [true, true, false]),
            (Nat::PortRestricted, [true, false, false]),
            (Nat::Symmetric, [true, false, false]),
        ] {
            let mut router = NatRouter::new(nat);
            let port = router.send(4_400, address(relay));
            let found = [relay, other_port, other]
                .map(|from| router.receive(port, address(from)) == Some(4_400));
            assert_eq!(found, accepts, "{nat:?}");
            assert_eq!(router.receive(4_400, address(relay)), None);
            let again = router.send(4_400, address(other));
            assert_eq!(again == port, nat != Nat::Symmetric);
            router.clear_mappings();
            assert_eq!(router.receive(port, address(relay)), None);
            assert_ne!(router.send(4_400, address(relay)), port);
        }
    }
}
