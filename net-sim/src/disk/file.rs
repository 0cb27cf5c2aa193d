//! A simulated file, with its durable contents and its unsynced changes.

use std::collections::BTreeSet;

use rand::Rng;

use super::FileDamage;
use crate::rng::{MILLION, below, chance};

/// The position of an operation in the sequence of all operations that have modified a disk.
pub(crate) type DiskSequence = u64;

/// The size in bytes of a damaged block.
const BLOCK_LEN: u64 = 4_096;

/// A change that has not been synced.
#[derive(Clone, Debug)]
enum FileChange {
    Write { offset: u64, bytes: Vec<u8> },
    Length(u64),
}

/// A file of a simulated disk.
#[derive(Debug, Default)]
pub(super) struct FileState {
    durable: Vec<u8>,
    /// The contents that reads return, which include the unsynced changes.
    visible: Vec<u8>,
    /// The unsynced changes, in the order in which they were issued.
    changes: Vec<(DiskSequence, FileChange)>,
    /// The syncs that have not completed, and the number of changes that each one covers.
    syncs: Vec<(DiskSequence, usize)>,
    /// The blocks that cannot be read until they are written.
    bad_blocks: BTreeSet<u64>,
}

/// Selects the changes that survive a crash.
enum Survival {
    /// Each sector survives independently with this probability, in parts per million.
    Sectors(u32),
    /// The changes before the given index survive completely. Of the change at that index, only the
    /// given number of bytes survives.
    Prefix(usize, u64),
}

impl FileState {
    pub(super) fn with(contents: Vec<u8>) -> Self {
        Self {
            visible: contents.clone(),
            durable: contents,
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.visible.len() as u64
    }

    pub(super) fn durable_len(&self) -> u64 {
        self.durable.len() as u64
    }

    pub(super) fn visible(&self) -> &[u8] {
        &self.visible
    }

    pub(super) fn write(&mut self, sequence: DiskSequence, offset: u64, bytes: &[u8]) {
        put(&mut self.visible, offset, bytes);
        let blocks = blocks_of(offset, bytes.len());
        self.bad_blocks.retain(|block| !blocks.contains(block));
        let bytes = bytes.to_vec();
        self.changes
            .push((sequence, FileChange::Write { offset, bytes }));
    }

    pub(super) fn set_len(&mut self, sequence: DiskSequence, len: u64) {
        self.visible.resize(len as usize, 0);
        self.changes.push((sequence, FileChange::Length(len)));
    }

    /// Starts a sync. All current changes are durable once the sync has
    /// [completed](Self::end_syncs).
    pub(super) fn sync(&mut self, sequence: DiskSequence) {
        self.syncs.push((sequence, self.changes.len()));
    }

    /// Completes all syncs up to the sequence number `through`.
    pub(super) fn end_syncs(&mut self, through: DiskSequence) {
        let ended = self
            .syncs
            .partition_point(|(sequence, _)| *sequence <= through);
        let Some((_, covered)) = self.syncs.drain(..ended).next_back() else {
            return;
        };
        for (_, change) in self.changes.drain(..covered) {
            change.apply(&mut self.durable);
        }
        for (_, covers) in &mut self.syncs {
            *covers -= covered;
        }
    }

    /// Simulates a failed sync. Some of the changes become durable, and the others never will.
    pub(super) fn fail_sync(&mut self, rng: &mut impl Rng, sector_len: u32) {
        let changes = self.changes.drain(..).map(|(_, change)| change).collect();
        apply_survivors(&mut self.durable, changes, rng, sector_len);
    }

    /// Simulates a power loss just after the operation `at` was issued. Returns the number of
    /// changes that were completely or partly lost.
    pub(super) fn crash(&mut self, at: DiskSequence, rng: &mut impl Rng, sector_len: u32) -> u64 {
        self.end_syncs(at);
        self.syncs.clear();
        let before = self.changes.len() as u64;
        let changes = self
            .changes
            .drain(..)
            .filter(|(sequence, _)| *sequence <= at);
        let changes = changes.map(|(_, change)| change).collect();
        let whole = apply_survivors(&mut self.durable, changes, rng, sector_len);
        self.visible.clone_from(&self.durable);
        before - whole
    }

    /// Returns whether a read fails. A read beyond the end of the file does not access the disk.
    pub(super) fn has_bad_block(&self, offset: u64, len: usize) -> bool {
        let available = (self.visible.len() as u64).saturating_sub(offset);
        let len = (len as u64).min(available) as usize;
        len > 0
            && self
                .bad_blocks
                .range(blocks_of(offset, len))
                .next()
                .is_some()
    }

    /// Damages the contents at a random byte that is not zero, because a file may end with
    /// preallocated zeros.
    pub(super) fn damage(&mut self, damage: FileDamage, rng: &mut impl Rng) {
        let used = self.durable.iter().rposition(|byte| *byte != 0);
        let at = below(rng, used.map_or(1, |last| last as u64 + 1));
        let start = (at - at % BLOCK_LEN) as usize;
        if damage == FileDamage::FlippedBit {
            return self.flip(8 * at + below(rng, 8));
        }
        for contents in [&mut self.durable, &mut self.visible] {
            if damage == FileDamage::Truncation {
                contents.truncate(at as usize);
            } else {
                let block = contents.iter_mut().skip(start).take(BLOCK_LEN as usize);
                block.for_each(|byte| *byte = 0);
            }
        }
        if damage == FileDamage::BadSector {
            self.bad_blocks.insert(at / BLOCK_LEN);
        }
    }

    /// Flips a bit in the durable contents. Reads also see the flip, unless an unsynced change has
    /// overwritten that byte.
    pub(super) fn flip(&mut self, bit: u64) {
        let at = (bit / 8) as usize;
        let mask = 1 << (bit % 8);
        let Some(durable) = self.durable.get_mut(at) else {
            return;
        };
        if let Some(visible) = self.visible.get_mut(at)
            && *visible == *durable
        {
            *visible ^= mask;
        }
        *durable ^= mask;
    }
}

fn blocks_of(offset: u64, len: usize) -> std::ops::Range<u64> {
    offset / BLOCK_LEN..offset.saturating_add(len as u64).div_ceil(BLOCK_LEN)
}

impl FileChange {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => put(file, *offset, bytes),
            Self::Length(len) => file.resize(*len as usize, 0),
        }
    }

    /// Returns the number of bytes that a torn write can lose.
    fn len(&self) -> u64 {
        match self {
            Self::Write { bytes, .. } => bytes.len() as u64,
            Self::Length(_) => 0,
        }
    }

    /// Splits the change at sector boundaries into parts that are written atomically.
    fn sectors(self, sector_len: u32) -> Vec<Self> {
        let Self::Write { mut offset, bytes } = self else {
            return vec![self];
        };
        let sector_len = u64::from(sector_len.max(1));
        let mut rest = &bytes[..];
        let mut sectors = Vec::new();
        while !rest.is_empty() {
            let left_in_sector = sector_len - offset % sector_len;
            let (sector, after) = rest.split_at(rest.len().min(left_in_sector as usize));
            sectors.push(Self::Write {
                offset,
                bytes: sector.to_vec(),
            });
            offset += sector.len() as u64;
            rest = after;
        }
        sectors
    }
}

/// Applies a random subset of the changes, and returns the number of changes that survived
/// completely.
fn apply_survivors(
    durable: &mut Vec<u8>,
    changes: Vec<FileChange>,
    rng: &mut impl Rng,
    sector_len: u32,
) -> u64 {
    if changes.is_empty() {
        return 0;
    }
    let survival = match below(rng, 5) {
        0 => Survival::Sectors(0),
        1 => Survival::Sectors(MILLION),
        2 => {
            let torn = below(rng, changes.len() as u64) as usize;
            Survival::Prefix(torn, below(rng, changes[torn].len() + 1))
        }
        _ => Survival::Sectors(below(rng, u64::from(MILLION)) as u32),
    };
    let mut whole = 0;
    for (number, change) in changes.into_iter().enumerate() {
        let mut is_whole = true;
        // A real cache writes sectors back in any order, but never overwrites a sector with an
        // older version. Applying a random subset of the sectors in their original order therefore
        // covers every outcome of a real cache.
        for (sequence, sector) in change.sectors(sector_len).into_iter().enumerate() {
            let survives = match survival {
                Survival::Sectors(ppm) => chance(rng, ppm),
                Survival::Prefix(torn, bytes) => {
                    let before = sequence as u64 * u64::from(sector_len);
                    number < torn || (number == torn && before < bytes)
                }
            };
            is_whole &= survives;
            if survives {
                sector.apply(durable);
            }
        }
        whole += u64::from(is_whole);
    }
    whole
}

fn put(file: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let from = offset as usize;
    let to = offset as usize + bytes.len();
    if file.len() < to {
        file.resize(to, 0);
    }
    file[from..to].copy_from_slice(bytes);
}
