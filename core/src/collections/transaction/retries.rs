//! Decides when a transaction runs again, and when it has run out of time.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::backoff::Backoff;
use smalti_base::error::Error;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::entries::ReleaseBlocker;

use crate::collections::error::WriteError;
use crate::groups::{CommandError, CommandSender};
use crate::runtime::BoxFuture;

/// The first backoff after an attempt that has taken less time.
const BACKOFF_MIN: Duration = Duration::from_millis(1);

/// The longest backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The longest backoff, as a multiple of the duration of an attempt.
const BACKOFF_FACTOR_MAX: u32 = 32;

/// The reason why an attempt has had no effect, although the next one may succeed.
#[derive(Clone, Copy)]
pub(super) enum RetryCause {
    /// Another write has changed what the attempt has read.
    Conflict,
    /// The leader has not raised the release of the rules yet. It has just been elected, or waits
    /// for this voter.
    Release(Option<ReleaseBlocker>),
}

/// The attempts of one transaction.
pub(super) struct TransactionRetries<'a> {
    commands: &'a CommandSender,
    start: Instant,
    attempt_start: Instant,
    failures: u32,
}

impl<'a> TransactionRetries<'a> {
    pub(super) fn new(commands: &'a CommandSender) -> Self {
        let start = commands.tasks.runtime().now();
        Self {
            commands,
            start,
            attempt_start: start,
            failures: 0,
        }
    }

    /// Waits until the next attempt is due, or fails if the command timeout has expired.
    pub(super) fn wait(&mut self, cause: RetryCause) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let tasks = &self.commands.tasks;
            let now = tasks.runtime().now();
            self.failures = self.failures.saturating_add(1);
            if now.since(self.start) >= self.commands.command_timeout {
                return Err(self.exhausted(cause));
            }
            let rng = || ChaCha8Rng::from_seed(tasks.runtime().seed("transaction"));
            if let Some(delay) = backoff(self.failures, now.since(self.attempt_start), rng) {
                tasks.sleep(delay, "retry a transaction").await;
            }
            self.attempt_start = tasks.runtime().now();
            Ok(())
        })
    }

    fn exhausted(&self, cause: RetryCause) -> Error {
        match cause {
            RetryCause::Conflict => Error::from(CommandError::Contended {
                command: (),
                attempts: self.failures,
            }),
            RetryCause::Release(blocker) => WriteError::<()>::rules_too_old(blocker).into(),
        }
    }
}

/// Returns the delay after the last of `failures` attempts, which has taken `duration`.
///
/// Fairness: an attempt that starts at a random time usually finds the next commit of a busy writer
/// in flight, and loses. Both writers learn their outcomes together, so only an immediate retry has
/// an even chance. Every other retry is therefore immediate.
fn backoff(
    failures: u32,
    duration: Duration,
    rng: impl FnOnce() -> ChaCha8Rng,
) -> Option<Duration> {
    failures.is_multiple_of(2).then(|| {
        let first = duration.clamp(BACKOFF_MIN, BACKOFF_MAX);
        let max = (first * BACKOFF_FACTOR_MAX).min(BACKOFF_MAX);
        let backoff = Backoff::exponential(first, max).jittered();
        backoff.delay(failures / 2, &mut rng())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_other_retry_waits_in_proportion_to_the_attempt() {
        let millis = Duration::from_millis;
        let rng = || ChaCha8Rng::seed_from_u64(1);
        for failures in [1, 3, u32::MAX] {
            assert_eq!(backoff(failures, millis(4), rng), None);
        }
        for (failures, duration, full) in [
            (2, 0, 1),
            (2, 4, 4),
            (6, 4, 16),
            (100, 4, 128),
            (100, 100, 1_000),
            (2, 60_000, 1_000),
        ] {
            let delay = backoff(failures, millis(duration), rng).unwrap();
            let expected = millis(full) / 2..=millis(full);
            assert!(expected.contains(&delay), "{failures} failures: {delay:?}");
        }
    }
}
