//! `leases-chaos`: four nodes take turns holding one lock. Each node also holds a lease on its own
//! presence key, which shows that its process is alive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use smalti_core::collections::CollectionConfig;
use smalti_core::groups::Storage;
use smalti_core::leases::{Lease, LeaseConfig, Leases};
use smalti_core::{Network, select};
use smalti_sim::rng::{Streams, between, chance};
use smalti_sim::{AppResult, Control, Simulation, reached, sleep, timeout};

use super::{Duration, HOSTS, Lifecycle, POLL_INTERVAL, SECOND, Shared};

const TTL: Duration = Duration::from_secs(3);
const LOCK: u64 = 0;
const LOST: &str = "a running holder lost its lease";
const ABANDONED: &str = "a waiter left the queue";

#[derive(Default)]
struct LeaseLedger {
    /// The host and the lease of each holder that has not dropped the lock.
    holders: Vec<(usize, Weak<Lease<u64>>)>,
    last_token: u64,
    turns: [u32; HOSTS.len()],
    boots: u64,
    /// The presence key of the current process of each host.
    presence: BTreeMap<usize, u64>,
    /// The presence keys that each host sees.
    seen: BTreeMap<usize, BTreeSet<u64>>,
    is_calm: bool,
}

#[derive(Clone, Default)]
struct LeasesRun {
    seed: u64,
    lifecycle: Shared<Lifecycle>,
    ledger: Shared<LeaseLedger>,
}

pub(super) fn simulation(seed: u64) -> Simulation {
    let run = LeasesRun {
        seed,
        ..LeasesRun::default()
    };
    let mut simulation = Simulation::new(seed)
        .without_tokio_timers()
        .coverage_points([LOST, ABANDONED]);
    for (host, name) in HOSTS.into_iter().enumerate() {
        let run = run.clone();
        simulation = simulation.service_with(
            name,
            |node| node.with_data_dir("data"),
            move |network| run.clone().node(network, host),
        );
    }
    simulation.script(move |control| run.clone().script(control))
}

impl LeasesRun {
    async fn node(self, network: Network, host: usize) -> AppResult {
        let storage = [Storage::InMemory, Storage::Durable][self.seed as usize % 2];
        let config = CollectionConfig::default().with_storage(storage);
        let config = LeaseConfig::default()
            .with_time_to_live(TTL)
            .with_collection_config(config);
        let leases = Leases::open_with_config(&network, "locks", config).await?;
        select! {
            result = self.lifecycle.run_until_stopped(&network, host) => result,
            result = self.take_turns(&leases, host) => result,
            result = self.announce(&leases, host) => result,
            result = self.observe(&leases, host) => result,
        }
    }

    async fn take_turns(&self, leases: &Leases<u64>, host: usize) -> AppResult {
        let mut rng = Streams::new(self.seed).stream(HOSTS[host]);
        loop {
            let is_impatient = !self.ledger.lock().is_calm && chance(&mut rng, 200_000);
            let lock_timeout = if is_impatient {
                between(&mut rng, Duration::ZERO, SECOND)
            } else {
                600 * SECOND
            };
            let lease = match timeout(lock_timeout, leases.lock(LOCK)).await {
                Some(Ok(lease)) => Arc::new(lease),
                Some(Err(_)) => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                None => {
                    reached(ABANDONED);
                    continue;
                }
            };
            // If the host was paused, the lease may have ended before the application received it.
            if lease.is_held() {
                self.record_turn(host, &lease);
            }
            if timeout(between(&mut rng, SECOND / 10, SECOND / 2), lease.lost())
                .await
                .is_some()
            {
                reached(LOST);
            }
        }
    }

    fn record_turn(&self, host: usize, lease: &Arc<Lease<u64>>) {
        let (mut ledger, suspended) = (self.ledger.lock(), self.lifecycle.lock().suspended);
        ledger.holders.retain(|(other, lease)| {
            let lease = lease.upgrade();
            let is_held = lease.as_ref().is_some_and(|it| it.is_held());
            assert!(
                !is_held || suspended == Some(*other),
                "{} and {} hold the lock",
                HOSTS[host],
                HOSTS[*other]
            );
            lease.is_some()
        });
        assert!(
            lease.token() > ledger.last_token,
            "the fencing token has not increased"
        );
        ledger.last_token = lease.token();
        ledger.holders.push((host, Arc::downgrade(lease)));
        ledger.turns[host] += 1;
    }

    /// Holds a key that only this process uses.
    async fn announce(&self, leases: &Leases<u64>, host: usize) -> AppResult {
        let key = {
            let ledger = &mut *self.ledger.lock();
            ledger.boots += 1;
            ledger.presence.insert(host, ledger.boots);
            ledger.boots
        };
        loop {
            if let Ok(lease) = leases.lock(key).await {
                lease.lost().await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the keys that this node sees. Also checks that the node does not consider itself the
    /// lock holder once a later holder exists, for example after a pause.
    async fn observe(&self, leases: &Leases<u64>, host: usize) -> AppResult {
        loop {
            {
                let mut ledger = self.ledger.lock();
                let keys = leases
                    .iter()
                    .map(|(key, ())| key)
                    .filter(|key| *key != LOCK);
                ledger.seen.insert(host, keys.collect());
                let own = ledger
                    .holders
                    .iter()
                    .filter(|it| it.0 == host)
                    .filter_map(|it| it.1.upgrade());
                for lease in own.filter(|it| it.token() < ledger.last_token) {
                    assert!(
                        !lease.is_held(),
                        "{} holds the lock after its successor",
                        HOSTS[host]
                    );
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn script(self, control: Control) {
        let mut rng = Streams::new(self.seed).stream("faults");
        self.lifecycle.disturb(&control, &mut rng, 0).await;
        self.ledger.lock().is_calm = true;
        let before = self.ledger.lock().turns;
        let has_settled = || {
            let ledger = self.ledger.lock();
            let alive: BTreeSet<u64> = ledger.presence.values().copied().collect();
            let all_had_turns = (0..HOSTS.len()).all(|host| ledger.turns[host] > before[host] + 1);
            all_had_turns && ledger.seen.values().all(|seen| *seen == alive)
        };
        let expected = "every node gets turns, and only live nodes hold keys";
        control.eventually(30 * SECOND, expected, has_settled).await;
        self.ledger.lock().turns.fill(0);
        control.sleep(8 * SECOND).await;
        let mut turns = self.ledger.lock().turns;
        turns.sort_unstable();
        assert!(
            turns[0] >= 2 && turns[HOSTS.len() - 1] <= turns[0] + 1,
            "unfair turns: {turns:?}"
        );
    }
}
