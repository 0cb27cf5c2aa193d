//! The node: its builder, its handle and its identity.

#[cfg(test)]
pub(crate) mod alone;
mod backend;
mod builder;
mod config;
mod handle;
mod name;

pub use smalti_base::wire::{Alpn, CloseCode, FrameError, HelloError, Side, VersionRange};

pub use self::backend::{Backend, Build, DefaultBackend, Provides};
pub use self::builder::NetworkBuilder;
pub use self::config::{Config, Secret};
pub use self::handle::{Error, Local, Network};
pub use crate::admin::inspection::Inspection;
pub use crate::connections::link::{Access, Link, LinkReceiver, LinkSender, Protocol};
pub use crate::connections::{LinkError, PeerPath};
pub use crate::relays::RelayMode;
pub use crate::task::clock::{Clock, Interval};
