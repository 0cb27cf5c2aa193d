//! The ports that a node tries if it has no fixed port.
//!
//! The operating system frees a port only when its holder has ended. A restarted process therefore
//! gets the port of its predecessor, and with it the same default name.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use smalti_base::id::{Digest, NetworkId};

/// The first port of the dynamic range (RFC 6335), which ends at the highest port.
const DYNAMIC_FIRST: u16 = 49_152;

/// The number of default ports.
const COUNT: u16 = 64;

/// The consecutive ports that one executable uses in one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DefaultPorts(RangeInclusive<u16>);

impl DefaultPorts {
    /// Derives the ports. Each executable has its own, so that another program in the network does
    /// not take the port of a process that is about to restart.
    pub(super) fn derive(network: NetworkId, executable: &str) -> Self {
        // Changing this derivation renames every node during an upgrade.
        let digest = Digest::of("default port", &[network.as_bytes(), executable.as_bytes()]);
        let [low, high, ..] = *digest.as_bytes();
        let choices = u16::MAX - DYNAMIC_FIRST + 1 - (COUNT - 1);
        let first = DYNAMIC_FIRST + u16::from_le_bytes([low, high]) % choices;
        Self(first..=first + (COUNT - 1))
    }

    pub(super) fn contains(&self, port: u16) -> bool {
        self.0.contains(&port)
    }

    /// Returns the addresses to try in order. An empty `requested` stands for all interfaces.
    ///
    /// Each address with port 0 is preceded by its default ports. A taken port therefore leads to
    /// the next port, and never to another interface or address family.
    pub(super) fn candidates(&self, requested: &[SocketAddr]) -> Vec<SocketAddr> {
        // The first address also accepts IPv4. The second is for hosts without IPv6.
        let all_interfaces = [
            (Ipv6Addr::UNSPECIFIED, 0).into(),
            (Ipv4Addr::UNSPECIFIED, 0).into(),
        ];
        let requested = if requested.is_empty() {
            &all_interfaces
        } else {
            requested
        };
        let mut candidates = Vec::new();
        for address in requested {
            if address.port() == 0 {
                candidates.extend(self.0.clone().map(|port| {
                    let mut candidate = *address;
                    candidate.set_port(port);
                    candidate
                }));
            }
            candidates.push(*address);
        }
        candidates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_depend_on_the_network_and_the_executable() {
        let ports = DefaultPorts::derive("shop".into(), "server");
        assert_eq!(ports, DefaultPorts(50_950..=51_013));
        assert_ne!(ports, DefaultPorts::derive("shop".into(), "client"));
        assert_ne!(ports, DefaultPorts::derive("chat".into(), "server"));
    }

    #[test]
    fn the_ports_lie_in_the_dynamic_range() {
        for number in 0..20_000 {
            let ports = DefaultPorts::derive("shop".into(), &number.to_string()).0;
            assert!(*ports.start() >= 49_152);
            assert_eq!(ports.len(), 64);
        }
    }

    #[test]
    fn all_ports_of_an_address_are_tried_before_the_next_address() {
        let candidates = |requested: &[&str]| {
            let requested = Vec::from_iter(requested.iter().map(|it| it.parse().unwrap()));
            let all = DefaultPorts(7..=8).candidates(&requested);
            Vec::from_iter(all.iter().map(SocketAddr::to_string)).join(" ")
        };
        assert_eq!(
            candidates(&[]),
            "[::]:7 [::]:8 [::]:0 0.0.0.0:7 0.0.0.0:8 0.0.0.0:0"
        );
        assert_eq!(
            candidates(&["127.0.0.1:4433", "[fe80::1%2]:0"]),
            "127.0.0.1:4433 [fe80::1%2]:7 [fe80::1%2]:8 [fe80::1%2]:0"
        );
    }
}
