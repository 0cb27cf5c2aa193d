//! The state machine of a node that reads a group's events from one member after another.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Duration;

use super::batch::EventBatch;
use super::digest::EventDigest;
use super::lineage::{EventEpoch, EventPosition, PositionError};
use super::protocol::{EventRefusal, EventReply, EventStart};

/// The delay before the first retry of a member. It doubles with each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The time without a received byte after which a reader first leaves a member. It spans more than
/// two [idle intervals](super::IDLE_INTERVAL).
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress that a reply has made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowStep {
    /// A subscription has started at this position.
    Started(EventPosition),
    /// The next events.
    Events(EventBatch),
    /// This many events are no longer available. The reader continues at the position.
    Missed(u64, EventPosition),
    /// The reader has caught up with the member.
    Live,
    /// The member has no further events.
    Idle,
}

/// The reason why a subscription has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowEnd {
    /// The member has ended the subscription.
    Refused(EventRefusal),
    /// The member has violated the protocol.
    Violation(&'static str),
    /// The connection has failed, or the member is unresponsive.
    Lost,
    /// The member has sent nothing within the [timeout](EventFollower::progress_timeout).
    Stalled,
    /// The member's events before this offset differ from those that the reader has received.
    Differs(u64),
}

impl FollowEnd {
    /// Returns the error if no other member could continue the subscription.
    #[must_use]
    pub const fn position_error(self) -> Option<PositionError> {
        match self {
            Self::Refused(EventRefusal::Invalid(error)) => Some(error),
            _ => None,
        }
    }
}

/// Tracks a reader's position, and selects the member to read from.
#[derive(Debug)]
pub struct EventFollower {
    start: EventStart,
    /// The offset of the next event, while a subscription is active.
    next: Option<u64>,
    /// The digest of the events before `start`, if the reader has received the last of them.
    digest: Option<EventDigest>,
    /// The number of times that each member has failed since the last progress.
    failures: BTreeMap<PeerId, u32>,
    /// The members that have failed before the last progress, and are therefore tried last.
    avoided: BTreeSet<PeerId>,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    mutant: Option<smalti_base::Mutant>,
}

impl EventFollower {
    /// Creates a reader that starts at `start`.
    #[must_use]
    pub const fn new(start: EventStart) -> Self {
        Self {
            start,
            next: None,
            digest: None,
            failures: BTreeMap::new(),
            avoided: BTreeSet::new(),
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Returns the start of the next subscription.
    #[must_use]
    pub const fn start(&self) -> EventStart {
        self.start
    }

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

    /// Returns the time without a received byte after which the reader leaves `peer`. The timeout
    /// doubles with each failure, so that a very slow disk or link still makes progress.
    #[must_use]
    pub fn progress_timeout(&self, peer: PeerId) -> Duration {
        let failures = self.failures.get(&peer).copied().unwrap_or(0);
        PROGRESS_TIMEOUT * (1 << failures.min(4))
    }

    /// Handles a reply that follows the member's proof.
    ///
    /// # Errors
    ///
    /// Fails if the subscription has ended. The caller must then call [`ended`](Self::ended).
    pub fn handle(&mut self, reply: EventReply) -> Result<FollowStep, FollowEnd> {
        Ok(match (reply, self.next) {
            (EventReply::Refused(refusal), _) => return Err(FollowEnd::Refused(refusal)),
            (EventReply::Started(position), None) => {
                if matches!(self.start, EventStart::At(at) if at.next != position.next) {
                    return Err(FollowEnd::Violation("the start offset differs"));
                }
                // A member has no digest for offsets that were skipped or lost.
                self.digest.take_if(|_| position.epoch == EventEpoch::NONE);
                self.start = EventStart::At(position);
                self.next = Some(position.next);
                FollowStep::Started(position)
            }
            (EventReply::Events(events), Some(next)) => {
                if events.first != next || !events.is_well_formed() {
                    return Err(FollowEnd::Violation("invalid events"));
                }
                // Safety: if the members have emitted different events, the same offset denotes
                // another event on this member, so the reader could lose or repeat events.
                if self
                    .digest
                    .is_some_and(|digest| digest != events.digests.before)
                    && !mutant!(&*self, SourceDigestIgnored)
                {
                    return Err(FollowEnd::Differs(next));
                }
                self.advance(events.position());
                self.digest = Some(events.digests.after);
                FollowStep::Events(events)
            }
            (EventReply::Trimmed(position), Some(next)) if position.next > next => {
                self.advance(position);
                FollowStep::Missed(position.next - next, position)
            }
            (EventReply::Live, Some(_)) => FollowStep::Live,
            (EventReply::Idle, Some(_)) => {
                // Old failures of a healthy member must not lengthen its timeout.
                self.forgive();
                FollowStep::Idle
            }
            _ => return Err(FollowEnd::Violation("unexpected reply")),
        })
    }

    /// Records that the subscription to `peer` has ended.
    pub fn ended(&mut self, peer: PeerId) {
        self.next = None;
        let failures = self.failures.entry(peer).or_default();
        *failures = failures.saturating_add(1);
    }

    fn advance(&mut self, position: EventPosition) {
        self.start = EventStart::At(position);
        self.next = self.next.map(|_| position.next);
        // After missed events, the reader adopts the digest of its source.
        self.digest = None;
        self.forgive();
    }

    /// Resets the failures, but remembers which members had any.
    fn forgive(&mut self) {
        self.avoided
            .extend(std::mem::take(&mut self.failures).into_keys());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerId = PeerId::from_bytes([1; 32]);
    const B: PeerId = PeerId::from_bytes([2; 32]);

    fn at(next: u64) -> EventPosition {
        EventPosition {
            next,
            ..EventPosition::default()
        }
    }

    #[test]
    fn a_member_cannot_move_the_position_backwards() {
        let mut follower = EventFollower::new(EventStart::At(at(5)));
        assert!(follower.handle(EventReply::Started(at(4))).is_err());
        follower.handle(EventReply::Started(at(5))).unwrap();
        assert!(follower.handle(EventReply::Trimmed(at(3))).is_err());
    }

    #[test]
    fn a_member_with_a_pending_request_is_not_selected_again() {
        let mut follower = EventFollower::new(EventStart::Oldest);
        let selected = follower.select(&[A, B], &[A].into());
        assert_eq!(selected, Some((B, Duration::ZERO)));
        assert_eq!(follower.select(&[A, B], &[A, B].into()), None);
    }

    /// Returns one reply for each of `events`, from a member that has emitted them.
    fn replies(events: [u8; 3]) -> [EventReply; 3] {
        let effects = crate::Effects::default();
        events.map(|event| {
            let context = effects.context(crate::Index(1), crate::Term(1));
            assert!(context.emit(&event).is_ok());
            EventReply::Events(effects.take_batches().remove(0))
        })
    }

    /// Receives the event 1 from a member, and subscribes to another member, which reports `epoch`.
    fn switch_source(follower: &mut EventFollower, epoch: EventEpoch) {
        let [first, ..] = replies([1, 2, 3]);
        assert!(follower.handle(EventReply::Started(at(0))).is_ok());
        assert!(follower.handle(first).is_ok());
        follower.ended(A);
        let started = EventReply::Started(EventPosition { epoch, next: 1 });
        assert!(follower.handle(started).is_ok());
    }

    const EPOCH: EventEpoch = EventEpoch([1; 32]);

    fn assert_new_source_is_verified(mut follower: EventFollower) {
        switch_source(&mut follower, EPOCH);
        let [_, different, _] = replies([7, 2, 3]);
        assert_eq!(follower.handle(different), Err(FollowEnd::Differs(1)));
        let [_, equal, _] = replies([1, 2, 3]);
        assert!(follower.handle(equal).is_ok());
    }

    #[test]
    fn a_new_source_must_have_the_received_events() {
        assert_new_source_is_verified(EventFollower::new(EventStart::Oldest));
    }

    #[cfg(feature = "testing")]
    #[test]
    fn deliberate_bugs_are_detected() {
        use smalti_base::Mutant;
        let detected_by: [(Mutant, fn(EventFollower)); 1] =
            [(Mutant::SourceDigestIgnored, assert_new_source_is_verified)];
        smalti_base::assert_noticed(&detected_by, |mutant| EventFollower {
            mutant: Some(mutant),
            ..EventFollower::new(EventStart::Oldest)
        });
    }

    #[test]
    fn the_digest_of_the_source_is_adopted_after_missed_or_lost_events() {
        let [_, second, third] = replies([7, 2, 3]);
        let mut follower = EventFollower::new(EventStart::Oldest);
        switch_source(&mut follower, EPOCH);
        follower.handle(EventReply::Trimmed(at(2))).unwrap();
        follower.handle(third).unwrap();

        let mut follower = EventFollower::new(EventStart::Oldest);
        switch_source(&mut follower, EventEpoch::NONE);
        follower.handle(second).unwrap();
    }

    #[test]
    fn retries_back_off_after_all_members_have_failed() {
        let mut follower = EventFollower::new(EventStart::Oldest);
        let delays = [A, B, A, B, A].map(|expected| {
            let (peer, delay) = follower.select(&[A, B], &BTreeSet::new()).unwrap();
            assert_eq!(peer, expected);
            follower.ended(peer);
            delay.as_millis()
        });
        assert_eq!(delays, [0, 0, 50, 50, 100]);
    }
}
