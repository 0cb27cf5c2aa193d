//! Starting, configuring and stopping a node.
//!
//! A node is one participant in a network, and a process usually runs one node. [`NetworkBuilder`]
//! configures and starts it, and the [`Network`] handle provides access to
//! [discovery](crate::discovery), [streams](crate::streams), [functions](crate::functions) and
//! [groups](crate::groups). Settings can also be loaded from a file as a [`Config`].
//!
//! # Examples
//! ```no_run
//! use smalti::Network;
//! use smalti::discovery::BootstrapPeer;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let network = Network::builder("shop")
//!     .with_network_secret(std::env::var("SMALTI_NETWORK_SECRET")?)
//!     .with_addresses(["0.0.0.0:4433".parse()?])
//!     .with_bootstrap("shop:4433".parse::<BootstrapPeer>()?)
//!     .build()
//!     .await?;
//!
//! println!("started node {}", network.local().id());
//! network.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - Connections use QUIC with TLS 1.3, and both ends prove their keys. Relays cannot decrypt the
//!   traffic that they forward.
//! - A node admits only peers that prove the network id and, if one is set, the [network
//!   secret](NetworkBuilder::with_network_secret).
//! - A node of a named network without a secret [stays on its
//!   machine](NetworkBuilder::with_open_network), unless the network is declared open.
//! - Starting a node never waits for peers. The node joins the network in the background.
//! - A node shuts down gracefully when [`Network::shutdown`] is called or the last handle is
//!   dropped. Returning from `main` [waits for that shutdown](Network#shutdown-on-drop).

pub(crate) mod backend;
mod builder;
mod config;
mod config_section;
mod config_serde;
mod default_ports;
mod drop_wait;
mod handle;
mod hosting;
#[cfg(test)]
pub(crate) mod isolated_runtime;
mod name;

pub use smalti_base::Error;

pub use self::backend::Build;
pub(crate) use self::builder::KeyOrigin;
pub use self::builder::NetworkBuilder;
pub use self::config::{Config, Secret};
pub use self::handle::{Local, Network};
pub use crate::relays::RelayMode;
pub use crate::runtime::{CongestionControl, Tuning};
pub use crate::task::clock::{Clock, Interval};
