//! Tracks the operations of applications, so that shrinking can skip them individually.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use smalti_core::buggify::BuggifyTarget;

use super::current::CurrentRun;
use crate::NodeIndex;
use crate::hasher::digest;
use crate::time::SimTime;
use crate::trace::EventKind;

/// The pseudo host index of the script.
pub(crate) const SCRIPT: NodeIndex = NodeIndex(u32::MAX);

/// The identifier of an operation, which consists of its host, boot and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OperationId {
    /// The host that requested the operation, or `NodeIndex(u32::MAX)` for the script.
    pub host: NodeIndex,
    /// The number of times that the host had restarted.
    pub boot: u32,
    /// A hash of the name of the [buggify](smalti_core::buggify()) point that has fired, or `None`
    /// for an operation of the application.
    ///
    /// Each point has separate numbers, so that skipping it does not renumber other operations.
    pub point: Option<u64>,
    /// The number of earlier operations with the same host, boot and point.
    pub number: u32,
}

/// An operation for which [`operation_enabled`] returned `true`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnabledOperation {
    /// The identifier of the operation.
    pub id: OperationId,
    /// The time at which the operation started.
    pub at: SimTime,
    /// The description that the application provided.
    pub text: String,
}

impl EnabledOperation {
    pub(crate) const fn is_buggify(&self) -> bool {
        self.id.point.is_some()
    }
}

/// The operations of a run.
pub(super) struct Operations {
    /// The number of operations requested in each sequence, by the id of its first operation.
    requested: BTreeMap<OperationId, u32>,
    /// The enabled operations, or `None` if all operations are enabled.
    allowed: Option<BTreeSet<OperationId>>,
    pub(super) done: Vec<EnabledOperation>,
}

impl Operations {
    /// Creates a tracker that enables only the `allowed` operations, or all operations if `allowed`
    /// is `None`.
    pub(super) const fn allowed(allowed: Option<BTreeSet<OperationId>>) -> Self {
        Self {
            requested: BTreeMap::new(),
            allowed,
            done: Vec::new(),
        }
    }
}

/// Records an operation and returns whether the application should perform it.
///
/// This returns `true`, except during shrinking, when [`check`](crate::check()) skips operations to
/// find a minimal failing run. Outside a simulation, it always returns `true`.
///
/// A correct application must pass the test with any subset of its operations, so derive the
/// expected results from the operations that were performed.
///
/// The description appears in the log, the timeline and the failure report.
///
/// # Examples
/// ```
/// # struct Transfer(u64);
/// # async fn transfer(_: &Transfer) {}
/// # async fn application(transfers: Vec<Transfer>) {
/// for it in &transfers {
///     if smalti_sim::operation_enabled(format_args!("transfer {}", it.0)) {
///         transfer(it).await;
///     }
/// }
/// # }
/// ```
pub fn operation_enabled(operation: impl fmt::Display) -> bool {
    request(None, &operation)
}

/// Records that the buggify point `name` fires, unless shrinking skips it.
///
/// Only the description includes `target`, so that shrinking can skip a point in all groups
/// together.
pub(super) fn buggify_enabled(name: &str, target: BuggifyTarget<'_>) -> bool {
    let field = |key, value: Option<&str>| {
        value.map_or_else(String::new, |value| format!(" {key}={value}"))
    };
    let group = field("group", target.group);
    let operation = field("operation", target.operation);
    let text = format!("buggify: {name}{group}{operation}");
    request(Some(digest(name)), &text)
}

fn request(point: Option<u64>, operation: &dyn fmt::Display) -> bool {
    let Some(run) = CurrentRun::get() else {
        return true;
    };
    let text = operation.to_string();
    {
        let mut state = run.lock();
        let at = state.current_time();
        let (host, boot) = state
            .current_host()
            .map_or((SCRIPT, 0), |host| (host, state.host(host).boot));
        let first = OperationId {
            host,
            boot,
            point,
            number: 0,
        };
        let requested = state.operations.requested.entry(first).or_default();
        let number = *requested;
        *requested += 1;
        let id = OperationId { number, ..first };
        let allowed = state.operations.allowed.as_ref();
        if allowed.is_some_and(|allowed| !allowed.contains(&id)) {
            return false;
        }
        state
            .trace
            .record(at, host, EventKind::Note, digest(&*text), || text.clone());
        let text = text.clone();
        state
            .operations
            .done
            .push(EnabledOperation { id, at, text });
    }
    // The lock on the run state must not be held here, because the logger reads the time and the
    // host from that state.
    tracing::info!("{text}");
    true
}
