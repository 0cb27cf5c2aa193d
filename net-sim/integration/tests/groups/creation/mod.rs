//! Tests the creation of groups while nodes are unreachable, with the default settings.

mod cluster;
mod ended_nodes;
mod first_write;
mod partitions;
mod sealed_losers;
mod stale_readers;
mod waits;
