//! Tests with peers that violate the protocol, over real QUIC on loopback.
//!
//! Both ends run on one thread. QUIC forgets a closed connection after a few round trips, so a peer
//! whose own thread is delayed for that long can see a reset instead of the close code.

mod callers;
mod consumers;
mod members;
mod raw_peer;
mod strangers;
