//! The state machine of a node that reads a group's events from one member after another.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::time::Duration;

use super::batch::EventBatch;
use super::lineage::{EventPosition, PositionError};
use super::protocol::{EventRefusal, EventReply, EventStart};

/// The delay before the first retry of a member. It doubles with each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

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
    /// The number of times that each member has failed since the last progress.
    failures: BTreeMap<PeerId, u32>,
    /// The members that cannot read the next event, each with the position at which it can continue
    /// and its number of voters.
    lacking: BTreeMap<PeerId, (EventPosition, u32)>,
    /// The members that have failed before the last progress, and are therefore tried last.
    avoided: BTreeSet<PeerId>,
}

impl EventFollower {
    /// Creates a reader that starts at `start`.
    #[must_use]
    pub const fn new(start: EventStart) -> Self {
        Self {
            start,
            next: None,
            failures: BTreeMap::new(),
            lacking: BTreeMap::new(),
            avoided: BTreeSet::new(),
        }
    }

    /// Returns the start of the next subscription.
    #[must_use]
    pub const fn start(&self) -> EventStart {
        self.start
    }

    /// Selects one of `members`, which are in order of preference, and returns it with the delay
    /// before the request.
    pub fn select(&mut self, members: &[PeerId]) -> Option<(PeerId, Duration)> {
        self.failures.retain(|peer, _| members.contains(peer));
        self.lacking.retain(|peer, _| members.contains(peer));
        self.avoided.retain(|peer| members.contains(peer));
        let failures = |peer: &PeerId| self.failures.get(peer).copied().unwrap_or(0);
        let rank = |peer: &&PeerId| (failures(peer), self.avoided.contains(*peer));
        let peer = *members.iter().min_by_key(rank)?;
        let delay = match failures(&peer) {
            0 => Duration::ZERO,
            count => RETRY_DELAY_MIN * (1 << (count - 1).min(8)),
        };
        Some((peer, delay.min(RETRY_DELAY_MAX)))
    }

    /// Skips the next events if all `members` have failed, and if at least as many as there are
    /// voters have reported the damage.
    ///
    /// Safety: one damaged file must not make the reader skip events that another member has. The
    /// catalog may be incomplete, so the members report the number of voters.
    pub fn skip_damaged(&mut self, members: &[PeerId]) -> Option<FollowStep> {
        let EventStart::At(from) = self.start else {
            return None;
        };
        let voters = self.lacking.values().map(|(_, voters)| *voters).max()?;
        let are_all_tried = members.iter().all(|it| self.failures.contains_key(it));
        if !are_all_tried || self.lacking.len() < voters as usize {
            return None;
        }
        let reported = self.lacking.values().map(|(until, _)| *until);
        let position = reported.min_by_key(|position| position.next)?;
        self.advance(position);
        Some(FollowStep::Missed(position.next - from.next, position))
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
                (self.start, self.next) = (EventStart::At(position), Some(position.next));
                FollowStep::Started(position)
            }
            (EventReply::Events(events), Some(next)) => {
                if events.first != next || !events.is_well_formed() {
                    return Err(FollowEnd::Violation("invalid events"));
                }
                self.advance(events.position());
                FollowStep::Events(events)
            }
            (EventReply::Trimmed(position), Some(next)) if position.next > next => {
                self.advance(position);
                FollowStep::Missed(position.next - next, position)
            }
            (EventReply::Live, Some(_)) => FollowStep::Live,
            _ => return Err(FollowEnd::Violation("unexpected reply")),
        })
    }

    /// Records that the subscription to `peer` has ended.
    pub fn ended(&mut self, peer: PeerId, end: FollowEnd) {
        let next = self.next.take();
        let failures = self.failures.entry(peer).or_default();
        *failures = failures.saturating_add(1);
        if let FollowEnd::Refused(EventRefusal::Damaged { until, voters }) = end
            && next.is_some_and(|next| until.next > next)
        {
            self.lacking.insert(peer, (until, voters));
        }
    }

    fn advance(&mut self, position: EventPosition) {
        self.start = EventStart::At(position);
        self.next = self.next.map(|_| position.next);
        self.lacking.clear();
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

    fn report_damage(follower: &mut EventFollower, peer: PeerId, until: u64) {
        follower.handle(EventReply::Started(at(5))).unwrap();
        let (until, voters) = (at(until), 2);
        follower.ended(
            peer,
            FollowEnd::Refused(EventRefusal::Damaged { until, voters }),
        );
    }

    #[test]
    fn damaged_events_are_skipped_only_if_no_member_has_them() {
        let mut follower = EventFollower::new(EventStart::At(at(5)));
        report_damage(&mut follower, A, 20);
        assert_eq!(follower.skip_damaged(&[A, B]), None);
        assert_eq!(follower.select(&[A, B]), Some((B, Duration::ZERO)));
        report_damage(&mut follower, B, 12);
        let missed = FollowStep::Missed(7, at(12));
        assert_eq!(follower.skip_damaged(&[A, B]), Some(missed));
    }

    #[test]
    fn a_member_cannot_move_the_position_backwards() {
        let mut follower = EventFollower::new(EventStart::At(at(5)));
        assert!(follower.handle(EventReply::Started(at(4))).is_err());
        follower.handle(EventReply::Started(at(5))).unwrap();
        assert!(follower.handle(EventReply::Trimmed(at(3))).is_err());
    }

    #[test]
    fn retries_back_off_after_all_members_have_failed() {
        let mut follower = EventFollower::new(EventStart::Oldest);
        let delays = [A, B, A, B, A].map(|expected| {
            let (peer, delay) = follower.select(&[A, B]).unwrap();
            assert_eq!(peer, expected);
            follower.ended(peer, FollowEnd::Lost);
            delay.as_millis()
        });
        assert_eq!(delays, [0, 0, 50, 50, 100]);
    }
}
