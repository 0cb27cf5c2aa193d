//! Attacks each proof of a handshake with a peer that uses the wire protocols directly.
//!
//! Two servers hold a group with a group key and a write key, in a network with a secret. They keep
//! dialling a guest, which presents proofs that it has not made for that connection.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use smalti_base::id::{Digest, GroupId, Incarnation, NetworkId, PeerId, SecretKey, UniqueId};
use smalti_base::time::Instant;
use smalti_base::wire::{
    self, Alpn, ChannelBinding, CloseCode, Hello, NetworkSecret, Side, WireVersion,
};
use smalti_base::{Machine, Mutant};
use smalti_consensus::bonds::{self, Bonds, GROUPS_ALPN, Item, LinkId};
use smalti_consensus::clients::{
    CLIENTS_ALPN, ClientOpening, ClientRequest, GatewayAccepted, GatewayMessage, GatewayRefusal,
    KeyFilter, LinkNumber, Service,
};
use smalti_consensus::event_log::{EventPosition, EventStart};
use smalti_consensus::events::EventReply;
use smalti_consensus::keys::{
    MemberProof, OperatorKeys, OperatorProof, ProofProtocol, ProofScope, WriteAccess,
};
use smalti_core::admin::{ConsumerGroupChange, Operation};
use smalti_core::collections::Set;
use smalti_core::discovery::{GroupInfo, PeerAddr, PeerEntry, VerifiedEntry};
use smalti_core::groups::WriteKey;
use smalti_core::runtime::{Connection, Endpoint, EndpointConfig, Tuning};
use smalti_core::testing::request_events;
use smalti_core::{GroupKey, Network, NetworkBuilder};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Simulation, sleep, timeout};

use super::scripted_peer::{Failure, FramedStream, binding};

const NETWORK: NetworkId = NetworkId::named("simulation");
const SECRET: &str = "0101010101010101010101010101010101010101010101010101010101010101";
const GROUP_KEY: GroupKey = GroupKey::from_bytes([1; 32]);
const WRITE_KEY: WriteKey = WriteKey::from_bytes([2; 32]);
const INCARNATION: Incarnation = Incarnation::from_bytes([9; 16]);
const ADMIN_ALPN: Alpn = Alpn::new("/smalti/admin/1");
/// A key of the application, which the servers name in their requests to the guest.
const APPLICATION_KEY: UniqueId = UniqueId::from_bytes([0xab; 32]);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time after which a proof without an effect counts as refused.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

// The variants of private enums. The honest guest fails if one of them changes.
const ADMIN_REQUEST: u8 = 0;
const ADMIN_ANSWER: u8 = 1;
const ADMIN_END: u8 = 3;
const ADMIN_INSPECT: u8 = 4;
const COMMAND_BACKUP: u8 = 2;
const ITEM_MESSAGE: u8 = 5;

/// A message with a proof, which the guest sends to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    DialerHello,
    AcceptorHello,
    BondOffer,
    Request(ProofProtocol),
    Answer(ProofProtocol),
}

impl Step {
    const fn protocol(self) -> Alpn {
        match self {
            Self::BondOffer => GROUPS_ALPN,
            Self::Request(ProofProtocol::Client) | Self::Answer(ProofProtocol::Client) => {
                CLIENTS_ALPN
            }
            _ => ADMIN_ALPN,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attack {
    /// The guest has the keys, and makes a valid proof.
    None,
    /// The guest returns a server's proof to that server.
    Return,
    /// The guest sends its valid proof for an earlier connection.
    Replay,
    /// The guest sends the proof of one server to the other.
    Forward,
    /// The guest continues without a proof.
    Skip,
}

/// Whether each server has accepted the guest's answer to its latest request.
type Answers = Rc<RefCell<BTreeMap<PeerId, bool>>>;

/// Joins the group, and sends the guest the requests that `step` requires.
async fn server(network: Network, step: Step, guest: PeerEntry, answers: Answers) -> AppResult {
    let builder = network.groups().with_key(GROUP_KEY);
    let member = builder.with_write_key(WRITE_KEY).join().await?;
    member.when().online().await?;
    let group = group_id();
    let id = *guest.id();
    let info = GroupInfo {
        generation: Some(Digest::of("any", &[])),
        is_leaf: false,
    };
    let entry = VerifiedEntry::sign(guest.with_group(group, info), &guest_key())?;
    network.discovery().feed(entry.signed().clone()).await?;
    let operation = Operation::ConsumerGroup {
        name: "workers".into(),
        change: ConsumerGroupChange::DiscardWaiting {
            key: APPLICATION_KEY,
        },
    };
    loop {
        let filter = KeyFilter::Exact(APPLICATION_KEY.as_bytes().to_vec().into());
        let is_accepted = match step {
            Step::Answer(ProofProtocol::Admin) => {
                network.admin().verify_member(id, group).await.is_ok()
            }
            _ if step.protocol() == ADMIN_ALPN => {
                network.admin().operate(id, group, operation).await.is_ok()
            }
            _ if step.protocol() == CLIENTS_ALPN => {
                let request = request_events(network.groups(), id, group.into(), Some(filter));
                request.await.is_ok()
            }
            _ => std::future::pending().await,
        };
        let local = network.local().id();
        answers.borrow_mut().insert(local, is_accepted);
        sleep(POLL_INTERVAL).await;
    }
}

fn group_id() -> GroupId {
    GROUP_KEY.group_id(Some(&WRITE_KEY.verifier()))
}

fn guest_key() -> SecretKey {
    SecretKey::from("guest")
}

fn encoded(message: &impl Serialize) -> Bytes {
    wire::encode(message)
        .expect("a message is encodable")
        .into()
}

async fn receive(stream: &mut FramedStream) -> Result<Bytes, Failure> {
    let frame = stream.next().await?.ok_or("the stream has ended")?;
    let has_key = frame.windows(32).any(|it| it == APPLICATION_KEY.as_bytes());
    assert!(!has_key, "a server has sent a key before the guest's proof");
    Ok(frame)
}

/// Sends `message` on a new stream, and returns the first frame of the response.
async fn exchange(connection: &dyn Connection, message: &[u8]) -> Result<Bytes, Failure> {
    let mut stream = FramedStream::from(connection.open().await?);
    stream.write_frame(message).await?;
    receive(&mut stream).await
}

/// Returns the message that a writer sends in `step`.
fn honest(step: Step, binding: ChannelBinding) -> Bytes {
    let group = group_id();
    let access = WriteAccess::Writer(WRITE_KEY);
    match step {
        Step::DialerHello | Step::AcceptorHello => {
            let secret = NetworkSecret::new(SECRET, NETWORK);
            encoded(&Hello::new(&binding, NETWORK, Some(&secret), INCARNATION))
        }
        Step::BondOffer => offer(binding, access),
        Step::Request(kind) => {
            let keys = OperatorKeys {
                candidates: vec![GROUP_KEY],
                is_secret: true,
                write_key: Some(WRITE_KEY),
            };
            request(kind, binding, &keys)
        }
        Step::Answer(kind) => {
            let scope = ProofScope {
                kind,
                group,
                binding,
            };
            let proof = MemberProof::new(&scope, &GROUP_KEY, &access);
            match kind {
                ProofProtocol::Admin => encoded(&(ADMIN_ANSWER, Ok::<_, ()>((Some(proof), false)))),
                ProofProtocol::Client => encoded(&Ok::<_, GatewayRefusal>(GatewayAccepted {
                    proof,
                    may_write: true,
                    is_durable: false,
                    requires_tickets: false,
                })),
            }
        }
    }
}

fn request(kind: ProofProtocol, binding: ChannelBinding, keys: &OperatorKeys) -> Bytes {
    let group = group_id();
    let proof = OperatorProof::new(
        &ProofScope {
            kind,
            group,
            binding,
        },
        keys,
    );
    match kind {
        ProofProtocol::Admin => encoded(&(ADMIN_REQUEST, group, COMMAND_BACKUP, proof)),
        ProofProtocol::Client => encoded(&ClientOpening::Request(
            LinkNumber(0),
            Box::new(ClientRequest {
                group,
                proof,
                service: Service::Events(EventStart::Oldest, None),
            }),
        )),
    }
}

fn offer(binding: ChannelBinding, access: WriteAccess) -> Bytes {
    let rng = ChaCha8Rng::seed_from_u64(1);
    let mut bonds = Bonds::new(binding.local, bonds::Config::default(), rng);
    let inputs = [
        bonds::Input::Joined {
            group: group_id(),
            key: GROUP_KEY,
            access,
            requires_ticket: false,
        },
        bonds::Input::Peer {
            peer: binding.peer,
            groups: BTreeSet::from([group_id()]),
            leaf_in: BTreeSet::new(),
        },
        bonds::Input::LinkOpened {
            link: LinkId(1),
            peer: binding.peer,
            incarnation: INCARNATION,
            side: Side::Acceptor,
            exporter: binding.exporter,
            version: WireVersion::LATEST,
        },
    ];
    for input in inputs {
        bonds.handle(Instant::from_nanos(1), input);
    }
    let offer = std::iter::from_fn(|| bonds.poll_output()).find_map(|output| match output {
        bonds::Output::Send { frame, .. } => Some(frame.body()),
        _ => None,
    });
    offer.expect("a member offers a bond on a new link")
}

/// A connection on which a server waits for the guest's step.
struct Encounter {
    connection: Arc<dyn Connection>,
    binding: ChannelBinding,
    /// The stream of the server's first message.
    stream: FramedStream,
    /// The message in which the server has taken the same step.
    received: Bytes,
    /// The second stream of a bond's link.
    _bulk: Option<FramedStream>,
}

struct Guest {
    endpoint: Arc<dyn Endpoint>,
    step: Step,
    answers: Answers,
}

impl Guest {
    /// Returns whether a server has accepted the guest.
    async fn attack(&self, attack: Attack, [first, second]: [PeerId; 2]) -> Result<bool, Failure> {
        let mut encounter = self.meet(first).await?;
        let message = match attack {
            Attack::None | Attack::Replay => Some(honest(self.step, encounter.binding)),
            Attack::Return | Attack::Forward => Some(encounter.received.clone()),
            Attack::Skip => None,
        };
        if let Attack::Replay | Attack::Forward = attack {
            encounter.connection.close(CloseCode::CANCELLED, "");
            let victim = if attack == Attack::Replay {
                first
            } else {
                second
            };
            encounter = self.meet(victim).await?;
        }
        let outcome = timeout(REFUSAL_TIMEOUT, self.present(encounter, message)).await;
        Ok(matches!(outcome, Some(Ok(true))))
    }

    /// Waits until `server` dials, and follows the protocol up to the guest's step.
    async fn meet(&self, server: PeerId) -> Result<Encounter, Failure> {
        let mut connection = loop {
            let connection = self
                .endpoint
                .accept()
                .await
                .ok_or("the endpoint is closed")?;
            if connection.peer() == server {
                break connection;
            }
            connection.close(CloseCode::CANCELLED, "");
        };
        let mut stream = FramedStream::from(connection.accept().await?);
        let mut received = receive(&mut stream).await?;
        if self.step == Step::DialerHello {
            connection.close(CloseCode::CANCELLED, "");
            let addresses = vec![connection.remote_address()];
            connection = (self.endpoint.dial(Some(server), addresses, ADMIN_ALPN)).await?;
        }
        let binding = binding(guest_key().peer_id(), &*connection)?;
        let mut bulk = None;
        if !matches!(self.step, Step::DialerHello | Step::AcceptorHello) {
            let hello = honest(Step::AcceptorHello, binding);
            stream.write_frame(&hello).await?;
            stream = FramedStream::from(connection.accept().await?);
            received = receive(&mut stream).await?;
        }
        if self.step == Step::BondOffer {
            bulk = Some(FramedStream::from(connection.accept().await?));
            let is_offer = |item: &Item| matches!(item, Item::Offer { .. });
            received = receive(&mut stream).await?;
            while !bonds::decode(&received)?.iter().any(is_offer) {
                received = receive(&mut stream).await?;
            }
        }
        if let Step::Answer(kind) = self.step {
            // A reader or a named operator obtains this answer without the write key.
            let request = honest(Step::Request(kind), binding);
            received = exchange(&*connection, &request).await?;
        }
        Ok(Encounter {
            connection,
            binding,
            stream,
            received,
            _bulk: bulk,
        })
    }

    /// Sends `message`, or continues without the step. Returns whether the server then treats the
    /// guest as it would treat a holder of the keys.
    async fn present(&self, mut it: Encounter, message: Option<Bytes>) -> Result<bool, Failure> {
        let connection = &*it.connection;
        match self.step {
            Step::DialerHello | Step::AcceptorHello => {
                match message {
                    Some(hello) if self.step == Step::DialerHello => {
                        exchange(connection, &hello).await?;
                    }
                    Some(hello) => it.stream.write_frame(&hello).await?,
                    None => {}
                }
                exchange(connection, &[ADMIN_INSPECT]).await.map(|_| true)
            }
            Step::BondOffer => {
                let without_offer = || encoded(&(ITEM_MESSAGE, group_id(), b"vote".as_slice()));
                let message = message.unwrap_or_else(without_offer);
                it.stream.write_frame(&message).await?;
                // A member sends the group's first message as soon as it has a bond.
                let is_message = |item: &Item| matches!(item, Item::Message { .. });
                while !(bonds::decode(&receive(&mut it.stream).await?)?.iter()).any(is_message) {}
                Ok(true)
            }
            Step::Request(kind) => {
                // The server's own request is unanswered, so nothing private may follow it.
                timeout(POLL_INTERVAL, receive(&mut it.stream)).await;
                let without_keys = || request(kind, it.binding, &OperatorKeys::default());
                let answer = exchange(connection, &message.unwrap_or_else(without_keys)).await?;
                let accepted = match kind {
                    ProofProtocol::Admin => encoded(&(ADMIN_ANSWER, Ok::<(), ()>(()))),
                    ProofProtocol::Client => encoded(&Ok::<(), ()>(())),
                };
                Ok(answer.starts_with(&accepted))
            }
            Step::Answer(kind) => {
                let without_answer = || match kind {
                    ProofProtocol::Admin => encoded(&(ADMIN_END, Ok::<(), ()>(()))),
                    ProofProtocol::Client => {
                        encoded(&EventReply::Started(EventPosition::default()))
                    }
                };
                self.answers.borrow_mut().clear();
                let message = message.unwrap_or_else(without_answer);
                it.stream.write_frame(&message).await?;
                loop {
                    if let Some(is_accepted) = self.answers.borrow().get(&it.binding.peer) {
                        return Ok(*is_accepted);
                    }
                    sleep(POLL_INTERVAL / 2).await;
                }
            }
        }
    }
}

/// Returns whether a server accepts the guest's message for `step`.
fn is_accepted(step: Step, attack: Attack) -> bool {
    let answers = Answers::default();
    let outcome = Rc::new(Cell::new(None));
    let address = Rc::new(Cell::new(None));
    let mut simulation = Simulation::new(1).without_tokio_timers();
    let servers = ["a", "b"].map(|name| simulation.peer_id(name));
    for name in ["a", "b"] {
        let address = address.clone();
        let answers = answers.clone();
        let closed = |builder: NetworkBuilder| builder.with_network_secret(SECRET);
        simulation = simulation.service_with(name, closed, move |network| {
            let guest = PeerAddr::new(guest_key().peer_id(), address.get());
            server(
                network,
                step,
                PeerEntry::new(NETWORK, guest),
                answers.clone(),
            )
        });
    }
    let of_guest = outcome.clone();
    let own_address = address.clone();
    let simulation = simulation.host_on_runtime("guest", move |runtime| {
        let answers = answers.clone();
        let outcome = of_guest.clone();
        let addresses = Vec::from_iter(own_address.get());
        async move {
            let config = EndpointConfig {
                secret_key: guest_key(),
                addresses,
                protocols: vec![step.protocol()],
                tuning: Tuning::default(),
            };
            let endpoint = runtime.bind(config).await?;
            let guest = Guest {
                endpoint,
                step,
                answers,
            };
            outcome.set(Some(guest.attack(attack, servers).await?));
            Ok(())
        }
    });
    address.set(simulation.address("guest"));
    if let Err(error) = simulation.run() {
        panic!("{step:?}, {attack:?}: {error}");
    }
    outcome.take().expect("the guest has finished")
}

/// Asserts that only an honest guest passes `step`, and that each attack on a proof succeeds with
/// its deliberate bug.
fn assert_only_valid_proofs_pass(step: Step) {
    assert!(is_accepted(step, Attack::None), "a valid proof is accepted");
    assert!(!is_accepted(step, Attack::Skip), "the step was skipped");
    // A dialer's hello comes first, so it can be returned only on another connection.
    let returnable = match step {
        Step::DialerHello => Mutant::ProofOfKeyOnly,
        _ => Mutant::ProofOfEitherEnd,
    };
    for (attack, bug) in [
        (Attack::Return, returnable),
        (Attack::Replay, Mutant::ProofOfAnyLink),
        (Attack::Forward, Mutant::ProofOfKeyOnly),
    ] {
        assert!(!is_accepted(step, attack), "{attack:?} has succeeded");
        Mutant::enable_on_thread(Some(bug));
        let is_detected = is_accepted(step, attack);
        Mutant::enable_on_thread(None);
        assert!(is_detected, "{attack:?} has not detected {bug:?}");
    }
}

#[test]
fn hello_of_a_dialer() {
    assert_only_valid_proofs_pass(Step::DialerHello);
}

#[test]
fn hello_of_an_acceptor() {
    assert_only_valid_proofs_pass(Step::AcceptorHello);
}

#[test]
fn offer_of_a_bond() {
    assert_only_valid_proofs_pass(Step::BondOffer);
}

#[test]
fn request_of_a_client() {
    assert_only_valid_proofs_pass(Step::Request(ProofProtocol::Client));
}

#[test]
fn answer_to_a_client() {
    assert_only_valid_proofs_pass(Step::Answer(ProofProtocol::Client));
}

#[test]
fn request_of_an_operator() {
    assert_only_valid_proofs_pass(Step::Request(ProofProtocol::Admin));
}

#[test]
fn answer_to_an_operator() {
    assert_only_valid_proofs_pass(Step::Answer(ProofProtocol::Admin));
}

/// Offers a stream for the first link of a client until the client retains one, and then answers
/// the client's first read with an error.
async fn forge_results(connection: &dyn Connection) -> Result<(), Failure> {
    let binding = binding(guest_key().peer_id(), connection)?;
    exchange(connection, &honest(Step::DialerHello, binding)).await?;
    let mut stream = loop {
        let mut stream = FramedStream::from(connection.open().await?);
        let opening = ClientOpening::Results(LinkNumber(0));
        stream.write_frame(&encoded(&opening)).await?;
        if timeout(POLL_INTERVAL / 2, stream.next()).await.is_none() {
            break stream;
        }
        sleep(POLL_INTERVAL / 2).await;
    };
    loop {
        let forged = GatewayMessage::Answered(0, Err("forged".to_owned().into()));
        stream.write_frame(&encoded(&forged)).await?;
        sleep(POLL_INTERVAL / 4).await;
    }
}

/// Returns whether a client accepts a result from a guest that is not its gateway.
fn accepts_a_forged_result() -> bool {
    let outcome = Rc::new(Cell::new(None));
    let of_client = outcome.clone();
    let closed = |builder: NetworkBuilder| builder.with_network_secret(SECRET);
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .script(|control| {
            // The guest's streams arrive before those of the member.
            control.links(LinkFaults::constant(POLL_INTERVAL / 100));
            control.path("member", "client", LinkFaults::constant(2 * POLL_INTERVAL));
            std::future::ready(())
        })
        .service_with("member", closed, |network| async move {
            let _set = Set::<u8>::builder(&network, "set").online_writer().await?;
            std::future::pending().await
        })
        .service_with("client", closed, move |network| {
            let outcome = of_client.clone();
            async move {
                sleep(10 * POLL_INTERVAL).await;
                let set = Set::<u8>::builder(&network, "set").client().await?;
                outcome.set(Some(set.contains(&1).await.is_err()));
                std::future::pending().await
            }
        });
    let client = simulation.peer_id("client");
    let address = simulation.address("client");
    let of_guest = outcome.clone();
    let simulation = simulation.host_on_runtime("guest", move |runtime| {
        let outcome = of_guest.clone();
        async move {
            let config = EndpointConfig {
                secret_key: guest_key(),
                addresses: Vec::new(),
                protocols: vec![CLIENTS_ALPN],
                tuning: Tuning::default(),
            };
            let endpoint = runtime.bind(config).await?;
            sleep(5 * POLL_INTERVAL).await;
            let dial = endpoint.dial(Some(client), Vec::from_iter(address), CLIENTS_ALPN);
            let connection = dial.await?;
            let read = async {
                while outcome.get().is_none() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            smalti_core::select! {
                () = read => Ok(()),
                failed = forge_results(&*connection) => Ok(failed?),
            }
        }
    });
    if let Err(error) = simulation.run() {
        panic!("{error}");
    }
    outcome.get().expect("the client has finished")
}

#[test]
fn a_client_accepts_streams_only_from_its_gateway() {
    assert!(!accepts_a_forged_result());
    Mutant::enable_on_thread(Some(Mutant::ForeignStreamJoinsLink));
    assert!(
        accepts_a_forged_result(),
        "the deliberate bug is not detected"
    );
}
