//! Workers and handles: the thin async layer that carries inputs to the machines and carries out what
//! they want. No protocol decision is taken here.

#[cfg(test)]
mod alone;
mod backend;
mod builder;
mod clock;
pub mod collections;
mod connections;
pub mod discovery;
mod driver;
mod events;
mod framed;
pub mod functions;
pub mod groups;
mod inspection;
mod known_peers;
pub mod leases;
mod link;
mod meters;
pub mod metrics;
mod network;
mod operations;
mod relays;
mod store;
pub mod streams;
mod tasks;
mod text_file;
pub mod tickets;
mod timer;
mod watched;

pub use backend::{Backend, Provides, World};
pub use builder::NetworkBuilder;
pub use clock::Clock;
pub use connections::{LinkError, WayTo};
pub use inspection::{
    FunctionReport, GroupReport, HistoryReport, Inspection, StreamReport, UnreadReport,
};
pub use link::{Link, LinkReceiver, LinkSender, Protocol};
pub use network::{Error, Local, Network};
pub use operations::OperationError;
pub use relays::RelayMode;
