//! Fairness between nodes that update the same key.
//!
//! An update is a compare-and-exchange. The node that has won the last one knows the new value
//! first, so it would win every round for as long as it has updates. A winner therefore pauses if
//! other entries keep appearing between its own, because those may be attempts that have failed.

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};
use smalti_consensus::{Config, Index};

/// The number of contended wins after which a node pauses.
const WINS_MAX: u32 = 8;

/// The longest pause. It is also the time without a win after which a streak is forgotten.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The consecutive successful updates of one key by this node.
#[derive(Clone, Copy, Debug, Default)]
pub struct UpdateStreak {
    /// The index and the time of the last win.
    last: Option<(Index, Instant)>,
    /// The number of wins that have followed another entry, and the time of the first one.
    contended: Option<(u32, Instant)>,
    /// The time before which the next update must not be submitted.
    pub resumes_at: Instant,
}

impl UpdateStreak {
    /// Records that an update was applied at `index`.
    pub fn won(&mut self, config: &Config, now: Instant, index: Index) {
        let last = self.last.replace((index, now));
        let Some((previous, _)) =
            last.filter(|(_, at)| now <= (*at).max(self.resumes_at) + PAUSE_MAX)
        else {
            self.contended = None;
            return;
        };
        if index <= previous.next() || mutant!(config, UpdatesNeverYield) {
            return;
        }
        let (wins, since) = self.contended.get_or_insert((0, now));
        *wins += 1;
        // A rival has made about one attempt for each contended win, however distant it is. The
        // pause lasts for two attempts: one that learns the value, and one that succeeds.
        if *wins > WINS_MAX {
            self.resumes_at = now + (now.since(*since) * 5 / (2 * WINS_MAX)).min(PAUSE_MAX);
            self.contended = None;
        }
    }
}
