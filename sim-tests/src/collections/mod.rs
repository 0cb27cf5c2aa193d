//! Scenarios in which full nodes share collections, to check each kind's guarantees for writers,
//! readers and change feeds.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `chaos` | The scenario: hosts, faults and final checks |
//! | `world` | The time, phase and findings that a run shares |
//! | `part` | The workload for one collection on all hosts |
//! | `handle` | The client of one collection on one host |
//! | `kinds` | The random writes for each kind of collection |
//! | `contents` | Models of the collections, and the effect of changes on them |
//! | `record` | The history of one collection |
//! | `views`, `slots`, `items`, `follower` | The checkers for each kind of observation |

mod chaos;
mod contents;
mod follower;
mod handle;
mod items;
mod kinds;
mod part;
mod record;
mod slots;
mod views;
mod world;

pub use chaos::CollectionsChaos;
