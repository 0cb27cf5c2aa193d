//! Tests of whole nodes under simulated faults.
//!
//! The quick tier has a few cheap tests of each feature. The `long` feature adds all other tests:
//!
//! ```console
//! $ cargo test -p smalti-sim-integration --features long --profile long
//! ```

#![cfg_attr(
    not(feature = "long"),
    allow(
        dead_code,
        unused_imports,
        reason = "the tiers share their helpers, and the long tier checks for unused ones"
    )
)]

mod cancel;
mod collections;
mod groups;
mod log;
mod nodes;
