//! Tests of groups that require tickets.

use smalti_base::id::Incarnation;
use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_base::wire::{CloseCode, Side, WireVersion};

use super::super::*;
use super::hostile::{BondFixture, EXPORTER, LOCAL, PEER, refuse};
use crate::bonds::testing::{BY_TICKET, BondNetwork, SECOND, group, key};
use crate::keys::WriteAccess;

#[test]
fn members_bond_once_both_accept_each_others_ticket() {
    let mut net = BondNetwork::with_groups(1, 3, &[BY_TICKET]);
    net.admit(0, 1, false);
    net.run(SECOND * 2);
    assert!(net.are_bonded(BY_TICKET, 0, 2) && net.are_bonded(BY_TICKET, 1, 2));
    assert!(!net.is_bonded(0, BY_TICKET, 1) && !net.is_bonded(1, BY_TICKET, 0));
    let refused = |net: &BondNetwork, index: usize, expected| {
        let events = &net.node(index).events;
        let is_expected =
            |event: &Event| matches!(event, Event::Refused { reason, .. } if *reason == expected);
        events.iter().any(is_expected)
    };
    assert!(refused(&net, 1, BondRefusal::TicketRejected));
    // A new ticket admits the peer quickly, even after a long period of rejections.
    net.run(SECOND * 200);
    net.admit(0, 1, true);
    net.run(SECOND * 6);
    assert!(net.are_bonded(BY_TICKET, 0, 1));
    // An expired ticket ends the bond at both ends.
    net.admit(1, 0, false);
    net.run(SECOND / 4);
    assert!(!net.is_bonded(0, BY_TICKET, 1) && !net.is_bonded(1, BY_TICKET, 0));
    assert!(refused(&net, 1, BondRefusal::NoTicket));
}

/// Returns two linked nodes, of which node 1 is in the group that requires tickets. An offer times
/// out after 500 ms.
fn linked() -> BondNetwork {
    let mut net = BondNetwork::new(1, 2);
    net.config.handshake_timeout = SECOND / 2;
    for index in 0..2 {
        net.start(index);
        net.join(index, 1, 1);
    }
    net.join(1, BY_TICKET, BY_TICKET);
    net.run(SECOND);
    net
}

/// Lets node 0 offer a bond and then reject the ticket of node 1, and asserts that no bond remains.
/// Repeats this with delays of up to 1.5 s between the offer and the rejection.
fn assert_rejection_withdraws_offer(peer_pauses_for: Duration) {
    for millis in (0..1_500).step_by(10) {
        let mut net = linked();
        net.pause(1, peer_pauses_for);
        net.join(0, BY_TICKET, BY_TICKET);
        net.run(Duration::from_millis(millis));
        net.admit(0, 1, false);
        net.run(SECOND * 2);
        let bonds = [(0, 1), (1, 0)].map(|(at, with)| net.is_bonded(at, BY_TICKET, with));
        assert_eq!(bonds, [false; 2], "rejected after {millis} ms");
    }
}

#[test]
fn held_offer_is_withdrawn_if_the_ticket_is_rejected() {
    assert_rejection_withdraws_offer(Duration::ZERO);
}

#[test]
fn timed_out_offer_is_withdrawn_if_the_ticket_is_rejected() {
    assert_rejection_withdraws_offer(SECOND);
}

#[test]
fn node_that_leaves_with_a_held_offer_bonds_immediately_after_rejoining() {
    for millis in 0..100 {
        let mut net = linked();
        net.join(0, BY_TICKET, BY_TICKET);
        net.run(Duration::from_millis(millis));
        net.leave(1, BY_TICKET);
        net.join(1, BY_TICKET, BY_TICKET);
        net.run(SECOND / 4);
        assert!(net.are_bonded(BY_TICKET, 0, 1), "left after {millis} ms");
    }
}

/// Asserts that a peer which knows the group key is admitted only with a valid ticket.
fn assert_ticket_is_required(config: Config) {
    let offer = |config: Config| {
        let mut peer = BondFixture::of(PEER, config);
        peer.input(Input::LinkOpened {
            link: LinkId(1),
            peer: LOCAL,
            incarnation: Incarnation::from_bytes([1; 16]),
            side: Side::Dialer,
            exporter: EXPORTER,
            version: WireVersion::LATEST,
        });
        let groups = [group(1)].into();
        peer.input(Input::Peer {
            peer: LOCAL,
            groups,
            leaf_in: [].into(),
        });
        peer.sent_items()
    };
    let offer = offer(config.clone());
    let mut case = BondFixture::of(LOCAL, config);
    case.input(Input::Left(group(1)));
    case.input(Input::Joined {
        group: group(1),
        key: key(1),
        access: WriteAccess::Open,
        requires_ticket: true,
    });
    case.open(1, PEER, 1, EXPORTER);
    case.receive(&offer);
    assert_eq!(
        case.sent_items(),
        [],
        "the ticket has not been validated yet"
    );
    let admitted = |is_admitted| Input::Admitted {
        group: group(1),
        peer: PEER,
        is_admitted,
    };
    case.input(admitted(Some(false)));
    assert_eq!(
        case.sent_items(),
        [refuse(1, CloseCode::GROUP_TICKET_REJECTED)]
    );
    case.receive(&offer);
    assert_eq!(
        case.sent_items(),
        [refuse(1, CloseCode::GROUP_TICKET_REJECTED)]
    );
    assert_eq!(case.driver.machine.topology(group(1)).count(), 0);
    // The offer is held during the validation, and accepted afterwards.
    case.input(admitted(None));
    case.receive(&offer);
    assert_eq!(case.sent_items(), []);
    case.input(admitted(Some(true)));
    assert!(matches!(
        case.sent_items()[..],
        [Item::Offer { reply: true, .. }]
    ));
}

#[test]
fn peer_with_the_key_but_no_ticket_is_rejected() {
    assert_ticket_is_required(Config::default());
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::{Mutant, assert_noticed};
    let noticed_by: [smalti_base::MutantTest<Config>; 1] = [(
        Mutant::TicketNotRequired,
        assert_ticket_is_required,
        "the ticket has not been validated yet",
    )];
    assert_noticed(&noticed_by, |mutant| Config {
        mutant: Some(mutant),
        ..Config::default()
    });
}
