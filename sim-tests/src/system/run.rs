//! The state that the workloads of a run share.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Debug;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use rand_chacha::ChaCha8Rng;
use smalti_core::Network;
use smalti_sim::rng::{Streams, below, between};
use smalti_sim::time::SimTime;
use smalti_sim::{AppResult, Control, NodeIndex, Phase, Replica, phase, sleep};
use tokio::task::coop::unconstrained;

use super::attempts::AttemptLedger;
use super::contract::{Contract, Epoch, Probed};
use super::dynamic::DynamicGroups;
use super::operations::{OperatorCommand, resolve_stranded_reader};
use super::paths::LossyPath;
use super::setup::SystemSetup;
use super::{HOSTS_MAX, SECOND, SERVERS};

/// The interval at which processes poll the shared state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time limit for a liveness check after all servers have become healthy. A consumer group may
/// need several acknowledgement timeouts of 30 s.
pub(super) const LIVENESS_LIMIT: Duration = Duration::from_secs(100);

/// The result of a loop that ends only if it fails.
pub(super) type Failure = Result<Infallible, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone)]
pub(super) struct SystemRun(Rc<SharedRun>);

pub(super) struct SharedRun {
    pub(super) setup: SystemSetup,
    contract: RefCell<Contract>,
    pub(super) dynamic: DynamicGroups,
    pub(super) attempts: AttemptLedger,
    /// The paths that are or were lossy.
    pub(super) lossy_paths: RefCell<Vec<LossyPath>>,
    /// Whether the run has a lasting fault that has not taken its full effect yet.
    pub(super) awaits_lasting_fault: Cell<bool>,
    /// The source of the time, which is available before the first process starts.
    control: OnceCell<Control>,
    /// The source of the random choices of all processes.
    rng: RefCell<ChaCha8Rng>,
    /// The latest result of [`SystemRun::unique`].
    counter: Cell<u64>,
    /// The groups, each with a host that has written to it.
    writers: RefCell<BTreeSet<(&'static str, String)>>,
    /// Whether the operator has begun to repair the groups.
    pub(super) has_operator: Cell<bool>,
    /// Whether the reader has just reported that a group needs `smalti group resolve`.
    pub(super) is_reader_stranded: Cell<bool>,
    /// The commands that the operator has not sent yet.
    pub(super) remedies: RefCell<Vec<OperatorCommand>>,
    /// Whether the deployment has ever had other servers than the initial ones.
    pub(super) has_new_hosts: Cell<bool>,
    /// The revision of the latest update that has completed.
    pub(super) revision: Cell<u32>,
    /// The server that runs the next version of the application ahead of the others.
    pub(super) canary: RefCell<Option<String>>,
}

impl Deref for SystemRun {
    type Target = SharedRun;

    fn deref(&self) -> &SharedRun {
        &self.0
    }
}

/// Returns the index of a server, or `None` for the reader.
pub(super) fn server_index(name: &str) -> Option<NodeIndex> {
    let ordinal = name.strip_prefix(SERVERS)?.strip_prefix('-')?;
    ordinal.parse().ok().map(NodeIndex)
}

/// Returns the index of a server or of the reader, whose host follows those of the servers.
pub(super) fn host_index(name: &str) -> NodeIndex {
    server_index(name).unwrap_or(NodeIndex(HOSTS_MAX as u32))
}

pub(super) fn is_server(replica: &Replica) -> bool {
    server_index(replica.name()).is_some()
}

/// Reports the end of a process to the contract when it is dropped.
pub(super) struct ProcessGuard {
    run: SystemRun,
    server: Option<NodeIndex>,
    pub(super) has_shut_down: bool,
}

impl ProcessGuard {
    pub(super) fn begin_shutdown(&self) {
        if let Some(host) = self.server {
            self.run.contract().record_shutdown(host);
        }
    }
}

impl Drop for ProcessGuard {
    fn drop(&mut self) {
        if let Some(host) = self.server {
            self.run.contract().record_exit(host, self.has_shut_down);
            self.run.dynamic.forget_report(host);
        }
    }
}

impl SystemRun {
    pub(super) fn new(setup: SystemSetup) -> Self {
        Self(Rc::new(SharedRun {
            contract: RefCell::new(Contract::new(
                setup.is_durable(),
                setup.has_zones,
                setup.disk_slowdown,
            )),
            dynamic: DynamicGroups::default(),
            attempts: AttemptLedger::default(),
            lossy_paths: RefCell::default(),
            awaits_lasting_fault: Cell::new(setup.lasting_fault.is_some()),
            canary: RefCell::default(),
            control: OnceCell::new(),
            remedies: RefCell::default(),
            rng: RefCell::new(Streams::new(setup.seed).stream("processes")),
            counter: Cell::new(0),
            writers: RefCell::default(),
            has_operator: Cell::new(false),
            is_reader_stranded: Cell::new(false),
            has_new_hosts: Cell::new(false),
            revision: Cell::new(0),
            setup,
        }))
    }

    pub(super) fn contract(&self) -> RefMut<'_, Contract> {
        self.contract.borrow_mut()
    }

    pub(super) fn control(&self) -> &Control {
        self.control
            .get()
            .expect("the script starts before any process")
    }

    /// Returns the current epoch, or `None` while acknowledged writes may be lost.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.contract().epoch()
    }

    /// Returns whether no write may have been lost since [`epoch`](Self::epoch) returned `epoch`.
    pub(super) fn is_protected(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some() && epoch == self.epoch()
    }

    /// Returns a number that is greater than all earlier ones.
    pub(super) fn unique(&self) -> u64 {
        self.counter.set(self.counter.get() + 1);
        self.counter.get()
    }

    /// Returns the time of the run. Each result is later than all earlier ones, on any host.
    pub(super) fn now(&self) -> SimTime {
        let now = self.control.get().map_or(Duration::ZERO, Control::elapsed);
        (now + Duration::from_nanos(self.unique())).into()
    }

    /// Returns the time since the start of the run.
    pub(super) fn elapsed(&self) -> Duration {
        self.control().elapsed()
    }

    /// Returns the delay of a timer or a TTL. Some delays outlast a rolling update.
    pub(super) fn timer_delay(&self) -> Duration {
        self.duration(
            Duration::ZERO,
            if self.roll(4) == 0 { 30 } else { 8 } * SECOND,
        )
    }

    /// Returns a random number below `bound`.
    pub(super) fn roll(&self, bound: u64) -> u64 {
        below(&mut *self.rng.borrow_mut(), bound)
    }

    pub(super) fn duration(&self, shortest: Duration, longest: Duration) -> Duration {
        between(&mut *self.rng.borrow_mut(), shortest, longest)
    }

    /// Waits between two operations. Some pauses are very short, so that operations form bursts.
    pub(super) async fn pause(&self) {
        let longest = match self.roll(3) {
            0 => SECOND / 100,
            _ => self.setup.pace,
        };
        sleep(self.duration(SECOND / 1_000, longest)).await;
    }

    /// Records that `replica` has written to `group`.
    pub(super) fn record_progress(&self, group: &'static str, replica: &Replica) {
        if let Some(host) = server_index(replica.name()) {
            self.contract().record_progress(group, host);
        }
        let host = replica.name().to_owned();
        self.writers.borrow_mut().insert((group, host));
    }

    /// Waits until any write is acknowledged, but for at most 8 s.
    pub(super) async fn next_write(&self, control: &Control) {
        self.writers.take();
        let deadline = control.elapsed() + 8 * SECOND;
        let has_written = || !self.writers.borrow().is_empty() || control.elapsed() >= deadline;
        control.wait_until(has_written).await;
    }

    /// Requires every server to complete a write to `group` after the system has recovered.
    pub(super) async fn every_server_writes(
        &self,
        control: &Control,
        group: &'static str,
    ) -> AppResult {
        self.settled(control).await;
        self.writers
            .borrow_mut()
            .retain(|(other, _)| *other != group);
        let waiting = || {
            let mut servers = control.deployment(SERVERS).replicas();
            servers.retain(|host| !self.writers.borrow().contains(&(group, host.clone())));
            servers
        };
        let goal = format!("these servers write to the {group}");
        self.eventually(control, &goal, || waiting().is_empty(), waiting)
            .await
    }

    pub(super) fn begin_process(&self, replica: &Replica) -> ProcessGuard {
        let server = server_index(replica.name());
        if let Some(host) = server {
            self.contract().record_start(host);
        }
        ProcessGuard {
            run: self.clone(),
            server,
            has_shut_down: false,
        }
    }

    /// Records once a second which groups can serve on `replica`, as a monitoring system would.
    pub(super) async fn scrape_metrics(&self, network: &Network, replica: &Replica) -> Infallible {
        loop {
            sleep(SECOND).await;
            if let Some(host) = server_index(replica.name())
                && !self.contract().is_abandoned(host)
            {
                let metrics = network.metrics().read();
                self.dynamic.report(host, &metrics.groups);
                let is_waiting = self.dynamic.awaits_uncovered_group(&metrics.groups);
                self.contract().set_awaits_uncovered_group(host, is_waiting);
            } else if replica.name() == super::READER {
                resolve_stranded_reader(self, network);
            }
        }
    }

    /// Reports the faults and the probes to the contract in every step, until the system has
    /// recovered.
    pub(super) async fn enforce_contract(self, control: Control) {
        let control = self.control.get_or_init(|| control);
        let servers = control.deployment(SERVERS);
        let mut faults = 0;
        let mut checked_at = Duration::ZERO;
        let has_ended = || {
            let probe = |name: &String| {
                let is_ready = servers.is_ready(name);
                server_index(name).map(|host| Probed {
                    host,
                    is_ready,
                    is_healthy: is_ready && self.dynamic.serves_all(host),
                })
            };
            let current: Vec<_> = servers.replicas().iter().filter_map(probe).collect();
            let mut contract = self.contract();
            for event in control.injected_faults(faults) {
                contract.record_fault(&event.fault);
                faults += 1;
            }
            for host in control.busy_nodes() {
                contract.record_busy(host);
            }
            let last_listed = NodeIndex(self.setup.replicas as u32 - 1);
            let is_removed =
                self.setup.lists_servers && current.iter().all(|it| it.host != last_listed);
            self.dynamic.lacks_listed_server.set(is_removed);
            self.dynamic.review(&mut contract, &current);
            if let Err(violation) = contract.advance(control.elapsed(), &current) {
                panic!("{violation}");
            }
            drop(contract);
            if control.elapsed() >= checked_at + POLL_INTERVAL {
                checked_at = control.elapsed();
                self.check_pending_operations();
            }
            phase() == Phase::Check
        };
        control.wait_until(has_ended).await;
    }

    /// Waits until all servers are healthy, and then until `is_met` returns `true`.
    ///
    /// # Errors
    /// Fails after [`LIVENESS_LIMIT`], with a description of the `goal` and the final `state`.
    pub(super) async fn eventually<S: Debug>(
        &self,
        control: &Control,
        goal: &str,
        mut is_met: impl FnMut() -> bool,
        state: impl FnOnce() -> S,
    ) -> AppResult {
        self.settled(control).await;
        let deadline = control.elapsed() + LIVENESS_LIMIT;
        while !is_met() {
            if control.elapsed() >= deadline {
                return Err(format!("timeout until {goal}: {:?}", state()).into());
            }
            control.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until all servers are healthy and new writes are protected. In a run with a lasting
    /// fault, this also waits for that fault, and applies only to the remaining servers.
    pub(super) async fn settled(&self, control: &Control) {
        let is_settled = || {
            phase() == Phase::Check
                || (self.contract().is_settled() && !self.awaits_lasting_fault.get())
        };
        control.wait_until(is_settled).await;
    }

    /// Returns the names of all replicas, including the reader.
    pub(super) fn replicas(&self, control: &Control) -> Vec<String> {
        let mut names = control.deployment(SERVERS).replicas();
        if self.setup.has_reader {
            names.extend(control.deployment(super::READERS).replicas());
        }
        names
    }

    /// Returns the names of the servers, and that of the reader if it runs clients.
    pub(super) fn writers(&self, control: &Control) -> Vec<String> {
        if self.setup.has_clients {
            self.replicas(control)
        } else {
            control.deployment(SERVERS).replicas()
        }
    }
}

/// Runs the process of a workload. Operations fail while the node shuts down, so an error after
/// SIGTERM only ends the workload.
pub(super) async fn serve(replica: &Replica, process: impl Future<Output = Failure>) -> AppResult {
    let Err(error) = process.await;
    if is_terminated(replica) {
        Ok(())
    } else {
        Err(error)
    }
}

/// Returns whether the process has received SIGTERM.
pub(super) fn is_terminated(replica: &Replica) -> bool {
    unconstrained(replica.terminated()).now_or_never().is_some()
}

/// Awaits `open`, and keeps the replica unready until then.
pub(super) async fn opening<T>(replica: &Replica, open: impl Future<Output = T>) -> T {
    replica.set_ready(false);
    let opened = open.await;
    replica.set_ready(true);
    opened
}

/// The observations of one epoch. The checks that compare them hold only if no write is lost.
#[derive(Debug, Default)]
pub(super) struct PerEpoch<T>(RefCell<(Epoch, T)>);

impl<T: Default> PerEpoch<T> {
    /// Returns the observations of the current epoch, or `None` while writes may be lost.
    pub(super) fn current(&self, run: &SystemRun) -> Option<RefMut<'_, T>> {
        let epoch = run.epoch()?;
        let mut state = self.0.borrow_mut();
        if state.0 != epoch {
            *state = (epoch, T::default());
        }
        Some(RefMut::map(state, |(_, observations)| observations))
    }

    /// Returns the observations for an operation that began in `epoch`, if that epoch still lasts.
    pub(super) fn since(&self, run: &SystemRun, epoch: Option<Epoch>) -> Option<RefMut<'_, T>> {
        self.current(run).filter(|_| run.is_protected(epoch))
    }
}

/// The epoch of a timer, the time of its acknowledgement, and its delay.
type ConfirmedTimer = (Option<Epoch>, Duration, Duration);

/// The acknowledged timers or TTLs.
#[derive(Default)]
pub(super) struct TimerLedger(RefCell<BTreeMap<u64, ConfirmedTimer>>);

impl TimerLedger {
    pub(super) fn record(&self, run: &SystemRun, epoch: Option<Epoch>, id: u64, delay: Duration) {
        self.0
            .borrow_mut()
            .insert(id, (epoch, run.elapsed(), delay));
    }

    /// Panics if a timer should have fired before the start of a strong read that found it pending.
    pub(super) fn check(
        &self,
        run: &SystemRun,
        began: Duration,
        pending: impl Iterator<Item = u64>,
    ) {
        for (id, (epoch, set_at, delay)) in
            pending.filter_map(|id| Some((id, *self.0.borrow().get(&id)?)))
        {
            let is_late =
                run.is_protected(epoch) && run.contract().is_overdue(set_at, delay, began);
            assert!(
                !is_late,
                "timer {id} of {delay:?} from {set_at:?} is pending at {began:?}"
            );
        }
    }
}
