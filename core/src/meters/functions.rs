//! What is counted of functions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use smalti_base::id::FunctionId;
use smalti_base::time::Duration;

use super::table::{Meter, Meters};
use super::{Histogram, HistogramSnapshot};

/// Where a function runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FunctionRole {
    /// The node serves it.
    Handler,
    /// The node calls it on others.
    Caller,
}

/// The metrics of one function. They are removed five minutes after its last handler or caller
/// on this node was dropped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FunctionMetrics {
    /// The function.
    pub function: FunctionId,
    /// The name that the application has given it, or the short form of its id.
    pub name: Arc<str>,
    /// Whether these are calls that the node has served, or has made.
    pub served: FunctionRole,
    /// How long calls took until their first reply: from their request where they are served, and with all attempts where they are made.
    pub calls: HistogramSnapshot,
    /// Calls that were refused, or to which there was no reply.
    pub refused: u64,
}

/// What a node counts of one function.
#[derive(Debug, Default)]
pub(crate) struct FunctionCounters {
    calls: Histogram,
    refused: AtomicU64,
}

impl FunctionCounters {
    pub(crate) fn record(&self, duration: Duration) {
        self.calls.record(duration, 1);
    }

    pub(crate) fn refuse(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }
}

/// The counters of one function, held by its handler or caller.
pub(crate) type FunctionMeter = Meter<FunctionCounters>;

/// The counters of all functions of a node.
pub(crate) type FunctionMeters = Meters<(FunctionId, FunctionRole), FunctionCounters>;

impl FunctionMetrics {
    pub(crate) fn new(
        (function, served): (FunctionId, FunctionRole),
        name: Arc<str>,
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
