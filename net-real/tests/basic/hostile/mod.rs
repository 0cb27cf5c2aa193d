//! Tests with peers that violate the protocol, over real QUIC on loopback.

mod callers;
mod consumers;
mod members;
mod raw_peer;
mod strangers;
