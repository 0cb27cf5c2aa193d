//! The tests of whole groups, the Raft scripts, and the model checks of the protocols.

mod group;
mod models;
mod raft;
