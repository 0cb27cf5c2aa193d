//! Tests one state machine against a scripted peer.

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{ChannelBinding, CloseCode, Purpose, Side, WireVersion};

use super::super::link::WASTED_OFFERS_MAX;
use super::super::machine::GUESTS_MAX;
use super::super::messages::FrameBuilder;
use super::super::transmitter::FRAMES_IN_FLIGHT_MAX;
use super::super::*;
use crate::bonds::testing::{BondsNode, SECOND, group, key};
use crate::keys::WriteAccess;
use crate::messages::Priority;

pub(super) const LOCAL: PeerId = PeerId::from_bytes([5; 32]);
pub(super) const PEER: PeerId = PeerId::from_bytes([9; 32]);
pub(super) const EXPORTER: [u8; 32] = [7; 32];

/// A state machine that is in groups 1 and 2, and its outputs.
pub(super) struct BondFixture {
    pub(super) driver: Driver<BondsNode>,
    outputs: Vec<Output>,
}

impl BondFixture {
    fn new() -> Self {
        Self::of(LOCAL, Config::default())
    }

    /// Creates the state machine of the node `local`.
    pub(super) fn of(local: PeerId, config: Config) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(1);
        let mut case = Self {
            driver: Driver::new(BondsNode::new(local, config, rng), Instant::from_nanos(1)),
            outputs: Vec::new(),
        };
        for number in [1, 2] {
            case.input(Input::Joined {
                group: group(number),
                key: key(number),
                access: WriteAccess::Open,
                requires_ticket: false,
            });
        }
        case
    }

    /// Returns a fixture with a link that the peer has opened.
    fn linked() -> Self {
        let mut case = Self::new();
        case.open(1, PEER, 1, EXPORTER);
        case
    }

    /// Returns a fixture with a bond in group 1.
    pub(super) fn bonded() -> Self {
        let mut case = Self::linked();
        case.receive(&[offer(1, 1)]);
        assert_eq!(
            case.events(),
            [Event::Bonded {
                group: group(1),
                peer: PEER,
                version: WireVersion::LATEST
            }]
        );
        case
    }

    pub(super) fn open(&mut self, link: u64, peer: PeerId, incarnation: u8, exporter: [u8; 32]) {
        self.input(Input::LinkOpened {
            link: LinkId(link),
            peer,
            incarnation: Incarnation::from_bytes([incarnation; 16]),
            side: Side::Acceptor,
            exporter,
            version: WireVersion::LATEST,
        });
    }

    /// Opens a link that this node has dialed.
    fn dialled(&mut self, link: u64, peer: PeerId) {
        self.input(Input::LinkOpened {
            link: LinkId(link),
            peer,
            incarnation: Incarnation::from_bytes([1; 16]),
            side: Side::Dialer,
            exporter: EXPORTER,
            version: WireVersion::LATEST,
        });
    }

    pub(super) fn input(&mut self, input: Input) {
        self.outputs.extend(self.driver.input(input));
    }

    pub(super) fn receive(&mut self, items: &[Item]) {
        self.receive_on(1, items);
    }

    fn receive_on(&mut self, link: u64, items: &[Item]) {
        let frame = frame(items);
        let link = LinkId(link);
        self.input(Input::Frame {
            stream: LinkStream::Control,
            link,
            frame,
        });
    }

    /// Returns the items that were sent since the last call. The transport accepts every frame.
    pub(super) fn sent_items(&mut self) -> Vec<Item> {
        let mut sent_items = Vec::new();
        loop {
            let sent: Vec<_> = self
                .outputs
                .extract_if(.., |output| matches!(output, Output::Send { .. }))
                .collect();
            if sent.is_empty() {
                return sent_items;
            }
            for output in sent {
                if let Output::Send {
                    link,
                    stream,
                    frame,
                } = output
                {
                    sent_items.extend(decode(&frame.body()).unwrap());
                    self.input(Input::Sent(link, stream));
                }
            }
        }
    }

    fn events(&mut self) -> Vec<Event> {
        let events = self
            .outputs
            .extract_if(.., |output| matches!(output, Output::Event(_)));
        events
            .map(|output| match output {
                Output::Event(event) => event,
                other => panic!("{other:?}"),
            })
            .collect()
    }

    pub(super) fn closed(&self) -> Option<(LinkId, CloseCode, bool)> {
        self.outputs.iter().find_map(|output| match output {
            Output::Close {
                link,
                code,
                immediate,
            } => Some((*link, *code, *immediate)),
            _ => None,
        })
    }

    fn assert_violation(&self, code: CloseCode) {
        assert_eq!(self.closed(), Some((LinkId(1), code, true)));
        assert_eq!(self.driver.machine.stats().violations, 1);
        assert_eq!(self.driver.machine.links(), 0);
    }

    /// Advances the time and handles all timeouts.
    pub(super) fn advance(&mut self, time: Duration) {
        let outputs = self.driver.advance(time).into_iter();
        self.outputs.extend(outputs.map(|(_, output)| output));
    }
}

fn frame(items: &[Item]) -> Bytes {
    let mut builder = FrameBuilder::new();
    for item in items {
        builder.push(item.clone());
    }
    builder.finish().body()
}

/// Returns the connection as the peer sees it.
fn ends() -> ChannelBinding {
    ChannelBinding {
        exporter: EXPORTER,
        local: PEER,
        peer: LOCAL,
    }
}

/// Returns the peer's offer for group `number`, with a proof of key `with_key`.
pub(super) fn offer(number: u8, with_key: u8) -> Item {
    offer_on(&ends(), number, with_key)
}

fn offer_on(ends: &ChannelBinding, number: u8, with_key: u8) -> Item {
    let transcript = ends.local_transcript(Purpose::Bond(group(number)));
    let proof = key(with_key).proof_key().prove(&transcript);
    Item::Offer {
        group: group(number),
        proof,
        reply: false,
        write: None,
    }
}

/// Returns the same offer as [`offer`], marked as a reply.
fn answer(number: u8, with_key: u8) -> Item {
    let Item::Offer { group, proof, .. } = offer(number, with_key) else {
        unreachable!("`offer` returns an offer");
    };
    Item::Offer {
        group,
        proof,
        reply: true,
        write: None,
    }
}

pub(super) fn refuse(number: u8, code: CloseCode) -> Item {
    let group = group(number);
    Item::Refuse { group, code }
}

pub(super) fn message(number: u8) -> Item {
    Item::Message {
        group: group(number),
        payload: Bytes::from_static(b"payload"),
    }
}

pub(super) const NOT_PROVED: CloseCode = CloseCode::GROUP_NOT_PROVED;
const NOT_MEMBER: CloseCode = CloseCode::GROUP_NOT_MEMBER;

#[test]
fn offer_is_answered_with_the_local_proof() {
    let mut case = BondFixture::bonded();
    let sent_items = case.sent_items();
    let [
        Item::Offer {
            group: of,
            proof,
            reply: true,
            write: None,
        },
    ] = sent_items[..]
    else {
        panic!("{sent_items:?}");
    };
    assert_eq!(of, group(1));
    let transcript = ends().peer_transcript(Purpose::Bond(of));
    assert!(key(1).proof_key().verify(&transcript, &proof));
    case.receive(&[message(1)]);
    assert!(matches!(
        &case.outputs[..],
        [Output::Message { peer: PEER, .. }]
    ));
}

#[test]
fn proofs_for_another_link_are_refused() {
    let replayed = ChannelBinding {
        exporter: [8; 32],
        ..ends()
    };
    let third = ChannelBinding {
        local: PeerId::from_bytes([3; 32]),
        ..ends()
    };
    let offers = [
        ("another key", offer(1, 3)),
        ("the key of another shared group", offer(1, 2)),
        (
            "replayed from another connection",
            offer_on(&replayed, 1, 1),
        ),
        ("reflected", offer_on(&ends().reversed(), 1, 1)),
        ("created by a third node", offer_on(&third, 1, 1)),
    ];
    for (description, offer) in offers {
        let mut case = BondFixture::linked();
        case.receive(std::slice::from_ref(&offer));
        assert_eq!(case.sent_items(), [refuse(1, NOT_PROVED)], "{description}");
        let reason = BondRefusal::InvalidProof;
        let refused = Event::Refused {
            group: group(1),
            peer: PEER,
            reason,
        };
        assert_eq!(case.events(), [refused], "{description}");
        assert_eq!(case.driver.machine.stats().wrong_proofs, 1);
        // The other group is not affected.
        case.receive(&[self::offer(2, 2), message(2)]);
        let bonded = Event::Bonded {
            group: group(2),
            peer: PEER,
            version: WireVersion::LATEST,
        };
        assert_eq!(case.events(), [bonded], "{description}");
        assert_eq!(case.closed(), None, "{description}");
        // A second invalid proof closes the link.
        case.receive(&[offer]);
        case.assert_violation(NOT_PROVED);
    }
}

#[test]
fn a_bond_is_lost_with_a_wrong_proof() {
    let mut case = BondFixture::bonded();
    case.receive(&[offer(1, 3), message(1)]);
    let events = case.events();
    let group = group(1);
    let peer = PEER;
    let reason = BondRefusal::InvalidProof;
    let lost = Event::Unbonded {
        group,
        peer,
        reason: UnbondReason::Refused(reason),
    };
    assert_eq!(
        events,
        [
            lost,
            Event::Refused {
                group,
                peer,
                reason
            }
        ]
    );
    assert_eq!(case.driver.machine.stats().stray, 1);
}

#[test]
fn offer_for_an_unknown_group_is_refused() {
    let mut case = BondFixture::linked();
    case.receive(&[offer(7, 7), offer(1, 1)]);
    let sent_items = case.sent_items();
    assert!(
        sent_items.contains(&refuse(7, NOT_MEMBER)),
        "{sent_items:?}"
    );
    assert_eq!(
        case.events(),
        [Event::Bonded {
            group: group(1),
            peer: PEER,
            version: WireVersion::LATEST
        }]
    );
    assert_eq!(case.driver.machine.stats().not_member, 1);
}

#[test]
fn bonds_are_offered_only_in_shared_groups() {
    let mut case = BondFixture::linked();
    assert_eq!(case.sent_items(), []);
    // This node offers no bond in a group that only the peer is in.
    let groups = [group(7)].into();
    case.input(Input::Peer {
        peer: PEER,
        groups,
        leaf_in: [].into(),
    });
    assert_eq!(case.sent_items(), []);
    let groups = [group(2), group(7)].into();
    case.input(Input::Peer {
        peer: PEER,
        groups,
        leaf_in: [].into(),
    });
    let sent_items = case.sent_items();
    assert!(
        matches!(sent_items[..], [Item::Offer { group: of, .. }] if of == group(2)),
        "{sent_items:?}"
    );
}

#[test]
fn malformed_frame_closes_the_link_and_delivers_nothing() {
    let good = frame(&[message(1)]);
    let cut = good.slice(..good.len() - 1);
    let followed = Bytes::from([&good[..], &[0xff]].concat());
    for garbage in [Bytes::from_static(&[0xff; 40]), cut, followed] {
        let mut case = BondFixture::bonded();
        case.sent_items();
        case.input(Input::Frame {
            stream: LinkStream::Control,
            link: LinkId(1),
            frame: garbage,
        });
        case.assert_violation(CloseCode::PROTOCOL_VIOLATION);
        let reason = UnbondReason::Violation(CloseCode::PROTOCOL_VIOLATION);
        assert_eq!(
            case.events(),
            [Event::Unbonded {
                group: group(1),
                peer: PEER,
                reason
            }]
        );
        let is_message = |output: &Output| matches!(output, Output::Message { .. });
        assert!(!case.outputs.iter().any(is_message));
    }
}

#[test]
fn undecodable_message_closes_the_link() {
    let mut case = BondFixture::bonded();
    case.input(Input::Undecodable {
        group: group(2),
        peer: PEER,
    });
    assert_eq!(case.closed(), None, "the bond does not exist");
    case.input(Input::Undecodable {
        group: group(1),
        peer: PEER,
    });
    case.assert_violation(CloseCode::PROTOCOL_VIOLATION);
}

#[test]
fn messages_before_a_proof_close_the_link() {
    for number in [1, 7] {
        let mut case = BondFixture::linked();
        case.receive(&[message(number)]);
        case.assert_violation(CloseCode::GROUP_NOT_BONDED);
    }
    // A message is tolerated if the peer may not know yet that the bond has ended.
    let mut case = BondFixture::bonded();
    case.input(Input::Left(group(1)));
    case.receive(&[message(1)]);
    assert_eq!(case.closed(), None);
    assert_eq!(case.driver.machine.stats().stray, 1);
    let is_message = |output: &Output| matches!(output, Output::Message { .. });
    assert!(!case.outputs.iter().any(is_message));
}

#[test]
fn unsolicited_reply_establishes_no_bond() {
    let mut case = BondFixture::linked();
    case.receive(&[answer(1, 1)]);
    assert_eq!(case.events(), []);
    assert_eq!(case.sent_items(), []);
}

#[test]
fn repeated_offer_is_answered_but_a_reply_is_not() {
    let mut case = BondFixture::bonded();
    case.sent_items();
    case.receive(&[offer(1, 1)]);
    let sent_items = case.sent_items();
    assert!(
        matches!(sent_items[..], [Item::Offer { reply: true, .. }]),
        "{sent_items:?}"
    );
    case.receive(&[answer(1, 1)]);
    assert_eq!(case.sent_items(), []);
    assert_eq!(case.events(), []);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_flood_of_offers_closes_the_link() {
    type Flood = fn(u32) -> Item;
    let floods: [(&str, Flood); 3] = [
        ("in unknown groups", |i| Item::Offer {
            group: GroupId::from(i.to_string().as_str()),
            proof: [0; 32],
            reply: false,
            write: None,
        }),
        ("in a bonded group", |_| offer(1, 1)),
        ("withdrawn each time", |i| {
            if i % 2 == 0 {
                offer(1, 1)
            } else {
                Item::Depart(group(1))
            }
        }),
    ];
    for (description, flood) in floods {
        let mut case = BondFixture::linked();
        let mut sent_count = 0;
        while case.closed().is_none() {
            let items: Vec<_> = (sent_count..sent_count + 512).map(flood).collect();
            sent_count += 512;
            case.receive(&items);
            assert!(sent_count <= 3 * WASTED_OFFERS_MAX, "{description}");
        }
        case.assert_violation(CloseCode::TOO_MANY);
    }
}

#[test]
fn peer_that_sends_but_never_reads_times_out() {
    let mut case = BondFixture::bonded();
    let frames = |case: &BondFixture| {
        let is_frame = |output: &&Output| matches!(output, Output::Send { .. });
        case.outputs.iter().filter(is_frame).count()
    };
    for number in 0..1_000 {
        case.receive(&[Item::Ping(number)]);
        case.input(Input::Send {
            group: group(1),
            peer: PEER,
            payload: vec![0; 100_000].into(),
            priority: Priority::Normal,
        });
    }
    assert_eq!(frames(&case), 2 * FRAMES_IN_FLIGHT_MAX);
    assert!(
        case.driver.machine.stats().dropped > 500,
        "{:?}",
        case.driver.machine.stats()
    );
    // The peer keeps sending, so only the send timeout can expire.
    for number in 0..12 {
        case.advance(SECOND / 2);
        case.receive(&[Item::Ping(number)]);
    }
    let closed = (LinkId(1), CloseCode::TIMED_OUT, true);
    assert_eq!(case.closed(), Some(closed));
    let reason = UnbondReason::Stalled;
    let lost = Event::Unbonded {
        group: group(1),
        peer: PEER,
        reason,
    };
    assert_eq!(case.events(), [lost]);
}

#[test]
fn missed_heartbeats_end_the_bond_and_the_peer_is_dialled_again() {
    let mut case = BondFixture::bonded();
    let groups = [group(1)].into();
    case.input(Input::Peer {
        peer: PEER,
        groups,
        leaf_in: [].into(),
    });
    case.sent_items();
    for _ in 0..8 {
        case.advance(SECOND / 2);
        let sent_items = case.sent_items();
        assert!(
            sent_items.iter().all(|item| matches!(item, Item::Ping(_))),
            "{sent_items:?}"
        );
    }
    assert_eq!(case.closed(), None);
    case.advance(SECOND * 2);
    let closed = (LinkId(1), CloseCode::TIMED_OUT, true);
    assert_eq!(case.closed(), Some(closed));
    let reason = UnbondReason::HeartbeatTimeout;
    assert_eq!(
        case.events(),
        [Event::Unbonded {
            group: group(1),
            peer: PEER,
            reason
        }]
    );
    let dials = |case: &BondFixture| {
        let is_dial = |output: &&Output| **output == Output::Dial(PEER);
        case.outputs.iter().filter(is_dial).count()
    };
    case.advance(SECOND);
    assert_eq!(dials(&case), 1);
    for times in 2..6 {
        case.input(Input::DialFailed(PEER));
        case.advance(SECOND * 5);
        assert_eq!(dials(&case), times);
    }
}

#[test]
fn unreachable_peer_is_dialed_with_backoff() {
    let mut case = BondFixture::new();
    let groups = [group(1)].into();
    case.input(Input::Peer {
        peer: PEER,
        groups,
        leaf_in: [].into(),
    });
    let mut dials = Vec::new();
    let end = case.driver.now + SECOND * 120;
    while case.driver.now < end {
        while let Some(at) = case
            .outputs
            .iter()
            .position(|output| *output == Output::Dial(PEER))
        {
            case.outputs.remove(at);
            dials.push(case.driver.now);
            assert!(dials.len() < 100, "{dials:?}");
            case.input(Input::DialFailed(PEER));
        }
        case.advance(SECOND / 100);
    }
    assert_eq!(
        dials[0],
        Instant::from_nanos(1),
        "the node with the smaller id dials immediately"
    );
    assert!(
        (25..60).contains(&dials.len()),
        "{} dials in two minutes",
        dials.len()
    );
    let last = dials[dials.len() - 1].since(dials[dials.len() - 2]);
    assert!(last >= SECOND * 2, "{last:?}");
}

#[test]
fn simultaneous_dial_keeps_the_link_of_the_smaller_id() {
    let smaller = PeerId::from_bytes([3; 32]);
    for (peer, ours_stays) in [(PEER, true), (smaller, false)] {
        for ours_first in [true, false] {
            let mut case = BondFixture::new();
            let ours = 1;
            let theirs = 2;
            if ours_first {
                case.dialled(ours, peer);
                case.open(theirs, peer, 1, EXPORTER);
            } else {
                case.open(theirs, peer, 1, EXPORTER);
                case.dialled(ours, peer);
            }
            let loser = LinkId(if ours_stays { theirs } else { ours });
            let closed = (loser, CloseCode::REPLACED, false);
            assert_eq!(case.closed(), Some(closed), "{peer:?}, {ours_first}");
            assert_eq!(case.driver.machine.links(), 1);
        }
    }
}

#[test]
fn a_pong_measures_its_own_ping() {
    let mut case = BondFixture::bonded();
    case.sent_items();
    let mut pings = Vec::new();
    while pings.len() < 2 {
        case.advance(SECOND / 100);
        let sent_items = case.sent_items();
        pings.extend(sent_items.into_iter().filter_map(|item| match item {
            Item::Ping(number) => Some((number, case.driver.now)),
            _ => None,
        }));
    }
    case.advance(SECOND / 10);
    // Pongs for an older ping and for an unsent ping are ignored.
    case.receive(&[
        Item::Pong(pings[1].0),
        Item::Pong(pings[0].0),
        Item::Pong(u64::MAX),
    ]);
    let info = case.driver.machine.topology(group(1)).next().unwrap();
    let rtt = info.rtt.unwrap();
    assert!((100..=110).contains(&rtt.as_millis()), "{rtt:?}");
}

#[test]
fn unanswered_offer_is_retried_with_backoff() {
    let mut case = BondFixture::linked();
    let groups = [group(1)].into();
    case.input(Input::Peer {
        peer: PEER,
        groups,
        leaf_in: [].into(),
    });
    let mut offers = 0;
    for number in 0..240 {
        case.advance(SECOND / 2);
        let sent_items = case.sent_items();
        offers += sent_items
            .iter()
            .filter(|item| matches!(item, Item::Offer { .. }))
            .count();
        case.receive(&[Item::Ping(number)]);
    }
    assert!((4..14).contains(&offers), "{offers} offers in two minutes");
    let reason = BondRefusal::NoResponse;
    let refused = Event::Refused {
        group: group(1),
        peer: PEER,
        reason,
    };
    assert_eq!(case.events(), [refused], "reported once");
    // Even a late reply establishes the bond.
    case.receive(&[answer(1, 1)]);
    let group = group(1);
    assert_eq!(
        case.events(),
        [Event::Bonded {
            group,
            peer: PEER,
            version: WireVersion::LATEST
        }]
    );
}

#[test]
fn unused_links_are_limited_and_time_out() {
    let mut case = BondFixture::new();
    for i in 0..GUESTS_MAX + 10 {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&i.to_le_bytes());
        case.open(i as u64, PeerId::from_bytes(id), 1, EXPORTER);
    }
    assert_eq!(case.driver.machine.links(), GUESTS_MAX);
    assert!(matches!(
        case.closed(),
        Some((_, CloseCode::TOO_MANY, true))
    ));
    case.advance(SECOND * 6);
    assert_eq!(case.driver.machine.links(), 0);
    let idle = |output: &&Output| {
        matches!(
            output,
            Output::Close {
                code: CloseCode::IDLE,
                ..
            }
        )
    };
    assert_eq!(case.outputs.iter().filter(idle).count(), GUESTS_MAX);
}

#[test]
fn link_of_a_restarted_peer_replaces_the_old_link() {
    let mut case = BondFixture::bonded();
    case.sent_items();
    case.events();
    case.open(2, PEER, 2, [8; 32]);
    assert_eq!(case.closed(), Some((LinkId(1), CloseCode::REPLACED, false)));
    let reason = UnbondReason::Replaced;
    assert_eq!(
        case.events(),
        [Event::Unbonded {
            group: group(1),
            peer: PEER,
            reason
        }]
    );
    // Frames on the old link are ignored, and the new link requires new proofs.
    case.receive_on(1, &[message(1)]);
    case.receive_on(2, &[offer(1, 1)]);
    assert_eq!(case.sent_items(), [refuse(1, NOT_PROVED)]);
    let ends = ChannelBinding {
        exporter: [8; 32],
        ..ends()
    };
    assert_eq!(case.driver.machine.links(), 1);
    let mut case = BondFixture::bonded();
    case.open(2, PEER, 2, [8; 32]);
    case.events();
    case.receive_on(2, &[offer_on(&ends, 1, 1)]);
    assert_eq!(
        case.events(),
        [Event::Bonded {
            group: group(1),
            peer: PEER,
            version: WireVersion::LATEST
        }]
    );
}

#[test]
fn a_message_that_is_too_long_is_not_sent() {
    let mut case = BondFixture::bonded();
    case.sent_items();
    let mut send = |len: usize| {
        case.input(Input::Send {
            group: group(1),
            peer: PEER,
            payload: vec![0; len].into(),
            priority: Priority::Normal,
        });
        let is_start = |item: &&Item| matches!(item, Item::Fragment(_, it) if it.offset == 0);
        case.sent_items().iter().filter(is_start).count()
    };
    assert_eq!(send(PAYLOAD_LEN_MAX + 1), 0);
    assert_eq!(send(PAYLOAD_LEN_MAX), 1);
}

#[test]
fn debug_output_omits_secrets() {
    let joined = Input::Joined {
        group: group(1),
        key: key(1),
        access: WriteAccess::Open,
        requires_ticket: false,
    };
    let opened = Input::LinkOpened {
        link: LinkId(1),
        peer: PEER,
        incarnation: Incarnation::from_bytes([1; 16]),
        side: Side::Dialer,
        exporter: EXPORTER,
        version: WireVersion::LATEST,
    };
    let shown = format!("{joined:?} {opened:?}");
    assert!(
        !shown.contains("7, 7") && !shown.contains("1, 1"),
        "{shown}"
    );
}
