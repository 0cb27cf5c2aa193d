//! Checks that the losses reported to a consumer match the readings that it missed from one
//! producer.
//!
//! A loss is reported before the reading that follows the gap, but readings that precede the gap
//! may still be queued at that instant. Losses reported before the consumer last drained its queue
//! must all belong to the next gap. Losses reported since then may belong to a later gap.
//!
//! After a producer restarts, any number of these readings may be reported as lost: the last
//! readings of the previous boot, and the readings of the new boot before the first one that
//! arrives.

/// The readings and loss reports that one consumer has received from one producer. `L` identifies a
/// boot of the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Gaps<L> {
    at: Option<At<L>>,
    /// Losses reported before the queue was last drained, which no gap has confirmed yet.
    due: u64,
    /// Losses reported since the queue was last drained.
    fresh: u64,
    /// Losses reported since the last drain but before the first reading of a new boot. They may
    /// refer to the restart.
    doubtful: u64,
}

/// The receive position within one boot of the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct At<L> {
    life: L,
    /// The next expected number.
    next: u64,
    /// The number from which all readings have been received without a gap.
    unbroken_from: u64,
}

/// Returns the number of readings that boots before `life` sent after the position `next`, which
/// consists of a boot and its next expected number. `lives` lists all boots in order, each with its
/// next number.
pub(super) fn unreceived<L: Copy + PartialEq>(
    lives: &[(L, u64)],
    next: Option<(L, u64)>,
    life: L,
) -> u64 {
    let place = |life| lives.iter().position(|(known, _)| *known == life);
    let end = place(life).unwrap_or(lives.len());
    let (start, received) = match next.and_then(|(life, next)| Some((place(life)?, next))) {
        Some((start, next)) => (start, next),
        None => (0, 0),
    };
    let lives = lives.get(start..end).unwrap_or_default();
    let sent: u64 = lives.iter().map(|(_, next)| next).sum();
    sent.saturating_sub(received)
}

/// The position of a reading relative to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shown {
    /// No reading is missing before this one.
    Next,
    /// This many readings are missing before this one, and their loss was reported.
    Missing(u64),
    /// The first reading from the producer.
    First,
    /// The first reading from a new boot of the producer.
    NextLife,
}

impl<L> Default for Gaps<L> {
    fn default() -> Self {
        Self {
            at: None,
            due: 0,
            fresh: 0,
            doubtful: 0,
        }
    }
}

impl<L: Copy + PartialEq> Gaps<L> {
    /// Records a report that `messages` readings were lost.
    pub(super) fn told(&mut self, messages: u64) {
        self.fresh += messages;
    }

    /// Records that the consumer has drained its queue.
    pub(super) fn all_taken(&mut self) {
        self.due += self.fresh;
        self.fresh = 0;
        self.doubtful = 0;
    }

    /// Returns the current boot and the next expected number.
    pub(super) fn next(&self) -> Option<(L, u64)> {
        self.at.map(|at| (at.life, at.next))
    }

    /// Returns the number from which all readings of `life` have been received, if it is the
    /// current boot.
    pub(super) fn unbroken_from(&self, life: L) -> Option<u64> {
        let at = self.at.filter(|at| at.life == life)?;
        Some(at.unbroken_from)
    }

    /// Returns the number of reported losses that no gap has confirmed.
    pub(super) const fn unaccounted(&self) -> u64 {
        self.due + self.fresh
    }

    /// Checks and records a reading. At most `unreceived` readings of earlier boots have not been
    /// received.
    pub(super) fn take(&mut self, life: L, number: u64, unreceived: u64) -> Result<Shown, String> {
        let Some(at) = self.at.as_mut().filter(|at| at.life == life) else {
            let shown = if self.at.is_none() {
                Shown::First
            } else {
                Shown::NextLife
            };
            self.begin(life, number, unreceived)?;
            return Ok(shown);
        };
        let Some(missing) = number.checked_sub(at.next) else {
            return Err(format!("expected number {}", at.next));
        };
        at.next = number + 1;
        if missing > 0 {
            at.unbroken_from = number;
        }
        let Some(rest) = missing.checked_sub(self.due) else {
            return Err(format!(
                "{} readings were reported as lost, but {missing} are missing",
                self.due
            ));
        };
        if rest > self.fresh + self.doubtful {
            let told = self.due + self.fresh + self.doubtful;
            return Err(format!(
                "{missing} readings are missing, but only {told} were reported as lost"
            ));
        }
        self.due = 0;
        let of_doubtful = rest.saturating_sub(self.fresh);
        self.fresh = self.fresh.saturating_sub(rest);
        self.doubtful -= of_doubtful;
        Ok(if missing == 0 {
            Shown::Next
        } else {
            Shown::Missing(missing)
        })
    }

    fn begin(&mut self, life: L, number: u64, unreceived: u64) -> Result<(), String> {
        if self.due > unreceived + number {
            return Err(format!(
                "{} readings were reported as lost, but only {unreceived} of earlier boots and \
                 {number} of this boot are missing",
                self.due
            ));
        }
        *self = Self {
            at: Some(At {
                life,
                next: number + 1,
                unbroken_from: number,
            }),
            due: 0,
            fresh: 0,
            doubtful: self.fresh,
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a checker that has received numbers 0 and 1 of boot 'a'.
    fn begun() -> Gaps<char> {
        let mut gaps = Gaps::default();
        assert_eq!(gaps.take('a', 0, 0), Ok(Shown::First));
        assert_eq!(gaps.take('a', 1, 0), Ok(Shown::Next));
        gaps.all_taken();
        gaps
    }

    #[test]
    fn reported_loss_must_match_gap_exactly() {
        for (told, passes) in [(2, false), (3, true), (4, false)] {
            let mut gaps = begun();
            gaps.told(told);
            gaps.all_taken();
            assert_eq!(gaps.take('a', 5, 0).is_ok(), passes, "{told}");
        }
        let mut gaps = begun();
        gaps.told(1);
        gaps.all_taken();
        assert!(gaps.take('a', 2, 0).is_err(), "nothing is missing");
        assert!(
            begun().take('a', 1, 0).is_err(),
            "the reading is a duplicate"
        );
    }

    #[test]
    fn excess_report_does_not_hide_later_loss() {
        let mut gaps = begun();
        gaps.told(5);
        assert_eq!(gaps.take('a', 4, 0), Ok(Shown::Missing(2)));
        gaps.all_taken();
        assert_eq!(gaps.unaccounted(), 3);
        let mut later = gaps;
        assert!(later.take('a', 5, 0).is_err());
        assert_eq!(gaps.take('a', 8, 0), Ok(Shown::Missing(3)));
        assert_eq!(gaps.unaccounted(), 0);
        assert_eq!(gaps.unbroken_from('a'), Some(8));
        assert_eq!(gaps.unbroken_from('b'), None);
    }

    #[test]
    fn losses_across_restart_may_be_underreported_but_not_overreported() {
        for (told, passes) in [(0, true), (4, true), (6, true), (7, false)] {
            let mut gaps = begun();
            gaps.told(told);
            gaps.all_taken();
            let taken = gaps.take('b', 4, 2);
            assert_eq!(taken.is_ok(), passes, "{told}: {taken:?}");
            if passes {
                assert_eq!((taken, gaps.next()), (Ok(Shown::NextLife), Some(('b', 5))));
                assert!(gaps.take('b', 6, 0).is_err(), "{told}: unreported loss");
            }
        }
    }

    #[test]
    fn loss_reported_just_before_restart_may_belong_to_either_boot() {
        let mut gaps = begun();
        gaps.told(3);
        gaps.take('b', 0, 9).unwrap();
        let mut shown = gaps;
        assert_eq!(shown.take('b', 4, 0), Ok(Shown::Missing(3)));
        gaps.all_taken();
        assert_eq!(gaps.take('b', 1, 0), Ok(Shown::Next));
        assert!(gaps.take('b', 5, 0).is_err());
    }
}
