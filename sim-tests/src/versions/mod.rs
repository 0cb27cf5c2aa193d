//! Two versions of an application with different types, and the checks for rolling upgrades and
//! rollbacks between them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `old`, `new` | The types of the two versions |
//! | `application` | The behaviour that both versions share |
//! | `new_writes` | The writes that require the new version |
//! | `reports` | The reports of the nodes, and their checks |
//! | `rolling` | The scenario `versions`, which upgrades and rolls back one host at a time |

pub mod application;
mod new;
mod new_writes;
mod old;
pub mod reports;
mod rolling;

pub use application::{AppVersion, Counts, Harness, serve};
pub use new::New;
pub use old::Old;
pub use rolling::Rolling;
