//! Tests the independence and the order of the two streams of a link.

use smalti_base::testing::Adapter;
use smalti_base::wire::CloseCode;
use smalti_base::{Mutant, MutantTest, assert_noticed};

use super::super::outbox::SHORT_LEN_MAX;
use super::super::*;
use super::hostile::{BondFixture, message};
use crate::bonds::testing::{BondNetwork, SECOND};
use crate::messages::Priority::{Control, Normal};

const LONG: usize = SHORT_LEN_MAX + 1;

/// Returns two nodes that are bonded in groups 1 and 2. Node 0's `stream` is delayed for 3 s.
fn delayed(stream: LinkStream, config: Config) -> BondNetwork {
    let mut net = BondNetwork::new(1, 2);
    net.config = config;
    for node in 0..2 {
        net.start(node);
        net.join(node, 1, 1);
        net.join(node, 2, 2);
    }
    net.run(SECOND);
    net.delay(0, stream, 3 * SECOND);
    net
}

#[test]
fn bulk_data_delays_only_the_ordered_messages_of_its_group() {
    for len in [LONG, 1 << 20] {
        let mut net = delayed(LinkStream::Bulk, Config::default());
        net.send_sized(0, 1, 1, Normal, len);
        for round in 1..=50 {
            net.send(0, 1, 1, Normal);
            net.send(0, 1, 1, Control);
            net.send(0, 2, 1, Normal);
            net.run(SECOND / 50);
            assert_eq!(net.node(1).received, 2 * round);
        }
        net.run(3 * SECOND);
        assert_eq!(net.node(1).received, 151);
    }
}

#[test]
fn a_flood_of_short_messages_moves_to_the_bulk_stream() {
    let mut net = delayed(LinkStream::Bulk, Config::default());
    for _ in 0..500 {
        net.send_sized(0, 1, 1, Normal, 1_000);
    }
    net.run(SECOND);
    let before = net.node(1).received;
    assert!(before < 100, "{before}");
    net.send(0, 2, 1, Normal);
    net.run(SECOND / 50);
    assert_eq!(net.node(1).received, before + 1);
}

#[test]
fn a_busy_group_returns_to_the_control_stream_after_a_long_message() {
    let mut net = delayed(LinkStream::Bulk, Config::default());
    net.send_sized(0, 1, 1, Normal, LONG);
    for _ in 0..800 {
        net.delay(0, LinkStream::Bulk, SECOND);
        net.send_sized(0, 1, 1, Normal, 100);
        net.run(SECOND / 200);
    }
    net.run(SECOND / 50);
    assert_eq!(net.node(1).received, 801);
}

#[test]
fn the_sender_respects_the_limit_of_held_items() {
    let mut net = delayed(LinkStream::Bulk, Config::default());
    net.send_sized(0, 1, 1, Control, LONG);
    for _ in 0..200 {
        net.send_sized(0, 1, 1, Control, SHORT_LEN_MAX);
    }
    net.run(4 * SECOND);
    assert_eq!(net.node(1).received, 201);
}

#[test]
fn too_many_held_items_close_the_link() {
    let mut case = BondFixture::bonded();
    for _ in 0..5_000 {
        case.receive(&[Item::After(1), message(1)]);
    }
    assert_eq!(case.closed(), Some((LinkId(1), CloseCode::TOO_MANY, true)));
}

fn bulk_data_follows_the_hello(config: Config) {
    let mut net = delayed(LinkStream::Control, config);
    net.send(0, 1, 1, Control);
    net.send_sized(0, 1, 1, Normal, LONG);
    net.run(4 * SECOND);
    assert_eq!(net.node(1).received, 2);
}

fn a_new_bond_follows_the_data_of_the_old_one(config: Config) {
    let mut net = delayed(LinkStream::Bulk, config);
    net.send_sized(0, 1, 1, Normal, LONG);
    net.leave(1, 1);
    net.join(1, 1, 1);
    net.run(SECOND);
    assert!(net.send(0, 1, 1, Control));
    net.run(3 * SECOND);
    assert_eq!(net.node(1).received, 1);
    assert_eq!(net.node(1).stats().stray, 1);
}

#[test]
fn neither_stream_overtakes_a_handshake_or_a_hello() {
    let tests: [MutantTest<Config>; 2] = [
        (
            Mutant::BulkStreamOvertakes,
            bulk_data_follows_the_hello,
            "overtaken",
        ),
        (
            Mutant::ControlStreamOvertakes,
            a_new_bond_follows_the_data_of_the_old_one,
            "a later bond",
        ),
    ];
    for (_, test, _) in tests {
        test(Config::default());
    }
    assert_noticed(&tests, |mutant| Config {
        mutant: Some(mutant),
        ..Config::default()
    });
}
