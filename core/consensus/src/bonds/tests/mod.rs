//! Tests of bonds.
//!
//! `cluster` and `random` simulate whole networks. The other modules test against a peer that is
//! scripted (`hostile`), replays proofs (`proofs`), has no ticket (`tickets`) or lacks the write
//! key (`writers`).

mod cluster;
mod congestion;
mod hostile;
mod proofs;
mod random;
mod streams;
mod tickets;
mod writers;
