//! One application in two versions, whose types differ, and what must hold while nodes are given the other one.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `old`, `new` | the types of both versions |
//! | `application` | what a node does, whichever version it runs |
//! | `told` | what the nodes have said, and whether all is well with them |
//! | `rolling` | the scenario `versions`: hosts of a simulation are given the other version, one by one, and back |

pub mod application;
mod new;
mod old;
mod rolling;
pub mod told;

pub use application::{Board, Counts, Version, serve};
pub use new::New;
pub use old::Old;
pub use rolling::Rolling;
