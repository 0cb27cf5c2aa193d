//! Counters and histograms. Hot paths update them with atomic additions only.

mod functions;
mod groups;
mod histogram;
mod streams;
mod table;

pub(crate) use self::functions::{FunctionMeter, FunctionMeters};
pub use self::functions::{FunctionMetrics, FunctionRole};
pub(crate) use self::groups::{ElectionTimer, GroupMeter};
pub(crate) use self::histogram::Histogram;
pub use self::histogram::HistogramSnapshot;
pub use self::streams::{Direction, Retained, StreamMetrics};
pub(crate) use self::streams::{StreamMeter, StreamMeters};
