//! The messages that members exchange.

pub(super) mod protocol;
pub(super) mod surviving_state;
