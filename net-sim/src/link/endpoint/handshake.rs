//! The handshake, in which the dialer sends its identity and protocol, and the acceptor accepts or
//! refuses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use smalti_base::id::{Digest, PeerId};
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side};

use super::super::CONNECTIONS_MAX;
use super::super::connection::Connection;
use super::super::packet::{Body, ConnectionId};
use super::{DialFailure, Endpoint, Event, Handle, UNASSIGNED_ID};

/// The initial retransmission timeout of a dial. The timeout doubles after each attempt.
pub(super) const DIAL_RETRY_INITIAL: Duration = Duration::from_millis(200);

pub(super) struct Dial {
    /// The expected peer, or `None` to accept any peer.
    pub(super) peer: Option<PeerId>,
    pub(super) protocol: Arc<str>,
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) nonce: [u8; 32],
    pub(super) started_at: Instant,
    pub(super) retry_at: Instant,
    pub(super) backoff: Duration,
    pub(super) failed: Option<DialFailure>,
}

impl Dial {
    pub(super) fn is_for(&self, peer: PeerId) -> bool {
        self.peer.is_none_or(|expected| expected == peer)
    }
}

pub(super) struct HalfOpen {
    pub(super) peer: PeerId,
    pub(super) protocol: Arc<str>,
    pub(super) remote: (SocketAddr, ConnectionId),
    pub(super) secret: [u8; 32],
    pub(super) nonce: [u8; 32],
    pub(super) started_at: Instant,
}

impl Endpoint {
    pub(super) fn receive_dial(
        &mut self,
        now: Instant,
        remote: (SocketAddr, ConnectionId),
        peer: PeerId,
        protocol: &str,
        nonce: [u8; 32],
    ) {
        if self.closed || self.connections.len() + self.half_open.len() >= CONNECTIONS_MAX {
            return;
        }
        let known = self
            .half_open
            .iter()
            .find(|(_, half_open)| half_open.remote == remote);
        if let Some((handle, half_open)) = known {
            let body = Body::Accept {
                peer: self.peer_id,
                nonce: half_open.nonce,
            };
            let (handle, to) = (*handle, remote);
            self.send(handle, to, body);
            return;
        }
        // Ignore a delayed packet for a connection that is already established.
        if self.connections.values().any(|connection| {
            (connection.remote, connection.remote_id) == remote && connection.peer == peer
        }) {
            return;
        }
        let Some(protocol) = self
            .protocols
            .iter()
            .find(|known| &***known == protocol)
            .cloned()
        else {
            let code = CloseCode::WRONG_ALPN;
            self.send(
                UNASSIGNED_ID,
                remote,
                Body::Refuse {
                    peer: self.peer_id,
                    code,
                },
            );
            return;
        };
        let handle = self.generate_id();
        let own_nonce = self.generate_nonce();
        let secret = secret((peer, nonce), (self.peer_id, own_nonce), &protocol);
        let half_open = HalfOpen {
            peer,
            protocol,
            remote,
            secret,
            nonce: own_nonce,
            started_at: now,
        };
        self.half_open.insert(handle, half_open);
        self.send(
            handle,
            remote,
            Body::Accept {
                peer: self.peer_id,
                nonce: own_nonce,
            },
        );
    }

    pub(super) fn receive_accept(
        &mut self,
        now: Instant,
        handle: Handle,
        remote: (SocketAddr, ConnectionId),
        peer: PeerId,
        nonce: [u8; 32],
    ) {
        let Some(dial) = self.dials.get(&handle) else {
            // The dial was already accepted at another address, or has been abandoned.
            let known = self.connections.get(&handle);
            if known.is_none_or(|known| known.remote_id != remote.1) {
                self.send(handle, remote, Body::Reset);
            }
            return;
        };
        if !dial.is_for(peer) {
            self.send(handle, remote, Body::Reset);
            self.address_failed(handle, remote.0, DialFailure::WrongPeer(remote.0));
            return;
        }
        let Some(dial) = self.dials.remove(&handle) else {
            return;
        };
        let secret = secret((self.peer_id, dial.nonce), (peer, nonce), &dial.protocol);
        let mut connection = Connection::new(
            Side::Dialer,
            peer,
            dial.protocol,
            remote,
            secret,
            &self.window_budget,
            now,
        );
        // Take an RTT sample only if the dial was sent once. After a retransmission, it is unknown
        // which attempt the reply belongs to.
        if dial.backoff == DIAL_RETRY_INITIAL {
            connection.set_first_rtt(now.since(dial.started_at));
        }
        self.connections.insert(handle, connection);
        self.scheduler.touch(handle);
        self.events.push_back(Event::Connected(handle));
    }

    pub(super) fn address_failed(
        &mut self,
        handle: Handle,
        address: SocketAddr,
        failure: DialFailure,
    ) {
        let Some(dial) = self.dials.get_mut(&handle) else {
            return;
        };
        dial.failed = Some(failure);
        dial.addresses.retain(|other| *other != address);
        if dial.addresses.is_empty() || failure == DialFailure::WrongProtocol {
            self.dials.remove(&handle);
            self.events.push_back(Event::DialFailed(handle, failure));
        }
    }

    pub(super) fn send_dial(&mut self, handle: Handle, dial: &Dial) {
        for address in &dial.addresses {
            let body = Body::Dial {
                peer: self.peer_id,
                protocol: dial.protocol.to_string(),
                nonce: dial.nonce,
            };
            self.send(handle, (*address, UNASSIGNED_ID), body);
        }
    }
}

/// Derives a secret that is shared by both ends and unique to the connection.
fn secret(dialer: (PeerId, [u8; 32]), acceptor: (PeerId, [u8; 32]), protocol: &str) -> [u8; 32] {
    let parts: [&[u8]; 5] = [
        dialer.0.as_bytes(),
        &dialer.1,
        acceptor.0.as_bytes(),
        &acceptor.1,
        protocol.as_bytes(),
    ];
    *Digest::of("simulated connection secret", &parts).as_bytes()
}
