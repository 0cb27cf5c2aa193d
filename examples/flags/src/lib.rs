//! A replicated feature-flag service. Every node serves HTTP requests from its local replica.
//!
//! | Request | Effect |
//! | --- | --- |
//! | `GET /flags` | Returns all flags |
//! | `GET /flags/{name}` | Returns one flag, or 404 if it does not exist |
//! | `PUT /flags/{name}` | Sets a flag, with a body such as `{"on": true, "percent": 25}` |
//! | `DELETE /flags/{name}` | Removes a flag |
//! | `GET /changes` | Streams `set` and `removed` server-sent events with the flag's name |
//! | `GET /readyz` | Returns 200 if the node is ready, or 503 with the reason |
//!
//! A write returns once it is durable on a majority of the nodes. A write that was sent to one node
//! may take a few milliseconds to become visible on the others. With `?strong=true`, a read is
//! linearizable and observes every previously acknowledged write.

pub mod node;

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, Sse};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::{Stream, StreamExt};
use serde::{Deserialize, Serialize};
use smalti::collections::{CollectionView, Map, MapChange, MapWriter};
use smalti::{CollectionWriter, Network, collection};

collection! {
    /// All flags, by name.
    pub Flags = Map<String, Flag>, "flags.flags", durable;
}

/// The state of a feature flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flag {
    /// Whether the feature is enabled.
    pub on: bool,
    /// The percentage of users for whom the feature is enabled.
    #[serde(default = "everybody")]
    pub percent: u8,
}

const fn everybody() -> u8 {
    100
}

/// An HTTP error response.
type ErrorResponse = (StatusCode, String);

#[derive(Deserialize)]
struct ReadParams {
    #[serde(default)]
    strong: bool,
}

/// Waits until the local replica has caught up, and returns the routes of the service.
///
/// # Errors
/// Fails if the map cannot be opened, for example because the node has no data
/// directory.
pub async fn service(network: &Network) -> Result<Router, smalti::Error> {
    Ok(routes(network, Flags::online_writer(network).await?))
}

/// Returns the routes of the service for a map that is already open.
pub fn routes(network: &Network, flags: MapWriter<String, Flag>) -> Router {
    let metrics = network.metrics().clone();
    let readiness = async move || match metrics.read().not_ready() {
        None => (StatusCode::OK, "ok".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
    };
    Router::new()
        .route("/readyz", get(readiness))
        .route("/flags", get(list))
        .route("/flags/{name}", get(read).put(set).delete(remove))
        .route("/changes", get(changes))
        .with_state(flags)
}

type Writer = MapWriter<String, Flag>;

/// Returns a view of the flags with the requested consistency.
async fn view(
    flags: &Writer,
    params: &ReadParams,
) -> Result<CollectionView<Map<String, Flag>>, ErrorResponse> {
    if !params.strong {
        return Ok(flags.view());
    }
    flags.strong().await.map_err(unavailable)
}

fn unavailable(error: impl std::fmt::Display) -> ErrorResponse {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

async fn list(
    State(flags): State<Writer>,
    Query(params): Query<ReadParams>,
) -> Result<Json<BTreeMap<String, Flag>>, ErrorResponse> {
    let flags = view(&flags, &params).await?;
    Ok(Json(flags.contents().into_iter().collect()))
}

async fn read(
    State(flags): State<Writer>,
    Path(name): Path<String>,
    Query(params): Query<ReadParams>,
) -> Result<Json<Flag>, ErrorResponse> {
    let flag = view(&flags, &params).await?.get(&name).copied();
    let missing = || (StatusCode::NOT_FOUND, format!("there is no flag '{name}'"));
    flag.map(Json).ok_or_else(missing)
}

async fn set(
    State(flags): State<Writer>,
    Path(name): Path<String>,
    Json(flag): Json<Flag>,
) -> Result<StatusCode, ErrorResponse> {
    if flag.percent > 100 {
        let text = format!("'percent' is {}; it must be from 0 to 100", flag.percent);
        return Err((StatusCode::UNPROCESSABLE_ENTITY, text));
    }
    flags.insert(name, flag).await.map_err(unavailable)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn remove(
    State(flags): State<Writer>,
    Path(name): Path<String>,
) -> Result<StatusCode, ErrorResponse> {
    let removed = flags.remove(name).await.map_err(unavailable)?;
    Ok(match *removed {
        Some(_) => StatusCode::NO_CONTENT,
        None => StatusCode::NOT_FOUND,
    })
}

/// Streams all future changes as server-sent events.
async fn changes(
    State(flags): State<Writer>,
) -> Sse<impl Stream<Item = Result<Event, Infallible>> + use<>> {
    let changes = flags.watch(flags.version());
    Sse::new(changes.flat_map(|changed| {
        let events = match changed {
            Ok(changed) => changed.changes.into_iter().map(event).collect(),
            Err(_lagged) => vec![reload()],
        };
        futures_util::stream::iter(events).map(Ok)
    }))
}

fn event(change: MapChange<String, Flag>) -> Event {
    match change {
        MapChange::Inserted(name, _) => Event::default().event("set").data(name),
        MapChange::Removed(name) => Event::default().event("removed").data(name),
        MapChange::Cleared => reload(),
    }
}

/// Returns the event that makes a client reload all flags.
fn reload() -> Event {
    Event::default().event("all").data("-")
}
