//! The interface to the state that a group replicates.
//!
//! The application implements [`ReplicatedState`]. While it applies commands, it records their
//! [`Outputs`], and uses an [`ApplyContext`] to read the time, set timers and emit events.
//! [`Effects`] holds the replicated state behind that context.

mod apply_budget;
mod apply_context;
mod effects;
mod outputs;
mod replicated_state;
mod version_limit;

pub use self::apply_budget::ApplyBudget;
pub use self::apply_context::ApplyContext;
pub use self::effects::{Effects, EventCheckpoint, emitted_events, first_erased_event};
pub(crate) use self::effects::{EffectsState, StoredEffects};
pub use self::outputs::{Outputs, OutputsBuilder};
pub use self::replicated_state::{
    ChunkStream, Fingerprinter, FrozenState, ReplicatedState, StateDigest, StateRefusal,
    TestDecoder,
};
pub use self::version_limit::{MemberVersion, VersionLimit};
