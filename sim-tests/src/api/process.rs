//! The application that runs on each node, and the recording of its calls.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use smalti::collections::{MapWriter, Version};
use smalti::{Error, Network};
use smalti_sim::{AppResult, sleep, timeout};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, spawn_local};

use super::actions::{Argument, StepAction};
use super::causes::ERROR_KINDS;
use super::excuses::OPERATIONS;
use super::functions::calls::FunctionHandles;
use super::handles::AppHandle;
use super::journal::{
    CallFailure, CallIndex, CallRecord, CallResult, HandleIndex, Journal, Method, ProcessIndex,
    ProcessRecord, Stamp,
};
use super::leases::calls::HeldLease;
use super::logs::calls::{HeldBatch, LogHandles};
use super::machines::calls::MachineHandles;
use super::map::calls::MapValue;
use super::map::model::MapState;
use super::streams::calls::StreamHandles;
use super::world::{Subject, WorldSetup, WorldStep};

/// Work that the script runs in a process.
pub(super) type Errand = Box<dyn FnOnce(Rc<AppProcess>) -> LocalBoxFuture<'static, ()>>;

/// The state that the script and the processes of a run share.
pub(super) struct WorldRun {
    pub(super) setup: WorldSetup,
    pub(super) journal: RefCell<Journal>,
    /// The running process of each node.
    pub(super) inboxes: RefCell<BTreeMap<usize, Inbox>>,
    /// A second node of the guest, which sends its admin commands as the CLI would.
    pub(super) guest_cli: RefCell<Option<Network>>,
    /// The deliveries that the workers of all processes hold.
    pub(super) deliveries: RefCell<Vec<HeldBatch>>,
    /// The leases of all processes.
    pub(super) leases: RefCell<Vec<Weak<HeldLease>>>,
}

pub(super) struct Inbox {
    pub(super) process: ProcessIndex,
    pub(super) sender: mpsc::UnboundedSender<Errand>,
}

pub(super) struct AppProcess {
    pub(super) run: Rc<WorldRun>,
    pub(super) index: ProcessIndex,
    pub(super) node: usize,
    pub(super) is_guest: bool,
    pub(super) network: Network,
    /// The open handles, with the newest one first.
    pub(super) handles: RefCell<VecDeque<Rc<AppHandle>>>,
    pub(super) leases: RefCell<VecDeque<Rc<HeldLease>>>,
    pub(super) last_read: RefCell<Option<MapState>>,
    /// The maps that the guest has opened under the hosted prefix.
    pub(super) other_maps: RefCell<Vec<MapWriter<u8, MapValue>>>,
    /// The number of tasks that remain when the application uses no group.
    pub(super) idle_tasks: Cell<usize>,
    pub(super) streams: StreamHandles,
    pub(super) functions: FunctionHandles,
    pub(super) logs: LogHandles,
    pub(super) machines: MachineHandles,
    steps: RefCell<Vec<AbortHandle>>,
}

/// Runs the errands of the script on `node`.
pub(super) async fn main(run: Rc<WorldRun>, node: usize, network: Network) -> AppResult {
    let process = Rc::new(AppProcess::new(run, node, network));
    process.start().await?;
    match process.run.setup.subject {
        Subject::Log => process.start_log(),
        Subject::Machine => process.start_counter(),
        _ => {}
    }
    let (sender, mut errands) = mpsc::unbounded_channel::<Errand>();
    let inbox = Inbox {
        process: process.index,
        sender,
    };
    process.run.inboxes.borrow_mut().insert(node, inbox);
    while let Some(errand) = errands.recv().await {
        let task = spawn_local(errand(process.clone()));
        process.steps.borrow_mut().push(task.abort_handle());
    }
    // The sender is dropped at a crash, which takes effect after this poll.
    std::future::pending().await
}

impl AppProcess {
    fn new(run: Rc<WorldRun>, node: usize, network: Network) -> Self {
        let mut journal = run.journal.borrow_mut();
        let is_guest = run.setup.is_guest(node) && journal.admitted.is_none();
        let index = ProcessIndex(journal.processes.len());
        let started = journal.stamp();
        journal.processes.push(ProcessRecord {
            node,
            peer: network.local().id(),
            is_guest,
            started,
            stopped: Stamp::NEVER,
            hosts_since: Stamp::NEVER,
        });
        drop(journal);
        Self {
            run,
            index,
            node,
            is_guest,
            idle_tasks: Cell::new(smalti_core::testing::group_tasks(&network)),
            network,
            handles: RefCell::default(),
            leases: RefCell::default(),
            last_read: RefCell::default(),
            other_maps: RefCell::default(),
            streams: StreamHandles::default(),
            functions: FunctionHandles::default(),
            logs: LogHandles::default(),
            machines: MachineHandles::default(),
            steps: RefCell::default(),
        }
    }

    pub(super) fn journal(&self) -> RefMut<'_, Journal> {
        self.run.journal.borrow_mut()
    }

    pub(super) fn fail(&self, violation: impl std::fmt::Display) {
        self.journal()
            .fail(format!("{violation} (on n{})", self.node));
    }

    /// Records a violation, unless the node is shutting down.
    pub(super) fn fail_unless_stopped(&self, violation: impl std::fmt::Display) {
        if self.journal().process(self.index).stopped == Stamp::NEVER {
            self.fail(violation);
        }
    }

    /// Awaits a call, and checks that a fault explains its error.
    pub(super) async fn checked<T>(
        &self,
        call: impl Future<Output = Result<T, impl Into<Error>>>,
    ) -> Option<T> {
        let from = self.journal().stamp();
        let result = call.await.map_err(Into::into);
        let journal = &mut *self.journal();
        let period = from.until(journal.stamp());
        journal.coverage.reach(OPERATIONS);
        // A shutdown ends the calls on the node that stops.
        let has_stopped = journal.process(self.index).stopped <= period.until;
        if let Some(error) = result.as_ref().err().filter(|_| !has_stopped) {
            match journal.excuse_failover(period) {
                Some(excuse) => journal.coverage.reach(excuse.name),
                None => journal.fail(format!("a call fails without a cause: {error} ({period})")),
            }
        }
        result.ok()
    }

    /// Repeats `open` until it succeeds, and checks that a fault explains each error.
    pub(super) async fn open_until_done<T>(&self, open: impl AsyncFn() -> Result<T, Error>) -> T {
        loop {
            match self.checked(open()).await {
                Some(handle) => return handle,
                None => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    pub(super) async fn perform(self: Rc<Self>, step: WorldStep) {
        let argument = Argument(step.argument);
        // The journal has each error, and the oracles check its cause after the run.
        let action = async {
            match step.action {
                StepAction::Group(call) => drop(self.call_group(call, argument).await),
                StepAction::Map(call) => drop(self.call_map(call, argument).await),
                StepAction::Lease(call) => drop(self.call_leases(call, argument).await),
                StepAction::Guest(call) => drop(self.call_as_guest(call, argument).await),
                StepAction::Stream(call) => self.call_stream(call, argument).await,
                StepAction::Function(call) => self.call_function(call, argument).await,
                StepAction::Log(call) => self.call_log(call, argument).await,
                StepAction::Machine(call) => self.call_machine(call, argument).await,
                StepAction::Node(action) => unreachable!("the script performs {action:?}"),
            }
        };
        let calls_before = self.journal().calls.len();
        match step.cancel_after_ms {
            Some(delay) => drop(timeout(Duration::from_millis(delay), action).await),
            None => action.await,
        }
        // A step that never gets as far as its call must not count as tested.
        let mut journal = self.journal();
        if journal.calls.len() > calls_before || step.action.is_local() {
            journal.coverage.reach(step.action.coverage_point());
        }
    }

    /// Drops all leases. Unless the node is shutting down, also cancels all other errands.
    pub(super) fn drop_futures_and_leases(&self) {
        for lease in self.leases.take() {
            lease.poll();
        }
        // The end of the errand that shuts the node down would make the script kill the process.
        if self.journal().process(self.index).stopped < Stamp::NEVER {
            return;
        }
        let current = tokio::task::id();
        let steps = self.steps.take();
        steps
            .iter()
            .filter(|step| step.id() != current)
            .for_each(AbortHandle::abort);
    }

    /// Records the start of a call.
    pub(super) fn begin(&self, method: Method, handle: Option<HandleIndex>) -> RunningCall<'_> {
        tracing::info!(?method, ?handle, "call begins");
        let mut journal = self.journal();
        let from = journal.stamp();
        journal.calls.push(CallRecord {
            process: self.index,
            method,
            handle,
            period: from.until(Stamp::NEVER),
            result: CallResult::Unfinished,
            version: None,
        });
        RunningCall {
            process: self,
            index: CallIndex(journal.calls.len() - 1),
        }
    }
}

/// A call whose end is recorded when this guard is dropped.
pub(super) struct RunningCall<'a> {
    process: &'a AppProcess,
    pub(super) index: CallIndex,
}

impl RunningCall<'_> {
    /// Records the result of the call.
    pub(super) fn end<T>(self, result: Result<T, impl Into<Error>>) -> Result<T, Error> {
        self.end_at(result, |_| None)
    }

    /// Records the result of a call that returns a version.
    pub(super) fn end_at<T>(
        self,
        result: Result<T, impl Into<Error>>,
        version: impl FnOnce(&T) -> Option<Version>,
    ) -> Result<T, Error> {
        let result: Result<T, Error> = result.map_err(Into::into);
        let journal = &mut *self.process.journal();
        let record = &mut journal.calls[self.index.0];
        match &result {
            Ok(output) => {
                record.result = CallResult::Succeeded;
                record.version = version(output);
            }
            Err(error) => {
                record.result = CallResult::Failed(CallFailure::of(error));
                let points = ERROR_KINDS.iter().filter(|(kind, _)| *kind == error.kind());
                points.for_each(|(_, point)| journal.coverage.reach(point));
            }
        }
        result
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let mut journal = self.process.journal();
        let until = journal.stamp();
        let record = &mut journal.calls[self.index.0];
        record.period.until = until;
        let CallRecord {
            method,
            result,
            version,
            ..
        } = record;
        tracing::info!(?method, ?result, ?version, "call ends");
    }
}
