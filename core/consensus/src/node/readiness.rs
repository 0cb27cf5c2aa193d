//! Decides when a member is ready. A member is ready once it has applied all writes that were
//! acknowledged before it found its current leader.
//!
//! Comparing the applied index with the commit index cannot establish this, because the commit
//! index may be too low. A follower's commit index is limited to the entries that the follower has
//! received. A new leader's commit index may be far below the writes that its predecessors
//! acknowledged. After a restart, the commit index falls back to the latest snapshot. The member
//! therefore performs one strong read for each leader that it follows.

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::reads::{PendingReads, ReadOrigin};
use crate::ids::{Generation, Term};

/// Identifies one term of one leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) generation: Generation,
    pub(crate) term: Term,
    pub(crate) leader: PeerId,
}

/// The progress of the readiness check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReadinessCheck {
    /// The member has no leader, or is catching up.
    #[default]
    Waiting,
    /// The strong read with this number was started under this leadership.
    Reading(Leadership, u64),
    /// The read has completed.
    Confirmed(Leadership),
}

impl ReadinessCheck {
    /// Starts a read if the leadership has changed or the previous read has failed. Returns whether
    /// a read was started.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        current: Option<Leadership>,
        reads: &mut PendingReads,
        timeout: Duration,
    ) -> bool {
        match *self {
            Self::Confirmed(under) if Some(under) == current => return false,
            Self::Reading(under, read) if Some(under) == current && reads.is_pending(read) => {
                return false;
            }
            // An earlier read does not cover the writes that were acknowledged after it started.
            Self::Reading(_, read) => reads.cancel(read),
            Self::Waiting | Self::Confirmed(_) => {}
        }
        // Starting the read fails if too many reads are pending. It is retried in the turn that
        // completes one of them.
        let started = current.and_then(|under| {
            let read = reads.start(now, ReadOrigin::Readiness, timeout).ok()?;
            Some(Self::Reading(under, read))
        });
        *self = started.unwrap_or_default();
        started.is_some()
    }

    /// Records that the read has completed.
    pub(crate) const fn confirm(&mut self) {
        if let Self::Reading(under, _) = *self {
            *self = Self::Confirmed(under);
        }
    }

    pub(crate) fn is_confirmed(&self, current: Leadership) -> bool {
        *self == Self::Confirmed(current)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use smalti_base::id::Digest;

    use super::*;
    use crate::ids::Index;

    const NOW: Instant = Instant::ZERO;
    const TIMEOUT: Duration = Duration::from_secs(1);

    fn leadership(term: u64) -> Leadership {
        Leadership {
            generation: Generation(Digest::from_bytes([1; 32])),
            term: Term(term),
            leader: PeerId::from_bytes([1; 32]),
        }
    }

    #[test]
    fn each_leadership_requires_its_own_read() {
        let mut readiness = ReadinessCheck::default();
        let mut reads = PendingReads::new(0);
        let first = leadership(1);
        let second = leadership(2);
        assert!(!readiness.update(NOW, None, &mut reads, TIMEOUT));
        assert!(readiness.update(NOW, Some(first), &mut reads, TIMEOUT));
        assert!(!readiness.update(NOW, Some(first), &mut reads, TIMEOUT));
        assert!(readiness.update(NOW, Some(second), &mut reads, TIMEOUT));

        reads.set_read_index(0, Index(1));
        assert_eq!(
            reads.poll_ready(Index(5)),
            None,
            "the first read was cancelled"
        );
        reads.set_read_index(1, Index(5));
        assert_eq!(reads.poll_ready(Index(5)), Some(ReadOrigin::Readiness));
        assert!(!readiness.is_confirmed(second));
        readiness.confirm();
        assert!(readiness.is_confirmed(second) && !readiness.is_confirmed(first));
        assert!(!readiness.update(NOW, Some(second), &mut reads, TIMEOUT));

        // The member falls behind, and catches up with the same leader.
        assert!(!readiness.update(NOW, None, &mut reads, TIMEOUT));
        assert!(!readiness.is_confirmed(second));
        assert!(readiness.update(NOW, Some(second), &mut reads, TIMEOUT));
    }

    #[test]
    fn a_confirmed_read_waits_for_a_replica_that_lags() {
        let mut readiness = ReadinessCheck::default();
        let mut reads = PendingReads::new(0);
        let current = Some(leadership(1));
        assert!(readiness.update(NOW, current, &mut reads, TIMEOUT));
        reads.set_read_index(0, Index(5));
        let later = NOW + 100 * TIMEOUT;
        reads.expire(later, &mut VecDeque::new());
        assert!(!readiness.update(later, current, &mut reads, TIMEOUT));
        assert_eq!(reads.poll_ready(Index(5)), Some(ReadOrigin::Readiness));
    }

    #[test]
    fn a_read_that_times_out_is_repeated_and_not_reported() {
        let mut readiness = ReadinessCheck::default();
        let mut reads = PendingReads::new(0);
        let current = Some(leadership(1));
        assert!(readiness.update(NOW, current, &mut reads, TIMEOUT));
        let mut outputs = VecDeque::new();
        reads.expire(NOW + TIMEOUT, &mut outputs);
        assert!(outputs.is_empty());
        assert!(readiness.update(NOW + TIMEOUT, current, &mut reads, TIMEOUT));
    }
}
