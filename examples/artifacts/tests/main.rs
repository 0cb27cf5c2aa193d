//! Tests of the server and the client, as processes and in the simulator.

mod processes;
mod simulated;
