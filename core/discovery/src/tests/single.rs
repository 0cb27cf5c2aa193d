//! Tests of one state machine's responses to individual inputs.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::id::{GroupId, Incarnation, NetworkId, PeerId, StreamId, Tag, UniqueId};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::super::*;
use super::laws::{entry, key};
use crate::testing::{self, Node, identity, isolated};
use crate::tickets::{TicketVersionTag, TicketVersionTags};

pub(super) struct SingleNode(Driver<Node>);

impl Deref for SingleNode {
    type Target = Driver<Node>;

    fn deref(&self) -> &Driver<Node> {
        &self.0
    }
}

impl DerefMut for SingleNode {
    fn deref_mut(&mut self) -> &mut Driver<Node> {
        &mut self.0
    }
}

impl SingleNode {
    pub(super) fn new(config: Config) -> Self {
        let identity = identity("test", "single", Incarnation::from_bytes([9; 16]));
        let now = Instant::ZERO + Duration::from_secs(1);
        let mut driver = isolated(now, identity, config, ChaCha8Rng::seed_from_u64(1));
        driver.drain();
        Self(driver)
    }

    fn message(&mut self, from: PeerId, message: Message) -> Vec<Output> {
        self.input(Input::Message { from, message })
    }

    pub(super) fn request(&mut self, command: Command) -> Result<(), RequestError> {
        testing::request(self, command)
    }

    /// Sends a neighbour request from peer `index`.
    pub(super) fn neighbour(&mut self, index: u64, priority: Priority) -> Vec<Output> {
        let peer = peer(index);
        self.input(Input::Connected(peer.id));
        self.message(
            peer.id,
            Message::Neighbor {
                priority,
                sender: peer,
            },
        )
    }

    /// Creates a node with the neighbours `0..count`, each of which has gossiped its entry.
    pub(super) fn with_neighbours(count: u64) -> Self {
        let mut single = Self::new(Config::default());
        for index in 0..count {
            single.neighbour(index, Priority::Low);
            single.gossip(index, entry(index, 0, 0, 0, false));
        }
        // Flush the announcements of each neighbour's entry to the other neighbours.
        single.advance(Duration::from_secs(3));
        assert_eq!(single.machine.neighbours().len(), count as usize);
        single
    }

    pub(super) fn gossip(&mut self, from: u64, entry: VerifiedEntry) -> Vec<Output> {
        let records = vec![Aged { entry, age_ms: 0 }];
        self.message(peer(from).id, Message::Gossip { records })
    }
}

pub(super) fn peer(index: u64) -> PeerAddr {
    PeerAddr::new(key(index).peer_id(), [([10, 0, 0, 1], 1).into()])
}

fn sent(outputs: &[Output]) -> Vec<(PeerId, &Message)> {
    let sent = outputs.iter().filter_map(|output| match output {
        Output::Send(to, message) => Some((*to, message)),
        _ => None,
    });
    sent.collect()
}

fn accepted(outputs: &[Output]) -> Option<bool> {
    sent(outputs).iter().find_map(|(_, message)| match message {
        Message::NeighborReply { accepted, .. } => Some(*accepted),
        _ => None,
    })
}

/// Returns the recipients of pushed entries and the recipients of announcements.
fn spread(outputs: &[Output]) -> (Vec<PeerId>, Vec<PeerId>) {
    let to = |which: fn(&Message) -> bool| {
        sent(outputs)
            .iter()
            .filter(|(_, message)| which(message))
            .map(|(to, _)| *to)
            .collect()
    };
    (
        to(|message| matches!(message, Message::Gossip { .. })),
        to(|message| matches!(message, Message::IHave { .. })),
    )
}

#[test]
fn full_view_rejects_only_low_priority_requests() {
    for (priority, expected) in [
        (Priority::Low, false),
        (Priority::High, true),
        (Priority::Join, true),
    ] {
        let mut single = SingleNode::with_neighbours(5);
        let outputs = single.neighbour(9, priority);
        assert_eq!(accepted(&outputs), Some(expected), "{priority:?}");
        assert_eq!(single.machine.neighbours().len(), 5);
        assert_eq!(single.machine.neighbours().contains(&peer(9).id), expected);
        let evicted = outputs
            .iter()
            .filter(|output| matches!(output, Output::Disconnect(_)));
        assert_eq!(evicted.count(), usize::from(expected));
        let notified =
            |(_, message): &&(PeerId, &Message)| matches!(message, Message::ForwardJoin { .. });
        let notified = sent(&outputs).iter().filter(notified).count();
        assert_eq!(
            notified,
            if priority == Priority::Join { 4 } else { 0 },
            "{priority:?}"
        );
    }
}

#[test]
fn join_walk_is_forwarded_and_its_last_hop_dials_the_joiner() {
    let mut single = SingleNode::with_neighbours(3);
    let joiner = peer(9);
    let walk = |ttl| Message::ForwardJoin {
        peer: joiner.clone(),
        ttl,
    };
    let outputs = single.message(peer(0).id, walk(6));
    let onward = sent(&outputs);
    assert!(matches!(onward[..], [(to, Message::ForwardJoin { ttl: 5, .. })] if to != peer(0).id));
    let outputs = single.message(peer(0).id, walk(0));
    assert_eq!(outputs, [Output::Connect(joiner.clone())]);
    // The joiner is already being dialled.
    assert_eq!(single.message(peer(1).id, walk(0)), []);
    // Walks from non-neighbours are ignored.
    let mut single = SingleNode::with_neighbours(3);
    assert_eq!(single.message(peer(5).id, walk(0)), []);
}

#[test]
fn shuffle_is_forwarded_and_its_reply_follows_the_reverse_path() {
    let mut single = SingleNode::with_neighbours(2);
    let left = peer(0).id;
    let right = peer(1).id;
    let peers = vec![peer(7), peer(8)];
    let shuffle = Message::Shuffle {
        path: vec![left],
        ttl: 3,
        peers: peers.clone(),
    };
    let local = *single.machine.local().id();
    let path = vec![left, local];
    let onward = Message::Shuffle {
        path,
        ttl: 2,
        peers: peers.clone(),
    };
    assert_eq!(single.message(left, shuffle), [Output::Send(right, onward)]);
    let reply = Message::ShuffleReply {
        path: vec![left],
        peers: peers.clone(),
    };
    let back = Message::ShuffleReply {
        path: vec![],
        peers: peers.clone(),
    };
    assert_eq!(single.message(right, reply), [Output::Send(left, back)]);
    // The last hop replies with its passive peers and stores the offered peers.
    let last = Message::Shuffle {
        path: vec![peer(6).id, left],
        ttl: 0,
        peers: peers.clone(),
    };
    let answer = Message::ShuffleReply {
        path: vec![peer(6).id],
        peers: vec![],
    };
    assert_eq!(
        single.message(left, last.clone()),
        [Output::Send(left, answer)]
    );
    let outputs = single.message(left, last);
    let [Output::Send(_, Message::ShuffleReply { peers: offered, .. })] = &outputs[..] else {
        panic!("{outputs:?}");
    };
    assert_eq!(offered.len(), 2);
}

#[test]
fn link_without_a_neighbour_request_times_out() {
    let mut single = SingleNode::new(Config::default());
    single.input(Input::Connected(peer(1).id));
    let closed = single.advance(Duration::from_secs(11));
    assert!(
        closed
            .iter()
            .any(|(_, output)| *output == Output::Disconnect(peer(1).id))
    );
    assert_eq!(single.machine.neighbours(), []);
}

#[test]
fn entries_are_pushed_on_tree_links_and_announced_on_others() {
    let mut single = SingleNode::with_neighbours(3);
    let ids: Vec<_> = (0..3).map(|index| peer(index).id).collect();
    let new_entry = |sequence| entry(9, 0, sequence, 0, false);
    let outputs = single.gossip(0, new_entry(0));
    assert_eq!(spread(&outputs), (vec![ids[1], ids[2]], vec![]));
    // A duplicate indicates a cycle, so both sides remove the link from the tree.
    let outputs = single.gossip(1, new_entry(0));
    assert_eq!(outputs, [Output::Send(ids[1], Message::Prune)]);
    single.message(ids[2], Message::Prune);
    let outputs = single.gossip(0, new_entry(1));
    assert_eq!(spread(&outputs), (vec![], vec![]));
    let later: Vec<_> = single
        .advance(Duration::from_secs(3))
        .into_iter()
        .map(|(_, o)| o)
        .collect();
    assert_eq!(spread(&later), (vec![], vec![ids[1], ids[2]]));
    // A graft returns the current entry and adds the link to the tree again.
    let graft = Message::Graft {
        peers: vec![*new_entry(0).id()],
    };
    let outputs = single.message(ids[2], graft);
    let [(to, Message::Gossip { records })] = &sent(&outputs)[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!((*to, &records[0].entry), (ids[2], &new_entry(1)));
    assert_eq!(
        spread(&single.gossip(0, new_entry(2))),
        (vec![ids[2]], vec![])
    );
}

#[test]
fn missing_announced_entry_is_grafted() {
    let mut single = SingleNode::with_neighbours(3);
    let missing = entry(9, 0, 3, 0, false);
    let id = EntryId {
        peer: *missing.id(),
        version: missing.version(),
    };
    let graft = Message::Graft {
        peers: vec![id.peer],
    };
    for index in [1, 2] {
        assert_eq!(
            single.message(peer(index).id, Message::IHave { entries: vec![id] }),
            []
        );
    }
    let grafted = single.advance(Duration::from_secs(3));
    let grafted: Vec<_> = grafted
        .into_iter()
        .filter_map(|(_, output)| match output {
            Output::Send(to, message) if message == graft => Some(to),
            _ => None,
        })
        .collect();
    assert_eq!(
        grafted,
        [peer(1).id, peer(2).id],
        "the holders are tried in order"
    );
    // Once the entry has arrived, further announcements of it cause no graft.
    single.gossip(0, missing);
    single.message(peer(1).id, Message::IHave { entries: vec![id] });
    let outputs = single.advance(Duration::from_secs(3));
    assert!(
        outputs
            .iter()
            .all(|(_, o)| !matches!(o, Output::Send(_, Message::Graft { .. })))
    );
}

#[test]
fn sender_of_an_outdated_entry_receives_the_current_one() {
    let mut single = SingleNode::with_neighbours(2);
    single.gossip(0, entry(9, 0, 5, 0, false));
    let outputs = single.gossip(1, entry(9, 0, 4, 0, false));
    let [(to, Message::Gossip { records })] = &sent(&outputs)[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!(
        (*to, &records[0].entry),
        (peer(1).id, &entry(9, 0, 5, 0, false))
    );
}

#[test]
fn announcements_are_spread_around_their_interval() {
    let mut single = SingleNode::with_neighbours(1);
    let outputs = single.advance(Duration::from_secs(3_000));
    let announced: Vec<_> = outputs
        .iter()
        .filter(|(_, output)| matches!(output, Output::Send(_, Message::Gossip { .. })))
        .map(|(at, _)| *at)
        .collect();
    let gaps: Vec<_> = announced
        .windows(2)
        .map(|pair| pair[1].since(pair[0]))
        .collect();
    let least = gaps.iter().min().unwrap();
    let most = gaps.iter().max().unwrap();
    assert!(
        *least >= Duration::from_millis(7_500) && *least < Duration::from_secs(9),
        "{least:?}"
    );
    assert!(
        *most <= Duration::from_millis(22_500) && *most > Duration::from_secs(21),
        "{most:?}"
    );
    assert!(
        (170..230).contains(&gaps.len()),
        "{} announcements",
        gaps.len()
    );
}

#[test]
fn rapid_changes_are_coalesced() {
    let mut single = SingleNode::with_neighbours(1);
    let mut pushed = 0;
    for index in 0..100 {
        let tags = vec![Tag::from(index.to_string())];
        let request = RequestId(index as u64);
        let command = Command::Local(LocalChange::AddTags(tags));
        let outputs = single.input(Input::Request { request, command });
        pushed += spread(&outputs).0.len();
        assert_eq!(
            single.machine.catalog().local().unwrap().tags().len(),
            index + 1
        );
        let outputs = single.advance(Duration::from_millis(1));
        pushed += spread(&outputs.into_iter().map(|(_, o)| o).collect::<Vec<_>>())
            .0
            .len();
    }
    assert!((2..=3).contains(&pushed), "{pushed} announcements");
}

#[test]
fn local_changes_are_applied_idempotently() {
    let mut single = SingleNode::new(Config::default());
    let class = |name: &str| UniqueId::from(name);
    let tickets = |name: &str| {
        let marks =
            TicketVersionTags::default().with(class(name), Some(TicketVersionTag::default()));
        LocalChange::extension(TicketVersionTags::EXTENSION, marks.to_bytes())
    };
    let stream = StreamInfo {
        schema: smalti_base::id::Digest::of("x", &[]),
    };
    let candidate = GroupInfo {
        generation: None,
        is_leaf: true,
    };
    let member = GroupInfo {
        generation: Some(smalti_base::id::Digest::of("founding", &[])),
        is_leaf: false,
    };
    for change in [
        LocalChange::AddTags(["a", "b"].map(Tag::from).to_vec()),
        LocalChange::RemoveTags(vec![Tag::from("a")]),
        LocalChange::SetStream(StreamId::from("s"), stream),
        LocalChange::SetGroup(GroupId::from("g"), candidate),
        LocalChange::SetGroup(GroupId::from("h"), candidate),
        LocalChange::SetGroup(GroupId::from("g"), member),
        LocalChange::RemoveGroup(GroupId::from("h")),
        tickets("x"),
        LocalChange::extension(TicketVersionTags::EXTENSION, None),
        tickets("y"),
        LocalChange::SetExtension(7, "later".into()),
        LocalChange::SetAddresses(vec![([10, 0, 0, 2], 2).into(); 2]),
    ] {
        let before = single.machine.local().version();
        assert_eq!(single.request(Command::Local(change.clone())), Ok(()));
        assert!(single.machine.local().version() > before);
        // Repeating the change has no effect.
        let before = single.machine.local().version();
        single.request(Command::Local(change)).unwrap();
        assert_eq!(single.machine.local().version(), before);
    }
    let own = single.machine.local();
    assert_eq!(own.tags().iter().collect::<Vec<_>>(), [&Tag::from("b")]);
    assert_eq!(own.streams()[&StreamId::from("s")], stream);
    let groups: Vec<_> = own.groups().iter().collect();
    assert_eq!(groups, [(&GroupId::from("g"), &member)]);
    assert!(own.has_tickets_of(class("y")) && !own.has_tickets_of(class("x")));
    assert_eq!(own.extensions()[&7], "later");
    assert_eq!(own.addresses().len(), 1);
    let before = own.clone();
    let tags = (0..=255).map(|i: u8| Tag::from_bytes([i; 32])).collect();
    let refused = single.request(Command::Local(LocalChange::AddTags(tags)));
    assert!(matches!(
        refused,
        Err(RequestError::Entry(error)) if error.to_string().contains("tags")
    ));
    assert_eq!(*single.machine.local(), before);
}

#[test]
fn leave_message_is_sent_before_links_close() {
    let mut single = SingleNode::with_neighbours(3);
    let command = Command::Leave;
    let outputs = single.input(Input::Request {
        request: RequestId(7),
        command,
    });
    let positions_of = |which: &dyn Fn(&Output) -> bool| {
        let positions: Vec<_> = outputs
            .iter()
            .enumerate()
            .filter(|(_, o)| which(o))
            .collect();
        (
            positions.len(),
            positions.first().unwrap().0,
            positions.last().unwrap().0,
        )
    };
    let (notified, _, last_notified) = positions_of(&|output| match output {
        Output::Send(_, Message::Gossip { records }) => records[0].entry.is_departed(),
        _ => false,
    });
    let (closed, first_closed, last_closed) = positions_of(&|o| matches!(o, Output::Disconnect(_)));
    assert_eq!((notified, closed), (3, 3));
    assert!(last_notified < first_closed && last_closed < outputs.len() - 1);
    assert_eq!(outputs.last(), Some(&Output::Left));
    assert_eq!(single.machine.poll_timeout(), None);
    assert_eq!(
        single.request(Command::ClearUnsigned),
        Err(RequestError::Left)
    );
    assert_eq!(single.neighbour(9, Priority::Join), []);
}

fn assert_first_handshake_is_sampled(config: Config) {
    let mut single = SingleNode::new(config);
    single
        .request(Command::Feed(entry(1, 0, 0, 0, false)))
        .unwrap();
    let peer = peer(1).id;
    let first = Duration::from_millis(5);
    for rtt in [first, 9 * first] {
        single.input(Input::Handshake { peer, rtt });
        assert_eq!(
            single.machine.catalog().rtt(&peer),
            Some(first),
            "the first handshake provides the RTT"
        );
    }
}

#[test]
fn a_handshake_provides_only_the_first_rtt_sample() {
    assert_first_handshake_is_sampled(Config::default());
    smalti_base::assert_noticed(
        &[(
            smalti_base::Mutant::HandshakeNotSampled,
            assert_first_handshake_is_sampled,
            "the first handshake provides the RTT",
        )],
        |mutant| Config {
            mutant: Some(mutant),
            ..Config::default()
        },
    );
}

#[test]
fn peers_are_hidden_while_they_exceed_max_rtt() {
    let limit = Duration::from_millis(100);
    let mut single = SingleNode::new(Config::builder().with_max_rtt(limit).build().unwrap());
    single
        .request(Command::Feed(entry(1, 0, 0, 0, false)))
        .unwrap();
    let id = peer(1).id;
    let mut sample = |millis| {
        let sample = Some(Duration::from_millis(millis));
        let outputs = single.input(Input::Rtt { peer: id, sample });
        let content = outputs.contains(&Output::CatalogChanged { content: true });
        let catalog = single.machine.catalog();
        assert_eq!(catalog.get(&id).is_some(), catalog.peers_count() == 1);
        let info = catalog.info(&id);
        assert_eq!(info.map(|info| info.entry), catalog.get(&id));
        assert!(info.is_none_or(|info| info.is_signed && info.rtt == catalog.rtt(&id)));
        (catalog.get(&id).is_some(), content)
    };
    assert_eq!(sample(100), (true, false));
    assert_eq!(sample(200), (false, true));
    assert_eq!(sample(50), (false, false));
    assert_eq!(sample(50), (true, true));
}

#[test]
fn unsigned_entries_stay_local_and_yield_to_signed_ones() {
    let mut single = SingleNode::with_neighbours(2);
    let unsigned = PeerEntry::new(NetworkId::from("test"), peer(9)).with_tags([Tag::from("mine")]);
    assert_eq!(single.request(Command::Insert(unsigned.clone())), Ok(()));
    let info = single.machine.catalog().info(&peer(9).id).unwrap();
    assert_eq!(
        (info.entry, info.is_signed, info.rtt),
        (&unsigned, false, None)
    );
    let outputs = single.advance(Duration::from_secs(60));
    let is_mine = |output: &Output| match output {
        Output::Send(_, Message::Gossip { records }) => records
            .iter()
            .any(|record| *record.entry.id() == peer(9).id),
        Output::Send(_, Message::IHave { entries }) => {
            entries.iter().any(|entry| entry.peer == peer(9).id)
        }
        _ => false,
    };
    assert!(
        !outputs.iter().any(|(_, output)| is_mine(output)),
        "the unsigned entry was gossiped"
    );
    let catalog = single.machine.catalog().clone();
    assert_eq!(catalog.get(&peer(9).id), Some(&unsigned));
    assert_eq!(
        (catalog.unsigned_peers().count(), catalog.peers_count()),
        (1, 3)
    );
    single.gossip(0, entry(9, 60_000_000, 0, 0, false));
    let catalog = single.machine.catalog().clone();
    assert!(
        !catalog
            .get(&peer(9).id)
            .unwrap()
            .has_tag(&Tag::from("mine"))
    );
    assert_eq!(
        (catalog.unsigned_peers().count(), catalog.peers_count()),
        (0, 3)
    );
    single.request(Command::ClearUnsigned).unwrap();
    assert_eq!(single.machine.catalog().peers_count(), 3);
    single.request(Command::Remove(peer(9).id)).unwrap();
    assert_eq!(single.machine.catalog().peers_count(), 2);
    let refused = single.request(Command::Feed(entry(9, 60_000_000, 0, 0, false)));
    assert_eq!(refused, Err(RequestError::Refused(EntryRefusal::Stale)));
    single
        .request(Command::Feed(entry(9, 60_000_000, 1, 0, false)))
        .unwrap();
    assert_eq!(single.machine.catalog().peers_count(), 3);
}

#[test]
fn requests_that_target_the_local_node_are_rejected() {
    let mut single = SingleNode::new(Config::default());
    let local = single.machine.local().address();
    for command in [
        Command::SyncWith(local.clone()),
        Command::Remove(local.id),
        Command::Insert(PeerEntry::new(NetworkId::from("test"), local)),
    ] {
        assert_eq!(single.request(command), Err(RequestError::LocalPeer));
    }
}

#[test]
fn failed_session_is_reported_to_the_requester() {
    let mut single = SingleNode::new(Config::default());
    let command = Command::SyncWith(peer(1));
    let outputs = single.input(Input::Request {
        request: RequestId(7),
        command,
    });
    let [Output::SyncOpen { session, .. }, Output::SyncSend { .. }] = outputs[..] else {
        panic!("{outputs:?}");
    };
    let cause: Arc<str> = "no route".into();
    let result = Err(RequestError::SyncFailed {
        peer: peer(1).id,
        failure: SyncFailure::Link(cause.clone()),
    });
    let done = Output::Done {
        request: RequestId(7),
        result,
    };
    let cause = Some(cause);
    assert_eq!(single.input(Input::SyncClosed { session, cause }), [done]);
}

/// Returns the `ClockBehind` events in `outputs`.
fn behind(outputs: &[Output]) -> Vec<(usize, Duration)> {
    let events = outputs.iter().filter_map(|output| match output {
        Output::Event(Event::ClockBehind { peers, at_least }) => Some((*peers, *at_least)),
        _ => None,
    });
    events.collect()
}

#[test]
fn slow_clock_is_reported_once_a_minute() {
    let mut single = SingleNode::new(Config::default());
    single.neighbour(0, Priority::Low);
    let mut reports = Vec::new();
    for second in 0..90 {
        for index in 0..2 {
            // The clock of peer 0 is ahead by 100 s, and that of peer 1 by 101 s.
            let started = (second + 100 + index) * 1_000_000;
            let outputs = single.gossip(0, entry(index, started, 0, 0, false));
            reports.extend(behind(&outputs).into_iter().map(|report| (second, report)));
        }
        single.advance(Duration::from_secs(1));
    }
    let report = (2, Duration::from_secs(100));
    assert_eq!(reports, [(5, report), (65, report)]);
    assert_eq!(single.machine.catalog().peers_count(), 2);
}

#[test]
fn minority_of_fast_clocks_is_not_reported() {
    let mut single = SingleNode::with_neighbours(3);
    for second in 0..30 {
        for index in 0..3 {
            let ahead = entry(7 + index, (second + 100) * 1_000_000, 0, 0, false);
            assert_eq!(behind(&single.gossip(0, ahead)), []);
        }
        single.advance(Duration::from_secs(1));
    }
}

#[test]
fn setting_the_clock_resets_skew_detection() {
    let mut single = SingleNode::new(Config::default());
    single.neighbour(0, Priority::Low);
    let ahead = |second: u64| entry(1, (second + 100) * 1_000_000, 0, 0, false);
    assert_eq!(behind(&single.gossip(0, ahead(0))), []);
    single.advance(Duration::from_secs(10));
    let wall = single.machine.wall(single.now);
    single.input(Input::Wall(wall));
    assert_eq!(behind(&single.gossip(0, ahead(10))), []);
    single.advance(Duration::from_secs(5));
    assert_eq!(behind(&single.gossip(0, ahead(15))).len(), 1);
}

#[test]
fn unexpected_inputs_are_ignored() {
    let mut single = SingleNode::with_neighbours(2);
    let unknown = peer(7);
    for message in [
        Message::Disconnect,
        Message::Prune,
        Message::Graft {
            peers: vec![unknown.id],
        },
        Message::NeighborReply {
            accepted: true,
            summary: Fingerprint::default(),
        },
        Message::Neighbor {
            priority: Priority::High,
            sender: unknown.clone(),
        },
        Message::Shuffle {
            path: vec![],
            ttl: 200,
            peers: vec![],
        },
        Message::ShuffleReply {
            path: vec![unknown.id],
            peers: vec![],
        },
        Message::Gossip { records: vec![] },
        Message::IHave { entries: vec![] },
    ] {
        assert_eq!(
            single.message(unknown.id, message.clone()),
            [],
            "{message:?}"
        );
    }
    assert_eq!(single.input(Input::ConnectFailed(unknown.id)), []);
    assert_eq!(single.input(Input::Disconnected(unknown.id)), []);
    assert_eq!(
        single.input(Input::SyncClosed {
            session: SessionId::Incoming(3),
            cause: None,
        }),
        []
    );
    assert_eq!(
        single.input(Input::Rtt {
            peer: unknown.id,
            sample: None
        }),
        []
    );
    assert_eq!(single.machine.neighbours().len(), 2);
}

#[test]
fn lost_neighbour_is_redialled_until_it_renews_its_entry() {
    // The active view is full, so the node has no other reason to dial.
    let mut single = SingleNode::with_neighbours(5);
    single.input(Input::Disconnected(peer(0).id));
    single.neighbour(7, Priority::Low);
    let dials = |single: &mut SingleNode, time| {
        let mut dials = Vec::new();
        for _ in 0..time {
            for (at, output) in single.advance(Duration::from_millis(100)) {
                if let Output::Connect(address) = output {
                    if address.id == peer(0).id {
                        dials.push(at);
                    }
                    single.input(Input::ConnectFailed(address.id));
                }
            }
        }
        dials
    };
    let found = dials(&mut single, 2_000);
    assert!((4..20).contains(&found.len()), "{found:?}");
    let gaps: Vec<_> = found
        .windows(2)
        .map(|pair| pair[1].since(pair[0]))
        .collect();
    assert!(gaps[0] < gaps[gaps.len() - 1], "{gaps:?}");
    // The peer has rejoined the network through another node.
    single.gossip(1, entry(0, 100_000_000, 0, 0, false));
    assert_eq!(dials(&mut single, 2_000), []);
}
