//! The limits on the events that a group retains.

use serde::{Deserialize, Serialize};
use smalti_base::time::Duration;

/// The default of [`Retention::producer_expiry`].
const PRODUCER_EXPIRY: Duration = Duration::from_secs(3_600);

/// The default of [`Retention::duplicate_window`].
const DUPLICATE_WINDOW: Duration = Duration::from_secs(120);

/// The limits on the messages of a log, the outputs of a group or the history of a stream. By
/// default, there are none.
///
/// The oldest messages are removed if any limit is exceeded, unless a consumer group has not
/// acknowledged them. The limits are replicated state. The node that creates the group sets them,
/// and only `set_retention`, `smalti log retention` or a restore changes them.
///
/// A stream's history has no files, producers or consumer groups, and is not replicated. See
/// `ProducerBuilder::with_history`.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_consensus::entries as logs; }
/// use std::time::Duration;
/// use smalti::logs::Retention;
///
/// let retention = Retention::default().max_bytes(10 << 30).max_age(Duration::from_secs(86_400));
/// assert_eq!(retention.bytes, Some(10 << 30));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[must_use]
#[non_exhaustive]
pub struct Retention {
    /// The limit that [`max_messages`](Self::max_messages) sets.
    pub messages: Option<u64>,
    /// The limit that [`max_bytes`](Self::max_bytes) sets.
    pub bytes: Option<u64>,
    /// The limit that [`max_age`](Self::max_age) sets.
    pub age: Option<Duration>,
    /// The period that [`expire_producers_after`](Self::expire_producers_after) sets.
    pub producer_expiry: Duration,
    /// The period that [`expire_ids_after`](Self::expire_ids_after) sets.
    pub duplicate_window: Duration,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            messages: None,
            bytes: None,
            age: None,
            producer_expiry: PRODUCER_EXPIRY,
            duplicate_window: DUPLICATE_WINDOW,
        }
    }
}

impl Retention {
    /// Retains only the last `messages` messages. Zero is treated as one.
    ///
    /// A consumer that falls behind by more than this number misses messages.
    pub fn max_messages(mut self, messages: u64) -> Self {
        self.messages = Some(messages.max(1));
        self
    }

    /// Removes the oldest file if the newer files hold at least `bytes` bytes, including overhead.
    ///
    /// A file holds a quarter of the limit, but between 64 KiB and 16 MiB. Up to two more files can
    /// exist. The limit does not include the Raft log, or a file that repeats events of another
    /// one, as after a repair, or that ends with events that a recovery has discarded.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.bytes = Some(bytes.max(1));
        self
    }

    /// Removes a file once all of its messages are older than `age`.
    ///
    /// A file covers at most an eighth of `age`. The age is measured with the group's [monotonic
    /// clock](crate::application::ApplyContext::elapsed), so a wrong wall clock has no effect.
    pub const fn max_age(mut self, age: Duration) -> Self {
        self.age = Some(age);
        self
    }

    /// Forgets a named producer of a log that has been idle for `idle`, once none of its messages
    /// is retained. The default is one hour.
    pub const fn expire_producers_after(mut self, idle: Duration) -> Self {
        self.producer_expiry = idle;
        self
    }

    /// Sets the duplicate window of a log, within which `append_with_id` ignores a repeated id. The
    /// default is two minutes.
    ///
    /// The window starts with the first append of an id, and is measured with the group's
    /// [monotonic clock](crate::application::ApplyContext::elapsed). A log remembers at most a
    /// million ids, so a longer window lowers the sustainable rate.
    pub const fn expire_ids_after(mut self, window: Duration) -> Self {
        self.duplicate_window = window;
        self
    }
}
