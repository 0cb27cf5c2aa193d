//! Local peer discovery using multicast DNS (RFC 6762) and DNS-SD (RFC 6763).
//!
//! Each node is an instance of `_smalti._udp.local.` with two TXT properties. `p` is the node's id.
//! `n` is a digest of the network id, so only hosts that already know the network can recognize it.
//! A record is only a hint about an address to dial. The peer must still prove its key and the
//! network secret.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mdns_sd::{IfKind, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, LocalDiscovery, Presence};

/// The time within which nodes that start together discover each other. Discovery takes tens of
/// milliseconds, or one second if the first packet is lost.
const DISCOVERY_DELAY: Duration = Duration::from_secs(1);

const SERVICE: &str = "_smalti._udp.local.";
/// The key of the TXT property that identifies the network.
const NETWORK: &str = "n";
/// The key of the TXT property that contains the node's id.
const PEER: &str = "p";

/// The mDNS discovery of one node. Owns a daemon thread, which stops when this value is dropped.
pub(crate) struct Mdns {
    daemon: ServiceDaemon,
    events: Receiver<ServiceEvent>,
    network: String,
    local: PeerId,
    /// The full name of this node's service instance.
    instance: String,
}

impl Mdns {
    /// Advertises `presence` and starts browsing on the interfaces of its addresses.
    pub(crate) fn start(presence: &Presence) -> io::Result<Self> {
        let port = presence.addresses.first().map_or(0, SocketAddr::port);
        let addresses: Vec<IpAddr> = presence.addresses.iter().map(SocketAddr::ip).collect();
        // The digest hides the network from hosts that do not know its name.
        let network = presence.network.derive("multicast DNS").to_string();
        let peer = presence.peer.to_string();
        // A DNS label has at most 63 characters.
        let name = &peer[..32];
        let properties = [(NETWORK, network.as_str()), (PEER, peer.as_str())];
        let host = format!("{name}.local.");
        let advertised = if presence.uses_all_interfaces {
            &[]
        } else {
            &addresses[..]
        };
        let service = ServiceInfo::new(SERVICE, name, &host, advertised, port, &properties[..]);
        let mut service = service.map_err(io::Error::other)?;
        if presence.uses_all_interfaces {
            // Interfaces may be added or removed later.
            service = service.enable_addr_auto();
        }
        // The name is derived from a unique key, so the 0.75 s probe for name conflicts is
        // unnecessary.
        service.set_requires_probe(false);
        let instance = service.get_fullname().to_owned();

        let daemon = ServiceDaemon::new().map_err(io::Error::other)?;
        let started = || {
            if !presence.uses_all_interfaces {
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
                // The daemon's thread would otherwise keep running.
                let _ = daemon.shutdown();
                Err(io::Error::other(error))
            }
        }
    }

    /// Returns the address in `service` if it describes another node of this network.
    fn peer_of(&self, service: &ResolvedService) -> Option<PeerAddr> {
        if service.get_property_val_str(NETWORK) != Some(&self.network) {
            return None;
        }
        let peer: PeerId = service.get_property_val_str(PEER)?.parse().ok()?;
        // An IPv6 link-local address is unusable without a scope, and the peer's scope does not
        // apply on this host.
        let is_dialable = |ip: &IpAddr| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let addresses: BTreeSet<IpAddr> = service
            .get_addresses()
            .iter()
            .map(mdns_sd::ScopedIp::to_ip_addr)
            .filter(is_dialable)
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
                    && let Some(found) = self.peer_of(&service)
                {
                    return found;
                }
            }
            // The daemon's thread has exited unexpectedly.
            std::future::pending().await
        })
    }

    fn discovery_delay(&self) -> Duration {
        DISCOVERY_DELAY
    }
}

impl Drop for Mdns {
    fn drop(&mut self) {
        // Unregister before shutting down, and wait for neither. If the record is not withdrawn, it
        // expires on other hosts after two minutes.
        let _ = self.daemon.unregister(&self.instance);
        let _ = self.daemon.shutdown();
    }
}
