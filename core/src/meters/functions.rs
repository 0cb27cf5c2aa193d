//! Metrics of functions.

use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::FunctionId;
use smalti_base::text::Name;
use smalti_base::time::Duration;

use super::table::{Meter, Meters};
use super::{Histogram, HistogramSnapshot};

/// The role of this node in the calls of a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FunctionRole {
    /// The node handles the calls.
    Handler,
    /// The node makes the calls.
    Caller,
}

/// The metrics of one function. They are removed five minutes after its last handler or caller
/// on this node was dropped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FunctionMetrics {
    /// The id of the function.
    pub function: FunctionId,
    /// The name of the function, or its short id if the name is unknown.
    pub name: Name,
    /// Whether the metrics describe calls that this node handled or calls that it made.
    pub served: FunctionRole,
    /// The latency until the first reply. A handler measures from the arrival of the request. A
    /// caller includes all attempts.
    pub calls: HistogramSnapshot,
    /// The number of calls that were rejected or received no reply.
    pub refused: u64,
}

/// The counters of one function.
#[derive(Debug, Default)]
pub(crate) struct FunctionCounters {
    calls: Histogram,
    refused: AtomicU64,
}

impl FunctionCounters {
    pub(crate) fn record(&self, duration: Duration) {
        self.calls.record(duration, 1);
    }

    pub(crate) fn record_rejection(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }
}

/// The counters of one function, held by its handler or caller.
pub(crate) type FunctionMeter = Meter<FunctionCounters>;

/// The counters of all functions of a node.
pub(crate) type FunctionMeters = Meters<(FunctionId, FunctionRole), FunctionCounters>;

impl FunctionMetrics {
    pub(crate) fn new(
        function: FunctionId,
        served: FunctionRole,
        name: Name,
        counters: &FunctionCounters,
    ) -> Self {
        Self {
            function,
            name,
            served,
            calls: counters.calls.read(),
            refused: counters.refused.load(Ordering::Relaxed),
        }
    }
}
