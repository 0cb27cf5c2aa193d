//! The actions of a schedule, and their encoding.

use std::time::Duration;

use crate::raft::moments::Moment;

/// The length of an encoded action in bytes.
pub(super) const ACTION_LEN: usize = 6;

/// A fault or a request, with its time and its node.
///
/// An action refers to moments and roles instead of times and nodes, and each fault includes its
/// repair. An action therefore retains its meaning if other actions are added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RaftAction {
    pub(super) trigger: Trigger,
    pub(super) kind: ActionKind,
    pub(super) target: ActionTarget,
    /// The duration of a fault or of a load.
    pub(super) lasts: Span,
    /// The size of the action, from 0 to 7. It selects the number of writes, the factor of a delay,
    /// or the partner of the node.
    pub(super) level: u8,
}

/// The condition for which an action waits after the previous action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    /// The cluster has processed this number of events, from 0 to 15.
    Events(u8),
    /// The time has passed.
    Elapsed(Span),
    /// The moment has occurred, followed by 0 to 15 further events.
    After { moment: Moment, events: u8 },
}

/// The effect of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActionKind {
    /// Submits up to eight commands on the node.
    Write,
    /// Requests a linearizable read on the node.
    Read,
    /// Runs the clients of all nodes.
    Load,
    /// Ends all faults.
    Repair,
    /// Partitions the node from all others.
    Isolate,
    /// Partitions the node and a partner from all others.
    IsolatePair,
    /// Partitions the node from a partner.
    Disconnect,
    DropOutgoing,
    DropIncoming,
    DelayOutgoing,
    DelayIncoming,
    /// Delays the messages from the node to a partner.
    DelayLink,
    /// Loses, duplicates and reorders the packets of all nodes.
    DisturbLinks,
    Crash,
    /// Crashes the node between two of its next outputs.
    CrashInStep,
    CrashMajority,
    Pause,
    SlowDisk,
    FailSync,
    FillDisk,
    ShutDown,
    /// Transfers the leadership to the node.
    Transfer,
    /// Removes the node from the voters.
    Remove,
    ForceRecovery,
    Leave,
    /// Copies the node's store, and restarts the node.
    CopyStore,
    /// Restarts the node of the latest copy from that copy.
    RollBack,
}

impl ActionKind {
    pub(super) const ALL: [Self; 27] = [
        Self::Write,
        Self::Read,
        Self::Load,
        Self::Repair,
        Self::Isolate,
        Self::IsolatePair,
        Self::Disconnect,
        Self::DropOutgoing,
        Self::DropIncoming,
        Self::DelayOutgoing,
        Self::DelayIncoming,
        Self::DelayLink,
        Self::DisturbLinks,
        Self::Crash,
        Self::CrashInStep,
        Self::CrashMajority,
        Self::Pause,
        Self::SlowDisk,
        Self::FailSync,
        Self::FillDisk,
        Self::ShutDown,
        Self::Transfer,
        Self::Remove,
        Self::ForceRecovery,
        Self::Leave,
        Self::CopyStore,
        Self::RollBack,
    ];
}

/// The role by which an action selects its node. The leader replaces a role that no node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActionTarget {
    Leader,
    /// The subject of the action's moment, or else the node of the previous action.
    Subject,
    /// The previous leader, which may not know that it was replaced.
    FormerLeader,
    /// The latest candidate.
    Candidate,
    /// The member that has granted the latest vote.
    LastVoter,
    /// The running member with the least up-to-date log.
    Laggard,
    /// One of the other nodes, by its distance from the leader.
    Follower(u8),
}

impl ActionTarget {
    pub(super) const ALL: [Self; 10] = [
        Self::Leader,
        Self::Subject,
        Self::FormerLeader,
        Self::Candidate,
        Self::LastVoter,
        Self::Laggard,
        Self::Follower(0),
        Self::Follower(1),
        Self::Follower(2),
        Self::Follower(3),
    ];
}

/// A duration on a logarithmic scale, from 1/4,096 to about 16 election timeouts. Adding 16 doubles
/// the duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span(pub(super) u8);

impl Span {
    pub(super) fn scaled_to(self, election_timeout: Duration) -> Duration {
        election_timeout * ((16 + u32::from(self.0 % 16)) << (self.0 / 16)) / (1 << 16)
    }
}

impl RaftAction {
    /// Decodes any bytes. Zeros are the simplest value of each field.
    pub(super) fn decode([trigger, delay, kind, target, lasts, level]: [u8; ACTION_LEN]) -> Self {
        let events = delay % 16;
        let trigger = match trigger % 4 {
            0 => Trigger::Events(events),
            1 => Trigger::Elapsed(Span(delay)),
            _ => Trigger::After {
                moment: select(&Moment::ALL, trigger / 4),
                events,
            },
        };
        Self {
            trigger,
            kind: select(&ActionKind::ALL, kind),
            target: select(&ActionTarget::ALL, target),
            lasts: Span(lasts),
            level: level % 8,
        }
    }

    pub(super) fn encode(&self) -> [u8; ACTION_LEN] {
        let [trigger, delay] = match self.trigger {
            Trigger::Events(events) => [0, events],
            Trigger::Elapsed(span) => [1, span.0],
            Trigger::After { moment, events } => [2 + 4 * index_of(&Moment::ALL, &moment), events],
        };
        let kind = index_of(&ActionKind::ALL, &self.kind);
        let target = index_of(&ActionTarget::ALL, &self.target);
        [trigger, delay, kind, target, self.lasts.0, self.level]
    }
}

fn select<T: Copy>(all: &[T], byte: u8) -> T {
    all[usize::from(byte) % all.len()]
}

fn index_of<T: PartialEq>(all: &[T], value: &T) -> u8 {
    let index = all.iter().position(|other| other == value);
    index.expect("the list has all values") as u8
}
