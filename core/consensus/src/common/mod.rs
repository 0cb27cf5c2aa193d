//! The types that all other modules share, which the crate root exports.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `basics` | Identifiers, counters, settings and limits. |
//! | `entries` | Log entries, and the values that they contain. |
//! | `messages` | The messages that members exchange. |
//! | `storage` | The interface to durable storage, and the stored formats. |
//! | `application` | The interface to the state that a group replicates. |
//! | `driver` | The interface between a group's state machine and its driver. |
//! | `events` | The events that a state machine emits. |

mod application;
mod basics;
mod driver;
mod entries;
pub(crate) mod events;
mod messages;
mod storage;

pub use self::application::apply_context::ApplyContext;
pub use self::application::effects::{Effects, EventCheckpoint, emitted_events};
pub(crate) use self::application::effects::{EffectsState, StoredEffects};
pub use self::application::outputs::{Outputs, OutputsBuilder};
pub use self::application::replicated_state::{
    ChunkStream, FrozenState, ReplicatedState, StateRefusal, TestDecoder,
};
pub use self::basics::config::{
    Config, InternalSettings, LeadershipPreference, Storage, TIME_MAX, VOTERS_MAX,
};
pub use self::basics::flow_control::{ReachedLimits, ReplicationLimits};
pub(crate) use self::basics::limits::LIMIT_MIN;
pub use self::basics::limits::{DiskLevel, DiskLimits, NodeLimits, SnapshotSource, TurnRequest};
pub(crate) use self::basics::name::SharedNames;
pub use self::basics::name::{LocalName, NamedVoter, NodeName, Zone};
pub(crate) use self::basics::throughput;
pub use self::basics::types::{
    Generation, Index, LogTime, Member, Position, Run, Runs, Sequence, Term, Version,
};
pub(crate) use self::basics::types::{Origin, TERM_MAX};
pub use self::basics::version_limit::{MemberVersion, VersionLimit};
pub use self::driver::creation::{Claim, Creation, Registration, Unconfirmed};
pub use self::driver::io::{
    CallId, Discarded, Event, Input, LeaveRefusal, Outcome, Output, ReadError, ReadId, Recovery,
    Rejection, StopReason, TransferError, WriteId,
};
pub(crate) use self::driver::jobs::ComputeWork;
pub use self::driver::jobs::{Computation, Computed, Job, JobId, JobResult, Replaced};
pub use self::driver::status::{Identity, MemberFlags, MemberOptions, Redundancy, Role, Status};
pub(crate) use self::entries::capabilities::Capabilities;
pub(crate) use self::entries::commands::{BATCH_COUNT_MAX, CommandKind};
pub use self::entries::commands::{COMMAND_LEN_MAX, Commands, CommandsBuilder, CommandsIter};
pub(crate) use self::entries::configuration::is_majority;
pub use self::entries::configuration::{Configuration, VoterChange};
pub(crate) use self::entries::conflict::ConflictDecision;
pub use self::entries::conflict::{
    Ancestor, Conflict, GenerationPhase, LastWrite, SEALS, Seal, Seals, Summary, Winner,
};
pub use self::entries::deletions::Deletions;
pub(crate) use self::entries::entry::SEQUENCE_MAX;
pub use self::entries::entry::{Batch, Entry, EventLimits, Payload, SessionId, SessionOwner};
pub use self::entries::genesis::Genesis;
pub use self::entries::restoring::{RestoreOutcome, RestoreStep};
pub use self::entries::retention::Retention;
pub use self::entries::rules::{Difference, RULES_RELEASE, Rules, SharedOptions};
pub(crate) use self::events::*;
pub(crate) use self::messages::protocol::BATCHES_MAX;
pub use self::messages::protocol::{
    Append, AppendOutcome, AppendReply, ClockReport, Envelope, EventsReply, ForceReason, Hello,
    Intent, Merge, Message, Priority, Probation, ProbeMessage, RecoveryPromise, ReplicaDigest,
    VersionAnnouncement, Vote, VoteRequest,
};
pub(crate) use self::messages::surviving_state::NAMED_MAX;
pub use self::messages::surviving_state::{MEMBERS_MAX, QuorumLoss, SurvivingLog, SurvivingState};
pub(crate) use self::storage::chunk::chunk_digest;
pub use self::storage::chunk::{Chunk, ChunkHandle, ChunkReader, InstallError};
pub use self::storage::error::{RestoreError, StorageError};
pub use self::storage::store::{
    CHUNK_LEN, CHUNK_LEN_MAX, CHUNKS_MAX, Damage, DownloadPart, HardState, Manifest, Recovered,
    Snapshot, StagedChunk, StorageEngine, Verified, VerifyCursor, Write,
};
pub use self::storage::stored;
