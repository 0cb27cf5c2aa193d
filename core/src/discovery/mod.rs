//! Gossip-based peer discovery and membership.
//!
//! Each node signs a [`PeerEntry`] that lists its addresses, tags, streams, functions and groups,
//! and distributes it by gossip. Every node collects these entries in its [`Catalog`]. Streams,
//! functions and groups use the catalog to find their peers. Applications use the [`Discovery`]
//! handle to read or watch the catalog and to change the node's own entry.
//!
//! A node joins the network through a [`BootstrapPeer`], mDNS or the DHT. See
//! [`NetworkBuilder`](crate::NetworkBuilder) and [`Config`] for the settings.
//!
//! # Examples
//! ```no_run
//! # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
//! let discovery = network.discovery();
//! discovery.add_tags("matcher")?;
//!
//! let catalog = discovery.catalog_watch().wait_for(|it| it.peers_count() >= 2).await?;
//! for peer in catalog.peers() {
//!     println!("{} at {:?}", peer.id(), peer.addresses());
//! }
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - Catalogs are eventually consistent. Connected nodes converge, including after a partition
//!   heals, but may disagree at any given moment.
//! - Gossiped entries are signed, so a node cannot forge another node's entry. A node chooses its
//!   own tags and name, so use [tickets](crate::tickets) for authorization.
//! - A node that shuts down gracefully announces its departure. A crashed node remains in the
//!   catalog until its entry expires, after 300 s by default.
//! - Discovery does not require synchronized clocks.
//! - While a `smalti` command such as `inspect` runs, the catalog contains its node, with the tag
//!   `smalti.cli`. Logs, metrics and `inspect` omit such nodes.

// This module contains the worker that drives the discovery state machine, and the public handle.

mod catalog_watch;
pub(crate) mod cli;
mod handle;
mod isolation;
pub(crate) mod known_peers;
mod links;
mod peer_condition;
mod peer_log;
mod predicate;
mod renewal;
mod search;
mod sessions;
mod shared;
pub(crate) mod ticket_store;
mod worker;

#[cfg(feature = "testing")]
pub(crate) use self::{links::Gossip, sessions::CatalogSync};

pub use catalog_watch::CatalogWatch;
pub use handle::Discovery;
pub(crate) use isolation::await_first_peer;
pub(crate) use peer_condition::PeerSource;
pub use peer_condition::{MatchingPeers, PeerCondition};
pub(crate) use predicate::{PeerPredicate, satisfies};
pub(crate) use search::search_for_peers;
pub use smalti_base::Error;
pub use smalti_base::wire::{HostAddr, PeerAddr};
pub use smalti_discovery::{
    BootstrapPeer, Catalog, Config, ConfigBuilder, EntryVersion, Event, GroupInfo, PeerEntry,
    PeerInfo, SignedPeerEntry, Status, StreamInfo, VerifiedEntry,
};
pub(crate) use worker::{DiscoveryListeners, start};

pub use crate::task::events::EventsLagged;
pub use crate::task::stopped::Stopped;
