//! Runs the [`Bootstrap`] state machines of three nodes on a small stack, while a script alters and
//! forges their messages and their stored tables.
//!
//! No machine panics, emits outputs without end, or sends a message that cannot be decoded.

use std::collections::VecDeque;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::{decode, encode};
use smalti_consensus::creation::{
    Bootstrap, Config, GroupInput, GroupOutput, GroupSettings, Input, ListEntry, Output, Prover,
    StoredTable,
};
use smalti_consensus::keys::{GroupKey, WriteAccess};
use smalti_consensus::{Claim, Generation, Registration, StorageClass, Unconfirmed};

use crate::script::Script;
use crate::{Seed, small_stack};

const NODES: usize = 3;
const KEY: GroupKey = GroupKey::from_bytes([1; 32]);
/// The maximum number of actions of one script.
const ACTIONS_MAX: usize = 64;
/// The maximum number of outputs of one step, and of timeouts of one action.
const LIMIT: usize = 10_000;

/// An input that has not reached its node yet.
enum Pending {
    Request(PeerId, Vec<u8>),
    Reply(PeerId, Vec<u8>),
    Other(Input),
}

struct Cluster {
    nodes: Vec<Driver<Bootstrap>>,
    stored: [Vec<u8>; NODES],
    /// The unconfirmed registration of each node.
    created: [Option<Registration>; NODES],
    queue: VecDeque<(usize, Pending)>,
    /// The number of generations that were confirmed.
    confirmed: usize,
}

const fn id(node: usize) -> PeerId {
    PeerId::from_bytes([node as u8; 32])
}

fn group() -> GroupId {
    KEY.group_id(None)
}

fn encoded(message: &impl Serialize) -> Vec<u8> {
    encode(message).expect("a message can be encoded")
}

fn start(node: usize, run: u8, stored: StoredTable, now: Instant) -> Driver<Bootstrap> {
    let config = Config {
        list: (0..NODES)
            .map(|it| ListEntry::Peer(id(it), false))
            .collect(),
        has_disk: node > 0,
        ..Config::new(id(node), Incarnation::from_bytes([run; 16]))
    };
    let rng = ChaCha8Rng::seed_from_u64(node as u64);
    Driver::new(Bootstrap::new(now, config, stored, rng), now).with_limit(LIMIT)
}

/// Replaces a range of `bytes` with bytes of the script.
fn alter(bytes: &mut Vec<u8>, script: &mut Script<'_>) {
    let start = script.short() % (bytes.len() + 1);
    let end = bytes.len().min(start + usize::from(script.byte()));
    bytes.splice(start..end, script.bytes().iter().copied());
}

impl Cluster {
    fn input(&mut self, node: usize, input: Input) {
        for output in self.nodes[node].input(input) {
            self.route(node, output);
        }
    }

    fn route(&mut self, node: usize, output: Output) {
        let me = id(node);
        let (to, pending) = match output {
            Output::Request(to, request) => {
                let bytes = encoded(&request);
                assert_eq!(decode(&bytes), Ok(request));
                (to, Pending::Request(me, bytes))
            }
            Output::Reply(to, reply) => {
                let bytes = encoded(&reply);
                assert_eq!(decode(&bytes), Ok(reply));
                (to, Pending::Reply(me, bytes))
            }
            Output::Connect(to) => (me, Pending::Other(Input::Connected(to))),
            Output::Disconnect(to) => (to, Pending::Other(Input::SessionClosed(me))),
            Output::CloseSession(to) => (to, Pending::Other(Input::Disconnected(me))),
            Output::Save(stored) => {
                self.stored[node] = encoded(&stored);
                (me, Pending::Other(Input::Saved))
            }
            Output::Group(group, output) => match self.claim(node, output) {
                Some(claim) => (
                    me,
                    Pending::Other(Input::Group(group, GroupInput::Claim(claim))),
                ),
                None => return,
            },
            _ => return,
        };
        // A forged bootstrap list can name nodes that do not exist.
        if let Some(to) = (0..NODES).find(|node| id(*node) == to) {
            self.queue.push_back((to, pending));
        }
    }

    /// Acts as the group's state machine, and returns its new claim.
    fn claim(&mut self, node: usize, output: GroupOutput) -> Option<Claim> {
        let registration = match output {
            GroupOutput::Create { epoch, .. } => {
                let registration = Registration {
                    generation: Generation(Digest::of("fuzz", &[&[node as u8, epoch as u8]])),
                    epoch,
                    replaces: Vec::new(),
                    unconfirmed: Some(Unconfirmed::Created),
                };
                self.created[node].insert(registration).clone()
            }
            GroupOutput::Confirm(_) => {
                self.confirmed += 1;
                Registration {
                    unconfirmed: None,
                    ..self.created[node].take()?
                }
            }
            GroupOutput::Waiting(Some(waiting)) => {
                assert!(!waiting.to_string().contains(char::is_control));
                return None;
            }
            _ => return None,
        };
        Some(Claim::Member(registration))
    }

    fn deliver(&mut self, node: usize, pending: Pending) {
        let input = match pending {
            Pending::Request(from, bytes) => decode(&bytes).map(|it| Input::Request(from, it)),
            Pending::Reply(from, bytes) => decode(&bytes).map(|it| Input::Reply(from, it)),
            Pending::Other(input) => Ok(input),
        };
        if let Ok(input) = input {
            self.input(node, input);
        }
    }

    fn act(&mut self, script: &mut Script<'_>) {
        let action = usize::from(script.byte());
        let (node, peer) = (action / 10 % NODES, id((action / 10 + 1) % NODES));
        match action % 10 {
            0 => {
                for _ in 0..script.byte() {
                    let Some((to, pending)) = self.queue.pop_front() else {
                        break;
                    };
                    self.deliver(to, pending);
                }
            }
            1 => {
                let time = Duration::from_millis(250) * script.byte().into();
                for node in 0..NODES {
                    for (_, output) in self.nodes[node].advance(time) {
                        self.route(node, output);
                    }
                }
            }
            2 => {
                let settings = GroupSettings {
                    prover: Prover::new(
                        &KEY,
                        &WriteAccess::Open,
                        smalti_base::id::SecretKey::from_bytes([3; 32]),
                    ),
                    storage: [StorageClass::Volatile, StorageClass::Durable][script.below(2)],
                    join_only: false,
                    needs_ticket: false,
                };
                self.input(node, Input::Join(group(), Box::new(settings)));
                let claim = GroupInput::Claim(Claim::Candidate);
                self.input(node, Input::Group(group(), claim));
            }
            3 => self.input(node, Input::Group(group(), GroupInput::Delete)),
            4 => self.input(node, Input::Leave(group())),
            5 => self.input(node, Input::Disconnected(peer)),
            6 => {
                if let Some((_, Pending::Request(_, bytes) | Pending::Reply(_, bytes))) =
                    self.queue.front_mut()
                {
                    alter(bytes, script);
                }
            }
            7 => self.deliver(node, Pending::Request(peer, script.bytes().to_vec())),
            8 => self.deliver(node, Pending::Reply(peer, script.bytes().to_vec())),
            _ => {
                alter(&mut self.stored[node], script);
                let stored = decode(&self.stored[node]).unwrap_or_default();
                self.nodes[node] = start(node, script.byte(), stored, self.nodes[node].now);
                self.queue.retain(|(to, _)| *to != node);
                self.input(node, Input::CatalogSynced);
            }
        }
    }
}

fn simulate(input: &[u8]) -> Cluster {
    let start = |node| start(node, 0, StoredTable::default(), Instant::ZERO);
    let mut cluster = Cluster {
        nodes: (0..NODES).map(start).collect(),
        stored: Default::default(),
        created: Default::default(),
        queue: VecDeque::new(),
        confirmed: 0,
    };
    for node in 0..NODES {
        cluster.input(node, Input::CatalogSynced);
    }
    let mut script = Script::new(input);
    for _ in 0..ACTIONS_MAX {
        if !script.is_empty() {
            cluster.act(&mut script);
        }
    }
    cluster
}

/// Runs the target on one input.
///
/// # Panics
/// Panics if a state machine violates an invariant.
pub fn run(input: &[u8]) {
    small_stack::run(|input| drop(simulate(input)), input);
}

/// Returns scripts that create a group, and then delete it, restart a node or alter a message.
///
/// # Panics
/// Panics if a script does not create a group, because fuzzing would then miss most states.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let settle = [0, 255, 1, 4, 0, 255];
    let created = |storage: u8| [&[12, storage][..], &settle, &settle].concat();
    let scripts = [
        ("in-memory", [&created(0)[..], &[22, 0], &settle].concat()),
        ("deleted", [&created(1)[..], &[13], &settle].concat()),
        (
            "restarted",
            [&created(1)[..], &[29, 0, 0, 0, 0, 1], &settle].concat(),
        ),
        (
            "altered",
            [&created(1)[..], &[2, 1, 6, 33, 0, 1, 1, 9], &settle].concat(),
        ),
        (
            "forged",
            [&created(0)[..], &[7, 1, 2, 8, 2, 4, 1], &settle].concat(),
        ),
    ];
    let seed = |(name, script): (&str, Vec<u8>)| {
        assert!(simulate(&script).confirmed > 0, "{name} creates no group");
        (name.to_owned(), script)
    };
    scripts.map(seed).into()
}
