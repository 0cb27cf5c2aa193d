//! `streams-deliver`: several producers and many consumers run under faults. No message may be
//! duplicated, reordered, or lost without a report.

use std::time::Duration;

use smalti_sim::rng::{Streams, below, between};
use smalti_sim::{Control, Simulation};

use super::readings::{DeliveryTracker, MISSED, NEXT_BOOT, RESUBSCRIBED};
use super::{Findings, HOSTS, name, observe, random_config, random_faults};
use crate::{Nodes, Options, Outcome, Scenario};

/// The scenario `streams-deliver`.
pub struct Deliver;

/// The duration of the fault phase.
const FAULT_PHASE: Duration = Duration::from_secs(40);
/// The time limit for all consumers to subscribe to all producers after the faults.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of final readings that each producer then sends, all of which must arrive.
const LAST_READINGS: u64 = 200;
/// The time limit for the final readings to arrive.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum time until a dead connection is detected.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

impl Scenario for Deliver {
    fn name(&self) -> &'static str {
        "streams-deliver"
    }

    fn description(&self) -> &'static str {
        "consumers receive messages in order and at most once, and every gap is reported"
    }

    fn nodes(&self) -> Nodes {
        HOSTS
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[MISSED, RESUBSCRIBED, NEXT_BOOT]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let streams = Streams::new(seed);
        let hosts = options.nodes(HOSTS) as usize;
        let (plan, config) = (random_faults(&streams), random_config(&streams));
        let mut rng = streams.stream("roles");
        let producers = 2 + below(&mut rng, 2) as usize;
        let pace = between(
            &mut rng,
            Duration::from_millis(1),
            Duration::from_millis(50),
        );
        let generated = vec![
            format!("{plan:?}"),
            format!("{config:?}"),
            format!("{producers} producers, each sending a reading every {pace:?}"),
        ];
        let (tracker, findings) = (DeliveryTracker::new(pace), Findings::default());
        // Hosts need stable keys, because the checker identifies a producer by its node id across
        // restarts.
        let mut simulation = Simulation::new(seed)
            .without_tokio_timers()
            .with_stable_keys()
            .faults(plan)
            .faults_until(FAULT_PHASE)
            .duration(FAULT_PHASE + GRACE_PERIOD + SUBSCRIBE_TIMEOUT + DELIVERY_TIMEOUT * 2);
        for host in 0..hosts {
            let (tracker, config, findings) = (tracker.clone(), config.clone(), findings.clone());
            let configure =
                move |builder: smalti_core::NetworkBuilder| builder.with_discovery(config.clone());
            let name = name(host);
            simulation = if host < producers {
                simulation.service_with(&name, configure, move |network| {
                    tracker.clone().produce(network)
                })
            } else {
                simulation.service_with(&name, configure, move |network| {
                    tracker.clone().consume(network, findings.clone())
                })
            };
        }
        let script_findings = findings.clone();
        let simulation = simulation.script(move |control| {
            let (tracker, findings) = (tracker.clone(), script_findings.clone());
            async move {
                let result = script(producers, hosts - producers, &control, &tracker, &findings);
                findings.conclude(result.await);
            }
        });
        observe(simulation, generated, &findings, options)
    }
}

async fn script(
    producers: usize,
    consumers: usize,
    control: &Control,
    tracker: &DeliveryTracker,
    findings: &Findings,
) -> Result<(), String> {
    control.sleep(FAULT_PHASE).await;
    control.repair_all();
    control.sleep(GRACE_PERIOD).await;
    let faults_ended = control.elapsed();
    while let Err(cause) = tracker.all_subscribed(producers, consumers) {
        if control.elapsed() > faults_ended + SUBSCRIBE_TIMEOUT {
            return Err(format!(
                "{SUBSCRIBE_TIMEOUT:?} after the last fault: {cause}"
            ));
        }
        control.sleep(POLL_INTERVAL).await;
    }
    tracker.finish(LAST_READINGS);
    let finished = control.elapsed();
    while let Err(cause) = tracker.all_received() {
        if control.elapsed() > finished + DELIVERY_TIMEOUT {
            return Err(format!(
                "{DELIVERY_TIMEOUT:?} after all consumers subscribed: {cause}"
            ));
        }
        control.sleep(POLL_INTERVAL).await;
    }
    let (readings, missing) = tracker.totals();
    findings.measure(format!(
        "{readings} readings received, {missing} reported as missing"
    ));
    Ok(())
}
