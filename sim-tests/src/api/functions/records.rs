//! The record of the handlers, the calls and the executions of the functions.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use smalti::functions::CallError;
use smalti_base::sync::IgnorePoison;

use super::steps::{CallShape, HandlerKind};
use crate::api::journal::{Period, ProcessIndex, Stamp};

#[derive(Debug, Default)]
pub(in crate::api) struct FunctionRecords {
    pub(super) handlers: Vec<HandlerRecord>,
    /// The calls. The position of a call is the id in its request.
    pub(super) calls: Vec<RpcRecord>,
    pub(super) probes: Vec<ProbeRecord>,
    pub(in crate::api) executions: SharedExecutions,
}

/// The handlers of both functions on one node.
#[derive(Debug)]
pub(super) struct HandlerRecord {
    pub(super) process: ProcessIndex,
    pub(super) kind: HandlerKind,
    /// The time from `serve` until the drop.
    pub(super) period: Period,
}

#[derive(Debug)]
pub(super) struct RpcRecord {
    pub(super) process: ProcessIndex,
    pub(super) shape: CallShape,
    pub(super) period: Period,
    /// The arrival of the first reply of a stream.
    pub(super) first_reply: Option<Stamp>,
    /// The start of the latest wait for a reply of a stream after the first reply.
    pub(super) waits_since: Option<Stamp>,
    /// `None` if the call was cancelled.
    pub(super) result: Option<Result<(), CallError<usize>>>,
}

/// A result of `is_available`.
#[derive(Debug)]
pub(super) struct ProbeRecord {
    pub(super) process: ProcessIndex,
    pub(super) at: Stamp,
    pub(super) is_available: bool,
}

/// One execution of a function.
#[derive(Clone, Copy, Debug)]
pub(super) struct Execution {
    pub(super) call: usize,
    pub(super) handler: usize,
    /// The time until the function has produced its last reply, or was dropped.
    pub(super) period: Period,
    pub(super) is_complete: bool,
    /// Whether the handler had been dropped before the function started.
    pub(super) is_after_drop: bool,
}

/// The part of the journal that the functions write, which must be `Send`.
#[derive(Clone, Debug, Default)]
pub(in crate::api) struct SharedExecutions(Arc<Mutex<ExecutionLog>>);

#[derive(Debug, Default)]
pub(super) struct ExecutionLog {
    now: Stamp,
    pub(super) executions: Vec<Execution>,
    pub(super) dropped_handlers: BTreeSet<usize>,
}

impl SharedExecutions {
    pub(super) fn lock(&self) -> MutexGuard<'_, ExecutionLog> {
        self.0.lock().ignore_poison()
    }

    pub(in crate::api) fn advance(&self, now: Stamp) {
        let mut log = self.lock();
        log.now = log.now.max(now);
    }

    pub(super) fn begin(&self, call: usize, handler: usize) -> RunningFunction {
        let mut log = self.lock();
        let period = log.now.tick().until(Stamp::NEVER);
        let is_after_drop = log.dropped_handlers.contains(&handler);
        log.executions.push(Execution {
            call,
            handler,
            period,
            is_complete: false,
            is_after_drop,
        });
        RunningFunction {
            log: self.clone(),
            index: log.executions.len() - 1,
        }
    }
}

/// An execution whose end is recorded when this guard is dropped.
pub(super) struct RunningFunction {
    log: SharedExecutions,
    index: usize,
}

impl RunningFunction {
    pub(super) fn complete(self) {
        self.log.lock().executions[self.index].is_complete = true;
    }
}

impl Drop for RunningFunction {
    fn drop(&mut self) {
        let mut log = self.log.lock();
        log.executions[self.index].period.until = log.now.tick();
    }
}
