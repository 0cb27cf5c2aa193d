//! The oracles for streams with an idle timeout: progress never times out, and a crash is noticed.

use std::time::Duration;

use smalti::functions::CallError;

use super::records::{Execution, RpcRecord};
use crate::api::actions::NodeAction;
use crate::api::excuses::{CALL_FAULT, Finding};
use crate::api::journal::{Journal, Period, Stamp};
use crate::api::reach::{CLOCK_STEP, DISCOVERY};

/// The time in which the crash of its handler ends an idempotent stream.
const CRASH_NOTICED_WITHIN: Duration = Duration::from_secs(3);

pub(super) const OUTLASTED_TIMEOUT: &str = "a stream with an idle timeout outlasted its timeout";
pub(super) const IDLE_EXPIRED: &str = "a stream ended at its idle timeout";
pub(super) const CRASH_ENDED_STREAM: &str = "a stream ended because its handler was suspected";

/// A wait for a reply that an idle timeout limits.
#[derive(Clone, Copy)]
pub(super) struct IdleWait {
    period: Period,
    limit: Duration,
}

impl IdleWait {
    /// Returns the wait in which `call` has ended.
    pub(super) fn last_of(call: &RpcRecord) -> Option<Self> {
        Some(Self {
            period: call.waits_since?.until(call.period.until),
            limit: call.shape.idle_timeout?,
        })
    }
}

impl Journal {
    pub(super) fn check_idle_wait(
        &self,
        call: &RpcRecord,
        wait: IdleWait,
        executions: &[&Execution],
        points: &mut Vec<&'static str>,
    ) -> Result<(), &'static str> {
        if wait.period.length() > wait.limit + 5 * CLOCK_STEP {
            return Err("a stream outlasts its idle timeout");
        }
        if call.result == Some(Ok(())) && call.period.length() > call.shape.timeout {
            points.push(OUTLASTED_TIMEOUT);
        }
        if let [execution] = executions
            && call.shape.caller.is_idempotent()
            && let Some(replaceable) = self.replaceable_since(call, execution)
        {
            if wait.period.until > replaceable.max(wait.period.from).plus(CRASH_NOTICED_WITHIN) {
                return Err("a stream waits for a crashed handler although another one is healthy");
            }
            if call.result == Some(Err(CallError::Unknown)) {
                points.push(CRASH_ENDED_STREAM);
            }
        }
        Ok(())
    }

    /// Returns the time since which the handler of `execution` has crashed, and the node of `call`
    /// has known another handler that serves until the end of the call.
    fn replaceable_since(&self, call: &RpcRecord, execution: &Execution) -> Option<Stamp> {
        let handlers = &self.functions.handlers;
        let crashed = self.process(handlers[execution.handler].process).stopped;
        let mut faults = self.faults.iter();
        faults.find(|it| it.action == NodeAction::Crash && it.period.from == crashed)?;
        let caller = self.process(call.process);
        // A fault before or during the call can hide a remote handler, or make it a suspect.
        let has_other_faults = self
            .faults
            .iter()
            .any(|it| it.period.from != crashed && it.period.from < call.period.until);
        let known = handlers.iter().filter_map(|handler| {
            let serving = self.serving(handler);
            let known = if handler.process == call.process {
                serving.from
            } else {
                let known = serving.from.max(caller.started).plus(DISCOVERY);
                Some(known).filter(|it| *it < crashed && !has_other_faults)?
            };
            (serving.until > call.period.until).then_some(known)
        });
        Some(known.min()?.max(crashed))
    }

    /// Checks the cause of a timeout after the first reply.
    pub(super) fn check_idle_expiry(
        &self,
        call: &RpcRecord,
        wait: IdleWait,
        points: &mut Vec<&'static str>,
    ) -> Finding {
        if wait.period.length() + 2 * CLOCK_STEP < wait.limit {
            return Err("a stream times out before its idle timeout".to_owned());
        }
        if call.shape.work > wait.limit {
            points.push(IDLE_EXPIRED);
            return Ok(None);
        }
        let others = self.functions.calls.iter();
        let others =
            others.filter(|it| it.period.overlaps(call.period) && self.may_share_path(call, it));
        let transfers: Duration = others.map(|it| self.transfer_time(it)).sum();
        if call.shape.work + transfers + self.setup.loaded_round_trip() > wait.limit {
            return Ok(None);
        }
        if self.faults.iter().any(|it| self.can_lose(it, call)) {
            return Ok(Some(CALL_FAULT));
        }
        Err("a stream times out although its replies keep arriving".to_owned())
    }
}
