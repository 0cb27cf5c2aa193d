//! Tests a node against peers that violate the protocol. Each such peer receives a close code, and
//! other peers are unaffected. The simulator tests the deadlines, in `nodes/slow_peers.rs`.

use std::future::poll_fn;
use std::sync::Arc;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use smalti::backend::QuicRuntime;
use smalti_base::id::SecretKey;
use smalti_base::wire::CloseCode;
use smalti_base::wire::{Alpn, PeerAddr};
use smalti_core::runtime::{
    Connection, ConnectionError, DialError, EndpointConfig, Transport, Tuning,
};
use smalti_core::{Network, NetworkBuilder};

use crate::hostile::raw_peer::{Dialer, NETWORK, loopback, write};

const PROTOCOLS: [Alpn; 4] = [
    Alpn::new("/smalti/gossip/1"),
    Alpn::new("/smalti/catalog/1"),
    Alpn::new("/smalti/streams/1"),
    Alpn::new("/smalti/groups/1"),
];

async fn node() -> Network {
    NetworkBuilder::new(NETWORK)
        .no_auto_bootstrap()
        .with_addresses(loopback())
        .build_on(Arc::new(QuicRuntime::new()))
        .await
        .expect("loopback has a free port")
}

async fn close_code(connection: &Arc<dyn Connection>) -> CloseCode {
    match connection.closed().await {
        ConnectionError::ClosedByPeer { code, .. } => code,
        other => panic!("unexpected connection error: {other}"),
    }
}

#[tokio::test]
async fn an_unknown_protocol_is_refused_in_the_handshake() {
    let node = node().await;
    let dialer = Dialer::new(&node).await;
    let protocol = Alpn::new("/smalti/nonsense/1");
    let error = dialer
        .dial(protocol)
        .await
        .err()
        .expect("the dial is refused");
    assert_eq!(
        error,
        DialError::WrongAlpn {
            peer: Some(node.local().id()),
            protocol
        }
    );
}

#[tokio::test]
async fn a_refusal_contains_only_a_code_on_every_protocol() {
    let node = node().await;
    let dialer = Dialer::new(&node).await;
    for protocol in smalti_core::internal::protocols(&node).into_keys() {
        let (connection, _stream) = dialer
            .dial_and_send_hello(protocol, "another network")
            .await;
        let refusal = ConnectionError::ClosedByPeer {
            code: CloseCode::NOT_ADMITTED,
            reason: "".into(),
        };
        assert_eq!(connection.closed().await, refusal, "{protocol}");
    }
}

#[tokio::test]
async fn a_stranger_that_is_dialed_does_not_receive_the_network_id() {
    let secret_key = SecretKey::from("stranger");
    let config = EndpointConfig {
        secret_key: secret_key.clone(),
        addresses: loopback().into(),
        protocols: PROTOCOLS.into(),
        tuning: Tuning::default(),
    };
    let stranger = QuicRuntime::new().bind(config).await.unwrap();
    let node = NetworkBuilder::new(NETWORK)
        .no_auto_bootstrap()
        .with_addresses(loopback())
        .with_bootstrap(PeerAddr::new(secret_key.peer_id(), stranger.addresses()))
        .build_on(Arc::new(QuicRuntime::new()))
        .await
        .unwrap();
    let connection = stranger.accept().await.unwrap();
    let (mut send, mut recv) = connection.accept().await.unwrap();
    let mut chunks = Vec::new();
    while let Ok(Some(_)) = poll_fn(|cx| recv.poll_read(cx, &mut chunks, 1_024)).await {}
    let hello = chunks.concat();
    let id = node.network_id();
    assert!(hello.len() > 32);
    assert!(!hello.windows(32).any(|bytes| bytes == id.as_bytes()));
    // The stranger cannot reflect the node's proof back to it.
    write(&mut send, &hello).await;
    assert_eq!(close_code(&connection).await, CloseCode::NOT_ADMITTED);
}

#[tokio::test]
async fn invalid_hello_is_closed_with_the_matching_code() {
    let node = node().await;
    let dialer = Dialer::new(&node).await;
    let garbage = [&[40, 0, 0, 0][..], &[0xee; 40]].concat();
    let four_gigabytes = [0xff, 0xff, 0xff, 0xff, 1, 2, 3];
    for protocol in PROTOCOLS {
        for (bytes, code) in [
            (garbage.clone(), CloseCode::PROTOCOL_VIOLATION),
            (four_gigabytes.to_vec(), CloseCode::FRAME_TOO_LARGE),
        ] {
            let (connection, _stream) = dialer.dial_and_write(protocol, &bytes).await;
            assert_eq!(
                close_code(&connection).await,
                code,
                "{protocol}: {bytes:x?}"
            );
        }
        let (connection, mut stream) = dialer.dial_and_write(protocol, &garbage[..10]).await;
        stream.0.finish();
        assert_eq!(
            close_code(&connection).await,
            CloseCode::PROTOCOL_VIOLATION,
            "truncated"
        );
    }
}

#[tokio::test]
async fn garbage_after_the_hello_is_closed_with_its_code_and_counted() {
    let node = node().await;
    let dialer = Dialer::new(&node).await;
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    for protocol in PROTOCOLS {
        let mut garbage = [0xff; 204];
        rng.fill_bytes(&mut garbage[20..]);
        garbage[..4].copy_from_slice(&200u32.to_le_bytes());
        for (bytes, finished, code) in [
            (&garbage[..], false, CloseCode::PROTOCOL_VIOLATION),
            (&[0xff; 7], false, CloseCode::FRAME_TOO_LARGE),
            (&garbage[..100], true, CloseCode::PROTOCOL_VIOLATION),
        ] {
            let violations = node.metrics().read().violations;
            let connection = dialer.dial_admitted(protocol).await;
            let mut stream = connection.open().await.expect("a stream can be opened");
            write(&mut stream.0, bytes).await;
            if finished {
                stream.0.finish();
            }
            assert_eq!(
                close_code(&connection).await,
                code,
                "{protocol}: {bytes:x?}"
            );
            assert_eq!(node.metrics().read().violations, violations + 1);
        }
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn others_are_served_while_a_thousand_hostile_streams_hang() {
    // The test measures the memory of its process, so other tests must not run in that process.
    const CHILD: &str = "SMALTI_TEST_CHILD";
    if std::env::var_os(CHILD).is_none() {
        let name = "hostile::strangers::others_are_served_while_a_thousand_hostile_streams_hang";
        let mut child =
            std::process::Command::new(std::env::current_exe().expect("the binary has a path"));
        let child = child.args(["--exact", name]).env(CHILD, "1").output();
        let output = child.expect("the binary starts").stdout;
        let output = String::from_utf8_lossy(&output);
        assert!(output.contains("ok. 1 passed"), "{output}");
        return;
    }
    let node = node().await;
    let dialer = Dialer::new(&node).await;
    let mut held = Vec::new();
    let before = resident_bytes();
    for round in 0..100 {
        let protocol = PROTOCOLS[round % PROTOCOLS.len()];
        // Announces a frame of the maximum length and never completes it.
        let (connection, stream) = dialer.dial_and_write(protocol, &[0, 16, 0, 0, 1]).await;
        held.push((connection, stream));
    }
    let connection = dialer.dial_admitted(PROTOCOLS[1]).await;
    let mut streams = Vec::new();
    for _ in 0..8 {
        let mut stream = connection.open().await.expect("a stream can be opened");
        write(&mut stream.0, &(128u32 * 1_024).to_le_bytes()).await;
        streams.push(stream);
    }
    let grown = resident_bytes().saturating_sub(before);
    assert!(
        grown < 64 << 20,
        "both ends of 100 stalled connections used {grown} bytes"
    );

    let other = NetworkBuilder::new(NETWORK)
        .no_auto_bootstrap()
        .with_addresses(loopback())
        .with_bootstrap(node.local().addr())
        .build_on(Arc::new(QuicRuntime::new()))
        .await
        .expect("loopback has a free port");
    let mut catalog = node.discovery().catalog_watch();
    let id = other.local().id();
    catalog
        .wait_for(|catalog| catalog.get(&id).is_some())
        .await
        .expect("the node runs");
}

/// Returns the resident memory of this process, which includes both ends of all connections.
#[cfg(target_os = "linux")]
fn resident_bytes() -> u64 {
    let status =
        std::fs::read_to_string("/proc/self/status").expect("/proc/self/status is readable");
    let line = status
        .lines()
        .find(|line| line.starts_with("VmRSS:"))
        .expect("the status contains VmRSS");
    let kib: u64 = line
        .split_whitespace()
        .nth(1)
        .and_then(|kib| kib.parse().ok())
        .expect("a number");
    kib * 1_024
}
