//! The stock of the only product and its reservations, in a replicated map.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use smalti::Network;
use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::Storage;

use crate::{Bug, durable, unavailable};

/// The number of items before the first reservation.
pub const INITIAL_STOCK: u64 = 1_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Key {
    Stock,
    Reservation(u64),
}

#[derive(Clone)]
struct Inventory {
    items: MapWriter<Key, u64>,
    /// A separate collection for the reservations, which only [`Bug::TwoCollections`] uses.
    reservations: Option<MapWriter<Key, u64>>,
    bug: Option<Bug>,
}

pub(crate) async fn start(network: &Network, bug: Option<Bug>) -> Result<Router, smalti::Error> {
    let config = match bug {
        Some(Bug::InMemoryStorage) => CollectionConfig::default().with_storage(Storage::InMemory),
        _ => durable(),
    };
    let open = |name| Map::builder(network, name).with_config(config.clone());
    let inventory = Inventory {
        items: open("items").online_writer().await?,
        reservations: match bug {
            Some(Bug::TwoCollections) => Some(open("reservations").online_writer().await?),
            _ => None,
        },
        bug,
    };
    let router = Router::new()
        .route("/reservations", get(list))
        .route("/reservations/{order}", post(reserve).get(find));
    Ok(router.with_state(inventory))
}

async fn reserve(
    State(inventory): State<Inventory>,
    Path(order): Path<u64>,
) -> Result<(), StatusCode> {
    let stock = inventory.items.get(&Key::Stock);
    let left = stock.unwrap_or(INITIAL_STOCK).checked_sub(1);
    let mut batch = inventory.items.batch();
    batch.require(Key::Stock, stock);
    batch.insert(Key::Stock, left.ok_or(StatusCode::GONE)?);
    if let Some(reservations) = &inventory.reservations {
        inventory.items.commit(batch).await.map_err(unavailable)?;
        let reservation = reservations.insert(Key::Reservation(order), 1);
        reservation.await.map_err(unavailable)?;
    } else {
        batch.insert(Key::Reservation(order), 1);
        inventory.items.commit(batch).await.map_err(unavailable)?;
    }
    Ok(())
}

/// Returns whether `order` has a reservation.
async fn find(
    State(inventory): State<Inventory>,
    Path(order): Path<u64>,
) -> Result<Json<bool>, StatusCode> {
    let map = inventory.reservations.unwrap_or(inventory.items);
    let view = match inventory.bug {
        Some(Bug::StaleRead) => map.view(),
        _ => map.strong().await.map_err(unavailable)?,
    };
    Ok(Json(view.contains_key(&Key::Reservation(order))))
}

/// Returns the stock and the orders that have a reservation.
async fn list(State(inventory): State<Inventory>) -> Result<Json<(u64, Vec<u64>)>, StatusCode> {
    let mut view = inventory.items.strong().await.map_err(unavailable)?;
    let stock = view.get(&Key::Stock).copied().unwrap_or(INITIAL_STOCK);
    if let Some(reservations) = &inventory.reservations {
        view = reservations.strong().await.map_err(unavailable)?;
    }
    let orders = view.keys().filter_map(|key| match key {
        Key::Stock => None,
        Key::Reservation(order) => Some(*order),
    });
    Ok(Json((stock, orders.collect())))
}
