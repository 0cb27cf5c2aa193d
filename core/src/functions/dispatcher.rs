//! Hands out jobs, each to one worker at a time.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_sink::Sink;
use smalti_base::time::Duration;
use smalti_messaging::datum::{Datum, EncodeError};
use smalti_messaging::functions::PAYLOAD_LEN_MAX;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::PollSemaphore;

use super::caller::{Caller, CallerBuilder};
use super::error::{CallError, Unsendable, payload};
use crate::runtime::BoxFuture;
use crate::task::{Tasks, warn_limited};

/// Jobs that are handed out at a time, unless another number is given.
const IN_FLIGHT: usize = 256;
/// The timeout of a job, unless the caller sets one.
const JOB_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Is told what a job has come to.
type Done<R> = Arc<dyn Fn(R) + Send + Sync>;
/// Is told what has become of a job that is not done.
type Undone<Q, E> = Arc<dyn Fn(Q, CallError<E>) + Send + Sync>;

/// Distributes jobs to the nodes that serve a function. Each job is sent to one worker with free
/// capacity. If that worker fails and may have started the job, the job is retried on another
/// worker only if the function is idempotent. Otherwise the job is passed to the [failure
/// callback](DispatcherBuilder::on_failed). The dispatcher is a [`Sink`] that applies backpressure
/// when the maximum number of jobs is in flight.
///
/// Jobs are stored in this node's memory, and closing the sink waits until all jobs have finished.
/// A job that no worker accepts is retried for 24 h and then [fails](DispatcherBuilder::on_failed).
/// If the dispatcher is dropped, its jobs continue until the node stops. Store jobs that must
/// survive the node in a [`PriorityQueue`](crate::collections::PriorityQueue).
pub struct Dispatcher<Q, R, E> {
    caller: Caller<Q, R, E>,
    done: Done<R>,
    undone: Undone<Q, E>,
    room: PollSemaphore,
    permit: Option<OwnedSemaphorePermit>,
    tasks: Tasks,
    /// Completes when no job is under way.
    idle: Option<BoxFuture<'static, ()>>,
}

/// A job is not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DispatchError {
    /// The dispatcher is closed.
    #[error("the dispatcher is closed")]
    Closed,
    /// The job cannot be encoded.
    #[error("the job cannot be encoded: {0}")]
    Encode(#[source] EncodeError),
    /// The job is too long.
    #[error("the job has {0} bytes; {PAYLOAD_LEN_MAX} are the most")]
    TooLarge(usize),
}

impl From<Unsendable> for DispatchError {
    fn from(error: Unsendable) -> Self {
        match error {
            Unsendable::Encode(error) => Self::Encode(error),
            Unsendable::TooLarge(len) => Self::TooLarge(len),
        }
    }
}

impl<Q: Datum, R: Datum, E: Datum> Sink<Q> for Dispatcher<Q, R, E> {
    type Error = DispatchError;

    fn poll_ready(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), DispatchError>> {
        if self.permit.is_none() {
            let permit = ready!(self.room.poll_acquire(cx));
            self.permit = Some(permit.ok_or(DispatchError::Closed)?);
        }
        Poll::Ready(Ok(()))
    }

    fn start_send(mut self: Pin<&mut Self>, job: Q) -> Result<(), DispatchError> {
        let permit = self.permit.take().ok_or(DispatchError::Closed)?;
        let (caller, request) = (self.caller.clone(), payload(&job)?);
        let (done, undone) = (self.done.clone(), self.undone.clone());
        self.tasks.spawn("job", async move {
            let result = match caller.send(request).await {
                Ok(mut replies) => replies.recv().await.unwrap_or(Err(CallError::Unknown)),
                Err(error) => Err(error),
            };
            match result {
                Ok(reply) => done(reply),
                Err(error) => undone(job, error),
            }
            drop(permit);
        });
        Ok(())
    }

    /// Each job is on its way as soon as it is sent.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), DispatchError>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), DispatchError>> {
        self.room.close();
        self.permit = None;
        let tasks = self.tasks.clone();
        let idle = self
            .idle
            .get_or_insert_with(|| Box::pin(async move { tasks.ended().await }));
        ready!(idle.as_mut().poll(cx));
        self.idle = None;
        Poll::Ready(Ok(()))
    }
}

impl<Q, R, E> fmt::Debug for Dispatcher<Q, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatcher").finish_non_exhaustive()
    }
}

/// How jobs are handed out. What is not set keeps its default.
#[must_use]
pub struct DispatcherBuilder<Q, R, E> {
    caller: CallerBuilder<Q, R, E>,
    in_flight: usize,
    done: Done<R>,
    undone: Undone<Q, E>,
}

impl<Q, R, E> fmt::Debug for DispatcherBuilder<Q, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DispatcherBuilder").finish_non_exhaustive()
    }
}

impl<Q: Datum, R: Datum, E: Datum> CallerBuilder<Q, R, E> {
    /// Returns a builder for a [`Dispatcher`], which distributes calls to the handlers as jobs.
    pub fn dispatcher(self) -> DispatcherBuilder<Q, R, E>
    where
        E: fmt::Debug,
    {
        DispatcherBuilder::new(self)
    }
}

impl<Q: Datum, R: Datum, E: Datum + fmt::Debug> DispatcherBuilder<Q, R, E> {
    fn new(caller: CallerBuilder<Q, R, E>) -> Self {
        let tasks = caller.tasks();
        Self {
            caller,
            in_flight: IN_FLIGHT,
            done: Arc::new(drop),
            undone: Arc::new(move |_, error| warn_limited!(tasks, %error, "job failed")),
        }
    }

    /// The most jobs that are handed out at a time. Default: 256.
    pub const fn with_in_flight(mut self, jobs: usize) -> Self {
        self.in_flight = jobs;
        self
    }

    /// Gives what each job has come to. Default: it is dropped.
    pub fn on_done(mut self, done: impl Fn(R) + Send + Sync + 'static) -> Self {
        self.done = Arc::new(done);
        self
    }

    /// Gives back a job that is not done: since the function fails, or since its worker was lost and may have begun it, where the function is not declared idempotent.
    /// Default: that is logged.
    pub fn on_failed(mut self, undone: impl Fn(Q, CallError<E>) + Send + Sync + 'static) -> Self {
        self.undone = Arc::new(undone);
        self
    }

    /// Makes the dispatcher.
    #[must_use]
    pub fn build(self) -> Dispatcher<Q, R, E> {
        let caller = self.caller.patient(JOB_TIMEOUT);
        let tasks = caller.tasks();
        let room = tokio::sync::Semaphore::new(self.in_flight.max(1));
        Dispatcher {
            caller: caller.build(),
            done: self.done,
            undone: self.undone,
            room: PollSemaphore::new(Arc::new(room)),
            permit: None,
            tasks,
            idle: None,
        }
    }
}
