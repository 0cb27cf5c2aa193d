//! The operations that the phase `operations` measures on Smalti alone.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of small values in the map, which no operation changes.
pub(crate) const ROWS: u64 = 10_000;
/// The number of events that the state machine has emitted before the first measurement.
pub(crate) const EVENTS: usize = 1_000;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    Map(MapOperation),
    Machine(MachineOperation),
}

/// An operation on the map. Each number is the number of rows that it reads.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum MapOperation {
    Get,
    GetMany(usize),
    Range(usize),
    RangeRev(usize),
    Insert,
    /// Reads keys, and writes a key that no transaction reads.
    Transact(usize),
    /// Reads a range, and writes a key that no transaction reads.
    TransactRange(usize),
}

/// An operation on the state machine.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum MachineOperation {
    /// A strong query whose result has this number of bytes.
    Query(usize),
    /// Waits for a condition that already holds, with results of this number of bytes.
    WaitFor(usize),
    /// A command with this number of bytes.
    Execute(usize),
    /// Executes a small command while waiting for its effect, with results of this number of bytes.
    WaitForCommand(usize),
    /// Reads this number of the latest events.
    ReadEvents(usize),
    /// Starts a leader-only task on the leader.
    WhileLeader,
    /// Transfers the leadership away, and waits until the other member has returned it.
    RegainLeadership,
    /// Like `RegainLeadership`, but waits for the start of a leader-only task.
    RestartWhileLeader,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Map(operation) => operation.fmt(f),
            Self::Machine(operation) => operation.fmt(f),
        }
    }
}

impl fmt::Display for MapOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get => f.write_str("get"),
            Self::GetMany(rows) => write!(f, "get_many, {rows} keys"),
            Self::Range(rows) => write!(f, "range, {rows} rows"),
            Self::RangeRev(rows) => write!(f, "range_rev, {rows} rows"),
            Self::Insert => f.write_str("insert"),
            Self::Transact(rows) => write!(f, "transact, {rows} keys"),
            Self::TransactRange(rows) => write!(f, "transact, range of {rows} rows"),
        }
    }
}

impl fmt::Display for MachineOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Query(len) => write!(f, "query, {len} B"),
            Self::WaitFor(len) => write!(f, "wait_for that holds, {len} B"),
            Self::Execute(len) => write!(f, "execute, {len} B"),
            Self::WaitForCommand(len) => write!(f, "execute and wait_for, {len} B"),
            Self::ReadEvents(count) => write!(f, "log read, {count} events"),
            Self::WhileLeader => f.write_str("while_leader on the leader"),
            Self::RegainLeadership => f.write_str("two leadership transfers and is_leader"),
            Self::RestartWhileLeader => f.write_str("two leadership transfers and while_leader"),
        }
    }
}
