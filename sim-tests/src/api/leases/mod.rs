//! The world of leases.

pub(super) mod calls;
pub(super) mod model;
