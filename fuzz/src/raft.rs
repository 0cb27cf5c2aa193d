//! Fuzzes a small Raft group whose network and disks are controlled by a script.
//!
//! The first byte of the input selects one of two modes. In the first mode, all members are honest.
//! Despite loss, duplication, reordering, partitions and crashes, these properties must hold:
//!
//! - Each term has at most one leader.
//! - Committed and applied entries are the same on all members, and are never lost.
//! - Each command is applied once.
//! - Reads reflect all acknowledged commands.
//! - Every promise is durable before it is sent.
//!
//! In the second mode, any member may send arbitrary messages. No member may panic or overflow, and
//! work and outputs must stay bounded.

mod group;
mod hostile;

use group::{Group, Setup};
use smalti_base::time::Duration;
use smalti_consensus::testing::{Packet, RegisterOptions};
use smalti_consensus::{Config, Input, LeadershipPreference, StorageClass};

use crate::Seed;
use crate::script::Script;

/// The maximum number of members.
const NODES_MAX: usize = 5;
/// The number of bytes at the start of an input that configure the group.
pub const SETUP_LEN: usize = 8;
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: usize = 256;
/// The maximum number of fault-free steps in one action.
const STEPS_MAX: usize = 128;
/// The durations by which one action can advance the clock.
const WAITS: [Duration; 5] = [
    Duration::from_millis(1),
    Duration::from_millis(500),
    Duration::from_secs(2),
    Duration::from_secs(6),
    Duration::from_secs(60),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if a member panics, or if a safety property is violated.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut group = Group::new(setup(&mut script));
    for _ in 0..ACTIONS_MAX {
        if script.is_empty() {
            break;
        }
        act(&mut group, &mut script);
    }
    if group.setup.rules.is_honest {
        group.close();
    }
}

/// Reads the configuration of the group from the first [`SETUP_LEN`] bytes.
fn setup(script: &mut Script<'_>) -> Setup {
    let is_honest = script.below(2) == 0;
    let nodes = 1 + script.below(NODES_MAX);
    let (flags, probed) = (script.byte(), script.byte());
    let max_voters = 1 + u32::from(script.byte() % 5);
    let config = Config::default()
        .with_storage(if flags & 1 == 0 {
            StorageClass::Volatile
        } else {
            StorageClass::Durable
        })
        .with_max_voters(max_voters)
        .with_snapshot_interval(1 + script.below(16) as u64)
        .with_log_window(script.below(8) as u64)
        .with_sessions_max([4_096, 1, 2, 5][usize::from(flags >> 2 & 3)])
        .with_session_bytes_max([1 << 20, 0, 40, 80][usize::from(flags >> 4 & 3)]);
    config.validate().expect("the configuration is valid");
    let preferences = script.byte();
    let preference = |node: usize| match preferences >> node & 1 {
        1 if node.is_multiple_of(2) => LeadershipPreference::Observer,
        1 => LeadershipPreference::Reluctant { factor: 3 },
        _ => LeadershipPreference::Normal,
    };
    Setup {
        config,
        probed,
        preferences: (0..nodes).map(preference).collect(),
        rules: RegisterOptions {
            is_honest,
            is_canonical: flags & 64 == 0,
            chunk_len: if flags & 128 == 0 { 1_024 } else { 16 },
        },
    }
}

/// The codes of the actions.
mod acts {
    pub(super) const RUN: u8 = 0;
    pub(super) const STEP: u8 = 1;
    pub(super) const DELIVER: u8 = 2;
    pub(super) const DROP: u8 = 3;
    pub(super) const DUPLICATE: u8 = 4;
    pub(super) const COMPLETE: u8 = 5;
    pub(super) const FAIL: u8 = 6;
    pub(super) const CRASH: u8 = 7;
    pub(super) const START: u8 = 8;
    pub(super) const BOND: u8 = 9;
    pub(super) const UNBOND: u8 = 10;
    pub(super) const ISOLATE: u8 = 11;
    pub(super) const WAIT: u8 = 12;
    pub(super) const FIRE: u8 = 13;
    pub(super) const EXECUTE: u8 = 14;
    pub(super) const READ: u8 = 15;
    pub(super) const CANCEL: u8 = 16;
    pub(super) const TRANSFER: u8 = 17;
    pub(super) const LEAVE: u8 = 18;
    pub(super) const CREATE_OR_STOP: u8 = 19;
    pub(super) const EXECUTE_MANY: u8 = 20;
    pub(super) const LIE: u8 = 21;
    pub(super) const MUTATE: u8 = 22;
    pub(super) const DECODE: u8 = 23;
    pub(super) const ANSWER: u8 = 24;
    pub(super) const RUN_LYING: u8 = 25;
    /// The number of actions for honest members. Higher codes apply only to hostile members.
    pub(super) const HONEST: usize = 21;
    pub(super) const ALL: usize = 26;
}

fn act(group: &mut Group, script: &mut Script<'_>) {
    let is_honest = group.setup.rules.is_honest;
    let act = script.below(if is_honest { acts::HONEST } else { acts::ALL });
    let node = script.below(group.size());
    match act as u8 {
        acts::RUN => {
            for _ in 0..=script.below(STEPS_MAX) {
                group.make_progress();
            }
        }
        acts::STEP => {
            group.make_progress();
        }
        acts::DELIVER => {
            if let Some(packet) = pick(group, script) {
                group.deliver(packet);
            }
        }
        acts::DROP => drop(pick(group, script)),
        acts::DUPLICATE => {
            if let Some(packet) = pick(group, script) {
                group::post(packet.clone(), &mut group.cluster.wire);
                group.deliver(packet);
            }
        }
        acts::COMPLETE => group.cluster.sync(node, 1 + script.below(4)),
        acts::FAIL => {
            let surviving_writes = script.below(4);
            if group.is_writing(node) {
                group.cluster.fail_disk(node, surviving_writes);
            }
        }
        acts::CRASH => group.crash(node, script.below(4)),
        acts::START => {
            group.start(node);
            for other in 0..group.size() {
                group.unbond(other, node);
                group.bond(other, node);
                group.bond(node, other);
            }
        }
        acts::BOND => {
            let other = script.below(group.size());
            group.bond(node, other);
            if script.below(4) != 0 {
                group.bond(other, node);
            }
        }
        acts::UNBOND => {
            let other = script.below(group.size());
            group.unbond(node, other);
            if script.below(4) != 0 {
                group.unbond(other, node);
            }
        }
        acts::ISOLATE => {
            for other in 0..group.size() {
                group.unbond(node, other);
                group.unbond(other, node);
            }
        }
        acts::WAIT => group.cluster.now += WAITS[script.below(WAITS.len())],
        acts::FIRE => {
            if let Some((at, _)) = group.cluster.deadlines().min() {
                group.cluster.now = group.cluster.now.max(at);
            }
            group.fire(node);
        }
        acts::EXECUTE => {
            for _ in 0..=script.below(4) {
                group.execute(node);
            }
        }
        acts::EXECUTE_MANY => group.execute_many(node, 1 + script.below(16)),
        acts::READ => group.read(node),
        acts::CANCEL => group.cancel(node, script.below(8)),
        acts::TRANSFER => group.cluster.input(node, Input::TransferLeadership(None)),
        acts::LEAVE => group.cluster.input(node, Input::Leave),
        acts::CREATE_OR_STOP => {
            let (creates, wait) = (script.below(2) == 0, WAITS[script.below(WAITS.len())]);
            if creates {
                group.cluster.create(node);
            } else {
                let deadline = group.cluster.now + wait;
                group.cluster.input(node, Input::ShutDownBy(deadline));
            }
        }
        hostile => lie(group, hostile, node, script),
    }
}

/// Performs one action of a hostile member.
fn lie(group: &mut Group, act: u8, node: usize, script: &mut Script<'_>) {
    match act {
        acts::LIE | acts::DECODE => {
            let from = script.below(group.size());
            let forged = if act == acts::LIE {
                hostile::message(group, from, node, script)
            } else {
                hostile::decoded(group, from, node, script)
            };
            if let Some(packet) = forged {
                group.deliver(packet);
            }
        }
        acts::MUTATE => {
            let packet = pick(group, script);
            if let Some(packet) = packet.and_then(|it| hostile::mutated(&it, script)) {
                group.deliver(packet);
            }
        }
        acts::ANSWER => {
            if let Some(request) = pick(group, script)
                && let Some(answer) = hostile::answer(group, &request, script)
            {
                group.deliver(answer);
            }
        }
        _ => {
            for _ in 0..=script.below(STEPS_MAX / 4) {
                let is_addressed = group
                    .cluster
                    .wire
                    .front()
                    .is_some_and(|packet| packet.to == node);
                let request = if is_addressed {
                    group.cluster.wire.pop_front()
                } else {
                    None
                };
                match request.and_then(|request| hostile::answer(group, &request, script)) {
                    Some(answer) => group.deliver(answer),
                    None => {
                        group.make_progress();
                    }
                }
            }
        }
    }
}

/// Removes a message from the wire.
fn pick(group: &mut Group, script: &mut Script<'_>) -> Option<Packet> {
    let at = usize::from(script.byte());
    let count = group.cluster.wire.len();
    group.cluster.wire.remove(at.checked_rem(count)?)
}

/// Returns scripts that create groups of each kind and inject most kinds of faults.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    use acts::*;

    const LONG: u8 = 127;
    let created = [RUN, 0, LONG, RUN, 0, LONG, EXECUTE, 0, 3, EXECUTE, 1, 1];
    let calm = [
        &created[..],
        &[
            RUN,
            0,
            LONG,
            READ,
            1,
            RUN,
            0,
            LONG,
            CANCEL,
            1,
            0,
            RUN,
            0,
            LONG,
            EXECUTE_MANY,
            1,
            5,
            CANCEL,
            1,
            3,
            RUN,
            0,
            LONG,
        ],
    ];
    let crashes = [
        &created[..],
        &[
            STEP, 0, STEP, 0, CRASH, 0, 1, RUN, 0, LONG, RUN, 0, LONG, EXECUTE, 1, 1, RUN, 0, LONG,
        ],
        &[
            START, 0, RUN, 0, LONG, READ, 0, FAIL, 1, 1, CRASH, 1, 0, START, 1, RUN, 0, LONG,
        ],
    ];
    let network = [
        &created[..],
        &[
            DELIVER, 0, 3, DROP, 0, 1, DUPLICATE, 0, 2, RUN, 0, 20, ISOLATE, 0, WAIT, 0, 3, FIRE, 1,
        ],
        &[
            RUN, 0, LONG, EXECUTE, 1, 2, RUN, 0, LONG, BOND, 0, 1, 1, BOND, 0, 2, 1, RUN, 0, LONG,
        ],
        &[
            UNBOND, 1, 2, 1, RUN, 0, LONG, COMPLETE, 0, 1, FIRE, 2, RUN, 0, LONG,
        ],
    ];
    let members = [
        &created[..],
        &[
            TRANSFER,
            0,
            RUN,
            0,
            LONG,
            LEAVE,
            1,
            RUN,
            0,
            LONG,
            CREATE_OR_STOP,
            2,
            1,
            1,
            RUN,
            0,
            LONG,
        ],
        &[
            RUN, 0, LONG, RUN, 0, LONG, RUN, 0, LONG, EXECUTE, 2, 3, RUN, 0, LONG,
        ],
    ];
    let lies = [
        &created[..],
        &[
            LIE, 0, 1, 5, 1, 9, 9, 9, 4, 9, 9, RUN, 0, 9, MUTATE, 0, 1, 1, 3, 1, ANSWER, 0, 0, 9, 9,
        ],
        &[
            DECODE, 0, 1, 1, 4, 12, 0, 0, 0, RUN_LYING, 1, 31, RUN, 0, LONG, LIE, 1, 0, 4, 0, 9, 9,
        ],
        &[
            LIE, 1, 2, 5, 1, 9, 3, 0, 1, 6, 1, 6, RUN_LYING, 0, 31, RUN_LYING, 2, 31, RUN, 0, LONG,
        ],
    ];
    let headers: [(&str, [u8; 8]); 5] = [
        ("one", [0, 0, 1, 0, 4, 7, 3, 0]),
        ("volatile", [0, 2, 0, 0, 4, 7, 3, 0]),
        ("durable", [0, 2, 1, 0, 4, 3, 1, 0]),
        ("expecting", [0, 3, 0x93, 2, 4, 2, 0, 0]),
        ("five-and-an-observer", [0, 4, 0x41, 0, 2, 4, 2, 0x18]),
    ];
    let scripts = [
        ("calm", calm.concat()),
        ("crashes", crashes.concat()),
        ("network", network.concat()),
        ("members", members.concat()),
        ("lies", lies.concat()),
    ];
    let mut seeds = Vec::new();
    for (kind, header) in headers {
        for (name, script) in &scripts {
            let mut input = header.to_vec();
            input[0] = u8::from(*name == "lies");
            input.extend_from_slice(script);
            seeds.push((format!("{kind}-{name}"), input));
        }
    }
    seeds
}
