//! The Raft scripts and the model checks of the protocols.

mod models;
mod raft;
