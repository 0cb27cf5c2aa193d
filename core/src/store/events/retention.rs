//! The limits on the events that a member retains.

use smalti_base::time::Duration;

/// A file is full at a quarter of the size limit, within these bounds in bytes.
const FILE_LEN_MIN: u64 = 64 << 10;
const FILE_LEN_MAX: u64 = 16 << 20;

/// The limits on the messages of a log, or on the outputs of a group. By default, there are none.
///
/// The oldest messages are removed if any limit is exceeded, unless a consumer group has not
/// acknowledged them. The limits of the current leader apply to all members, so use the same limits
/// on all voters.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use smalti::logs::Retention;
///
/// let retention = Retention::default().max_bytes(10 << 30).max_age(Duration::from_secs(86_400));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Retention {
    pub(crate) messages: Option<u64>,
    pub(crate) bytes: Option<u64>,
    /// The age limit in microseconds.
    pub(super) age: Option<u64>,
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
    /// exist. The limit does not include the Raft log.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.bytes = Some(bytes.max(1));
        self
    }

    /// Removes a file once all of its messages are older than `age`.
    ///
    /// A file covers at most an eighth of `age`. The age is measured with the group's [monotonic
    /// clock](crate::groups::ApplyContext::elapsed), so a wrong wall clock has no effect.
    pub fn max_age(mut self, age: Duration) -> Self {
        self.age = Some(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        self
    }

    /// Returns whether a file with this size, number of events and age takes no further events.
    pub(super) fn is_full(&self, len: u64, events: u64, age: u64) -> bool {
        let len_max = self.bytes.map_or(FILE_LEN_MAX, |bytes| bytes / 4);
        len >= len_max.clamp(FILE_LEN_MIN, FILE_LEN_MAX)
            || self.age.is_some_and(|limit| age > limit / 8)
            || (len >= FILE_LEN_MIN && self.messages.is_some_and(|limit| events > limit / 4))
    }
}
