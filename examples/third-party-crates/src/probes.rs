//! Typical uses of each crate. A probe returns every value that might not follow the seed.

use std::fmt::Debug;
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use backon::{ExponentialBuilder, Retryable};
use governor::clock::{MonotonicClock, ReasonablyRealtime};
use governor::{Quota, RateLimiter};
use rand_08::{Rng, SeedableRng};
use tokio::time::{Instant, sleep, timeout};

pub const TICK: Duration = Duration::from_millis(100);

type Observed = Result<String, Box<dyn std::error::Error + Send + Sync>>;

/// Runs the probe `name`, which is the start of a row of the book's table.
pub async fn observe(name: &str) -> Observed {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    match name {
        "A mutable static" => show(COUNTER.fetch_add(1, Ordering::Relaxed)),
        "ahash" => order(ahash::RandomState::new()),
        "ahash, workaround" => order(ahash::RandomState::with_seeds(1, 2, 3, 4)),
        "backon" => retry().await,
        "chrono" => chrono_time(),
        "dashmap" => show(dashmap::DashSet::<u32>::from_iter(0..32)),
        "fastrand" => show(fastrand::u64(..)),
        "futures-timer" => wait(futures_timer::Delay::new(TICK)).await,
        "futures-timer, workaround" => wait(sleep(TICK)).await,
        "governor" => limit_rate(governor::clock::DefaultClock::default()).await,
        "governor, workaround" => limit_rate(MonotonicClock).await,
        "hashbrown" => order(hashbrown::DefaultHashBuilder::default()),
        "hashbrown, workaround" => order(RandomState::new()),
        "moka" => cache().await,
        "rand 0.8" => show(rand_08::random::<u64>()),
        "rand 0.8, workaround" => {
            let seed = RandomState::new().hash_one(0);
            show(rand_08::rngs::StdRng::seed_from_u64(seed).r#gen::<u64>())
        }
        "rand 0.10" => show(rand::random::<u64>()),
        "rusqlite in memory" => query("group_concat(item)"),
        "rusqlite with random()" => query("hex(random())"),
        "rusqlite with 'now'" => query("strftime('%Y-%m-%d %H:%M:%f', 'now')"),
        "tokio::fs" => show(tokio::fs::write("written-by-a-host", "").await?),
        "tokio::select!" => show(tokio::select! { () = async {} => 0, () = async {} => 1 }),
        "tokio::sync::watch" => wake_order().await,
        "uuid v4" => show(uuid::Uuid::new_v4()),
        "uuid v7" => show(uuid::Uuid::now_v7()),
        _ => Err(format!("no probe is named {name:?}").into()),
    }
}

fn show(value: impl Debug) -> Observed {
    Ok(format!("{value:?}"))
}

fn order(hasher: impl BuildHasher) -> Observed {
    let mut set = hashbrown::HashSet::with_hasher(hasher);
    set.extend(0..32_u32);
    show(set)
}

async fn retry() -> Observed {
    let started = Instant::now();
    let attempt = || async { Err::<(), _>("unavailable") };
    let backoff = ExponentialBuilder::new().with_min_delay(TICK).with_jitter();
    assert!(attempt.retry(backoff).await.is_err());
    show(started.elapsed())
}

fn chrono_time() -> Observed {
    let now = chrono::Utc::now();
    assert_eq!(SystemTime::from(now), SystemTime::now());
    show(now)
}

/// Fails unless `timer` expires after one tick of simulated time.
async fn wait(timer: impl Future<Output = ()>) -> Observed {
    let started = Instant::now();
    let _ = timeout(2 * TICK, timer).await;
    assert_eq!(started.elapsed(), TICK, "the timer uses real time");
    show(started.elapsed())
}

async fn limit_rate(clock: impl ReasonablyRealtime) -> Observed {
    let started = Instant::now();
    let limiter = RateLimiter::direct_with_clock(Quota::per_second(NonZeroU32::MIN), clock);
    for _ in 0..3 {
        // ANCHOR: governor
        while let Err(denied) = limiter.check() {
            tokio::time::sleep(denied.wait_time_from(limiter.clock().now())).await;
        }
        // ANCHOR_END: governor
    }
    assert_eq!(started.elapsed().as_secs(), 2);
    show(started.elapsed())
}

/// Returns the keys that survive eviction, and checks that they expire in simulated time.
async fn cache() -> Observed {
    let cache = moka::future::Cache::builder()
        .max_capacity(16)
        .time_to_live(TICK)
        .build();
    for _ in 0..256 {
        cache.get_with(rand::random_range(0..64), async {}).await;
    }
    cache.run_pending_tasks().await;
    let keys = Vec::from_iter(cache.iter().map(|(key, ())| *key));
    assert_eq!(keys.len(), 16);
    sleep(2 * TICK).await;
    assert_eq!(cache.iter().count(), 0);
    show(keys)
}

fn query(expression: &str) -> Observed {
    let database = rusqlite::Connection::open_in_memory()?;
    database.execute("CREATE TABLE orders (item INTEGER UNIQUE)", [])?;
    for _ in 0..8 {
        database.execute("INSERT INTO orders VALUES (?1)", [rand::random::<i64>()])?;
    }
    let query = format!("SELECT {expression} FROM orders");
    Ok(database.query_row(&query, [], |row| row.get(0))?)
}

async fn wake_order() -> Observed {
    let (sender, receiver) = tokio::sync::watch::channel(());
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..8 {
        let mut receiver = receiver.clone();
        tasks.spawn(async move { receiver.changed().await.map(|()| number) });
    }
    sleep(TICK).await;
    sender.send(())?;
    show(tasks.join_all().await)
}
