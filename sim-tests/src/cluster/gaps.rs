//! Checks that the losses reported to a consumer match the readings that it missed from one
//! producer.
//!
//! A consumer receives a loss report before the reading that follows the gap. However, the report
//! can overtake earlier readings that are still in the consumer's queue, so the checker
//! distinguishes two cases. If the consumer has drained its queue since the report, the report must
//! describe the next gap. Otherwise, it may describe a later gap.
//!
//! After a producer restarts, the count is not exact. The consumer may miss the last readings of
//! the previous boot and the first readings of the new boot, and may report any number of them as
//! lost.

/// The readings and loss reports that one consumer has received from one producer. `L` identifies a
/// boot of the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GapChecker<L> {
    at: Option<ReceivePosition<L>>,
    /// Losses that were reported before the queue was last drained, and that have not been matched
    /// to a gap yet.
    due: u64,
    /// Losses reported since the queue was last drained.
    fresh: u64,
    /// Losses that were reported after the queue was last drained and before the first reading of a
    /// new boot. These losses may be caused by the restart instead of a gap.
    ambiguous: u64,
}

/// The receive position within one boot of the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReceivePosition<L> {
    boot: L,
    /// The next expected number.
    next: u64,
    /// The number from which all readings have been received without a gap.
    contiguous_from: u64,
}

/// Returns the number of readings from boots before `boot` that the consumer has not received.
/// `next` is the consumer's position: a boot, and the next number that it expects from that boot.
/// `boots` lists all boots in order, each with the next number that it would have sent.
pub(super) fn unreceived<L: Copy + PartialEq>(
    boots: &[(L, u64)],
    next: Option<(L, u64)>,
    boot: L,
) -> u64 {
    let index_of = |boot| boots.iter().position(|(known, _)| *known == boot);
    let end = index_of(boot).unwrap_or(boots.len());
    let (start, received) = match next.and_then(|(boot, next)| Some((index_of(boot)?, next))) {
        Some((start, next)) => (start, next),
        None => (0, 0),
    };
    let boots = boots.get(start..end).unwrap_or_default();
    let sent: u64 = boots.iter().map(|(_, next)| next).sum();
    sent.saturating_sub(received)
}

/// The position of a reading relative to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// No reading is missing before this one.
    Next,
    /// This many readings are missing before this one, and their loss was reported.
    Missing(u64),
    /// The first reading from the producer.
    First,
    /// The first reading from a new boot of the producer.
    NextBoot,
}

impl<L> Default for GapChecker<L> {
    fn default() -> Self {
        Self {
            at: None,
            due: 0,
            fresh: 0,
            ambiguous: 0,
        }
    }
}

impl<L: Copy + PartialEq> GapChecker<L> {
    /// Records a report that `messages` readings were lost.
    pub(super) fn reported(&mut self, messages: u64) {
        self.fresh += messages;
    }

    /// Records that the consumer has drained its queue.
    pub(super) fn drained(&mut self) {
        self.due += self.fresh;
        self.fresh = 0;
        self.ambiguous = 0;
    }

    /// Returns the current boot and the next expected number.
    pub(super) fn next(&self) -> Option<(L, u64)> {
        self.at.map(|at| (at.boot, at.next))
    }

    /// Returns the number from which all readings of `boot` have been received, if it is the
    /// current boot.
    pub(super) fn contiguous_from(&self, boot: L) -> Option<u64> {
        let at = self.at.filter(|at| at.boot == boot)?;
        Some(at.contiguous_from)
    }

    /// Returns the number of reported losses that have not been matched to a gap.
    pub(super) const fn unaccounted(&self) -> u64 {
        self.due + self.fresh
    }

    /// Checks and records a reading. `unreceived` is an upper bound of the number of readings that
    /// the consumer has missed from earlier boots.
    pub(super) fn receive(
        &mut self,
        boot: L,
        number: u64,
        unreceived: u64,
    ) -> Result<Arrival, String> {
        let Some(at) = self.at.as_mut().filter(|at| at.boot == boot) else {
            let arrival = if self.at.is_none() {
                Arrival::First
            } else {
                Arrival::NextBoot
            };
            self.begin(boot, number, unreceived)?;
            return Ok(arrival);
        };
        let Some(missing) = number.checked_sub(at.next) else {
            return Err(format!("expected number {}", at.next));
        };
        at.next = number + 1;
        if missing > 0 {
            at.contiguous_from = number;
        }
        let Some(rest) = missing.checked_sub(self.due) else {
            return Err(format!(
                "{} readings were reported as lost, but {missing} are missing",
                self.due
            ));
        };
        if rest > self.fresh + self.ambiguous {
            let reported = self.due + self.fresh + self.ambiguous;
            return Err(format!(
                "{missing} readings are missing, but only {reported} were reported as lost"
            ));
        }
        self.due = 0;
        let of_ambiguous = rest.saturating_sub(self.fresh);
        self.fresh = self.fresh.saturating_sub(rest);
        self.ambiguous -= of_ambiguous;
        Ok(if missing == 0 {
            Arrival::Next
        } else {
            Arrival::Missing(missing)
        })
    }

    fn begin(&mut self, boot: L, number: u64, unreceived: u64) -> Result<(), String> {
        if self.due > unreceived + number {
            return Err(format!(
                "{} readings were reported as lost, but only {unreceived} of earlier boots and \
                 {number} of this boot are missing",
                self.due
            ));
        }
        *self = Self {
            at: Some(ReceivePosition {
                boot,
                next: number + 1,
                contiguous_from: number,
            }),
            due: 0,
            fresh: 0,
            ambiguous: self.fresh,
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a checker that has received numbers 0 and 1 of boot 'a'.
    fn begun() -> GapChecker<char> {
        let mut gaps = GapChecker::default();
        assert_eq!(gaps.receive('a', 0, 0), Ok(Arrival::First));
        assert_eq!(gaps.receive('a', 1, 0), Ok(Arrival::Next));
        gaps.drained();
        gaps
    }

    #[test]
    fn reported_loss_must_match_gap_exactly() {
        for (reported, passes) in [(2, false), (3, true), (4, false)] {
            let mut gaps = begun();
            gaps.reported(reported);
            gaps.drained();
            assert_eq!(gaps.receive('a', 5, 0).is_ok(), passes, "{reported}");
        }
        let mut gaps = begun();
        gaps.reported(1);
        gaps.drained();
        assert!(gaps.receive('a', 2, 0).is_err(), "nothing is missing");
        assert!(
            begun().receive('a', 1, 0).is_err(),
            "the reading is a duplicate"
        );
    }

    #[test]
    fn excess_report_does_not_hide_later_loss() {
        let mut gaps = begun();
        gaps.reported(5);
        assert_eq!(gaps.receive('a', 4, 0), Ok(Arrival::Missing(2)));
        gaps.drained();
        assert_eq!(gaps.unaccounted(), 3);
        let mut later = gaps;
        assert!(later.receive('a', 5, 0).is_err());
        assert_eq!(gaps.receive('a', 8, 0), Ok(Arrival::Missing(3)));
        assert_eq!(gaps.unaccounted(), 0);
        assert_eq!(gaps.contiguous_from('a'), Some(8));
        assert_eq!(gaps.contiguous_from('b'), None);
    }

    #[test]
    fn losses_across_restart_may_be_underreported_but_not_overreported() {
        for (reported, passes) in [(0, true), (4, true), (6, true), (7, false)] {
            let mut gaps = begun();
            gaps.reported(reported);
            gaps.drained();
            let taken = gaps.receive('b', 4, 2);
            assert_eq!(taken.is_ok(), passes, "{reported}: {taken:?}");
            if passes {
                assert_eq!(
                    (taken, gaps.next()),
                    (Ok(Arrival::NextBoot), Some(('b', 5)))
                );
                assert!(
                    gaps.receive('b', 6, 0).is_err(),
                    "{reported}: unreported loss"
                );
            }
        }
    }

    #[test]
    fn loss_reported_just_before_restart_may_belong_to_either_boot() {
        let mut gaps = begun();
        gaps.reported(3);
        gaps.receive('b', 0, 9).unwrap();
        let mut arrival = gaps;
        assert_eq!(arrival.receive('b', 4, 0), Ok(Arrival::Missing(3)));
        gaps.drained();
        assert_eq!(gaps.receive('b', 1, 0), Ok(Arrival::Next));
        assert!(gaps.receive('b', 5, 0).is_err());
    }
}
