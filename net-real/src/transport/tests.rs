//! QUIC-specific tests. The suite in `sim-tests` covers the behaviour that all transports share.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use rustls::sign::CertifiedKey;
use smalti_base::id::SecretKey;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_core::runtime::{
    BiStream, BindError, Connection, ConnectionError, DialError, Endpoint, EndpointConfig,
    StreamError, TimeSource, Transport, Tuning,
};

use super::identity::certified_key;
use super::{QuicEndpoint, Settings, socket};
use crate::backend::QuicRuntime;

const PROTOCOL: Alpn = Alpn::new("/test/1");

fn config(name: &str, addresses: Vec<SocketAddr>) -> EndpointConfig {
    EndpointConfig {
        secret_key: SecretKey::from(name),
        addresses,
        protocols: vec![PROTOCOL],
        tuning: Tuning::default(),
    }
}

fn loopback() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

fn bind(name: &str) -> Arc<QuicEndpoint> {
    QuicRuntime::new()
        .bind_quic(config(name, vec![loopback()]))
        .unwrap()
}

async fn connect(
    a: &dyn Endpoint,
    b: &dyn Endpoint,
    name: &str,
) -> (Arc<dyn Connection>, Arc<dyn Connection>) {
    let dial = a.dial(
        Some(SecretKey::from(name).peer_id()),
        b.addresses(),
        PROTOCOL,
    );
    let (dialled, accepted) = join(dial, b.accept()).await;
    (dialled.unwrap(), accepted.unwrap())
}

async fn write(stream: &mut BiStream, bytes: &'static [u8]) -> Result<(), StreamError> {
    let mut chunks = [Bytes::from_static(bytes)];
    std::future::poll_fn(|cx| stream.0.poll_write(cx, &mut chunks)).await?;
    Ok(())
}

async fn read(stream: &mut BiStream) -> Result<Option<usize>, StreamError> {
    let mut chunks = Vec::new();
    std::future::poll_fn(|cx| stream.1.poll_read(cx, &mut chunks, 1_000)).await
}

/// Pairs the public key of `claimed` with the endpoint's own secret key.
fn forged(endpoint: &QuicEndpoint, claimed: &SecretKey) -> Arc<CertifiedKey> {
    let claimed = certified_key(&endpoint.tls.crypto, claimed).unwrap();
    let own = endpoint.tls.key.key.clone();
    Arc::new(CertifiedKey::new(claimed.cert.clone(), own))
}

#[tokio::test]
async fn dialer_without_the_secret_key_is_rejected() {
    let b = bind("b");
    let mut thief = bind("thief");
    let key = forged(&thief, &SecretKey::from("a"));
    Arc::get_mut(&mut thief).unwrap().tls.key = key;
    let dial = thief.dial(
        Some(SecretKey::from("b").peer_id()),
        b.addresses(),
        PROTOCOL,
    );
    // In TLS 1.3, the dialer finishes before the acceptor has seen its key, so the rejection
    // arrives later.
    let end = async {
        match dial.await {
            Ok(connection) => connection.closed().await,
            Err(DialError::Handshake { error, .. }) => error,
            Err(other) => panic!("not a failed handshake: {other}"),
        }
    };
    let end = smalti_core::select! {
        end = end => end,
        _ = b.accept() => panic!("an impostor was accepted"),
    };
    assert!(matches!(end, ConnectionError::Transport(_)), "{end}");
}

#[tokio::test]
async fn acceptor_without_the_secret_key_is_reported_as_wrong_peer() {
    let a = bind("a");
    let thief = bind("thief");
    let key = forged(&thief, &SecretKey::from("b"));
    let tls = super::tls::Tls {
        key,
        ..thief.tls.clone()
    };
    let token_key = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, &[]).extract(&[7; 64]);
    let server = quinn::ServerConfig::new(tls.server(&[PROTOCOL]).unwrap(), Arc::new(token_key));
    thief.quinn().unwrap().set_server_config(Some(server));
    let dial = a.dial(
        Some(SecretKey::from("b").peer_id()),
        thief.addresses(),
        PROTOCOL,
    );
    let result = smalti_core::select! {
        result = dial => result,
        _ = thief.accept() => panic!("the handshake was completed"),
    };
    let peer = SecretKey::from("b").peer_id();
    let address = thief.addresses()[0];
    assert_eq!(result.err(), Some(DialError::WrongPeer { peer, address }));
}

#[tokio::test]
async fn restarted_node_resets_connections_from_before_its_crash() {
    let a = bind("a");
    let previous_boot = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let runtime = QuicRuntime::on(previous_boot.handle().clone());
    let b = runtime.bind_quic(config("b", vec![loopback()])).unwrap();
    let addresses = b.addresses();
    let (connection, accepted) = connect(&*a, &*b, "b").await;
    let mut stream = connection.open().await.unwrap();
    // Stop all tasks first to simulate a crash. A running task would send a close frame when the
    // handles are dropped.
    let ended =
        tokio::task::spawn_blocking(|| previous_boot.shutdown_timeout(Duration::from_secs(60)));
    ended.await.unwrap();
    drop((b, accepted));
    let _b = loop {
        // Another thread closes the socket when it drops the last of those tasks.
        match QuicRuntime::new().bind_quic(config("b", addresses.clone())) {
            Ok(b) => break b,
            Err(_) => tokio::task::yield_now().await,
        }
    };
    let lost = Err(StreamError::Connection(ConnectionError::Reset));
    write(&mut stream, b"are you there?").await.unwrap();
    assert_eq!(read(&mut stream).await, lost);
}

#[tokio::test]
async fn connection_migrates_to_the_dialers_new_address() {
    let a = bind("a");
    let b = bind("b");
    let (connection, accepted) = connect(&*a, &*b, "b").await;
    let mut request = connection.open().await.unwrap();
    write(&mut request, b"first").await.unwrap();
    let mut answered = accepted.accept().await.unwrap();
    read(&mut answered).await.unwrap();
    let moved = socket::bind(loopback(), 1 << 20).unwrap();
    let address = moved.local_addr().unwrap();
    assert_ne!(accepted.remote_address(), address);
    a.quinn().unwrap().rebind(moved).unwrap();
    // On a busy machine, the validation of the path can time out, and the next packet restarts it.
    while accepted.remote_address() != address {
        write(&mut request, b"second").await.unwrap();
        read(&mut answered).await.unwrap();
    }
    write(&mut answered, b"third").await.unwrap();
    assert_eq!(read(&mut request).await, Ok(Some(5)));
}

/// Writes until the flow control and congestion windows are full.
async fn fill(stream: &mut BiStream) {
    let chunk = Bytes::from(vec![7; 1 << 20]);
    std::future::poll_fn(|cx| {
        loop {
            let mut chunks = [chunk.clone()];
            match stream.0.poll_write(cx, &mut chunks) {
                std::task::Poll::Ready(taken) => assert!(taken.unwrap() > 0),
                std::task::Poll::Pending => return std::task::Poll::Ready(()),
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_code_is_delivered_when_the_congestion_window_is_full() {
    let settings = Settings {
        initial_window: 3_000,
        ..Tuning::default().into()
    };
    #[derive(Debug)]
    enum CloseMethod {
        Connection,
        Endpoint,
        Drop,
    }
    for how in [
        CloseMethod::Connection,
        CloseMethod::Endpoint,
        CloseMethod::Drop,
    ] {
        let runtime = QuicRuntime::new();
        let a = runtime
            .bind_with(config("a", vec![loopback()]), settings.clone())
            .unwrap();
        let b = bind("b");
        let (connection, accepted) = connect(&*a, &*b, "b").await;
        let mut streams = Vec::new();
        for _ in 0..4 {
            let mut stream = connection.open().await.unwrap();
            fill(&mut stream).await;
            streams.push(stream);
        }
        let code = match how {
            CloseMethod::Connection => {
                connection.close(CloseCode::REPLACED, "");
                CloseCode::REPLACED
            }
            CloseMethod::Endpoint => {
                a.close(CloseCode::GRACEFUL_SHUTDOWN).await;
                CloseCode::GRACEFUL_SHUTDOWN
            }
            CloseMethod::Drop => {
                drop((connection, streams));
                CloseCode::NONE
            }
        };
        let seen = accepted.closed().await;
        let reason = "".into();
        let expected = ConnectionError::ClosedByPeer { code, reason };
        assert_eq!(seen, expected, "{how:?}");
    }
}

#[tokio::test]
async fn non_quic_packets_are_ignored() {
    let a = bind("a");
    let b = bind("b");
    let stranger = std::net::UdpSocket::bind(loopback()).unwrap();
    for len in [0, 1, 20, 1_200, 9_000] {
        for first in [0x00, 0x40, 0xc0, 0xff] {
            stranger
                .send_to(&vec![first; len], b.addresses()[0])
                .unwrap();
        }
    }
    connect(&*a, &*b, "b").await;
}

#[tokio::test]
async fn nodes_bound_to_all_interfaces_are_reachable_at_announced_addresses() {
    let a = QuicRuntime::new()
        .bind(config("a", Vec::new()))
        .await
        .unwrap();
    let b = QuicRuntime::new()
        .bind(config("b", Vec::new()))
        .await
        .unwrap();
    let (connection, _accepted) = connect(&*a, &*b, "b").await;
    assert!(b.addresses().contains(&connection.remote_address()));
}

#[tokio::test]
async fn first_available_address_is_bound() {
    let holder = socket::bind(loopback(), 1 << 16).unwrap();
    let taken = holder.local_addr().unwrap();
    let refused = QuicRuntime::new().bind(config("b", vec![taken])).await;
    match refused.err() {
        Some(BindError::Address { address, .. }) => assert_eq!(address, taken),
        other => panic!("not an address in use: {other:?}"),
    }
    let bound = QuicRuntime::new()
        .bind(config("b", vec![taken, loopback()]))
        .await;
    assert_ne!(bound.unwrap().addresses(), [taken]);
}

#[tokio::test]
async fn an_endpoint_without_protocols_only_dials() {
    let b = bind("b");
    let dialer = EndpointConfig {
        protocols: Vec::new(),
        ..config("a", vec![loopback()])
    };
    let a = QuicRuntime::new().bind_quic(dialer).unwrap();
    connect(&*a, &*b, "b").await;
}

#[tokio::test]
async fn new_interfaces_are_detected() {
    let mut a = QuicRuntime::new()
        .bind_quic(config("a", Vec::new()))
        .unwrap();
    let endpoint = Arc::get_mut(&mut a).unwrap();
    endpoint.interfaces = Arc::new(|| vec![Ipv4Addr::new(192, 0, 2, 99).into()]);
    endpoint.watch.get_mut().unwrap().next_poll = std::time::Instant::now();
    a.addresses_changed().await;
    assert_eq!(a.addresses()[0].ip(), Ipv4Addr::new(192, 0, 2, 99));
}

#[tokio::test(start_paused = true)]
async fn deadlines_use_the_runtime_clock() {
    let runtime = QuicRuntime::new();
    let deadline = runtime.now() + Duration::from_secs(3_600);
    runtime.sleep_until(deadline, "an hour").await;
    assert!(runtime.now() >= deadline);
}
