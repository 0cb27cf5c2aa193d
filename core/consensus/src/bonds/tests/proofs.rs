//! Tests that genuine proofs cannot be reflected or replayed.

use smalti_base::id::{Incarnation, PeerId};
use smalti_base::wire::{Side, WireVersion};

use super::super::*;
use super::hostile::{BondFixture, EXPORTER, LOCAL, NOT_PROVED, PEER, refuse};
use crate::bonds::testing::group;

/// Returns the offer that the state machine sends to `peer` for group 1.
fn offer_to(case: &mut BondFixture, peer: PeerId) -> Vec<Item> {
    let groups = [group(1)].into();
    case.input(Input::Peer {
        peer,
        groups,
        leaf_in: [].into(),
    });
    let sent = case.sent_items();
    assert!(matches!(sent[..], [Item::Offer { reply: false, .. }]));
    sent
}

/// Asserts that the state machine refuses `offer` because of an invalid proof.
fn assert_refused(mut case: BondFixture, offer: &[Item]) {
    case.receive(offer);
    assert_eq!(
        case.sent_items(),
        [refuse(1, NOT_PROVED)],
        "the proof is refused"
    );
    assert_eq!(case.driver.machine.stats().wrong_proofs, 1);
}

fn own_proof_is_refused(config: Config) {
    let mut case = BondFixture::of(LOCAL, config);
    case.open(1, PEER, 1, EXPORTER);
    let offer = offer_to(&mut case, PEER);
    assert_refused(case, &offer);
}

fn proof_of_another_connection_is_refused(config: Config) {
    let mut peer = BondFixture::of(PEER, config.clone());
    peer.input(Input::LinkOpened {
        link: LinkId(1),
        peer: LOCAL,
        incarnation: Incarnation::from_bytes([1; 16]),
        side: Side::Dialer,
        exporter: [8; 32],
        version: WireVersion::LATEST,
    });
    let offer = offer_to(&mut peer, LOCAL);
    let mut case = BondFixture::of(LOCAL, config);
    case.open(1, PEER, 1, EXPORTER);
    assert_refused(case, &offer);
}

#[test]
fn reflected_proof_is_refused() {
    own_proof_is_refused(Config::default());
}

#[test]
fn proof_replayed_on_another_connection_is_refused() {
    proof_of_another_connection_is_refused(Config::default());
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::{Mutant, assert_noticed};
    let noticed_by: [smalti_base::MutantTest<Config>; 2] = [
        (
            Mutant::ProofOfEitherEnd,
            own_proof_is_refused,
            "the proof is refused",
        ),
        (
            Mutant::ProofOfAnyLink,
            proof_of_another_connection_is_refused,
            "the proof is refused",
        ),
    ];
    assert_noticed(&noticed_by, |mutant| {
        Mutant::enable_on_thread(Some(mutant));
        Config::default()
    });
    Mutant::enable_on_thread(None);
}
