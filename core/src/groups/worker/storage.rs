//! Reports the storage of a group, which a member without a disk learns from the other members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::creation::GroupInput;
use smalti_consensus::driver::Role;

use super::GroupWorkerParts;
use crate::task::warn_limited;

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

    pub(crate) fn is_durable(&self) -> bool {
        self.is_durable.load(Ordering::Acquire)
    }
}

/// Passes an adopted storage to the gateway and the registrars, and warns if the member leads
/// without a disk. This must precede the claim and the status of the turn.
pub(super) fn report(parts: &GroupWorkerParts, is_leading_without_disk: &mut bool) {
    let storage = parts.machine.config().storage;
    let is_durable = storage == Storage::Durable;
    if parts.storage.is_durable() != is_durable {
        let shared = &parts.storage.is_durable;
        shared.store(is_durable, Ordering::Release);
        let input = GroupInput::Storage(storage);
        parts.creation.send(parts.group, input);
    }
    let leads = parts.machine.lacks_disk() && parts.machine.status().role == Role::Leader;
    if !std::mem::replace(is_leading_without_disk, leads) && leads {
        tracing::warn!(
            group = %parts.name,
            "leader has no data directory and accepts no commands; start a writer that has one"
        );
    }
}

/// Warns if the member cannot follow `preference`, because it has no disk.
pub(super) fn check_preference(parts: &GroupWorkerParts, preference: LeadershipPreference) {
    if parts.machine.lacks_disk() && preference != LeadershipPreference::Observer {
        warn_limited!(
            parts.tasks,
            group = %parts.name,
            "member of a durable group cannot vote; set a data directory, or use without_vote"
        );
    }
}
