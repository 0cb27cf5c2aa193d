//! Scenarios that run groups on full nodes. They cover the parts that the sans-IO scenarios omit:
//! bonds, workers, stores and application handles.

mod chaos;
mod clients;
mod created;
mod generations;
mod late;
mod power_cut;
mod rare;
mod record;
mod registers;
mod script;
mod supervisor;

pub use chaos::Chaos;
pub(crate) use chaos::draw_sync;
pub use created::Created;
pub use late::Late;
pub use power_cut::PowerCut;
