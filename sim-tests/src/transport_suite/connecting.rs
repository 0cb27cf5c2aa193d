//! Dialling, accepting, peer identities and datagrams.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use smalti_base::id::SecretKey;
use smalti_base::time::Duration;
use smalti_base::wire::Side;
use smalti_core::runtime::{Connection, DialError, SendDatagramError};

use super::{ConnectedPair, ECHO, OTHER, TestEndpoint, TransportEnv, UNKNOWN, nap};

/// Both ends are authenticated and report the same protocol.
pub async fn both_ends_know_each_other_and_the_protocol(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    assert_eq!(pair.a_to_b.peer(), pair.b.key.peer_id());
    assert_eq!(pair.b_to_a.peer(), pair.a.key.peer_id());
    for (connection, side) in [(&pair.a_to_b, Side::Dialer), (&pair.b_to_a, Side::Acceptor)] {
        assert_eq!(connection.protocol(), ECHO);
        assert_eq!(connection.side(), side);
        assert_eq!(connection.close_reason(), None);
        assert!(connection.rtt() >= world.rtt_min);
    }
    let address = pair.a_to_b.remote_address();
    assert!(pair.b.endpoint.addresses().contains(&address));
    let address = pair.b_to_a.remote_address();
    assert!(pair.a.endpoint.addresses().contains(&address));
}

/// Exported keying material agrees at both ends, and differs by connection, label and context.
pub async fn keying_material_is_unique_to_the_connection(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let (again, _) = pair.a.connect(&pair.b, ECHO).await;
    let export = |connection: &Arc<dyn Connection>, label: &[u8], context: &[u8]| {
        connection.export_keying_material(label, context).unwrap()
    };
    let material = export(&pair.a_to_b, b"label", b"context");
    assert_eq!(material, export(&pair.b_to_a, b"label", b"context"));
    assert_ne!(material, export(&pair.a_to_b, b"lapel", b"context"));
    assert_ne!(material, export(&pair.a_to_b, b"label", b""));
    assert_ne!(material, export(&again, b"label", b"context"));
}

/// A dial fails with `WrongPeer` if a different peer answers.
pub async fn dial_rejects_wrong_peer(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let other_peer = SecretKey::from("c").peer_id();
    let dial = a
        .endpoint
        .dial(Some(other_peer), b.endpoint.addresses(), ECHO);
    let refused = smalti_core::select! {
        refused = a.within("the dial", dial) => refused,
        _ = b.endpoint.accept() => panic!("b accepted a dial that was meant for another peer"),
    };
    match refused.err() {
        Some(DialError::WrongPeer { peer, address }) => {
            assert_eq!(peer, other_peer);
            assert!(b.endpoint.addresses().contains(&address));
        }
        other => panic!("expected `WrongPeer`, got {other:?}"),
    }
}

/// A dial without an expected peer id reports the id of the peer that answered.
pub async fn dial_without_peer_id_reports_the_peer(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let dial = a.endpoint.dial(None, b.endpoint.addresses(), ECHO);
    let both = a.within("the dial", join(dial, b.endpoint.accept()));
    let (dialled, accepted) = both.await;
    assert_eq!(dialled.ok().map(|it| it.peer()), Some(b.key.peer_id()));
    assert_eq!(accepted.map(|it| it.peer()), Some(a.key.peer_id()));
}

/// A dial with a protocol that the peer does not support fails with a distinct error.
pub async fn an_unknown_protocol_is_refused_and_others_are_served(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let refused = a.within("the dial", a.dial(&b, UNKNOWN));
    // The acceptor only performs handshakes while `accept` is being polled.
    let refused = smalti_core::select! {
        refused = refused => refused,
        _ = b.endpoint.accept() => panic!("an unknown protocol was accepted"),
    };
    let peer = Some(b.key.peer_id());
    let expected = DialError::WrongAlpn {
        peer,
        protocol: UNKNOWN,
    };
    assert_eq!(refused.err(), Some(expected));
    a.within("the dial", a.connect(&b, ECHO)).await;
}

/// A dial to an address without a listener fails and reports the addresses that were tried.
pub async fn dial_to_dead_address_fails(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let peer = Some(SecretKey::from("b").peer_id());
    let addresses = vec![world.dead_address];
    let started = a.runtime.now();
    let dial = a.endpoint.dial(peer, addresses.clone(), ECHO);
    let result = a.within("the dial", dial).await;
    assert_eq!(
        result.err(),
        Some(DialError::Unreachable { peer, addresses })
    );
    assert!(a.runtime.now().since(started) < Duration::from_secs(30));
}

/// A dial without addresses fails immediately.
pub async fn dial_without_addresses_fails_immediately(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let peer = Some(SecretKey::from("b").peer_id());
    let dial = a.endpoint.dial(peer, Vec::new(), ECHO);
    let result = dial.now_or_never().expect("the dial fails immediately");
    assert_eq!(result.err(), Some(DialError::NoAddress { peer }));
}

/// Dead addresses and addresses of other nodes do not prevent a dial from reaching the correct
/// address.
pub async fn a_dial_finds_the_one_address_that_answers(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let other = TestEndpoint::start(&world, "c").await;
    let mut addresses = vec![world.dead_address];
    addresses.extend(other.endpoint.addresses());
    addresses.extend(b.endpoint.addresses());
    let dial = a.endpoint.dial(Some(b.key.peer_id()), addresses, ECHO);
    let both = join(dial, b.endpoint.accept());
    let (dialled, _) = smalti_core::select! {
        both = a.within("the dial", both) => both,
        _ = other.endpoint.accept() => panic!("the wrong node has accepted"),
    };
    assert_eq!(dialled.ok().map(|c| c.peer()), Some(b.key.peer_id()));
}

/// Connections for different protocols share an address but are independent.
pub async fn many_protocols_share_one_socket(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    let (dialled, accepted) = pair.a.connect(&pair.b, OTHER).await;
    assert_eq!(dialled.protocol(), OTHER);
    assert_eq!(accepted.protocol(), OTHER);
    assert_eq!(dialled.remote_address(), pair.a_to_b.remote_address());
    assert_eq!(accepted.remote_address(), pair.b_to_a.remote_address());
    dialled.close(smalti_base::wire::CloseCode::IDLE, "");
    pair.a.within("the close", accepted.closed()).await;
    assert_eq!(pair.a_to_b.close_reason(), None);
}

/// Simultaneous dials create two connections. A higher layer decides which one to retain.
pub async fn simultaneous_dials_both_succeed(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let dials = join(a.connect(&b, ECHO), b.connect(&a, ECHO));
    let ((first, _held), (second, _too)) = a.within("the dials", dials).await;
    assert_eq!(first.peer(), b.key.peer_id());
    assert_eq!(second.peer(), a.key.peer_id());
    assert_eq!(first.close_reason(), None);
    assert_eq!(second.close_reason(), None);
}

/// Handshakes run concurrently, and none is lost.
pub async fn concurrent_dials_are_all_accepted(world: TransportEnv) {
    let center = TestEndpoint::start(&world, "center").await;
    let names = ["1", "2", "3", "4", "5", "6", "7", "8"];
    let nodes = join_all(names.iter().map(|name| TestEndpoint::start(&world, name))).await;
    let dials = join_all(nodes.iter().map(|node| node.dial(&center, ECHO)));
    let accepts = async {
        let mut peers = Vec::new();
        for _ in &nodes {
            peers.push(center.endpoint.accept().await.unwrap().peer());
        }
        peers
    };
    let (dialled, mut accepted) = center.within("the dials", join(dials, accepts)).await;
    assert!(dialled.iter().all(Result::is_ok));
    let mut expected: Vec<_> = nodes.iter().map(|node| node.key.peer_id()).collect();
    expected.sort();
    accepted.sort();
    assert_eq!(accepted, expected);
}

/// `accept` is cancel safe, even during a handshake.
pub async fn an_abandoned_accept_loses_no_connection(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let mut dial = pin!(a.within("the dial", a.dial(&b, ECHO)));
    let mut accepted = None;
    let dialled = loop {
        // Each of these accepts is polled once and dropped.
        accepted = accepted.or(b.endpoint.accept().now_or_never().flatten());
        smalti_core::select! {
            dialled = dial.as_mut() => break dialled,
            () = nap(&a) => {}
        }
    };
    assert!(dialled.is_ok());
    if accepted.is_none() {
        accepted = a.within("the accept", b.endpoint.accept()).await;
    }
    assert_eq!(accepted.map(|c| c.peer()), Some(a.key.peer_id()));
}

/// Datagrams can be lost, but are never modified or truncated.
pub async fn datagrams_arrive_intact_and_oversized_ones_are_rejected(world: TransportEnv) {
    let pair = ConnectedPair::start(&world).await;
    for (from, to) in [(&pair.a_to_b, &pair.b_to_a), (&pair.b_to_a, &pair.a_to_b)] {
        let send = async {
            loop {
                from.send_datagram(super::pattern(1_000)).unwrap();
                nap(&pair.a).await;
            }
        };
        let received = smalti_core::select! {
            received = pair.a.within("a datagram", to.read_datagram()) => received,
            () = send => unreachable!("the sender never stops"),
        };
        assert_eq!(received, Ok(super::pattern(1_000)));
        let len = 70_000;
        match from.send_datagram(Bytes::from(vec![0; len])) {
            Err(SendDatagramError::TooLarge { len: reported, max }) => {
                assert_eq!(reported, len);
                assert!((1_000..len).contains(&max));
            }
            other => panic!("expected `TooLarge`, got {other:?}"),
        }
    }
}

/// The addresses that an endpoint reports can be dialled by other nodes.
pub async fn addresses_are_dialable_and_stable(world: TransportEnv) {
    let a = TestEndpoint::start(&world, "a").await;
    let b = TestEndpoint::start(&world, "b").await;
    let addresses = b.endpoint.addresses();
    assert!(!addresses.is_empty());
    for address in &addresses {
        assert!(!address.ip().is_unspecified());
        assert_ne!(address.port(), 0);
        let dial = a.endpoint.dial(Some(b.key.peer_id()), vec![*address], ECHO);
        let (dialled, _) = a.within("the dial", join(dial, b.endpoint.accept())).await;
        assert!(dialled.is_ok());
    }
    assert_eq!(b.endpoint.addresses(), addresses);
    assert!(b.endpoint.addresses_changed().now_or_never().is_none());
}

/// A sleep ends at or after its deadline, and immediately if the deadline has passed.
pub async fn the_clock_runs_and_wakes(world: TransportEnv) {
    let clock = (world.runtime)();
    let deadline = clock.now() + Duration::from_millis(5);
    clock.sleep_until(deadline, "a deadline to come").await;
    assert!(clock.now() >= deadline);
    clock.sleep_until(deadline, "a deadline past").await;
    let never = clock.sleep_until(smalti_base::time::Instant::FAR_FUTURE, "never");
    assert!(never.now_or_never().is_none());
}

/// No seed is returned twice.
pub async fn seeds_differ(world: TransportEnv) {
    let a = (world.runtime)();
    let b = (world.runtime)();
    let seeds = [a.seed("x"), a.seed("x"), a.seed("y"), b.seed("x")];
    for (i, seed) in seeds.iter().enumerate() {
        assert!(!seeds[..i].contains(seed));
    }
    // Every case must be an async function, but this one has nothing to await.
    std::future::ready(()).await;
}
