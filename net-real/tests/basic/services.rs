//! Logs, leases, clients, backups, calls, tickets, TTLs and histories over real QUIC, with the
//! default settings. The simulator tests their details and their behaviour under faults.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use smalti::admin::Backup;
use smalti::collections::Map;
use smalti::leases::Leases;
use smalti::logs::Log;
use smalti::prelude::*;
use smalti::streams::{Retention, Start};
use smalti::tickets::{Algorithm, Jwt, JwtTicketBuilder, SigningKey};

use crate::nodes::{TIMEOUT, Trade, node, pair, soon, trade};

type TestResult = Result<(), Box<dyn std::error::Error>>;

collection!(Prices = Map<String, u64>, "prices");
function!(Double = fn(u64) -> u64, "double");

#[tokio::test]
async fn a_consumer_group_receives_the_messages_that_a_client_appends() -> TestResult {
    let (server, client) = pair("logs").await;
    soon("the messages are delivered", async {
        let log = Log::<Trade>::builder(&server, "trades")
            .online_writer()
            .await?;
        let mut worker = log.consumer_group("workers").join().await?;
        let remote = Log::builder(&client, "trades").client().await?;
        for number in 0..3 {
            remote.append(trade(number)).await?;
            let delivery = worker.recv().await?;
            assert_eq!(delivery.message, trade(number));
            delivery.ack().await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_lock_passes_to_another_node_with_a_higher_fencing_token() -> TestResult {
    let (first, second) = pair("leases").await;
    soon("both nodes have held the lock", async {
        let first = Leases::<u8>::builder(&first, "locks");
        let first = first.online_writer().await?;
        let second = Leases::<u8>::builder(&second, "locks");
        let second = second.online_writer().await?;

        let lease = first.lock(1).await?;
        let token = lease.token();
        assert!(second.try_lock(1).await?.is_none());
        lease.release().await;
        assert!(second.lock(1).await?.token() > token);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_client_reads_its_writes_and_a_restored_backup() -> TestResult {
    let (server, client) = pair("clients").await;
    soon("the backup is restored", async {
        let map = Prices::online_writer(&server).await?;
        let remote = Prices::client(&client).await?;
        remote.insert("tea".to_owned(), 450).await?;
        let mut file = Vec::new();
        server.admin().backup(map.group_id(), &mut file).await?;
        remote.insert("tea".to_owned(), 500).await?;
        assert_eq!(remote.get("tea").await?, Some(500));

        let backup = Backup::open(&file[..]).await?;
        server.admin().restore(map.group_id(), backup).await?;
        assert_eq!(remote.get("tea").await?, Some(450));
        Ok(())
    })
    .await
}

/// The calls share one stream and arrive together, so any task that served several of them would
/// hold back the later ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_function_that_blocks_its_thread_does_not_delay_other_replies() -> TestResult {
    const BLOCKING: u64 = 10;
    let (server, client) = pair("blocking").await;
    // If the test fails, dropping `release` frees the thread, so that the runtime can shut down.
    let (release, released) = std::sync::mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let _handler = Double::handler(&server).serve(move |number, _| {
        if number == BLOCKING {
            let _ = released.lock().unwrap().recv();
        }
        async move { Ok(2 * number) }
    })?;
    let caller = Double::caller(&client).build().with_timeout(TIMEOUT);
    soon("the other calls have returned", async {
        assert_eq!(caller.call(0).await?, 0);
        let calls = (1..=2 * BLOCKING).map(|number| caller.call(number));
        let mut calls: FuturesUnordered<_> = calls.collect();
        while calls.len() > 1 {
            assert_ne!(calls.next().await.unwrap()?, 2 * BLOCKING);
        }
        drop(release);
        assert_eq!(calls.next().await.unwrap()?, 2 * BLOCKING);
        Ok(())
    })
    .await
}

/// A call wakes the task of its stream, which tokio then reserves for the caller's thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_caller_that_blocks_its_thread_does_not_delay_other_timeouts() -> TestResult {
    let (server, client) = pair("blocked caller").await;
    let _handler = Double::handler(&server).serve(async |number, _| match number {
        0 => Ok(0),
        _ => std::future::pending().await,
    })?;
    let caller = Double::caller(&client).build().with_timeout(TIMEOUT);
    let impatient = caller.with_timeout(Duration::from_millis(200));
    soon("the call has timed out", async {
        caller.call(0).await?;
        let (_release, released) = std::sync::mpsc::channel::<()>();
        let (started, has_started) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let mut call = std::pin::pin!(caller.call(1));
            assert!(call.as_mut().now_or_never().is_none());
            started.send(()).unwrap();
            let _ = released.recv();
        });
        has_started.await?;
        assert!(impatient.call(2).await.is_err());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn only_a_caller_with_a_ticket_is_served() -> TestResult {
    let (server, member) = pair("tickets").await;
    let stranger = node("tickets", &[], Some(&server)).await;
    let key = SigningKey::generate(Algorithm::EdDsa);
    let handler = Double::handler(&server).require_ticket(Jwt::with_key(key.verifying_key()));
    let _handler = handler.serve(async |number, _| Ok(2 * number))?;
    let ticket = JwtTicketBuilder::new(key).build(&member.local().id());
    member.discovery().add_ticket(ticket)?;

    let call = async |from: &Network| Double::caller(from).build().call(21).await;
    assert_eq!(soon("the call is served", call(&member)).await?, 42);
    let refused = soon("the call is refused", call(&stranger)).await;
    let refused = smalti::Error::from(refused.unwrap_err());
    assert_eq!(refused.kind(), smalti::ErrorKind::PermissionDenied);
    Ok(())
}

#[tokio::test]
async fn a_timer_removes_a_key_on_the_reader_after_its_ttl() -> TestResult {
    let (first, second) = pair("ttl").await;
    soon("the key has expired", async {
        let writer = Prices::online_writer(&first).await?;
        let reader = Prices::online_reader(&second).await?;
        let ttl = Duration::from_millis(100);
        writer.insert_with_ttl("tea".to_owned(), 450, ttl).await?;
        // A strong read includes the insertion, so a missing key has expired.
        while reader.strong().await?.get("tea").is_some() {}
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_late_consumer_receives_the_history_of_a_stream() -> TestResult {
    let (early, late) = pair("history").await;
    let producer = early.streams().producer::<u64>();
    let producer = producer.with_history(Retention::default().max_messages(10));
    let producer = producer.build()?;
    soon("the history is delivered", async {
        for price in [310, 315, 320] {
            producer.send(price).await?;
        }
        let consumer = late.streams().consumer::<u64>();
        let mut consumer = consumer.start(Start::Last(2)).build()?;
        assert_eq!(consumer.recv().await, Some(315));
        assert_eq!(consumer.recv().await, Some(320));
        Ok(())
    })
    .await
}
