//! Tests of the campaigns, and tests that share code with them.

mod campaign;
mod excuses;
mod lifecycle;
mod routers;
mod storage;
mod transport_quic;
