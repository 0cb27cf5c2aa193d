//! Entries, messages, snapshots and configuration that the other modules share.

mod apply_context;
mod chunk;
mod config;
mod configuration;
mod conflict;
mod creation;
mod deletions;
mod effects;
mod entry;
pub(crate) mod events;
mod flow_control;
mod io;
mod jobs;
mod limits;
mod messages;
mod name;
mod outputs;
mod replicated_state;
mod restoring;
mod retention;
mod rules;
mod status;
mod store;
pub mod stored;
mod surviving_state;
pub(crate) mod throughput;
mod types;
mod version_limit;

pub(crate) use self::events::*;
pub use apply_context::ApplyContext;
pub use chunk::{Chunk, ChunkHandle, ChunkReader, InstallError};
pub use config::TIME_MAX;
pub use config::{Config, InternalSettings, LeadershipPreference, Storage, VOTERS_MAX};
pub(crate) use configuration::is_majority;
pub use configuration::{Configuration, VoterChange};
pub(crate) use conflict::ConflictDecision;
pub use conflict::{
    Ancestor, Conflict, GenerationPhase, LastWrite, SEALS, Seal, Seals, Summary, Winner,
};
pub use creation::{Claim, Creation, Registration, Unconfirmed};
pub use deletions::Deletions;
pub use effects::{Effects, EventCheckpoint, emitted_events};
pub(crate) use effects::{EffectsState, StoredEffects};
pub use entry::{
    Batch, COMMAND_LEN_MAX, Commands, CommandsBuilder, CommandsIter, Entry, EventLimits, LogTime,
    Payload, SessionId, SessionOwner,
};
pub(crate) use entry::{CommandKind, SEQUENCE_MAX};
pub use flow_control::{ReachedLimits, ReplicationLimits};
pub use io::{
    CallId, Discarded, Event, Input, LeaveRefusal, Outcome, Output, ReadError, ReadId, Recovery,
    Rejection, Replaced, StopReason, TransferError, WriteId,
};
pub(crate) use jobs::ComputeWork;
pub use jobs::{Computation, Computed, Job, JobId, JobResult};
pub(crate) use limits::LIMIT_MIN;
pub use limits::{DiskLevel, DiskLimits, NodeLimits};
pub use messages::{
    Append, AppendOutcome, AppendReply, ClockReport, Envelope, EventsReply, ForceReason, Hello,
    Intent, Merge, Message, Priority, ProbeMessage, RecoveryPromise, ReplicaDigest,
    VersionAnnouncement, Vote, VoteRequest,
};
pub(crate) use name::SharedNames;
pub use name::{LocalName, NamedVoter, NodeName, Zone};
pub use outputs::{Outputs, OutputsBuilder};
pub use replicated_state::{
    ChunkStream, FrozenState, ReplicatedState, RestoreError, StateRefusal, TestDecoder,
};
pub use restoring::{RestoreOutcome, RestoreStep};
pub use retention::Retention;
pub(crate) use rules::Capabilities;
pub use rules::{Difference, RULES_RELEASE, Rules, SharedOptions};
pub use status::{Identity, MemberFlags, MemberOptions, Redundancy, Role, Status};
pub(crate) use store::chunk_digest;
pub use store::{
    CHUNK_LEN, CHUNK_LEN_MAX, CHUNKS_MAX, Damage, DownloadPart, HardState, Manifest, Recovered,
    Snapshot, StagedChunk, StorageEngine, StorageError, Verified, VerifyCursor, Write,
};
pub(crate) use surviving_state::NAMED_MAX;
pub use surviving_state::{QuorumLoss, SurvivingLog, SurvivingState};
pub(crate) use types::TERM_MAX;
pub use types::{Generation, Genesis, Index, Member, Position, Run, Runs, Sequence, Term, Version};
pub use version_limit::{MemberVersion, VersionLimit};
