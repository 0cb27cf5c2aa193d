//! Tests of the machine as a whole: many of them in one deterministic network.

mod clocks;
mod cluster;
mod harness;
mod laws;
mod regressions;
mod seeds;
mod single;
mod wire;
