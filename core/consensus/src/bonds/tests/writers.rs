//! Tests of write proofs, with one state machine against a scripted peer.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Incarnation, PeerId, Signature};
use smalti_base::testing::Driver;
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side};

use super::super::link::{WASTED_OFFERS_MAX, WRITE_PROOF_COST};
use super::super::messages::FrameBuilder;
use super::super::proof::{ChannelBinding, ProofKey, WriteGuard};
use super::super::*;
use crate::bonds::testing::{BondNetwork, SECOND, group, key};
use crate::keys::{WriteAccess, WriteKey};
use crate::testing::{BondsNode, instant_transport};

const LOCAL: PeerId = PeerId::from_bytes([5; 32]);
const PEER: PeerId = PeerId::from_bytes([9; 32]);
const EXPORTER: [u8; 32] = [7; 32];
const ENDS: ChannelBinding = ChannelBinding {
    exporter: EXPORTER,
    dialer: PEER,
    acceptor: LOCAL,
};
const NOT_PROVED: CloseCode = CloseCode::GROUP_WRITE_NOT_PROVED;

fn write_key() -> WriteKey {
    WriteKey::from_bytes([1; 32])
}

fn writer() -> WriteAccess {
    WriteAccess::Writer(write_key())
}

fn reader() -> WriteAccess {
    WriteAccess::Reader(write_key().verifier())
}

/// A state machine in group 1, with a link that the peer has opened.
struct WriterFixture {
    driver: Driver<BondsNode>,
    access: WriteAccess,
}

impl WriterFixture {
    fn new(access: WriteAccess) -> Self {
        let node = BondsNode::new(LOCAL, Config::default(), ChaCha8Rng::seed_from_u64(1));
        let mut driver = Driver::new(node, Instant::from_nanos(1));
        driver.responder = instant_transport;
        let mut case = Self { driver, access };
        case.join();
        case.driver.input(Input::LinkOpened {
            link: LinkId(1),
            peer: PEER,
            incarnation: Incarnation::from_bytes([1; 16]),
            side: Side::Acceptor,
            exporter: EXPORTER,
        });
        case
    }

    fn join(&mut self) -> Vec<Output> {
        self.driver.input(Input::Joined {
            group: group(1),
            key: key(1),
            access: self.access.clone(),
            requires_ticket: false,
        })
    }

    fn receive(&mut self, items: &[Item]) -> Reaction {
        let mut frame = FrameBuilder::new();
        for item in items {
            frame.push(item.clone());
        }
        let frame = frame.finish().body();
        let link = LinkId(1);
        let mut reaction = Reaction::default();
        for output in self.driver.input(Input::Frame { link, frame }) {
            match output {
                Output::Send { frame, .. } => reaction.sent.extend(decode(&frame.body()).unwrap()),
                Output::Event(Event::Bonded { may_write, .. }) => reaction.bonded = Some(may_write),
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
    /// Whether the peer may write, if a bond was established.
    bonded: Option<bool>,
    refused: Option<BondRefusal>,
    closed: Option<CloseCode>,
}

/// Returns an offer from the peer with the given write proof.
fn offer(write: Option<Signature>) -> Item {
    Item::Offer {
        group: group(1),
        proof: ProofKey::new(&key(1)).prove(Side::Dialer, group(1), &ENDS),
        reply: false,
        write,
    }
}

fn proof(access: &WriteAccess, side: Side, of: u8, ends: &ChannelBinding) -> Option<Signature> {
    WriteGuard::new(access).prove(side, group(of), ends)
}

fn good() -> Option<Signature> {
    proof(&writer(), Side::Dialer, 1, &ENDS)
}

/// Returns a write proof that was signed with another key.
fn wrong() -> Option<Signature> {
    let other = WriteAccess::Writer(WriteKey::from_bytes([2; 32]));
    proof(&other, Side::Dialer, 1, &ENDS)
}

#[test]
fn bond_reports_whether_the_peer_may_write() {
    for access in [writer(), reader()] {
        for (write, may_write) in [(good(), true), (None, false)] {
            let reaction = WriterFixture::new(access.clone()).receive(&[offer(write)]);
            assert_eq!(reaction.bonded, Some(may_write), "{access:?}");
        }
    }
    // A group without a write key requires no write proof and accepts none.
    let reaction = WriterFixture::new(WriteAccess::Open).receive(&[offer(None)]);
    assert_eq!(reaction.bonded, Some(true));
    let reaction = WriterFixture::new(WriteAccess::Open).receive(&[offer(good())]);
    assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
}

#[test]
fn a_node_proves_that_it_may_write_on_its_own_side_of_the_link() {
    let own = |access: WriteAccess| {
        let sent = WriterFixture::new(access).receive(&[offer(None)]).sent;
        let offers = sent.into_iter().find_map(|item| match item {
            Item::Offer { write, .. } => Some(write),
            _ => None,
        });
        offers.expect("the node replies with an offer")
    };
    let proved = own(writer());
    assert!(proved.is_some());
    let guard = WriteGuard::new(&reader());
    assert!(guard.verify(Side::Acceptor, group(1), &ENDS, proved.as_ref()));
    // A reflected proof is invalid.
    let reaction = WriterFixture::new(writer()).receive(&[offer(proved)]);
    assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
    assert_eq!(own(reader()), None);
    assert_eq!(own(WriteAccess::Open), None);
}

#[test]
fn wrong_proofs_are_refused_and_then_end_the_link() {
    let another_link = ChannelBinding {
        exporter: [8; 32],
        ..ENDS
    };
    let wrong = [
        wrong(),
        proof(&writer(), Side::Dialer, 2, &ENDS),
        proof(&writer(), Side::Acceptor, 1, &ENDS),
        proof(&writer(), Side::Dialer, 1, &another_link),
    ];
    for access in [writer(), reader()] {
        for write in wrong {
            let mut case = WriterFixture::new(access.clone());
            let reaction = case.receive(&[offer(write)]);
            assert_eq!(reaction.bonded, None);
            assert_eq!(reaction.refused, Some(BondRefusal::InvalidWriteProof));
            let (of, code) = (group(1), NOT_PROVED);
            assert_eq!(reaction.sent, [Item::Refuse { group: of, code }]);
            assert_eq!(case.receive(&[offer(write)]).closed, Some(NOT_PROVED));
        }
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
            WriterFixture::new(reader())
                .receive(&mistakes)
                .closed
                .is_some()
        );
    }
}

#[test]
fn peer_with_an_invalid_write_proof_can_still_bond_as_a_reader() {
    let mut case = WriterFixture::new(reader());
    case.receive(&[offer(wrong())]);
    assert_eq!(case.receive(&[offer(None)]).bonded, Some(false));
}

#[test]
fn write_access_of_a_bond_cannot_change() {
    for (first, second) in [(None, good()), (good(), None), (good(), wrong())] {
        let mut case = WriterFixture::new(reader());
        case.receive(&[offer(first)]);
        assert_eq!(
            case.receive(&[offer(first)]).closed,
            None,
            "a repeated offer is accepted"
        );
        assert_eq!(case.receive(&[offer(second)]).closed, Some(NOT_PROVED));
    }
    // A peer that departs may return with another write access.
    let mut case = WriterFixture::new(reader());
    for (write, may_write) in [(None, false), (good(), true), (None, false)] {
        let reaction = case.receive(&[offer(write), Item::Depart(group(1))]);
        assert_eq!((reaction.bonded, reaction.closed), (Some(may_write), None));
    }
    // This node may also rejoin with another write access, and then creates a new proof.
    case.receive(&[offer(None)]);
    for (access, proves) in [(writer(), true), (reader(), false), (writer(), true)] {
        case.driver.input(Input::Left(group(1)));
        case.access = access;
        case.join();
        let reaction = case.receive(&[offer(good())]);
        assert_eq!(reaction.bonded, Some(true));
        let own =
            |item: &Item| matches!(item, Item::Offer { write, .. } if write.is_some() == proves);
        assert!(reaction.sent.iter().any(own), "{reaction:?}");
    }
}

#[test]
fn signature_verifications_are_rate_limited() {
    let depart = || Item::Depart(group(1));
    let right = vec![offer(good()), depart()];
    // Two consecutive invalid proofs would close the link, so insert a valid offer.
    let wrong = vec![offer(wrong()), offer(None), depart()];
    for again in [right, wrong] {
        let mut case = WriterFixture::new(reader());
        let times =
            (0..=WASTED_OFFERS_MAX / WRITE_PROOF_COST + 1).map(|_| case.receive(&again).closed);
        let closed: Vec<_> = times.flatten().collect();
        assert_eq!(closed, [CloseCode::TOO_MANY]);
    }
}

#[test]
fn write_violation_closes_the_link() {
    let violation = Input::WriteViolation {
        group: group(1),
        peer: PEER,
    };
    let closes = |outputs: &[Output]| {
        let code = CloseCode::GROUP_NOT_WRITER;
        let mut outputs = outputs.iter();
        outputs.any(|output| matches!(output, Output::Close { code: of, .. } if *of == code))
    };
    let mut case = WriterFixture::new(reader());
    case.receive(&[offer(None)]);
    assert!(closes(&case.driver.input(violation)));
    assert_eq!(case.driver.machine.stats().violations, 1);
    // The bond may have ended since.
    let mut case = WriterFixture::new(reader());
    case.receive(&[offer(None), Item::Depart(group(1))]);
    let late = Input::WriteViolation {
        group: group(1),
        peer: PEER,
    };
    assert!(!closes(&case.driver.input(late)));
}

#[test]
fn writer_and_reader_bond_in_either_dial_direction() {
    let mut net = BondNetwork::new(1, 3);
    for index in 0..3 {
        net.start(index);
        net.join_with(index, 1, 1, if index == 1 { reader() } else { writer() });
    }
    net.run(SECOND * 5);
    for (at, with) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let bonded = Event::Bonded {
            group: group(1),
            peer: net.ids[with],
            may_write: with != 1,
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
