//! Sans-IO state machines for typed pub/sub ([`streams`]) and RPC ([`functions`]), and the
//! [`Datum`](datum::Datum) trait that encodes their messages.
//!
//! This is an internal crate. Applications depend on `smalti`.

pub mod datum;
pub mod functions;
pub mod streams;
