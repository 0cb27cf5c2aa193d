//! Tests of write proofs, with one state machine against a scripted peer.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Incarnation, PeerId, Signature};
use smalti_base::testing::{Adapter, Driver};
use smalti_base::time::Instant;
use smalti_base::wire::{ChannelBinding, CloseCode, Purpose, Side, WireVersion};

use super::super::link::{WASTED_OFFERS_MAX, WRITE_PROOF_COST};
use super::super::messages::FrameBuilder;
use super::super::proof::WriteGuard;
use super::super::*;
use crate::bonds::testing::{BondNetwork, BondsNode, SECOND, group, instant_transport, key};
use crate::keys::{WriteAccess, WriteKey};

const LOCAL: PeerId = PeerId::from_bytes([5; 32]);
const PEER: PeerId = PeerId::from_bytes([9; 32]);
const EXPORTER: [u8; 32] = [7; 32];
/// The connection as the peer sees it.
const ENDS: ChannelBinding = ChannelBinding {
    exporter: EXPORTER,
    local: PEER,
    peer: LOCAL,
};
const NOT_PROVED: CloseCode = CloseCode::GROUP_WRITE_NOT_PROVED;

fn write_key() -> WriteKey {
    WriteKey::from_bytes([1; 32])
}

fn writer() -> WriteAccess {
    WriteAccess::Writer(write_key())
}

/// A state machine in group 1, with a link that the peer has opened.
struct WriterFixture {
    driver: Driver<BondsNode>,
}

impl WriterFixture {
    fn new(access: WriteAccess) -> Self {
        Self::with_config(access, Config::default())
    }

    fn with_config(access: WriteAccess, config: Config) -> Self {
        let node = BondsNode::new(LOCAL, config, ChaCha8Rng::seed_from_u64(1));
        let mut driver = Driver::new(node, Instant::from_nanos(1));
        driver.responder = instant_transport;
        driver.input(Input::Joined {
            group: group(1),
            key: key(1),
            access,
            requires_ticket: false,
        });
        driver.input(Input::LinkOpened {
            link: LinkId(1),
            peer: PEER,
            incarnation: Incarnation::from_bytes([1; 16]),
            side: Side::Acceptor,
            exporter: EXPORTER,
            version: WireVersion::LATEST,
        });
        Self { driver }
    }

    fn receive(&mut self, items: &[Item]) -> Reaction {
        let mut frame = FrameBuilder::new();
        for item in items {
            frame.push(item.clone());
        }
        let frame = frame.finish().body();
        let link = LinkId(1);
        let mut reaction = Reaction::default();
        for output in self.driver.input(Input::Frame {
            stream: LinkStream::Control,
            link,
            frame,
        }) {
            match output {
                Output::Send { frame, .. } => reaction.sent.extend(decode(&frame.body()).unwrap()),
                Output::Event(Event::Bonded { .. }) => reaction.is_bonded = true,
                Output::Event(Event::Refused { reason, .. }) => reaction.refused = Some(reason),
                Output::Close { code, .. } => reaction.closed = Some(code),
                _ => {}
            }
        }
        reaction
    }
}

/// The state machine's reaction to a frame from the peer.
#[derive(Debug, Default)]
struct Reaction {
    sent: Vec<Item>,
    is_bonded: bool,
    refused: Option<BondRefusal>,
    closed: Option<CloseCode>,
}

/// Returns an offer from the peer with the given write proof.
fn offer(write: Option<Signature>) -> Item {
    let transcript = ENDS.local_transcript(Purpose::Bond(group(1)));
    Item::Offer {
        group: group(1),
        proof: key(1).proof_key().prove(&transcript),
        reply: false,
        write,
    }
}

fn proof(access: &WriteAccess, of: u8, ends: &ChannelBinding) -> Option<Signature> {
    WriteGuard::new(access).prove(&ends.local_transcript(Purpose::Bond(group(of))))
}

fn good() -> Option<Signature> {
    proof(&writer(), 1, &ENDS)
}

/// Returns a write proof that was signed with another key.
fn wrong() -> Option<Signature> {
    let other = WriteAccess::Writer(WriteKey::from_bytes([2; 32]));
    proof(&other, 1, &ENDS)
}

fn peer_without_the_write_key_gets_no_bond(config: Config) {
    let mut case = WriterFixture::with_config(writer(), config);
    let reaction = case.receive(&[offer(None)]);
    assert!(!reaction.is_bonded, "the bond is refused");
    assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
    let group = group(1);
    let code = NOT_PROVED;
    assert_eq!(reaction.sent, [Item::Refuse { group, code }]);
    assert!(case.receive(&[offer(good())]).is_bonded);
}

#[test]
fn bond_requires_the_proof_of_the_write_key() {
    peer_without_the_write_key_gets_no_bond(Config::default());
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::{Mutant, assert_noticed};
    let noticed_by: [smalti_base::MutantTest<Config>; 1] = [(
        Mutant::WriteProofNotRequired,
        peer_without_the_write_key_gets_no_bond,
        "the bond is refused",
    )];
    assert_noticed(&noticed_by, |mutant| Config {
        mutant: Some(mutant),
        ..Config::default()
    });
}

#[test]
fn group_without_a_write_key_requires_no_write_proof_and_accepts_none() {
    let reaction = WriterFixture::new(WriteAccess::Open).receive(&[offer(None)]);
    assert!(reaction.is_bonded);
    let reaction = WriterFixture::new(WriteAccess::Open).receive(&[offer(good())]);
    assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
}

#[test]
fn a_node_proves_the_write_key_on_its_own_side_of_the_link() {
    let own = |access: WriteAccess, write| {
        let sent = WriterFixture::new(access).receive(&[offer(write)]).sent;
        let offers = sent.into_iter().find_map(|item| match item {
            Item::Offer { write, .. } => Some(write),
            _ => None,
        });
        offers.expect("the node replies with an offer")
    };
    let proved = own(writer(), good());
    assert!(proved.is_some());
    let guard = WriteGuard::new(&writer());
    let transcript = ENDS.peer_transcript(Purpose::Bond(group(1)));
    assert!(guard.verify(&transcript, proved.as_ref()));
    // A reflected proof is invalid.
    let reaction = WriterFixture::new(writer()).receive(&[offer(proved)]);
    assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
    assert_eq!(own(WriteAccess::Open, None), None);
}

#[test]
fn wrong_proofs_are_refused_and_then_end_the_link() {
    let another_link = ChannelBinding {
        exporter: [8; 32],
        ..ENDS
    };
    let wrong = [
        wrong(),
        None,
        proof(&writer(), 2, &ENDS),
        proof(&writer(), 1, &ENDS.reversed()),
        proof(&writer(), 1, &another_link),
    ];
    for write in wrong {
        let mut case = WriterFixture::new(writer());
        let reaction = case.receive(&[offer(write)]);
        assert!(!reaction.is_bonded);
        assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
        let of = group(1);
        let code = NOT_PROVED;
        assert_eq!(reaction.sent, [Item::Refuse { group: of, code }]);
        assert_eq!(case.receive(&[offer(write)]).closed, Some(NOT_PROVED));
    }
    // Two invalid proofs of different kinds also close the link, in either order.
    let wrong_key = Item::Offer {
        group: group(1),
        proof: [0; 32],
        reply: false,
        write: None,
    };
    for mistakes in [
        [offer(wrong[0]), wrong_key.clone()],
        [wrong_key, offer(wrong[0])],
    ] {
        assert!(
            WriterFixture::new(writer())
                .receive(&mistakes)
                .closed
                .is_some()
        );
    }
}

#[test]
fn write_proof_of_a_bond_cannot_change() {
    for second in [None, wrong()] {
        let mut case = WriterFixture::new(writer());
        case.receive(&[offer(good())]);
        assert_eq!(
            case.receive(&[offer(good())]).closed,
            None,
            "a repeated offer is accepted"
        );
        assert_eq!(case.receive(&[offer(second)]).closed, Some(NOT_PROVED));
    }
    // A peer that has departed must prove the write key again.
    let mut case = WriterFixture::new(writer());
    let reaction = case.receive(&[offer(good()), Item::Depart(group(1))]);
    assert!(reaction.is_bonded);
    assert!(!case.receive(&[offer(None)]).is_bonded);
}

#[test]
fn signature_verifications_are_rate_limited() {
    let depart = || Item::Depart(group(1));
    let right = vec![offer(good()), depart()];
    // Two consecutive invalid proofs would close the link, so insert a valid offer.
    let wrong = vec![offer(wrong()), offer(good()), depart()];
    for again in [right, wrong] {
        let mut case = WriterFixture::new(writer());
        let times =
            (0..=WASTED_OFFERS_MAX / WRITE_PROOF_COST + 1).map(|_| case.receive(&again).closed);
        let closed: Vec<_> = times.flatten().collect();
        assert_eq!(closed, [CloseCode::TOO_MANY]);
    }
}

#[test]
fn holders_of_the_write_key_bond_in_either_dial_direction() {
    let mut net = BondNetwork::new(1, 3);
    for index in 0..3 {
        net.start(index);
        net.join_with(index, 1, 1, writer());
    }
    net.run(SECOND * 5);
    for (at, with) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let bonded = Event::Bonded {
            group: group(1),
            peer: net.ids[with],
            version: WireVersion::LATEST,
        };
        assert_eq!(
            net.node(at)
                .events
                .iter()
                .filter(|it| **it == bonded)
                .count(),
            1
        );
    }
}
