//! Selects the member that a client tries next.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::time::Duration;

/// The delay before the first retry of a member. It doubles with each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The time without a received byte after which a client first leaves a member. It spans more than
/// two [idle intervals](super::IDLE_INTERVAL).
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The recent failures of the members of a group.
#[derive(Debug, Default)]
pub struct MemberSelection {
    /// The number of times that each member has failed since the last progress.
    failures: BTreeMap<PeerId, u32>,
    /// The members that have failed before the last progress, and are therefore tried last.
    avoided: BTreeSet<PeerId>,
}

impl MemberSelection {
    /// Selects one of `members`, which are in order of preference, and returns it with the delay
    /// before the request. The members in `pending` have not answered an earlier request yet.
    pub fn select(
        &mut self,
        members: &[PeerId],
        pending: &BTreeSet<PeerId>,
    ) -> Option<(PeerId, Duration)> {
        self.failures.retain(|peer, _| members.contains(peer));
        self.avoided.retain(|peer| members.contains(peer));
        let failures = |peer: &PeerId| self.failures.get(peer).copied().unwrap_or(0);
        let rank = |peer: &&PeerId| (failures(peer), self.avoided.contains(*peer));
        let candidates = members.iter().filter(|peer| !pending.contains(*peer));
        let peer = *candidates.min_by_key(rank)?;
        let delay = match failures(&peer) {
            0 => Duration::ZERO,
            count => RETRY_DELAY_MIN * (1 << (count - 1).min(8)),
        };
        Some((peer, delay.min(RETRY_DELAY_MAX)))
    }

    /// Returns the time without a received byte after which the client leaves `peer`. The timeout
    /// doubles with each failure, so that a very slow disk or link still makes progress.
    #[must_use]
    pub fn progress_timeout(&self, peer: PeerId) -> Duration {
        let failures = self.failures.get(&peer).copied().unwrap_or(0);
        PROGRESS_TIMEOUT * (1 << failures.min(4))
    }

    /// Records that a request to `peer` has failed, or that its stream has ended.
    pub fn failed(&mut self, peer: PeerId) {
        let failures = self.failures.entry(peer).or_default();
        *failures = failures.saturating_add(1);
    }

    /// Resets the failures after progress, but remembers which members had any.
    pub fn forgive(&mut self) {
        self.avoided
            .extend(std::mem::take(&mut self.failures).into_keys());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerId = PeerId::from_bytes([1; 32]);
    const B: PeerId = PeerId::from_bytes([2; 32]);

    #[test]
    fn a_member_with_a_pending_request_is_not_selected_again() {
        let mut selection = MemberSelection::default();
        let selected = selection.select(&[A, B], &[A].into());
        assert_eq!(selected, Some((B, Duration::ZERO)));
        assert_eq!(selection.select(&[A, B], &[A, B].into()), None);
    }

    #[test]
    fn retries_back_off_after_all_members_have_failed() {
        let mut selection = MemberSelection::default();
        let delays = [A, B, A, B, A].map(|expected| {
            let (peer, delay) = selection.select(&[A, B], &BTreeSet::new()).unwrap();
            assert_eq!(peer, expected);
            selection.failed(peer);
            delay.as_millis()
        });
        assert_eq!(delays, [0, 0, 50, 50, 100]);
    }
}
