//! The checks that apply to the operations of all workloads.
//!
//! - An operation fails only if a fault explains the failure.
//! - A short operation takes over 1 s only if a fault explains the pause.
//! - An operation ends within its documented timeout. One that has no timeout ends within
//!   [`LIVENESS_LIMIT`] of the last fault.
//! - Each kind of operation succeeds after the faults, both on a member and on a client.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use smalti_sim::{AppResult, Control, NodeIndex, Phase, Replica, Workload, phase, reached, sleep};

use super::contract::{Dependency, Mishap};
use super::excuses::count_operation;
use super::run::{LIVENESS_LIMIT, POLL_INTERVAL, SystemRun, host_index, is_server, is_terminated};
use super::{SECOND, lasting};

/// The default time in which a quorum must confirm a member's strong read.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

const CONNECT: OperationKind = OperationKind::query("connection of a client").occasional();

/// The documented limit of an operation's duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeLimit {
    /// Twice this command timeout, or twice that of the run.
    Command(Option<Duration>),
    /// The command timeout, or on a member the query timeout if that is longer.
    Query,
    Call(Duration),
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OperationKind {
    name: &'static str,
    limit: TimeLimit,
    /// Whether the workload repeats the operation until the final phase.
    is_recurring: bool,
    /// Whether the operation is small, and waits for no other operation of the application.
    is_short: bool,
}

impl OperationKind {
    const fn new(name: &'static str, limit: TimeLimit) -> Self {
        Self {
            name,
            limit,
            is_recurring: true,
            is_short: false,
        }
    }

    pub(super) const fn command(name: &'static str) -> Self {
        Self::new(name, TimeLimit::Command(None))
    }

    /// Returns the kind of a command whose handle has a dedicated `timeout`.
    pub(super) const fn command_with_timeout(name: &'static str, timeout: Duration) -> Self {
        Self::new(name, TimeLimit::Command(Some(timeout)))
    }

    pub(super) const fn query(name: &'static str) -> Self {
        Self::new(name, TimeLimit::Query)
    }

    pub(super) const fn call(name: &'static str, timeout: Duration) -> Self {
        Self::new(name, TimeLimit::Call(timeout))
    }

    /// Returns the kind of an operation that has no timeout.
    pub(super) const fn waiting(name: &'static str) -> Self {
        Self::new(name, TimeLimit::None)
    }

    /// Marks an operation that takes over 1 s only because of a fault.
    pub(super) const fn short(mut self) -> Self {
        self.is_short = true;
        self
    }

    /// Marks an operation that may not occur between the faults and the final phase, so that its
    /// workload must require its success.
    pub(super) const fn occasional(mut self) -> Self {
        self.is_recurring = false;
        self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ActorRole {
    Member,
    Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequiredSuccess {
    operation: &'static str,
    role: ActorRole,
}

#[derive(Clone, Copy, Debug)]
struct PendingAttempt {
    kind: OperationKind,
    role: ActorRole,
    host: NodeIndex,
    began: Duration,
    /// The latest time at which the timeout may have started.
    timed_since: Duration,
}

#[derive(Default)]
pub(super) struct AttemptLedger {
    next_id: Cell<u64>,
    pending: RefCell<BTreeMap<u64, PendingAttempt>>,
    /// The start of the latest success of each recurring operation that has been attempted.
    successes: RefCell<BTreeMap<RequiredSuccess, Option<Duration>>>,
}

impl PendingAttempt {
    const fn requirement(&self) -> RequiredSuccess {
        RequiredSuccess {
            operation: self.kind.name,
            role: self.role,
        }
    }

    /// Returns the shortest timeout of the operation, if the operation has lasted that long.
    fn expired_timeout(&self, run: &SystemRun) -> Option<Duration> {
        let command_timeout = run.setup.effective_command_timeout();
        let timeout = match (self.kind.limit, self.role) {
            (TimeLimit::Command(timeout), _) => timeout.unwrap_or(command_timeout),
            (TimeLimit::Query, ActorRole::Member) => QUERY_TIMEOUT.min(command_timeout),
            (TimeLimit::Query, ActorRole::Client) => command_timeout,
            (TimeLimit::Call(timeout), _) => timeout,
            (TimeLimit::None, _) => return None,
        };
        // A clock runs at most 1 % fast.
        (run.elapsed() >= self.began + timeout * 98 / 100).then_some(timeout)
    }

    fn check_duration(&self, run: &SystemRun) {
        let now = run.elapsed();
        let contract = run.contract();
        let command_timeout = run.setup.effective_command_timeout();
        let mut since = self.timed_since.max(contract.stalled_at(self.host, now));
        let limit = match (self.kind.limit, self.role) {
            (TimeLimit::Command(timeout), _) => 2 * timeout.unwrap_or(command_timeout),
            (TimeLimit::Query, ActorRole::Member) => QUERY_TIMEOUT.max(command_timeout),
            (TimeLimit::Query, ActorRole::Client) => command_timeout,
            (TimeLimit::Call(timeout), _) => timeout,
            (TimeLimit::None, _) if contract.is_abandoned(self.host) => return,
            (TimeLimit::None, _) => {
                since = since.max(contract.latest_fault().unwrap_or_default());
                LIVENESS_LIMIT
            }
        };
        // A clock runs at most 1 % slow, and a timer can wait for other work of its node.
        assert!(
            now <= since + limit * 102 / 100 + SECOND,
            "an operation has outlasted its limit of {limit:.1?}: {self:.1?}"
        );
    }
}

impl SystemRun {
    /// Returns the actor for the operations of a member of a group.
    pub(super) const fn member<'a>(&'a self, replica: &'a Replica) -> Actor<'a> {
        Actor {
            run: self,
            replica,
            role: ActorRole::Member,
        }
    }

    /// Returns the actor for the operations of a client.
    pub(super) const fn client<'a>(&'a self, replica: &'a Replica) -> Actor<'a> {
        Actor {
            run: self,
            replica,
            role: ActorRole::Client,
        }
    }

    /// Returns a member on a server, and a client on the reader.
    pub(super) fn actor<'a>(&'a self, replica: &'a Replica) -> Actor<'a> {
        if is_server(replica) {
            self.member(replica)
        } else {
            self.client(replica)
        }
    }

    /// Panics if a pending operation has outlasted its limit.
    pub(super) fn check_pending_operations(&self) {
        for attempt in self.attempts.pending.borrow().values() {
            attempt.check_duration(self);
        }
    }
}

/// A member or a client in one process, which performs operations.
#[derive(Clone, Copy)]
pub(super) struct Actor<'a> {
    run: &'a SystemRun,
    pub(super) replica: &'a Replica,
    role: ActorRole,
}

impl<'a> Actor<'a> {
    /// Starts an operation, which counts as cancelled if the result is dropped.
    pub(super) fn begin(self, kind: OperationKind) -> Attempt<'a> {
        let ledger = &self.run.attempts;
        let id = ledger.next_id.replace(ledger.next_id.get() + 1);
        let pending = PendingAttempt {
            kind,
            role: self.role,
            host: host_index(self.replica.name()),
            began: self.run.elapsed(),
            timed_since: self.run.elapsed(),
        };
        ledger.pending.borrow_mut().insert(id, pending);
        if kind.is_recurring {
            let mut successes = ledger.successes.borrow_mut();
            successes.entry(pending.requirement()).or_default();
        }
        Attempt {
            actor: self,
            id,
            pending,
        }
    }

    /// Returns whether `kind` has not succeeded in this role for long. A workload that selects its
    /// operations at random must then attempt it, because the audit requires a success.
    pub(super) fn is_overdue(self, kind: OperationKind) -> bool {
        let requirement = RequiredSuccess {
            operation: kind.name,
            role: self.role,
        };
        let successes = self.run.attempts.successes.borrow();
        let latest = successes.get(&requirement).copied().flatten();
        phase() == Phase::Healed
            && latest.unwrap_or_default() + LIVENESS_LIMIT / 4 < self.run.elapsed()
    }

    /// Records that a result of over 32 KiB may have arrived, which restarts the timeouts of a
    /// client's pending `reads`.
    pub(super) fn record_long_result(self, reads: &[OperationKind]) {
        let host = host_index(self.replica.name());
        for attempt in self.run.attempts.pending.borrow_mut().values_mut() {
            let is_client = self.role == ActorRole::Client && attempt.role == ActorRole::Client;
            if is_client && attempt.host == host && reads.contains(&attempt.kind) {
                attempt.timed_since = self.run.elapsed();
            }
        }
    }

    /// Awaits an operation, each error of which needs an excuse.
    pub(super) async fn perform<T, E: Display>(
        self,
        kind: OperationKind,
        operation: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.request(kind, operation, |_| false).await
    }

    /// Awaits an operation that may be refused without a fault. A refusal is not a success.
    pub(super) async fn request<T, E: Display>(
        self,
        kind: OperationKind,
        operation: impl Future<Output = Result<T, E>>,
        is_refusal: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let attempt = self.begin(kind);
        let result = operation.await;
        attempt.end(std::slice::from_ref(&result), is_refusal);
        result
    }

    /// Repeats `connect` until a member is reachable. Never completes in a run without clients.
    pub(super) async fn connect<T, E: Into<smalti_core::Error>>(
        self,
        connect: impl AsyncFn() -> Result<T, E>,
    ) -> Result<T, smalti_core::Error> {
        if !self.run.setup.has_clients {
            std::future::pending::<()>().await;
        }
        loop {
            let attempt = async { connect().await.map_err(Into::into) };
            // The servers may not have created the group yet.
            match self.request(CONNECT, attempt, |_| true).await {
                Err(error) if error.is_retryable() => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Counts the excuse for an `outcome` of something that has lasted since `began`.
    ///
    /// # Panics
    /// Panics if no fault explains the outcome.
    pub(super) fn excuse(self, dependency: Dependency, began: Duration, outcome: impl Display) {
        if !is_terminated(self.replica) {
            self.require_excuse(self.mishap(dependency, began), outcome);
        }
    }

    fn mishap(self, dependency: Dependency, began: Duration) -> Mishap {
        Mishap {
            host: host_index(self.replica.name()),
            is_client: self.role == ActorRole::Client && dependency != Dependency::Connection,
            dependency,
            began,
            expired_timeout: None,
        }
    }

    /// Returns whether the process has been in service since `began`. An application receives no
    /// requests before it is ready, and a shutdown ends the operations on the node that stops.
    fn is_serving_since(self, began: Duration) -> bool {
        let host = host_index(self.replica.name());
        !is_terminated(self.replica) && !self.run.contract().was_starting(host, began)
    }

    fn require_excuse(self, mishap: Mishap, outcome: impl Display) {
        let host = self.replica.name();
        let began = mishap.began;
        let excuse = self.run.contract().excuse(mishap);
        assert!(
            excuse.is_some(),
            "no fault explains this outcome on {host}, between {began:.1?} and {:.1?}: {outcome}",
            self.run.elapsed()
        );
        count_operation(excuse);
    }
}

/// An operation in progress.
pub(super) struct Attempt<'a> {
    actor: Actor<'a>,
    id: u64,
    pending: PendingAttempt,
}

impl Attempt<'_> {
    /// Checks the results of the operation, which has one for each item of a batch.
    pub(super) fn end<T, E: Display>(
        self,
        results: &[Result<T, E>],
        is_refusal: impl Fn(&E) -> bool,
    ) {
        let run = self.actor.run;
        let PendingAttempt { kind, began, .. } = self.pending;
        let took = run.elapsed() - began;
        tracing::debug!(operation = kind.name, ?took, "operation ends");
        run.attempts.pending.borrow()[&self.id].check_duration(run);
        let dependency = match kind.limit {
            TimeLimit::Call(_) => Dependency::Connection,
            _ => Dependency::Group,
        };
        let mishap = Mishap {
            expired_timeout: self.pending.expired_timeout(run),
            ..self.actor.mishap(dependency, began)
        };
        let is_serving = self.actor.is_serving_since(began);
        for result in results {
            match result {
                _ if !is_serving => {}
                Ok(_) if kind.is_short && took > run.contract().pause_max() => {
                    let excuse = run.contract().excuse_pause(began);
                    assert!(
                        excuse.is_some(),
                        "no fault explains that an operation took {took:.2?}: {:.1?}",
                        self.pending
                    );
                    count_operation(excuse);
                }
                Err(error) if !is_refusal(error) => {
                    let outcome = format_args!("the {} has failed: {error}", kind.name);
                    self.actor.require_excuse(mishap, outcome);
                }
                _ => count_operation(None),
            }
        }
        let has_succeeded =
            results.iter().all(Result::is_ok) && !run.contract().is_abandoned(self.pending.host);
        if has_succeeded && kind.is_recurring {
            let mut successes = run.attempts.successes.borrow_mut();
            let latest = successes.entry(self.pending.requirement()).or_default();
            *latest = Some(began).max(*latest);
        }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let ledger = &self.actor.run.attempts;
        ledger.pending.borrow_mut().remove(&self.id);
    }
}

/// The workload that waits for the operations of all other workloads.
pub(super) struct OperationAudit(pub(super) SystemRun);

impl Workload for OperationAudit {
    async fn healed(&self, control: &Control) -> AppResult {
        let run = &self.0;
        run.settled(control).await;
        let healed_at = Some(control.elapsed());
        let lacking = || {
            let successes = run.attempts.successes.borrow();
            let lacking = successes.iter().filter(|(_, began)| **began < healed_at);
            Vec::from_iter(lacking.map(|(requirement, _)| *requirement))
        };
        let goal = "these operations succeed after the faults";
        run.eventually(control, goal, || lacking().is_empty(), lacking)
            .await?;
        if run.contract().has_abandoned_servers() {
            reached(lasting::MAJORITY_SERVED);
        }
        Ok(())
    }

    async fn check(&self, control: &Control) -> AppResult {
        let run = &self.0;
        let final_phase_at = control.elapsed();
        let is_awaited = |it: &PendingAttempt| {
            it.began < final_phase_at && !run.contract().is_abandoned(it.host)
        };
        while run.attempts.pending.borrow().values().any(is_awaited) {
            run.check_pending_operations();
            control.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
