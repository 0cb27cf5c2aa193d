//! The messages that members exchange.
//!
//! Each [`Message`] is sent in an [`Envelope`] over a [bond](crate::bonds). The serde encoding of
//! these types is the wire format. After a quorum loss, members report their [`SurvivingState`].

mod protocol;
mod surviving_state;

pub(crate) use self::protocol::BATCHES_MAX;
pub use self::protocol::{
    Append, AppendOutcome, AppendReply, ClockReport, Envelope, EventsReply, ForceReason, Hello,
    Intent, Merge, Message, Priority, Probation, ProbeMessage, RecoveryPromise, ReplicaDigest,
    VersionAnnouncement, Vote, VoteRequest,
};
pub(crate) use self::surviving_state::NAMED_MAX;
pub use self::surviving_state::{MEMBERS_MAX, QuorumLoss, SurvivingLog, SurvivingState};
