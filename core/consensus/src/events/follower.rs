//! The state machine of a node that reads a group's events from one member after another.

use smalti_base::mutant;

use super::protocol::{EventReply, FilteredEvents};
use crate::clients::FollowEnd;
use crate::event_log::{EventBatch, EventDigest, EventEpoch, EventPosition, EventStart};

/// The progress that a reply has made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowStep {
    /// A subscription has started at this position.
    Started(EventPosition),
    /// The next events.
    Events(EventBatch),
    /// The next events that the subscription's filter has selected, if there are any.
    Filtered(FilteredEvents),
    /// This many events are no longer available. The reader continues at the position.
    Missed(u64, EventPosition),
    /// The reader has caught up with the member.
    Live,
    /// The member has no further events.
    Idle,
}

/// Tracks a reader's position.
#[derive(Debug)]
pub struct EventFollower {
    start: EventStart,
    /// The offset of the next event, while a subscription is active.
    next: Option<u64>,
    /// The digest of the events before `start`, if the reader has received the last of them.
    digest: Option<EventDigest>,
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
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// Returns the start of the next subscription.
    #[must_use]
    pub const fn start(&self) -> EventStart {
        self.start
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
                self.verify(events.digests.before, next)?;
                self.advance(events.position());
                self.digest = Some(events.digests.after);
                FollowStep::Events(events)
            }
            (EventReply::Filtered(events), Some(next)) => {
                if events.first != next || !events.is_well_formed() {
                    return Err(FollowEnd::Violation("invalid events"));
                }
                self.verify(events.before, next)?;
                self.advance(events.end);
                self.digest = Some(events.after);
                FollowStep::Filtered(events)
            }
            (EventReply::Trimmed(position), Some(next)) if position.next > next => {
                self.advance(position);
                FollowStep::Missed(position.next - next, position)
            }
            (EventReply::Live, Some(_)) => FollowStep::Live,
            (EventReply::Idle, Some(_)) => FollowStep::Idle,
            _ => return Err(FollowEnd::Violation("unexpected reply")),
        })
    }

    /// Records that the subscription has ended.
    pub const fn ended(&mut self) {
        self.next = None;
    }

    /// Safety: if the members have emitted different events, the same offset denotes another event
    /// on this member, so the reader could lose or repeat events.
    fn verify(&self, before: EventDigest, next: u64) -> Result<(), FollowEnd> {
        let differs = self.digest.is_some_and(|digest| digest != before);
        if differs && !mutant!(self, SourceDigestIgnored) {
            Err(FollowEnd::Differs(next))
        } else {
            Ok(())
        }
    }

    fn advance(&mut self, position: EventPosition) {
        self.start = EventStart::At(position);
        self.next = self.next.map(|_| position.next);
        // After missed events, the reader adopts the digest of its source.
        self.digest = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn filtered_events_advance_the_position_over_the_scanned_offsets() {
        let filtered = |first, offsets: &[u64]| {
            let event = |offset: &u64| crate::events::SelectedEvent {
                offset: *offset,
                time: smalti_base::time::WallTime::default(),
                message: bytes::Bytes::new(),
            };
            EventReply::Filtered(FilteredEvents {
                first,
                end: at(9),
                before: EventDigest::default(),
                after: EventDigest::default(),
                selected: offsets.iter().map(event).collect(),
            })
        };
        let mut follower = EventFollower::new(EventStart::At(at(5)));
        follower.handle(EventReply::Started(at(5))).unwrap();
        for offsets in [&[4][..], &[9], &[7, 6], &[6, 6]] {
            assert!(follower.handle(filtered(5, offsets)).is_err());
        }
        assert!(follower.handle(filtered(6, &[])).is_err());
        follower.handle(filtered(5, &[6])).unwrap();
        assert_eq!(follower.start(), EventStart::At(at(9)));
    }

    /// Returns one reply for each of `events`, from a member that has emitted them.
    fn replies(events: [u8; 3]) -> [EventReply; 3] {
        let effects = crate::application::Effects::default();
        events.map(|event| {
            let context = effects.context(crate::ids::Index(1), crate::ids::Term(1));
            assert!(context.emit(&event).is_ok());
            EventReply::Events(effects.take_batches().remove(0))
        })
    }

    /// Receives the event 1 from a member, and subscribes to another member, which reports `epoch`.
    fn switch_source(follower: &mut EventFollower, epoch: EventEpoch) {
        let [first, ..] = replies([1, 2, 3]);
        assert!(follower.handle(EventReply::Started(at(0))).is_ok());
        assert!(follower.handle(first).is_ok());
        follower.ended();
        let started = EventReply::Started(EventPosition { epoch, next: 1 });
        assert!(follower.handle(started).is_ok());
    }

    const EPOCH: EventEpoch = EventEpoch([1; 32]);

    fn assert_new_source_is_verified(mut follower: EventFollower) {
        switch_source(&mut follower, EPOCH);
        let [_, different, _] = replies([7, 2, 3]);
        assert_eq!(
            follower.handle(different),
            Err(FollowEnd::Differs(1)),
            "a source with other events is refused"
        );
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
        let detected_by: [smalti_base::MutantTest<EventFollower>; 1] = [(
            Mutant::SourceDigestIgnored,
            assert_new_source_is_verified,
            "a source with other events is refused",
        )];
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
}
