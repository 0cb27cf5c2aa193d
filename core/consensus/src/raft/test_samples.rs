//! Test fixtures.

use std::ops::RangeInclusive;

use bytes::Bytes;
use smalti_base::id::{Digest, GroupId, Incarnation};
use smalti_base::time::Instant;

use super::log::Log;
use super::state::Raft;
use crate::context::Context;
use crate::entries::{Configuration, Entry, Genesis, Payload, Rules, SEALS};
use crate::ids::{Generation, Index, Position, Runs, Term};
use crate::storage::{HardState, Manifest, StagedChunk};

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
        deletions: crate::entries::Deletions::NONE,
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
        len: 0,
    }
}

/// Returns a member whose log has the genesis entry followed by `entries`, none of them committed.
pub(super) fn member(entries: &[Entry]) -> (Context, Raft) {
    let mut ctx = crate::context::test_samples::context();
    let genesis = Genesis {
        retention: crate::entries::Retention::default(),
        rules: Rules::default(),
        group: GroupId::from("test"),
        nonce: [0; 32],
        creator: ctx.me(),
        epoch: 0,
        created_at: smalti_base::time::WallTime::default(),
        parent: None,
    };
    let mut raft = Raft::new(&mut ctx, Instant::ZERO, Log::default());
    raft.append_genesis(&mut ctx, genesis);
    assert!(
        raft.append_entries(&mut ctx, entries.to_vec()),
        "the entries follow the genesis entry"
    );
    (ctx, raft)
}
