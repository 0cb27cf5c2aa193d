//! Drives discovery state machines without a network. Dials fail, and sessions complete
//! immediately.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::Mutant;
use smalti_base::id::{Digest, Incarnation, PeerId, SecretKey};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::PeerAddr;
use smalti_discovery::testing::{self, identity, isolated, offline};
use smalti_discovery::{
    Aged, Catalog, Command, Config, Event, Identity, Input, Message, Output, PeerEntry,
    RequestError, RequestId, SessionId, SyncMessage, VerifiedEntry,
};

use super::model::PURGE_AFTER;
use super::pool::WALL;

/// The name of the network that all nodes join.
pub(super) const NETWORK: &str = "fuzz";
/// The number of seconds that a node may take to replace an entry that it has received under its
/// own id, if that entry has higher precedence than its current one.
pub(super) const RAISE_SECONDS_MAX: i64 = 60;

/// The peer that all gossip comes from.
const NEIGHBOUR: PeerId = PeerId::from_bytes([1; 32]);

/// The maximum number of outputs per step, and of timeouts per action.
const LIMIT: usize = 4_096;
/// The maximum number of messages in one session.
const MESSAGES_MAX: usize = 256;

/// Returns the key of the peer or node called `name`.
pub(super) fn key(name: &str) -> SecretKey {
    SecretKey::from(name)
}

/// Creates a discovery state machine whose wall clock starts at `wall`.
pub(super) fn discovery(
    name: &str,
    network: &str,
    wall: WallTime,
    run: &str,
    mutant: Option<Mutant>,
) -> Driver<testing::Node> {
    let seed = *Digest::of("fuzz", &[name.as_bytes(), run.as_bytes()]).as_bytes();
    let mut rng = ChaCha8Rng::from_seed(seed);
    let identity = Identity {
        wall,
        ..identity(network, name, Incarnation::from_rng(&mut rng))
    };
    let purge_after = Duration::from_secs(PURGE_AFTER.unsigned_abs());
    let mut config = Config::builder()
        .with_purge_after(purge_after)
        // Signing dominates the run time, so the nodes announce themselves rarely.
        .with_announce_interval(purge_after / 2)
        .with_announce_jitter(0.0)
        .with_tags(run)
        .no_auto_bootstrap()
        .build()
        .expect("the configuration is valid");
    config.mutant = mutant;
    let mut driver = isolated(Instant::ZERO, identity, config, rng).with_limit(LIMIT);
    driver.responder = offline;
    driver.drain();
    driver
}

/// Synchronises the catalogs of two nodes, and returns the messages that they exchange.
///
/// # Panics
/// Panics if the session does not complete successfully.
pub(super) fn synchronise(
    dialer: &mut CatalogNode,
    acceptor: &mut CatalogNode,
) -> Vec<SyncMessage> {
    let peer = PeerAddr::new(acceptor.id, [([10, 0, 0, 1], 4433).into()]);
    let request = RequestId(0);
    let command = Command::SyncWith(peer);
    // The `offline` responder closes every session. Disable it for this input, so that the new
    // session stays open.
    dialer.driver.responder = |_| None;
    let outputs = dialer.driver.input(Input::Request { request, command });
    dialer.driver.responder = offline;
    let outgoing = outputs.iter().find_map(|output| match output {
        Output::SyncOpen { session, .. } => Some(*session),
        _ => None,
    });
    let session = SessionId::Incoming(acceptor.sessions_accepted);
    acceptor.sessions_accepted += 1;
    let peer = dialer.id;
    let accepted = acceptor.driver.input(Input::SyncOpened { session, peer });

    // Index 0 is the dialer, and index 1 the acceptor.
    let sessions = [outgoing.expect("the dialer opens a session"), session];
    let mut is_open = [true; 2];
    let nodes = [dialer, acceptor];
    let mut queue: VecDeque<_> = outputs.into_iter().map(|output| (0, output)).collect();
    queue.extend(accepted.into_iter().map(|output| (1, output)));
    let mut messages = Vec::new();
    let mut done = None;
    while let Some((from, output)) = queue.pop_front() {
        assert!(messages.len() < MESSAGES_MAX, "the session does not end");
        let to = 1 - from;
        let session = sessions[1 - from];
        let input = match output {
            Output::SyncSend {
                session: of,
                message,
            } if of == sessions[from] => {
                // The receiver verifies the entries that its catalog does not have.
                let decoded = SyncMessage::decode(&message.encode(), nodes[to].catalog());
                assert_eq!(decoded.as_ref(), Ok(&message));
                messages.push(message.clone());
                Input::SyncMessage { session, message }
            }
            Output::SyncClose { session: of } if of == sessions[from] => {
                is_open[from] = false;
                let cause = None;
                Input::SyncClosed { session, cause }
            }
            Output::Done { result, .. } => {
                done = Some(result);
                continue;
            }
            _ => continue,
        };
        if is_open[to] {
            let outputs = nodes[to].input(input);
            queue.extend(outputs.into_iter().map(|output| (to, output)));
        }
    }
    assert_eq!(done, Some(Ok(())));
    messages
}

/// A node under test.
pub(super) struct CatalogNode {
    pub(super) id: PeerId,
    driver: Driver<testing::Node>,
    /// The visible peers according to the events that the node has emitted.
    pub(super) reported: BTreeMap<PeerId, Arc<PeerEntry>>,
    sessions_accepted: u64,
    /// The highest entry that the node has received under its own id.
    outbid: Option<VerifiedEntry>,
}

impl CatalogNode {
    pub(super) fn new(number: usize, mutant: Option<Mutant>) -> Self {
        let name = format!("node {number}");
        Self {
            id: key(&name).peer_id(),
            driver: discovery(&name, NETWORK, WALL, "under test", mutant),
            reported: BTreeMap::new(),
            sessions_accepted: 0,
            outbid: None,
        }
    }

    pub(super) fn catalog(&self) -> &Catalog {
        self.driver.machine.catalog()
    }

    pub(super) fn own(&self) -> &VerifiedEntry {
        self.catalog()
            .local()
            .expect("the catalog has a local entry")
    }

    pub(super) fn gossip(&mut self, record: Aged<VerifiedEntry>) {
        self.input(Input::Message {
            from: NEIGHBOUR,
            message: Message::Gossip {
                records: vec![record],
            },
        });
    }

    pub(super) fn advance(&mut self, duration: Duration) {
        for (_, output) in self.driver.advance(duration) {
            self.observe(&output);
        }
    }

    fn input(&mut self, input: Input) -> Vec<Output> {
        let outputs = self.driver.input(input);
        outputs.iter().for_each(|output| self.observe(output));
        outputs
    }

    /// Applies an event to the reported peers, and checks that it is consistent with earlier ones.
    fn observe(&mut self, output: &Output) {
        let is_consistent = match output {
            Output::Event(Event::PeerDiscovered(entry)) => {
                self.reported.insert(*entry.id(), entry.clone()).is_none()
            }
            Output::Event(Event::PeerUpdated(entry)) => {
                self.reported.insert(*entry.id(), entry.clone()).is_some()
            }
            Output::Event(Event::PeerDeparted(peer)) => self.reported.remove(peer).is_some(),
            _ => true,
        };
        assert!(is_consistent, "{output:?} contradicts the earlier events");
    }

    pub(super) fn request(&mut self, command: Command) -> Result<(), RequestError> {
        let request = RequestId(0);
        let mut outputs = self.input(Input::Request { request, command }).into_iter();
        let result = outputs.find_map(|output| match output {
            Output::Done { result, .. } => Some(result),
            _ => None,
        });
        result.expect("the command completes immediately")
    }

    pub(super) fn receive_own_entry(&mut self, entry: &VerifiedEntry) {
        let before = self.own().clone();
        let record = Aged {
            entry: entry.clone(),
            age_ms: 0,
        };
        self.gossip(record);
        assert!(
            self.own().precedence(&before).is_ge(),
            "the local entry regressed"
        );
        let outbid = self.outbid.get_or_insert_with(|| entry.clone());
        if entry.precedence(outbid).is_gt() {
            *outbid = entry.clone();
        }
    }

    pub(super) fn check_own_entry_wins(&self) {
        if let Some(outbid) = &self.outbid {
            let is_above = self.own().precedence(outbid).is_gt();
            assert!(is_above, "{:?} does not outrank {outbid:?}", self.own());
        }
    }
}
