//! Queries, on their way from a handle to the state that answers them.

use std::ops::Deref;

use smalti_consensus::Version;
use tokio::sync::oneshot;

use super::erased::Erased;
use super::error::QueryError;
use super::machine::StateMachine;

/// What a query sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// The state of this node, which may be behind. Answered at once.
    Weak,
    /// All that was acknowledged anywhere before the query began (linearizable). Takes one round
    /// trip at the leader, two elsewhere, and fails while no majority can be reached.
    Strong,
}

/// The answer to a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queried<R> {
    /// The state that it was read from; `None` before this node belongs to the group.
    pub version: Option<Version>,
    /// What the state machine said.
    pub result: R,
}

impl<R> Deref for Queried<R> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.result
    }
}

/// The answer to a query of `M`, for its caller.
type Answer<M> = Result<Queried<<M as StateMachine>::QueryResult>, QueryError>;

/// A state that has come far enough, and its version.
pub(super) type State<'a> = (&'a Erased, Option<Version>);

/// Tells a caller what the state answers to its query, or why nothing does. The worker need not
/// know the types of either.
pub(super) type Query = Box<dyn FnOnce(Result<State<'_>, QueryError>) + Send>;

/// A query of `M`, and where its answer comes.
pub(super) fn ask<M: StateMachine>(query: M::Query) -> (Query, oneshot::Receiver<Answer<M>>) {
    let (reply, answer) = oneshot::channel();
    let query = Box::new(move |state: Result<State<'_>, QueryError>| {
        let answer = state.and_then(|(machine, version)| {
            let result = machine.query::<M>(query).map_err(QueryError::Stopped)?;
            Ok(Queried { version, result })
        });
        // Nobody listens where the caller has gone.
        let _ = reply.send(answer);
    });
    (query, answer)
}
