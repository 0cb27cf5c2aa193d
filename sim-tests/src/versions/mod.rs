//! Two versions of an application with different types, and the checks for rolling upgrades and
//! rollbacks between them. The `versions` schedule of `nemesis` runs them in real processes.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `old`, `new` | The types of the two versions |
//! | `application` | The behaviour that both versions share |
//! | `new_writes` | The writes that require the new version |
//! | `reports` | The reports of the nodes, and their checks |

pub mod application;
mod new;
mod new_writes;
mod old;
pub mod reports;

pub use application::{AppVersion, Counts, Harness, serve};
pub use new::New;
pub use old::Old;
