//! Tracks and logs why a node can neither join nor create a group.

use smalti_base::time::{Duration, Instant};
use smalti_consensus::creation::Waiting;
use smalti_consensus::driver::Status;
use smalti_consensus::group::GroupMachine;

use super::log::LoggedGroup;

/// Shorter waits are a normal part of creation, and are not logged.
const LOGS_AFTER: Duration = Duration::from_secs(1);
/// Longer waits are logged as warnings, unless they [are planned](is_planned).
const WARNS_AFTER: Duration = Duration::from_secs(10);

/// The reason for which a group waits, and what was logged about it.
#[derive(Default)]
pub(in crate::groups) struct WaitTracker {
    /// The reason that group creation has reported.
    pub(in crate::groups) reported: Option<Waiting>,
    since: Option<Instant>,
    /// The reason that was last logged, and whether it was logged as a warning.
    logged: Option<(Waiting, bool)>,
}

impl WaitTracker {
    /// Returns the current reason, and logs it if it is due. The reason [`of_member`] takes
    /// precedence over the reported one.
    pub(in crate::groups) fn update(
        &mut self,
        now: Instant,
        group: &LoggedGroup,
        of_member: Option<Waiting>,
    ) -> Option<Waiting> {
        let Some(reason) = of_member.or_else(|| self.reported.clone()) else {
            self.since = None;
            self.logged = None;
            return None;
        };
        let was_planned = self.logged.as_ref().is_some_and(|(it, _)| is_planned(it));
        if was_planned && !is_planned(&reason) {
            self.since = None;
            self.logged = None;
        }
        let waited = now.since(*self.since.get_or_insert(now));
        let is_warning = waited >= WARNS_AFTER && !is_planned(&reason);
        let entry = Some((reason.clone(), is_warning));
        if waited >= LOGS_AFTER && self.logged != entry {
            self.logged = entry;
            let reason = group.with_commands(&reason);
            if is_warning {
                tracing::warn!(%group, %reason, "still waiting for a group");
            } else {
                tracing::info!(%group, %reason, "waiting for a group");
            }
        }
        Some(reason)
    }

    pub(in crate::groups) fn poll_timeout(&self) -> Option<Instant> {
        match &self.logged {
            None => Some(self.since? + LOGS_AFTER),
            Some((reason, false)) if !is_planned(reason) => Some(self.since? + WARNS_AFTER),
            Some(_) => None,
        }
    }
}

/// Returns the reason for a wait that the member has found, rather than group creation.
pub(super) fn of_member(machine: &GroupMachine, status: &Status<'_>) -> Option<Waiting> {
    if status.generation.is_none() {
        return match machine.incompatible_member() {
            Some((peer, difference)) => Some(Waiting::Incompatible(peer, difference)),
            None => machine.sealed_generation().map(Waiting::Sealed),
        };
    }
    let current = status.created_again?;
    let missing = status.quorum_loss.iter().flat_map(|loss| &loss.missing);
    Some(Waiting::CreatedAgain {
        generation: current.generation,
        has_writes: current.has_writes,
        missing: missing.map(|member| member.peer).collect(),
    })
}

/// Returns whether the wait has a fixed duration, and is part of a correct first start.
const fn is_planned(reason: &Waiting) -> bool {
    matches!(reason, Waiting::Searching | Waiting::ColdStart(_))
}

#[cfg(test)]
mod tests {
    use smalti_base::id::{GroupId, PeerId};

    use super::*;

    #[test]
    fn only_the_time_after_a_planned_wait_counts_towards_a_warning() {
        let mut tracker = WaitTracker::default();
        let peer = PeerId::from_bytes([1; 32]);
        let group = LoggedGroup {
            id: GroupId::named("orders"),
            name: "orders".into(),
        };
        for (seconds, reason, warns) in [
            (0, Waiting::ColdStart(peer), false),
            (44, Waiting::ColdStart(peer), false),
            (45, Waiting::Attempt(peer), false),
            (54, Waiting::Attempt(peer), false),
            (55, Waiting::Attempt(peer), true),
        ] {
            let now = Instant::ZERO + Duration::from_secs(seconds);
            tracker.reported = Some(reason);
            tracker.update(now, &group, None);
            assert_eq!(
                matches!(tracker.logged, Some((_, true))),
                warns,
                "{seconds}"
            );
            assert!(tracker.poll_timeout().is_none_or(|at| at > now));
        }
    }
}
