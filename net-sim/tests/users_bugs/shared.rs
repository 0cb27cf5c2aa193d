//! Bugs in applications that share collections.

use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::collections::{Map, Set, Vec as SharedVec};
use smalti_sim::{AppResult, Simulation, operation_enabled};
use tokio::time::sleep;

use super::{assert_finds_bug, crashes};

const ID: StoreId = unique_id!("what they share");
const PAUSE: Duration = Duration::from_millis(200);
const HOSTS: [&str; 3] = ["ann", "bob", "eve"];

/// Creates three hosts that run the same application.
fn three<F: Future<Output = AppResult> + 'static>(
    seed: u64,
    application: fn(Network, &'static str) -> F,
) -> Simulation {
    HOSTS.into_iter().fold(Simulation::new(seed), |all, name| {
        all.host(name, move |network| application(network, name))
    })
}

/// Increments a shared balance with a non-atomic read-modify-write.
async fn deposit_coins(network: Network, name: &str) -> AppResult {
    let accounts = Map::<String, u64>::builder(&network, ID)
        .online_writer()
        .await?;
    let mut paid = 0;
    for coin in 0..20 {
        if operation_enabled(format_args!("pay in coin {coin}")) {
            let before = accounts.get("all").unwrap_or(0);
            accounts.insert("all".to_owned(), before + 1).await?;
            paid += 1;
        }
        sleep(PAUSE).await;
    }
    accounts.insert(format!("by {name}"), paid).await?;
    while accounts.keys().filter(|key| key.starts_with("by ")).count() < HOSTS.len() {
        accounts.when().updated().await?;
    }
    let by_all: u64 = HOSTS
        .iter()
        .filter_map(|name| accounts.get(&format!("by {name}")))
        .sum();
    let sum = accounts.get("all").unwrap_or(0);
    assert_eq!(sum, by_all, "coins are lost");
    Ok(())
}

#[test]
fn a_lost_update() {
    assert_finds_bug("coins are lost", |seed| three(seed, deposit_coins));
}

/// Transfers money with two separate writes instead of one batch.
async fn transfers(network: Network) -> AppResult {
    let accounts = Map::<u32, i64>::builder(&network, ID)
        .online_writer()
        .await?;
    // After a crash, the host continues with the state that the other members have retained.
    for transfer in 0..8 {
        if operation_enabled(format_args!("transfer {transfer}")) {
            let [from, to] = [0, 1].map(|account| accounts.get(&account).unwrap_or(100));
            accounts.insert(0, from - 1).await?;
            sleep(PAUSE).await;
            accounts.insert(1, to + 1).await?;
        }
        sleep(PAUSE).await;
    }
    accounts.insert(2, 0).await?;
    Ok(())
}

async fn audits(network: Network) -> AppResult {
    let accounts = Map::<u32, i64>::builder(&network, ID)
        .online_writer()
        .await?;
    while accounts.get(&2).is_none() {
        accounts.when().updated().await?;
    }
    let sum: i64 = [0, 1]
        .map(|account| accounts.get(&account).unwrap_or(100))
        .iter()
        .sum();
    assert_eq!(sum, 200, "money is lost or made");
    Ok(())
}

#[test]
fn a_transfer_in_two_steps() {
    assert_finds_bug("money is lost or made", |seed| {
        Simulation::new(seed)
            .host("auditor", audits)
            .host("keeper", audits)
            .host("teller", transfers)
            .faults(crashes(2))
    });
}

/// Keeps its order counter in memory, so a restart reuses the numbers.
async fn number_orders(network: Network, name: &'static str) -> AppResult {
    let orders = Map::<(String, u64), bool>::builder(&network, ID)
        .online_writer()
        .await?;
    for number in 0..20 {
        if operation_enabled(format_args!("order {number}")) {
            let before = orders.insert((name.to_owned(), number), true).await?.output;
            assert!(before.is_none(), "two orders have one number");
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

#[test]
fn numbers_that_are_only_in_memory() {
    assert_finds_bug("two orders have one number", |seed| {
        // The first two hosts stay in the map, so that its contents survive the crash.
        let stays = |network: Network| async move {
            let _orders = Map::<(String, u64), bool>::builder(&network, ID)
                .online_writer()
                .await?;
            std::future::pending().await
        };
        Simulation::new(seed)
            .service("ann", stays)
            .service("bob", stays)
            .host("eve", |network| number_orders(network, "eve"))
            .faults(crashes(2))
    });
}

/// Claims each job with a non-atomic check and insert.
async fn claim_jobs(network: Network, name: &'static str) -> AppResult {
    let jobs = Map::<u32, String>::builder(&network, ID)
        .online_writer()
        .await?;
    let mut pace = tokio::time::interval(PAUSE);
    for attempt in 0..20 {
        pace.tick().await;
        if operation_enabled(format_args!("attempt {attempt}"))
            && let Some(job) = (0..60).find(|job| !jobs.contains_key(job))
        {
            let other = jobs.insert(job, name.to_owned()).await?.output;
            assert!(other.is_none(), "two do the same job");
        }
    }
    Ok(())
}

#[test]
fn job_claimed_by_two_workers() {
    assert_finds_bug("two do the same job", |seed| three(seed, claim_jobs));
}

/// Pops each job before processing it, so the job exists only on this worker until it is done.
async fn process_jobs(network: Network) -> AppResult {
    let queue = SharedVec::<u32>::builder(&network, ID)
        .online_writer()
        .await?;
    let done = Set::<u32>::builder(&network, unique_id!("done"))
        .online_writer()
        .await?;
    loop {
        if let Some(job) = queue.pop_front().await?.output {
            sleep(5 * PAUSE).await;
            done.insert(job).await?;
        }
        sleep(PAUSE).await;
    }
}

async fn submit_jobs(network: Network) -> AppResult {
    let queue = SharedVec::<u32>::builder(&network, ID)
        .online_writer()
        .await?;
    let done = Set::<u32>::builder(&network, unique_id!("done"))
        .online_writer()
        .await?;
    let mut submitted = 0;
    for job in 0..8 {
        if operation_enabled(format_args!("give job {job}")) {
            // Count only acknowledged jobs, because a failed push may or may not have taken effect.
            submitted += usize::from(queue.push_back(job).await.is_ok());
        }
        sleep(PAUSE).await;
    }
    while !queue.is_empty() {
        queue.when().updated().await?;
    }
    sleep(10 * PAUSE).await;
    assert!(done.len() >= submitted, "a job is never done");
    Ok(())
}

#[test]
fn a_job_that_is_lost_with_its_worker() {
    assert_finds_bug("a job is never done", |seed| {
        Simulation::new(seed)
            .host("boss", submit_jobs)
            .service("keeper", |network| async move {
                let _queue = SharedVec::<u32>::builder(&network, ID)
                    .online_writer()
                    .await?;
                let _done = Set::<u32>::builder(&network, unique_id!("done"))
                    .online_writer()
                    .await?;
                std::future::pending().await
            })
            .service("worker", process_jobs)
            .faults(crashes(2))
    });
}

/// Uses a map entry as a lock with no TTL, so a crash leaves the lock held.
async fn locks(network: Network, name: &'static str) -> AppResult {
    let locks = Map::<u32, String>::builder(&network, ID)
        .online_writer()
        .await?;
    for step in 0..5 {
        if operation_enabled(format_args!("step {step}")) {
            let mine = || Some(name.to_owned());
            while locks.compare_exchange(0, None, mine()).await?.is_err() {
                locks.when().updated().await?;
            }
            sleep(PAUSE).await;
            locks.remove(0).await?;
        }
        sleep(PAUSE).await;
    }
    // No host leaves until all are done.
    let index = HOSTS.iter().position(|host| *host == name);
    let index = index.ok_or("unknown host name")?;
    locks.insert(1 + index as u32, name.to_owned()).await?;
    while locks.keys().filter(|key| *key > 0).count() < HOSTS.len() {
        locks.when().updated().await?;
    }
    sleep(PAUSE).await;
    Ok(())
}

#[test]
fn lock_is_never_released_after_holder_crash() {
    assert_finds_bug("while waiting for", |seed| {
        three(seed, locks).faults(crashes(2))
    });
}
