//! Generates random writes that a Raft member could perform, and models their effect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, GroupId, Incarnation, PeerId};
use smalti_consensus::entries::{
    Batch, CommandsBuilder, Configuration, Entry, Payload, Seal, SessionId, SessionOwner, Summary,
};
use smalti_consensus::ids::{Generation, Index, Member, Position, Run, Runs, Sequence, Term};
use smalti_consensus::storage::{HardState, Manifest, StagedChunk, Write};
use smalti_consensus::testing::StoreImage;

use crate::storage::Contents;

/// A call that changes a store.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Write(GroupId, Box<Write>),
    Forget(GroupId),
}

/// The expected contents of a store with several groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model(BTreeMap<GroupId, StoreImage>);

impl Model {
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Write(group, write) => {
                let image = self.0.entry(group).or_default();
                assert_eq!(image.apply(*write), Ok(()));
            }
            Change::Forget(group) => drop(self.0.remove(&group)),
        }
    }

    /// Models reopening the store, which discards staged chunks.
    pub(crate) fn reopen(&mut self) {
        self.0.values_mut().for_each(StoreImage::discard_staged);
    }

    pub(crate) fn contents(&self) -> Contents {
        let found = |(group, image): (&GroupId, &StoreImage)| Some((*group, image.recovered()?));
        self.0.iter().filter_map(found).collect()
    }
}

/// Generates changes that are valid for the model's contents.
pub(crate) struct ChangeGenerator {
    rng: ChaCha8Rng,
    groups: Vec<GroupId>,
    /// The remaining chunks of the snapshot that is being staged, by group.
    staging: BTreeMap<GroupId, (Manifest, Vec<StagedChunk>)>,
}

impl ChangeGenerator {
    pub(crate) fn new(rng: ChaCha8Rng) -> Self {
        let groups = ["a", "b", "c"].map(GroupId::from).to_vec();
        Self {
            rng,
            groups,
            staging: BTreeMap::new(),
        }
    }

    /// Abandons the staged snapshots, because the store is reopened.
    pub(crate) fn reopen(&mut self) {
        self.staging.clear();
    }

    /// Returns a change that is valid for `model`, which must include all previous changes.
    pub(crate) fn change(&mut self, model: &Model) -> Change {
        let group = self.groups[self.rng.random_range(0..self.groups.len())];
        let image = model.0.get(&group).cloned().unwrap_or_default();
        if self.rng.random_ratio(1, 60) {
            self.staging.remove(&group);
            return Change::Forget(group);
        }
        Change::Write(group, Box::new(self.write(group, &image)))
    }

    fn write(&mut self, group: GroupId, image: &StoreImage) -> Write {
        let mut write = Write::default();
        let mut log = image.metadata().log();
        let mut snapshot = image.metadata().snapshot().unwrap_or_default();
        if image.recovered().is_none() || self.rng.random_ratio(1, 5) {
            write.hard_state = Some(self.hard_state());
        }
        if self.rng.random_ratio(1, 40) {
            self.staging.remove(&group);
            write.reset = true;
            log = None;
            snapshot = Index::ZERO;
        }
        if self.rng.random_ratio(1, 3) {
            self.stage(group, &mut write, &mut log, &mut snapshot);
        }
        if snapshot > Index::ZERO && self.rng.random_ratio(1, 4) {
            let through = Index(self.rng.random_range(0..=snapshot.0));
            write.compact_through = Some(through);
            log = log
                .map(|(first, last)| (first.max(through.next()), last))
                .filter(|(first, last)| first <= last);
        }
        if self.rng.random_ratio(2, 3) {
            let low = snapshot.next();
            let first = match log {
                // Usually append, but sometimes overwrite a suffix.
                Some((first, last)) if self.rng.random_ratio(1, 4) => {
                    let from = low.max(first).0;
                    Index(self.rng.random_range(from..=last.0 + 1))
                }
                Some((_, last)) => last.next(),
                None => low,
            };
            for index in first.0..first.0 + self.rng.random_range(1..5) {
                write.entries.push(self.entry(Index(index)));
            }
        }
        write
    }

    /// Stages a chunk, and installs the snapshot with the last chunk.
    fn stage(
        &mut self,
        group: GroupId,
        write: &mut Write,
        log: &mut Option<(Index, Index)>,
        snapshot: &mut Index,
    ) {
        let begins = self.rng.random_ratio(1, 20);
        if begins || !self.staging.contains_key(&group) {
            let ahead = self.rng.random_range(1..12);
            let plan = self.plan(snapshot.0 + ahead);
            self.staging.insert(group, plan);
        }
        let Some((manifest, chunks)) = self.staging.get_mut(&group) else {
            return;
        };
        write.staged = chunks.pop();
        if !chunks.is_empty() {
            return;
        }
        let position = manifest.position.index;
        let is_ahead = log.is_none_or(|(_, last)| last < position);
        if position > *snapshot {
            write.snapshot = Some(manifest.clone());
            *snapshot = position;
            write.drop_log = is_ahead;
            if is_ahead {
                *log = None;
            }
        }
        self.staging.remove(&group);
    }

    /// Returns the manifest of a snapshot at `index`, and its chunks in forward or reverse order.
    fn plan(&mut self, index: u64) -> (Manifest, Vec<StagedChunk>) {
        let position = Position {
            term: Term(self.rng.random_range(1..9)),
            index: Index(index),
        };
        let count = self.rng.random_range(0..4);
        let mut chunks: Vec<_> = (0..count)
            .map(|number| StagedChunk {
                position,
                number,
                bytes: self.bytes(200_000).into(),
            })
            .collect();
        let digest =
            |chunk: &StagedChunk| Digest::of("chunk", &[&chunk.bytes.read().expect("in memory")]);
        let manifest = Manifest {
            generation: Generation(Digest::of("life", &[])),
            position,
            configuration: self.configuration(),
            configured_at: Index(1),
            chunks: chunks.iter().map(digest).collect(),
            len: chunks.iter().map(|chunk| chunk.bytes.len_bytes()).sum(),
        };
        if self.rng.random() {
            chunks.reverse();
        }
        (manifest, chunks)
    }

    fn entry(&mut self, index: Index) -> Entry {
        let payload = match self.rng.random_range(0..6) {
            0 => Payload::Blank,
            1 => Payload::Configuration(self.configuration()),
            2 => Payload::Open(SessionOwner {
                member: self.member(),
                run: Run {
                    boot: self.rng.random(),
                    id: self.rng.random(),
                },
                is_client: false,
            }),
            _ => {
                let mut commands = CommandsBuilder::default();
                for _ in 0..self.rng.random_range(1..5) {
                    // Some commands are large, so that segments fill up.
                    if self.rng.random_ratio(1, 12) {
                        let len = self.rng.random_range(0..60_000);
                        commands.push(&vec![self.rng.random(); len]);
                    } else {
                        commands.push(&self.bytes(2_000));
                    }
                }
                Payload::Commands(Batch {
                    session: SessionId(Index(2)),
                    first: Sequence(index.0),
                    acked_through: Sequence(0),
                    time: smalti_consensus::ids::LogTime::default(),
                    commands: commands.take(),
                })
            }
        };
        Entry {
            term: Term(self.rng.random_range(1..9)),
            index,
            payload,
        }
    }

    pub(crate) fn hard_state(&mut self) -> HardState {
        HardState {
            deletions: smalti_consensus::entries::Deletions::NONE,
            incarnation: Incarnation::from_rng(&mut self.rng),
            boot: self.rng.random_range(1..9),
            is_suspended: false,
            runs: Runs::NONE.then(self.rng.random()),
            generation: self
                .rng
                .random_ratio(1, 2)
                .then(|| Generation(Digest::of("life", &[&[self.rng.random()]]))),
            term: Term(self.rng.random_range(1..99)),
            vote: self.rng.random_ratio(1, 2).then(|| self.member()),
            seals: [
                self.rng.random_ratio(1, 4).then(|| self.seal()),
                None,
                None,
                None,
            ],
        }
    }

    fn seal(&mut self) -> Seal {
        let mut generation = || Generation(Digest::of("life", &[&[self.rng.random()]]));
        Seal {
            summary: Summary::empty(generation()),
            commands: 3,
            into: generation(),
            at: Position {
                term: Term(2),
                index: Index(7),
            },
        }
    }

    fn configuration(&mut self) -> Configuration {
        let voters: BTreeSet<_> = (0..3).map(|_| self.member()).collect();
        Configuration {
            voters,
            ..Configuration::default()
        }
    }

    fn member(&mut self) -> Member {
        Member {
            peer: PeerId::from_bytes([self.rng.random_range(0..5); 32]),
            incarnation: Incarnation::from_bytes([self.rng.random_range(0..5); 16]),
        }
    }

    /// Returns random bytes, usually few and occasionally up to `len_max`.
    fn bytes(&mut self, len_max: usize) -> Bytes {
        let len_max = if self.rng.random_ratio(1, 8) {
            len_max
        } else {
            50
        };
        let mut bytes = vec![0; self.rng.random_range(0..=len_max)];
        self.rng.fill_bytes(&mut bytes);
        Bytes::from(bytes)
    }
}
