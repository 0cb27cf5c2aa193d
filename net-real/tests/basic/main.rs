//! Integration tests with nodes over real QUIC on loopback.
//!
//! Set `TEST_TRACE=on` to show the nodes' logs, or `TEST_TRACE=trace` for all log levels. For
//! example: `TEST_TRACE=on cargo test --test basic groups::leader`.

mod collections;
mod configuration;
mod data_dir;
#[cfg(feature = "dht")]
mod dht;
mod discovery;
#[cfg(not(all(feature = "dht", feature = "mdns", feature = "prometheus")))]
mod features;
mod for_test;
mod groups;
mod hostile;
#[cfg(feature = "prometheus")]
mod http;
#[cfg(feature = "mdns")]
mod mdns;
#[cfg(feature = "prometheus")]
mod metrics;
mod names;
mod nodes;
#[cfg(all(target_os = "linux", feature = "mdns"))]
mod protected;
mod relays;
mod router;
mod secrets;
mod services;
mod shutdown;
mod streams;
#[cfg(feature = "tdx-software")]
mod tdx;
