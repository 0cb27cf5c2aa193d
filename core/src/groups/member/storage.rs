//! The storage of a group, which a member without a disk learns from the other members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smalti_consensus::config::Storage;

/// The storage of a group. It is durable even if this member holds its replica in memory.
#[derive(Clone, Debug)]
pub(crate) struct GroupStorage {
    is_durable: Arc<AtomicBool>,
}

impl GroupStorage {
    pub(in crate::groups) fn new(storage: Storage) -> Self {
        Self {
            is_durable: Arc::new(AtomicBool::new(storage == Storage::Durable)),
        }
    }

    pub(in crate::groups) fn set(&self, storage: Storage) {
        self.is_durable
            .store(storage == Storage::Durable, Ordering::Release);
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.is_durable.load(Ordering::Acquire)
    }
}
