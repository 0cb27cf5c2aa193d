//! Fuzzes a Raft group in which any member may send arbitrary messages.
//!
//! Raft does not tolerate such members, so the safety rules between members do not apply. However,
//! no member may panic or overflow, and its work and its outputs must stay bounded.

mod forger;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{GroupId, Incarnation};
use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_consensus::config::{Config, LeadershipPreference, Storage};
use smalti_consensus::driver::{CallId, Creation, Input, ReadId};
use smalti_consensus::ids::{Generation, Run};
use smalti_consensus::testing::{
    Boot, Cluster, Command, CommandId, Harness, Hooks, LedgerOptions, MemberBehavior, Operation,
    Packet, RegisterOptions, Registers, peer,
};
use smalti_core::internal::InternalSettings;

use crate::Seed;
use crate::script::Script;

/// The maximum number of members.
const NODES_MAX: usize = 5;
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: u32 = 256;
/// The maximum number of steps in one action.
const STEPS_MAX: usize = 128;
/// The number of steps in which a group is created before the first action, at most.
const CREATION_STEPS: usize = 256;
/// The maximum number of messages in flight. If it is exceeded, the oldest message is lost.
const MESSAGES_MAX: usize = 512;
/// The maximum number of consecutive timeouts of a node at the same instant.
const TIMEOUTS_MAX: usize = 8;
/// The number of kinds of actions.
const KINDS: u8 = 16;

/// Runs the target on one input.
///
/// # Panics
/// Panics if a member panics or exceeds a bound.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut group = Group::new(&mut script);
    for number in 1..=ACTIONS_MAX {
        if script.is_empty() {
            break;
        }
        group.act(number, &mut script);
    }
}

/// Returns scripts that create groups of each kind and perform every kind of action.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let headers = [
        ("one", [0, 1, 0, 4, 7, 3, 255]),
        ("volatile", [2, 0, 0, 4, 7, 3, 255]),
        ("durable", [2, 1, 0, 4, 3, 1, 255]),
        ("forming", [3, 0x93, 2, 4, 2, 0, 0]),
        ("five-and-an-observer", [4, 0x43, 0, 2, 4, 2, 255]),
    ];
    // The bytes that an action does not read decode as fault-free steps.
    let actions = (0..KINDS).flat_map(|kind| [kind, kind, 1, 17, 32, 18, 16, 33, 16, 16, 16]);
    let seed = |(name, header): (&str, [u8; 7])| {
        let input = header.into_iter().chain(actions.clone());
        (name.to_owned(), input.collect())
    };
    headers.map(seed).into()
}

/// The envelope fields that each node sent last, which forged messages imitate.
#[derive(Default)]
struct Headers(BTreeMap<usize, (Incarnation, Run, Option<Generation>)>);

impl Hooks for Headers {
    fn send(&mut self, packet: Packet, wire: &mut VecDeque<Packet>) {
        let envelope = &packet.payload;
        let header = (envelope.from, envelope.run, envelope.generation);
        self.0.insert(packet.from, header);
        if wire.len() == MESSAGES_MAX {
            wire.pop_front();
        }
        wire.push_back(packet);
    }

    fn syncs_immediately(&self, _: usize) -> bool {
        false
    }
}

/// The members and their settings.
struct Group {
    cluster: Cluster<Headers>,
    size: usize,
    config: Config,
    registers: RegisterOptions,
    /// Whether the last node is an observer.
    has_observer: bool,
    /// A bit for each node that performs the readiness check.
    probed: u8,
}

impl Group {
    fn new(script: &mut Script<'_>) -> Self {
        let size = 1 + script.below(NODES_MAX);
        let flags = script.byte();
        let probed = script.byte();
        let config = Config::default()
            .with_storage([Storage::InMemory, Storage::Durable][usize::from(flags & 1)])
            .with_max_voters(1 + script.below(NODES_MAX) as u32)
            .with_snapshot_interval(1 + script.below(16) as u64)
            .with_log_window(script.below(8) as u64)
            .with_sessions_max([4_096, 1, 2, 5][usize::from(flags >> 2 & 3)])
            .with_session_bytes_max([1 << 20, 0, 40, 80][usize::from(flags >> 4 & 3)]);
        let is_canonical = flags & 64 == 0;
        let harness = Harness::new(LedgerOptions { is_canonical }, MemberBehavior::Byzantine);
        let mut group = Self {
            cluster: Cluster::new(harness, Headers::default()),
            size,
            config,
            registers: RegisterOptions {
                is_honest: false,
                is_canonical,
                chunk_len: if flags & 128 == 0 { 1_024 } else { 16 },
                has_effects: true,
            },
            has_observer: flags & 2 != 0,
            probed,
        };
        (0..size).for_each(|node| group.start(node));
        (0..script.below(CREATION_STEPS)).for_each(|_| group.step());
        group
    }

    fn start(&mut self, node: usize) {
        let starts = self.cluster.node_mut(node).starts();
        let rng = ChaCha8Rng::seed_from_u64(u64::from(starts) << 8 | node as u64);
        let state = Registers::new(self.registers);
        let mut boot = Boot::new(
            GroupId::from("fuzz"),
            peer(node),
            self.config.clone(),
            state,
            rng,
        );
        if self.has_observer && node + 1 == self.size {
            boot.identity.preference = LeadershipPreference::Observer;
        }
        boot.options.checks_readiness = self.probed >> node & 1 == 1;
        match self.cluster.start(boot) {
            Ok(()) => self.cluster.connect(node),
            // A member stores a writer's snapshot before it decodes the state, which may be forged.
            Err(error) => {
                let stored = self.cluster.node(node).disk.image.recovered();
                let has_snapshot = stored.is_some_and(|stored| stored.snapshot.is_some());
                assert!(
                    has_snapshot,
                    "a node cannot start from its own disk: {error}"
                );
            }
        }
    }

    /// Starts a node that is down. Crashes a running node, unless it has left the group.
    fn crash_or_start(&mut self, node: usize, surviving_writes: usize) {
        if !self.cluster.is_up(node) {
            self.start(node);
        } else if !self.cluster.node(node).has_left() {
            self.cluster.crash(node, surviving_writes);
            self.cluster.disconnect(node);
        }
    }

    /// Performs the action that has the given position in the script.
    fn act(&mut self, number: u32, script: &mut Script<'_>) {
        let kind = script.byte() % KINDS;
        let node = script.below(self.size);
        let other = script.below(self.size);
        let forged = match kind {
            0..=2 => {
                (0..=script.below(STEPS_MAX)).for_each(|_| self.step());
                None
            }
            3 | 4 => {
                self.cluster.input(node, self.request(number, script));
                None
            }
            5 => {
                self.crash_or_start(node, script.below(4));
                None
            }
            6 => {
                self.cluster.now += Duration::from_millis(1 << script.below(17));
                None
            }
            7 => self
                .pick(script)
                .and_then(|packet| forger::mutated(&packet, script)),
            8 => self
                .pick(script)
                .and_then(|request| forger::answer(self, &request, script)),
            9 => forger::decoded(self, other, node, script),
            10 | 11 => return self.impersonate(node, script),
            _ => forger::message(self, other, node, script),
        };
        if let Some(packet) = forged {
            self.deliver(packet);
        }
    }

    /// Returns a request of an application or an operator.
    fn request(&self, number: u32, script: &mut Script<'_>) -> Input {
        match script.below(12) {
            0 => Input::Create(Creation::default()),
            1 => Input::Read(ReadId(number.into()), Duration::ZERO),
            2 => Input::TransferLeadership(None),
            3 => Input::Leave,
            4 => Input::ShutDownBy(self.cluster.now + Duration::from_secs(2)),
            5 => Input::Recover,
            _ => Input::Execute(CallId(number.into()), command(number)),
        }
    }

    /// Runs the group for some steps, and forges the responses of `node`.
    fn impersonate(&mut self, node: usize, script: &mut Script<'_>) {
        for _ in 0..=script.below(STEPS_MAX / 4) {
            let wire = &mut self.cluster.wire;
            let is_addressed = wire.front().is_some_and(|packet| packet.to == node);
            let request = if is_addressed { wire.pop_front() } else { None };
            match request.and_then(|request| forger::answer(self, &request, script)) {
                Some(answer) => self.deliver(answer),
                None => self.step(),
            }
        }
    }

    /// Removes a message from the wire.
    fn pick(&mut self, script: &mut Script<'_>) -> Option<Packet> {
        let index = usize::from(script.byte()).checked_rem(self.cluster.wire.len())?;
        self.cluster.wire.remove(index)
    }

    /// Delivers a message if its nodes have a bond, which any two running nodes have.
    fn deliver(&mut self, packet: Packet) {
        let Packet { from, to, .. } = packet;
        if from != to && self.cluster.is_up(from) && self.cluster.is_up(to) {
            self.cluster.deliver(packet);
        }
    }

    /// Runs one step without faults: a delivery, else a disk sync, else the next timeout.
    fn step(&mut self) {
        let is_writing = |node: &usize| self.cluster.node(*node).disk.unsynced() > 0;
        let writing = (0..self.size).find(is_writing);
        if let Some(packet) = self.cluster.wire.pop_front() {
            self.deliver(packet);
        } else if let Some(node) = writing {
            self.cluster.sync(node, usize::MAX);
        } else if let Some((at, node)) = self.cluster.deadlines().into_iter().min() {
            let now = self.cluster.now.max(at);
            let mut timeouts = 0;
            while self
                .cluster
                .deadlines()
                .into_iter()
                .any(|(at, of)| of == node && at <= now)
            {
                timeouts += 1;
                assert!(timeouts <= TIMEOUTS_MAX, "a timer stays expired at {now:?}");
                self.cluster.fire(now, node);
            }
        }
    }
}

fn command(number: u32) -> Bytes {
    let command = Command {
        id: CommandId { client: 0, number },
        key: 0,
        operation: Operation::Append(number.into()),
    };
    command.encode()
}
