//! What is counted of functions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::id::FunctionId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;

use super::{Durations, Histogram};

/// Functions of a node that are counted. What it serves or calls beyond that is not.
const FUNCTIONS_MAX: usize = 1_024;

/// Where a function runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Served {
    /// The node serves it.
    Here,
    /// The node calls it on others.
    Elsewhere,
}

/// What a node has counted of a function since its start.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FunctionMetrics {
    /// The function.
    pub function: FunctionId,
    /// The name that the application has given it, or the short form of its id.
    pub name: Arc<str>,
    /// Whether these are calls that the node has served, or has made.
    pub served: Served,
    /// How long calls took until their first reply: from their request where they are served, and with all attempts where they are made.
    pub calls: Durations,
    /// Calls that were refused, or to which there was no reply.
    pub refused: u64,
}

/// What a node counts of one function.
#[derive(Debug, Default)]
pub(crate) struct FunctionMeter {
    calls: Histogram,
    refused: AtomicU64,
}

impl FunctionMeter {
    pub(crate) fn record(&self, duration: Duration) {
        self.calls.record(duration, 1);
    }

    pub(crate) fn refuse(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }
}

/// Those of all functions of a node.
#[derive(Default)]
pub(crate) struct FunctionMeters(Mutex<BTreeMap<(FunctionId, Served), Metered>>);

/// A function's name, and its meter.
type Metered = (Arc<str>, Arc<FunctionMeter>);

impl FunctionMeters {
    /// That of a function, for all of this node that serve or call it.
    pub(crate) fn of(&self, function: FunctionId, served: Served) -> Arc<FunctionMeter> {
        let mut meters = self.0.lock().ignore_poison();
        if meters.len() >= FUNCTIONS_MAX && !meters.contains_key(&(function, served)) {
            return Arc::default();
        }
        let new = || (function.label().into(), Arc::default());
        let (_, meter) = meters.entry((function, served)).or_insert_with(new);
        meter.clone()
    }

    pub(crate) fn read(&self) -> Vec<FunctionMetrics> {
        let meters = self.0.lock().ignore_poison();
        let read = meters
            .iter()
            .map(|(&(function, served), (name, meter))| FunctionMetrics {
                function,
                name: name.clone(),
                served,
                calls: meter.calls.read(),
                refused: meter.refused.load(Ordering::Relaxed),
            });
        read.collect()
    }
}
