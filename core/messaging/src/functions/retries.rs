//! What becomes of a call whose handler was lost while it had it.

#[cfg(feature = "testing")]
use smalti_base::Mutant;
use smalti_base::mutant;

/// So many in a row, whatever was called before.
const MAX: u32 = 10;
/// A retry for each so many calls.
const CALLS_PER_RETRY: u32 = 5;

/// What is done next about such a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterLoss {
    /// The same handler is called again, which knows the call by its key.
    Repeat,
    /// Another handler is called.
    TryAnother,
    /// The application is told that the function may have run.
    GiveUp,
}

/// Decides that for all calls of one function.
///
/// Retries are a fifth of the calls, at most: where handlers fail because there is too much to do, more calls make it worse. After gRPC's throttling of retries (gRFC A6).
#[derive(Clone, Debug)]
pub struct Retries {
    /// The function does no more when it runs twice than when it runs once.
    pub is_idempotent: bool,
    /// Calls are tried again for as long as it takes.
    pub is_patient: bool,
    /// In parts of a retry.
    left: u32,
    #[cfg(feature = "testing")]
    mutant: Option<Mutant>,
}

impl Retries {
    /// For a function that is so.
    #[must_use]
    pub const fn new(is_idempotent: bool, is_patient: bool) -> Self {
        Self {
            is_idempotent,
            is_patient,
            left: MAX * CALLS_PER_RETRY,
            #[cfg(feature = "testing")]
            mutant: None,
        }
    }

    /// There is another call.
    pub const fn earn(&mut self) {
        if self.left < MAX * CALLS_PER_RETRY {
            self.left += 1;
        }
    }

    /// What is done about a call that may have been begun.
    ///
    /// Safety: a function that is not idempotent must not run twice for one call. So the call ends here, unless its handler knows it by its key.
    pub fn after_loss(&mut self, has_key: bool) -> AfterLoss {
        if has_key {
            return AfterLoss::Repeat;
        }
        if !self.is_idempotent && !mutant!(self, LostCallTriedElsewhere) {
            return AfterLoss::GiveUp;
        }
        if self.is_patient {
            return AfterLoss::TryAnother;
        }
        if self.left < CALLS_PER_RETRY {
            return AfterLoss::GiveUp;
        }
        self.left -= CALLS_PER_RETRY;
        AfterLoss::TryAnother
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn what_is_not_idempotent_goes_to_no_other_handler(mut retries: Retries) {
        assert_eq!(retries.after_loss(false), AfterLoss::GiveUp);
        assert_eq!(retries.after_loss(true), AfterLoss::Repeat);
    }

    #[test]
    fn a_lost_call_is_made_again_where_that_is_safe() {
        what_is_not_idempotent_goes_to_no_other_handler(Retries::new(false, false));
        what_is_not_idempotent_goes_to_no_other_handler(Retries::new(false, true));
        let after = |is_patient, has_key| Retries::new(true, is_patient).after_loss(has_key);
        assert_eq!(after(false, false), AfterLoss::TryAnother);
        assert_eq!(after(true, true), AfterLoss::Repeat);
    }

    #[test]
    fn a_fifth_of_the_calls_may_be_retried() {
        let mut retries = Retries::new(true, false);
        let count = (0..1_000).filter(|_| {
            retries.earn();
            retries.after_loss(false) == AfterLoss::TryAnother
        });
        assert_eq!(count.count(), 10 + 199);
        let mut patient = Retries::new(true, true);
        assert!((0..1_000).all(|_| patient.after_loss(false) == AfterLoss::TryAnother));
    }

    #[cfg(feature = "testing")]
    #[test]
    fn deliberate_bugs_are_noticed() {
        let noticed_by: [(Mutant, fn(Retries)); 1] = [(
            Mutant::LostCallTriedElsewhere,
            what_is_not_idempotent_goes_to_no_other_handler,
        )];
        smalti_base::assert_noticed(&noticed_by, |mutant| Retries {
            mutant: Some(mutant),
            ..Retries::new(false, false)
        });
    }
}
