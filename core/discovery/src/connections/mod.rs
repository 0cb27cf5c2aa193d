//! The state machines that open and close the connections to a peer.

mod dial;
#[cfg(test)]
mod model;
mod slot;

pub use dial::{DialAction, DialRace, DialRoute};
pub use slot::{
    Acquisition, CloseRule, ConnectionNumber, ConnectionUse, PoolSlot, SlotInput, SlotOutput,
};
