//! The script, which restarts, scales and fails the nodes, one disruption at a time.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_sim::faults::LinkFaults;
use smalti_sim::rng::{Streams, between, chance};
use smalti_sim::{Control, NotReady};

use super::deadlines::ServerFailure;
use super::run::{AvailabilityRun, LoadState};
use super::setup::{Disruption, NodeFault, Service, Victim};
use super::{ANCHOR, CLIENTS, SECOND, SERVERS, VISITOR};
use crate::system::pick;

/// The time within which the last operations must end. It exceeds every deadline.
const DRAIN_LIMIT: Duration = Duration::from_secs(35);

struct Disruptor {
    run: AvailabilityRun,
    control: Control,
    links: LinkFaults,
}

pub(super) async fn script(run: AvailabilityRun, control: Control) {
    let control = run.control.get_or_init(|| control).clone();
    let links = LinkFaults::default().with_latency(run.setup.latency);
    control.links(links);
    let disruptor = Disruptor {
        run,
        control,
        links,
    };
    if let Err(error) = disruptor.disrupt().await {
        panic!("{error}");
    }
}

impl Disruptor {
    async fn disrupt(&self) -> Result<(), NotReady> {
        let Self { run, control, .. } = self;
        let rng = &mut Streams::new(run.setup.seed).stream("disruptions");
        self.change(async { Ok(()) }).await?;
        control.deployment(CLIENTS).ready().await?;
        control.sleep(SECOND).await;
        run.load.set(LoadState::Running);
        for disruption in &run.setup.disruptions {
            let calm = between(rng, Duration::ZERO, run.setup.pace);
            control.sleep(calm).await;
            control.note(&format!("{disruption:?}"));
            let hits_visitor = matches!(
                disruption,
                Disruption::Fault {
                    victim: Victim::Visitor,
                    ..
                }
            );
            // No node can find a peer while a shared DNS cache lists only stopped servers.
            let may_restart = !hits_visitor && !run.setup.shares_dns_cache;
            let delay = between(rng, Duration::ZERO, 4 * SECOND);
            let restarts_visitor = chance(rng, 300_000) && may_restart;
            let restart = async {
                if restarts_visitor {
                    control.sleep(delay).await;
                    let clients = control.deployment(CLIENTS);
                    clients.evict(VISITOR, Duration::ZERO).await;
                }
            };
            let perform = self.perform(*disruption, rng);
            futures_util::future::join(perform, restart).await.0?;
        }
        control.sleep(SECOND + run.setup.pace / 2).await;
        run.load.set(LoadState::Over);
        if run.setup.uses(Service::Leases) {
            // Each process checks its lease when its next request is due.
            control.sleep(run.setup.pace).await;
        }
        let deadline = control.elapsed() + DRAIN_LIMIT;
        let is_over = || run.pending().is_empty() || control.elapsed() >= deadline;
        control.wait_until(is_over).await;
        let pending = run.pending();
        assert!(pending.is_empty(), "operations do not end: {pending:?}");
        Ok(())
    }

    async fn perform(&self, disruption: Disruption, rng: &mut ChaCha8Rng) -> Result<(), NotReady> {
        let servers = self.control.deployment(SERVERS);
        match disruption {
            Disruption::RollingRestart => self.change(servers.rolling_update()).await,
            Disruption::SurgeUpdate => self.change(servers.surge_update()).await,
            Disruption::BlueGreenUpdate => self.change(servers.blue_green_update()).await,
            Disruption::Scale(count) => {
                let scale = async {
                    servers.scale_to(count).await;
                    Ok(())
                };
                self.change(scale).await
            }
            Disruption::Fault {
                victim: Victim::Visitor,
                fault,
                lasts,
            } => {
                self.inject(VISITOR, fault);
                self.control.sleep(lasts).await;
                self.repair(CLIENTS, VISITOR, fault);
                Ok(())
            }
            Disruption::Fault {
                victim,
                fault,
                lasts,
            } => {
                let mut hosts = servers.replicas();
                let leads = |host: &String| !self.run.led_by(host).is_empty();
                if victim == Victim::Leader && hosts.iter().any(leads) {
                    hosts.retain(leads);
                }
                let host = pick(rng, &hosts);
                self.fail_server(&host, fault, lasts).await
            }
        }
    }

    async fn fail_server(
        &self,
        host: &str,
        fault: NodeFault,
        lasts: Duration,
    ) -> Result<(), NotReady> {
        let now = self.control.elapsed();
        let failure = ServerFailure {
            host: host.to_owned(),
            period: now..now + lasts,
            led: self.run.led_by(host),
        };
        self.run.deadlines.borrow_mut().record_failure(failure);
        self.inject(host, fault);
        self.control.sleep(lasts).await;
        let repair = async {
            self.repair(SERVERS, host, fault);
            if fault != NodeFault::Crash {
                // The server has stayed ready, so no probe shows when it has reconnected.
                self.control.sleep(10 * SECOND).await;
            }
            Ok(())
        };
        self.change(repair).await
    }

    /// Performs an operation in which servers start or stop, and waits until all are ready.
    async fn change(
        &self,
        operation: impl Future<Output = Result<(), NotReady>>,
    ) -> Result<(), NotReady> {
        let Self { run, control, .. } = self;
        run.deadlines.borrow_mut().begin_change(control.elapsed());
        operation.await?;
        control.deployment(SERVERS).ready().await?;
        run.deadlines.borrow_mut().end_change(control.elapsed());
        Ok(())
    }

    fn inject(&self, host: &str, fault: NodeFault) {
        let control = &self.control;
        self.run.faulty.borrow_mut().insert(host.to_owned());
        match fault {
            NodeFault::Crash if host == VISITOR => control.deployment(CLIENTS).kill(host),
            NodeFault::Crash => control.deployment(SERVERS).kill(host),
            NodeFault::Pause => control.pause(host),
            NodeFault::Partition => control.partition(host, self.others(host)),
            NodeFault::SlowCpu => control.slow_node(host, SECOND / 20),
            NodeFault::LossyPaths => self.set_paths(host, self.links.with_loss_ppm(500_000)),
        }
    }

    fn repair(&self, deployment: &str, host: &str, fault: NodeFault) {
        let control = &self.control;
        match fault {
            NodeFault::Crash => control.deployment(deployment).start(host),
            NodeFault::Pause => control.resume(host),
            NodeFault::Partition => control.repair_all(),
            NodeFault::SlowCpu => control.slow_node(host, Duration::ZERO),
            NodeFault::LossyPaths => self.set_paths(host, self.links),
        }
    }

    fn others(&self, host: &str) -> Vec<String> {
        let mut hosts = self.control.deployment(SERVERS).replicas();
        hosts.extend([ANCHOR, VISITOR].map(str::to_owned));
        hosts.retain(|other| other != host);
        hosts
    }

    fn set_paths(&self, host: &str, links: LinkFaults) {
        self.control.path(host, self.others(host), links);
        self.control.path(self.others(host), host, links);
    }
}
