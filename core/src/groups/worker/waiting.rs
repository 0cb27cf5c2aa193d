//! Tracks and logs why a node can neither join nor create a group.

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::Difference;
use smalti_consensus::creation::Waiting;

/// Shorter waits are a normal part of creation, and are not logged.
const LOGS_AFTER: Duration = Duration::from_secs(1);
/// Longer waits are logged as warnings.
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
    /// Returns the current reason, and logs it if it is due.
    pub(in crate::groups) fn update(
        &mut self,
        now: Instant,
        group: &str,
        differs: Option<(PeerId, Difference)>,
    ) -> Option<Waiting> {
        let differs = differs.map(|(peer, difference)| Waiting::Incompatible(peer, difference));
        let Some(reason) = differs.or_else(|| self.reported.clone()) else {
            (self.since, self.logged) = (None, None);
            return None;
        };
        let waited = now.since(*self.since.get_or_insert(now));
        let entry = Some((reason.clone(), waited >= WARNS_AFTER));
        if waited >= LOGS_AFTER && self.logged != entry {
            self.logged = entry;
            if waited >= WARNS_AFTER {
                tracing::warn!(%group, %reason, "still waiting for a group");
            } else {
                tracing::info!(%group, %reason, "waiting for a group");
            }
        }
        Some(reason)
    }

    pub(in crate::groups) fn poll_timeout(&self) -> Option<Instant> {
        match self.logged {
            None => Some(self.since? + LOGS_AFTER),
            Some((_, false)) => Some(self.since? + WARNS_AFTER),
            Some((_, true)) => None,
        }
    }
}
