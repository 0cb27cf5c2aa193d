//! Decides when a member that shuts down or leaves has waited long enough for the others.

use smalti_base::time::Instant;

use crate::StorageClass;

/// Why a member ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The node shuts down, or the application has dropped the group. A durable member keeps its
    /// vote, because it can return.
    ShutDown,
    /// The member leaves the group permanently.
    Leave,
}

/// How a member ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Stop without notifying the other members.
    Stop(Cause),
    /// Notify the other members that this incarnation never returns, and stop.
    Depart,
}

/// A graceful shutdown in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shutdown {
    pub(super) cause: Cause,
    pub(super) deadline: Instant,
}

impl Shutdown {
    /// Returns whether this request replaces the `current` one. Leaving overrides a shutdown, and
    /// repeating a request does not extend its deadline.
    pub(super) fn overrides(&self, current: Option<Self>) -> bool {
        current.is_none_or(|it| it.cause == Cause::ShutDown && self.cause == Cause::Leave)
    }

    /// Returns whether the member gives up its vote. An in-memory member always does, because it
    /// restarts as another member.
    pub(super) fn is_permanent(&self, storage: StorageClass) -> bool {
        self.cause == Cause::Leave || storage == StorageClass::Volatile
    }

    /// Returns how the member ends now, or `None` if it continues to wait.
    pub(super) fn end(
        &self,
        now: Instant,
        storage: StorageClass,
        is_leader: bool,
        has_peers: bool,
    ) -> Option<End> {
        let is_overdue = now >= self.deadline;
        let stop = End::Stop(self.cause);
        if !has_peers {
            Some(stop)
        } else if self.is_permanent(storage) {
            // The member departs earlier if the group releases it.
            is_overdue.then_some(End::Depart)
        } else {
            (is_overdue || !is_leader).then_some(stop)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StorageClass::{Durable, Volatile};

    const START: Instant = Instant::ZERO;
    const DEADLINE: Instant = Instant::from_nanos(1_000);

    const fn shutdown(cause: Cause) -> Shutdown {
        Shutdown {
            cause,
            deadline: DEADLINE,
        }
    }

    #[test]
    fn a_durable_member_waits_only_while_it_leads_and_never_departs() {
        let shutdown = shutdown(Cause::ShutDown);
        let stop = Some(End::Stop(Cause::ShutDown));
        assert_eq!(shutdown.end(START, Durable, true, true), None);
        assert_eq!(shutdown.end(START, Durable, false, true), stop);
        assert_eq!(shutdown.end(DEADLINE, Durable, true, true), stop);
    }

    #[test]
    fn a_member_that_never_returns_departs_at_the_deadline() {
        let cases = [
            (Cause::Leave, Durable),
            (Cause::Leave, Volatile),
            (Cause::ShutDown, Volatile),
        ];
        for (cause, storage) in cases {
            let end = |now| shutdown(cause).end(now, storage, false, true);
            assert_eq!((end(START), end(DEADLINE)), (None, Some(End::Depart)));
        }
    }

    #[test]
    fn a_member_without_peers_stops_immediately() {
        for cause in [Cause::ShutDown, Cause::Leave] {
            for storage in [Durable, Volatile] {
                let end = shutdown(cause).end(START, storage, true, false);
                assert_eq!(end, Some(End::Stop(cause)));
            }
        }
    }

    #[test]
    fn only_leaving_overrides_a_shutdown() {
        let (stop, leave) = (shutdown(Cause::ShutDown), shutdown(Cause::Leave));
        assert!(stop.overrides(None) && leave.overrides(None) && leave.overrides(Some(stop)));
        assert!(!stop.overrides(Some(stop)) && !stop.overrides(Some(leave)));
        assert!(!leave.overrides(Some(leave)));
    }
}
