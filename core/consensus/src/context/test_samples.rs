//! Test fixtures.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{GroupId, PeerId};

use super::Context;
use crate::config::{Config, LeadershipPreference};
use crate::driver::{Identity, MemberOptions};
use crate::entries::{Capabilities, Rules};

/// Returns the context of a new node of an in-memory group.
pub(crate) fn context() -> Context {
    let identity = Identity {
        group: GroupId::from("test"),
        peer: PeerId::from_bytes([1; 32]),
        preference: LeadershipPreference::Normal,
        name: None,
    };
    let capabilities = Capabilities {
        machine: Rules::default().machine,
        supported_release: 1,
        requires_tickets: false,
    };
    let rng = ChaCha8Rng::seed_from_u64(1);
    Context::new(
        Config::default(),
        &identity,
        &MemberOptions::default(),
        capabilities,
        None,
        rng,
    )
}
