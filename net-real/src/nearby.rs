//! Finds nodes in the local network by multicast DNS (RFC 6762), as a service of DNS-SD (RFC 6763).
//!
//! Each node is an instance of `_smalti._udp.local.`, with two texts: `p`, its id, and `n`, a digest of its network, so that only those who know the network know
//! which it is. Whatever is read here is a hint of whom to dial: a peer proves its key, and the network's secret, as always.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mdns_sd::{IfKind, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, LocalDiscovery, Presence};

/// Nodes that start together see each other after some tens of milliseconds, and after a second where the first packet is lost.
const SEEN_WITHIN: Duration = Duration::from_secs(1);

const SERVICE: &str = "_smalti._udp.local.";
/// The text that tells networks apart.
const NETWORK: &str = "n";
/// The text with the node's id.
const PEER: &str = "p";

/// The search of one node. It has a thread of its own, which ends with it.
pub(crate) struct Mdns {
    daemon: ServiceDaemon,
    events: Receiver<ServiceEvent>,
    network: String,
    local: PeerId,
    /// The node's own entry.
    instance: String,
}

impl Mdns {
    /// Shows `presence` in the networks of its addresses, and searches there.
    pub(crate) fn start(presence: &Presence) -> io::Result<Self> {
        let port = presence.addresses.first().map_or(0, SocketAddr::port);
        let addresses: Vec<IpAddr> = presence.addresses.iter().map(SocketAddr::ip).collect();
        // One that does not know the network's name cannot tell which it is.
        let network = presence.network.derive("multicast DNS").to_string();
        let peer = presence.peer.to_string();
        // A label of a name has 63 characters at most.
        let name = &peer[..32];
        let texts = [(NETWORK, network.as_str()), (PEER, peer.as_str())];
        let host = format!("{name}.local.");
        let shown = if presence.is_everywhere {
            &[]
        } else {
            &addresses[..]
        };
        let service = ServiceInfo::new(SERVICE, name, &host, shown, port, &texts[..]);
        let mut service = service.map_err(io::Error::other)?;
        if presence.is_everywhere {
            // Interfaces come and go.
            service = service.enable_addr_auto();
        }
        // Nobody else has this key, so nobody else has the name: there is no need to ask for 0.75 s whether it is taken.
        service.set_requires_probe(false);
        let instance = service.get_fullname().to_owned();

        let daemon = ServiceDaemon::new().map_err(io::Error::other)?;
        let started = || {
            if !presence.is_everywhere {
                let kinds: Vec<IfKind> = addresses.into_iter().map(IfKind::Addr).collect();
                daemon.disable_interface(IfKind::All)?;
                daemon.enable_interface(kinds)?;
            }
            daemon.register(service)?;
            daemon.browse(SERVICE)
        };
        match started() {
            Ok(events) => Ok(Self {
                events,
                network,
                local: presence.peer,
                instance,
                daemon,
            }),
            Err(error) => {
                // It has a thread, which would go on.
                let _ = daemon.shutdown();
                Err(io::Error::other(error))
            }
        }
    }

    /// The node behind an entry, where that is another one of this network.
    fn read(&self, service: &ResolvedService) -> Option<PeerAddr> {
        if service.get_property_val_str(NETWORK) != Some(&self.network) {
            return None;
        }
        let peer: PeerId = service.get_property_val_str(PEER)?.parse().ok()?;
        // A link-local address of IPv6 says nothing without its interface, which is another one here.
        let is_whole = |ip: &IpAddr| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let addresses: BTreeSet<IpAddr> = service
            .get_addresses()
            .iter()
            .map(mdns_sd::ScopedIp::to_ip_addr)
            .filter(is_whole)
            .collect();
        let port = service.get_port();
        let addresses = addresses.into_iter().map(|ip| SocketAddr::new(ip, port));
        let found = PeerAddr::new(peer, addresses);
        (peer != self.local && !found.addresses.is_empty()).then_some(found)
    }
}

impl LocalDiscovery for Mdns {
    fn next(&mut self) -> BoxFuture<'_, PeerAddr> {
        Box::pin(async {
            while let Ok(event) = self.events.recv_async().await {
                if let ServiceEvent::ServiceResolved(service) = event
                    && let Some(found) = self.read(&service)
                {
                    return found;
                }
            }
            // The thread has ended before its time.
            std::future::pending().await
        })
    }

    fn discovery_delay(&self) -> Duration {
        SEEN_WITHIN
    }
}

impl Drop for Mdns {
    fn drop(&mut self) {
        // In this order, and without waiting. Others forget an entry that is not taken back after two minutes.
        let _ = self.daemon.unregister(&self.instance);
        let _ = self.daemon.shutdown();
    }
}
