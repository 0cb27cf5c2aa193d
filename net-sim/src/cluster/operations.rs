//! The operations of applications in a run, one by one, so that a failure can be made smaller.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::current::CurrentRun;
use crate::NodeIndex;
use crate::time::SimTime;
use crate::trace::{EventKind, digest};

/// Where the script stands among the hosts.
pub(crate) const SCRIPT: NodeIndex = NodeIndex(u32::MAX);

/// Names an operation of a run by who asked for it, and how many had been asked for before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OperationId {
    /// The host; the last number there is for the script.
    pub host: NodeIndex,
    /// How often the host had been started again.
    pub boot: u32,
    /// How many operations that life had asked for before.
    pub number: u32,
}

/// An operation that took place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Its name.
    pub id: OperationId,
    /// When it began.
    pub at: SimTime,
    /// The application's words for it.
    pub text: String,
}

/// The operations of a run.
pub(super) struct Operations {
    /// How many each life of a host has asked for.
    asked: BTreeMap<(NodeIndex, u32), u32>,
    /// Those that may take place. All may where there is no such list.
    allowed: Option<BTreeSet<OperationId>>,
    pub(super) done: Vec<Operation>,
}

impl Operations {
    /// None but these, where there is such a list.
    pub(super) const fn allowed(allowed: Option<BTreeSet<OperationId>>) -> Self {
        Self {
            asked: BTreeMap::new(),
            allowed,
            done: Vec::new(),
        }
    }
}

/// Whether an application is to do something now. It is, except while [`check`](crate::check()) looks for the fewest operations with which a run
/// fails.
///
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
///
/// The text is in the log, in the timeline, and in what `check` says of a failure. Outside of a simulation everything takes place.
pub fn operation_enabled(operation: impl fmt::Display) -> bool {
    let Some(run) = CurrentRun::get() else {
        return true;
    };
    let text = operation.to_string();
    {
        let mut state = run.lock();
        let at = state.time_here();
        let (host, life) = state
            .host_here()
            .map_or((SCRIPT, 0), |host| (host, state.host(host).life));
        let asked = state.operations.asked.entry((host, life)).or_default();
        let number = *asked;
        *asked += 1;
        let id = OperationId {
            host,
            boot: life,
            number,
        };
        let allowed = state.operations.allowed.as_ref();
        if allowed.is_some_and(|allowed| !allowed.contains(&id)) {
            return false;
        }
        state
            .trace
            .record(at, host, EventKind::Note, digest(&*text), || text.clone());
        let text = text.clone();
        state.operations.done.push(Operation { id, at, text });
    }
    // The log asks for the time and the host, so the run must not be locked.
    tracing::info!("{text}");
    true
}
