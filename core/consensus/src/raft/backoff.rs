//! Extends the timeouts of a group whose elections follow each other quickly.
//!
//! On overloaded nodes, a round trip can take longer than the election timeout. Every election then
//! times out or is followed by another one, and the elections of many groups cause enough load to
//! sustain the overload. Like the view change timer of PBFT (Castro and Liskov 1999, section
//! 4.5.2), the timeouts therefore double until a leader lasts.
//!
//! Only an election that follows a successful pre-vote increases the timeouts. A partitioned member
//! therefore does not back off, and repeats its pre-votes at the normal rate.

use smalti_base::time::{Duration, Instant};

use super::state::Raft;

/// The number of recent elections that cause no backoff. A failover with a split vote needs two.
const ELECTIONS_FREE: u32 = 2;
/// The maximum number of times that the timeouts double.
const DOUBLINGS_MAX: u32 = 2;
/// The number of election timeouts after which one election is forgotten.
const DECAY_TIMEOUTS: u32 = 30;

/// Counts the recent elections in which a member was a candidate or was requested to vote.
#[derive(Debug, Default)]
pub(super) struct ElectionBackoff {
    elections: u32,
    changed_at: Instant,
}

impl ElectionBackoff {
    pub(super) fn record_election(&mut self, now: Instant) {
        // Only the first election and those at the limit restart the decay. Otherwise, unrelated
        // failovers that are almost a period apart would add up.
        if self.elections == 0 || self.elections == ELECTIONS_FREE + DOUBLINGS_MAX {
            self.changed_at = now;
        }
        self.elections = (self.elections + 1).min(ELECTIONS_FREE + DOUBLINGS_MAX);
    }

    /// Forgets old elections one at a time. If the timeouts were reset in one step, a lasting
    /// overload would cause repeated elections again.
    pub(super) fn decay(&mut self, now: Instant, election_timeout: Duration) {
        let period = election_timeout.saturating_mul(DECAY_TIMEOUTS);
        while self.elections > 0 && now.since(self.changed_at) >= period {
            self.elections -= 1;
            self.changed_at += period;
        }
    }

    /// Returns the multiplier of the timeouts.
    pub(super) fn factor(&self) -> u32 {
        1 << self.elections.saturating_sub(ELECTIONS_FREE)
    }
}

impl Raft {
    /// Returns the time for which a leader waits for a member's reply, including the backoff.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.config.election_timeout * self.backoff.factor()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    #[test]
    fn factor_doubles_up_to_a_limit_and_halves_every_minute() {
        let mut backoff = ElectionBackoff::default();
        let growing = [(); 6].map(|()| {
            backoff.record_election(Instant::ZERO);
            backoff.factor()
        });
        assert_eq!(growing, [1, 1, 2, 4, 4, 4]);
        let shrinking = [59, 60, 119, 120, 3_600].map(|seconds| {
            backoff.decay(Instant::ZERO + Duration::from_secs(seconds), TIMEOUT);
            backoff.factor()
        });
        assert_eq!(shrinking, [4, 2, 2, 1, 1]);
    }
}
