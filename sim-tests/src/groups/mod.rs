//! Scenarios that run groups on full nodes. They cover the parts that the sans-IO scenarios omit:
//! bonds, workers, stores and application handles.

mod chaos;
mod clients;
mod coverage_points;
mod created;
mod generations;
mod late;
mod placement;
mod power_cut;
mod record;
mod registers;
mod script;
mod slow_links;
mod supervisor;

pub use chaos::GroupsChaos;
pub(crate) use chaos::randomize_catch_up;
pub use created::Created;
pub use late::Late;
pub use placement::Placement;
pub use power_cut::PowerCut;
pub use slow_links::SLOW_LINKS;
