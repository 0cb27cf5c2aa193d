//! The other nodes of the network, and what they offer.

// Discovery on a node: the worker that runs the machine, and the handle.

mod catalog_watch;
mod handle;
mod isolation;
pub(crate) mod known_peers;
mod links;
mod peer_condition;
mod predicate;
mod renewal;
mod sessions;
mod shared;
pub(crate) mod wallet;
mod worker;

pub use catalog_watch::CatalogWatch;
pub use handle::{Discovery, Error, Events};
pub(crate) use isolation::warn_if_isolated;
pub use peer_condition::PeerCondition;
pub(crate) use predicate::{PeerPredicate, satisfies};
pub use renewal::RenewalError;
pub use smalti_base::wire::{HostAddr, ParseHostAddrError, ParsePeerAddrError, PeerAddr};
pub use smalti_discovery::{
    BootstrapPeer, Catalog, Config, ConfigBuilder, ConfigError, EntryError, EntryRefusal,
    EntryVersion, Event, GroupInfo, PeerEntry, PeerInfo, RequestError, SignedPeerEntry, Status,
    StreamInfo, SyncFailure, VerifiedEntry,
};
pub(crate) use worker::{Listeners, start};

pub use crate::task::events::EventsLagged;
pub use crate::task::stopped::Stopped;
