//! An in-memory store, which is the reference implementation for all other stores.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use smalti_base::id::GroupId;

use crate::entries::Entry;
use crate::ids::{Index, Position};
use crate::raft::LogMetadata;
use crate::storage::{HardState, Recovered, Snapshot, StorageEngine, StorageError, Write};

/// The stored state of one group.
///
/// A clone shares the commands and chunks, and copies the rest. A simulated disk consists of an
/// image of the durable state and a list of unsynced writes, of which a crash applies a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreImage {
    metadata: LogMetadata,
    hard_state: Option<HardState>,
    snapshot: Option<Snapshot>,
    staged: BTreeMap<u32, Bytes>,
    entries: VecDeque<Entry>,
}

impl StoreImage {
    /// Applies the fields of `write` in order.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Inconsistent`] under the conditions of [`LogMetadata::apply`]. The
    /// image is then unchanged.
    pub fn apply(&mut self, write: Write) -> Result<(), StorageError> {
        let mut metadata = self.metadata.clone();
        metadata.apply(&write)?;
        let contents = write
            .staged
            .as_ref()
            .map(|it| it.bytes.read())
            .transpose()?;
        if write.reset {
            self.entries.clear();
            self.staged.clear();
            self.snapshot = None;
            self.metadata = LogMetadata::default();
        }
        self.hard_state = write.hard_state.or(self.hard_state);
        if let Some((chunk, contents)) = write.staged.zip(contents) {
            if self.metadata.staged() != Some(chunk.position) {
                self.staged.clear();
            }
            self.staged.insert(chunk.number, contents);
        }
        if let Some(manifest) = write.snapshot {
            // The metadata check has verified that all chunks are staged.
            let staged = std::mem::take(&mut self.staged).into_values();
            let chunks = staged.take(manifest.chunks.len()).collect();
            self.snapshot = Some(Snapshot::in_memory(manifest, chunks));
        }
        if write.drop_log {
            self.entries.clear();
        }
        if let Some(through) = write.compact_through {
            let dropped = self.entries.partition_point(|entry| entry.index <= through);
            self.entries.drain(..dropped);
        }
        if let Some(first) = write.entries.first().map(|entry| entry.index) {
            let retained = self.entries.partition_point(|entry| entry.index < first);
            self.entries.truncate(retained);
            self.entries.extend(write.entries);
        }
        self.metadata = metadata;
        Ok(())
    }

    /// Returns the state that a store with this image would load, or `None` if nothing was written.
    #[must_use]
    pub fn recovered(&self) -> Option<Recovered> {
        Some(Recovered {
            hard_state: self.hard_state?,
            snapshot: self.snapshot.clone(),
            entries: self.entries.iter().cloned().collect(),
            damage: None,
            last_written: self.entries.back().map_or(Index::ZERO, |entry| entry.index),
        })
    }

    /// Returns a chunk of the snapshot, if the snapshot is at `position`.
    #[must_use]
    pub fn chunk(&self, position: Position, number: u32) -> Option<Bytes> {
        let snapshot = self.snapshot.as_ref();
        let snapshot = snapshot.filter(|it| it.manifest.position == position)?;
        snapshot.chunks.get(number as usize)?.in_memory().cloned()
    }

    /// Discards the staged chunks, as reopening a store does.
    pub fn discard_staged(&mut self) {
        self.staged.clear();
        self.metadata.discard_staged();
    }

    /// Returns the bounds of the log and the snapshots.
    #[must_use]
    pub const fn metadata(&self) -> &LogMetadata {
        &self.metadata
    }

    /// Returns the entry at `index`, if the log contains it.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        let first = self.entries.front()?.index.0;
        self.entries.get(index.0.checked_sub(first)? as usize)
    }
}

impl From<Recovered> for StoreImage {
    fn from(found: Recovered) -> Self {
        let first = found.entries.first().map(|entry| entry.index);
        let last = found.entries.last().map(|entry| entry.index);
        let snapshot = found.snapshot.as_ref();
        Self {
            metadata: LogMetadata::recovered(
                first.zip(last),
                snapshot.map(|snapshot| snapshot.manifest.position.index),
            ),
            hard_state: Some(found.hard_state),
            snapshot: found.snapshot,
            staged: BTreeMap::new(),
            entries: found.entries.into(),
        }
    }
}

/// A store that holds a [`StoreImage`] for each group.
///
/// Commands and chunks are shared with the writer instead of being copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InMemoryStorage {
    groups: BTreeMap<GroupId, StoreImage>,
}

impl InMemoryStorage {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the image of each group that has stored state.
    pub fn images(&self) -> impl Iterator<Item = (&GroupId, &StoreImage)> {
        self.groups.iter()
    }
}

impl StorageEngine for InMemoryStorage {
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
        Ok(self.groups.get(group).and_then(StoreImage::recovered))
    }

    fn read_chunk(
        &mut self,
        group: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        let image = self.groups.get(group);
        Ok(image.and_then(|image| image.chunk(position, number)))
    }

    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError> {
        if write.is_empty() {
            return Ok(());
        }
        self.groups.entry(*group).or_default().apply(write)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.groups.remove(group);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::test_samples as samples;

    /// Returns an image with entries 1 to 6 and a two-chunk snapshot at index 3.
    fn initial_image() -> StoreImage {
        let mut image = StoreImage::default();
        let writes = [
            Write {
                hard_state: Some(samples::hard_state(1)),
                entries: samples::entries(1..=6, 1),
                ..Write::default()
            },
            Write {
                staged: Some(samples::chunk(3, 0)),
                ..Write::default()
            },
            Write {
                staged: Some(samples::chunk(3, 1)),
                snapshot: Some(samples::manifest(3, 2)),
                ..Write::default()
            },
        ];
        for write in writes {
            assert_eq!(image.apply(write), Ok(()));
        }
        image
    }

    #[test]
    fn image_recovers_its_writes() {
        let found = initial_image().recovered().unwrap();
        assert_eq!(found.hard_state, samples::hard_state(1));
        assert_eq!(found.entries, samples::entries(1..=6, 1));
        let snapshot = found.snapshot.unwrap();
        assert_eq!(snapshot.manifest, samples::manifest(3, 2));
        let chunks = [samples::chunk(3, 0).bytes, samples::chunk(3, 1).bytes];
        assert_eq!(snapshot.chunks, chunks);
        assert_eq!(StoreImage::default().recovered(), None);
    }

    #[test]
    fn write_fields_are_applied_in_order() {
        let snapshot = Some(samples::manifest(9, 1));
        let table: [(&str, Write, &[u64], Option<u64>); 5] = [
            (
                "the reset is applied first",
                Write {
                    reset: true,
                    staged: Some(samples::chunk(9, 0)),
                    snapshot: snapshot.clone(),
                    entries: samples::entries(10..=10, 2),
                    ..Write::default()
                },
                &[10],
                Some(9),
            ),
            (
                "staging precedes the manifest, and dropping the log precedes the append",
                Write {
                    staged: Some(samples::chunk(9, 0)),
                    snapshot,
                    drop_log: true,
                    entries: samples::entries(10..=11, 2),
                    ..Write::default()
                },
                &[10, 11],
                Some(9),
            ),
            (
                "compaction precedes the append",
                Write {
                    compact_through: Some(Index(2)),
                    entries: samples::entries(5..=5, 2),
                    ..Write::default()
                },
                &[3, 4, 5],
                Some(3),
            ),
            (
                "the log continues after a full compaction",
                Write {
                    staged: Some(samples::chunk(6, 0)),
                    snapshot: Some(samples::manifest(6, 1)),
                    compact_through: Some(Index(6)),
                    entries: samples::entries(7..=7, 2),
                    ..Write::default()
                },
                &[7],
                Some(6),
            ),
            ("nothing", Write::default(), &[1, 2, 3, 4, 5, 6], Some(3)),
        ];
        for (name, write, indexes, snapshot) in table {
            let mut image = initial_image();
            assert_eq!(image.apply(write), Ok(()), "{name}");
            let found = image.recovered().unwrap();
            let found_indexes: Vec<_> = found.entries.iter().map(|entry| entry.index.0).collect();
            assert_eq!(found_indexes, indexes, "{name}");
            let found_snapshot = found.snapshot.map(|s| s.manifest.position.index.0);
            assert_eq!(found_snapshot, snapshot, "{name}");
            assert_eq!(found.hard_state, samples::hard_state(1), "{name}");
        }
    }

    #[test]
    fn rejected_write_changes_nothing() {
        let mut image = initial_image();
        let hole = Write {
            hard_state: Some(samples::hard_state(2)),
            reset: true,
            entries: samples::entries(2..=2, 2),
            ..Write::default()
        };
        assert!(image.apply(hole).is_err());
        assert_eq!(image, initial_image());
    }

    #[test]
    fn staged_chunks_of_another_position_are_dropped() {
        let mut image = initial_image();
        for chunk in [samples::chunk(5, 1), samples::chunk(6, 0)] {
            let stage = Write {
                staged: Some(chunk),
                ..Write::default()
            };
            assert_eq!(image.apply(stage), Ok(()));
        }
        let install = Write {
            snapshot: Some(samples::manifest(6, 1)),
            ..Write::default()
        };
        let mut reopened = image.clone();
        reopened.discard_staged();
        assert!(reopened.apply(install.clone()).is_err());
        assert_eq!(image.apply(install), Ok(()));
        let snapshot = image.recovered().unwrap().snapshot.unwrap();
        assert_eq!(snapshot.chunks, [samples::chunk(6, 0).bytes]);
    }

    #[test]
    fn chunks_that_the_manifest_does_not_name_are_dropped() {
        let mut image = initial_image();
        for number in 0..3 {
            let stage = Write {
                staged: Some(samples::chunk(6, number)),
                ..Write::default()
            };
            assert_eq!(image.apply(stage), Ok(()));
        }
        let install = Write {
            snapshot: Some(samples::manifest(6, 1)),
            ..Write::default()
        };
        assert_eq!(image.apply(install), Ok(()));
        let snapshot = image.recovered().unwrap().snapshot.unwrap();
        assert_eq!(snapshot.chunks, [samples::chunk(6, 0).bytes]);
    }

    #[test]
    fn recovered_image_accepts_further_writes() {
        let image = initial_image();
        let mut reloaded = StoreImage::from(image.recovered().unwrap());
        assert_eq!(reloaded, image);
        assert_eq!(reloaded.entry(Index(6)).unwrap().index, Index(6));
        assert_eq!(
            (reloaded.entry(Index(0)), reloaded.entry(Index(7))),
            (None, None)
        );
        let next = Write {
            compact_through: Some(Index(2)),
            entries: samples::entries(7..=7, 1),
            ..Write::default()
        };
        assert_eq!(reloaded.apply(next), Ok(()));
        assert_eq!(reloaded.entry(Index(3)).unwrap().index, Index(3));
    }

    #[test]
    fn groups_are_isolated_and_deleted_individually() {
        let a = GroupId::from("a");
        let b = GroupId::from("b");
        let mut store = InMemoryStorage::new();
        for (group, boot) in [(a, 1), (b, 2)] {
            let first = Write {
                hard_state: Some(samples::hard_state(boot)),
                ..Write::default()
            };
            assert_eq!(store.write(&group, first), Ok(()));
        }
        assert_eq!(store.write(&GroupId::from("c"), Write::default()), Ok(()));
        assert_eq!(store.sync(), Ok(()));
        assert_eq!(store.images().count(), 2);
        assert_eq!(store.forget(&a), Ok(()));
        assert_eq!(store.load(&a), Ok(None));
        let left = store.load(&b).unwrap().unwrap();
        assert_eq!(left.hard_state, samples::hard_state(2));
    }
}
