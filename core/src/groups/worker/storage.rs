//! Reports the storage of a group, which a member without a disk learns from the other members.

use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::creation::GroupInput;
use smalti_consensus::driver::Role;

use super::GroupWorker;
use crate::task::warn_limited;

impl GroupWorker {
    /// Passes an adopted storage to the gateway and the registrars, and warns if the member leads
    /// without a disk. This must precede the claim and the status of the turn.
    pub(super) fn report_storage(&mut self) {
        let storage = self.parts.machine.config().storage;
        let is_durable = storage == Storage::Durable;
        if self.member.storage.is_durable() != is_durable {
            self.member.storage.set(storage);
            let input = GroupInput::Storage(storage);
            self.context.creation.send(self.member.group, input);
        }
        let leads =
            self.parts.machine.lacks_disk() && self.parts.machine.status().role == Role::Leader;
        if !std::mem::replace(&mut self.is_leading_without_disk, leads) && leads {
            tracing::warn!(
                group = %self.member.name,
                "leader has no data directory and accepts no commands; start a writer that has one"
            );
        }
    }

    /// Warns if the member cannot follow `preference`, because it has no disk.
    pub(super) fn check_preference(&self, preference: LeadershipPreference) {
        if self.parts.machine.lacks_disk() && preference != LeadershipPreference::Observer {
            warn_limited!(
                self.context.tasks,
                group = %self.member.name,
                "member of a durable group cannot vote; set a data directory, or use without_vote"
            );
        }
    }
}
