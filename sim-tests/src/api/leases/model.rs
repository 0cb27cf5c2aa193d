//! The oracles of the leases, which state the guarantees in the chapter on leases.

use std::time::Duration;

use super::calls::POLL_INTERVAL;
use crate::api::excuses::Finding;
use crate::api::journal::{
    CallIndex, CallRecord, CallResult, HandleRecord, HandleRole, Journal, Method, Period, Stamp,
};
use crate::api::world::Credential;

/// The time after which the key of a failed holder passes on, which is 1.25 times the longest TTL.
const EXPIRY: Duration = Duration::from_millis(12_500);

#[derive(Clone, Copy, Debug)]
pub(super) struct RequestRecord {
    pub(super) call: CallIndex,
    pub(super) key: u8,
}

#[derive(Debug)]
pub(super) struct HoldRecord {
    pub(super) request: RequestRecord,
    pub(super) token: u64,
    pub(super) granted: Stamp,
    /// The last time at which `is_held` has returned `true`.
    pub(super) last_held: Option<Stamp>,
    /// The time at which the holder began to release the lease, or noticed its loss.
    pub(super) ended: Stamp,
    pub(super) is_lost: bool,
}

impl HoldRecord {
    /// Returns the time in which the holder was certain to hold the lease.
    fn certain(&self) -> Option<Period> {
        Some(self.granted.until(self.last_held?))
    }
}

#[derive(Debug)]
pub(super) struct RevocationRecord {
    pub(super) call: CallIndex,
    pub(super) token: u64,
    /// The result, if the call has succeeded.
    pub(super) is_revoked: Option<bool>,
}

#[derive(Debug, Default)]
pub(in crate::api) struct LeaseRecords {
    pub(super) requests: Vec<RequestRecord>,
    pub(super) holds: Vec<HoldRecord>,
    pub(super) revocations: Vec<RevocationRecord>,
    /// The holds whose value a read of the holder has lacked.
    pub(super) unpublished: Vec<usize>,
}

impl Journal {
    /// Checks the leases, and returns the findings for the holds and the requests.
    pub(in crate::api) fn check_leases(&self) -> Vec<Finding> {
        let holds = self.leases.holds.iter().enumerate();
        let holds = holds.filter(|(_, hold)| self.is_of_members(hold.request));
        let holds = holds.map(|(index, hold)| self.check_hold(index, hold));
        let requests = self.leases.requests.iter();
        let requests =
            requests.filter(|request| !self.process(self.call(request.call).process).is_guest);
        holds
            .chain(requests.map(|request| self.check_request(*request)))
            .collect()
    }

    /// Returns whether a request can have reached the group of the members.
    fn is_of_members(&self, request: RequestRecord) -> bool {
        !self.is_unauthorized(self.call(request.call))
            || self.setup.guest == Some(Credential::WriteKey)
    }

    fn handle_of(&self, call: &CallRecord) -> &HandleRecord {
        self.handle(call.handle.expect("a request has a handle"))
    }

    /// Returns the other holds of the same key.
    fn rivals(&self, request: RequestRecord) -> impl Iterator<Item = &HoldRecord> {
        self.leases.holds.iter().filter(move |other| {
            other.request.key == request.key
                && other.request.call != request.call
                && self.is_of_members(other.request)
        })
    }

    fn check_hold(&self, index: usize, hold: &HoldRecord) -> Finding {
        let call = self.call(hold.request.call);
        let describe = |hold: &HoldRecord| {
            let call = self.describe(self.call(hold.request.call));
            format!(
                "{call}, with token {} until {:?}",
                hold.token,
                hold.last_held.map(|it| it.time)
            )
        };
        if self.is_unauthorized(call) {
            return Err(format!(
                "a client without the write key acquires a lease: {}",
                describe(hold)
            ));
        }
        if self.handle_of(call).role == HandleRole::Client && !self.setup.is_durable {
            return Err(format!(
                "a client acquires an in-memory lease: {}",
                describe(hold)
            ));
        }
        let mut excuse = None;
        for earlier in self
            .rivals(hold.request)
            .filter(|other| other.granted < hold.granted)
        {
            let (Some(first), Some(second)) = (earlier.certain(), hold.certain()) else {
                continue;
            };
            let period = self
                .call(earlier.request.call)
                .period
                .from
                .until(hold.granted);
            let (violation, permitted) = if first.overlaps(second) {
                // After a recovery, each key stays unavailable until the old lease has expired.
                (
                    "one key has two holders that both consider their lease held",
                    self.excuse_split_brain(period),
                )
            } else if earlier.token >= hold.token {
                (
                    "the fencing token of a later holder of one key is not higher",
                    self.excuse_loss(period),
                )
            } else {
                continue;
            };
            // A deletion ends all leases, which a client learns only a little later.
            let mut deletions = self.effective_calls(Method::Delete, period);
            if deletions.all(|deletion| self.is_unauthorized(deletion)) {
                let violation = format!("{violation}: {}; {}", describe(earlier), describe(hold));
                excuse = Some(permitted.ok_or(violation)?);
            }
        }
        let period = call.period.from.until(hold.ended);
        if self.leases.unpublished.contains(&index) && !self.may_end_session(call, period) {
            let violation = format!(
                "the holder of a key does not read its own value: {}",
                describe(hold)
            );
            excuse = Some(self.excuse_loss(period).ok_or(violation)?);
        }
        for revocation in self.revocations_of(hold) {
            let period = self.call(revocation.call).period;
            let is_held_after = |time| hold.last_held.is_some_and(|last| last > time);
            let violation = match revocation.is_revoked {
                Some(true) if is_held_after(period.until.plus(EXPIRY)) => "a revoked lease remains",
                Some(false) if is_held_after(period.until) => "revoke misses a lease that is held",
                _ => continue,
            };
            let period = call.period.from.until(hold.ended);
            if self
                .effective_calls(Method::Delete, period)
                .next()
                .is_none()
            {
                let violation = format!("{violation}: {}", describe(hold));
                excuse = Some(self.excuse_loss(period).ok_or(violation)?);
            }
        }
        if hold.is_lost
            && !self.may_be_revoked(index)
            && !self.may_end_session(call, period)
            && !self.process(call.process).is_guest
        {
            let violation = format!(
                "a lease is lost although no call and no fault explains that: {}",
                describe(hold)
            );
            let outage = self.excuse_outage(period);
            let outage = outage.filter(|_| !self.is_masked(call, period));
            excuse = Some(outage.ok_or(violation)?);
        }
        Ok(excuse)
    }

    /// Returns the revocations of a hold by nodes that have the credentials.
    fn revocations_of(&self, hold: &HoldRecord) -> impl Iterator<Item = &RevocationRecord> {
        let revocations = self.leases.revocations.iter();
        revocations.filter(|it| it.token == hold.token && !self.is_unauthorized(self.call(it.call)))
    }

    /// Returns whether a revocation of the hold at `index` may have taken effect before its end.
    pub(super) fn may_be_revoked(&self, index: usize) -> bool {
        let hold = &self.leases.holds[index];
        // A guest can revoke the leases of its own group.
        !self.is_of_members(hold.request)
            || self.revocations_of(hold).any(|it| {
                it.is_revoked != Some(false) && self.call(it.call).period.from < hold.ended
            })
    }

    /// Returns whether the application has done something that ends the session of a request.
    fn may_end_session(&self, call: &CallRecord, period: Period) -> bool {
        let handle = self.handle_of(call);
        let since_online = period
            .from
            .max(handle.online.min(period.until))
            .until(period.until);
        self.end_of(handle) < period.until
            || (handle.role != HandleRole::Writer && !self.has_writer(since_online))
    }

    /// Checks that a request waits only for other holders, and that no later request overtakes it.
    fn check_request(&self, request: RequestRecord) -> Finding {
        let call = self.call(request.call);
        let handle = self.handle_of(call);
        let queued = call.period.from.max(handle.online);
        let until = call.period.until.min(self.end_of(handle));
        if until < queued || self.may_end_session(call, queued.until(until)) {
            return Ok(None);
        }
        let Some((violation, period)) = self.find_unfairness(request, queued.until(until)) else {
            return Ok(None);
        };
        // The lease of a failed holder must first expire, and so must a request that it has made.
        let since = period.from.minus(EXPIRY).until(period.until);
        // A leader that takes over from a leaving one starts the wait for an expiry again.
        let restarted = since.from.minus(EXPIRY).until(since.until);
        let has_new_leader = self.changes_members(since);
        if self.has_abandoned_session(if has_new_leader { restarted } else { since }) {
            return Ok(None);
        }
        let excuse = self.excuse_outage(since);
        excuse
            .map(Some)
            .ok_or_else(|| format!("{violation} {period}: {}", self.describe(call)))
    }

    /// Returns whether a client may have been unable to release a key in `period`, because the
    /// group had no writer, or whether a recovery has made all keys wait for their TTL.
    fn has_abandoned_session(&self, period: Period) -> bool {
        // `Groups::leave` releases no lease. `Leases::leave` misses the handles that open later.
        let abandons = |leave: &CallRecord| {
            let is_later = |it: &HandleRecord| {
                it.process == leave.process
                    && self
                        .effective_period(leave)
                        .contains(it.opened.until(it.opened))
            };
            leave.handle.is_none() || self.handles.iter().any(is_later)
        };
        if self.effective_calls(Method::Leave, period).any(abandons) {
            return true;
        }
        let first = self.leases.requests.iter().map(|it| self.call(it.call));
        let first = first
            .map(|call| call.period.from.max(self.handle_of(call).online))
            .min();
        first.is_some_and(|first| !self.has_writer(period.from.max(first).until(period.until)))
    }

    /// Returns what is wrong with a request that has waited in `waiting`, and when.
    fn find_unfairness(
        &self,
        request: RequestRecord,
        waiting: Period,
    ) -> Option<(&'static str, Period)> {
        // A release and the next grant are two commands.
        let delay = 2 * self.propagation() + POLL_INTERVAL;
        let call = self.call(request.call);
        if call.method == Method::TryAcquire {
            let is_granted = self
                .leases
                .holds
                .iter()
                .any(|hold| hold.request.call == request.call);
            let requests = self.leases.requests.iter();
            let requests =
                requests.filter(|other| other.key == request.key && other.call != request.call);
            let requests = requests.map(|other| self.call(other.call).period);
            let holds = self
                .rivals(request)
                .map(|hold| hold.granted.until(hold.ended));
            let is_contended = requests
                .chain(holds)
                .any(|other| other.extended(delay).overlaps(call.period));
            let is_refused = call.result == CallResult::Succeeded && !is_granted;
            return (is_refused && !is_contended).then_some((
                "try_acquire refuses a key that no other request holds or awaits",
                call.period,
            ));
        }
        let mut holds: Vec<&HoldRecord> = self
            .rivals(request)
            .filter(|hold| hold.granted < waiting.until)
            .collect();
        holds.sort_by_key(|hold| hold.granted);
        let mut free_since = waiting.from;
        let mut worst = None;
        for hold in holds {
            let requested = self.call(hold.request.call).period.from;
            if waiting.from.plus(delay) < requested {
                worst = Some((
                    "a later request overtakes a waiter that has been in the queue",
                    waiting.from.until(hold.granted),
                ));
            } else if free_since.plus(delay) < hold.granted {
                worst = Some((NOT_GRANTED, hold.granted.minus(delay).until(hold.granted)));
            }
            free_since = free_since.max(hold.ended);
        }
        if free_since.plus(delay) < waiting.until {
            worst = Some((NOT_GRANTED, waiting.until.minus(delay).until(waiting.until)));
        }
        worst
    }
}

const NOT_GRANTED: &str = "a request waits although no other request holds its key for some time";
