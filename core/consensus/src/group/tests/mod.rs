mod departures;
mod hostile;
mod readers;
mod regressions;
mod relay;
mod smoke;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::{Duration, Instant};

use super::GroupMachine;
use crate::replica::testing::List;
use crate::testing::without_decider;
use crate::*;

/// A member that has nothing yet.
pub(crate) fn machine() -> GroupMachine<List> {
    let identity = Identity {
        group: GroupId::from("test"),
        peer: PeerId::from_bytes([1; 32]),
        preference: LeadershipPreference::Normal,
    };
    let rng = ChaCha8Rng::seed_from_u64(1);
    let (config, list) = (without_decider(), List::default());
    let machine = GroupMachine::new(Instant::ZERO, identity, config, None, list, rng);
    machine.expect("there is nothing to recover")
}

/// The first hello of a peer that has nothing.
fn hello() -> Hello {
    Hello {
        terms: Terms::default(),
        patience: Duration::ZERO,
        preference: LeadershipPreference::Normal,
        ping: 1,
        pong: 0,
        awaits_answer: true,
        runs: Runs::NONE,
        recovered: Index::ZERO,
        leader: None,
        left: None,
        sealed: None,
        succeeds: None,
        commit: Index::ZERO,
    }
}
