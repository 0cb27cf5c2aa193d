//! Local peer discovery using multicast DNS (RFC 6762) and DNS-SD (RFC 6763).
//!
//! Each node is an instance of `_smalti._udp.local.` with two TXT properties. `p` is the node's id.
//! `n` is a digest of the network id, so only hosts that already know the network can recognize it.
//! A record is only a hint about an address to dial. The peer must still prove its key and the
//! network secret.
//!
//! The daemon of `mdns-sd` caches the records of any host without a limit, for as long as that host
//! requests. A task therefore replaces a daemon whose cache has grown too large. The daemon
//! handles commands only while its socket is empty, so it cannot be replaced during a flood that
//! saturates it.
//!
//! A protected node uses the responder in [`loopback`] instead of that daemon.

mod loopback;
mod packets;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mdns_sd::{
    IfKind, MDNS_PORT, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo,
};
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, LocalDiscovery, Presence};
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

/// The number of cached records above which the daemon is restarted. A node has about five.
const RECORDS_MAX: i64 = 4_096;
/// The number of timers above which the daemon is restarted. The daemon adds two timers whenever it
/// receives a record, even if the record is already cached.
const TIMERS_MAX: i64 = 65_536;
/// The interval at which the size of the daemon's cache is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause before a new daemon starts. It limits the announcements and queries that a flood can
/// cause.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of discovered peers that wait for the node.
const FOUND_MAX: usize = 64;

/// A handle to the mDNS discovery of one node, which stops when the handle is dropped.
pub(crate) struct Mdns {
    found: mpsc::Receiver<PeerAddr>,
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
    fn next(&mut self) -> BoxFuture<'_, PeerAddr> {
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

/// Reports the discovered peers to `found`, and replaces each daemon that is flooded or has failed.
async fn supervise(
    first: Daemon,
    start: impl Fn() -> io::Result<Daemon>,
    found: mpsc::Sender<PeerAddr>,
) {
    let mut started = io::Result::Ok(first);
    for restarts in 1_u64.. {
        let reason = match &started {
            Ok(daemon) => smalti_core::select! {
                () = daemon.report_peers(&found) => "its search has ended".to_owned(),
                () = daemon.flooded() => "a host sends too many records".to_owned(),
            },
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

    /// Reports the discovered peers until the search ends. The daemon ends a search whose events
    /// arrive faster than they are read.
    async fn report_peers(&self, found: &mpsc::Sender<PeerAddr>) {
        while let Ok(event) = self.events.recv_async().await {
            if let ServiceEvent::ServiceResolved(service) = event
                && let Some(peer) = self.peer_of(&service)
            {
                // Sending fails only if the node is shutting down.
                let _ = found.send(peer).await;
            }
        }
    }

    /// Waits until the daemon holds too many records or timers.
    async fn flooded(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            // A daemon that has failed ends its search, and a busy one is checked again.
            if let Ok(reply) = self.daemon.get_metrics()
                && let Ok(metrics) = reply.recv_async().await
            {
                let cached = metrics.iter().filter(|(key, _)| key.starts_with("cached-"));
                let records: i64 = cached.map(|(_, count)| count).sum();
                if records > RECORDS_MAX || metrics.get("timer") > Some(&TIMERS_MAX) {
                    return;
                }
            }
        }
    }

    /// Waits until the thread has stopped, so that the caches of old daemons cannot accumulate.
    async fn stop(self) {
        while !matches!(self.daemon.shutdown(), Err(mdns_sd::Error::DaemonShutdown)) {
            sleep(CHECK_INTERVAL).await;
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
            network: NetworkId::from("flooded"),
            peer: PeerId::from_bytes([number; 32]),
            addresses: vec![(Ipv4Addr::LOCALHOST, 9).into()],
            advertised: Vec::new(),
            uses_all_interfaces: false,
            is_protected: false,
        }
    }

    /// Returns an answer with 60 address records, whose host names contain `number`.
    fn answer(number: u32) -> Vec<u8> {
        let mut packet = vec![0, 0, 0x84, 0, 0, 0, 0, 60, 0, 0, 0, 0];
        for index in 0..60 {
            packet.extend(format!("\x0a{number:08}{index:02}\x05local\0").bytes());
            // The type A, the class IN, a TTL of a day, and the address.
            packet.extend([0, 1, 0, 1, 0, 1, 0x51, 0x80, 0, 4, 192, 0, 2, 7]);
        }
        packet
    }

    /// Sends `count` answers to a node, and checks that it works with a new daemon afterwards.
    async fn flood(count: u32, answer: impl Fn(u32) -> Vec<u8>) {
        // A private port isolates the test from other mDNS daemons.
        let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let stranger = bind();
        let target = bind().local_addr().unwrap();
        let (started, mut daemons) = mpsc::unbounded_channel();
        let start = move || {
            let daemon = Daemon::start(&presence(1), target.port())?;
            started.send(daemon.daemon.clone()).unwrap();
            Ok(daemon)
        };
        let mut node = Mdns::with_daemons(&Handle::current(), start).unwrap();
        let first = daemons.recv().await.unwrap();
        let send = async {
            for number in 0..count {
                // The reply paces the answers, so that none is lost.
                if let Ok(reply) = first.get_metrics() {
                    let _ = reply.recv_async().await;
                    stranger.send_to(&answer(number), target).unwrap();
                }
            }
            std::future::pending::<()>().await;
        };
        smalti_core::select! {
            () = send => {},
            _ = daemons.recv() => {},
        }
        assert!(first.get_metrics().is_err(), "the first daemon still runs");
        let start = move || Daemon::start(&presence(2), target.port());
        let mut other = Mdns::with_daemons(&Handle::current(), start).unwrap();
        assert_eq!(node.next().await.id, presence(2).peer);
        assert_eq!(other.next().await.id, presence(1).peer);
    }

    #[tokio::test]
    async fn a_protected_node_and_a_daemon_find_each_other() {
        let tokio = Handle::current();
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = socket.local_addr().unwrap().port();
        drop(socket);
        let met = async {
            let protected = |number| Mdns::on_loopback(&tokio, &presence(number), port).unwrap();
            let address = |number| PeerAddr::new(presence(number).peer, presence(number).addresses);
            let mut earlier = protected(1);
            let start = move || Daemon::start(&presence(2), port);
            let mut daemon = Mdns::with_daemons(&tokio, start).unwrap();
            assert_eq!(earlier.next().await, address(2));
            assert_eq!(daemon.next().await, address(1));
            drop(earlier);
            let mut later = protected(3);
            assert_eq!(daemon.next().await, address(3));
            while later.next().await != address(2) {}
        };
        tokio::time::timeout(TIMEOUT, met).await.unwrap();
    }

    #[tokio::test]
    async fn a_daemon_with_too_many_records_is_replaced() {
        let flooded = tokio::time::timeout(TIMEOUT, flood(100, answer));
        flooded.await.unwrap();
    }

    #[tokio::test]
    async fn a_daemon_with_too_many_timers_is_replaced() {
        let flooded = tokio::time::timeout(TIMEOUT, flood(700, |_| answer(0)));
        flooded.await.unwrap();
    }
}
