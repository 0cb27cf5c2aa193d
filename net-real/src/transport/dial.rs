//! Dials a peer at several addresses with staggered attempts. The first successful handshake wins
//! (after RFC 8305, "Happy Eyeballs").

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use smalti_base::id::PeerId;
use smalti_base::wire::Alpn;
use smalti_core::runtime::{BoxFuture, Connection, ConnectionError, DialError};

use super::connection::{QuicConnection, canonical};
use super::endpoint::QuicEndpoint;
use super::error::{Alert, LocalClose};
use super::identity::pinned_name;
use super::interfaces::ADDRESSES_MAX;

type Attempt = BoxFuture<
    'static,
    (
        SocketAddr,
        Result<quinn::Connection, quinn::ConnectionError>,
    ),
>;

/// Connects to `peer`. See [`Endpoint::dial`](smalti_core::runtime::Endpoint::dial).
pub(super) async fn dial(
    endpoint: &QuicEndpoint,
    peer: Option<PeerId>,
    addresses: Vec<SocketAddr>,
    protocol: Alpn,
) -> Result<Arc<dyn Connection>, DialError> {
    let addresses = dialable(addresses);
    if addresses.is_empty() {
        return Err(DialError::NoAddress { peer });
    }
    let quinn = endpoint.quinn().ok_or(DialError::EndpointClosed)?;
    let client = endpoint
        .client(protocol)
        .map_err(|error| DialError::Handshake {
            peer,
            error: ConnectionError::Transport(error.to_string().into()),
        })?;
    let name = pinned_name(peer);
    let mut failure = DialError::Unreachable {
        peer,
        addresses: addresses.clone(),
    };
    let mut waiting = VecDeque::from(addresses);
    let mut attempts: FuturesUnordered<Attempt> = FuturesUnordered::new();
    let mut timeout = pin!(endpoint.sleep(endpoint.settings.handshake_timeout));
    loop {
        // Each iteration starts one attempt. The next iteration begins when an attempt fails or the
        // stagger delay has passed.
        while let Some(address) = waiting.pop_front() {
            match endpoint.connect(&quinn, &client, address, &name) {
                Ok(connecting) => {
                    attempts.push(Box::pin(async move { (address, connecting.await) }));
                    break;
                }
                Err(quinn::ConnectError::EndpointStopping) => {
                    return Err(DialError::EndpointClosed);
                }
                // The attempt cannot start, for example for an IPv6 address on an IPv4-only socket.
                // Treat the address as unreachable.
                Err(error) => tracing::debug!(?peer, %address, %error, "address skipped"),
            }
        }
        smalti_core::select! {
            ended = attempts.next() => match ended {
                Some((_, Ok(connection))) => {
                    if let Some(connection) = QuicConnection::new(connection, protocol, endpoint) {
                        return Ok(Arc::new(connection));
                    }
                }
                Some((address, Err(error))) => {
                    tracing::debug!(?peer, %address, %error, "dial failed");
                    let error = dial_error(endpoint, peer, address, protocol, error);
                    match error {
                        Some(DialError::EndpointClosed) => return Err(DialError::EndpointClosed),
                        Some(error) if specificity(&error) > specificity(&failure) => failure = error,
                        _ => {}
                    }
                }
                // No attempt is in progress. No address remains either, because each iteration
                // starts an attempt if it can.
                None => return Err(failure),
            },
            () = timeout.as_mut() => return Err(failure),
            () = stagger(endpoint, !waiting.is_empty()) => {}
        }
    }
}

/// Returns the dialable addresses in their original order, without duplicates and limited to
/// `ADDRESSES_MAX`.
fn dialable(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut dialable = Vec::new();
    for address in addresses.into_iter().map(canonical) {
        let is_invalid = address.port() == 0 || address.ip().is_unspecified();
        if !is_invalid && !dialable.contains(&address) {
            dialable.push(address);
        }
    }
    dialable.truncate(ADDRESSES_MAX);
    dialable
}

/// Waits for the stagger delay, or forever if there are no more addresses.
async fn stagger(endpoint: &QuicEndpoint, more: bool) {
    if more {
        endpoint.sleep(endpoint.settings.dial_stagger).await;
    } else {
        std::future::pending::<()>().await;
    }
}

/// Converts a failed attempt to a dial error. Returns `None` if the attempt timed out.
fn dial_error(
    endpoint: &QuicEndpoint,
    peer: Option<PeerId>,
    address: SocketAddr,
    protocol: Alpn,
    error: quinn::ConnectionError,
) -> Option<DialError> {
    match Alert::of(&error) {
        // Only this node's verifier sends these alerts. The peer presented another key, or failed
        // to prove that it holds the key.
        Some(Alert::Sent(Alert::ACCESS_DENIED | Alert::DECRYPT_ERROR)) => {
            if let Some(peer) = peer {
                return Some(DialError::WrongPeer { peer, address });
            }
        }
        Some(
            Alert::Sent(Alert::NO_APPLICATION_PROTOCOL)
            | Alert::Received(Alert::NO_APPLICATION_PROTOCOL),
        ) => {
            return Some(DialError::WrongAlpn { peer, protocol });
        }
        Some(Alert::Sent(_) | Alert::Received(_)) | None => {}
    }
    match LocalClose::new(endpoint.close_code.clone(), None).connection_error(error) {
        ConnectionError::TimedOut => None,
        ConnectionError::ClosedLocally { .. } => Some(DialError::EndpointClosed),
        error => Some(DialError::Handshake { peer, error }),
    }
}

/// Ranks an error by how informative it is, to choose among the failures at several addresses.
fn specificity(error: &DialError) -> u8 {
    match error {
        DialError::WrongAlpn { .. } => 3,
        DialError::WrongPeer { .. } => 2,
        DialError::Handshake { .. } => 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_and_duplicate_addresses_are_not_dialled() {
        let addresses = [
            "192.0.2.1:0",
            "0.0.0.0:1",
            "192.0.2.1:1",
            "[::ffff:192.0.2.1]:1",
        ];
        let addresses = addresses.iter().map(|a| a.parse().unwrap()).collect();
        assert_eq!(dialable(addresses), ["192.0.2.1:1".parse().unwrap()]);
    }

    #[test]
    fn the_number_of_addresses_dialled_is_bounded() {
        let addresses = (1..100).map(|port| ([192, 0, 2, 1], port).into()).collect();
        assert_eq!(dialable(addresses).len(), ADDRESSES_MAX);
    }
}
