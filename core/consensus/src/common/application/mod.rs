//! The interface to the state that a group replicates.

pub(super) mod apply_context;
pub(super) mod effects;
pub(super) mod outputs;
pub(super) mod replicated_state;
