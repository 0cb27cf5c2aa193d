//! Counters and histograms. Hot paths update them with atomic additions only.

mod functions;
mod groups;
mod histogram;
mod streams;
mod table;

pub(crate) use self::functions::{FunctionMeter, FunctionMeters};
pub use self::functions::{FunctionMetrics, Served};
pub(crate) use self::groups::{GroupMeter, Leader};
pub use self::histogram::Durations;
pub(crate) use self::histogram::Histogram;
pub use self::streams::{Direction, Kept, StreamMetrics};
pub(crate) use self::streams::{StreamMeter, StreamMeters};
