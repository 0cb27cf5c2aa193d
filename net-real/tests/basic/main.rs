//! Nodes over real QUIC on loopback.
//!
//! `TEST_TRACE=on cargo test --test basic groups::leader` shows what the nodes of some tests do, `TEST_TRACE=trace` everything.

mod collections;
mod configuration;
mod data_dir;
#[cfg(feature = "dht")]
mod dht;
mod discovery;
#[cfg(not(all(feature = "dht", feature = "mdns", feature = "prometheus")))]
mod features;
mod functions;
mod groups;
#[cfg(feature = "prometheus")]
mod http;
#[cfg(feature = "prometheus")]
mod metrics;
#[cfg(feature = "mdns")]
mod nearby;
mod nodes;
mod relays;
mod router;
mod secrets;
mod streams;
