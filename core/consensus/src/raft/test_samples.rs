//! Test fixtures.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_base::time::Instant;

use super::context::Context;
use super::disk::DiskWriter;
use super::state::Raft;
use crate::{
    Config, Configuration, Entry, Generation, Genesis, HardState, Index, LeadershipPreference,
    Manifest, Member, Payload, Position, Rules, Runs, SEALS, StagedChunk, Term,
};

pub(crate) fn hard_state(boot: u64) -> HardState {
    HardState {
        is_suspended: false,
        incarnation: Incarnation::from_bytes([7; 16]),
        boot,
        runs: Runs::NONE.then(boot),
        generation: None,
        term: Term(boot),
        vote: None,
        seals: [None; SEALS],
        deletions: crate::Deletions::NONE,
    }
}

pub(crate) fn entries(indexes: RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    let entry = |index| Entry {
        term: Term(term),
        index: Index(index),
        payload: Payload::Blank,
    };
    indexes.map(entry).collect()
}

fn position(index: u64) -> Position {
    Position {
        term: Term(1),
        index: Index(index),
    }
}

pub(crate) fn chunk(index: u64, number: u32) -> StagedChunk {
    StagedChunk {
        position: position(index),
        number,
        bytes: Bytes::from(format!("chunk {number} at {index}")).into(),
    }
}

pub(crate) fn manifest(index: u64, chunks: usize) -> Manifest {
    Manifest {
        generation: Generation(Digest::of("test", &[])),
        position: position(index),
        configuration: Configuration::default(),
        configured_at: Index(1),
        chunks: vec![Digest::of("test chunk", &[]); chunks],
    }
}

/// Returns a member whose log has the genesis entry followed by `entries`, none of them committed.
pub(super) fn member(entries: &[Entry]) -> (Context, Raft) {
    let me = Member {
        peer: PeerId::from_bytes([1; 32]),
        incarnation: Incarnation::from_bytes([1; 16]),
    };
    let genesis = Genesis {
        retention: crate::Retention::default(),
        rules: Rules::default(),
        group: GroupId::from("test"),
        nonce: [0; 32],
        creator: me,
        epoch: 0,
        created_at: smalti_base::time::WallTime::default(),
        parent: None,
    };
    let mut ctx = Context {
        limits: crate::NodeLimits::default(),
        rng: ChaCha8Rng::seed_from_u64(1),
        disk: DiskWriter::new(false, Index::ZERO),
        peers: BTreeMap::new(),
        absent_voters: BTreeMap::new(),
        outputs: VecDeque::new(),
        departed: BTreeSet::new(),
        names: super::Names::default(),
    };
    let who = (me.peer, LeadershipPreference::Normal);
    let mut raft = Raft::start(&mut ctx, Instant::ZERO, Config::default(), who, None);
    raft.create(&mut ctx, Instant::ZERO, genesis);
    assert!(
        raft.append_entries(&mut ctx, entries.to_vec()),
        "the entries follow the genesis entry"
    );
    (ctx, raft)
}
