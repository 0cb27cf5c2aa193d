//! Tests the creation of groups while nodes are unreachable, with the default settings.

mod cluster;
mod ended_nodes;
mod partitions;
mod sealed_losers;
mod waits;
