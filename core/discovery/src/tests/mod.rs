//! Tests of the whole state machine, alone and in a deterministic network.

mod clocks;
mod cluster;
mod first_sync;
mod harness;
mod laws;
mod listed;
mod regressions;
mod seeds;
mod single;
mod wire;
