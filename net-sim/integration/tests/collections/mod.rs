//! Tests replicated collections on whole nodes under simulated faults.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, which is simulated"
)]

mod changes;
mod conditions;
mod deleting;
mod kinds;
mod large_state;
mod leaves;
mod map;
mod migration;
mod online;
mod opening;
mod recovering;
mod roles;
mod split_brain;
mod ttl;
mod types;
mod undecodable;
#[cfg(feature = "long")]
mod values;
mod warm_start;

use std::future::pending;

use smalti_core::collections::{Collection, Map, Writer};
use smalti_sim::AppResult;

/// The map that most tests replicate.
type Numbers = Map<u32, u32>;

/// Keeps `writer` open until the run ends.
async fn keep_open<C: Collection>(writer: Writer<C>) -> AppResult {
    pending::<()>().await;
    drop(writer);
    Ok(())
}
