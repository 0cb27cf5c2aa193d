//! Serves and calls the functions, and records the results.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use serde::{Deserialize, Serialize};
use smalti::Error;
use smalti::functions::{CallError, Caller, Handler};
use smalti_sim::sleep;

use super::records::{HandlerRecord, ProbeRecord, RpcRecord, RunningFunction};
use super::steps::{
    CALL_DELAY, CONCURRENT_CALLS, CallShape, CallerKind, HandlerKind, STREAMED_REPLIES,
};
use crate::api::actions::{Argument, FunctionCall};
use crate::api::engine::{Completion, Script};
use crate::api::journal::Stamp;
use crate::api::process::AppProcess;

const SINGLE: &str = "single";
const STREAMING: &str = "streaming";
/// The bytes that one node may occupy in a handler that limits them. A large reply exceeds this.
const NODE_BYTES_MAX: usize = 30_000;
/// The time in which all steps must end, which exceeds the longest timeout.
const STEPS_END_WITHIN: Duration = Duration::from_secs(210);

#[derive(Clone, Serialize, Deserialize)]
struct WorldRequest {
    id: usize,
    pace: Duration,
    work: Duration,
    fails: bool,
    reply_len: usize,
    padding: Bytes,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct WorldReply {
    id: usize,
    number: usize,
    padding: Bytes,
}

type WorldCaller = Caller<WorldRequest, WorldReply, usize>;

/// The handlers and the callers of a process.
#[derive(Default)]
pub(in crate::api) struct FunctionHandles {
    handlers: RefCell<Option<AppHandlers>>,
    callers: RefCell<BTreeMap<CallerKind, WorldCaller>>,
}

struct AppHandlers {
    index: usize,
    _handles: [Handler; 2],
}

impl WorldRequest {
    fn reply(&self, number: usize) -> WorldReply {
        WorldReply {
            id: self.id,
            number,
            padding: vec![self.id as u8; self.reply_len].into(),
        }
    }

    async fn last_reply(
        self,
        number: usize,
        running: RunningFunction,
    ) -> Result<WorldReply, usize> {
        if !self.work.is_zero() {
            sleep(self.work).await;
        }
        running.complete();
        if self.fails {
            return Err(self.id);
        }
        Ok(self.reply(number))
    }

    fn replies(self, running: RunningFunction) -> impl Stream<Item = Result<WorldReply, usize>> {
        let last = STREAMED_REPLIES - 1;
        let first = Vec::from_iter((0..last).map(|number| self.reply(number)));
        let pace = self.pace;
        let first = stream::iter(first).then(move |reply| async move {
            if reply.number == 1 && !pace.is_zero() {
                sleep(pace).await;
            }
            Ok(reply)
        });
        first.chain(stream::once(self.last_reply(last, running)))
    }
}

/// Records the end of a call when it is dropped.
struct PendingRpc<'a> {
    process: &'a AppProcess,
    id: usize,
}

impl Drop for PendingRpc<'_> {
    fn drop(&mut self) {
        let mut journal = self.process.journal();
        journal.functions.calls[self.id].period.until = journal.stamp();
    }
}

impl AppProcess {
    pub(in crate::api) async fn call_function(&self, call: FunctionCall, argument: Argument) {
        if let Some(kind) = HandlerKind::of(call) {
            if let Err(error) = self.serve(kind) {
                self.fail_unless_stopped(format_args!("`serve` fails without a cause: {error}"));
            }
            return;
        }
        match (call, CallShape::of(call, argument)) {
            (FunctionCall::CallMany, Some(shape)) => {
                join_all((0..CONCURRENT_CALLS).map(|_| self.call_once(shape))).await;
            }
            (FunctionCall::CallLater, Some(shape)) => {
                sleep(CALL_DELAY).await;
                self.call_once(shape).await;
            }
            (_, Some(shape)) => drop(self.call_once(shape).await),
            (FunctionCall::DropHandler, _) => self.drop_handlers(),
            (FunctionCall::DropCallers, _) => drop(self.functions.callers.take()),
            _ => self.probe(),
        }
    }

    fn drop_handlers(&self) {
        if let Some(handlers) = self.functions.handlers.take() {
            let mut journal = self.journal();
            journal.functions.handlers[handlers.index].period.until = journal.stamp();
            let mut log = journal.functions.executions.lock();
            log.dropped_handlers.insert(handlers.index);
        }
    }

    fn serve(&self, kind: HandlerKind) -> Result<(), Error> {
        self.drop_handlers();
        let builder = |name: &str| {
            let builder = self.network.functions().handler(name);
            match kind {
                HandlerKind::Plain => builder,
                HandlerKind::OneSlot => builder.with_max_concurrent(1),
                HandlerKind::SlotPerNode => builder
                    .with_max_concurrent(self.run.setup.nodes.len())
                    .with_node_limit(1, NODE_BYTES_MAX),
                HandlerKind::ToCompletion => builder.run_to_completion(),
            }
        };
        let index = self.journal().functions.handlers.len();
        let log = self.journal().functions.executions.clone();
        let single = builder(SINGLE).serve({
            let log = log.clone();
            move |request: WorldRequest, _| {
                let running = log.begin(request.id, index);
                request.last_reply(0, running)
            }
        })?;
        let streaming = builder(STREAMING).serve_many(move |request: WorldRequest, _| {
            let running = log.begin(request.id, index);
            request.replies(running)
        })?;
        self.functions.handlers.replace(Some(AppHandlers {
            index,
            _handles: [single, streaming],
        }));
        let mut journal = self.journal();
        let period = journal.stamp().until(Stamp::NEVER);
        journal.functions.handlers.push(HandlerRecord {
            process: self.index,
            kind,
            period,
        });
        Ok(())
    }

    fn caller(&self, kind: CallerKind) -> WorldCaller {
        let builder = |name: &str| self.network.functions().caller(name);
        let build = || match kind {
            CallerKind::Plain => builder(SINGLE).build(),
            CallerKind::Idempotent => builder(SINGLE).idempotent().build(),
            CallerKind::Remote => builder(SINGLE).exclude_local().build(),
            CallerKind::Streaming => builder(STREAMING).build(),
            CallerKind::IdempotentStreaming => builder(STREAMING).idempotent().build(),
        };
        let mut callers = self.functions.callers.borrow_mut();
        callers.entry(kind).or_insert_with(build).clone()
    }

    fn probe(&self) {
        let is_available = self.caller(CallerKind::Plain).is_available();
        let mut journal = self.journal();
        let at = journal.stamp();
        journal.functions.probes.push(ProbeRecord {
            process: self.index,
            at,
            is_available,
        });
    }

    /// Makes a call, and returns whether it has succeeded.
    async fn call_once(&self, shape: CallShape) -> bool {
        let id = self.journal().functions.calls.len();
        let period = self.journal().stamp().until(Stamp::NEVER);
        self.journal().functions.calls.push(RpcRecord {
            process: self.index,
            shape,
            period,
            first_reply: None,
            waits_since: None,
            result: None,
        });
        let _pending = PendingRpc { process: self, id };
        let request = WorldRequest {
            id,
            pace: shape.pace,
            work: shape.work,
            fails: shape.fails,
            reply_len: shape.reply_len,
            padding: vec![0; shape.request_len].into(),
        };
        tracing::info!(id, ?shape, "call begins");
        let mut replies = Vec::new();
        let result = match self.exchange(shape, request.clone(), &mut replies).await {
            Err(CallError::Application(error)) if shape.fails && error == id => Ok(()),
            Ok(()) if shape.fails || replies.len() != shape.replies() => {
                self.fail("a call succeeds with a wrong number of replies");
                Ok(())
            }
            result => result,
        };
        tracing::info!(id, ?result, "call ends");
        let mut numbered = replies.iter().enumerate();
        if numbered.any(|(number, reply)| *reply != request.reply(number)) {
            self.fail("a call receives a wrong reply");
        }
        let has_succeeded = result.is_ok();
        self.journal().functions.calls[id].result = Some(result);
        has_succeeded
    }

    async fn exchange(
        &self,
        shape: CallShape,
        request: WorldRequest,
        replies: &mut Vec<WorldReply>,
    ) -> Result<(), CallError<usize>> {
        let mut caller = self.caller(shape.caller).with_timeout(shape.timeout);
        if let Some(key) = shape.key {
            caller = caller.routed_by([key]);
        }
        if let Some(limit) = shape.idle_timeout {
            caller = caller.with_idle_timeout(limit);
        }
        if !shape.caller.is_streaming() {
            replies.push(caller.call(request).await?);
            return Ok(());
        }
        let id = request.id;
        let mut stream = caller.stream(request).await?;
        let now = self.journal().stamp();
        self.journal().functions.calls[id].first_reply = Some(now);
        while let Some(reply) = stream.recv().await {
            replies.push(reply?);
            if replies.len() == 1 && !shape.read_pause.is_zero() {
                sleep(shape.read_pause).await;
            }
            let now = self.journal().stamp();
            self.journal().functions.calls[id].waits_since = Some(now);
        }
        Ok(())
    }
}

impl Script {
    /// Lets the calls end, and checks that each node can call a handler on the last node.
    pub(in crate::api) async fn finish_functions(&self, steps: &[Completion]) {
        self.repair_faults().await;
        let nodes = Vec::from_iter(0..self.run.setup.nodes.len());
        self.on_each(&nodes[nodes.len() - 1..], "serve", async |process| {
            if process.functions.handlers.borrow().is_some() {
                return Ok(());
            }
            process.serve(HandlerKind::Plain)
        })
        .await;
        let have_ended = || steps.iter().all(Completion::is_done);
        if !self.wait(STEPS_END_WITHIN, have_ended).await {
            self.journal().time_out("a call does not end".to_owned());
        }
        self.on_each(&nodes, "call the function", async |process| {
            let shape = CallShape::of(FunctionCall::Call, Argument::default());
            process.caller(CallerKind::Plain).available().await?;
            // The oracles check the cause of each failure.
            while !process.call_once(shape.expect("this is a call")).await {
                sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        })
        .await;
    }
}
