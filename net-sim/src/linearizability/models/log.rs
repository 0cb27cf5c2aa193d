//! The append-only log model.

use std::fmt::Debug;
use std::marker::PhantomData;

use crate::linearizability::Model;

/// A model of an append-only log that starts empty.
///
/// Each state contains all entries, so the time and memory of a check are quadratic in the number
/// of entries. A few thousand entries are practical.
///
/// # Examples
///
/// ```
/// use smalti_sim::linearizability::{Log, LogOp, LogOutput, Model};
///
/// let next = Log::new().step(&vec!['a'], &LogOp::Append('b'), Some(&LogOutput::Position(1)));
/// assert_eq!(next, Some(vec!['a', 'b']));
/// ```
#[derive(Clone, Debug)]
pub struct Log<V> {
    entries: PhantomData<fn(&V)>,
}

impl<V> Log<V> {
    /// Creates a model of an empty log.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            entries: PhantomData,
        }
    }
}

impl<V> Default for Log<V> {
    fn default() -> Self {
        Self::new()
    }
}

/// An operation on a [`Log`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOp<V> {
    /// Appends an entry. Returns [`LogOutput::Position`].
    Append(V),
    /// Reads the entry at a zero-based position. Returns [`LogOutput::Entry`].
    Read(usize),
    /// Reads the length of the log. Returns the [`LogOutput::Position`] of the next entry.
    End,
}

/// The output of a [`LogOp`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput<V> {
    /// A zero-based position.
    Position(usize),
    /// The entry at the requested position, if any.
    Entry(Option<V>),
}

impl<V: Clone + Ord + Debug> Model for Log<V> {
    type Op = LogOp<V>;
    type Output = LogOutput<V>;
    type State = Vec<V>;
    type Key = ();

    fn key(&self, _: &LogOp<V>) {}

    fn initial(&self, (): &()) -> Vec<V> {
        Vec::new()
    }

    fn step(&self, state: &Vec<V>, op: &LogOp<V>, output: Option<&LogOutput<V>>) -> Option<Vec<V>> {
        let expected = match op {
            LogOp::Append(_) | LogOp::End => LogOutput::Position(state.len()),
            LogOp::Read(position) => LogOutput::Entry(state.get(*position).cloned()),
        };
        if output.is_some_and(|output| *output != expected) {
            return None;
        }
        let mut next = state.clone();
        if let LogOp::Append(entry) = op {
            next.push(entry.clone());
        }
        Some(next)
    }

    fn is_read(&self, op: &LogOp<V>, _: Option<&LogOutput<V>>) -> bool {
        match op {
            LogOp::Append(_) => false,
            LogOp::Read(_) | LogOp::End => true,
        }
    }
}
