//! `collections-chaos`: hosts write, read and follow collections under network, clock and process
//! faults.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand_chacha::ChaCha8Rng;
use smalti_core::NetworkBuilder;
use smalti_core::groups::{ConsensusConfig, Storage, WriteKey};
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{Control, Simulation};

use super::contents::{Decision, List, NumberSet, Numbers, Queue, Value};
use super::part::{CollectionWorkload, workload};
use super::world::{COVERAGE_POINTS, CollectionSetting, DURABLE, GUARDED, RunContext, VOLATILE};
use crate::cluster::{Findings, name, observe, random_faults};
use crate::groups::randomize_catch_up;
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `collections-chaos`.
pub struct CollectionsChaos;

const HOSTS: Nodes = Nodes {
    default: 5,
    min: 2,
    max: 8,
};

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(40);
/// The maximum time until dead links are detected and redial backoffs have expired.
const GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The time limit, after the grace period, for all hosts to complete a write and a read and to
/// converge. The limit covers ten election timeouts plus the rediscovery of hosts that were
/// unreachable.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The range of durations of the initial partition.
const PARTITION_DURATION: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(25));

/// The collections of a run.
type Workloads = Rc<Vec<Rc<dyn CollectionWorkload>>>;

/// Creates the workload for one collection.
type WorkloadFactory = fn(&RunContext) -> Rc<dyn CollectionWorkload>;

/// The parameters generated from the seed.
struct RunParameters {
    hosts: usize,
    setting: CollectionSetting,
    plan: FaultPlan,
    /// The initial partition, as a count `n` and a duration. The first `n` hosts are separated from
    /// the others.
    partition: Option<(usize, Duration)>,
    kinds: Vec<WorkloadFactory>,
}

impl RunParameters {
    fn new(seed: u64, options: &Options) -> Self {
        let streams = Streams::new(seed);
        let mut rng = streams.stream("collections");
        let most = options.nodes(HOSTS) as usize;
        let hosts = if options.nodes.is_some() {
            most
        } else {
            4 + below(&mut rng, 2) as usize
        };
        // One or two hosts only read.
        let readers = (1 + below(&mut rng, 2) as usize).min(hosts - 1);
        let writers = hosts - readers;
        let storage = if chance(&mut rng, 500_000) {
            Storage::Durable
        } else {
            Storage::InMemory
        };
        let is_partitioned = chance(&mut rng, 200_000);
        let partition = is_partitioned.then(|| {
            let first = 1 + below(&mut rng, writers as u64) as usize;
            (
                first.min(hosts - 1),
                between(&mut rng, PARTITION_DURATION.0, PARTITION_DURATION.1),
            )
        });
        let mut config = ConsensusConfig::default()
            .with_snapshot_interval([8, 64, 16_384][below(&mut rng, 3) as usize])
            .with_log_window([4, 64, 16_384][below(&mut rng, 3) as usize]);
        randomize_catch_up(&mut config, &streams);
        let setting = CollectionSetting {
            config,
            storage,
            writers,
            // A separate random stream ensures that this choice does not affect the other values.
            write_secret: chance(&mut streams.stream("who may write"), 500_000)
                .then(|| WriteKey::from_bytes([1; 32])),
            pace: between(
                &mut rng,
                Duration::from_millis(50),
                Duration::from_millis(500),
            ),
            command_timeout: between(&mut rng, Duration::from_secs(1), Duration::from_secs(10)),
            swaps: chance(&mut rng, 300_000),
            capacities: chance(&mut rng, 500_000),
        };
        Self {
            hosts,
            plan: plan_for(&setting, &streams),
            setting,
            partition,
            kinds: random_kinds(&mut rng),
        }
    }
}

/// Picks one to three kinds of collections.
fn random_kinds(rng: &mut ChaCha8Rng) -> Vec<WorkloadFactory> {
    let mut kinds: Vec<WorkloadFactory> = vec![
        workload::<Numbers>,
        workload::<Value>,
        workload::<Decision>,
        workload::<List>,
        workload::<Queue>,
        workload::<NumberSet>,
    ];
    let count = 1 + below(rng, 3) as usize;
    while kinds.len() > count {
        kinds.remove(below(rng, kinds.len() as u64) as usize);
    }
    kinds
}

/// Generates faults that leave a majority of each collection's members alive.
///
/// A writer without a disk returns from a crash as a new member, so too many crashes would
/// permanently lose the quorum. For in-memory collections, the plan therefore crashes and pauses
/// only readers.
fn plan_for(setting: &CollectionSetting, streams: &Streams) -> FaultPlan {
    let mut plan = random_faults(streams);
    if setting.storage == Storage::InMemory && plan.crashes.is_some() {
        plan.spared = setting.writers as u32;
    }
    plan
}

impl Scenario for CollectionsChaos {
    fn name(&self) -> &'static str {
        "collections-chaos"
    }

    fn description(&self) -> &'static str {
        "collections retain acknowledged writes, and all writers and readers see one history"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        COVERAGE_POINTS
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let parameters = RunParameters::new(seed, options);
        let findings = Findings::default();
        let world = RunContext::new(seed, parameters.setting.clone(), findings.clone());
        let workloads: Workloads =
            Rc::new(parameters.kinds.iter().map(|kind| kind(&world)).collect());
        let storage = parameters.setting.storage;
        world.reach(match storage {
            Storage::Durable => DURABLE,
            Storage::InMemory => VOLATILE,
            _ => unreachable!("the test must handle the new variant"),
        });
        if parameters.setting.write_secret.is_some() {
            world.reach(GUARDED);
        }
        let generated = vec![
            format!(
                "{} hosts, initial partition: {:?}",
                parameters.hosts, parameters.partition
            ),
            format!("{:?}", parameters.plan),
            format!("{:?}", parameters.setting),
        ];
        let mut simulation = Simulation::new(seed)
            .without_tokio_timers()
            .faults(parameters.plan.clone())
            .faults_until(FAULT_PHASE)
            .duration(FAULT_PHASE + GRACE_PERIOD + CONVERGENCE_TIMEOUT * 2);
        // Without a bootstrap list, each side of the partition creates its own generation.
        if parameters.partition.is_some() {
            simulation = simulation.without_bootstrap();
        }
        for host in 0..parameters.hosts {
            let (world, workloads) = (world.clone(), workloads.clone());
            let configure = move |builder: NetworkBuilder| match storage {
                Storage::Durable => builder.with_data_dir("data"),
                Storage::InMemory => builder,
                _ => unreachable!("the test must handle the new variant"),
            };
            let name = name(host);
            simulation = simulation.service_with(&name, configure, move |network| {
                let (boot, workloads) = (world.begin_boot(), workloads.clone());
                async move {
                    let all = workloads
                        .iter()
                        .map(|part| part.run_host(host, boot, network.clone()));
                    try_join_all(all).await?;
                    Ok(())
                }
            });
        }
        let (script_findings, hosts, partition, script_world) = (
            findings.clone(),
            parameters.hosts,
            parameters.partition,
            world.clone(),
        );
        let simulation = simulation.script(move |control| {
            let (world, workloads, findings) = (
                script_world.clone(),
                workloads.clone(),
                script_findings.clone(),
            );
            async move {
                let run = CollectionsRun {
                    control,
                    world,
                    workloads,
                };
                findings.conclude(run.script(hosts, partition).await);
                findings.measure(run.world.totals());
                for part in &*run.workloads {
                    findings.measure(part.totals());
                }
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

/// The state of the script of a run.
struct CollectionsRun {
    control: Control,
    world: RunContext,
    workloads: Workloads,
}

impl CollectionsRun {
    async fn script(
        &self,
        hosts: usize,
        partition: Option<(usize, Duration)>,
    ) -> Result<(), String> {
        if let Some((first, duration)) = partition {
            let names: Vec<_> = (0..hosts).map(name).collect();
            let (one, other) = names.split_at(first);
            self.control.partition(one, other);
            self.wait(duration, || false).await;
            self.control.repair(one, other);
        }
        let rest = FAULT_PHASE.saturating_sub(self.control.elapsed());
        self.wait(rest, || false).await;
        self.control.repair_all();
        self.wait(GRACE_PERIOD, || false).await;
        self.world.settle();
        let unsettled_reason = || {
            self.workloads
                .iter()
                .try_for_each(|part| part.check_converged(hosts))
                .err()
        };
        self.wait(CONVERGENCE_TIMEOUT, || unsettled_reason().is_none())
            .await;
        if let Some(failure) = self.world.failure() {
            return Err(failure);
        }
        if let Some(cause) = unsettled_reason() {
            return Err(format!(
                "{CONVERGENCE_TIMEOUT:?} after the last fault: {cause}"
            ));
        }
        self.workloads.iter().try_for_each(|part| part.validate())
    }

    /// Updates the workloads' time until `holds` returns `true`, `limit` has elapsed, or a failure
    /// is recorded.
    async fn wait(&self, limit: Duration, mut holds: impl FnMut() -> bool) {
        let until = self.control.elapsed() + limit;
        self.control
            .wait_until(|| {
                let now = self.control.elapsed();
                self.world.tick(now);
                self.workloads.iter().for_each(|part| part.tick());
                holds() || now >= until || self.world.failure().is_some()
            })
            .await;
    }
}
