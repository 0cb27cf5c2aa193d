//! The oracles that apply to every call: each error has a cause, and each call ends in time.

use std::time::Duration;

use smalti::ErrorKind;
use smalti::collections::Stopped;

use super::actions::NodeAction;
use super::context::{ADMIN_TIMEOUT, FAILOVER};
use super::excuses::Finding;
use super::journal::{
    CallFailure, CallRecord, CallResult, Declaration, HandleIndex, HandleRecord, HandleRole,
    Journal, Method, Period, ProcessIndex, Stamp,
};
use super::world::Subject;

/// The default of `graceful_departure_window`.
const DEPARTURE_WINDOW: Duration = Duration::from_secs(15);
/// The limit of a transfer of the leadership, which is two election timeouts of the slowest node.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6);
/// The time within which a member must come online, and a watch must reach a committed version.
const CATCH_UP: Duration = FAILOVER;

/// The time for which nodes that start together search with mDNS, and then wait for each other,
/// before they create a group.
const MDNS_CREATION: Duration = Duration::from_secs(4);

/// The kinds of errors that the worlds must reach, each with its coverage point.
pub(super) const ERROR_KINDS: [(ErrorKind, &str); 8] = [
    (ErrorKind::AlreadyExists, "error: AlreadyExists"),
    (ErrorKind::PermissionDenied, "error: PermissionDenied"),
    (ErrorKind::FailedPrecondition, "error: FailedPrecondition"),
    (ErrorKind::Incompatible, "error: Incompatible"),
    (ErrorKind::LimitExceeded, "error: LimitExceeded"),
    (ErrorKind::Unavailable, "error: Unavailable"),
    (ErrorKind::TimedOut, "error: TimedOut"),
    (ErrorKind::Stopped, "error: Stopped"),
];

impl Journal {
    /// Checks that the result and the duration of a call have a cause.
    pub(super) fn check_call(&self, call: &CallRecord) -> Finding {
        self.check_duration(call)?;
        if self.process(call.process).is_guest {
            // The lack of credentials explains every error and every wait.
            return Ok(None);
        }
        if let Some(command) = self.command_of(call) {
            return self.check_command(command);
        }
        match &call.result {
            _ if self.explains_transaction_failure(call) => Ok(None),
            CallResult::Failed(failure) => self.check_failure(call, failure),
            _ if matches!(call.method, Method::OpenOnline | Method::Watch)
                && call.period.length() > self.catch_up_limit(call) =>
            {
                let period = call.period.until.minus(CATCH_UP).until(call.period.until);
                self.check_unavailability(call, period).map_err(|()| {
                    format!(
                        "a handle does not catch up without a cause: {}",
                        self.describe(call)
                    )
                })
            }
            _ => Ok(None),
        }
    }

    /// Returns the time in which `call` must catch up. A fault of its node can cause a demotion.
    fn catch_up_limit(&self, call: &CallRecord) -> Duration {
        let node = self.process(call.process).node;
        let mut faults = self.faults.iter();
        let has_failed = faults.any(|it| it.node == node && it.period.from < call.period.from);
        if call.method == Method::OpenOnline && has_failed {
            return self.probation();
        }
        CATCH_UP
    }

    /// Checks that a call of the application explains why a handle has stopped.
    pub(super) fn check_stop(&mut self, handle: HandleIndex, reason: &Stopped) {
        let now = self.stamp();
        let handle = self.handle(handle);
        let process = self.process(handle.process);
        if !process.is_guest
            && !self.explains_stop(handle.process, handle.period.from.until(now), reason)
        {
            let node = process.node;
            let violation =
                "a handle has stopped although no call of the application explains that";
            self.fail(format!("{violation}: {reason} (on n{node})"));
        }
    }

    fn explains_stop(&self, process: ProcessIndex, lifetime: Period, reason: &Stopped) -> bool {
        match reason {
            Stopped::ShutDown => self.process(process).stopped <= lifetime.until,
            // An in-memory member leaves when its node shuts down.
            Stopped::Left
                if !self.setup.is_durable && self.process(process).stopped <= lifetime.until =>
            {
                true
            }
            Stopped::Left => self.first_departure(process, lifetime).is_some(),
            // A node that has missed a deletion can open the deleted generation much later.
            Stopped::Deleted => self
                .first_deletion(Stamp::default().until(lifetime.until))
                .is_some(),
            _ => self
                .first_mistyped_member(Declaration::WrongKeyType)
                .is_some_and(|at| at <= lifetime.until),
        }
    }

    /// Returns the documented limit on the duration of a call, if it has one.
    pub(super) fn limit_of(&self, call: &CallRecord) -> Option<Duration> {
        let timeout = self.setup.nodes[self.process(call.process).node].command_timeout();
        let is_client = call
            .handle
            .is_some_and(|it| self.handle(it).role == HandleRole::Client);
        let is_early = call
            .handle
            .is_some_and(|it| self.handle(it).online > call.period.from);
        let is_confirmed = match &call.result {
            CallResult::Failed(failure) => failure.message.contains("replica to catch up"),
            result => *result == CallResult::Succeeded,
        };
        Some(match call.method {
            _ if self.command_of(call).is_some() => ADMIN_TIMEOUT + FAILOVER,
            _ if self.is_transaction(call) => self.transaction_limit(timeout),
            Method::OpenOnline | Method::Acquire | Method::Watch => return None,
            Method::Open | Method::Read if is_client => timeout,
            // A confirmed read waits until the replica has caught up.
            Method::Read if is_confirmed && (is_early || self.is_disturbed(call.period)) => {
                timeout + Duration::from_secs(2)
            }
            // This is the query timeout.
            Method::Read => Duration::from_secs(2),
            // A set of leases first releases its keys.
            Method::Open | Method::Leave if self.setup.subject != Subject::Map => {
                2 * timeout + DEPARTURE_WINDOW
            }
            // An open waits until the node's previous member has left.
            Method::Open | Method::OpenUnrelated | Method::Leave | Method::Shutdown => {
                DEPARTURE_WINDOW
            }
            Method::Host => Duration::ZERO,
            Method::Transfer | Method::FutileTransfer => TRANSFER_TIMEOUT,
            Method::Inspect | Method::Admin(_) => ADMIN_TIMEOUT,
            Method::Write | Method::Removal | Method::Delete => 2 * timeout,
            // These calls first wait for the previous command of the session.
            Method::TryAcquire | Method::Release => 4 * timeout,
        })
    }

    fn check_duration(&self, call: &CallRecord) -> Result<(), String> {
        let Some(limit) = self.limit_of(call) else {
            return Ok(());
        };
        // A frozen process cannot notice that a timeout has expired.
        let node = self.process(call.process).node;
        let freezes = self
            .faults
            .iter()
            .filter(|it| it.node == node && it.action == NodeAction::Freeze);
        let freezes = freezes.filter(|freeze| freeze.period.overlaps(call.period));
        let frozen: Duration = freezes.map(|freeze| freeze.period.length()).sum();
        if call.period.length() <= limit + frozen + self.propagation() {
            return Ok(());
        }
        Err(format!(
            "{:?} outlasts its limit, which is documented as {limit:?}: {}",
            call.method,
            self.describe(call)
        ))
    }

    fn check_failure(&self, call: &CallRecord, failure: &CallFailure) -> Finding {
        let handle = call.handle.map(|handle| self.handle(handle));
        let begin = handle.map_or(call.period.from, |handle| handle.period.from);
        let lifetime = begin.until(call.period.until);
        let mut reasons = [Stopped::ShutDown, Stopped::Left, Stopped::Deleted].into_iter();
        let reason = reasons.find(|reason| failure.message.contains(&reason.to_string()));
        let explained = |is_explained: bool| if is_explained { Ok(None) } else { Err(()) };
        let finding = match failure.kind {
            _ if reason.is_some() => {
                explained(reason.is_some_and(|it| self.explains_stop(call.process, lifetime, &it)))
            }
            ErrorKind::AlreadyExists => explained(self.has_rival(call)),
            ErrorKind::Incompatible if handle.is_some_and(is_mistyped) => Ok(None),
            ErrorKind::Incompatible if self.has_awaited_release(call) => {
                // `transact` documents that a new release requires every durable voter.
                if self.setup.is_durable && self.is_disturbed(call.period) {
                    Ok(Some(super::excuses::FAILOVER))
                } else {
                    self.check_unavailability(call, call.period)
                }
            }
            ErrorKind::LimitExceeded if call.method == Method::Write => {
                let has_small_disk = self.setup.has_small_disks || self.setup.tiny_disk.is_some();
                explained(has_small_disk && self.map.has_large_values)
            }
            ErrorKind::LimitExceeded => Err(()),
            _ if call.method == Method::FutileTransfer || self.follows_transfer(call) => Ok(None),
            ErrorKind::FailedPrecondition
                if matches!(call.method, Method::Acquire | Method::TryAcquire)
                    && handle.is_some_and(|it| it.role == HandleRole::Client)
                    && !self.setup.is_durable =>
            {
                Ok(None)
            }
            // A durable member retains the last copy.
            ErrorKind::FailedPrecondition
                if call.method == Method::Leave
                    && self.setup.is_durable
                    && !self.has_successor(call) =>
            {
                Ok(None)
            }
            ErrorKind::Unavailable
            | ErrorKind::Busy
            | ErrorKind::TimedOut
            | ErrorKind::FailedPrecondition
            | ErrorKind::Stopped => self.check_unavailability(call, call.period),
            ErrorKind::InvalidInput | ErrorKind::Incompatible => {
                let mut wrong =
                    [Declaration::WrongKeyType, Declaration::WrongValueType].into_iter();
                wrong
                    .find_map(|it| self.excuse_wrong_type(it, call.period))
                    .map(Some)
                    .ok_or(())
            }
            _ => self.excuse_loss(call.period).map(Some).ok_or(()),
        };
        finding.map_err(|()| {
            format!(
                "{:?} fails with {:?} without a cause: {}: {}",
                call.method,
                failure.kind,
                failure.message,
                self.describe(call)
            )
        })
    }

    /// Checks that a call or a fault explains why the group did not serve `call` in `period`.
    fn check_unavailability(
        &self,
        call: &CallRecord,
        period: Period,
    ) -> Result<Option<crate::Excuse>, ()> {
        let handle = call.handle.map(|handle| self.handle(handle));
        let has_ended = match handle {
            Some(handle) => self.end_of(handle) < period.until,
            None => {
                self.process(call.process).stopped <= period.until
                    || self.first_deletion(period).is_some()
            }
        };
        let needs_writer = handle.is_some_and(|handle| handle.role != HandleRole::Writer);
        // A client may not have learned yet that the previous generation has ended.
        let is_client = handle.is_some_and(|handle| handle.role == HandleRole::Client);
        let lag = if is_client {
            self.propagation()
        } else {
            Duration::ZERO
        };
        let lacks_writer =
            needs_writer && !self.has_writer(period.from.minus(lag).until(period.until));
        // A strong read does not wait for the creation of the group, or for catching up.
        let is_early = matches!(call.method, Method::Read | Method::Watch)
            && handle.is_some_and(|it| it.role != HandleRole::Client && it.online > period.from);
        // The command timeout includes the time in which a new member downloads the state.
        let timeout = self.setup.nodes[self.process(call.process).node].command_timeout();
        let is_downloading = self.map.has_large_values
            && matches!(call.method, Method::Write | Method::Removal)
            && period.length() >= timeout
            && handle.is_some_and(|it| {
                it.role != HandleRole::Client
                    && it.online > period.from
                    && it.period.from.until(period.until).length() < CATCH_UP
            });
        let races = call.method == Method::Transfer && self.changes_members(period);
        let created_by = MDNS_CREATION + 2 * self.propagation();
        let is_searching = self.setup.uses_mdns() && period.until.time < created_by;
        if has_ended
            || is_early
            || is_downloading
            || is_searching
            || races
            || lacks_writer
            || self.recovers_from_reader(period)
            || handle.is_some_and(is_mistyped)
        {
            return Ok(None);
        }
        // A strong read has a timeout of 2 s, which an election can exceed.
        if call.method.is_command() && self.is_masked(call, period) {
            return Err(());
        }
        self.excuse_outage(period).map(Some).ok_or(())
    }

    /// Returns whether a writer on another node could have taken the data of a leaving member.
    pub(super) fn has_successor(&self, leave: &CallRecord) -> bool {
        let node = self.process(leave.process).node;
        // A shutdown cancels a leave, but the member was no successor while it was leaving.
        let was_leaving = |other: usize| {
            self.calls.iter().any(|it| {
                it.method == Method::Leave
                    && self.process(it.process).node == other
                    && it.period.overlaps(leave.period)
                    && matches!(&it.result, CallResult::Failed(it) if it.kind == ErrorKind::Stopped)
            })
        };
        self.writer_nodes(leave.period)
            .iter()
            .any(|other| *other != node && !was_leaving(*other))
    }

    /// Returns whether `call` is a transfer that begins during or shortly after another one.
    fn follows_transfer(&self, call: &CallRecord) -> bool {
        let is_transfer =
            |it: &CallRecord| matches!(it.method, Method::Transfer | Method::FutileTransfer);
        let mut others = self
            .calls
            .iter()
            .filter(|it| is_transfer(it) && it.period != call.period);
        is_transfer(call)
            && others.any(|it| {
                !it.is_refused() && it.period.extended(TRANSFER_TIMEOUT).overlaps(call.period)
            })
    }

    /// Returns whether a member was opened or ended shortly before or during `period`.
    pub(super) fn changes_members(&self, period: Period) -> bool {
        let period = period.from.minus(self.propagation()).until(period.until);
        self.handles.iter().any(|handle| {
            let end = self.end_of(handle);
            end.until(end).overlaps(period)
                || self.may_end_in(handle, period)
                || handle
                    .period
                    .from
                    .until(handle.online.min(end))
                    .overlaps(period)
        })
    }

    /// Returns whether another declaration may have bound the member of the process during `call`.
    fn has_rival(&self, call: &CallRecord) -> bool {
        let declaration = call
            .handle
            .map_or(Declaration::Usual, |it| self.handle(it).declaration);
        let is_hosted = self.process(call.process).hosts_since <= call.period.until;
        let is_rival = |(index, other): (usize, &HandleRecord)| {
            // A cancelled write retains its member until it has been submitted.
            let writes = self
                .calls
                .iter()
                .filter(|it| it.handle == Some(HandleIndex(index)) && it.method == Method::Write);
            let mut periods = writes
                .map(|write| self.effective_period(write))
                .chain(self.binding_of(HandleIndex(index)));
            other.process == call.process
                && other.role != HandleRole::Client
                && other.declaration != declaration
                && periods.any(|period| period.overlaps(call.period))
        };
        (is_hosted && declaration != Declaration::Usual)
            || self.handles.iter().enumerate().any(is_rival)
    }
}

const fn is_mistyped(handle: &HandleRecord) -> bool {
    matches!(
        handle.declaration,
        Declaration::WrongKeyType | Declaration::WrongValueType
    )
}
