//! The placeholder for the state machine of a passive member.

use smalti_base::id::UniqueId;
use smalti_consensus::application::{
    ApplyContext, ChunkStream, FrozenState, OutputsBuilder, ReplicatedState,
};
use smalti_consensus::storage::{ChunkReader, RestoreError};

/// A state that ignores the contents of snapshots, and that cannot be encoded.
#[derive(Clone, Copy)]
pub(in crate::groups) struct PassiveState {
    /// The signature of the state machine that the application has last supplied.
    pub(in crate::groups) signature: UniqueId,
}

impl ReplicatedState for PassiveState {
    fn signature(&self) -> UniqueId {
        self.signature
    }

    fn apply(
        &mut self,
        _: ApplyContext,
        _: &mut dyn Iterator<Item = &[u8]>,
        _: &mut OutputsBuilder,
    ) {
        unreachable!("a passive member applies no entry");
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(*self)
    }

    fn restore(&mut self, _: ChunkReader) -> Result<(), RestoreError> {
        Ok(())
    }
}

impl FrozenState for PassiveState {
    fn chunks(&self, _: usize) -> ChunkStream {
        Box::new(std::iter::once(None))
    }
}
