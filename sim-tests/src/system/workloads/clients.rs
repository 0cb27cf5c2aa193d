//! Demanding clients of a map with large values: thousands of watches, more reads than the link can
//! carry, wrong types, and cancelled writes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, SelectAll, StreamExt};
use serde::{Deserialize, Serialize};
use smalti_core::collections::{CollectionClient, Key, Map, MapWriter, Value};
use smalti_core::primitives::Bytes;
use smalti_core::{Error, Network, select};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, reached, sleep, timeout, wait_for_phase,
};

use crate::system::attempts::{Actor, OperationKind};
use crate::system::contract::Dependency;
use crate::system::run::{Failure, SystemRun, host_index, is_server, opening, serve};
use crate::system::{FAULTS_FOR, READER, SECOND, SERVERS};

const DEVICES: &str = "devices";

/// Each round overwrites the keys below `LARGE_KEYS` with 512 KiB in total.
const LARGE_KEYS: u32 = 4;
const LARGE_LEN: usize = 128 << 10;
const ROUND_LEN: u64 = LARGE_KEYS as u64 * LARGE_LEN as u64;
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// The rounds that a change history of 16 MiB retains, those that four reads of a client retain,
/// and a margin for snapshots and for commands in flight.
const ROUNDS_MAX: usize = 32 + 4 + 8;

/// The keys of the reader's writes, and the watched keys that no node writes.
const OWN_KEY: u32 = 100;
const IDLE_KEYS: std::ops::Range<u32> = 1_000..6_000;

/// The time within which a watch notices a reason to lag.
const LAG_WINDOW: Duration = Duration::from_secs(60);

const REMOVE: OperationKind = OperationKind::command("removal of a device");
/// A read has no timeout while the results of the client's large reads arrive, so it must succeed
/// only in the final phase.
const GET: OperationKind = OperationKind::waiting("read of a device").occasional();

thread_local! {
    /// The number of values in the memory of the servers, by their round. A run has one thread.
    static ROUNDS: RefCell<BTreeMap<u64, usize>> = const { RefCell::new(BTreeMap::new()) };
}

/// The value type of the servers, whose instances are counted. Clients decode a plain tuple.
#[derive(PartialEq, Serialize, Deserialize)]
#[serde(from = "(u64, Bytes)")]
struct CountedValue(u64, Bytes);

impl From<(u64, Bytes)> for CountedValue {
    fn from((round, bytes): (u64, Bytes)) -> Self {
        if bytes.len() == LARGE_LEN {
            ROUNDS.with_borrow_mut(|rounds| *rounds.entry(round).or_default() += 1);
        }
        Self(round, bytes)
    }
}

impl Clone for CountedValue {
    fn clone(&self) -> Self {
        (self.0, self.1.clone()).into()
    }
}

impl Drop for CountedValue {
    fn drop(&mut self) {
        ROUNDS.with_borrow_mut(|rounds| {
            rounds.entry(self.0).and_modify(|count| *count -= 1);
            rounds.retain(|_, count| *count > 0);
        });
    }
}

type Client = CollectionClient<Map<u32, (u64, Bytes)>>;

pub(super) struct ClientWorkload {
    run: SystemRun,
    /// The times at which the book permits an idle watch to lag, and those at which one did.
    reasons: RefCell<Vec<Duration>>,
    lags: RefCell<Vec<Duration>>,
    /// The time of the reader's latest acknowledged write.
    written_at: Cell<Duration>,
    round_at: Cell<Duration>,
    /// Whether the reader has read the whole map in the final phase.
    has_read_all: Cell<bool>,
}

impl ClientWorkload {
    /// Returns whether the links can carry another round. A member on a slow network never catches
    /// up at this write rate, so the writer eventually waits for it, as the book advises.
    fn may_write_bulk(&self) -> bool {
        let contract = self.run.contract();
        let is_slow =
            contract.is_degraded() || self.run.setup.transfer_time(ROUND_LEN) > ROUND_PAUSE;
        !is_slow || contract.is_settled() || self.run.elapsed() <= 2 * FAULTS_FOR
    }

    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            reasons: RefCell::default(),
            lags: RefCell::default(),
            written_at: Cell::default(),
            round_at: Cell::default(),
            has_read_all: Cell::new(false),
        }
    }

    fn backlog(&self) -> Duration {
        self.run.setup.backlog_time(ROUND_LEN)
    }

    fn permit_lag(&self) {
        // The watches begin with the faults.
        if phase() >= Phase::Faults {
            self.reasons.borrow_mut().push(self.run.elapsed());
        }
    }

    async fn server(&self, network: &Network, replica: &Replica) -> Failure {
        let actor = self.run.member(replica);
        // As the book requires, the links can carry a command within its timeout.
        let round_timeout = self.run.setup.effective_command_timeout() + self.backlog();
        let round = OperationKind::command_with_timeout("large write", round_timeout);
        let config = self.run.setup.collection_config();
        let builder =
            Map::builder(network, DEVICES).with_config(config.with_command_timeout(round_timeout));
        // The history of a new process starts at a snapshot.
        self.permit_lag();
        let map: MapWriter<u32, CountedValue> = opening(replica, builder.online_writer()).await?;
        self.permit_lag();
        let mut idle = map.watch_range(IDLE_KEYS, map.version());
        let gaps = async {
            // Only a snapshot or another generation makes a member's idle watch lag.
            while idle.next().await.is_some() {
                self.permit_lag();
            }
            Err("the watch has ended".into())
        };
        let write = async {
            wait_for_phase(Phase::Faults).await;
            while phase() < Phase::Check {
                sleep(SECOND / 4).await;
                // A partitioned server would take each round again after its own has failed.
                let is_abandoned = self.run.contract().is_abandoned(host_index(replica.name()));
                let is_due = self.run.elapsed() >= self.round_at.get();
                if is_due && !is_abandoned && self.may_write_bulk() {
                    // The next round follows this one, unless its server fails.
                    let started_at = self.run.elapsed();
                    self.round_at.set(started_at + 10 * SECOND + self.backlog());
                    let value = CountedValue::from((self.run.unique(), vec![0; LARGE_LEN].into()));
                    let write = map.extend((0..LARGE_KEYS).map(|key| (key, value.clone())));
                    let _ = actor.perform(round, write).await;
                    // A round that has timed out is still being transferred.
                    let transferred_at = started_at + self.run.setup.transfer_time(ROUND_LEN);
                    self.round_at
                        .set(transferred_at.max(self.run.elapsed() + ROUND_PAUSE));
                }
                let rounds = ROUNDS.with_borrow(BTreeMap::len);
                if rounds > ROUNDS_MAX {
                    let outcome = format!("the servers retain {rounds} versions of the map");
                    assert!(!self.run.contract().is_stable(), "{outcome}");
                    actor.excuse(Dependency::Group, Duration::ZERO, outcome);
                }
            }
            std::future::pending().await
        };
        select! {
            failure = gaps => failure,
            failure = write => failure,
        }
    }

    async fn connect<K: Key, V: Value>(
        &self,
        actor: Actor<'_>,
        network: &Network,
    ) -> Result<CollectionClient<Map<K, V>>, Error> {
        let builder =
            || Map::builder(network, DEVICES).with_config(self.run.setup.collection_config());
        actor.connect(async || builder().client().await).await
    }

    async fn reader(&self, actor: Actor<'_>, network: &Network) -> Failure {
        wait_for_phase(Phase::Faults).await;
        let client = self.connect(actor, network).await?;
        let faulty = self.connect(actor, network).await?;
        select! {
            failure = self.watch(actor, &client) => failure,
            failure = self.write(actor, &client) => failure,
            failure = self.overload(&client) => failure,
            failure = self.misbehave(&faulty) => failure,
        }
    }

    async fn watch(&self, actor: Actor<'_>, client: &Client) -> Failure {
        let since = loop {
            match client.range_keys(.., 0).await.map(|it| it.version) {
                Ok(Some(version)) => break version,
                _ => sleep(SECOND).await,
            }
        };
        let watch = |key| client.watch_key(key, since).map(move |next| (key, next));
        let mut watches = SelectAll::from_iter(IDLE_KEYS.map(watch));
        let mut lagged = BTreeSet::new();
        loop {
            let (key, next) = watches.next().await.ok_or("the watches have ended")?;
            assert!(
                next.is_err_and(|it| it.contents.is_empty()),
                "a watch yields another key"
            );
            // One gap makes all watches lag. Each then reads its contents over the saturated link,
            // so only the first report shows the time of the gap.
            if lagged.is_empty() || !lagged.insert(key) {
                lagged = BTreeSet::from([key]);
                let now = self.run.elapsed();
                self.lags.borrow_mut().push(now);
                let since = now.saturating_sub(LAG_WINDOW);
                actor.excuse(Dependency::Group, since, "an idle watch has lagged");
            }
            tracing::debug!(key, watches = lagged.len(), "idle watch lagged");
        }
    }

    /// Cancels updates at random times, and checks that none overtakes the removal after it.
    async fn write(&self, actor: Actor<'_>, client: &Client) -> Failure {
        self.written_at.set(self.run.elapsed());
        loop {
            let epoch = self.run.epoch();
            let key = OWN_KEY + self.run.unique() as u32 * 10_000;
            let update = client.update(key, |_| Some((0, Bytes::new())));
            timeout(self.run.duration(SECOND / 1_000, SECOND / 4), update).await;
            let removed = timeout(15 * SECOND, actor.perform(REMOVE, client.remove(key))).await;
            let is_removed = matches!(removed, Some(Ok(_)));
            let now = self.run.elapsed();
            let latest = self.written_at.get();
            // The history may have moved on while the client had no gateway.
            if now > latest + 8 * SECOND {
                self.permit_lag();
            }
            self.written_at.set(if is_removed { now } else { latest });
            sleep(SECOND / 2).await;
            let is_overdue = self.run.contract().is_client_overdue(
                host_index(READER),
                self.written_at.get(),
                self.backlog(),
            );
            assert!(
                !is_overdue,
                "the client has made no progress since {latest:.1?}"
            );
            let get = async || actor.perform(GET, client.get(&key)).await;
            if is_removed && let Some(Ok(Some(_))) = timeout(5 * SECOND, get()).await {
                assert!(
                    !self.run.is_protected(epoch),
                    "a cancelled update has overtaken a removal"
                );
            }
        }
    }

    /// Starts reads of the whole map faster than they can be answered, and finally a single one.
    async fn overload(&self, client: &Client) -> Failure {
        let mut reads = FuturesUnordered::new();
        while phase() < Phase::Check {
            reads.push(client.contents());
            let answers = async {
                while reads.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            timeout(SECOND / 2, answers).await;
            if reads.len() > ROUNDS_MAX {
                reached("a client has many long reads");
            }
        }
        drop(reads);
        // The cancelled reads can still occupy the link.
        while client.contents().await.is_err() || client.get(&OWN_KEY).await.is_err() {
            sleep(SECOND).await;
        }
        self.has_read_all.set(true);
        std::future::pending().await
    }

    async fn misbehave(&self, client: &CollectionClient<Map<String, bool>>) -> Failure {
        loop {
            sleep(self.run.duration(SECOND, 10 * SECOND)).await;
            assert!(
                client.insert("key".into(), true).await.is_err(),
                "a wrong key is accepted"
            );
            let mut watch = client.watch_key("key".into(), None);
            assert_eq!(watch.next().await, None, "a wrong key is watched");
        }
    }
}

impl Workload for ClientWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if is_server(&replica) {
            serve(&replica, self.server(&network, &replica)).await
        } else {
            serve(&replica, self.reader(self.run.client(&replica), &network)).await
        }
    }

    async fn faults(&self, control: &Control, duration: Duration) -> AppResult {
        let slow = LinkFaults::constant(SECOND / 200).with_bandwidth(300_000);
        let end = control.elapsed() + duration;
        let mut limited = Vec::new();
        while control.elapsed() < end {
            for host in control.deployment(SERVERS).replicas() {
                if !limited.contains(&host) {
                    control.path(host.as_str(), READER, slow);
                    limited.push(host);
                }
            }
            control.sleep(SECOND).await;
        }
        Ok(())
    }

    async fn check(&self, control: &Control) -> AppResult {
        let began = control.elapsed();
        let has_finished = || self.written_at.get() > began && self.has_read_all.get();
        self.run
            .eventually(
                control,
                "the client writes, and reads the whole map",
                has_finished,
                || (),
            )
            .await?;
        let reasons = self.reasons.borrow();
        for lag in &*self.lags.borrow() {
            let is_permitted = reasons.iter().any(|at| at.abs_diff(*lag) < LAG_WINDOW);
            assert!(
                is_permitted,
                "an idle watch has lagged at {lag:.1?} without a reason"
            );
        }
        Ok(())
    }
}
