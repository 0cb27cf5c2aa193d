//! `calls-chaos` and `leases-chaos`: nodes compete for workers and locks while hosts fail.
//!
//! Both scenarios check safety throughout the run, and liveness and fairness after the last fault.

mod calls;
mod leases;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::sync::IgnorePoison;
use smalti_core::Network;
use smalti_sim::campaign::Simulated;
use smalti_sim::faults::LinkFaults;
use smalti_sim::rng::{below, between};
use smalti_sim::{AppResult, Control, Simulation, sleep};

type Scenario = Simulated<fn(u64) -> Simulation>;

/// The scenario `calls-chaos`.
pub static CALLS_CHAOS: Scenario = Simulated::new(
    "calls-chaos",
    "calls and jobs compete for slow and failing workers; nothing runs twice, and no worker idles",
    calls::simulation,
);

/// The scenario `leases-chaos`.
pub static LEASES_CHAOS: Scenario = Simulated::new(
    "leases-chaos",
    "nodes compete for a lock; holders never overlap, turns are fair, and dead holders expire",
    leases::simulation,
);

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// State that the hosts and the script of one run share.
#[derive(Default)]
struct Shared<T>(Arc<Mutex<T>>);

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().ignore_poison()
    }
}

/// The phases of the hosts' processes.
#[derive(Default)]
struct Lifecycle {
    ready: BTreeSet<usize>,
    /// The hosts that have received SIGTERM and have not exited yet.
    stopping: BTreeSet<usize>,
    /// The host whose clocks are wrong because it is suspended.
    suspended: Option<usize>,
}

impl Shared<Lifecycle> {
    /// Marks the host as ready, and shuts its node down when the script redeploys the host.
    async fn run_until_stopped(&self, network: &Network, host: usize) -> AppResult {
        self.lock().ready.insert(host);
        while !self.lock().stopping.contains(&host) {
            sleep(POLL_INTERVAL).await;
        }
        network.shutdown().await;
        self.lock().stopping.remove(&host);
        Ok(())
    }

    /// Gives the links unequal latencies, and then injects faults into one host at a time. Only
    /// hosts with an index of at least `first_restarted` are crashed or redeployed.
    async fn disturb(&self, control: &Control, rng: &mut ChaCha8Rng, first_restarted: usize) {
        for (index, one) in HOSTS.into_iter().enumerate() {
            for other in &HOSTS[..index] {
                let links = LinkFaults::constant(between(rng, SECOND / 200, SECOND / 25));
                control.path(one, *other, links);
                control.path(*other, one, links);
            }
        }
        let all_are_ready = || self.lock().ready.len() == HOSTS.len();
        for _ in 0..3 {
            control
                .eventually(60 * SECOND, "all hosts are ready", all_are_ready)
                .await;
            control.sleep(between(rng, SECOND, 3 * SECOND)).await;
            let host = below(rng, HOSTS.len() as u64) as usize;
            let longest = [2, 6, 20][below(rng, 3) as usize] * SECOND;
            let (name, duration) = (HOSTS[host], between(rng, SECOND / 10, longest));
            match below(rng, if host < first_restarted { 3 } else { 5 }) {
                0 => {
                    let others: Vec<_> = HOSTS.into_iter().filter(|it| *it != name).collect();
                    control.partition(name, &others[..]);
                    control.sleep(duration).await;
                    control.repair_all();
                }
                1 => {
                    control.pause(name);
                    control.sleep(duration).await;
                    control.resume(name);
                }
                2 => self.suspend(control, host, duration).await,
                kind => {
                    if kind == 3 {
                        self.lock().stopping.insert(host);
                        let has_exited = || self.lock().stopping.is_empty();
                        control
                            .eventually(16 * SECOND, "the node shuts down", has_exited)
                            .await;
                    }
                    self.lock().ready.remove(&host);
                    control.crash(name);
                    control.sleep(duration).await;
                    control.restart(name);
                }
            }
        }
        control
            .eventually(60 * SECOND, "all hosts are ready", all_are_ready)
            .await;
    }

    /// Simulates a suspended machine. The host is paused, and its monotonic clock advances by only
    /// half of the pause.
    async fn suspend(&self, control: &Control, host: usize, duration: Duration) {
        self.lock().suspended = Some(host);
        control.pause(HOSTS[host]);
        control.drift(HOSTS[host], -500_000);
        control.sleep(duration).await;
        control.drift(HOSTS[host], 0);
        control.jump(HOSTS[host], duration.as_micros() as i64 / 2);
        control.resume(HOSTS[host]);
        self.lock().suspended = None;
    }
}
