//! Bugs in applications that use streams.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::collections::Map;
use smalti_sim::{AppResult, Simulation, operation_enabled};
use tokio::time::{sleep, timeout};

use super::{assert_finds_bug, crashes, partitions};

const ID: StoreId = unique_id!("what they share");
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Payment(u32);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Receipt(u32);

/// Retries a payment if no receipt arrives in time.
async fn pay_with_retry(network: Network) -> AppResult {
    let mut payments = network.streams().producer::<Payment>().build()?;
    let mut receipts = network.streams().consumer::<Receipt>().build()?;
    for payment in 0..15 {
        let mut is_paid = !operation_enabled(format_args!("payment {payment}"));
        while !is_paid {
            payments.send(Payment(payment)).await?;
            let receipt = timeout(Duration::from_secs(1), receipts.recv());
            is_paid = receipt.await.is_ok();
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Books every payment that arrives, without deduplication.
async fn book_payments(network: Network) -> AppResult {
    let mut payments = network.streams().consumer::<Payment>().build()?;
    let mut receipts = network.streams().producer::<Receipt>().build()?;
    let mut booked = BTreeSet::new();
    while let Some(Payment(payment)) = payments.recv().await {
        assert!(booked.insert(payment), "it was paid twice");
        receipts.send(Receipt(payment)).await?;
    }
    Ok(())
}

#[test]
fn retry_without_deduplication() {
    assert_finds_bug("it was paid twice", |seed| {
        Simulation::new(seed)
            .host("payer", pay_with_retry)
            .service("bank", book_payments)
            .faults(partitions(2))
    });
}

/// Waits for each receipt without a timeout.
async fn pay_without_timeout(network: Network) -> AppResult {
    let mut payments = network.streams().producer::<Payment>().build()?;
    let mut receipts = network.streams().consumer::<Receipt>().build()?;
    for payment in 0..15 {
        if operation_enabled(format_args!("payment {payment}")) {
            payments.send(Payment(payment)).await?;
            receipts.recv().await;
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

#[test]
fn a_missing_timeout() {
    assert_finds_bug("while waiting for: payer", |seed| {
        Simulation::new(seed)
            .host("payer", pay_without_timeout)
            .service("bank", book_payments)
            .faults(crashes(1))
    });
}

/// Assumes that every sent message is delivered.
async fn pay_without_receipt(network: Network) -> AppResult {
    let mut payments = network.streams().producer::<Payment>().build()?;
    for payment in 0..15 {
        if operation_enabled(format_args!("payment {payment}")) {
            payments.send(Payment(payment)).await?;
        }
        sleep(PAUSE).await;
    }
    payments.send(Payment(u32::MAX)).await?;
    Ok(())
}

/// Waits for the last payment.
async fn await_last_payment(network: Network) -> AppResult {
    let mut payments = network.streams().consumer::<Payment>().build()?;
    while payments.recv().await.is_some_and(|it| it.0 != u32::MAX) {}
    Ok(())
}

#[test]
fn sent_message_assumed_delivered() {
    assert_finds_bug("while waiting for: bank", |seed| {
        Simulation::new(seed)
            .host("payer", pay_without_receipt)
            .host("bank", await_last_payment)
            .faults(partitions(20))
    });
}

/// Records each sale in a map, and then notifies the other replicas through a stream.
async fn sell(network: Network) -> AppResult {
    let stock = Map::<u32, bool>::builder(&network, ID)
        .online_writer()
        .await?;
    let mut sold = network.streams().producer::<Payment>().build()?;
    for item in 0..15 {
        if operation_enabled(format_args!("sell {item}")) {
            stock.insert(item, true).await?;
            sold.send(Payment(item)).await?;
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Reads the local replica, which may lag behind the notification.
async fn deliver(network: Network) -> AppResult {
    let stock = Map::<u32, bool>::builder(&network, ID)
        .online_writer()
        .await?;
    let mut sold = network.streams().consumer::<Payment>().build()?;
    while let Some(Payment(item)) = sold.recv().await {
        assert!(stock.contains_key(&item), "what was sold is unknown");
    }
    Ok(())
}

#[test]
fn stale_replica_read_after_notification() {
    assert_finds_bug("what was sold is unknown", |seed| {
        Simulation::new(seed)
            .host("shop", sell)
            .service("carrier", deliver)
            .service("other carrier", deliver)
    });
}
