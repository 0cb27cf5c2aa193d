//! The application whose data the fixtures contain.
//!
//! Each group has some data in its snapshot, and replays each kind of operation from its log. The
//! checks also run on the fixtures of earlier versions, so the expected contents must not change.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, UniqueId};
use smalti_core::collections::{
    self, Cell, CollectionConfig, Map, Once, PriorityQueue, Set, Writer,
};
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, Group, GroupStatus, Serialized, StateMachine, Storage,
};
use smalti_core::leases::{Lease, Leases};
use smalti_core::logs::{Appended, Log, Retention};
use smalti_core::streams::Start;
use smalti_core::{Consistency, Consumer, GroupKey, Network};
use smalti_sim::{AppResult, sleep};

/// The number of log entries between two snapshots.
const SNAPSHOT_INTERVAL: u64 = 8;

/// The delay of all TTLs and timers, which is longer than the time that writing takes.
const TTL: Duration = Duration::from_secs(90);

/// A size in bytes at which a snapshot has its own file.
const LARGE_LEN: usize = 64 << 10;

/// The number of leases, which take enough entries to pass a snapshot point.
const LEASES: u32 = 8;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn consensus() -> ConsensusConfig {
    ConsensusConfig::default().with_snapshot_interval(SNAPSHOT_INTERVAL)
}

fn config() -> CollectionConfig {
    let config = CollectionConfig::default().with_consensus_config(consensus());
    config.with_storage(Storage::Durable)
}

/// Repeats `write` until the last entry of the group is a snapshot point.
async fn until_snapshot<T, E: std::error::Error + Send + Sync + 'static>(
    status: impl Fn() -> GroupStatus,
    write: impl AsyncFn() -> std::result::Result<T, E>,
) -> AppResult {
    write().await?;
    while !status().committed.0.is_multiple_of(SNAPSHOT_INTERVAL) {
        write().await?;
    }
    Ok(())
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    item: String,
    amount: u32,
}

fn order(amount: u32) -> Order {
    let item = "tiles".to_owned();
    Order { item, amount }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Emit(u64),
    /// Sets a timer that emits its id.
    SetTimer(u64),
    /// Sets the length of the padding.
    Pad(usize),
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Emitter {
    emitted: Vec<u64>,
    padding: String,
}

impl StateMachine for Emitter {
    type Command = Command;
    type Output = ();
    type Query = ();
    type QueryResult = (Vec<u64>, usize);
    type Snapshot = Serialized<Self>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("emitter")
    }

    fn apply(&mut self, command: Command, context: ApplyContext) {
        match command {
            Command::Emit(number) => self.on_timer(number, context),
            Command::SetTimer(id) => assert!(context.set_timer(id, TTL).is_ok()),
            Command::Pad(len) => self.padding = " ".repeat(len),
        }
    }

    fn on_timer(&mut self, id: u64, context: ApplyContext) {
        assert!(context.emit(&id).is_ok());
        self.emitted.push(id);
    }

    fn query(&self, (): ()) -> (Vec<u64>, usize) {
        (self.emitted.clone(), self.padding.len())
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<Self>) {
        *self = state;
    }
}

async fn join(network: &Network, name: &'static str) -> Result<Group<Emitter>> {
    let builder = network.groups().with_key(GroupKey::named(name));
    let builder = builder.with_consensus_config(consensus());
    let builder = builder.with_storage(Storage::Durable);
    let group = builder
        .with_state_machine(Emitter::default())
        .join()
        .await?;
    group.when().online().await?;
    Ok(group)
}

macro_rules! writer {
    ($kind:ty, $network:expr, $name:literal) => {{
        let builder = <$kind>::builder($network, $name).with_config(config());
        builder.online_writer().await?
    }};
}

/// The groups that are in both the data directory and the backup.
pub(crate) struct Application {
    map: Writer<Map<u32, Order>>,
    set: Writer<Set<String>>,
    vec: Writer<collections::Vec<u32>>,
    queue: Writer<PriorityQueue<u32, u32, u32>>,
    cell: Writer<Cell<u32>>,
    once: Writer<Once<u32>>,
    log: Log<Order>,
    emitter: Group<Emitter>,
}

impl Application {
    pub(crate) async fn open(network: &Network) -> Result<Self> {
        let log = Log::builder(network, "log").with_config(config());
        let retention = Retention::default().max_age(100 * TTL);
        Ok(Self {
            map: writer!(Map<u32, Order>, network, "map"),
            set: writer!(Set<String>, network, "set"),
            vec: writer!(collections::Vec<u32>, network, "vec"),
            queue: writer!(PriorityQueue<u32, u32, u32>, network, "queue"),
            cell: writer!(Cell<u32>, network, "cell"),
            once: writer!(Once<u32>, network, "once"),
            log: log.with_retention(retention).online_writer().await?,
            emitter: join(network, "emitter").await?,
        })
    }

    pub(crate) fn groups(&self) -> [GroupId; 8] {
        [
            self.map.group_id(),
            self.set.group_id(),
            self.vec.group_id(),
            self.queue.group_id(),
            self.cell.group_id(),
            self.once.group_id(),
            self.log.group_id(),
            self.emitter.id(),
        ]
    }

    pub(crate) async fn write(&self) -> AppResult {
        self.write_map().await?;
        self.write_vec().await?;
        self.write_queue().await?;
        self.write_log().await?;

        let set = &self.set;
        let cell = &self.cell;
        let once = &self.once;
        let emitter = &self.emitter;
        until_snapshot(|| set.status(), async || set.insert("a".to_owned()).await).await?;
        set.insert("b".to_owned()).await?;
        until_snapshot(|| cell.status(), async || cell.set(1).await).await?;
        assert!(cell.compare_exchange(Some(1), Some(2)).await?.is_ok());
        until_snapshot(|| once.status(), async || once.set(1).await).await?;
        assert!(once.set(2).await?.is_err());

        emitter.execute(Command::Emit(1)).await?;
        let set_timer = async || emitter.execute(Command::SetTimer(3)).await;
        until_snapshot(|| emitter.status(), set_timer).await?;
        emitter.execute(Command::Emit(2)).await?;
        emitter.execute(Command::SetTimer(4)).await?;
        Ok(())
    }

    async fn write_map(&self) -> AppResult {
        let map = &self.map;
        map.extend((1..=6).map(|key| (key, order(key)))).await?;
        let expiring = async || map.insert_with_ttl(7, order(7), TTL).await;
        until_snapshot(|| map.status(), expiring).await?;
        let mut batch = map.batch();
        batch.require(1, Some(order(1)));
        batch.compare_exchange(1, Some(order(1)), Some(order(10)));
        batch.remove(3);
        batch.remove_many([4, 5]);
        batch.set_ttl(6, Some(TTL));
        batch.insert(8, order(7));
        batch.extend([(9, order(9))]);
        batch.insert_with_ttl(10, order(10), TTL);
        batch.insert_if_absent_with_ttl(11, order(11), TTL);
        map.commit(batch).await?;
        map.update(2, |old| Some(order(old?.amount * 10))).await?;
        map.transact(async |tx| {
            for (key, old) in tx.range(8..9, 2).await? {
                tx.insert(key, order(old.amount + 1));
            }
            Ok(())
        })
        .await?;
        Ok(())
    }

    async fn write_vec(&self) -> AppResult {
        let vec = &self.vec;
        vec.extend(1..=7).await?;
        until_snapshot(|| vec.status(), async || vec.truncate(7).await).await?;
        let mut batch = vec.batch();
        batch.pop_front();
        batch.pop_back();
        batch.truncate(4);
        batch.remove(1);
        batch.swap(0, 1);
        batch.insert(1, 8);
        batch.push_front(9);
        batch.push_back(10);
        batch.extend([11]);
        vec.commit(batch).await?;
        Ok(())
    }

    async fn write_queue(&self) -> AppResult {
        let queue = &self.queue;
        queue.extend((1..=9).map(|it| (it, it, it))).await?;
        let limit = async || queue.set_capacity(Some(20)).await;
        until_snapshot(|| queue.status(), limit).await?;
        let mut batch = queue.batch();
        batch.pop_min();
        batch.pop_max();
        batch.remove(2);
        batch.remove_keys([3]);
        batch.remove_range(4..=5);
        batch.update_priority(6, 60);
        batch.update_value(7, 70);
        batch.compare_exchange_value(8, 8, Some(80));
        batch.insert(10, 11, 12);
        batch.insert_if_absent(13, 14, 15);
        batch.extend([(16, 17, 18)]);
        batch.set_capacity(Some(30));
        queue.commit(batch).await?;
        Ok(())
    }

    /// Leaves a consumer group that has acknowledged offset 0 and has a dead letter at offset 1.
    async fn write_log(&self) -> AppResult {
        let log = &self.log;
        log.append(order(0)).await?;
        log.with_key("customer").append(order(1)).await?;
        let workers = log.consumer_group("workers").with_max_deliveries(1);
        let mut worker = workers.join().await?;
        worker.recv().await?.ack().await?;
        worker.recv().await?.retry().await?;
        drop(worker);
        sleep(Duration::from_secs(1)).await;
        let append = async || log.append_once("producer", 0, order(2)).await;
        until_snapshot(|| log.status(), append).await?;
        log.append_once("producer", 1, order(3)).await?;
        Ok(())
    }

    pub(crate) async fn check(&self) -> AppResult {
        let amounts = || Vec::from_iter(self.map.iter().map(|(key, order)| (key, order.amount)));
        let lasting = [(1, 10), (2, 20), (8, 8), (9, 9)];
        let mut all = [lasting, [(6, 6), (7, 7), (10, 10), (11, 11)]].concat();
        all.sort_unstable();
        assert_eq!(amounts(), all);
        assert_eq!(self.map.get(&8), Some(order(8)));
        assert_eq!(Vec::from_iter(self.set.iter()), ["a", "b"]);
        assert_eq!(Vec::from_iter(self.vec.iter()), [9, 4, 8, 2, 5, 10, 11]);
        let queue = [
            (7, 7, 70),
            (8, 8, 80),
            (10, 11, 12),
            (13, 14, 15),
            (16, 17, 18),
            (60, 6, 6),
        ];
        assert_eq!(Vec::from_iter(self.queue.iter_asc()), queue);
        assert_eq!(self.queue.capacity(), Some(30));
        assert_eq!((self.cell.get(), self.once.get()), (Some(2), Some(1)));
        self.check_log().await?;
        let state = self.emitter.query((), Consistency::Strong).await?;
        assert_eq!(state.result.0, [1, 2]);

        sleep(TTL + Duration::from_secs(5)).await;
        assert_eq!(amounts(), lasting);
        let mut outputs: Consumer<u64> = self.emitter.outputs().start(Start::Oldest).build()?;
        for expected in 1..=4 {
            assert_eq!(outputs.recv().await, Some(expected));
        }
        Ok(())
    }

    async fn check_log(&self) -> AppResult {
        let log = &self.log;
        assert_eq!(log.offsets().await?, 0..4);
        for amount in 0..4 {
            assert_eq!(log.read(amount.into()).await?, order(amount));
        }
        let repeated = log.append_once("producer", 1, order(3)).await?;
        assert_eq!(repeated, Appended::Duplicate(Some(3)));
        let mut dead_letters = log.consumer_group("workers").dead_letters().await?;
        assert_eq!(dead_letters.recv().await?.message, order(1));
        let mut worker = log.consumer_group("workers").join().await?;
        assert_eq!(worker.recv().await?.offset, 2);
        Ok(())
    }
}

/// The groups that are only in the data directory.
pub(crate) struct Extras {
    leases: Leases<u32, String>,
    large: Group<Emitter>,
}

impl Extras {
    pub(crate) async fn open(network: &Network) -> Result<Self> {
        let leases = Leases::<u32, String>::builder(network, "leases").with_config(config());
        Ok(Self {
            leases: leases.with_time_to_live(TTL).online_writer().await?,
            large: join(network, "large").await?,
        })
    }

    /// Returns the leases that the node must hold while its files are copied.
    pub(crate) async fn write(self, network: &Network) -> Result<(Self, Vec<Lease<u32, String>>)> {
        writer!(Cell<u32>, network, "deleted").delete().await?;

        let pad = async || self.large.execute(Command::Pad(LARGE_LEN)).await;
        until_snapshot(|| self.large.status(), pad).await?;
        self.large.execute(Command::Emit(1)).await?;

        let mut held = Vec::new();
        for key in 1..LEASES {
            held.push(self.leases.acquire(key, format!("lease {key}")).await?);
        }
        let changed = self.leases.acquire(0, String::new()).await?;
        assert!(changed.set_value("lease 0".to_owned()).await?);
        assert!(!self.leases.revoke(0, changed.token() + 1).await?);
        held.push(changed);
        Ok((self, held))
    }

    pub(crate) async fn check(&self) -> AppResult {
        let state = self.large.query((), Consistency::Strong).await?;
        assert_eq!(state.result, (vec![1], LARGE_LEN));
        let expected = Vec::from_iter((0..LEASES).map(|key| (key, format!("lease {key}"))));
        assert_eq!(Vec::from_iter(self.leases.iter()), expected);
        Ok(())
    }
}
