//! The environment in which a state machine applies a command.

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::Error;
use smalti_base::time::{Duration, WallTime};
use smalti_base::value;

use super::effects::Effects;
use crate::event_log::EVENT_LEN_MAX;
use crate::ids::{Index, Term};

/// The maximum number of timers of a group.
pub(crate) const TIMERS_MAX: usize = 1 << 20;

/// The log position and the time at which a command is applied. Its methods emit events and set
/// timers.
///
/// The context is identical on all members, so a state machine may use it without losing
/// determinism, for example as a version number or a fencing token.
///
/// # Examples
///
/// ```
/// # mod smalti { pub mod groups { pub use smalti_consensus::application::*; } }
/// use smalti::groups::ApplyContext;
///
/// fn deposit(balance: &mut u64, amount: u64, context: ApplyContext) {
///     *balance += amount;
///     context.emit(&(context.timestamp, *balance)).expect("the event is small");
/// }
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplyContext<'a> {
    /// The index of the entry that contains the command. Commands of one batch share an index.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The leader's wall-clock time when it appended the entry, or the previous timestamp if that
    /// is up to 10 s later. The timestamp therefore decreases only if a clock was wrong by more.
    pub timestamp: WallTime,
    /// The time on the group's monotonic clock, which the leaders' wall clocks do not affect. Use
    /// it to measure durations. It does not advance while all members are down. It decreases only
    /// if a backup is restored, which also restores this clock.
    ///
    /// If all members are down at once, up to 30 s before the downtime do not count either.
    pub elapsed: Duration,
    /// The version of the application that the command requires, according to its writer. For a
    /// timer, it equals [`highest_required_version`](Self::highest_required_version).
    pub required_version: u32,
    /// The highest version that this command or any earlier one has required. Every member that
    /// applies the command has at least this version. Enable new behaviour and new events only from
    /// that version on, so that a replay of old commands has the old effects.
    pub highest_required_version: u32,
    /// The current release of the group's internal rules. Applications can ignore it.
    pub release: u16,
    pub(crate) effects: Option<&'a Effects>,
}

impl ApplyContext<'_> {
    /// Creates the context of the entry at `index`, for unit tests of a state machine.
    ///
    /// This context discards events and timers. To observe them, use [`Effects::context`].
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
    /// use smalti::groups::{ApplyContext, Index, Term};
    ///
    /// let context = ApplyContext::new(Index(17), Term(4));
    /// assert_eq!(context.index, Index(17));
    /// ```
    #[must_use]
    pub fn new(index: Index, term: Term) -> Self {
        Self {
            index,
            term,
            ..Self::default()
        }
    }

    /// Appends `event` to the group's outputs, and returns its offset.
    ///
    /// All members must emit the same events, like any other effect of `apply`. Consumers decode
    /// events by the names of their fields and variants, so the type may change between versions of
    /// the application. Use one type for all events of a group.
    ///
    /// A member stops if its events differ from those of the majority. The comparison ignores
    /// fields that are `None`. It includes the order of tuples, arrays, `Vec`s and slices, but not
    /// that of maps, sets and other sequences, so sort a `Vec` that you collect from a `HashMap`.
    /// Emit a new event or field only if
    /// [`highest_required_version`](Self::highest_required_version) permits it.
    ///
    /// Members compare the order of their events since the latest snapshot, about once per second.
    /// A restarted member also compares its stored events, except for a sequence of more than
    /// 65,535 elements and an event that reaches the size limit. The order within the events that
    /// Smalti 0.1.0 has emitted is not compared. Each ordered sequence adds two bytes to the event.
    ///
    /// If members have already stored an unsorted `Vec`, sorting it changes their events too, so
    /// emit it as a sorted `VecDeque` from then on.
    ///
    /// # Errors
    ///
    /// Fails without effect if the event cannot be encoded or exceeds 8 MiB.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::{application::*, ids::*}; } }
    /// # use smalti::groups::{Effects, Index, Term};
    /// # let effects = Effects::default();
    /// # let context = effects.context(Index(1), Term(1));
    /// assert_eq!(context.emit(&"opened".to_owned()), Ok(0));
    /// assert_eq!(context.emit(&"closed".to_owned()), Ok(1));
    /// ```
    pub fn emit<E>(&self, event: &E) -> Result<u64, Error>
    where
        E: Serialize + DeserializeOwned + 'static,
    {
        self.effects.map_or(Ok(0), |effects| {
            effects.push(false, &mut |out| {
                value::encode_event(event, out, EVENT_LEN_MAX)
            })
        })
    }

    /// Emits an event that is already encoded. All members must pass the same bytes.
    #[doc(hidden)]
    pub fn emit_encoded(&self, event: &[u8]) -> Result<u64, Error> {
        self.effects.map_or(Ok(0), |effects| {
            effects.push(true, &mut |out| {
                out.extend_from_slice(event);
                Ok(value::SequenceOrder::default())
            })
        })
    }

    /// Returns the offset of the next event.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::application::*; } }
    /// fn is_first_event(context: smalti::groups::ApplyContext) -> bool {
    ///     context.next_offset() == 0
    /// }
    /// ```
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        let end = |effects: &Effects| effects.with_state(|state| state.lineage.end());
        self.effects.map_or(0, end)
    }

    /// Returns the offset of the first retained event at or after `from`, or the next offset if
    /// there is none. Like the rest of the context, the result is identical on all members.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::application::*; } }
    /// fn retained_events(context: smalti::groups::ApplyContext) -> u64 {
    ///     context.next_offset() - context.first_retained(0)
    /// }
    /// ```
    #[must_use]
    pub fn first_retained(&self, from: u64) -> u64 {
        let first = |effects: &Effects| effects.with_state(|state| state.first_retained(from));
        self.effects.map_or(0, first)
    }

    /// Returns the group's retention limits.
    #[doc(hidden)]
    pub fn retention(&self) -> crate::entries::Retention {
        self.effects.map(Effects::retention).unwrap_or_default()
    }

    /// Prevents retention from removing the events from `offset` on, until the next call. `None`
    /// lifts this restriction. Events that were already removed do not return.
    ///
    /// If a backup is taken while this restriction applies, restoring it erases the events that
    /// were emitted after it. A relay that starts afterwards therefore does not send the events of
    /// undone commands. Stop a running one first, because it may already have received them.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::application::*; } }
    /// fn confirm_archived(through: u64, context: smalti::groups::ApplyContext) {
    ///     context.retain_from(Some(through + 1));
    /// }
    /// ```
    pub fn retain_from(&self, offset: Option<u64>) {
        if let Some(effects) = self.effects {
            effects.set_hold(offset);
        }
    }

    /// Sets the timer `id` to fire once [`elapsed`](Self::elapsed) has advanced by `delay`,
    /// replacing any timer with that id.
    ///
    /// All members then call `StateMachine::on_timer` at the same log index. Timers fire in the
    /// order of their deadlines, and at most 4,096 fire at one entry. They fire late if the group
    /// has no leader.
    ///
    /// A timer never fires early, unless a monotonic clock runs too fast. Timers survive restarts,
    /// and are part of snapshots and backups.
    ///
    /// # Errors
    ///
    /// Fails without effect if the group has 1,048,576 other timers.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti {
    /// #     pub use smalti_base::Error;
    /// #     pub mod groups { pub use smalti_consensus::application::*; }
    /// # }
    /// use std::time::Duration;
    /// use smalti::groups::ApplyContext;
    ///
    /// fn reserve(seat: u64, context: ApplyContext) -> Result<(), smalti::Error> {
    ///     context.set_timer(seat, Duration::from_secs(600))
    /// }
    /// ```
    pub fn set_timer(&self, id: u64, delay: Duration) -> Result<(), Error> {
        self.effects
            .map_or(Ok(()), |effects| effects.set_timer(id, delay))
    }

    /// Cancels the timer `id`, and returns whether it was set.
    ///
    /// # Examples
    ///
    /// ```
    /// # mod smalti { pub mod groups { pub use smalti_consensus::application::*; } }
    /// fn pay(seat: u64, context: smalti::groups::ApplyContext) -> Result<(), &'static str> {
    ///     context.cancel_timer(seat).then_some(()).ok_or("the reservation has expired")
    /// }
    /// ```
    pub fn cancel_timer(&self, id: u64) -> bool {
        self.effects.is_some_and(|effects| effects.cancel_timer(id))
    }
}
