//! The record of everything that the application of a world has done and seen.
//!
//! The oracles use only this record. They never read the voters or the log of a group, because a
//! defect in those would then excuse its own consequences.

use std::fmt;
use std::time::Duration;

use smalti::collections::Version;
use smalti::groups::Generation;
use smalti::{Error, ErrorKind, GroupId, PeerId};
use smalti_sim::Coverage;

use super::actions::{AdminCommand, NodeAction};
use super::functions::records::FunctionRecords;
use super::leases::model::LeaseRecords;
use super::logs::model::LogRecords;
use super::machines::model::MachineRecords;
use super::map::model::MapRecords;
use super::operator::CommandRecord;
use super::streams::records::StreamRecords;
use super::world::WorldSetup;

/// The position of an event in a run.
///
/// The hosts of one simulation step run one after another, and their packets arrive in a later
/// step. The order of execution is therefore consistent with causality.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp {
    /// The start of the simulation step, which lasts at most 10 ms.
    pub(super) time: Duration,
    sequence: u64,
}

impl Stamp {
    pub(super) const NEVER: Self = Self {
        time: Duration::MAX,
        sequence: u64::MAX,
    };

    pub(super) const fn plus(self, duration: Duration) -> Self {
        Self {
            time: self.time.saturating_add(duration),
            sequence: u64::MAX,
        }
    }

    pub(super) const fn minus(self, duration: Duration) -> Self {
        Self {
            time: self.time.saturating_sub(duration),
            sequence: 0,
        }
    }

    /// Advances this stamp by one event, and returns it.
    pub(super) const fn tick(&mut self) -> Self {
        self.sequence += 1;
        *self
    }

    pub(super) const fn until(self, until: Self) -> Period {
        Period { from: self, until }
    }
}

/// A closed interval, whose end is [`Stamp::NEVER`] while it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Period {
    pub(super) from: Stamp,
    pub(super) until: Stamp,
}

impl Period {
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.from <= other.until && other.from <= self.until
    }

    pub(super) fn contains(self, other: Self) -> bool {
        self.from <= other.from && other.until <= self.until
    }

    pub(super) const fn extended(self, duration: Duration) -> Self {
        self.from.until(self.until.plus(duration))
    }

    pub(super) const fn length(self) -> Duration {
        self.until.time.saturating_sub(self.from.time)
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {:?}", self.from.time)?;
        if self.until.time < Duration::MAX {
            write!(f, " to {:?}", self.until.time)?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessIndex(pub(super) usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HandleIndex(pub(super) usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallIndex(pub(super) usize);

/// One run of the application on a node.
#[derive(Debug)]
pub(super) struct ProcessRecord {
    pub(super) node: usize,
    pub(super) peer: PeerId,
    /// Whether the process uses the configuration of the guest.
    pub(super) is_guest: bool,
    pub(super) started: Stamp,
    /// The time at which the process began to shut down, or crashed.
    pub(super) stopped: Stamp,
    /// The time at which the process began to host the prefix of the map.
    pub(super) hosts_since: Stamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandleRole {
    Writer,
    /// A writer that never creates the group.
    Joiner,
    Reader,
    Client,
}

/// The type and the settings with which a member is opened. They must be equal in one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Declaration {
    Usual,
    OtherSettings,
    WrongKeyType,
    WrongValueType,
}

/// An attempt to open a handle, and the handle if it has succeeded.
#[derive(Debug)]
pub(super) struct HandleRecord {
    pub(super) process: ProcessIndex,
    pub(super) role: HandleRole,
    pub(super) declaration: Declaration,
    /// The time from the start of the attempt until the handle and its leases were dropped.
    pub(super) period: Period,
    pub(super) opened: Stamp,
    pub(super) online: Stamp,
}

/// The methods of the API, grouped by the guarantees that apply to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Open,
    /// An open that also waits until the member is online.
    OpenOnline,
    OpenUnrelated,
    Host,
    Write,
    /// A write that adds no data, and therefore works on a full disk.
    Removal,
    Read,
    Watch,
    Leave,
    Delete,
    /// A transfer of the leadership, from a handle that reports to lead further voters.
    Transfer,
    /// A transfer of the leadership from any other handle.
    FutileTransfer,
    Inspect,
    Admin(Option<AdminCommand>),
    Acquire,
    TryAcquire,
    Release,
    Shutdown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallResult {
    /// The future is still pending, or was dropped.
    Unfinished,
    Succeeded,
    Failed(CallFailure),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CallFailure {
    pub(super) kind: ErrorKind,
    pub(super) message: String,
    pub(super) may_have_applied: bool,
}

impl CallFailure {
    pub(super) fn of(error: &Error) -> Self {
        Self {
            kind: error.kind(),
            message: error.to_string(),
            may_have_applied: error.may_have_applied(),
        }
    }
}

#[derive(Debug)]
pub(super) struct CallRecord {
    pub(super) process: ProcessIndex,
    pub(super) method: Method,
    pub(super) handle: Option<HandleIndex>,
    pub(super) period: Period,
    pub(super) result: CallResult,
    /// The version that a write or a strong read has returned.
    pub(super) version: Option<Version>,
}

impl CallRecord {
    /// Returns whether the call has reported that it had no effect.
    pub(super) const fn is_refused(&self) -> bool {
        matches!(&self.result, CallResult::Failed(failure) if !failure.may_have_applied)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FaultRecord {
    pub(super) node: usize,
    pub(super) action: NodeAction,
    /// The time until the repair, or until the restarted node has started.
    pub(super) period: Period,
}

impl FaultRecord {
    /// Returns whether the node is unreachable although it is still running.
    pub(super) const fn hides_node(&self) -> bool {
        matches!(self.action, NodeAction::Partition | NodeAction::Freeze)
    }
}

/// A generation whose deletion has been acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeletionRecord {
    pub(super) generation: Generation,
    pub(super) at: Stamp,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    pub(super) setup: WorldSetup,
    now: Stamp,
    pub(super) processes: Vec<ProcessRecord>,
    pub(super) handles: Vec<HandleRecord>,
    pub(super) calls: Vec<CallRecord>,
    pub(super) faults: Vec<FaultRecord>,
    pub(super) deletions: Vec<DeletionRecord>,
    pub(super) commands: Vec<CommandRecord>,
    /// The id of the group, once a member has opened it.
    pub(super) group: Option<GroupId>,
    /// Whether the guest has opened further groups under the hosted prefix.
    pub(super) has_guest_groups: bool,
    /// The time at which the guest received its credentials.
    pub(super) admitted: Option<Stamp>,
    /// The time at which the operator first ran a command after the last step.
    pub(super) operated: Option<Stamp>,
    /// The time since which the group has worked on all nodes after the last step.
    pub(super) settled: Option<Stamp>,
    pub(super) map: MapRecords,
    pub(super) leases: LeaseRecords,
    pub(super) streams: StreamRecords,
    pub(super) functions: FunctionRecords,
    pub(super) logs: LogRecords,
    pub(super) machines: MachineRecords,
    pub(super) coverage: Coverage,
    /// The violations in the order of their detection. The first one ends the run.
    pub(super) violations: Vec<String>,
}

impl Journal {
    pub(super) fn new(setup: WorldSetup) -> Self {
        Self {
            setup,
            ..Self::default()
        }
    }

    pub(super) fn advance(&mut self, time: Duration) {
        self.now.time = time;
        self.functions.executions.advance(self.now);
    }

    /// Returns a stamp that is later than all earlier ones.
    pub(super) const fn stamp(&mut self) -> Stamp {
        self.now.tick()
    }

    pub(super) fn fail(&mut self, violation: String) {
        self.violations.push(violation);
    }

    pub(super) const fn has_failed(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Records a missed deadline, unless the script has stopped waiting after another violation.
    pub(super) fn time_out(&mut self, violation: String) {
        if !self.has_failed() {
            self.fail(violation);
        }
    }

    pub(super) fn process(&self, index: ProcessIndex) -> &ProcessRecord {
        &self.processes[index.0]
    }

    /// Returns the id of the latest process of `node`.
    pub(super) fn peer_of(&self, node: usize) -> PeerId {
        let latest = self.processes.iter().rfind(|process| process.node == node);
        latest.expect("each node has started").peer
    }

    pub(super) fn handle(&self, index: HandleIndex) -> &HandleRecord {
        &self.handles[index.0]
    }

    pub(super) fn call(&self, index: CallIndex) -> &CallRecord {
        &self.calls[index.0]
    }

    /// Describes a call for the message of a violation.
    pub(super) fn describe(&self, call: &CallRecord) -> String {
        let node = self.process(call.process).node;
        let role = call
            .handle
            .map(|it| format!(" of a {:?}", self.handle(it).role));
        format!(
            "{:?}{} on n{node} {}",
            call.method,
            role.unwrap_or_default(),
            call.period
        )
    }
}
