//! Builds the simulation of a world, and runs its steps.

use std::cell::{OnceCell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use smalti::NetworkBuilder;
use smalti::discovery::PeerAddr;
use smalti_sim::campaign::run_simulation;
use smalti_sim::disk::DiskFaults;
use smalti_sim::faults::{FaultPlan, LinkFaults};
use smalti_sim::internal::with_groups_max;
use smalti_sim::{Control, Simulation};

use super::actions::{Argument, GroupCall, GuestCall, MachineCall, NodeAction, StepAction};
use super::excuses::OPERATIONS;
use super::faults::Outage;
use super::journal::Journal;
use super::process::{self, AppProcess, Errand, WorldRun};
use super::world::{BootstrapList, Subject, World, WorldSetup, WorldStep};
use crate::{Options, Outcome};

/// The number of groups that a node can join in a world with lowered limits.
pub(super) const LOWERED_GROUPS_MAX: usize = 6;
/// The size in bytes of a small disk, which a few large values fill.
const SMALL_DISK: u64 = 2 << 20;
/// The size in bytes of a disk that cannot hold a snapshot of the large values twice.
const TINY_DISK: u64 = 1 << 20;
/// The factor by which a slow disk takes longer.
const DISK_SLOWDOWN: u32 = 20;

/// The host from which the guest sends admin commands.
pub(super) const GUEST_CLI: &str = "cli";

pub(super) fn host_name(node: usize) -> String {
    format!("n{node}")
}

/// A finished run. Its outcome has only the failures that the simulator has detected, such as a
/// panic, and its journal has the violations of the oracles.
pub(super) struct CheckedRun {
    pub(super) outcome: Outcome,
    pub(super) journal: Journal,
}

/// Runs a world, and checks its journal.
pub(super) fn run(world: &World, options: &Options) -> CheckedRun {
    let run = Rc::new(WorldRun {
        setup: world.setup.clone(),
        journal: RefCell::new(Journal::new(world.setup.clone())),
        inboxes: RefCell::default(),
        guest_cli: RefCell::default(),
        deliveries: RefCell::default(),
        leases: RefCell::default(),
    });
    // The world determines the faults and the operations.
    let options = Options {
        faults: None,
        operations: None,
        ..options.clone()
    };
    let mut outcome = run_simulation(simulation(world, &run), &options);
    run.guest_cli.take();
    let mut journal = run.journal.take();
    let mut messaging = journal.check_stream();
    messaging.extend(journal.check_functions());
    for result in Vec::from_iter(journal.calls.iter().map(|it| journal.check_masking(it))) {
        match result {
            Ok(true) => journal.coverage.reach(super::minority::WRITE_MASKED),
            Ok(false) => {}
            Err(violation) => journal.fail(violation),
        }
    }
    let findings = journal.calls.iter().map(|call| journal.check_call(call));
    let findings = findings
        .chain(journal.check_map())
        .chain(journal.check_leases())
        .chain(messaging);
    for finding in Vec::from_iter(findings) {
        match finding {
            Ok(Some(excuse)) => journal.coverage.reach(excuse.name),
            Ok(None) => {}
            Err(violation) => journal.fail(violation),
        }
    }
    journal
        .coverage
        .reach_times(OPERATIONS, journal.calls.len() as u64);
    outcome.coverage.add(&journal.coverage);
    CheckedRun { outcome, journal }
}

fn simulation(world: &World, run: &Rc<WorldRun>) -> Simulation {
    let setup = &world.setup;
    let mut simulation = Simulation::new(world.seed).duration(Duration::from_secs(3_600));
    if let Some(links) = links(setup) {
        simulation = simulation.faults(FaultPlan::default().with_links(links));
    }
    simulation = if setup.has_lowered_limits {
        with_groups_max(simulation, LOWERED_GROUPS_MAX)
    } else {
        simulation.with_production_settings()
    };
    if !setup.uses_turmoil {
        simulation = simulation.without_tokio_timers();
    }
    if setup.bootstrap != BootstrapList::OnePeer {
        simulation = simulation.without_bootstrap();
    }
    if setup.bootstrap == BootstrapList::ThreePeers {
        simulation = simulation.with_stable_keys();
    }
    // A host has an address only once it has been added.
    let hosts = Rc::new(OnceCell::<Vec<PeerAddr>>::new());
    for node in 0..setup.nodes.len() {
        let hosts = hosts.clone();
        let shared = run.clone();
        let run = run.clone();
        simulation = simulation.service_with(
            &host_name(node),
            move |builder| {
                let hosts = hosts.get().expect("all hosts have been added");
                shared.configure(builder, node, hosts)
            },
            move |network| process::main(run.clone(), node, network),
        );
    }
    let address =
        |host: String| PeerAddr::new(simulation.peer_id(&host), simulation.address(&host));
    hosts.get_or_init(|| (0..setup.nodes.len()).map(host_name).map(address).collect());
    if world
        .steps
        .iter()
        .any(|step| step.action == StepAction::Guest(GuestCall::Operate))
    {
        let run = run.clone();
        simulation = simulation.service(GUEST_CLI, move |network| {
            run.guest_cli.replace(Some(network));
            std::future::pending()
        });
    }
    let run = run.clone();
    let world = world.clone();
    simulation.script(move |control| {
        let script = Script {
            run: run.clone(),
            control,
            outages: RefCell::default(),
        };
        script.play(world.clone())
    })
}

impl WorldRun {
    /// Configures a new process of `node`. `hosts` has the first id of each node.
    fn configure(
        &self,
        mut builder: NetworkBuilder,
        node: usize,
        hosts: &[PeerAddr],
    ) -> NetworkBuilder {
        let setup = &self.setup;
        if setup.has_data_dir(node) {
            builder = builder.with_data_dir("data");
        }
        let journal = self.journal.borrow();
        let is_first = journal.processes.iter().all(|it| it.node != node);
        match setup.bootstrap {
            // The simulator lists the first host.
            BootstrapList::OnePeer | BootstrapList::Empty => builder,
            BootstrapList::ThreePeers => {
                builder.with_bootstrap(hosts[..setup.bootstrap_peers()].to_vec())
            }
            BootstrapList::Contact if is_first => {
                builder.with_bootstrap((node > 0).then(|| hosts[0].clone()))
            }
            BootstrapList::Contact => {
                let running = self.inboxes.borrow().keys().next().copied();
                builder.with_bootstrap(running.map(|other| PeerAddr {
                    id: journal.peer_of(other),
                    ..hosts[other].clone()
                }))
            }
        }
    }
}

fn links(setup: &WorldSetup) -> Option<LinkFaults> {
    let mean = Duration::from_millis(setup.latency_ms?);
    let mut links = LinkFaults::constant(mean);
    if setup.has_jitter {
        links.latency.min = mean / 2;
        links.latency.max = 2 * mean;
    }
    Some(links)
}

/// Tells the script whether an errand has ended, or was dropped with its process.
pub(super) struct Completion(Weak<()>);

impl Completion {
    pub(super) fn is_done(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// The script of a run. After a violation it no longer waits, so that the run ends.
pub(super) struct Script {
    pub(super) run: Rc<WorldRun>,
    pub(super) control: Control,
    pub(super) outages: RefCell<BTreeMap<usize, Outage>>,
}

impl Script {
    async fn play(self, world: World) {
        let setup = &world.setup;
        for node in (0..setup.nodes.len()).filter(|_| setup.has_small_disks) {
            let mut faults = DiskFaults::default();
            faults.capacity_bytes = Some(SMALL_DISK);
            self.control.disk(&host_name(node)).set_faults(faults);
        }
        let tiny_disk = setup.tiny_disk.map(|it| self.control.disk(&host_name(it)));
        if let Some(disk) = &tiny_disk {
            disk.set_faults(DiskFaults::default().with_capacity_bytes(TINY_DISK));
        }
        for node in (0..setup.nodes.len()).filter(|_| setup.has_slow_disks) {
            self.control.disk(&host_name(node)).slow_down(DISK_SLOWDOWN);
        }
        if let Some(bandwidth) = setup.bandwidth {
            let slow = links(setup).unwrap_or_default().with_bandwidth(bandwidth);
            let last = setup.nodes.len() - 1;
            for node in 0..last {
                self.control.path(host_name(node), host_name(last), slow);
                self.control.path(host_name(last), host_name(node), slow);
            }
        }
        for node in setup.far_side.iter().filter(|_| setup.starts_partitioned) {
            self.begin_outage(*node, NodeAction::Partition, None);
        }
        let has_started = || self.run.inboxes.borrow().len() == setup.nodes.len();
        if !self.wait(Duration::from_secs(10), has_started).await {
            return self.journal().time_out("a node does not start".to_owned());
        }
        if setup.guest.is_some() {
            // The book requires that the members create the group before a guest does.
            let open = WorldStep::new(0, StepAction::Group(GroupCall::OnlineWriter));
            let opening = self.send(0, async move |process| process.perform(open).await);
            self.wait(Duration::from_secs(30), || opening.is_done())
                .await;
        }
        match setup.subject {
            Subject::Log => self.open_log().await,
            Subject::Machine => self.open_counter().await,
            _ => {}
        }
        let mut running = Vec::new();
        for step in &world.steps {
            running.extend(self.play_step(*step).await);
        }
        if let Some(disk) = &tiny_disk {
            disk.set_faults(DiskFaults::default());
        }
        match setup.subject {
            Subject::Stream => self.finish_stream(&running).await,
            Subject::Functions => self.finish_functions(&running).await,
            Subject::Log => self.finish_log(&running).await,
            Subject::Machine => self.finish_counter(world.seed, &running).await,
            _ => self.finish(world.seed, &running).await,
        }
    }

    async fn play_step(&self, step: WorldStep) -> Option<Completion> {
        if self.journal().has_failed() {
            return None;
        }
        self.control.note(&step.to_string());
        tracing::info!("step: {step}");
        let mut completion = None;
        match step.action {
            StepAction::Node(action) => {
                self.journal().coverage.reach(step.action.coverage_point());
                self.perform_node_action(step.node, action, Argument(step.argument))
                    .await;
            }
            _ => {
                completion =
                    Some(self.send(step.node, async move |process| process.perform(step).await));
            }
        }
        // A call can wait without a limit, and a fault must overlap with the next steps.
        let patience = Duration::from_secs(match step.action {
            StepAction::Group(GroupCall::Recreate) => 30,
            // The next write would end the delay that this step detects.
            StepAction::Machine(MachineCall::WaitInCrowd) => 10,
            // The next step is often the work of the new process.
            StepAction::Node(NodeAction::Shutdown) if !self.run.setup.subject.is_group() => 3,
            StepAction::Node(_) | StepAction::Stream(_) | StepAction::Function(_) => 1,
            _ => 3,
        });
        let is_done = || match &completion {
            Some(completion) => completion.is_done(),
            None => !self.outages.borrow().contains_key(&step.node),
        };
        match step.next_after_ms {
            Some(delay) => self.sleep(Duration::from_millis(delay)).await,
            None => drop(self.wait(patience, is_done).await),
        }
        completion
    }

    pub(super) fn all_nodes(&self) -> Vec<usize> {
        (0..self.run.setup.nodes.len()).collect()
    }

    pub(super) fn journal(&self) -> RefMut<'_, Journal> {
        self.run.journal.borrow_mut()
    }

    /// Runs `errand` in the process of `node`. Does nothing if the node is down.
    pub(super) fn send(
        &self,
        node: usize,
        errand: impl AsyncFnOnce(Rc<AppProcess>) + 'static,
    ) -> Completion {
        let running = Rc::new(());
        let completion = Completion(Rc::downgrade(&running));
        let errand: Errand = Box::new(|process| {
            Box::pin(async move {
                errand(process.clone()).await;
                process.check_stopped_handles();
                drop(running);
            })
        });
        if let Some(inbox) = self.run.inboxes.borrow().get(&node) {
            // The receiver is dropped only with its process.
            drop(inbox.sender.send(errand));
        }
        completion
    }

    /// Waits until `holds` returns `true`, and returns `false` if `limit` expires first.
    pub(super) async fn wait(&self, limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
        let deadline = self.control.elapsed().saturating_add(limit);
        let mut has_held = false;
        let is_over = || {
            let now = self.control.elapsed();
            self.journal().advance(now);
            self.advance_outages();
            self.restart_exited();
            has_held = holds();
            has_held || now >= deadline || self.journal().has_failed()
        };
        self.control.wait_until(is_over).await;
        has_held
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.wait(duration, || false).await;
    }

    pub(super) async fn sleep_until(&self, time: Duration) {
        let margin = Duration::from_millis(10);
        self.sleep(
            time.saturating_sub(self.control.elapsed())
                .saturating_add(margin),
        )
        .await;
    }
}
