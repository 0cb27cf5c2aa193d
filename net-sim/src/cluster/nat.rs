//! Routers before hosts, which translate addresses and let in only some packets.
//!
//! A host keeps its address, and only its port is translated. So whoever sends to the port that the host itself knows meets the router, as with a private address that means nothing outside.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Which packets a router lets in, and which port it gives those that go out. Names as in RFC 3489, section 5; what a "cone" is, is a mapping that does not depend on the destination (RFC 4787,
/// section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Nat {
    /// One port for all destinations; lets everybody in.
    FullCone,
    /// One port for all destinations; lets in those hosts that something went out to.
    AddressRestricted,
    /// One port for all destinations; lets in those ports of hosts that something went out to, as most routers at home do.
    PortRestricted,
    /// Another port for each destination, which alone is let in.
    Symmetric,
}

/// The first port that a router gives.
const FIRST_PORT: u16 = 20_000;

/// The router of one host.
pub(super) struct Router {
    nat: Nat,
    next_port: u16,
    /// Ports outside, by the host's own and, where they differ for each, the destination.
    ports: BTreeMap<(u16, Option<SocketAddr>), u16>,
    /// What is behind each port outside.
    behind: BTreeMap<u16, Behind>,
}

struct Behind {
    port: u16,
    /// Where something went out to.
    sent_to: BTreeSet<SocketAddr>,
}

impl Router {
    pub(super) const fn new(nat: Nat) -> Self {
        Self {
            nat,
            next_port: FIRST_PORT,
            ports: BTreeMap::new(),
            behind: BTreeMap::new(),
        }
    }

    /// Forgets all that went out: the host gets other ports from now on.
    pub(super) fn forget(&mut self) {
        self.ports.clear();
        self.behind.clear();
    }

    /// The port from which a packet of the host's `port` comes, as `to` sees it.
    pub(super) fn send(&mut self, port: u16, to: SocketAddr) -> u16 {
        let key = (port, Some(to).filter(|_| self.nat == Nat::Symmetric));
        let outside = *self.ports.entry(key).or_insert_with(|| {
            let port = self.next_port;
            self.next_port += 1;
            port
        });
        let behind = self.behind.entry(outside).or_insert_with(|| Behind {
            port,
            sent_to: BTreeSet::new(),
        });
        behind.sent_to.insert(to);
        outside
    }

    /// The port of the host that a packet to the router's `port` is for. `None`: it is not let in.
    pub(super) fn receive(&self, port: u16, from: SocketAddr) -> Option<u16> {
        let behind = self.behind.get(&port)?;
        let knows_host = |ip: IpAddr| behind.sent_to.iter().any(|to| to.ip() == ip);
        let is_let_in = match self.nat {
            Nat::FullCone => true,
            Nat::AddressRestricted => knows_host(from.ip()),
            Nat::PortRestricted | Nat::Symmetric => behind.sent_to.contains(&from),
        };
        is_let_in.then_some(behind.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_lets_in_what_it_is_known_for() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (relay, other_port, other) = ("192.168.0.1:1", "192.168.0.1:2", "192.168.0.2:1");
        for (nat, lets_in) in [
            (Nat::FullCone, [true, true, true]),
            (Nat::AddressRestricted, [true, true, false]),
            (Nat::PortRestricted, [true, false, false]),
            (Nat::Symmetric, [true, false, false]),
        ] {
            let mut router = Router::new(nat);
            let port = router.send(4_400, address(relay));
            let found = [relay, other_port, other]
                .map(|from| router.receive(port, address(from)) == Some(4_400));
            assert_eq!(found, lets_in, "{nat:?}");
            assert_eq!(router.receive(4_400, address(relay)), None);
            let again = router.send(4_400, address(other));
            assert_eq!(again == port, nat != Nat::Symmetric);
            router.forget();
            assert_eq!(router.receive(port, address(relay)), None);
            assert_ne!(router.send(4_400, address(relay)), port);
        }
    }
}
