//! Tests with peers that violate the protocol, over real QUIC on loopback. Some measure the memory
//! of the process, so other tests are in a separate binary.

mod consumers;
mod members;
mod raw_peer;
mod strangers;
