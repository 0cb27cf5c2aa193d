//! Tests replicated collections on whole nodes under simulated faults.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, which is simulated"
)]

mod changes;
mod kinds;
mod map;
mod recovering;
mod ttl;

#[cfg(feature = "long")]
mod conditions;
#[cfg(feature = "long")]
mod costly;
#[cfg(feature = "long")]
mod deleting;
#[cfg(feature = "long")]
mod large_state;
#[cfg(feature = "long")]
mod leaves;
#[cfg(feature = "long")]
mod migration;
#[cfg(feature = "long")]
mod online;
#[cfg(feature = "long")]
mod opening;
#[cfg(feature = "long")]
mod roles;
#[cfg(feature = "long")]
mod split_brain;
#[cfg(feature = "long")]
mod types;
#[cfg(feature = "long")]
mod undecodable;
#[cfg(feature = "long")]
mod values;
#[cfg(feature = "long")]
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
