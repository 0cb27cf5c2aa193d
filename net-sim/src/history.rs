//! Histories of client operations, which are checked after a run.
//!
//! A [`History`] records the client, the call time and the outcome of each operation. If the reply
//! was lost, the client timed out or the run ended first, the outcome is recorded as unknown.
//!
//! # Examples
//! ```
//! use smalti_sim::history::{ClientId, History};
//! use smalti_sim::time::SimTime;
//!
//! let mut history = History::new();
//! let put = history.call(ClientId(1), "put 5", SimTime::from_nanos(10));
//! let get = history.call(ClientId(2), "get", SimTime::from_nanos(12));
//! history.returned(get, Some(5), SimTime::from_nanos(20));
//! history.unknown(put); // The call timed out, so it may still take effect.
//! assert_eq!(history.operations().count(), 2);
//! ```
//!
//! # Guarantees
//!
//! - An operation has at most one outcome. Recording a second outcome panics.
//! - An operation never returns before its call.
//! - An operation without a recorded outcome is treated as unknown, so a checker allows it to take
//!   effect at any time after its call, or never.
//!
//! # Ordering
//!
//! Timestamps are simulated time ([`SimTime`]), which is unaffected by the clock drift of a node.
//! Events of different clients may be recorded in any order, because simulated hosts run one after
//! the other. The events of one client must be recorded in the order in which they happen. Use a
//! mutex to share a history between tasks.

use std::fmt;

use crate::time::SimTime;

/// The identifier of a client. A client may have several outstanding operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u32);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}", self.0)
    }
}

/// The identifier of an operation, which is valid only in the [`History`] that returned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(usize);

/// A call and its outcome.
#[derive(Clone, Debug)]
pub struct Operation<Op, Output> {
    client: ClientId,
    op: Op,
    called: EventTime,
    end: Completion<Output>,
}

/// A timestamp with a sequence number that breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EventTime {
    time: SimTime,
    count: u64,
}

#[derive(Clone, Debug)]
enum Completion<Output> {
    /// No outcome has been recorded. Checkers treat this like `Unknown`.
    Outstanding,
    Returned(Output, EventTime),
    Unknown,
    /// The operation did not take effect and never will.
    Failed,
}

impl<Op, Output> Operation<Op, Output> {
    /// Returns the client that called the operation.
    #[must_use]
    pub const fn client(&self) -> ClientId {
        self.client
    }

    /// Returns the operation that was called.
    #[must_use]
    pub const fn op(&self) -> &Op {
        &self.op
    }

    /// Returns the time of the call.
    #[must_use]
    pub const fn called(&self) -> SimTime {
        self.called.time
    }

    /// Returns the output, or `None` if the outcome is unknown.
    #[must_use]
    pub const fn output(&self) -> Option<&Output> {
        match &self.end {
            Completion::Returned(output, _) => Some(output),
            Completion::Outstanding | Completion::Unknown | Completion::Failed => None,
        }
    }

    /// Returns the time at which the operation returned, or `None` if the outcome is unknown.
    #[must_use]
    pub const fn returned(&self) -> Option<SimTime> {
        match &self.end {
            Completion::Returned(_, moment) => Some(moment.time),
            Completion::Outstanding | Completion::Unknown | Completion::Failed => None,
        }
    }

    /// Returns whether this operation returned before `other` was called.
    ///
    /// If the two timestamps are equal, the operations of one client are ordered as they were
    /// recorded, and the operations of different clients are concurrent.
    #[must_use]
    pub fn precedes(&self, other: &Self) -> bool {
        let Completion::Returned(_, returned) = &self.end else {
            return false;
        };
        if self.client == other.client {
            *returned < other.called
        } else {
            returned.time < other.called.time
        }
    }

    /// Returns a key that sorts operations in the order in which they returned.
    pub(crate) fn return_order(&self) -> Option<(SimTime, u64)> {
        match &self.end {
            Completion::Returned(_, moment) => Some((moment.time, moment.count)),
            Completion::Outstanding | Completion::Unknown | Completion::Failed => None,
        }
    }

    /// Returns a key that sorts operations in the order in which they were called.
    pub(crate) const fn call_order(&self) -> (SimTime, u64) {
        (self.called.time, self.called.count)
    }
}

/// The client operations of a run.
///
/// # Examples
/// ```
/// use smalti_sim::history::{ClientId, History};
/// use smalti_sim::time::SimTime;
///
/// let mut history = History::new();
/// let get = history.call(ClientId(1), "get", SimTime::from_nanos(10));
/// history.returned(get, 5, SimTime::from_nanos(20));
/// assert_eq!(history.operations().next().unwrap().output(), Some(&5));
/// ```
#[derive(Clone, Debug)]
pub struct History<Op, Output> {
    operations: Vec<Operation<Op, Output>>,
    /// The number of calls and returns so far.
    events: u64,
}

impl<Op, Output> Default for History<Op, Output> {
    fn default() -> Self {
        Self::new()
    }
}

impl<Op, Output> History<Op, Output> {
    /// Creates an empty history.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::History;
    /// use smalti_sim::linearizability::{RegisterOp, RegisterOutput};
    ///
    /// let history = History::<RegisterOp<u32>, RegisterOutput<u32>>::new();
    /// assert_eq!(history.operations().count(), 0);
    /// ```
    #[must_use]
    pub const fn new() -> Self {
        Self {
            operations: Vec::new(),
            events: 0,
        }
    }

    /// Records that `client` called `op`. The outcome is unknown until it is recorded.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::ClientId;
    /// # use smalti_sim::history::History;
    /// # use smalti_sim::time::SimTime;
    /// let mut history = History::new();
    /// // Record the call before sending the request, and the outcome after the reply.
    /// let get = history.call(ClientId(1), "get", SimTime::from_nanos(10));
    /// history.returned(get, 5, SimTime::from_nanos(20));
    /// ```
    pub fn call(&mut self, client: ClientId, op: Op, time: SimTime) -> OpId {
        let called = self.moment(time);
        self.operations.push(Operation {
            client,
            op,
            called,
            end: Completion::Outstanding,
        });
        OpId(self.operations.len() - 1)
    }

    /// Records that an operation took effect and returned `output`.
    ///
    /// # Panics
    ///
    /// Panics if the operation has already ended, if it belongs to another history, or if `time` is
    /// before its call.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::ClientId;
    /// # use smalti_sim::history::History;
    /// # use smalti_sim::time::SimTime;
    /// let mut history = History::new();
    /// let get = history.call(ClientId(1), "get", SimTime::from_nanos(10));
    /// history.returned(get, 5, SimTime::from_nanos(20));
    /// assert_eq!(history.operations().next().unwrap().output(), Some(&5));
    /// ```
    #[track_caller]
    pub fn returned(&mut self, id: OpId, output: Output, time: SimTime) {
        let returned = self.moment(time);
        let operation = self.outstanding(id, "returned");
        let called = operation.called.time;
        assert!(
            time >= called,
            "operation {} of {} was called at {called} and cannot return at {time}; use the \
             simulated time of the run",
            id.0,
            operation.client
        );
        operation.end = Completion::Returned(output, returned);
    }

    /// Records that the outcome of an operation is unknown. The operation may take effect at any
    /// time after its call, or never.
    ///
    /// # Panics
    ///
    /// Panics if the operation has already ended or belongs to another history.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::ClientId;
    /// # use smalti_sim::history::History;
    /// # use smalti_sim::time::SimTime;
    /// let mut history = History::<_, ()>::new();
    /// let put = history.call(ClientId(1), "put 5", SimTime::ZERO);
    /// history.unknown(put); // The request timed out.
    /// assert_eq!(history.operations().next().unwrap().output(), None);
    /// ```
    #[track_caller]
    pub fn unknown(&mut self, id: OpId) {
        self.outstanding(id, "unknown").end = Completion::Unknown;
    }

    /// Records that an operation has definitely not taken effect and never will, which removes it
    /// from the history.
    ///
    /// A timeout does not prove this, so record a timeout with [`unknown`](Self::unknown).
    ///
    /// # Panics
    ///
    /// Panics if the operation has already ended or belongs to another history.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::ClientId;
    /// # use smalti_sim::history::History;
    /// # use smalti_sim::time::SimTime;
    /// let mut history = History::<_, ()>::new();
    /// let put = history.call(ClientId(1), "put 5", SimTime::ZERO);
    /// history.failed(put); // The server rejected the request.
    /// assert_eq!(history.operations().count(), 0);
    /// ```
    #[track_caller]
    pub fn failed(&mut self, id: OpId) {
        self.outstanding(id, "failed").end = Completion::Failed;
    }

    /// Returns the operations in the order in which they were recorded, except for those that
    /// [failed](Self::failed).
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::history::ClientId;
    /// # use smalti_sim::history::History;
    /// # use smalti_sim::time::SimTime;
    /// let mut history = History::<_, ()>::new();
    /// history.call(ClientId(1), "put 5", SimTime::ZERO);
    /// let unanswered = history.operations().filter(|operation| operation.output().is_none());
    /// assert_eq!(unanswered.count(), 1);
    /// ```
    pub fn operations(&self) -> impl Iterator<Item = &Operation<Op, Output>> {
        let operations = self.operations.iter();
        operations.filter(|operation| !matches!(operation.end, Completion::Failed))
    }

    #[track_caller]
    fn outstanding(&mut self, id: OpId, now: &str) -> &mut Operation<Op, Output> {
        let recorded = self.operations.len();
        let Some(operation) = self.operations.get_mut(id.0) else {
            panic!(
                "operation {} is not in this history of {recorded} operations; use the id that \
                 `call` returned",
                id.0
            );
        };
        let ended = match operation.end {
            Completion::Outstanding => return operation,
            Completion::Returned(..) => "returned",
            Completion::Unknown => "unknown",
            Completion::Failed => "failed",
        };
        panic!(
            "cannot mark operation {} of {} as {now}: it is already marked as {ended}",
            id.0, operation.client
        );
    }

    fn moment(&mut self, time: SimTime) -> EventTime {
        self.events += 1;
        EventTime {
            time,
            count: self.events,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ClientId = ClientId(1);
    const B: ClientId = ClientId(2);

    fn at(nanos: u64) -> SimTime {
        SimTime::from_nanos(nanos)
    }

    #[test]
    fn equal_timestamps_order_only_operations_of_the_same_client() {
        let mut history = History::new();
        let first = history.call(A, 'a', at(0));
        history.returned(first, (), at(5));
        let second = history.call(A, 'b', at(5));
        let other = history.call(B, 'c', at(5));
        history.returned(second, (), at(5));
        history.returned(other, (), at(6));
        let ops: Vec<_> = history.operations().collect();
        assert!(ops[0].precedes(ops[1]));
        assert!(!ops[1].precedes(ops[0]));
        assert!(!ops[0].precedes(ops[2]), "both have the timestamp 5");
        assert!(!ops[1].precedes(ops[2]));
    }

    #[test]
    fn an_operation_of_unknown_outcome_precedes_nothing() {
        let mut history = History::<_, ()>::new();
        let lost = history.call(A, 'a', at(0));
        history.unknown(lost);
        history.call(A, 'b', at(9));
        let ops: Vec<_> = history.operations().collect();
        assert!(!ops[0].precedes(ops[1]) && !ops[1].precedes(ops[0]));
        assert_eq!((ops[0].output(), ops[1].returned()), (None, None));
    }

    #[test]
    fn failed_operations_are_omitted() {
        let mut history = History::<_, ()>::new();
        let id = history.call(A, 'a', at(0));
        history.failed(id);
        assert_eq!(history.operations().count(), 0);
    }

    #[test]
    #[should_panic(
        expected = "cannot mark operation 0 of client 1 as returned: it is already marked"
    )]
    fn an_operation_ends_once() {
        let mut history = History::new();
        let id = history.call(A, 'a', at(0));
        history.unknown(id);
        history.returned(id, (), at(1));
    }

    #[test]
    #[should_panic(expected = "cannot return at 0.000000003")]
    fn an_operation_does_not_return_before_its_call() {
        let mut history = History::new();
        let id = history.call(A, 'a', at(4));
        history.returned(id, (), at(3));
    }

    #[test]
    #[should_panic(expected = "is not in this history of 0 operations")]
    fn an_id_belongs_to_its_history() {
        let mut history = History::<_, ()>::new();
        let id = history.call(A, 'a', at(4));
        History::<char, ()>::new().unknown(id);
    }
}
