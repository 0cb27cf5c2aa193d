//! The two ends of a subscription to the events that a group emits.

mod client;
mod server;

pub(crate) use client::{EventClient, Followed};
pub(crate) use server::{EventProtocol, serve};
