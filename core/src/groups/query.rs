//! Passes queries from a handle to the state machine.

use std::ops::Deref;

use smalti_consensus::Version;
use smalti_consensus::group::GroupMachine;
use tokio::sync::oneshot;

use super::erased::ErasedMachine;
use super::error::QueryError;
use super::machine::StateMachine;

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

/// The result that the caller of a query of `M` receives.
type QueryResponse<M> = Result<Queried<<M as StateMachine>::QueryResult>, QueryError>;

/// A state that is recent enough for a query, and its version.
pub(super) type QueryState<'a> = (&'a GroupMachine<ErasedMachine>, Option<Version>);

/// A type-erased query, which runs on the state and sends the result or the error to its caller.
pub(super) type Query = Box<dyn FnOnce(Result<QueryState<'_>, QueryError>) + Send>;

/// Erases the type of a query of `M`, and returns it with the receiver for its result.
pub(super) fn erase<M: StateMachine>(
    query: M::Query,
) -> (Query, oneshot::Receiver<QueryResponse<M>>) {
    let (reply, answer) = oneshot::channel();
    let query = Box::new(move |state: Result<QueryState<'_>, QueryError>| {
        let answer = state.and_then(|(machine, version)| {
            let result = machine
                .state()
                .query::<M>(query)
                .map_err(QueryError::Stopped)?;
            Ok(Queried { version, result })
        });
        // The caller may have dropped its future.
        let _ = reply.send(answer);
    });
    (query, answer)
}
