//! Closing connections and endpoints, as observed by both peers.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join;
use smalti_base::wire::CloseCode;
use smalti_core::runtime::{ConnectionError, DialError, SendDatagramError, StreamError};

use super::{ConnectedPair, ECHO, TestEndpoint, TransportEnv, pattern, try_read_to_end, try_write};

const CODE: CloseCode = CloseCode::PROTOCOL_VIOLATION;

fn by_peer(code: CloseCode, reason: &str) -> ConnectionError {
    let reason = reason.into();
    ConnectionError::ClosedByPeer { code, reason }
}

/// Both ends see the close code, the peer also sees the reason, and the first close wins.
pub async fn the_code_and_the_reason_of_a_close_are_seen_by_the_peer(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    pair.b_to_a.close(CODE, "frame 7 is out of order");
    pair.b_to_a.close(CloseCode::IDLE, "too late");
    let seen = pair.a.within("the close", pair.a_to_b.closed()).await;
    assert_eq!(seen, by_peer(CODE, "frame 7 is out of order"));
    assert_eq!(pair.a_to_b.close_reason(), Some(seen));
    let local = ConnectionError::ClosedLocally { code: CODE };
    assert_eq!(pair.b_to_a.closed().await, local);
    assert_eq!(pair.b_to_a.close_reason(), Some(local));
}

/// A close fails all pending operations, and later operations fail immediately.
pub async fn close_fails_pending_operations(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let ((mut send, mut recv), _held) = pair.stream().await;
    let connection = &pair.a_to_b;
    let waiting = join(
        join(connection.accept(), connection.read_datagram()),
        try_read_to_end(&mut *recv),
    );
    let close = async { pair.b_to_a.close(CODE, "") };
    let all = join(waiting, close);
    let (((accepted, datagram), read), ()) = pair.a.within("the end", all).await;
    let error = by_peer(CODE, "");
    assert_eq!(accepted.err(), Some(error.clone()));
    assert_eq!(datagram.err(), Some(error.clone()));
    let lost = StreamError::Connection(error.clone());
    assert_eq!(read, Err(lost.clone()));
    assert_eq!(try_write(&mut *send, pattern(1)).await, Err(lost.clone()));
    assert_eq!(poll_fn(|cx| send.poll_stopped(cx)).await, Err(lost));
    assert_eq!(connection.open().await.err(), Some(error.clone()));
    assert_eq!(
        connection.send_datagram(Bytes::new()),
        Err(SendDatagramError::Connection(error))
    );
}

/// Acknowledged data can still be read after the sender has closed the connection. A node that
/// shuts down relies on this, because it waits for acknowledgements but not for its peers to read
/// the data.
pub async fn an_acknowledged_stream_can_be_read_after_the_close(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let ((mut send, _recv), (_send, mut recv)) = pair.stream().await;
    let sent = pattern(10_000);
    assert_eq!(try_write(&mut *send, sent.clone()).await, Ok(()));
    send.finish();
    let stopped = poll_fn(|cx| send.poll_stopped(cx));
    assert_eq!(
        pair.a.within("the acknowledgement", stopped).await,
        Ok(None)
    );
    pair.a_to_b.close(CloseCode::GRACEFUL_SHUTDOWN, "");
    pair.a.within("the close", pair.b_to_a.closed()).await;
    assert_eq!(try_read_to_end(&mut *recv).await, Ok(sent.to_vec()));
}

/// A connection closes when its last handle is dropped.
pub async fn dropping_all_handles_closes_the_connection(world: TransportEnv) {
    let ConnectedPair {
        a,
        b: _b,
        a_to_b,
        b_to_a,
    } = ConnectedPair::start(&world).await;
    let first = Arc::clone(&b_to_a);
    let second = b_to_a;
    drop(first);
    assert_eq!(a_to_b.close_reason(), None);
    drop(second);
    let seen = a.within("the close", a_to_b.closed()).await;
    assert_eq!(seen, by_peer(CloseCode::NONE, ""));
}

/// Closing an endpoint closes all of its connections and ends all pending operations on the
/// endpoint.
pub async fn closed_endpoint_notifies_peers_and_rejects_operations(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let close = pair.b.endpoint.close(CloseCode::GRACEFUL_SHUTDOWN);
    let all = join(pair.b.endpoint.accept(), close);
    let (accepted, ()) = pair.a.within("the close", all).await;
    assert!(accepted.is_none());
    let seen = pair
        .a
        .within("the close notification", pair.a_to_b.closed())
        .await;
    assert_eq!(seen, by_peer(CloseCode::GRACEFUL_SHUTDOWN, ""));
    let code = CloseCode::GRACEFUL_SHUTDOWN;
    let local = Some(ConnectionError::ClosedLocally { code });
    assert_eq!(pair.b_to_a.close_reason(), local);
    let dialled = pair.b.dial(&pair.a, ECHO).await;
    assert_eq!(dialled.err(), Some(DialError::EndpointClosed));
    assert!(pair.b.endpoint.accept().await.is_none());
    let again = pair.b.endpoint.close(CloseCode::NONE).now_or_never();
    assert!(again.is_some(), "a second close has nothing to wait for");
}

/// Closing an endpoint releases its socket, even if the application still holds handles to old
/// connections. A node that then binds the same address with the same key is reachable as the same
/// peer.
pub async fn node_is_reachable_after_rebinding(world: TransportEnv) {
    let ConnectedPair {
        a,
        b,
        a_to_b,
        b_to_a: _old_handle,
    } = ConnectedPair::start(&world).await;
    let addresses = b.endpoint.addresses();
    b.endpoint.close(CloseCode::GRACEFUL_SHUTDOWN).await;
    a.within("the close", a_to_b.closed()).await;
    let b = TestEndpoint::start_at(&world, "b", addresses).await;
    let (again, _accepted) = a.within("the dial", a.connect(&b, ECHO)).await;
    assert_eq!(again.peer(), a_to_b.peer());
    assert_eq!(again.remote_address(), a_to_b.remote_address());
}
