//! Scenarios that measure the performance of groups on full nodes.

mod late;
mod slow_links;

pub use late::Late;
pub use slow_links::SLOW_LINKS;
