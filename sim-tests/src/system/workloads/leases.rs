//! Servers and a client take turns holding one lock. Each server also holds a key that shows its
//! presence. The client is refused if the leases are in memory.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use smalti_core::leases::{Lease, Leases};
use smalti_core::{ErrorKind, Network, select};
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, sleep, timeout, wait_for_phase,
};

use crate::system::attempts::OperationKind;
use crate::system::contract::Dependency;
use crate::system::excuses::count_operation;
use crate::system::run::{Failure, POLL_INTERVAL, PerEpoch, SystemRun, is_server, opening, serve};
use crate::system::{SECOND, SERVERS};

/// The key of the lock. No presence key is zero.
const LOCK: u64 = 0;
/// The first of the keys that are each acquired only once. All presence keys are lower.
const PROBES: u64 = 1 << 32;
const LEASES: &str = "leases";
/// The shortest TTL, which applies unless the run uses the shipped settings.
const TTL_MIN: Duration = Duration::from_secs(3);

const TURN: OperationKind = OperationKind::waiting("acquisition of the lock");
const ACQUIRE: OperationKind = OperationKind::waiting("acquisition of a free key").short();

pub(super) struct LeaseWorkload {
    run: SystemRun,
    /// The token and the lease of the latest holder of the lock.
    holder: PerEpoch<(u64, Weak<Lease<u64>>)>,
    /// The number of times that each host has held the lock.
    turns: RefCell<BTreeMap<String, u32>>,
    /// The presence key of the latest process of each host, and the keys that this process sees.
    presence: RefCell<BTreeMap<String, (u64, BTreeSet<u64>)>>,
}

impl LeaseWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            holder: PerEpoch::default(),
            turns: RefCell::default(),
            presence: RefCell::default(),
        }
    }

    async fn take_turns(
        &self,
        replica: &Replica,
        lock: impl AsyncFn() -> Result<Lease<u64>, smalti_core::Error>,
    ) -> Failure {
        let run = &self.run;
        wait_for_phase(Phase::Faults).await;
        loop {
            let patience = match run.roll(5) {
                0 if phase() == Phase::Faults => run.duration(Duration::ZERO, SECOND),
                _ => 3_600 * SECOND,
            };
            let turn = run.actor(replica).perform(TURN, lock());
            let Some(Ok(lease)) = timeout(patience, turn).await else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let lease = Rc::new(lease);
            // If the host was paused, the lease may have ended before the application received it.
            if lease.is_held() {
                self.record_turn(replica, &lease);
            }
            let work = run.duration(SECOND / 10, SECOND);
            if timeout(work, lease.lost()).await.is_some() {
                self.check_loss(replica);
            } else {
                count_operation(None);
            }
        }
    }

    /// Checks that a fault or the shutdown of the holder explains the loss of a lease.
    fn check_loss(&self, replica: &Replica) {
        let actor = self.run.actor(replica);
        actor.excuse(Dependency::Session, self.run.elapsed(), "a lease was lost");
    }

    /// Acquires free keys. Unlike the lock, these never wait for the lease of a failed holder.
    async fn probe(&self, replica: &Replica, leases: &Leases<u64>) -> Failure {
        wait_for_phase(Phase::Faults).await;
        loop {
            let began = self.run.elapsed();
            let lock = leases.lock(PROBES + self.run.unique());
            if self
                .run
                .member(replica)
                .perform(ACQUIRE, lock)
                .await
                .is_ok()
            {
                tracing::debug!(?began, "free key acquired");
                self.run.record_progress(LEASES, replica);
            }
            sleep(self.run.duration(SECOND, 2 * SECOND)).await;
        }
    }

    fn record_turn(&self, replica: &Replica, lease: &Rc<Lease<u64>>) {
        *self
            .turns
            .borrow_mut()
            .entry(replica.name().to_owned())
            .or_default() += 1;
        if let Some(mut holder) = self.holder.current(&self.run) {
            let (token, previous) = &*holder;
            let is_held = previous.upgrade().is_some_and(|lease| lease.is_held());
            assert!(!is_held, "two hosts hold the lock");
            assert!(
                lease.token() > *token,
                "the fencing token has not increased"
            );
            *holder = (lease.token(), Rc::downgrade(lease));
        }
    }

    /// Holds a key that only this process uses, and records the keys that it sees.
    async fn announce(&self, replica: &Replica, leases: &Leases<u64>) -> Failure {
        let own = self.run.unique();
        let hold = async {
            loop {
                if let Ok(lease) = self
                    .run
                    .member(replica)
                    .perform(ACQUIRE, leases.lock(own))
                    .await
                {
                    lease.lost().await;
                    self.check_loss(replica);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let observe = async {
            loop {
                let keys = leases.iter().map(|(key, ())| key);
                let seen = keys
                    .filter(|key| (LOCK + 1..PROBES).contains(key))
                    .collect();
                self.presence
                    .borrow_mut()
                    .insert(replica.name().to_owned(), (own, seen));
                sleep(SECOND).await;
            }
        };
        select! {
            failure = hold => failure,
            failure = observe => failure,
        }
    }

    /// Waits until every server and client has had `count` further turns, and returns their turns.
    async fn count_turns(
        &self,
        control: &Control,
        count: u32,
    ) -> Result<Vec<u32>, Box<dyn std::error::Error + Send + Sync>> {
        self.turns.take();
        let servers = if self.run.setup.is_durable() {
            self.run.writers(control)
        } else {
            control.deployment(SERVERS).replicas()
        };
        let turns = || {
            let turns = self.turns.borrow();
            let turns = servers
                .iter()
                .map(|host| turns.get(host).copied().unwrap_or(0));
            turns.collect::<Vec<_>>()
        };
        let has_counted = || turns().iter().all(|turns| *turns >= count);
        self.run
            .eventually(control, "every server holds the lock", has_counted, turns)
            .await?;
        Ok(turns())
    }
}

impl Workload for LeaseWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let setup = &self.run.setup;
        let builder = || {
            let builder = Leases::builder(&network, LEASES).with_config(setup.collection_config());
            if setup.has_shipped_settings {
                builder
            } else {
                // The book recommends at least 25 round trips.
                builder.with_time_to_live(TTL_MIN.max(25 * 2 * setup.faults.links.latency.mean))
            }
        };
        serve(&replica, async {
            if !is_server(&replica) {
                let connect = async || builder().client().await;
                let leases = self.run.client(&replica).connect(connect).await?;
                if !setup.is_durable() {
                    let error = leases
                        .lock(LOCK)
                        .await
                        .expect_err("the leases are in memory");
                    if error.kind() != ErrorKind::FailedPrecondition {
                        return Err(error.into());
                    }
                    return std::future::pending().await;
                }
                return self
                    .take_turns(&replica, async || leases.lock(LOCK).await)
                    .await;
            }
            let open = builder().online_writer();
            let leases = opening(&replica, open).await?;
            select! {
                failure = self.take_turns(&replica, async || leases.lock(LOCK).await) => failure,
                failure = self.announce(&replica, &leases) => failure,
                failure = self.probe(&replica, &leases) => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(LEASES);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.settled(control).await;
        let servers = control.deployment(SERVERS).replicas();
        let is_accurate = || {
            let presence = self.presence.borrow();
            let processes = || servers.iter().filter_map(|host| presence.get(host));
            let alive: BTreeSet<u64> = processes().map(|(own, _)| *own).collect();
            alive.len() == servers.len() && processes().all(|(_, seen)| *seen == alive)
        };
        let goal = "exactly the running processes hold their keys";
        self.run
            .eventually(control, goal, is_accurate, || self.presence.take())
            .await?;
        self.count_turns(control, 1).await.map(drop)
    }

    async fn check(&self, control: &Control) -> AppResult {
        let turns = self.count_turns(control, 2).await?;
        assert!(
            turns.iter().all(|turns| *turns <= 4),
            "unfair turns: {turns:?}"
        );
        Ok(())
    }
}
