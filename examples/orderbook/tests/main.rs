//! Tests of the exchange, as processes and in the simulator.

mod processes;
mod simulated;
