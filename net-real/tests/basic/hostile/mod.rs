//! Tests with peers that violate the protocol, over real QUIC on loopback. These tests have their
//! own binary, because some of them measure the memory of the whole process.

mod consumers;
mod members;
mod raw_peer;
mod strangers;
