//! Tests group members against three kinds of attacker. The first knows the group's id but not its
//! key. The second knows the key but violates the protocol. The third knows the key but not the
//! write key. Each attacker receives a close code, and the bonds between the other members are
//! unaffected.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti::backend::QuicRuntime;
use smalti_base::Machine;
use smalti_base::id::{GroupId, Incarnation, NetworkId, PeerId, SecretKey};
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::CloseCode;
use smalti_base::wire::{FrameBuffer, Side, WireVersion};
use smalti_consensus::bonds::{
    Bonds, FRAME_LEN_MAX, GROUPS_ALPN, Input, Item, LinkId, LinkStream, Output, StreamHeader,
    decode,
};
use smalti_consensus::keys::WriteAccess;
use smalti_core::discovery::{Config, GroupInfo, PeerAddr, PeerEntry};
use smalti_core::groups::{BondState, BondsConfig, Group, NoOp, WriteKey};
use smalti_core::internal::InternalBondSettings;
use smalti_core::runtime::{
    BiStream, Connection, ConnectionError, Endpoint, EndpointConfig, RecvStream, SendStream,
    Transport, Tuning,
};
use smalti_core::{GroupKey, Network, NetworkBuilder};

use crate::hostile::raw_peer;

const KEY: GroupKey = GroupKey::from_bytes([1; 32]);
const WRONG_KEY: GroupKey = GroupKey::from_bytes([2; 32]);
const WRITE_KEY: WriteKey = WriteKey::from_bytes([3; 32]);
const WRONG_WRITE_KEY: WriteKey = WriteKey::from_bytes([4; 32]);

fn loopback() -> [SocketAddr; 1] {
    [([127, 0, 0, 1], 0).into()]
}

/// Two members of a group that are bonded with each other.
struct Pair {
    node: Member,
    other: Member,
}

impl Pair {
    async fn new() -> Self {
        Self::with_write_key(None).await
    }

    async fn with_write_key(key: Option<WriteKey>) -> Self {
        let node = Member::join("node", None, key.clone()).await;
        let other = Member::join("other", Some(node.network.local().addr()), key).await;
        let pair = Self { node, other };
        while pair.bond().contains(&None) {
            tokio::task::yield_now().await;
        }
        pair
    }

    /// Runs `attack` against the node, and asserts that the node counts `violations` protocol
    /// violations and that the bond between the two members is unaffected.
    async fn assert_tolerates<F: Future<Output = ()>>(
        &self,
        violations: u64,
        attack: impl FnOnce(Attacker) -> F,
    ) {
        let before = self.bond();
        let counted = self.node.network.metrics().read().violations;
        attack(Attacker::new(&self.node).await).await;
        assert_eq!(
            self.bond(),
            before,
            "the bond between the members was disrupted"
        );
        assert_eq!(
            self.node.network.metrics().read().violations,
            counted + violations
        );
        assert_eq!(self.other.network.metrics().read().violations, 0);
    }

    /// Returns the time at which each end established the bond.
    fn bond(&self) -> [Option<Instant>; 2] {
        let node = &self.node;
        let other = &self.other;
        let node_id = node.network.local().id();
        let other_id = other.network.local().id();
        [node.bonded_since(other_id), other.bonded_since(node_id)]
    }
}

/// A peer that impersonates a member by sending raw frames.
struct Attacker {
    endpoint: Arc<dyn Endpoint>,
    secret_key: SecretKey,
    target: PeerAddr,
    group: GroupId,
}

impl Attacker {
    async fn new(target: &Member) -> Self {
        // The peer with the smaller id dials. Choose a larger id than the target's, so that the
        // target is the dialer.
        let node = target.network.local().id();
        let keys = (0..).map(|i| SecretKey::from(format!("attacker {i}").as_str()));
        let mut above = keys.filter(|key| key.peer_id() > node);
        let secret_key = above.next().expect("ids are spread evenly");
        let config = EndpointConfig {
            secret_key: secret_key.clone(),
            addresses: loopback().into(),
            protocols: vec![GROUPS_ALPN],
            tuning: Tuning::default(),
        };
        let endpoint = QuicRuntime::new()
            .bind(config)
            .await
            .expect("loopback has a free port");
        Self {
            endpoint,
            secret_key,
            target: target.network.local().addr(),
            group: target.group,
        }
    }

    fn id(&self) -> PeerId {
        self.secret_key.peer_id()
    }

    /// Dials the node, completes admission, and opens a link.
    async fn link(&self) -> Link {
        let node = self.target.id;
        let addresses = self.target.addresses.clone();
        let dialled = self.endpoint.dial(Some(node), addresses, GROUPS_ALPN);
        let connection = dialled.await.expect("the node can be dialled");
        let stream = connection.open().await.expect("a stream can be opened");
        let mut hello = Link::new(connection.clone(), stream);
        hello
            .write_bytes(&raw_peer::hello(&*connection, self.id(), raw_peer::NETWORK))
            .await;
        assert!(
            hello.next_frame().await.is_some(),
            "the node sends its hello"
        );
        let mut control = Link::open(&connection, LinkStream::Control).await;
        control.bulk = Some(Box::new(Link::open(&connection, LinkStream::Bulk).await));
        control
    }

    /// Waits for the node to dial, admits it, and accepts the link that it opens.
    async fn accept(&self) -> Link {
        let accepted = self.endpoint.accept().await;
        let connection = accepted.expect("the endpoint is open");
        let stream = connection.accept().await.expect("the node sends its hello");
        let mut hello = Link::new(connection.clone(), stream);
        assert!(
            hello.next_frame().await.is_some(),
            "the node sends its hello"
        );
        hello
            .write_bytes(&raw_peer::hello(&*connection, self.id(), raw_peer::NETWORK))
            .await;
        hello.send.finish();
        let stream = connection.accept().await.expect("the node opens a link");
        let mut control = Link::new(connection, stream);
        control.next_frame().await.expect("the stream has a header");
        control
    }

    /// Returns the bond offer that a member with `key` would send on `link` for the node's group.
    fn offer(&self, link: &Link, key: GroupKey) -> Bytes {
        self.offer_as(link, key, WriteAccess::Open)
    }

    /// Returns a bond offer like `offer`, with the write key proof for `access`.
    fn offer_as(&self, link: &Link, key: GroupKey, access: WriteAccess) -> Bytes {
        let rng = ChaCha8Rng::seed_from_u64(1);
        let mut bonds = Bonds::new(self.id(), Default::default(), rng);
        let group = self.group;
        let peer = self.target.id;
        let groups = BTreeSet::from([group]);
        let exported = link
            .connection
            .export_keying_material(smalti_base::wire::EXPORTER_LABEL, b"");
        let now = Instant::from_nanos(1);
        for input in [
            Input::Joined {
                group,
                key,
                access,
                requires_ticket: false,
            },
            Input::Peer {
                peer,
                groups,
                leaf_in: BTreeSet::new(),
            },
            Input::LinkOpened {
                link: LinkId(1),
                peer,
                incarnation: Incarnation::from_bytes([1; 16]),
                side: Side::Dialer,
                exporter: exported.expect("the connection is up"),
                version: WireVersion::LATEST,
            },
        ] {
            bonds.handle(now, input);
        }
        let outputs = std::iter::from_fn(|| bonds.poll_output());
        let mut frames = outputs.filter_map(|output| match output {
            Output::Send { frame, .. } => Some(frame),
            _ => None,
        });
        let frame = frames.next().expect("the bond is offered");
        frame.into_chunks().concat().into()
    }
}

/// A stream of frames.
struct Link {
    connection: Arc<dyn Connection>,
    send: Box<dyn SendStream>,
    recv: Box<dyn RecvStream>,
    frames: FrameBuffer,
    /// The other stream of the link, if the attacker has opened it.
    bulk: Option<Box<Self>>,
}

impl Link {
    fn new(connection: Arc<dyn Connection>, (send, recv): BiStream) -> Self {
        Self {
            connection,
            send,
            recv,
            frames: FrameBuffer::new(FRAME_LEN_MAX),
            bulk: None,
        }
    }

    async fn open(connection: &Arc<dyn Connection>, stream: LinkStream) -> Self {
        let opened = connection.open().await.expect("a stream can be opened");
        let mut link = Self::new(connection.clone(), opened);
        let header = smalti_base::wire::encode(&StreamHeader { link: 0, stream });
        link.write_bytes(&frame(&header.expect("a header can be encoded")))
            .await;
        link
    }

    async fn write_bytes(&mut self, bytes: &[u8]) {
        let mut chunk = [Bytes::copy_from_slice(bytes)];
        while !chunk[0].is_empty() {
            // The node may have closed the connection already. The test checks the close code.
            let written = poll_fn(|cx| self.send.poll_write(cx, &mut chunk)).await;
            if written.is_err() {
                return;
            }
        }
    }

    /// Returns the next frame, or `None` once the stream or its connection has ended.
    async fn next_frame(&mut self) -> Option<Bytes> {
        loop {
            if let Some(frame) = self.frames.next_frame().expect("the node's frames fit") {
                return Some(frame);
            }
            let mut chunks = Vec::new();
            let read = poll_fn(|cx| self.recv.poll_read(cx, &mut chunks, 65_536)).await;
            read.ok()??;
            chunks.into_iter().for_each(|chunk| self.frames.push(chunk));
        }
    }

    /// Returns the next frame that contains more than pings and pongs.
    async fn next_group_frame(&mut self) -> Bytes {
        loop {
            let frame = self.next_frame().await.expect("the node sends a frame");
            let items = decode(&frame).expect("the node follows the protocol");
            if !items
                .iter()
                .all(|item| matches!(item, Item::Ping(_) | Item::Pong(_)))
            {
                return frame;
            }
        }
    }

    /// Waits until the node refuses a bond, and returns the group and the close code.
    async fn refusal(&mut self) -> (GroupId, CloseCode) {
        let frame = self.next_group_frame().await;
        let items = decode(&frame).expect("the node follows the protocol");
        let refusal = items.into_iter().find_map(|item| match item {
            Item::Refuse { group, code } => Some((group, code)),
            _ => None,
        });
        refusal.expect("the node refuses")
    }

    /// Waits until the node has bonded.
    async fn bonded(&mut self) {
        let frame = self.next_group_frame().await;
        let items = decode(&frame).expect("the node follows the protocol");
        assert!(
            items
                .iter()
                .any(|item| matches!(item, Item::Offer { reply: true, .. })),
            "{items:?}"
        );
    }

    async fn close_code(&self) -> CloseCode {
        match self.connection.closed().await {
            ConnectionError::ClosedByPeer { code, .. } => code,
            other => panic!("unexpected connection error: {other}"),
        }
    }
}

/// Encodes `body` as a frame.
fn frame(body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).expect("the body is short");
    [&len.to_le_bytes(), body].concat()
}

/// Encodes a three-byte message for `group` manually.
fn message(group: GroupId) -> Vec<u8> {
    frame(&[&[5], &group.as_bytes()[..], &[3], b"abc"].concat())
}

#[tokio::test]
async fn a_wrong_key_is_refused_and_then_closed() {
    let pair = Pair::new().await;
    pair.assert_tolerates(1, async |attacker: Attacker| {
        let mut link = attacker.link().await;
        let offer = attacker.offer(&link, WRONG_KEY);
        link.write_bytes(&offer).await;
        let refusal = (attacker.group, CloseCode::GROUP_NOT_PROVED);
        assert_eq!(link.refusal().await, refusal);
        link.write_bytes(&offer).await;
        assert_eq!(link.close_code().await, CloseCode::GROUP_NOT_PROVED);
    })
    .await;
}

#[tokio::test]
async fn a_proof_of_another_connection_is_refused() {
    let pair = Pair::new().await;
    pair.assert_tolerates(0, async |attacker: Attacker| {
        let mut first = attacker.link().await;
        let offer = attacker.offer(&first, KEY);
        first.write_bytes(&offer).await;
        first.bonded().await;
        let mut second = attacker.link().await;
        second.write_bytes(&offer).await;
        let refusal = (attacker.group, CloseCode::GROUP_NOT_PROVED);
        assert_eq!(second.refusal().await, refusal);
    })
    .await;
}

#[tokio::test]
async fn reflected_proof_is_refused() {
    let pair = Pair::new().await;
    let discovery = pair.node.network.discovery().clone();
    pair.assert_tolerates(0, async |attacker: Attacker| {
        let address = PeerAddr::new(attacker.id(), attacker.endpoint.addresses());
        let generation = None;
        let entry = PeerEntry::new(NetworkId::from("the network"), address).with_group(
            attacker.group,
            GroupInfo {
                generation,
                is_leaf: false,
            },
        );
        discovery.insert(entry).await.expect("the catalog has room");
        let mut link = attacker.accept().await;
        let offer = link.next_group_frame().await;
        link.write_bytes(&frame(&offer)).await;
        let refusal = (attacker.group, CloseCode::GROUP_NOT_PROVED);
        assert_eq!(link.refusal().await, refusal);
    })
    .await;
}

#[tokio::test]
async fn the_reset_of_either_stream_ends_the_other() {
    let pair = Pair::new().await;
    for stream in LinkStream::ALL {
        pair.assert_tolerates(0, async |attacker: Attacker| {
            let mut control = attacker.link().await;
            control.write_bytes(&attacker.offer(&control, KEY)).await;
            control.bonded().await;
            let bulk = *control.bulk.take().expect("the attacker has dialled");
            let [mut reset, mut other] = match stream {
                LinkStream::Control => [control, bulk],
                LinkStream::Bulk => [bulk, control],
            };
            reset.send.reset(CloseCode::CANCELLED);
            while other.next_frame().await.is_some() {}
            assert_eq!(
                other.connection.close_reason(),
                None,
                "the link has timed out"
            );
        })
        .await;
    }
}

#[tokio::test]
async fn a_message_without_a_bond_closes_the_link() {
    let pair = Pair::new().await;
    pair.assert_tolerates(1, async |attacker: Attacker| {
        let mut link = attacker.link().await;
        link.write_bytes(&message(attacker.group)).await;
        assert_eq!(link.close_code().await, CloseCode::GROUP_NOT_BONDED);
    })
    .await;
}

#[tokio::test]
async fn garbage_from_a_bonded_member_closes_its_link() {
    let pair = Pair::new().await;
    // An invalid item, and an item whose payload is longer than its frame.
    for garbage in [&[0xee; 40][..], &[5; 34]] {
        pair.assert_tolerates(1, async |attacker: Attacker| {
            let mut link = attacker.link().await;
            let offer = attacker.offer(&link, KEY);
            link.write_bytes(&offer).await;
            link.bonded().await;
            link.write_bytes(&frame(garbage)).await;
            assert_eq!(link.close_code().await, CloseCode::PROTOCOL_VIOLATION);
        })
        .await;
    }
}

#[tokio::test]
async fn invalid_group_message_from_a_bonded_member_closes_its_link() {
    let pair = Pair::new().await;
    pair.assert_tolerates(1, async |attacker: Attacker| {
        let mut link = attacker.link().await;
        let offer = attacker.offer(&link, KEY);
        link.write_bytes(&offer).await;
        link.bonded().await;
        link.write_bytes(&message(attacker.group)).await;
        assert_eq!(link.close_code().await, CloseCode::PROTOCOL_VIOLATION);
    })
    .await;
}

#[tokio::test]
async fn offer_for_an_unknown_group_is_refused_as_not_member() {
    let pair = Pair::new().await;
    pair.assert_tolerates(0, async |mut attacker: Attacker| {
        attacker.group = GroupId::from("another");
        let mut link = attacker.link().await;
        let offer = attacker.offer(&link, KEY);
        link.write_bytes(&offer).await;
        let refusal = (attacker.group, CloseCode::GROUP_NOT_MEMBER);
        assert_eq!(link.refusal().await, refusal);
    })
    .await;
}

#[tokio::test]
async fn a_wrong_proof_of_the_write_key_is_refused_and_then_closed() {
    let pair = Pair::with_write_key(Some(WRITE_KEY)).await;
    pair.assert_tolerates(1, async |attacker: Attacker| {
        let mut link = attacker.link().await;
        let offer = attacker.offer_as(&link, KEY, WriteAccess::Writer(WRONG_WRITE_KEY));
        link.write_bytes(&offer).await;
        let refusal = (attacker.group, CloseCode::GROUP_WRITE_NOT_PROVED);
        assert_eq!(link.refusal().await, refusal);
        link.write_bytes(&offer).await;
        assert_eq!(link.close_code().await, CloseCode::GROUP_WRITE_NOT_PROVED);
    })
    .await;
}

#[tokio::test]
async fn a_proof_of_the_write_key_of_another_connection_is_refused() {
    let pair = Pair::with_write_key(Some(WRITE_KEY)).await;
    pair.assert_tolerates(0, async |attacker: Attacker| {
        let mut first = attacker.link().await;
        let offer = attacker.offer_as(&first, KEY, WriteAccess::Writer(WRITE_KEY));
        first.write_bytes(&offer).await;
        first.bonded().await;
        // The attacker sends a fresh proof of the group key, and replays the recorded write key
        // proof.
        let recorded = decode(&offer.slice(4..)).expect("the offer is a valid frame");
        let [Item::Offer { write, .. }] = recorded[..] else {
            panic!("{recorded:?}");
        };
        let signature = smalti_base::wire::encode(&write.expect("the offer has a write key proof"));
        let signature = signature.expect("a signature can be encoded");
        let mut second = attacker.link().await;
        let fresh = attacker.offer_as(&second, KEY, WriteAccess::Writer(WRITE_KEY));
        let body = &fresh[4..fresh.len() - signature.len()];
        second
            .write_bytes(&frame(&[body, &signature[..]].concat()))
            .await;
        let refusal = (attacker.group, CloseCode::GROUP_WRITE_NOT_PROVED);
        assert_eq!(second.refusal().await, refusal);
    })
    .await;
}

#[tokio::test]
async fn a_peer_without_the_write_key_can_send_no_message() {
    let pair = Pair::with_write_key(Some(WRITE_KEY)).await;
    pair.assert_tolerates(1, async |attacker: Attacker| {
        let mut link = attacker.link().await;
        let offer = attacker.offer(&link, KEY);
        link.write_bytes(&offer).await;
        let refusal = (attacker.group, CloseCode::GROUP_WRITE_NOT_PROVED);
        assert_eq!(link.refusal().await, refusal);
        link.write_bytes(&message(attacker.group)).await;
        assert_eq!(link.close_code().await, CloseCode::GROUP_NOT_BONDED);
    })
    .await;
}

/// A member of the group. It is the only type in this file that depends on the API for joining
/// groups.
struct Member {
    network: Network,
    group: GroupId,
    joined: Group<NoOp>,
}

impl Member {
    async fn join(name: &str, bootstrap: Option<PeerAddr>, write_key: Option<WriteKey>) -> Self {
        // Only one of the two members dials. Otherwise the bond could move to the better of two
        // links, which would look like a disruption.
        let bonds = BondsConfig::default().with_second_dial_delay(Duration::from_secs(3_600));
        let config = Config::builder().with_bootstrap(Vec::from_iter(bootstrap));
        let network = NetworkBuilder::new("the network")
            .no_auto_bootstrap()
            .with_addresses(loopback())
            .with_secret_key(SecretKey::from(name))
            .with_discovery(config)
            .with_groups(bonds)
            .build_on(Arc::new(QuicRuntime::new()))
            .await
            .expect("loopback has a free port");
        let mut builder = network.groups().with_key(KEY);
        if let Some(key) = write_key {
            builder = builder.with_write_key(key);
        }
        let joined = builder.join().await.expect("the group can be joined");
        let group = joined.id();
        Self {
            network,
            group,
            joined,
        }
    }

    fn bonded_since(&self, peer: PeerId) -> Option<Instant> {
        let bonds = self.joined.bonds();
        let bond = bonds.iter().find(|bond| bond.peer == peer)?;
        match bond.state {
            BondState::Bonded { since } => Some(since),
            _ => None,
        }
    }
}
