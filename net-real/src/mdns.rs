//! Local peer discovery using multicast DNS (RFC 6762) and DNS-SD (RFC 6763).
//!
//! Each node is an instance of `_smalti._udp.local.` with two TXT properties. `p` is the node's id.
//! `n` is a digest of the network id, so only hosts that already know the network can recognize it.
//! A record is only a hint about an address to dial. The peer must still prove its key and the
//! network secret.
//!
//! The daemon of `mdns-sd` ignores new services once its cache is full, and ends a search whose
//! events are read too slowly. It is replaced in both cases.
//!
//! A protected node uses the responder in [`loopback`] instead of that daemon.

mod loopback;
mod packets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use futures_util::FutureExt;
use mdns_sd::{
    IfKind, MDNS_PORT, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo,
};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, ListingChange, LocalDiscovery, Presence};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// The time within which nodes that start together discover each other. Discovery takes tens of
/// milliseconds, or one second if the first packet is lost.
const DISCOVERY_DELAY: Duration = Duration::from_secs(1);

const SERVICE: &str = "_smalti._udp.local.";
/// The key of the TXT property that identifies the network.
const NETWORK: &str = "n";
/// The key of the TXT property that contains the node's id.
const PEER: &str = "p";

/// The interval at which a daemon is checked while it stops.
const STOP_INTERVAL: Duration = Duration::from_millis(250);
/// The pause before a new daemon starts. It limits the announcements and queries that a flood can
/// cause.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of changes that wait for the node.
const FOUND_MAX: usize = 64;

/// A handle to the mDNS discovery of one node, which stops when the handle is dropped.
pub(crate) struct Mdns {
    found: mpsc::Receiver<ListingChange>,
    task: AbortHandle,
}

impl Mdns {
    /// Advertises `presence` and starts browsing on the interfaces of its addresses.
    pub(crate) fn start(tokio: &Handle, presence: Presence) -> io::Result<Self> {
        if presence.is_protected {
            return Self::on_loopback(tokio, &presence, MDNS_PORT);
        }
        Self::with_daemons(tokio, move || Daemon::start(&presence, MDNS_PORT))
    }

    /// Starts the responder of a protected node on the UDP port `mdns_port`.
    fn on_loopback(tokio: &Handle, presence: &Presence, mdns_port: u16) -> io::Result<Self> {
        let _context = tokio.enter();
        let responder = loopback::Responder::bind(presence, mdns_port)?;
        let (sender, found) = mpsc::channel(FOUND_MAX);
        let task = tokio.spawn(responder.run(sender)).abort_handle();
        Ok(Self { found, task })
    }

    /// Calls `start` for the first daemon, and for each replacement.
    fn with_daemons(
        tokio: &Handle,
        start: impl Fn() -> io::Result<Daemon> + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, found) = mpsc::channel(FOUND_MAX);
        let task = tokio.spawn(supervise(start()?, start, sender));
        let task = task.abort_handle();
        Ok(Self { found, task })
    }
}

impl LocalDiscovery for Mdns {
    fn next(&mut self) -> BoxFuture<'_, ListingChange> {
        Box::pin(async {
            match self.found.recv().await {
                Some(found) => found,
                // The runtime is shutting down.
                None => std::future::pending().await,
            }
        })
    }

    fn discovery_delay(&self) -> Duration {
        DISCOVERY_DELAY
    }
}

impl Drop for Mdns {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reports the discovered peers to `found`, and replaces each daemon whose search ends.
async fn supervise(
    first: Daemon,
    start: impl Fn() -> io::Result<Daemon>,
    found: mpsc::Sender<ListingChange>,
) {
    let mut started = io::Result::Ok(first);
    for restarts in 1_u64.. {
        let reason = match &started {
            Ok(daemon) => daemon.report_peers(&found).await.to_owned(),
            Err(error) => error.to_string(),
        };
        // A flood can last for days.
        if restarts.is_power_of_two() {
            tracing::warn!(%reason, restarts, "restarting the mDNS daemon");
        }
        if let Ok(daemon) = started {
            daemon.stop().await;
        }
        sleep(RESTART_DELAY).await;
        started = start();
    }
}

/// Returns the value of the property [`NETWORK`]. The digest hides the network from hosts that do
/// not know its name.
fn network_digest(presence: &Presence) -> String {
    presence.network.derive("multicast DNS").to_string()
}

/// Returns the name of a node's instance and host. A DNS label has at most 63 characters.
fn instance_label(peer: PeerId) -> String {
    peer.to_string()[..32].to_owned()
}

/// A daemon thread, which stops when this value is dropped.
struct Daemon {
    daemon: ServiceDaemon,
    events: Receiver<ServiceEvent>,
    network: String,
    local: PeerId,
    /// The full name of this node's service instance.
    instance: String,
}

impl Daemon {
    /// Starts a daemon that advertises `presence` and browses, using the UDP port `mdns_port`.
    fn start(presence: &Presence, mdns_port: u16) -> io::Result<Self> {
        let port = presence.addresses.first().map_or(0, SocketAddr::port);
        let addresses: Vec<IpAddr> = presence.addresses.iter().map(SocketAddr::ip).collect();
        let network = network_digest(presence);
        let peer = presence.peer.to_string();
        let name = instance_label(presence.peer);
        let properties = [(NETWORK, network.as_str()), (PEER, peer.as_str())];
        let host = format!("{name}.local.");
        let advertised = if presence.uses_all_interfaces {
            &[]
        } else {
            &addresses[..]
        };
        let service = ServiceInfo::new(SERVICE, &name, &host, advertised, port, &properties[..]);
        let mut service = service.map_err(io::Error::other)?;
        if presence.uses_all_interfaces {
            // Interfaces may be added or removed later.
            service = service.enable_addr_auto();
        }
        // The name is derived from a unique key, so the 0.75 s probe for name conflicts is
        // unnecessary.
        service.set_requires_probe(false);
        let instance = service.get_fullname().to_owned();

        let daemon = ServiceDaemon::new_with_port(mdns_port).map_err(io::Error::other)?;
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

    /// Reports the changes until the daemon can discover no further peers, and returns the reason.
    /// All peers are then unlisted, because the next daemon discovers them again.
    async fn report_peers(&self, found: &mpsc::Sender<ListingChange>) -> &'static str {
        // The peer of each service instance. The daemon's cache limits their number.
        let mut listed = BTreeMap::new();
        // Sending fails only if the node is shutting down.
        let report = |change| found.send(change).map(drop);
        let reason = loop {
            let (instance, peer) = match self.events.recv_async().await {
                Ok(ServiceEvent::ServiceResolved(service)) => {
                    (service.get_fullname().to_owned(), self.peer_of(&service))
                }
                Ok(ServiceEvent::ServiceRemoved(_, instance)) => (instance, None),
                Ok(ServiceEvent::CacheFull(_)) => break "a host sends too many records",
                Ok(_) => continue,
                Err(_) => break "its search has ended",
            };
            let id = peer.as_ref().map(|peer| peer.id);
            if let Some(former) = listed.remove(&instance).filter(|it| Some(*it) != id) {
                report(ListingChange::Unlisted(former)).await;
            }
            if let Some(peer) = peer {
                listed.insert(instance, peer.id);
                report(ListingChange::Listed(peer)).await;
            }
        };
        for peer in listed.into_values() {
            report(ListingChange::Unlisted(peer)).await;
        }
        reason
    }

    /// Waits until the thread has stopped, so that the caches of old daemons cannot accumulate.
    async fn stop(self) {
        while !matches!(self.daemon.shutdown(), Err(mdns_sd::Error::DaemonShutdown)) {
            sleep(STOP_INTERVAL).await;
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Unregister before shutting down, and wait for neither. If the record is not withdrawn, it
        // expires on other hosts after two minutes.
        let _ = self.daemon.unregister(&self.instance);
        let _ = self.daemon.shutdown();
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use smalti_base::id::NetworkId;

    use super::*;

    /// The timeout that detects a hang.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn presence(number: u8) -> Presence {
        Presence {
            network: NetworkId::from("nearby"),
            peer: PeerId::from_bytes([number; 32]),
            addresses: vec![(Ipv4Addr::LOCALHOST, 9).into()],
            advertised: Vec::new(),
            uses_all_interfaces: false,
            is_protected: false,
        }
    }

    fn listed(number: u8) -> ListingChange {
        let presence = presence(number);
        ListingChange::Listed(PeerAddr::new(presence.peer, presence.addresses))
    }

    /// Returns a port that isolates a test from other mDNS daemons.
    fn private_port() -> u16 {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.local_addr().unwrap().port()
    }

    #[tokio::test]
    async fn a_protected_node_and_a_daemon_find_each_other() {
        let tokio = Handle::current();
        let port = private_port();
        let met = async {
            let protected = |number| Mdns::on_loopback(&tokio, &presence(number), port).unwrap();
            let mut earlier = protected(1);
            let start = move || Daemon::start(&presence(2), port);
            let mut daemon = Mdns::with_daemons(&tokio, start).unwrap();
            assert_eq!(earlier.next().await, listed(2));
            assert_eq!(daemon.next().await, listed(1));
            drop(earlier);
            let mut later = protected(3);
            assert_eq!(daemon.next().await, listed(3));
            while later.next().await != listed(2) {}
        };
        tokio::time::timeout(TIMEOUT, met).await.unwrap();
    }

    #[tokio::test]
    async fn a_peer_is_listed_by_the_next_daemon_too_until_it_stops() {
        let port = private_port();
        let (started, mut daemons) = mpsc::unbounded_channel();
        let start = move || {
            let daemon = Daemon::start(&presence(1), port)?;
            started.send(daemon.daemon.clone()).unwrap();
            Ok(daemon)
        };
        let mut node = Mdns::with_daemons(&Handle::current(), start).unwrap();
        let other = Daemon::start(&presence(2), port).unwrap();
        let unlisted = ListingChange::Unlisted(presence(2).peer);
        let changes = async {
            assert_eq!(node.next().await, listed(2));
            daemons.recv().await.unwrap().stop_browse(SERVICE).unwrap();
            while node.next().await != unlisted {}
            assert_eq!(node.next().await, listed(2));
            drop(other);
            while node.next().await != unlisted {}
        };
        tokio::time::timeout(TIMEOUT, changes).await.unwrap();
    }
}
