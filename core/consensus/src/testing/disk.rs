//! A simulated disk with a durable image and a queue of unsynced writes.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Image;
use crate::driver::{Input, WriteId};
use crate::ids::Position;
use crate::storage::{StorageError, Write};

/// The disk of one node. The test decides when writes become durable.
#[derive(Debug, Default)]
pub struct Disk {
    /// The durable contents.
    pub image: Image,
    unsynced: VecDeque<(WriteId, Write)>,
    last: WriteId,
    has_failed: bool,
}

impl Disk {
    /// Returns the number of writes that are not durable yet.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Returns whether the disk has failed since the node started.
    #[must_use]
    pub const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Makes up to `count` of the oldest writes durable, and returns the input that reports this
    /// to the state machine. Returns `None` if nothing was written.
    #[must_use]
    pub fn sync(&mut self, count: usize) -> Option<Input> {
        self.apply(count).map(Input::Persisted)
    }

    /// Fails the disk, and returns the input that reports the failure. The oldest
    /// `surviving_writes` unsynced writes become durable anyway. The disk discards all other writes
    /// until the node restarts.
    #[must_use]
    pub fn fail(&mut self, surviving_writes: usize, error: StorageError) -> Input {
        self.apply(surviving_writes);
        self.unsynced.clear();
        self.has_failed = true;
        Input::PersistFailed(error)
    }

    /// Returns a chunk of the snapshot that the disk has after all writes, durable or not.
    pub(super) fn chunk(&self, position: Position, number: u32) -> Option<Bytes> {
        let writes = || self.unsynced.iter().map(|(_, write)| write);
        if !writes().any(|write| write.reset || write.snapshot.is_some()) {
            return self.image.chunk(position, number);
        }
        let mut image = self.image.clone();
        writes().for_each(|write| image.apply(write.clone()));
        image.chunk(position, number)
    }

    /// Panics if `write` revokes a promise that an earlier write has recorded.
    pub(super) fn check_promises(&self, id: WriteId, write: &Write) {
        let unsynced = self.unsynced.iter().map(|(_, write)| write);
        self.image.check_promises(unsynced, write, id == WriteId(1));
    }

    pub(super) fn write(&mut self, id: WriteId, write: Write) {
        assert_eq!(id.0, self.last.0 + 1, "write ids must be consecutive");
        self.last = id;
        if !self.has_failed {
            self.unsynced.push_back((id, write));
        }
    }

    /// Loses all unsynced writes except the oldest `surviving_writes`.
    pub(super) fn crash(&mut self, surviving_writes: usize) {
        self.apply(surviving_writes);
        self.image.forget_staged();
        *self = Self {
            image: std::mem::take(&mut self.image),
            ..Self::default()
        };
    }

    pub(super) fn erase(&mut self) {
        self.unsynced.clear();
        self.image = Image::default();
    }

    fn apply(&mut self, count: usize) -> Option<WriteId> {
        let mut last = None;
        for (id, write) in self.unsynced.drain(..count.min(self.unsynced.len())) {
            self.image.apply(write);
            last = Some(id);
        }
        last
    }
}
