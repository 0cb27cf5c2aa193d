//! The oracles for calls: at most once, honest errors with a cause, slots and availability.

use std::time::Duration;

use smalti::functions::CallError;
use smalti_core::runtime::limits::KEEP_ALIVE_INTERVAL;

use super::idle::{CRASH_ENDED_STREAM, IDLE_EXPIRED, IdleWait, OUTLASTED_TIMEOUT};
use super::records::{Execution, HandlerRecord, ProbeRecord, RpcRecord};
use super::steps::{CallerKind, HandlerKind};
use crate::api::actions::NodeAction;
use crate::api::context::FAILOVER;
use crate::api::excuses::{CALL_FAULT, FUNCTION_CALLS, Finding};
use crate::api::journal::{FaultRecord, Journal, Period, ProcessIndex, Stamp};
use crate::api::reach::{ANNOUNCE_INTERVAL, CLOCK_STEP, DISCOVERY};

/// The default time that the running calls of a node have to finish when it shuts down.
const DRAIN_TIME: Duration = Duration::from_secs(12);
/// A pause that certainly exceeds the idle timeout of 10 s, as the paused node measures it.
const LONG_FREEZE: Duration = Duration::from_secs(11);
/// A handler refuses a queued call this long before its deadline, plus two round trips.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);
/// A bound on the round trips for a new connection, a refusal and a small call.
const CALL_ROUND_TRIPS: u32 = 8;
/// The bytes that a connection carries in each round trip at least.
const WINDOW_MIN: usize = 4_000;

const DRAINED: &str = "a call succeeded while its handler was shutting down";
const DRAIN_EXPIRED: &str = "a call outlasted its handler's time for draining";
const SLOW_REPLY: &str = "a reply arrived after a transfer of over 10 s";
const CRASH_NOTICED: &str = "a function was unavailable after its handler had crashed";
pub(in crate::api) const COVERAGE: [&str; 7] = [
    DRAINED,
    DRAIN_EXPIRED,
    SLOW_REPLY,
    CRASH_NOTICED,
    OUTLASTED_TIMEOUT,
    IDLE_EXPIRED,
    CRASH_ENDED_STREAM,
];

impl Journal {
    pub(in crate::api) fn check_functions(&mut self) -> Vec<Finding> {
        let executions = self.functions.executions.lock().executions.clone();
        let mut findings = Vec::new();
        let mut points = Vec::new();
        for (id, call) in self.functions.calls.iter().enumerate() {
            let own = Vec::from_iter(executions.iter().filter(|it| it.call == id));
            let finding = self.check_rpc(call, &own, &mut points);
            findings.push(finding.map_err(|text| self.describe_rpc(&text, id)));
        }
        for execution in &executions {
            let result = self.check_execution(execution, &executions);
            let result = result.map_err(|text| self.describe_rpc(text, execution.call));
            findings.push(result.map(|()| None));
        }
        for probe in &self.functions.probes {
            let node = self.process(probe.process).node;
            let result = self.check_probe(probe, &mut points);
            let result =
                result.map_err(|text| format!("{text}: on n{node} at {:?}", probe.at.time));
            findings.push(result.map(|()| None));
        }
        let calls = self.functions.calls.len() as u64;
        self.coverage.reach_times(FUNCTION_CALLS, calls);
        for point in points {
            self.coverage.reach(point);
        }
        findings
    }

    fn describe_rpc(&self, text: &str, id: usize) -> String {
        let call = &self.functions.calls[id];
        let node = self.process(call.process).node;
        let (period, result) = (call.period, &call.result);
        format!("{text}: call {id} on n{node} {period}, with {result:?}")
    }

    fn check_rpc(
        &self,
        call: &RpcRecord,
        executions: &[&Execution],
        points: &mut Vec<&'static str>,
    ) -> Finding {
        let shape = &call.shape;
        if executions.len() > 1 && !shape.caller.is_idempotent() {
            return Err("a call runs twice".to_owned());
        }
        let is_local =
            |it: &&Execution| self.functions.handlers[it.handler].process == call.process;
        if shape.caller == CallerKind::Remote && executions.iter().any(is_local) {
            return Err("a call runs on an excluded handler".to_owned());
        }
        let node = self.process(call.process).node;
        let mut faults = self
            .faults
            .iter()
            .filter(|it| it.period.overlaps(call.period));
        let is_frozen = faults.any(|it| it.node == node && it.action == NodeAction::Freeze);
        let timed = match (shape.idle_timeout, call.first_reply) {
            (Some(_), Some(first)) => call.period.from.until(first).length(),
            _ => call.period.length().saturating_sub(shape.read_pause),
        };
        if !is_frozen && timed > shape.timeout + 5 * CLOCK_STEP {
            return Err("a call outlasts its timeout".to_owned());
        }
        if !is_frozen && let Some(wait) = IdleWait::last_of(call) {
            self.check_idle_wait(call, wait, executions, points)?;
        }
        match &call.result {
            None => Ok(None),
            Some(Ok(())) => {
                let Some(execution) = executions.iter().find(|it| it.is_complete) else {
                    return Err("a call succeeds although it has not run".to_owned());
                };
                let process = self.functions.handlers[execution.handler].process;
                let transfer = execution.period.until.until(call.period.until).length();
                let is_slow = transfer > FAILOVER && shape.read_pause.is_zero();
                points.extend((is_slow && shape.reply_len > 0).then_some(SLOW_REPLY));
                let stopped = self.process(process).stopped;
                points.extend((stopped < execution.period.until).then_some(DRAINED));
                Ok(None)
            }
            Some(Err(error)) if !error.may_have_applied() && !executions.is_empty() => {
                Err("a call has run although its error denies that".to_owned())
            }
            Some(Err(error)) => self.check_rpc_error(call, error, points),
        }
    }

    fn check_rpc_error(
        &self,
        call: &RpcRecord,
        error: &CallError<usize>,
        points: &mut Vec<&'static str>,
    ) -> Finding {
        if self.process(call.process).stopped < call.period.until {
            return Ok(None);
        }
        let margin = REFUSAL_MARGIN + 2 * self.setup.loaded_round_trip() + 2 * CLOCK_STEP;
        let has_expired = call.period.length() + margin >= call.shape.timeout;
        let is_lost = matches!(error, CallError::Unknown);
        let wait = IdleWait::last_of(call);
        if let (Some(wait), CallError::TimedOut) = (wait, error) {
            return self.check_idle_expiry(call, wait, points);
        }
        if is_lost && self.outlasts_drain(call) {
            points.push(DRAIN_EXPIRED);
            return Ok(None);
        }
        // A fault also inflates the RTT, from which a caller derives the time of its last attempt.
        let is_early = matches!(error, CallError::Busy) && !has_expired;
        if (is_lost || is_early) && self.faults.iter().any(|it| self.can_lose(it, call)) {
            return Ok(Some(CALL_FAULT));
        }
        if !has_expired || wait.is_some() {
            return Err(if error.may_have_applied() {
                "a call has an unknown outcome without a cause".to_owned()
            } else {
                "a call is refused before its deadline".to_owned()
            });
        }
        if !self.could_succeed(call) {
            return Ok(None);
        }
        if self.hides_peers(call.process, self.handler_processes(), call.period)
            || self.is_isolated(call.process, call.period.from)
        {
            return Ok(Some(CALL_FAULT));
        }
        Err("a call times out although a handler has time for it".to_owned())
    }

    fn handler_processes(&self) -> impl Iterator<Item = ProcessIndex> {
        self.functions.handlers.iter().map(|it| it.process)
    }

    /// Returns whether the time for draining of some handler has expired during `call`.
    fn outlasts_drain(&self, call: &RpcRecord) -> bool {
        self.functions.handlers.iter().any(|handler| {
            let stopped = self.process(handler.process).stopped;
            let expiry = stopped.plus(DRAIN_TIME - 2 * CLOCK_STEP);
            let arrival = expiry.until(expiry.plus(self.setup.longest_round_trip()));
            arrival.overlaps(call.period)
        })
    }

    /// Returns whether `fault` can end the connection that carries `call`.
    pub(super) fn can_lose(&self, fault: &FaultRecord, call: &RpcRecord) -> bool {
        let is_own = fault.node == self.process(call.process).node;
        let mut handlers = self.functions.handlers.iter();
        let is_of_handler = handlers.any(|it| self.process(it.process).node == fault.node);
        let period = match fault.action {
            NodeAction::Shutdown => return false,
            NodeAction::Crash if is_own => return false,
            // The node knows that its peers have closed their connections.
            NodeAction::Freeze if is_own && fault.period.length() > LONG_FREEZE => fault.period,
            // The first keep-alive packet without an answer restarts the idle timeout (RFC 9000,
            // section 10.1).
            _ => {
                let unnoticed = KEEP_ALIVE_INTERVAL + self.setup.longest_round_trip();
                fault.period.extended(FAILOVER + unnoticed)
            }
        };

        (is_own || is_of_handler) && period.overlaps(call.period)
    }

    /// Returns the time from `serve` until the drop of a handler or the end of its process.
    pub(super) fn serving(&self, handler: &HandlerRecord) -> Period {
        let stopped = self.process(handler.process).stopped;
        handler.period.from.until(handler.period.until.min(stopped))
    }

    /// Returns a bound on the time that the request and the replies of `call` spend on a link.
    pub(super) fn transfer_time(&self, call: &RpcRecord) -> Duration {
        let bytes = call.shape.request_len + call.shape.replies() * call.shape.reply_len;
        let windows = self.setup.longest_round_trip() * (bytes / WINDOW_MIN) as u32;
        let at_bandwidth = |rate| Duration::from_millis(2_000 * bytes as u64 / rate);
        windows + self.setup.bandwidth.map_or(Duration::ZERO, at_bandwidth)
    }

    /// Returns whether two calls can use the same path, in either direction.
    pub(super) fn may_share_path(&self, call: &RpcRecord, other: &RpcRecord) -> bool {
        let node = |process| self.process(process).node;
        let serves = |it: &RpcRecord| {
            let mut handlers = self.functions.handlers.iter();
            handlers.any(|handler| node(handler.process) == node(it.process))
        };
        node(call.process) == node(other.process) || (serves(call) && serves(other))
    }

    /// Returns whether a known handler had enough time for `call` and the calls in its way.
    fn could_succeed(&self, call: &RpcRecord) -> bool {
        let round_trip = self.setup.longest_round_trip();
        let occupation =
            |it: &RpcRecord| it.shape.pace + it.shape.work + it.shape.read_pause + 2 * round_trip;
        let has = |kind| {
            let mut handlers = self.functions.handlers.iter();
            handlers.any(|it| it.kind == kind && self.serving(it).overlaps(call.period))
        };
        let is_streamed = |it: &RpcRecord| it.shape.caller.is_streaming();
        // With an idle timeout, only the first reply must arrive in time.
        let own = match call.shape.idle_timeout {
            Some(_) => 2 * round_trip,
            None => occupation(call),
        };
        let mut needed = CALL_ROUND_TRIPS * round_trip + own;
        for other in &self.functions.calls {
            if other.period.extended(round_trip).overlaps(call.period) {
                let holds_slot = is_streamed(other) && has(HandlerKind::OneSlot);
                if holds_slot || self.may_share_path(call, other) {
                    needed += self.transfer_time(other);
                }
                if is_streamed(other) != is_streamed(call) || std::ptr::eq(other, call) {
                    continue;
                }
                if has(HandlerKind::OneSlot) {
                    needed += occupation(other);
                }
                // The calls of a node that is at its limit do not queue, and can overtake this one.
                if has(HandlerKind::SlotPerNode) && other.process == call.process {
                    return false;
                }
            }
        }
        let started = self.process(call.process).started;
        self.functions.handlers.iter().any(|handler| {
            let serving = self.serving(handler);
            let known = serving.from.max(started).plus(DISCOVERY);
            let is_excluded =
                call.shape.caller == CallerKind::Remote && handler.process == call.process;
            !is_excluded
                && serving.until > call.period.until
                && known.max(call.period.from).plus(needed) < call.period.until
        })
    }

    fn check_execution(
        &self,
        execution: &Execution,
        all: &[Execution],
    ) -> Result<(), &'static str> {
        if execution.is_after_drop {
            return Err("a call starts after its handler was dropped");
        }
        let handler = &self.functions.handlers[execution.handler];
        let call = &self.functions.calls[execution.call];
        let is_streamed =
            |it: &Execution| self.functions.calls[it.call].shape.caller.is_streaming();
        let start = execution.period.from;
        let mut running = all.iter().filter(|it| {
            it.handler == execution.handler
                && is_streamed(it) == is_streamed(execution)
                && it.period.from < start
                && start < it.period.until
        });
        if handler.kind == HandlerKind::OneSlot && running.next().is_some() {
            return Err("a handler exceeds its slots");
        }
        let is_of_same_node =
            |it: &Execution| self.functions.calls[it.call].process == call.process;
        if handler.kind == HandlerKind::SlotPerNode && running.any(is_of_same_node) {
            return Err("a node exceeds its limit in a handler");
        }
        let end = execution.period.until;
        if handler.kind == HandlerKind::ToCompletion {
            // The run can end before the function does.
            let last = self
                .functions
                .calls
                .iter()
                .map(|it| it.period.until.time)
                .max();
            let is_cut_short = self.process(handler.process).stopped.time <= end.time
                || last.is_some_and(|last| last <= end.time);
            return match execution.is_complete || is_cut_short {
                true => Ok(()),
                false => Err("a function that runs to completion is cancelled"),
            };
        }
        let delay = Duration::from_secs(1) + CALL_ROUND_TRIPS * self.setup.longest_round_trip();
        let deadline = call.period.until.plus(delay);
        let cancelling = call.period.until.until(deadline);
        let mut faults = self.faults.iter();
        let is_disturbed = faults.any(|it| it.period.extended(FAILOVER).overlaps(cancelling));
        let has_outlasted = end > deadline && (end < Stamp::NEVER || execution.is_complete);
        if has_outlasted && !is_disturbed && self.setup.bandwidth.is_none() {
            return Err("a function continues after its call has ended");
        }
        Ok(())
    }

    fn check_probe(
        &self,
        probe: &ProbeRecord,
        points: &mut Vec<&'static str>,
    ) -> Result<(), &'static str> {
        let process = self.process(probe.process);
        if process.stopped < probe.at {
            return Ok(());
        }
        let handlers = self.functions.handlers.iter();
        let mut handlers = handlers.filter(|it| it.period.from < probe.at);
        if probe.is_available {
            return match handlers.any(|it| self.may_be_listed(it, probe)) {
                true => Ok(()),
                false => Err("a function without a live handler is available"),
            };
        }
        points.extend(
            (handlers.clone().any(|it| self.is_down(it, probe.at))).then_some(CRASH_NOTICED),
        );
        let is_known = |handler: &HandlerRecord| {
            let serving = self.serving(handler);
            serving.from.max(process.started).plus(DISCOVERY) < probe.at && probe.at < serving.until
        };
        let is_hidden = self.is_isolated(probe.process, probe.at)
            || self.hides_peers(
                probe.process,
                self.handler_processes(),
                probe.at.until(probe.at),
            );
        if handlers.any(is_known) && !is_hidden {
            return Err("a served function is not available");
        }
        Ok(())
    }

    /// Returns whether the process of `handler` has crashed, and its node is still down at `at`.
    fn is_down(&self, handler: &HandlerRecord, at: Stamp) -> bool {
        let stopped = self.process(handler.process).stopped;
        self.faults.iter().any(|fault| {
            fault.action == NodeAction::Crash
                && fault.period.from == stopped
                && fault.period.contains(at.until(at))
        })
    }

    /// Returns whether the node of `probe` may still regard `handler` as live.
    fn may_be_listed(&self, handler: &HandlerRecord, probe: &ProbeRecord) -> bool {
        let ended = self.serving(handler).until;
        let node = self.process(handler.process).node;
        let is_down = self.is_down(handler, probe.at);
        // A fault can hide the announcement that ends the handler, or can delay the last one.
        let delay = |fault: &FaultRecord| match fault.action {
            NodeAction::Crash if is_down && fault.node == node => fault.period.from,
            _ => fault.period.until,
        };
        let is_near = |it: &&FaultRecord| {
            let period = ended.until(probe.at);
            it.period.extended(FAILOVER).overlaps(period)
        };
        let listed_until = match self.faults.iter().filter(is_near).map(delay).max() {
            Some(at) => at.max(ended).plus(ANNOUNCE_INTERVAL + self.propagation()),
            None => ended.plus(DISCOVERY),
        };
        probe.at < listed_until
    }
}
