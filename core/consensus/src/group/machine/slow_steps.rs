//! Runs the rare steps that encode or decode the whole state outside the consensus task.
//!
//! If the state is large, the member [pauses](super::background), and the driver moves the whole
//! member to a blocking thread for one step. These steps occur while the member cannot serve
//! writes, so the pause delays no writer.

use smalti_base::id::PeerId;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::merging::SwitchTarget;
use crate::group::observer_restore::VerifiedState;
use crate::group::state::RecoveryDecision;
use crate::{Genesis, Snapshot, StateMachine};

/// A step whose duration is proportional to the size of the state.
pub(super) enum SlowStep {
    /// Starts a generation from this member's log.
    Recover(RecoveryDecision),
    /// Starts a generation from the state of a reader.
    Restore(Box<(Genesis, VerifiedState)>),
    /// Switches to the generation of a downloaded snapshot.
    Switch(Box<(SwitchTarget, Snapshot)>),
    /// Offers a reader's certified state to a writer.
    Offer(PeerId),
}

impl<S: StateMachine> GroupMachine<S> {
    /// Returns whether the member is paused until the driver calls
    /// [`run_slow_step`](Self::run_slow_step).
    #[must_use]
    pub const fn has_slow_step(&self) -> bool {
        self.background.slow_step.is_some()
    }

    /// Runs the pending step, which can take arbitrarily long. The driver calls this on a blocking
    /// thread, and then calls [`resume`](Self::resume).
    pub fn run_slow_step(&mut self, now: Instant) {
        if let Some(step) = self.background.slow_step.take()
            && !self.group.is_stopped()
        {
            self.run_step(now, step, false);
        }
    }

    /// Runs `step` now if its state is small, and otherwise leaves it to the driver.
    pub(super) fn run_step(&mut self, now: Instant, step: SlowStep, is_large: bool) {
        match step {
            _ if is_large => self.background.slow_step = Some(step),
            SlowStep::Recover(decision) => self.recover(now, decision),
            SlowStep::Restore(it) => self.create_from_verified_state(now, &it.0, it.1),
            SlowStep::Switch(it) => self.switch_generation(now, &it.0, it.1),
            SlowStep::Offer(peer) => self.send_offer(peer),
        }
    }

    /// Returns whether the current state, or the `snapshot` that replaces it, is large.
    pub(super) fn is_either_large(&self, snapshot: Option<&Snapshot>) -> bool {
        self.replica.large_point().is_some()
            || snapshot.is_some_and(|it| it.len_bytes() > self.replica.small_len_max())
    }
}
