//! The metadata with which a store validates writes.

use std::collections::BTreeSet;

use crate::entries::Entry;
use crate::ids::{Index, Position};
use crate::storage::{Manifest, StagedChunk, StorageError, Write};

/// The bounds of a group's log and snapshots.
///
/// Every store maintains one per group, so that all stores reject the same writes. An inconsistency
/// is therefore detected when it is written, and not during recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogMetadata {
    has_hard_state: bool,
    log: Option<(Index, Index)>,
    snapshot: Option<Index>,
    staged: Option<(Position, BTreeSet<u32>)>,
}

impl LogMetadata {
    /// Creates the metadata of a loaded group that has a hard state, given the first and last log
    /// index and the snapshot index.
    #[must_use]
    pub const fn recovered(log: Option<(Index, Index)>, snapshot: Option<Index>) -> Self {
        Self {
            has_hard_state: true,
            log,
            snapshot,
            staged: None,
        }
    }

    /// Returns the first and last index of the log.
    #[must_use]
    pub const fn log(&self) -> Option<(Index, Index)> {
        self.log
    }

    /// Returns the index of the snapshot.
    #[cfg(feature = "testing")]
    #[must_use]
    pub const fn snapshot(&self) -> Option<Index> {
        self.snapshot
    }

    /// Returns the position of the snapshot that is being staged.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn staged(&self) -> Option<Position> {
        self.staged.as_ref().map(|(position, _)| *position)
    }

    /// Discards the staged chunks, as reopening a store does.
    #[cfg(feature = "testing")]
    pub fn discard_staged(&mut self) {
        self.staged = None;
    }

    /// Validates `write` and updates the metadata. An empty write changes nothing.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Inconsistent`], after which the metadata must not be used, if:
    ///
    /// - the group has no hard state,
    /// - a chunk of the snapshot was never staged,
    /// - the write compacts entries that the snapshot does not cover,
    /// - the entries are not consecutive, or leave a gap after the log or the snapshot, or
    /// - the remaining log would end before the snapshot.
    pub fn apply(&mut self, write: &Write) -> Result<(), StorageError> {
        if write.is_empty() {
            return Ok(());
        }
        if write.reset {
            self.log = None;
            self.snapshot = None;
            self.staged = None;
        }
        self.has_hard_state |= write.hard_state.is_some();
        if !self.has_hard_state {
            return contradiction("the first write of a group has no hard state");
        }
        if let Some(chunk) = &write.staged {
            self.stage(chunk);
        }
        if let Some(manifest) = &write.snapshot {
            self.install(manifest)?;
        }
        if write.drop_log {
            self.log = None;
        }
        if let Some(through) = write.compact_through {
            self.compact(through)?;
        }
        self.append(write)?;
        match (self.log, self.snapshot) {
            (Some((_, last)), Some(snapshot)) if last < snapshot => contradiction(format!(
                "the log ends at {last}, before the snapshot at {snapshot}"
            )),
            _ => Ok(()),
        }
    }

    fn stage(&mut self, chunk: &StagedChunk) {
        match &mut self.staged {
            Some((position, numbers)) if *position == chunk.position => {
                numbers.insert(chunk.number);
            }
            _ => self.staged = Some((chunk.position, BTreeSet::from([chunk.number]))),
        }
    }

    fn install(&mut self, manifest: &Manifest) -> Result<(), StorageError> {
        let position = manifest.position;
        let numbers = match self.staged.take() {
            Some((staged, numbers)) if staged == position => numbers,
            _ => BTreeSet::new(),
        };
        // Extra chunks may remain from another member's snapshot at the same position.
        let mut needed = 0..manifest.chunks.len() as u32;
        if !needed.all(|number| numbers.contains(&number)) {
            return contradiction(format!(
                "the snapshot at {position} has {} chunks, but the staged chunks are {numbers:?}",
                manifest.chunks.len()
            ));
        }
        self.snapshot = Some(position.index);
        Ok(())
    }

    fn compact(&mut self, through: Index) -> Result<(), StorageError> {
        let covered = self.snapshot.unwrap_or_default();
        if through > covered {
            return contradiction(format!(
                "the log is compacted through {through}, but the snapshot ends at {covered}"
            ));
        }
        if let Some((first, last)) = self.log {
            let first = first.max(through.next());
            self.log = (first <= last).then_some((first, last));
        }
        Ok(())
    }

    fn append(&mut self, write: &Write) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) else {
            return Ok(());
        };
        let follows = |pair: &[Entry]| pair[1].index.0.checked_sub(pair[0].index.0) == Some(1);
        if !write.entries.windows(2).all(follows) {
            return contradiction(format!(
                "the entries from {} to {} are not consecutive",
                first.index, last.index
            ));
        }
        let covered = self.snapshot.unwrap_or_default();
        let begins = match self.log {
            // The new entries may start below the previous start of the log.
            Some((begins, ends)) if first.index <= ends.next() => begins.min(first.index),
            Some((_, ends)) => {
                return contradiction(format!(
                    "the log ends at {ends}, but the next entry is {}",
                    first.index
                ));
            }
            None => first.index,
        };
        if begins == Index::ZERO || begins > covered.next() {
            return contradiction(format!(
                "the log would begin at {begins}, with the snapshot at {covered}"
            ));
        }
        self.log = Some((begins, last.index));
        Ok(())
    }
}

fn contradiction<T>(how: impl Into<String>) -> Result<T, StorageError> {
    Err(StorageError::Inconsistent { detail: how.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::Payload;
    use crate::raft::test_samples as samples;
    use crate::storage::HardState;

    /// Returns the initial state of the table-driven tests.
    fn initial_metadata() -> LogMetadata {
        let mut metadata = LogMetadata::default();
        let creation = Write {
            hard_state: Some(samples::hard_state(1)),
            entries: samples::entries(1..=10, 1),
            ..Write::default()
        };
        assert_eq!(metadata.apply(&creation), Ok(()));
        metadata
    }

    fn logged(metadata: &LogMetadata) -> Option<(u64, u64)> {
        metadata.log().map(|(first, last)| (first.0, last.0))
    }

    #[test]
    fn writes_update_the_log_and_snapshot_bounds() {
        let snapshot = |index| Some(samples::manifest(index, 0));
        let compact = |through| Write {
            snapshot: snapshot(7),
            compact_through: Some(Index(through)),
            ..Write::default()
        };
        let put = |range| Write {
            entries: samples::entries(range, 2),
            ..Write::default()
        };
        let reset = Write {
            reset: true,
            ..Write::default()
        };
        let dropped = |index| Write {
            snapshot: snapshot(index),
            drop_log: true,
            ..Write::default()
        };
        let dropped_and_put = Write {
            entries: samples::entries(21..=22, 2),
            ..dropped(20)
        };
        let table = [
            ("nothing", Write::default(), Some((1, 10)), None),
            ("append", put(11..=12), Some((1, 12)), None),
            ("overwrite the tail", put(5..=6), Some((1, 6)), None),
            ("overwrite all", put(1..=1), Some((1, 1)), None),
            (
                "compact below the snapshot",
                compact(3),
                Some((4, 10)),
                Some(7),
            ),
            (
                "compact to the snapshot",
                compact(7),
                Some((8, 10)),
                Some(7),
            ),
            ("compact nothing", compact(0), Some((1, 10)), Some(7)),
            ("reset", reset, None, None),
            ("drop the log", dropped(20), None, Some(20)),
            ("drop and append", dropped_and_put, Some((21, 22)), Some(20)),
        ];
        for (name, write, log, snapshot) in table {
            let mut metadata = initial_metadata();
            assert_eq!(metadata.apply(&write), Ok(()), "{name}");
            assert_eq!(logged(&metadata), log, "{name}");
            assert_eq!(metadata.snapshot(), snapshot.map(Index), "{name}");
        }
    }

    #[test]
    fn inconsistent_writes_are_rejected() {
        let put = |entries| Write {
            entries,
            ..Write::default()
        };
        let hole_within = [samples::entries(11..=11, 1), samples::entries(13..=13, 1)].concat();
        let backwards = [samples::entries(12..=12, 1), samples::entries(11..=11, 1)].concat();
        let table = [
            ("a gap after the log", put(samples::entries(12..=12, 1))),
            ("a gap between the entries", put(hole_within)),
            ("backwards", put(backwards)),
            ("entry 0", put(samples::entries(0..=11, 1))),
            (
                "compaction without a snapshot",
                Write {
                    compact_through: Some(Index(1)),
                    ..Write::default()
                },
            ),
            (
                "a chunk is missing",
                Write {
                    staged: Some(samples::chunk(5, 1)),
                    snapshot: Some(samples::manifest(5, 2)),
                    ..Write::default()
                },
            ),
            (
                "chunks of another position",
                Write {
                    staged: Some(samples::chunk(4, 0)),
                    snapshot: Some(samples::manifest(5, 1)),
                    ..Write::default()
                },
            ),
            (
                "a log that ends before the snapshot",
                Write {
                    snapshot: Some(samples::manifest(11, 0)),
                    ..Write::default()
                },
            ),
            (
                "a gap after the snapshot",
                Write {
                    snapshot: Some(samples::manifest(20, 0)),
                    drop_log: true,
                    entries: samples::entries(22..=22, 1),
                    ..Write::default()
                },
            ),
        ];
        for (name, write) in table {
            let refused = initial_metadata().apply(&write);
            assert!(
                matches!(refused, Err(StorageError::Inconsistent { .. })),
                "{name}: {refused:?}"
            );
        }
    }

    #[test]
    fn first_write_requires_a_hard_state() {
        let mut metadata = LogMetadata::default();
        let entries = Write {
            entries: vec![Entry {
                term: samples::hard_state(1).term,
                index: Index(1),
                payload: Payload::Blank,
            }],
            ..Write::default()
        };
        assert!(metadata.apply(&entries).is_err());
        let hard_state: Option<HardState> = Some(samples::hard_state(1));
        let first = Write {
            hard_state,
            ..entries
        };
        assert_eq!(LogMetadata::default().apply(&first), Ok(()));
    }

    #[test]
    fn staging_another_position_starts_a_new_snapshot() {
        let mut metadata = initial_metadata();
        let stage = |index, number| Write {
            staged: Some(samples::chunk(index, number)),
            ..Write::default()
        };
        for write in [stage(5, 0), stage(6, 1), stage(6, 0)] {
            assert_eq!(metadata.apply(&write), Ok(()));
        }
        assert_eq!(metadata.staged(), Some(samples::manifest(6, 0).position));
        let install = Write {
            snapshot: Some(samples::manifest(6, 2)),
            ..Write::default()
        };
        assert_eq!(metadata.apply(&install), Ok(()));
        assert_eq!(
            (metadata.snapshot(), metadata.staged()),
            (Some(Index(6)), None)
        );
        // An installed snapshot is no longer staged.
        assert!(metadata.apply(&install).is_err());
    }
}
