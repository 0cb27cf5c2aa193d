//! A linearizability checker for recorded histories.
//!
//! A history is linearizable if each operation can be assigned one instant between its call and its
//! return, such that executing the operations sequentially in that order produces the recorded
//! outputs (Herlihy and Wing, "Linearizability: a correctness condition for concurrent objects",
//! 1990).
//!
//! Record operations in a [`History`] and specify the object with a [`Model`]. The built-in models
//! are [`Register`], [`Counter`], [`Log`] and [`Queue`], and [`Keyed`] turns any of them into a
//! map. The [`Checker`] returns a [`CheckResult`], which contains a [`CounterExample`] if the
//! history is not linearizable.
//!
//! In a simulation, [`Calls`] is usually simpler. It records and checks the calls of all hosts, and
//! requires only a function that applies an operation.
//!
//! # Examples
//!
//! ```
//! use smalti_sim::history::{ClientId, History};
//! use smalti_sim::linearizability::{CheckResult, Checker, Register, RegisterOp, RegisterOutput};
//! use smalti_sim::time::SimTime;
//!
//! let at = SimTime::from_nanos;
//! let mut history = History::new();
//! let write = history.call(ClientId(1), RegisterOp::Write(5), at(0));
//! history.returned(write, RegisterOutput::Done, at(10));
//! let read = history.call(ClientId(2), RegisterOp::Read, at(20));
//! history.returned(read, RegisterOutput::Value(0), at(30));
//!
//! let result = Checker::new(Register::new(0)).check(&history);
//! let CheckResult::NotLinearizable(example) = result else {
//!     panic!("the stale read should be detected");
//! };
//! assert_eq!(example.conflict.len(), 2);
//! println!("{example}");
//! ```
//!
//! Most tests only need `checker.check(&history).assert_linearizable()`.
//!
//! # Guarantees
//!
//! Deciding linearizability is NP-complete (Gibbons and Korach, 1997), so the search has a step
//! budget. Within the budget, the result is exact. A check that exceeds the budget returns
//! [`CheckResult::Undecided`], which does not count as a pass.
//!
//! # Algorithm
//!
//! The search follows Wing and Gong ("Testing and verifying concurrent objects", 1993). It picks an
//! operation that was called before any of the remaining operations returned, and places it next in
//! the order. It then repeats this step, and backtracks at a dead end. As in Lowe's refinement
//! ("Testing for linearizability", 2017), the search never visits the same state with the same set
//! of linearized operations twice, and linearizes operations only when one of them has to return.
//! Independent objects, such as the keys of a map, are checked separately (Horn and Kroening,
//! "Faster linearizability checking via P-compositionality", 2015).
//!
//! An operation with an unknown outcome (an *unknown operation*) may be left out of the
//! linearization. Four rules prevent these operations from multiplying the work:
//!
//! - They are tried only after all other choices have failed.
//! - A configuration (a set of linearized operations and the resulting state) is skipped if the
//!   search has already reached the same state with the same known operations and a subset of the
//!   unknown operations.
//! - Equal operations are indistinguishable, so they are used in call order.
//! - An operation is tried only if it [can affect](Model::can_affect) a possible next operation.

mod calls;
mod checker;
mod counterexample;
mod model;
mod models;
mod partition;
mod search;
mod shrink;
#[cfg(test)]
mod tests;

pub use calls::Calls;
pub use checker::{CheckResult, Checker, STEPS_MAX};
pub use counterexample::{CounterExample, Entry};
pub use model::{HistoryOf, Model, OperationOf};
pub use models::{
    Counter, CounterOp, Keyed, KeyedOp, Log, LogOp, LogOutput, Queue, QueueOp, QueueOutput,
    Register, RegisterOp, RegisterOutput,
};

#[cfg(doc)]
use crate::history::History;
