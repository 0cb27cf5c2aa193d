//! Passes queries from a handle to the state machine.

use std::ops::Deref;

use smalti_consensus::application::ReplicatedState;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::Version;

use crate::groups::error::QueryError;
use crate::groups::state::guarded::GuardedState;
use crate::runtime::oneshot;

/// The consistency level of a read.
///
/// # Examples
/// ```no_run
/// # async fn example(
/// #     group: smalti::Group<impl smalti::groups::StateMachine<Query = ()>>,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::Consistency;
///
/// let possibly_stale = group.query((), Consistency::Weak).await?;
/// let linearizable = group.query((), Consistency::Strong).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// Reads this node's replica immediately. The result may be stale.
    Weak,
    /// A linearizable read, which sees all writes that were acknowledged on any node before it
    /// began.
    ///
    /// The read takes one round trip on the leader and two on other members. It fails while no
    /// majority of the voters is reachable.
    Strong,
}

/// The result of a query, with the version that it read.
///
/// This type dereferences to the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queried<R> {
    /// The version of the state that was read, or `None` if this node has not joined a generation
    /// yet.
    pub version: Option<Version>,
    /// The result of the state machine.
    pub result: R,
}

impl<R> Deref for Queried<R> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.result
    }
}

/// A state that is recent enough for a query.
#[derive(Clone, Copy)]
pub(in crate::groups) struct QueryState<'a> {
    pub(in crate::groups) machine: &'a GroupMachine,
    pub(in crate::groups) state: &'a GuardedState,
    pub(in crate::groups) version: Option<Version>,
}

/// A type-erased query, which runs on the state and sends the result or the error to its caller.
pub(in crate::groups) type Query = Box<dyn FnOnce(Result<QueryState<'_>, QueryError>) + Send>;

/// A query, and the receiver for its result.
pub(in crate::groups) struct ErasedQuery<R> {
    pub(in crate::groups) query: Query,
    pub(in crate::groups) answer: oneshot::ReplyReceiver<Result<R, QueryError>>,
}

/// Converts a read of a state of type `S` to a query.
pub(in crate::groups) fn erase<S: ReplicatedState, R: Send + 'static>(
    read: impl FnOnce(&S) -> R + Send + 'static,
) -> ErasedQuery<Queried<R>> {
    let (reply, answer) = oneshot::channel();
    let query = Box::new(move |state: Result<QueryState<'_>, QueryError>| {
        let answer = state.and_then(|QueryState { state, version, .. }| {
            let result = state.read(read).map_err(QueryError::Stopped)?;
            Ok(Queried { version, result })
        });
        // The caller may have dropped its future.
        let _ = reply.send(answer);
    });
    ErasedQuery { query, answer }
}
