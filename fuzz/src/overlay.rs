//! Fuzzes an overlay node whose neighbors connect, disconnect and send arbitrary messages, in any
//! order and at any time.
//!
//! The input is a script. After each action, the state machine must satisfy its invariants, handle
//! its expired timers, and become idle.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{Incarnation, PeerId, SecretKey};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;
use smalti_discovery::testing::{self, identity, isolated, offline};
use smalti_discovery::{Command, Config, Fingerprint, Input, Message, Priority, RequestId};

use crate::Seed;
use crate::script::Script;

/// The number of other peers.
const PEERS: usize = 12;
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: usize = 200;
/// The maximum number of outputs per step, and of timeouts per action.
const LIMIT: usize = 4_096;
/// The bound on the number of peers in one message.
const LISTED_MAX: usize = 8;
/// The durations by which one action can advance the clock.
const STEPS: [Duration; 4] = [
    Duration::from_millis(10),
    Duration::from_secs(1),
    Duration::from_secs(20),
    Duration::from_secs(200),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if an invariant is violated, or if the state machine does not become idle.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut node = OverlayNode::new();
    for _ in 0..ACTIONS_MAX {
        if script.is_empty() {
            return;
        }
        node.act(&mut script);
    }
}

/// Returns scripts in which the node gains neighbors and receives every kind of message.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let joins: Vec<u8> = (0..6).flat_map(|peer| [0, peer, 3, peer, 0, 1]).collect();
    let kinds = 9_u8;
    let messages = (0..kinds).flat_map(|kind| [3, kind % 6, kind, 3, 1, 2, 3, 4]);
    let messages: Vec<u8> = messages.collect();
    let waits = [5, 1, 5, 2, 5, 1];
    let leaves = [1, 0, 1, 1, 5, 3];
    [
        ("joins", joins.clone()),
        ("says", [&joins[..], &messages].concat()),
        ("waits", [&joins[..], &waits, &messages, &leaves].concat()),
    ]
    .map(|(name, input)| (name.to_owned(), input))
    .into()
}

struct OverlayNode {
    driver: Driver<testing::Node>,
    peers: Vec<PeerAddr>,
}

impl OverlayNode {
    fn new() -> Self {
        let mut rng = ChaCha8Rng::from_seed([3; 32]);
        let identity = identity("fuzz", "node", Incarnation::from_rng(&mut rng));
        // Signing dominates the run time, so the node announces itself rarely.
        let config = Config::builder()
            .with_purge_after(Duration::from_secs(3_600))
            .with_announce_interval(Duration::from_secs(1_000))
            .no_auto_bootstrap()
            .build();
        let config = config.expect("the configuration is valid");
        let mut driver = isolated(Instant::ZERO, identity, config, rng).with_limit(LIMIT);
        driver.responder = offline;
        let peers = (0..PEERS as u8).map(|number| {
            let id = SecretKey::from(format!("peer {number}").as_str()).peer_id();
            PeerAddr::new(id, [([10, 0, 1, number], 4433).into()])
        });
        Self {
            driver,
            peers: peers.collect(),
        }
    }

    fn act(&mut self, script: &mut Script<'_>) {
        let input = match script.below(7) {
            0 => Input::Connected(self.peer(script).id),
            1 => Input::Disconnected(self.peer(script).id),
            2 => Input::ConnectFailed(self.peer(script).id),
            3 => {
                let from = self.peer(script).id;
                let message = self.message(script);
                Input::Message { from, message }
            }
            4 => {
                let request = RequestId(0);
                let command = Command::Dial(self.listed(script));
                Input::Request { request, command }
            }
            5 => {
                self.driver.advance(STEPS[script.below(STEPS.len())]);
                return;
            }
            _ => {
                let len = script.below(256);
                let from = self.peer(script).id;
                let bytes = script.take(len);
                match Message::decode(bytes, self.driver.machine.catalog()) {
                    Ok(message) => Input::Message { from, message },
                    Err(_) => return,
                }
            }
        };
        self.driver.input(input);
    }

    fn peer(&self, script: &mut Script<'_>) -> PeerAddr {
        self.peers[script.below(PEERS)].clone()
    }

    fn listed(&self, script: &mut Script<'_>) -> Vec<PeerAddr> {
        (0..script.below(LISTED_MAX))
            .map(|_| self.peer(script))
            .collect()
    }

    fn ids(&self, script: &mut Script<'_>) -> Vec<PeerId> {
        let mut ids: Vec<PeerId> = self.listed(script).into_iter().map(|it| it.id).collect();
        if script.below(2) == 0 {
            ids.extend(self.driver.machine.catalog().local().map(|own| *own.id()));
        }
        ids
    }

    fn message(&self, script: &mut Script<'_>) -> Message {
        match script.below(9) {
            0 => Message::Neighbor {
                priority: if script.below(2) == 0 {
                    Priority::High
                } else {
                    Priority::Low
                },
                sender: self.peer(script),
            },
            1 => Message::NeighborReply {
                accepted: script.below(2) == 0,
                summary: Fingerprint::default(),
            },
            2 => Message::Disconnect,
            3 => Message::ForwardJoin {
                peer: self.peer(script),
                ttl: script.byte(),
            },
            4 => Message::Shuffle {
                path: self.ids(script),
                ttl: script.byte(),
                peers: self.listed(script),
            },
            5 => Message::ShuffleReply {
                path: self.ids(script),
                peers: self.listed(script),
            },
            6 => Message::Graft {
                peers: self.ids(script),
            },
            7 => Message::Prune,
            _ => Message::IHave {
                entries: Vec::new(),
            },
        }
    }
}
