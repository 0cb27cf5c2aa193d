//! Nodes over real QUIC on loopback.
//!
//! `TEST_TRACE=on cargo test --test basic groups::leader` shows what the nodes of some tests do, `TEST_TRACE=trace` everything.

mod collections;
mod configuration;
mod data_dir;
mod discovery;
mod functions;
mod groups;
mod metrics;
mod nearby;
mod nodes;
mod relays;
mod router;
mod streams;
