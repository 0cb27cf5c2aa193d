//! Runs the rare steps that encode or decode the whole state outside the consensus task.
//!
//! If the state is large, the member [pauses](super::background), and the driver moves the whole
//! member to a blocking thread for one step. These steps occur while the member cannot serve
//! writes, so the pause delays no writer.
//!
//! A snapshot does not contain the group's [events](crate::events). A member therefore also pauses
//! before it installs a snapshot, until the driver has copied the events from another member. As a
//! result, a member that acknowledges an index has all retained events up to that index, and
//! membership changes preserve the events in the same way as the state.

use smalti_base::time::Instant;

use super::GroupMachine;
use crate::Snapshot;
use crate::events::EventLineage;
use crate::group::merging::SwitchTarget;
use crate::group::state::RecoveryDecision;
use crate::replica::lineage_of;

/// A step whose duration is proportional to the size of the state.
pub(super) enum SlowStep {
    /// Starts a generation from this member's log.
    Recover(RecoveryDecision),
    /// Switches to the generation of a downloaded snapshot.
    Switch(Box<(SwitchTarget, Snapshot)>),
    /// Installs a snapshot of the current generation.
    Install(Box<Snapshot>),
}

/// The events that the driver must store before it runs a slow step.
#[derive(Clone, Debug)]
pub struct RequiredEvents {
    /// The lineage of the snapshot that the step installs.
    pub lineage: EventLineage,
    /// Whether the snapshot belongs to another generation, so that stored events may be invalid.
    pub is_switch: bool,
}

impl GroupMachine {
    /// Returns whether the member is paused until the driver calls
    /// [`run_slow_step`](Self::run_slow_step).
    #[must_use]
    pub const fn has_slow_step(&self) -> bool {
        self.background.slow_step.is_some()
    }

    /// Returns the events that the pending step requires.
    #[must_use]
    pub fn required_events(&self) -> Option<RequiredEvents> {
        let (snapshot, is_switch) = match self.background.slow_step.as_ref()? {
            SlowStep::Install(snapshot) => (&**snapshot, false),
            SlowStep::Switch(switch) => (&switch.1, true),
            _ => return None,
        };
        let lineage = lineage_of(snapshot);
        Some(RequiredEvents { lineage, is_switch })
    }

    /// Discards the pending step, because its events are unavailable. The member downloads another
    /// snapshot later.
    pub fn cancel_slow_step(&mut self, now: Instant) {
        (self.background.slow_step, self.catch_up, self.switch) = (None, None, None);
        self.resume(now);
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

    /// Runs `step` now, or leaves it to the driver if it is slow.
    pub(super) fn run_step(&mut self, now: Instant, step: SlowStep, is_slow: bool) {
        match step {
            _ if is_slow => self.background.slow_step = Some(step),
            SlowStep::Recover(decision) => self.recover(now, decision),
            SlowStep::Switch(it) => self.switch_generation(now, &it.0, it.1),
            SlowStep::Install(snapshot) => self.start_install(now, *snapshot),
        }
    }

    /// Returns whether the current state, or the `snapshot` that replaces it, may be large.
    pub(super) fn is_either_large(&self, snapshot: Option<&Snapshot>) -> bool {
        snapshot.is_some_and(|it| it.is_large(self.replica.small_len_max()))
            || self.replica.state().may_be_large()
    }
}
