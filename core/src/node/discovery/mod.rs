//! Discovery on a node: the worker that runs the machine, and the handle.

mod handle;
mod links;
mod renewal;
mod sessions;
pub(crate) mod wallet;
mod worker;

pub use handle::{CatalogWatch, Discovery, Error, Events};
pub(crate) use links::Gossip;
pub use renewal::RenewalError;
pub(crate) use sessions::CatalogSync;
pub(crate) use worker::{Listeners, start};

pub use super::events::EventsLagged;
