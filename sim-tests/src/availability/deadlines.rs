//! The time by which each operation must have succeeded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::SECOND;
use super::setup::Service;

/// The longest duration of an operation that nothing disturbs. It suffices for a new connection,
/// but not for the detection of a failure.
const UNAFFECTED: Duration = Duration::from_millis(500);
/// The longest duration of an operation while servers start or stop.
const PLANNED: Duration = SECOND;
/// The time after a crash by which all operations have resumed.
const FAILOVER: Duration = Duration::from_secs(3);
/// The longest duration of the request with which an idle node notices an earlier crash.
const DETECTION: Duration = Duration::from_millis(1_500);
/// The time after a crash by which the connections to the node have timed out.
const CONNECTION_LOSS: Duration = Duration::from_millis(13_500);

/// The other nodes on which an operation depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parties {
    /// The leader of a group, and any majority of its voters.
    Leader(Service),
    /// Any server, as a gateway or a handler.
    AnyServer,
    /// The client that never fails.
    Anchor,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TimedOperation {
    pub(super) parties: Parties,
    pub(super) began: Duration,
    /// Whether the process has just started, so that it must first find its peers.
    pub(super) is_first: bool,
    /// The time for which the function of a call runs, which is no pause.
    pub(super) work: Duration,
}

/// The fault of a server.
#[derive(Clone, Debug)]
pub(super) struct ServerFailure {
    pub(super) host: String,
    /// The time from the fault until its repair.
    pub(super) period: Range<Duration>,
    /// The groups that the server was leading.
    pub(super) led: Vec<Service>,
}

impl ServerFailure {
    /// Returns the deadline of an operation that has ended at `ended`, if the server can have taken
    /// part in it.
    fn deadline(&self, operation: TimedOperation, ended: Duration) -> Option<Duration> {
        let Range { start, end } = self.period;
        let began = operation.began;
        match operation.parties {
            _ if ended < start => None,
            Parties::Leader(service) if self.led.contains(&service) => {
                (began <= start + FAILOVER).then_some(start + FAILOVER)
            }
            // A client or a caller watches a server only while it waits for that server.
            Parties::AnyServer if began <= end.max(start + CONNECTION_LOSS) => {
                Some((start + FAILOVER).max(began + DETECTION))
            }
            _ => None,
        }
    }
}

/// The disruptions so far. The faults of a client are not among them, because they permit nothing.
#[derive(Default)]
pub(super) struct Deadlines {
    /// The periods in which servers were starting or stopping.
    changes: Vec<Range<Duration>>,
    failures: Vec<ServerFailure>,
    /// The starts of the first and the last call that each host has sent to each failed server.
    lost_calls: BTreeMap<(usize, String), Range<Duration>>,
}

impl Deadlines {
    pub(super) fn begin_change(&mut self, now: Duration) {
        self.changes.push(now..Duration::MAX);
    }

    pub(super) fn end_change(&mut self, now: Duration) {
        if let Some(change) = self.changes.last_mut() {
            change.end = now;
        }
    }

    pub(super) fn record_failure(&mut self, failure: ServerFailure) {
        self.failures.push(failure);
    }

    /// Returns the deadline of an operation that has ended at `ended`, and the promise that sets
    /// it.
    pub(super) fn of(&self, operation: TimedOperation, ended: Duration) -> (Duration, Promise) {
        let began = operation.began;
        let mut changes = self.changes.iter();
        let is_changing = changes.any(|it| it.start <= ended && began <= it.end);
        let usual = if operation.is_first || (is_changing && operation.parties != Parties::Anchor) {
            (began + PLANNED, Promise::Planned)
        } else {
            (began + UNAFFECTED, Promise::Unaffected)
        };
        let failures = self.failures.iter();
        match failures
            .filter_map(|it| it.deadline(operation, ended))
            .max()
        {
            Some(deadline) => (usual.0.max(deadline) + operation.work, Promise::Failover),
            None => (usual.0 + operation.work, usual.1),
        }
    }

    /// Returns whether a call that is not idempotent may have been sent to a failed server, and has
    /// ended in time. `handler` is the host that has started the call, if any.
    ///
    /// The host `caller` must stop using the server within 3 s of its first unanswered call.
    pub(super) fn accept_lost_call(
        &mut self,
        caller: &str,
        call: TimedOperation,
        handler: Option<&str>,
        ended: Duration,
    ) -> bool {
        let is_cause = |failure: &ServerFailure| {
            let start = failure.period.start;
            handler.is_none_or(|host| host == failure.host)
                && (start..=start + CONNECTION_LOSS).contains(&ended)
        };
        let Some(index) = self.failures.iter().rposition(is_cause) else {
            return false;
        };
        let began = call.began.max(self.failures[index].period.start);
        let calls = self.lost_calls.entry((index, caller.to_owned()));
        let calls = calls.or_insert(began..began);
        *calls = calls.start.min(began)..calls.end.max(began);
        calls.end <= calls.start + FAILOVER
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Promise {
    Planned,
    Failover,
    Unaffected,
}

impl Promise {
    /// Returns the situation that the promise covers, which is also its coverage point.
    pub(super) const fn situation(self) -> &'static str {
        match self {
            Self::Planned => "during a restart or a scaling",
            Self::Failover => "after the crash of a server",
            Self::Unaffected => "although all nodes that take part are healthy",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(parties: Parties, began: u32) -> TimedOperation {
        TimedOperation {
            parties,
            began: began * SECOND,
            is_first: false,
            work: Duration::ZERO,
        }
    }

    fn after_a_crash() -> Deadlines {
        let mut deadlines = Deadlines::default();
        deadlines.record_failure(ServerFailure {
            host: "a".to_owned(),
            period: 10 * SECOND..15 * SECOND,
            led: vec![Service::Map],
        });
        deadlines
    }

    #[test]
    fn a_crash_extends_only_the_deadlines_of_operations_in_which_the_server_takes_part() {
        for (parties, began, millis) in [
            (Parties::Leader(Service::Map), 11, 13_000),
            (Parties::AnyServer, 11, 13_000),
            (Parties::AnyServer, 14, 15_500),
            (Parties::AnyServer, 24, 24_500),
            (Parties::Leader(Service::Map), 14, 14_500),
            (Parties::Leader(Service::Log), 11, 11_500),
            (Parties::Anchor, 11, 11_500),
        ] {
            let (deadline, _) = after_a_crash().of(operation(parties, began), 30 * SECOND);
            assert_eq!(deadline.as_millis(), millis, "{parties:?} at {began} s");
        }
    }

    #[test]
    fn only_the_first_calls_that_no_other_server_has_started_may_be_lost() {
        let mut deadlines = after_a_crash();
        for case @ (began, handler, ended, may_be_lost) in [
            (11, None, 23, true),
            (9, Some("a"), 23, true),
            (11, Some("b"), 23, false),
            (11, None, 24, false),
            (14, None, 23, false),
        ] {
            let call = operation(Parties::AnyServer, began);
            let result = deadlines.accept_lost_call("c", call, handler, ended * SECOND);
            assert_eq!(result, may_be_lost, "{case:?}");
        }
    }
}
