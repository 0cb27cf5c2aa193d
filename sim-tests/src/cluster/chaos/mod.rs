//! `streams-chaos`: producers and consumers are repeatedly created and dropped while all kinds of
//! faults are injected. Consumers also stall, wait for a free slot at a producer, and switch
//! producers. The last phase runs [short-lived](short_lived) producers and consumers.

mod apps;
mod board;
mod edges;
mod short_lived;

use std::time::Duration;

use rand::Rng;
use smalti_sim::faults::LinkFaults;
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{Control, Simulation};

use self::apps::Application;
use self::board::ChaosTracker;
use self::short_lived::ShortLived;
use super::{Findings, HOSTS, name, observe, random_config, random_faults};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `streams-chaos`.
pub struct StreamsChaos;

/// The duration of the phase with faults and application churn.
const FAULT_PHASE: Duration = Duration::from_secs(40);
/// The maximum time until a dead connection is detected.
const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The time limit for the expected subscriptions to be established after the faults.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of final readings that each producer then sends, all of which must arrive.
const LAST_READINGS: u64 = 200;
/// The time limit for the final readings to arrive.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The subscriptions that are expected at the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Every consumer subscribes to every producer.
    All,
    /// Each producer admits at most this many consumers.
    FewSlots(usize),
    /// Each consumer subscribes to this many of its preferred producers.
    FewProducers(usize),
}

/// The stream parameters generated from the seed.
#[derive(Clone, Debug)]
struct StreamsSetup {
    producers: usize,
    consumers: usize,
    mode: Mode,
    /// The mean time between two readings.
    pace: Duration,
    /// The payload length of a reading in bytes. The encoded reading is slightly longer.
    len: usize,
    /// The capacity of the queues at both ends.
    buffer: usize,
    disconnect_lagging: bool,
    /// The egress limit in bytes per second.
    max_egress: Option<u64>,
    /// Whether every second consumer filters the readings.
    criteria: bool,
    /// Whether consumers occasionally pause reading.
    stalls: bool,
}

impl StreamsSetup {
    fn generate(rng: &mut impl Rng, hosts: usize) -> Self {
        let producers = 2 + below(rng, 2) as usize;
        let consumers = hosts - producers;
        let mode = match below(rng, 3) {
            0 => Mode::All,
            1 => Mode::FewSlots(1 + below(rng, consumers as u64) as usize),
            _ => Mode::FewProducers(1 + below(rng, producers as u64 - 1) as usize),
        };
        let pace = between(rng, Duration::from_millis(2), Duration::from_millis(40));
        let len = 100 + below(rng, 3_000) as usize;
        // The limit covers the average send rate, but not bursts.
        let needed = 2 * len as u64 * 1_000_000 / pace.as_micros() as u64;
        Self {
            producers,
            consumers,
            mode,
            pace,
            len,
            buffer: 1 + below(rng, 100) as usize,
            disconnect_lagging: chance(rng, 700_000),
            max_egress: chance(rng, 300_000).then(|| needed.max(10_000)),
            criteria: chance(rng, 500_000),
            stalls: chance(rng, 600_000),
        }
    }
}

impl Scenario for StreamsChaos {
    fn name(&self) -> &'static str {
        "streams-chaos"
    }

    fn description(&self) -> &'static str {
        "producers and consumers are created and dropped; every gap is reported with its size"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        board::COVERAGE_POINTS
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let hosts = options.nodes(HOSTS) as usize;
        let (plan, config) = (random_faults(&streams), random_config(&streams));
        let setup = StreamsSetup::generate(&mut streams.stream("setup"), hosts);
        let generated = vec![
            format!("{plan:?}"),
            format!("{config:?}"),
            format!("{setup:?}"),
        ];
        let findings = Findings::default();
        let board = ChaosTracker::new(setup.clone(), findings.clone());
        let short_lived = ShortLived::new(&setup, &streams, findings.clone());
        // Hosts need stable keys, because the checker identifies a producer by its node id across
        // restarts.
        let mut simulation = Simulation::new(seed)
            .without_tokio_timers()
            .with_stable_keys()
            .faults(plan)
            .faults_until(FAULT_PHASE)
            .duration(
                FAULT_PHASE
                    + GRACE_PERIOD
                    + SUBSCRIBE_TIMEOUT
                    + DELIVERY_TIMEOUT * 2
                    + short_lived::DURATION_MAX,
            );
        for host in 0..hosts {
            let config = config.clone();
            let configure =
                move |builder: smalti_core::NetworkBuilder| builder.with_discovery(config.clone());
            let name = name(host);
            let app = Application::new(&board, &streams, host);
            let short_lived = short_lived.clone();
            simulation = simulation.service_with(&name, configure, move |network| {
                let (app, short_lived) = (app.clone(), short_lived.clone());
                async move {
                    tokio::select! {
                        biased;
                        () = short_lived.started() => short_lived.run(host, network).await,
                        result = app.run(host, network.clone()) => result,
                    }
                }
            });
        }
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let (board, findings) = (board.clone(), script_findings.clone());
            let short_lived = short_lived.clone();
            async move {
                let phases = async {
                    script(&control, &board, &findings).await?;
                    short_lived.script(&control).await
                };
                findings.conclude(phases.await);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

async fn script(
    control: &Control,
    board: &ChaosTracker,
    findings: &Findings,
) -> Result<(), String> {
    control.sleep(FAULT_PHASE).await;
    control.repair_all();
    // Packet loss and reordering reduce the throughput of QUIC below what the applications need.
    control.links(LinkFaults::default());
    board.end_churn();
    control.sleep(GRACE_PERIOD).await;
    let faults_ended = control.elapsed();
    while let Err(cause) = board.check_subscriptions() {
        if control.elapsed() > faults_ended + SUBSCRIBE_TIMEOUT {
            return Err(format!(
                "{SUBSCRIBE_TIMEOUT:?} after the last fault: {cause}"
            ));
        }
        control.sleep(POLL_INTERVAL).await;
    }
    board.finish(LAST_READINGS);
    let finished = control.elapsed();
    while let Err(cause) = board.all_received() {
        if control.elapsed() > finished + DELIVERY_TIMEOUT {
            return Err(format!(
                "{DELIVERY_TIMEOUT:?} after the subscriptions settled: {cause}"
            ));
        }
        control.sleep(POLL_INTERVAL).await;
    }
    findings.measure(board.totals());
    Ok(())
}
