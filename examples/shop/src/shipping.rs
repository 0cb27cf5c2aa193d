//! A queue of orders in a log, which a consumer group passes to a warehouse.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use smalti::Network;
use smalti::logs::{Log, LogError};
use tokio::time::sleep;

use crate::{Bug, RETRY_DELAY, durable, unavailable};

const WORKERS: &str = "workers";

/// A stand-in for the API of an external warehouse.
#[derive(Debug, Default)]
pub struct Warehouse(Mutex<Shipments>);

#[derive(Debug, Default)]
struct Shipments {
    orders: Vec<u64>,
    idempotency_keys: BTreeSet<u64>,
}

impl Warehouse {
    /// Returns the order of each parcel that was sent.
    #[must_use]
    pub fn shipped(&self) -> Vec<u64> {
        self.lock().orders.clone()
    }

    /// Sends a parcel, unless an earlier request had the same idempotency key.
    async fn ship(&self, order: u64, idempotency_key: Option<u64>) {
        // A crash must interrupt this call to expose an early acknowledgement, so the call takes
        // most of the time between two orders.
        sleep(Duration::from_millis(400)).await;
        let mut shipments = self.lock();
        if idempotency_key.is_none_or(|key| shipments.idempotency_keys.insert(key)) {
            shipments.orders.push(order);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shipments> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) async fn start(
    network: &Network,
    warehouse: Arc<Warehouse>,
    bug: Option<Bug>,
) -> Result<Router, smalti::Error> {
    let queue = Log::builder(network, "shipments").with_config(durable());
    let queue = queue.online_writer().await?;

    let connection = Arc::new(OnceLock::new());
    let slot = connection.clone();
    let connecting = smalti::spawn(async move { slot.set(warehouse) });
    if bug != Some(Bug::TaskOrder) {
        let _ = connecting.await;
    }
    let log = queue.clone();
    smalti::spawn(async move {
        let warehouse = connection.get().expect("the warehouse is not connected");
        while work(&log, warehouse, bug).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    });

    let router = Router::new()
        .route("/shipments", get(is_drained))
        .route("/shipments/{order}", post(enqueue));
    Ok(router.with_state(queue))
}

/// Ships orders until an operation fails.
async fn work(queue: &Log<u64>, warehouse: &Warehouse, bug: Option<Bug>) -> Result<(), LogError> {
    let workers = queue.consumer_group(WORKERS).with_max_deliveries(1_000);
    let workers = workers.with_ack_timeout(Duration::from_secs(5));
    let mut worker = workers.join().await?;
    loop {
        let delivery = worker.recv().await?;
        let order = delivery.message;
        let key = (bug != Some(Bug::NonIdempotentConsumer)).then_some(order);
        if bug == Some(Bug::EarlyAck) {
            delivery.ack().await?;
            warehouse.ship(order, key).await;
        } else {
            warehouse.ship(order, key).await;
            delivery.ack().await?;
        }
    }
}

async fn enqueue(State(queue): State<Log<u64>>, Path(order): Path<u64>) -> Result<(), StatusCode> {
    queue.append(order).await.map(drop).map_err(unavailable)
}

/// Returns whether the workers have acknowledged all orders.
async fn is_drained(State(queue): State<Log<u64>>) -> Result<Json<bool>, StatusCode> {
    let end = queue.offsets().await.map_err(unavailable)?.end;
    let status = queue.consumer_group_status(WORKERS).await;
    let status = status.map_err(unavailable)?;
    Ok(Json(status.next >= end && status.pending == 0))
}
