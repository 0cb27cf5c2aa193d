//! Performs the reads and the commit of one attempt of a transaction.

use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::FutureExt;
use futures_util::future::Shared;
use smalti_base::error::{Error, ErrorKind};
use smalti_base::sync::IgnorePoison;
use smalti_collections::contents::COUNT_RELEASE;
use smalti_collections::remote::ElementTypes;
use smalti_collections::select::{MapEntry, Selector};
use smalti_collections::transaction::{
    Attempt, AttemptError, AttemptQuery, PendingWrite, RequestedRead,
};
use smalti_collections::{AnyKey, Contents, Operations, Row};
use smalti_consensus::entries::ReleaseBlocker;
use smalti_consensus::ids::Version;

use super::retries::RetryCause;
use crate::collections::access::CollectionAccess;
use crate::collections::error::WriteError;
use crate::collections::view::ErasedView;
use crate::groups::{CommandError, Queried, QueryError};
use crate::runtime::BoxFuture;

/// The reason why an attempt has not succeeded.
pub(super) enum AttemptFailure {
    /// The body must run again.
    Temporary(RetryCause),
    /// The body or a read has failed.
    Aborted(Error),
    /// The commit was rejected, or its outcome is unknown.
    Commit(WriteError<()>),
}

impl From<QueryError> for AttemptFailure {
    fn from(error: QueryError) -> Self {
        Self::Aborted(error.into())
    }
}

impl From<AttemptError> for AttemptFailure {
    fn from(error: AttemptError) -> Self {
        match error {
            AttemptError::Conflict => Self::Temporary(RetryCause::Conflict),
            AttemptError::Undecodable(value) => QueryError::Undecodable(value).into(),
            AttemptError::TooManyReads
            | AttemptError::RangeContainsWrite
            | AttemptError::Unencodable(_) => {
                Self::Aborted(Error::new(ErrorKind::InvalidInput, error))
            }
        }
    }
}

/// The answer to the pending reads of an attempt.
#[derive(Clone)]
enum AttemptAnswer {
    /// The view of a member.
    View(ErasedView),
    /// The result of a client's query, which has started at the selector `first`.
    Rows {
        first: usize,
        rows: Arc<Queried<Vec<Vec<Row>>>>,
    },
}

/// The only query of an attempt that is in flight.
///
/// Each waiting read drives it. With a lock, a read that the body has stopped polling would block
/// the others.
type SharedQuery = Shared<BoxFuture<'static, Result<AttemptAnswer, QueryError>>>;

/// The results of some reads, or the query that they must wait for.
enum ReadProgress {
    Complete(Vec<Vec<MapEntry>>),
    Waiting(SharedQuery),
}

/// An attempt that accepts reads and writes.
struct OpenAttempt {
    access: Arc<CollectionAccess>,
    /// Creates empty contents with the types of the map.
    empty: fn() -> Box<dyn Contents>,
    attempt: Attempt,
    /// The view from which a member answers all reads.
    view: Option<ErasedView>,
    query: Option<SharedQuery>,
}

impl OpenAttempt {
    fn progress(&mut self, reads: &[RequestedRead]) -> Result<ReadProgress, AttemptFailure> {
        if let Some(answer) = self.query.as_ref().and_then(Shared::peek).cloned() {
            self.query = None;
            match answer? {
                AttemptAnswer::View(view) => self.view = Some(view),
                AttemptAnswer::Rows { first, rows } => {
                    let types = ElementTypes::of((self.empty)());
                    self.attempt
                        .receive(first, &rows.result, rows.version, &types)?;
                }
            }
        }
        if let Some(view) = &self.view {
            self.attempt.answer_from(&view.contents, view.version);
        }
        let result = |read| self.attempt.result(read).map(<[MapEntry]>::to_vec);
        if let Some(results) = reads.iter().map(result).collect() {
            return Ok(ReadProgress::Complete(results));
        }
        let query = match self.query.take() {
            Some(query) => query,
            None => self.start_query()?.shared(),
        };
        Ok(ReadProgress::Waiting(self.query.insert(query).clone()))
    }

    fn start_query(
        &self,
    ) -> Result<BoxFuture<'static, Result<AttemptAnswer, QueryError>>, AttemptError> {
        let access = self.access.clone();
        if access.has_replica() {
            return Ok(Box::pin(async move {
                Ok(AttemptAnswer::View(read_view(&access).await?))
            }));
        }
        let AttemptQuery { first, selectors } = self.attempt.next_query()?;
        Ok(Box::pin(async move {
            let rows = Arc::new(access.select(selectors).await?);
            Ok(AttemptAnswer::Rows { first, rows })
        }))
    }
}

enum AttemptState {
    Open(Box<OpenAttempt>),
    /// A read has failed, and the body is still running.
    Failed(AttemptFailure),
    /// The attempt has ended, and none of its writes will be applied.
    Discarded,
    /// The body has returned `Ok`, so a further write would be lost.
    Closed,
}

/// The state that an attempt shares with its [`Transaction`](super::Transaction).
pub(super) struct SharedAttempt(Arc<Mutex<AttemptState>>);

impl SharedAttempt {
    fn lock(&self) -> MutexGuard<'_, AttemptState> {
        self.0.lock().ignore_poison()
    }

    /// Returns the entries of each selector. Cancel safe.
    pub(super) fn read(
        &self,
        selectors: Vec<Selector<AnyKey>>,
    ) -> BoxFuture<'_, Result<Vec<Vec<MapEntry>>, Error>> {
        Box::pin(async move {
            let reads: Vec<_> = self.read_step(|open| {
                let reads = selectors.into_iter().map(|it| open.attempt.request(it));
                Ok(reads.collect::<Result<_, _>>()?)
            })?;
            loop {
                match self.read_step(|open| open.progress(&reads))? {
                    ReadProgress::Complete(results) => return Ok(results),
                    // The next step of any read takes the answer.
                    ReadProgress::Waiting(query) => drop(query.await),
                }
            }
        })
    }

    /// Runs `step` if the attempt is open.
    ///
    /// Safety: a failure ends the attempt. A body that ignored it could mistake a key for absent,
    /// and the commit would have no condition on that key.
    fn read_step<T>(
        &self,
        step: impl FnOnce(&mut OpenAttempt) -> Result<T, AttemptFailure>,
    ) -> Result<T, Error> {
        // These errors are not retryable, because a body that retried its read would never end.
        let ended = |reason: &str| Error::new(ErrorKind::FailedPrecondition, reason);
        let mut state = self.lock();
        let failure = match &mut *state {
            AttemptState::Open(open) => match step(open) {
                Ok(output) => return Ok(output),
                Err(failure) => failure,
            },
            AttemptState::Failed(_) => {
                return Err(ended("an earlier read of this transaction has failed"));
            }
            AttemptState::Discarded | AttemptState::Closed => {
                return Err(ended(
                    "the attempt of this transaction has ended; read only in its body",
                ));
            }
        };
        let error = match &failure {
            AttemptFailure::Aborted(error) => error.clone(),
            AttemptFailure::Temporary(_) | AttemptFailure::Commit(_) => {
                Error::new(ErrorKind::FailedPrecondition, AttemptError::Conflict)
            }
        };
        *state = AttemptState::Failed(failure);
        Err(error)
    }

    /// See [`Attempt::write`].
    #[track_caller]
    pub(super) fn write(&self, key: AnyKey, write: Option<PendingWrite>) {
        match &mut *self.lock() {
            AttemptState::Open(open) => open.attempt.write(key, write),
            AttemptState::Failed(_) | AttemptState::Discarded => {}
            AttemptState::Closed => {
                panic!(
                    "a transaction was written after its body had returned; write only in the body"
                )
            }
        }
    }
}

/// An attempt whose body is running. Dropping it discards the attempt, so that a transaction which
/// outlives its body retains neither a view nor a handle.
pub(super) struct AttemptGuard(SharedAttempt);

impl AttemptGuard {
    pub(super) fn new(access: Arc<CollectionAccess>, empty: fn() -> Box<dyn Contents>) -> Self {
        let open = Box::new(OpenAttempt {
            access,
            empty,
            attempt: Attempt::default(),
            view: None,
            query: None,
        });
        Self(SharedAttempt(Arc::new(Mutex::new(AttemptState::Open(
            open,
        )))))
    }

    pub(super) fn share(&self) -> SharedAttempt {
        SharedAttempt(self.0.0.clone())
    }

    /// Ends the attempt, whose body has returned `error`.
    pub(super) fn abort(self, error: Error) -> AttemptFailure {
        self.end(AttemptState::Discarded)
            .err()
            .unwrap_or(AttemptFailure::Aborted(error))
    }

    /// Ends the attempt, whose body has returned `Ok`, and applies its writes. Returns the version
    /// at which the transaction has taken place.
    pub(super) fn commit(self) -> BoxFuture<'static, Result<Option<Version>, AttemptFailure>> {
        Box::pin(async move {
            // A view that outlived the body would make the member copy what the commit changes.
            let OpenAttempt {
                access, attempt, ..
            } = *self.end(AttemptState::Closed)?;
            let version = attempt.version();
            match attempt.into_operations(access.on_unknown_fields) {
                Ok(Some(operations)) => submit(&access, operations).await.map(Some),
                Ok(None) => Ok(version),
                Err(value) => Err(AttemptFailure::Commit(WriteError::UnknownFields(value))),
            }
        })
    }

    /// Replaces an open attempt with `next`, or returns the failure of a read.
    fn end(&self, next: AttemptState) -> Result<Box<OpenAttempt>, AttemptFailure> {
        let mut state = self.0.lock();
        match std::mem::replace(&mut *state, AttemptState::Discarded) {
            AttemptState::Open(open) => {
                *state = next;
                Ok(open)
            }
            AttemptState::Failed(failure) => Err(failure),
            AttemptState::Discarded | AttemptState::Closed => unreachable!("an attempt ends once"),
        }
    }
}

impl Drop for AttemptGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        if !matches!(*state, AttemptState::Closed) {
            *state = AttemptState::Discarded;
        }
    }
}

/// Returns a linearizable view of a member. Like a write, and like the read of a client, it waits
/// for a leader until the command timeout, because an election can exceed the query timeout.
async fn read_view(access: &CollectionAccess) -> Result<ErasedView, QueryError> {
    let commands = &access.access.commands;
    let runtime = commands.tasks.runtime();
    let start = runtime.now();
    loop {
        match access.strong_view().await {
            Err(QueryError::TimedOut) if runtime.now().since(start) < commands.command_timeout => {}
            result => return result,
        }
    }
}

/// Commits the conditions and the writes of an attempt.
async fn submit(
    access: &CollectionAccess,
    operations: Operations,
) -> Result<Version, AttemptFailure> {
    let needs_release = operations.needed_release().is_some();
    let error = match access.commit("transact", operations).await {
        Ok(executed) => return Ok(executed.version),
        Err(error) => error,
    };
    Err(match &error {
        WriteError::ConditionFailed { .. } => AttemptFailure::Temporary(RetryCause::Conflict),
        WriteError::RulesTooOld(_) => match access.release_blocker(COUNT_RELEASE).await? {
            old @ Some(ReleaseBlocker::TooOld(_)) => {
                AttemptFailure::Commit(WriteError::rules_too_old(old))
            }
            other => AttemptFailure::Temporary(RetryCause::Release(other)),
        },
        // After its reads, a client may have moved to a gateway that does not know the operation.
        // That gateway also refuses this query, with an error that names it.
        WriteError::Command(cause)
            if needs_release && matches!(**cause, CommandError::Unencodable { .. }) =>
        {
            let probed = access.release_blocker(COUNT_RELEASE).await;
            match probed {
                Err(refusal @ QueryError::Invalid(_)) => refusal.into(),
                _ => AttemptFailure::Commit(error),
            }
        }
        _ => AttemptFailure::Commit(error),
    })
}
