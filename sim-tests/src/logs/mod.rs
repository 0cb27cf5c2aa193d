//! `log-chaos`: producers, consumers and a consumer group use a replicated log during faults and
//! deployments.
//!
//! The script waits until all members are ready before it injects a fault, so at most one member
//! has lost its state at any time. If the log is durable, a second fault that preserves all disks
//! may interrupt the catch-up after the first one. No run may lose an acknowledged append.

mod app;
mod ledger;

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::Mutant;
use smalti_core::groups::Storage;
use smalti_core::logs::Retention;
use smalti_sim::campaign::run_simulation;
use smalti_sim::faults::LinkFaults;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{Control, Deployment, Simulation, operation_enabled};

use self::ledger::{LogLedger, LogPhase};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `log-chaos`.
pub struct LogChaos;

/// The deployment whose replicas store the log.
const MEMBERS: &str = "member";
/// The deployment that consumes the log without storing it, and its only host.
const READERS: &str = "reader";
const READER: &str = "reader-0";

const SECOND: Duration = Duration::from_secs(1);
/// The number of faults per run, without those that interrupt a catch-up.
const FAULTS: usize = 3;
/// The time limit for each liveness check.
const LIVENESS_LIMIT: Duration = Duration::from_secs(30);

const COPIED: &str = "a new member copied the events before a snapshot";
const TRIMMED: &str = "a consumer missed messages that retention had removed";
const SWITCHED: &str = "a consumer continued at another member";
const RESUMED: &str = "a consumer restarted from its stored position";
const REDELIVERED: &str = "a message was delivered to a worker again";
const DEAD_LETTER: &str = "a message became a dead letter";
const DUPLICATE: &str = "the log ignored a duplicate append";

impl Scenario for LogChaos {
    fn name(&self) -> &'static str {
        "log-chaos"
    }

    fn description(&self) -> &'static str {
        "a log survives faults, deployments and trimming; no message is lost or duplicated"
    }

    fn nodes(&self) -> Nodes {
        Nodes {
            default: 3,
            min: 3,
            max: 5,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[
            COPIED,
            TRIMMED,
            SWITCHED,
            RESUMED,
            REDELIVERED,
            DEAD_LETTER,
            DUPLICATE,
        ]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let members = options.nodes(self.nodes()) as usize;
        let setup = LogSetup::random(&mut streams.stream("setup"), members);
        let run = LogRun {
            seed,
            setup,
            mutant: options.mutant,
            rng: Rc::new(RefCell::new(streams.stream("workload"))),
            ledger: Rc::default(),
        };
        Outcome {
            generated: vec![format!("{setup:?}")],
            ..run_simulation(run.simulation(), options)
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct LogSetup {
    members: usize,
    storage: Storage,
    has_real_stores: bool,
    retention: Retention,
    /// The snapshot interval and the log window, or `None` for the production settings.
    compaction: Option<(u64, u64)>,
    latency: Duration,
}

impl LogSetup {
    fn random(rng: &mut ChaCha8Rng, members: usize) -> Self {
        let storage = pick(rng, &[Storage::InMemory, Storage::Durable]);
        // Each limit retains the messages of a few seconds, which is less than the longest faults.
        let unlimited = Retention::default();
        let retentions = [
            unlimited,
            unlimited,
            unlimited.max_messages(20),
            unlimited.max_bytes(64 << 10),
            unlimited.max_age(3 * SECOND),
        ];
        let compaction = (pick(rng, &[8, 32, 64]), pick(rng, &[0, 4, 32]));
        Self {
            members,
            storage,
            has_real_stores: storage == Storage::Durable && chance(rng, 200_000),
            retention: pick(rng, &retentions),
            compaction: chance(rng, 800_000).then_some(compaction),
            latency: between(rng, SECOND / 200, SECOND / 100),
        }
    }

    fn trims(&self) -> bool {
        self.retention != Retention::default()
    }
}

fn pick<T: Clone>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len() as u64) as usize].clone()
}

/// A fault or a deployment operation. A `String` field is the affected host.
#[derive(Debug)]
enum LogFault {
    Crash(String),
    /// Crashes all members of a durable log simultaneously.
    PowerCut,
    LoseDisk(String),
    /// Partitions the host from all other members. The reader can still reach a partitioned member.
    Partition(String),
    Pause(String),
    /// Sets the wall clock of a member ahead by an hour, and corrects it later.
    ClockJump(String),
    RollingRestart,
    /// Replaces the members one at a time with nodes that have empty disks.
    Replace {
        calls_leave: bool,
    },
}

/// The state that the hosts and the script of one run share.
#[derive(Clone)]
struct LogRun {
    seed: u64,
    setup: LogSetup,
    mutant: Option<Mutant>,
    /// The source of the applications' random choices.
    rng: Rc<RefCell<ChaCha8Rng>>,
    ledger: Rc<RefCell<LogLedger>>,
}

impl LogRun {
    fn ledger(&self) -> RefMut<'_, LogLedger> {
        self.ledger.borrow_mut()
    }

    fn simulation(self) -> Simulation {
        let (setup, member, reader) = (self.setup, self.clone(), self.clone());
        let mut members = Deployment::new(MEMBERS, move |network, replica| {
            member.clone().member(network, replica)
        })
        .replicas(setup.members)
        .max_hosts(setup.members * (FAULTS + 1))
        .configure(|builder, _| builder.with_bootstrap_wait(Duration::ZERO))
        .dns_cache(SECOND)
        .probe_period(SECOND / 4)
        .progress_deadline(LIVENESS_LIMIT);
        if setup.storage == Storage::Durable {
            members = members.with_disks();
        }
        let readers = Deployment::new(READERS, move |network, _| reader.clone().reader(network))
            .replicas(1)
            .max_hosts(1)
            .bootstrap(MEMBERS)
            .dns_cache(SECOND);
        let mut simulation = Simulation::new(self.seed)
            .without_tokio_timers()
            .duration(600 * SECOND)
            .deployment(members)
            .deployment(readers);
        if setup.compaction.is_none() {
            simulation = simulation.with_production_settings();
        }
        if setup.has_real_stores {
            simulation = simulation.with_real_stores();
        }
        simulation.script(move |control| self.clone().script(control))
    }

    async fn script(self, control: Control) {
        let members = control.deployment(MEMBERS);
        control.links(LinkFaults::constant(self.setup.latency));
        members.ready().await.expect("the log should be created");
        for number in 0..FAULTS {
            // Each fault has its own random stream, so that shrinking can skip one fault without
            // changing the others.
            let rng = &mut Streams::new(self.seed).stream(&format!("fault {number}"));
            control.sleep(between(rng, SECOND, 3 * SECOND)).await;
            let fault = self.random_fault(rng, &members.replicas());
            self.inject_if_enabled(&control, fault, rng).await;
            if self.setup.storage == Storage::Durable && chance(rng, 600_000) {
                control.sleep(between(rng, SECOND / 10, SECOND)).await;
                let member = pick(rng, &members.replicas());
                let fault = match below(rng, 4) {
                    0 => LogFault::Crash(member),
                    1 => LogFault::Partition(member),
                    _ => LogFault::PowerCut,
                };
                self.inject_if_enabled(&control, fault, rng).await;
            }
            members.ready().await.expect("the members should recover");
        }
        self.check_liveness(&control, &members.replicas()).await;
    }

    fn random_fault(&self, rng: &mut ChaCha8Rng, members: &[String]) -> LogFault {
        let member = pick(rng, members);
        let host = match chance(rng, 250_000) {
            true => READER.to_owned(),
            false => member.clone(),
        };
        let is_durable = self.setup.storage == Storage::Durable;
        match below(rng, if is_durable { 13 } else { 9 }) {
            0 | 1 => LogFault::Crash(host),
            2 | 3 => LogFault::Partition(host),
            4 => LogFault::Pause(host),
            5 => LogFault::ClockJump(member),
            6 => LogFault::RollingRestart,
            7 => LogFault::Replace { calls_leave: false },
            8 => LogFault::Replace { calls_leave: true },
            9 => LogFault::LoseDisk(member),
            _ => LogFault::PowerCut,
        }
    }

    /// Injects `fault` for a random duration, unless shrinking has disabled it.
    async fn inject_if_enabled(&self, control: &Control, fault: LogFault, rng: &mut ChaCha8Rng) {
        let longest = pick(rng, &[1, 4, 8]) * SECOND;
        let duration = between(rng, SECOND / 10, longest);
        if operation_enabled(format_args!("{fault:?} ({duration:.1?})")) {
            self.inject(control, fault, duration).await;
        }
    }

    /// Injects `fault` and ends it after `duration`. A deployment operation ignores `duration`.
    async fn inject(&self, control: &Control, fault: LogFault, duration: Duration) {
        const HOUR_MICROS: i64 = 3_600_000_000;
        let members = control.deployment(MEMBERS);
        match fault {
            LogFault::Crash(host) => {
                let owner = control.deployment(if host == READER { READERS } else { MEMBERS });
                owner.crash_loop(&host, 1, duration, Duration::ZERO).await;
            }
            LogFault::PowerCut => {
                members.kill(members.replicas());
                control.sleep(duration).await;
                members.start(members.replicas());
            }
            LogFault::LoseDisk(host) => {
                self.ledger().disks.remove(&host);
                members.lose_disks(host, duration).await;
            }
            LogFault::Partition(host) => {
                let mut others = members.replicas();
                others.retain(|other| *other != host);
                control.partition(host, others);
                control.sleep(duration).await;
                control.repair_all();
            }
            LogFault::Pause(host) => {
                control.pause(host.as_str());
                control.sleep(duration).await;
                control.resume(host);
            }
            LogFault::ClockJump(host) => {
                control.jump(host.as_str(), HOUR_MICROS);
                control.sleep(duration).await;
                control.jump(host, -HOUR_MICROS);
            }
            LogFault::RollingRestart => {
                let result = members.rolling_update().await;
                result.expect("a restarted member should become ready");
            }
            LogFault::Replace { calls_leave } => {
                self.ledger().calls_leave = calls_leave;
                let result = members.surge_update().await;
                result.expect("a new member should become ready");
                self.ledger().calls_leave = false;
            }
        }
    }

    /// Checks that all workers receive messages, and that all consumers reach the end of the log.
    async fn check_liveness(&self, control: &Control, members: &[String]) {
        self.ledger().served.clear();
        self.eventually(control, "every worker receives a message", |ledger| {
            members.iter().all(|host| ledger.served.contains(host))
        })
        .await;

        self.ledger().phase = LogPhase::Stopping;
        self.eventually(control, "all appends complete", |ledger| {
            ledger.stopped_producers == members.len()
        })
        .await;

        self.ledger().phase = LogPhase::Auditing;
        let mut consumers = vec![READER.to_owned()];
        consumers.extend_from_slice(members);
        consumers.extend(members.iter().map(String::as_str).map(app::auditor));
        self.eventually(control, "all consumers reach the end", |ledger| {
            let progress = |name: &String| ledger.progress.get(name).copied();
            ledger.end.is_some() && consumers.iter().all(|name| progress(name) == ledger.end)
        })
        .await;
    }

    /// Waits until `holds` returns `true`. After a timeout, fails with the progress of the run.
    async fn eventually(&self, control: &Control, goal: &str, holds: impl Fn(&LogLedger) -> bool) {
        let deadline = control.elapsed() + LIVENESS_LIMIT;
        let is_over = || holds(&self.ledger()) || control.elapsed() >= deadline;
        control.wait_until(is_over).await;
        let ledger = self.ledger();
        assert!(holds(&ledger), "timeout: {goal}; {}", ledger.describe());
    }
}
