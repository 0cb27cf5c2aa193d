//! A service that issues invoice numbers from a replicated counter.

// ANCHOR: service
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use smalti::Network;
use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::groups::Storage;

type Counters = MapWriter<String, u64>;

/// Returns the routes of one node.
pub async fn router(network: &Network) -> Result<axum::Router, smalti::Error> {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    let counters = Map::builder(network, "counters").with_config(config);
    let counters = counters.online_writer().await?;
    let router = axum::Router::new()
        .route("/racy", post(racy))
        .route("/atomic", post(atomic));
    Ok(router.with_state(counters))
}

/// Contains a bug: two nodes can read the same value and issue the same number.
async fn racy(State(counters): State<Counters>) -> Result<String, StatusCode> {
    let next = counters.get("invoice").unwrap_or(0) + 1;
    let write = counters.insert("invoice".into(), next).await;
    write.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(next.to_string())
}
// ANCHOR_END: service

// ANCHOR: fix
/// Issues a number only if no other node has changed the counter since this node read it.
async fn atomic(State(counters): State<Counters>) -> Result<String, StatusCode> {
    let last = counters.get("invoice");
    let next = last.unwrap_or(0) + 1;
    let write = counters.compare_exchange("invoice".into(), last, Some(next));
    let result = write.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    result.map_err(|_| StatusCode::CONFLICT)?;
    Ok(next.to_string())
}
// ANCHOR_END: fix
