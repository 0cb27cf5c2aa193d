//! Fuzzes the bonds (the per-group sessions) between two nodes. The nodes join and leave groups,
//! respond as departed members, lose their links, and receive forged frames.
//!
//! The input is a script. The invariants of both state machines must hold after each action. Each
//! node must report events in order: bonded, then messages in the order in which they were sent,
//! then unbonded.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{GroupId, Incarnation, PeerId};
use smalti_base::testing::Driver;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::Side;
use smalti_consensus::Priority;
use smalti_consensus::bonds::{Config, Input, LinkId, Output};
use smalti_consensus::keys::{GroupKey, WriteAccess};
use smalti_consensus::testing::{BondsNode, instant_transport};

use crate::Seed;
use crate::script::Script;

/// The number of groups.
const GROUPS: usize = 3;
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: usize = 300;
/// The maximum number of outputs per step, and of timeouts per action.
const LIMIT: usize = 4_096;
/// The durations by which one action can advance the clock.
const STEPS: [Duration; 4] = [
    Duration::from_millis(10),
    Duration::from_millis(500),
    Duration::from_secs(3),
    Duration::from_secs(60),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if an invariant is violated, or if a state machine does not become idle.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut pair = Pair::new();
    for _ in 0..ACTIONS_MAX {
        if script.is_empty() {
            return;
        }
        pair.act(&mut script);
    }
}

/// Returns scripts in which the nodes bond, exchange messages, and unbond.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    // Both nodes join group 0 with the same key, discover each other, and open a link.
    let bond = [0, 0, 0, 0, 1, 0, 5, 0, 1, 5, 1, 1, 7, 0];
    let deliver = [9, 0, 9, 1, 9, 0, 9, 1];
    let speak = [6, 0, 0, 6, 1, 0, 9, 0, 9, 1];
    let departed = [1, 0, 0, 2, 0, 0, 3, 1, 0, 9, 0, 9, 1, 9, 0];
    let part = [4, 0, 0, 9, 0, 8, 0, 11, 2];
    [
        ("bonds", [&bond[..], &deliver].concat()),
        ("speaks", [&bond[..], &deliver, &speak].concat()),
        ("answers", [&bond[..], &deliver, &departed].concat()),
        ("parts", [&bond[..], &deliver, &speak, &part].concat()),
    ]
    .map(|(name, input)| (name.to_owned(), input))
    .into()
}

/// A node and the messages that it has received.
struct BondedNode {
    driver: Driver<BondsNode>,
    /// The number of the last received message in each group.
    last_received: BTreeMap<GroupId, u64>,
    /// The frames in flight to the other node on the current link.
    frames: VecDeque<Bytes>,
    link: Option<LinkId>,
}

struct Pair {
    nodes: [BondedNode; 2],
    links: u64,
    /// The number of the last sent message.
    last_sent: u64,
}

fn id(node: usize) -> PeerId {
    PeerId::from_bytes([node as u8 + 1; 32])
}

fn group(number: usize) -> GroupId {
    GroupId::from_bytes([number as u8 + 10; 32])
}

impl Pair {
    fn new() -> Self {
        let nodes = [0, 1].map(|node| {
            let rng = ChaCha8Rng::from_seed([node as u8; 32]);
            let machine = BondsNode::new(id(node), Config::default(), rng);
            let mut driver = Driver::new(machine, Instant::ZERO).with_limit(LIMIT);
            driver.responder = instant_transport;
            BondedNode {
                driver,
                last_received: BTreeMap::new(),
                frames: VecDeque::new(),
                link: None,
            }
        });
        Self {
            nodes,
            links: 0,
            last_sent: 0,
        }
    }

    fn act(&mut self, script: &mut Script<'_>) {
        let act = script.below(13);
        let node = if act == 12 { 0 } else { script.below(2) };
        let of = |script: &mut Script<'_>| group(script.below(GROUPS));
        let (key, access) = (
            |script: &mut Script<'_>| GroupKey::from_bytes([script.below(4) as u8 / 3; 32]),
            WriteAccess::Open,
        );
        let peer = id(1 - node);
        let input = match act {
            0 => {
                let group = of(script);
                Input::Joined {
                    group,
                    key: key(script),
                    access,
                    requires_ticket: group == self::group(0),
                }
            }
            1 => Input::Left(of(script)),
            2 => Input::Departed {
                group: of(script),
                key: key(script),
                access,
            },
            3 => Input::Seek {
                group: of(script),
                peers: (0..script.below(2)).map(|_| peer).collect(),
            },
            4 => Input::Unbond {
                group: of(script),
                peer,
            },
            5 => Input::Peer {
                peer,
                groups: (0..script.below(GROUPS + 1)).map(group).collect(),
            },
            6 => {
                self.last_sent += 1;
                Input::Send {
                    group: of(script),
                    peer,
                    payload: Bytes::copy_from_slice(&self.last_sent.to_le_bytes()),
                    priority: [Priority::Deferred, Priority::Normal][script.below(2)],
                }
            }
            7 => return self.open(node),
            8 => return self.close_link(),
            9 => {
                let frame = self.nodes[node].frames.pop_front();
                return frame.into_iter().for_each(|it| self.arrive(1 - node, it));
            }
            10 => {
                let len = script.below(128);
                return self.arrive(node, Bytes::copy_from_slice(script.take(len)));
            }
            11 => Input::Admitted {
                group: group(0),
                peer,
                is_admitted: [None, Some(false), Some(true)][script.below(3)],
            },
            _ => return self.advance(STEPS[script.below(STEPS.len())]),
        };
        self.handle(node, input);
    }

    /// Opens a link from `dialer`, which both nodes see simultaneously.
    fn open(&mut self, dialer: usize) {
        self.close_link();
        self.links += 1;
        let (link, exporter) = (LinkId(self.links), [self.links as u8; 32]);
        self.nodes
            .iter_mut()
            .for_each(|node| node.link = Some(link));
        for node in [dialer, 1 - dialer] {
            let side = if node == dialer {
                Side::Dialer
            } else {
                Side::Acceptor
            };
            self.handle(
                node,
                Input::LinkOpened {
                    link,
                    peer: id(1 - node),
                    incarnation: Incarnation::from_bytes([1; 16]),
                    side,
                    exporter,
                },
            );
        }
    }

    /// Closes the link and notifies both nodes. Frames in flight are lost.
    fn close_link(&mut self) {
        for node in 0..2 {
            self.nodes[node].frames.clear();
            if let Some(link) = self.nodes[node].link.take() {
                self.handle(node, Input::LinkClosed { link, code: None });
            }
        }
    }

    fn arrive(&mut self, node: usize, frame: Bytes) {
        if let Some(link) = self.nodes[node].link {
            self.handle(node, Input::Frame { link, frame });
        }
    }

    fn advance(&mut self, time: Duration) {
        let outputs = self.nodes.each_mut().map(|node| node.driver.advance(time));
        for (node, outputs) in outputs.into_iter().enumerate() {
            for (_, output) in outputs {
                self.perform(node, output);
            }
        }
    }

    fn handle(&mut self, node: usize, input: Input) {
        for output in self.nodes[node].driver.input(input) {
            self.perform(node, output);
        }
    }

    fn perform(&mut self, number: usize, output: Output) {
        let node = &mut self.nodes[number];
        match output {
            Output::Send { link, frame } if node.link == Some(link) => {
                node.frames.push_back(frame.body());
            }
            Output::Close { link, .. } => {
                node.link.take_if(|it| *it == link);
                let other = 1 - number;
                if self.nodes[other].link.take_if(|it| *it == link).is_some() {
                    self.handle(other, Input::LinkClosed { link, code: None });
                }
            }
            Output::Receiving(..) => {}
            Output::Message { group, payload, .. } => {
                if let Ok(number) = payload[..].try_into().map(u64::from_le_bytes) {
                    let before = node.last_received.insert(group, number);
                    let is_next = before < Some(number) || number > self.last_sent;
                    assert!(is_next, "a message is duplicated or out of order");
                }
            }
            _ => {}
        }
    }
}
