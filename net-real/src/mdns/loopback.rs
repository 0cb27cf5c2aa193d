//! The mDNS responder of a protected node, which uses only the loopback interface.
//!
//! The daemon of `mdns-sd` joins the multicast group on every interface before it can be
//! restricted, so the kernel would send membership reports to other machines. This responder
//! exchanges the same records, so it also finds the nodes of this machine that run a daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{ListingChange, Presence};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::{network_digest, packets};

/// The multicast group of mDNS.
const GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
/// The maximum size of a packet (RFC 6762, section 17).
const PACKET_LEN_MAX: usize = 9_000;
/// The interval between the first two queries. It doubles after each query.
const QUERY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A peer stays listed although it has missed one query.
const QUERY_INTERVAL_MAX: Duration = Duration::from_secs(50);
/// The time for which an address stays listed after its last announcement.
const TTL: Duration = Duration::from_secs(packets::TTL_SECONDS as u64);
/// The minimum interval between two answers. One answer serves all queries of that time.
const ANSWER_INTERVAL: Duration = Duration::from_millis(100);
/// The number of listed addresses at which further ones are ignored.
const LISTED_MAX: usize = 4_096;

/// A socket that announces one node, and receives the announcements of others.
pub(super) struct Responder {
    socket: UdpSocket,
    group: SocketAddr,
    network: String,
    local: PeerId,
    announcement: Vec<u8>,
    heard: HeardPeers,
}

impl Responder {
    /// Joins the multicast group on loopback. Must be called inside a tokio runtime.
    pub(super) fn bind(presence: &Presence, mdns_port: u16) -> io::Result<Self> {
        let address = *presence
            .addresses
            .first()
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_reuse_address(true)?;
        #[cfg(unix)]
        socket.set_reuse_port(true)?;
        // Other systems cannot send from a socket that is bound to a multicast address.
        let ip = if cfg!(target_os = "linux") {
            GROUP
        } else {
            Ipv4Addr::UNSPECIFIED
        };
        socket.bind(&SocketAddr::from((ip, mdns_port)).into())?;
        socket.join_multicast_v4(&GROUP, &Ipv4Addr::LOCALHOST)?;
        socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST)?;
        socket.set_nonblocking(true)?;
        let network = network_digest(presence);
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            group: (GROUP, mdns_port).into(),
            announcement: packets::announcement(&network, presence.peer, address),
            network,
            local: presence.peer,
            heard: HeardPeers::default(),
        })
    }

    /// Queries and answers until the task is aborted, and reports each change to `found`.
    pub(super) async fn run(mut self, found: mpsc::Sender<ListingChange>) {
        let mut buffer = vec![0; PACKET_LEN_MAX];
        let mut interval = QUERY_INTERVAL_MIN;
        let mut query_at = Instant::now();
        let mut answer_at = Instant::now();
        let mut is_answer_due = true;
        loop {
            let now = Instant::now();
            for peer in self.heard.expire(now) {
                // Sending fails only if the node is shutting down.
                let _ = found.send(ListingChange::Unlisted(peer)).await;
            }
            if now >= query_at {
                self.send(&packets::query()).await;
                query_at = now + interval;
                interval = QUERY_INTERVAL_MAX.min(2 * interval);
            }
            if is_answer_due && now >= answer_at {
                self.send(&self.announcement).await;
                answer_at = now + ANSWER_INTERVAL;
                is_answer_due = false;
            }
            let wake_at = if is_answer_due {
                query_at.min(answer_at)
            } else {
                query_at
            };
            let received = smalti_core::select! {
                () = sleep_until(wake_at) => continue,
                received = self.socket.recv_from(&mut buffer) => received,
            };
            match received {
                // Another program may have joined the group on another interface.
                Ok((_, source)) if !source.ip().is_loopback() => {}
                Ok((len, _)) if packets::is_query(&buffer[..len]) => {
                    is_answer_due = true;
                    // All nodes receive the answers, so one query serves them all (RFC 6762,
                    // section 7.3).
                    if interval == QUERY_INTERVAL_MAX && buffer[..len] == packets::query() {
                        query_at = Instant::now() + interval;
                    }
                }
                Ok((len, _)) => {
                    if let Some(peer) = packets::announced_peer(&buffer[..len], &self.network)
                        && peer.id != self.local
                        && self.heard.insert(Instant::now(), &peer)
                    {
                        // Sending fails only if the node is shutting down.
                        let _ = found.send(ListingChange::Listed(peer)).await;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to receive an mDNS packet");
                    sleep(ANSWER_INTERVAL).await;
                }
            }
        }
    }

    async fn send(&self, packet: &[u8]) {
        if let Err(error) = self.socket.send_to(packet, self.group).await {
            tracing::warn!(%error, "failed to send an mDNS packet on loopback");
        }
    }
}

/// The time at which each announced address expires.
#[derive(Default)]
struct HeardPeers(BTreeMap<(PeerId, SocketAddr), Instant>);

impl HeardPeers {
    /// Records an announcement, and returns whether it has a new address.
    fn insert(&mut self, now: Instant, peer: &PeerAddr) -> bool {
        let known = self.0.len();
        for key in peer.addresses.iter().map(|address| (peer.id, *address)) {
            if self.0.len() < LISTED_MAX || self.0.contains_key(&key) {
                self.0.insert(key, now + TTL);
            }
        }
        self.0.len() > known
    }

    /// Removes the expired addresses, and returns the peers that have no address left.
    fn expire(&mut self, now: Instant) -> BTreeSet<PeerId> {
        let expired = self.0.iter().filter(|(_, expiry)| **expiry <= now);
        let mut peers = BTreeSet::from_iter(expired.map(|((peer, _), _)| *peer));
        self.0.retain(|_, expiry| *expiry > now);
        for (peer, _) in self.0.keys() {
            peers.remove(peer);
        }
        peers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_unlisted_when_its_last_address_expires() {
        let id = PeerId::from_bytes([1; 32]);
        let at = |port| PeerAddr::new(id, [(Ipv4Addr::LOCALHOST, port).into()]);
        let start = Instant::now();
        let mut heard = HeardPeers::default();
        assert!(heard.insert(start, &at(1)));
        assert!(heard.insert(start, &at(2)));
        assert!(!heard.insert(start + QUERY_INTERVAL_MAX, &at(2)));
        assert!(heard.expire(start + TTL).is_empty());
        assert_eq!(heard.expire(start + 2 * TTL), [id].into());
        assert!(heard.insert(start + 2 * TTL, &at(2)));
    }
}
