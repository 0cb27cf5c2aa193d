//! Joins a group whose member is already running on this node.
//!
//! A durable or hosted member outlives the application's handles. If the application opens it again
//! with the same type and settings, the new handles share the running member. Otherwise, the member
//! is restarted, and loads its state from the disk as it would after a crash.
//!
//! A collection or a log can also be opened while it is in use, if the type and settings are equal.

use std::any::TypeId;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_consensus::{Config, Generation, Input, LeadershipPreference};

use super::join::{JoinOptions, Joiner, LocalReplica};
use super::membership::{LocalMember, Membership, Usage};
use super::registry::{Groups, JoinedGroup};
use crate::groups::worker::inbox::Event;
use crate::tickets::Validators;

/// The settings of a member that cannot change while it runs.
#[derive(Clone, PartialEq)]
pub(super) struct MemberSettings {
    contents: TypeId,
    version: u32,
    config: Config,
    counts_downtime: bool,
    command_timeout: Duration,
    validators: Validators,
    persists_write_key: bool,
    preference: LeadershipPreference,
}

impl MemberSettings {
    /// Returns the settings of a join, or `None` if its state machine cannot be shared.
    pub(super) fn new(options: &JoinOptions, replica: &LocalReplica) -> Option<Self> {
        Some(Self {
            contents: replica.shared.as_ref()?.0,
            version: replica.version,
            config: options.config.clone(),
            counts_downtime: options.counts_downtime,
            command_timeout: options.command_timeout,
            validators: options.validators.clone(),
            persists_write_key: options.persists_write_key,
            preference: replica.preference,
        })
    }
}

/// A member whose worker has started.
pub(super) struct RunningMember {
    pub(super) member: Arc<LocalMember>,
    /// The application's current use of the member, if further joins may share it.
    pub(super) membership: Option<Weak<Membership>>,
    pub(super) settings: Option<MemberSettings>,
}

/// The result of preparing a join.
pub(super) enum Vacancy {
    /// The node has no running member.
    Vacant,
    /// The join shares the running member.
    Reused(Arc<Membership>),
    /// The last handle of the running member is being dropped, so the join must try again.
    Changing,
    /// The running member must not be replaced.
    InUse,
}

/// Keeps a host from joining a group while the application waits for the previous member's end. The
/// two joins would otherwise replace each other's member indefinitely.
pub(super) struct OpenReservation(Groups, GroupId);

impl OpenReservation {
    pub(super) fn new(groups: &Groups, group: GroupId) -> Self {
        groups.0.reserved.lock().ignore_poison().push(group);
        Self(groups.clone(), group)
    }
}

impl Drop for OpenReservation {
    fn drop(&mut self) {
        let mut reserved = self.0.0.reserved.lock().ignore_poison();
        if let Some(index) = reserved.iter().position(|group| *group == self.1) {
            reserved.swap_remove(index);
        }
        drop(reserved);
        // The join may have been cancelled after it has stopped the previous member.
        if !self.0.members().contains_key(&self.1) {
            self.0.0.member_ended.send_replace(());
        }
    }
}

impl Groups {
    /// Waits until the node's previous member of `group` has ended, unless the join can share that
    /// member or must not replace it.
    pub(super) async fn vacate(
        &self,
        group: GroupId,
        options: &JoinOptions,
        settings: Option<&MemberSettings>,
    ) -> Vacancy {
        loop {
            let previous = self
                .members()
                .get(&group)
                .map(|it| (it.controls.clone(), it.usage.clone()));
            let Some((mut controls, usage)) = previous else {
                return Vacancy::Vacant;
            };
            // The status is up to date after this wait, because a worker that ends publishes its
            // status before it drops the requests to leave.
            controls.requests.ended().await;
            if usage.released.is_cancelled() {
                // A join that has failed never creates the `Membership` that cancels the token.
                crate::select! {
                    () = usage.dropped.cancelled() => {},
                    _ = controls.ended.wait_for(|ended| *ended) => {},
                }
            }
            let decided = match self.members().get_mut(&group) {
                None => Some(Vacancy::Vacant),
                Some(joined) if joined.has_failed => Some(Vacancy::Vacant),
                // Another join has taken the place of the member for which this one has waited.
                Some(joined) if joined.is_changing_hands() => continue,
                Some(joined)
                    if joined.running.is_none() && joined.controls.requests.is_running() =>
                {
                    continue;
                }
                Some(joined) => {
                    controls = joined.controls.clone();
                    joined.yield_to(options, settings)
                }
            };
            if let Some(vacancy) = decided {
                return vacancy;
            }
            // An error means that the worker has ended.
            let _ = controls.ended.wait_for(|ended| *ended).await;
        }
    }

    pub(super) fn set_running(&self, group: GroupId, running: RunningMember) {
        if let Some(joined) = self.members().get_mut(&group) {
            joined.running = Some(running);
        }
    }

    /// Makes the node stay in `group` without a handle, if it is a member. Returns whether the node
    /// must join the group to host it.
    pub(crate) fn keep_hosted(&self, group: GroupId) -> bool {
        if self.has_left_hosted(group) {
            return false;
        }
        let is_reserved = self.0.reserved.lock().ignore_poison().contains(&group);
        let members = self.members();
        let Some(joined) = members.get(&group) else {
            return !is_reserved;
        };
        let was_hosted = joined.controls.is_hosted.swap(true, Ordering::Relaxed);
        if !was_hosted && joined.usage.dropped.is_cancelled() {
            // The member may have stopped, in which case its end causes another check.
            let _ = joined.events.send(Event::Released { is_hosted: true });
        }
        !joined.has_failed && joined.is_passive && !is_reserved
    }

    /// Prevents the node from joining this generation of the hosted `group` again, because the
    /// application leaves it.
    pub(super) fn stop_hosting(&self, group: GroupId, generation: Generation) {
        self.0
            .unhosted
            .lock()
            .ignore_poison()
            .insert(group, generation);
    }

    /// Returns whether the application has left the only generation of `group` that is announced.
    fn has_left_hosted(&self, group: GroupId) -> bool {
        let Some(left) = self.0.unhosted.lock().ignore_poison().get(&group).copied() else {
            return false;
        };
        let catalog = self.0.discovery.catalog();
        let mut announced = catalog
            .iter()
            .filter_map(|entry| entry.groups().get(&group)?.generation);
        announced.all(|generation| generation == left.0)
    }
}

impl JoinedGroup {
    /// Returns whether the member runs on, but is about to lose its last handle.
    fn is_changing_hands(&self) -> bool {
        self.usage.released.is_cancelled() && !self.usage.dropped.is_cancelled()
    }

    /// Decides a join of this member's group. Returns `None` if the join must wait for the member's
    /// end.
    fn yield_to(
        &mut self,
        options: &JoinOptions,
        settings: Option<&MemberSettings>,
    ) -> Option<Vacancy> {
        if self.controls.closing.is_cancelled() || self.status.get().stopped.is_some() {
            return None;
        }
        let is_unused = self.usage.dropped.is_cancelled();
        let Some(running) = &mut self.running else {
            return Some(Vacancy::InUse);
        };
        let is_hosted = self.controls.is_hosted.load(Ordering::Relaxed);
        let is_equal = |(own, wanted): &(&MemberSettings, &MemberSettings)| {
            // A host stays a voter even if its application only reads.
            let preference = if is_hosted { own } else { wanted }.preference;
            **own
                == MemberSettings {
                    preference,
                    ..(*wanted).clone()
                }
        };
        let equal = running.settings.as_ref().zip(settings).filter(is_equal);
        match options.joiner {
            Joiner::Application if is_unused => {}
            Joiner::Host if self.is_passive => {}
            Joiner::Application if equal.is_some() => {
                let shared = running.membership.as_ref().map(Weak::upgrade);
                // The upgrade fails while another thread drops the last handle.
                let share = |it: Option<_>| it.map_or(Vacancy::Changing, Vacancy::Reused);
                return Some(shared.map_or(Vacancy::InUse, share));
            }
            _ => return Some(Vacancy::InUse),
        }
        if let Some((own, _)) = equal {
            let member = running.member.clone();
            member.send_event(Event::Input(Input::SetPreference(own.preference)));
            let join_only = options.join_only;
            member.send_event(Event::Reopened { join_only });
            self.usage = Usage::new();
            let usage = self.usage.clone();
            let membership = Arc::new(Membership { member, usage });
            if let Some(shared) = &mut running.membership {
                *shared = Arc::downgrade(&membership);
            }
            return Some(Vacancy::Reused(membership));
        }
        match self.is_durable {
            true => _ = running.member.send_event(Event::Input(Input::Restart)),
            false => self.controls.closing.cancel(),
        }
        None
    }
}
