//! A feature-flag service: every node answers over HTTP, from its own memory, and all have the same flags.
//!
//! | request | what it does |
//! | --- | --- |
//! | `GET /flags` | all flags |
//! | `GET /flags/{name}` | one flag; 404 where there is none |
//! | `PUT /flags/{name}` with `{"on": true, "percent": 25}` | sets it, and answers once a majority of the nodes has it on disk |
//! | `DELETE /flags/{name}` | removes it |
//! | `GET /changes` | server-sent events: `set` and `removed`, each with the flag's name |
//! | `GET /readyz` | 200 if the node is ready, or 503 with the reason |
//!
//! Reads may lag some milliseconds behind a write that went to another node. With `?strong=true` they see every write that was answered
//! before.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, Sse};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::{Stream, StreamExt};
use serde::{Deserialize, Serialize};
use smalti::collections::{Map, MapChange, MapWriter, OpenError, View};
use smalti::{CollectionWriter, Network, collection};

collection! {
    /// All flags, by name.
    pub Flags = Map<String, Flag>, "flags.flags", durable;
}

/// Whether a feature is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flag {
    /// Whether it is on for anybody.
    pub on: bool,
    /// For how many users of a hundred.
    #[serde(default = "everybody")]
    pub percent: u8,
}

const fn everybody() -> u8 {
    100
}

/// What goes wrong, as an answer.
type Failure = (StatusCode, String);

#[derive(Deserialize)]
struct Reading {
    #[serde(default)]
    strong: bool,
}

/// The service of one node, once it has all flags.
///
/// # Errors
/// [`OpenError`], for example where the node has no data directory.
pub async fn service(network: &Network) -> Result<Router, OpenError> {
    let flags = Flags::online_writer(network).await?;
    let metrics = network.metrics().clone();
    let readiness = async move || match metrics.read().not_ready() {
        None => (StatusCode::OK, "ok".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
    };
    Ok(Router::new()
        .route("/readyz", get(readiness))
        .route("/flags", get(list))
        .route("/flags/{name}", get(read).put(set).delete(remove))
        .route("/changes", get(changes))
        .with_state(flags))
}

type Writer = MapWriter<String, Flag>;

/// The flags as the caller wants them.
async fn view(flags: &Writer, reading: &Reading) -> Result<View<Map<String, Flag>>, Failure> {
    if !reading.strong {
        return Ok(flags.view());
    }
    flags.strong().await.map_err(unavailable)
}

fn unavailable(error: impl std::fmt::Display) -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

async fn list(
    State(flags): State<Writer>,
    Query(reading): Query<Reading>,
) -> Result<Json<BTreeMap<String, Flag>>, Failure> {
    let flags = view(&flags, &reading).await?;
    Ok(Json(flags.contents().into_iter().collect()))
}

async fn read(
    State(flags): State<Writer>,
    Path(name): Path<String>,
    Query(reading): Query<Reading>,
) -> Result<Json<Flag>, Failure> {
    let flag = view(&flags, &reading).await?.get(&name).copied();
    let missing = || (StatusCode::NOT_FOUND, format!("there is no flag '{name}'"));
    flag.map(Json).ok_or_else(missing)
}

async fn set(
    State(flags): State<Writer>,
    Path(name): Path<String>,
    Json(flag): Json<Flag>,
) -> Result<StatusCode, Failure> {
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
) -> Result<StatusCode, Failure> {
    let removed = flags.remove(name).await.map_err(unavailable)?;
    Ok(match *removed {
        Some(_) => StatusCode::NO_CONTENT,
        None => StatusCode::NOT_FOUND,
    })
}

/// Tells each change from now on.
async fn changes(
    State(flags): State<Writer>,
) -> Sse<impl Stream<Item = Result<Event, Infallible>> + use<>> {
    let changes = flags.changes(flags.version());
    Sse::new(changes.map(|changed| {
        Ok(match changed.map(|changed| changed.change) {
            Ok(MapChange::Inserted(name, _)) => Event::default().event("set").data(name),
            Ok(MapChange::Removed(name)) => Event::default().event("removed").data(name),
            // A page that is told this reads all flags again.
            _ => Event::default().event("all").data("-"),
        })
    }))
}
