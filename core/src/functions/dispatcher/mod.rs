//! Distributes jobs to workers.

mod driver;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_sink::Sink;
use smalti_base::error::{Error, ErrorKind, invalid_input};
use smalti_base::time::Duration;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::scheduler::SchedulerSettings;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::PollSemaphore;

use self::driver::{Callbacks, DispatchedJob, Event};
use super::caller::CallerBuilder;
use super::error::{CallError, payload};
use crate::encoder::MessageEncoder;
use crate::runtime::BoxFuture;
use crate::task::{Tasks, warn_limited};

const IN_FLIGHT: usize = 256;
const MAX_ATTEMPTS: u32 = 5;
const TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

type OnDone<R> = Box<dyn Fn(R) + Send + Sync>;
type OnFailed<Q, E> = Box<dyn Fn(Q, CallError<E>) + Send + Sync>;

/// A [`Sink`] that distributes jobs to the nodes that serve a function.
///
/// Jobs wait in the dispatcher, oldest first, until a worker has a free slot. If a worker fails and
/// may have started a job, the job is retried only if the function is idempotent, up to the
/// [maximum number of attempts](DispatcherBuilder::with_max_attempts). The
/// [timeout](CallerBuilder::with_timeout) of a job includes its waiting time, and is 24 h by
/// default. Every job ends in exactly one of [`on_done`](DispatcherBuilder::on_done) and
/// [`on_failed`](DispatcherBuilder::on_failed).
///
/// Closing the sink waits until all jobs have ended. If the dispatcher is dropped or its node shuts
/// down, waiting jobs fail, and running jobs continue but are not retried.
///
/// Jobs are stored in this node's memory. Store jobs that must survive a crash of this node in a
/// [`PriorityQueue`](crate::collections::PriorityQueue).
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use futures_util::SinkExt;
///
/// let builder = network.functions().caller::<String, u64, ()>("resize").idempotent();
/// let mut jobs = builder.dispatcher().on_done(|len| println!("{len} bytes")).build();
/// jobs.send("photo.png".to_owned()).await?;
/// jobs.close().await?;
/// # Ok(()) }
/// ```
pub struct Dispatcher<Q, R, E> {
    events: mpsc::UnboundedSender<Event<Q>>,
    capacity: PollSemaphore,
    permit: Option<OwnedSemaphorePermit>,
    encoder: MessageEncoder,
    tasks: Tasks,
    /// Completes when all jobs have ended.
    idle: Option<BoxFuture<'static, ()>>,
    types: std::marker::PhantomData<fn() -> (R, E)>,
}

fn closed() -> Error {
    Error::new(ErrorKind::Stopped, "the dispatcher is closed")
}

impl<Q: Datum, R: Datum, E: Datum> Sink<Q> for Dispatcher<Q, R, E> {
    type Error = Error;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.permit.is_none() {
            let permit = ready!(self.capacity.poll_acquire(cx));
            self.permit = Some(permit.ok_or_else(closed)?);
        }
        Poll::Ready(Ok(()))
    }

    fn start_send(mut self: Pin<&mut Self>, value: Q) -> Result<(), Error> {
        let permit = self.permit.take().ok_or_else(closed)?;
        let payload = payload(&self.encoder, &value)
            .map_err(|error| invalid_input(format!("the job was not submitted: {error}")))?;
        let job = DispatchedJob::new(payload, value, permit);
        self.events
            .send(Event::Submitted(job))
            .map_err(|_| closed())
    }

    /// Completes immediately, because the sink has no buffer in front of the queue of jobs.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.capacity.close();
        self.permit = None;
        let (tasks, events) = (self.tasks.clone(), self.events.clone());
        let idle = self.idle.get_or_insert_with(|| {
            // An error means that the driver has already ended.
            let _ = events.send(Event::Closed);
            Box::pin(async move { tasks.ended().await })
        });
        ready!(idle.as_mut().poll(cx));
        self.idle = None;
        Poll::Ready(Ok(()))
    }
}

impl<Q, R, E> Drop for Dispatcher<Q, R, E> {
    fn drop(&mut self) {
        let _ = self.events.send(Event::Dropped);
    }
}

impl<Q, R, E> fmt::Debug for Dispatcher<Q, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatcher").finish_non_exhaustive()
    }
}

/// A builder for a [`Dispatcher`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// let builder = network.functions().caller::<String, u64, ()>("resize").idempotent();
/// let jobs = builder.dispatcher().with_in_flight(64).with_max_attempts(3).build();
/// # Ok(()) }
/// ```
#[must_use]
pub struct DispatcherBuilder<Q, R, E> {
    caller: CallerBuilder<Q, R, E>,
    in_flight: usize,
    max_attempts: u32,
    on_done: OnDone<R>,
    on_failed: Option<OnFailed<Q, E>>,
}

impl<Q, R, E> fmt::Debug for DispatcherBuilder<Q, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DispatcherBuilder").finish_non_exhaustive()
    }
}

impl<Q: Datum, R: Datum, E: Datum> CallerBuilder<Q, R, E> {
    /// Returns a builder for a [`Dispatcher`], which distributes calls to the handlers as jobs.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = network.functions().caller::<u64, (), ()>("resize");
    /// let jobs = builder.idempotent().dispatcher().build();
    /// # Ok(()) }
    /// ```
    pub fn dispatcher(self) -> DispatcherBuilder<Q, R, E>
    where
        E: fmt::Debug,
    {
        DispatcherBuilder {
            caller: self,
            in_flight: IN_FLIGHT,
            max_attempts: MAX_ATTEMPTS,
            on_done: Box::new(drop),
            on_failed: None,
        }
    }
}

impl<Q: Datum, R: Datum, E: Datum + fmt::Debug> DispatcherBuilder<Q, R, E> {
    /// Sets the number of waiting and running jobs at which the sink applies backpressure. The
    /// default is 256. At most 1,024 jobs of one dispatcher run at a time.
    pub const fn with_in_flight(mut self, jobs: usize) -> Self {
        self.in_flight = jobs;
        self
    }

    /// Sets how often an idempotent job may start before it fails with [`CallError::Unknown`].
    ///
    /// The limit stops a job that crashes every worker. Attempts that a worker has refused do not
    /// count, and an application error is never retried. The default is 5, and the minimum is 1.
    pub const fn with_max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Sets the callback for the reply of each successful job. By default, replies are dropped.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().caller::<String, u64, ()>("resize").dispatcher();
    /// let jobs = builder.on_done(|len| println!("wrote {len} bytes")).build();
    /// # Ok(()) }
    /// ```
    pub fn on_done(mut self, callback: impl Fn(R) + Send + Sync + 'static) -> Self {
        self.on_done = Box::new(callback);
        self
    }

    /// Sets the callback for each job that has failed, timed out or been cancelled.
    ///
    /// By default, the error is logged. [`CallError::may_have_applied`] reports whether the job may
    /// have run, and thus whether it is safe to submit again.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().caller::<String, u64, ()>("resize").dispatcher();
    /// let jobs = builder.on_failed(|path, error| eprintln!("{path}: {error}")).build();
    /// # Ok(()) }
    /// ```
    pub fn on_failed(mut self, callback: impl Fn(Q, CallError<E>) + Send + Sync + 'static) -> Self {
        self.on_failed = Some(Box::new(callback));
        self
    }

    /// Creates the dispatcher.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().caller::<u64, (), ()>("resize");
    /// use futures_util::SinkExt;
    ///
    /// let mut jobs = builder.dispatcher().build();
    /// jobs.send(7).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn build(self) -> Dispatcher<Q, R, E> {
        let timeout = self.caller.timeout.unwrap_or(TIMEOUT);
        let core = self.caller.into_core();
        let settings = SchedulerSettings {
            is_idempotent: core.is_idempotent,
            timeout,
            max_attempts: self.max_attempts,
        };
        let tasks = core.functions.0.tasks.child();
        let log = tasks.clone();
        let log: OnFailed<Q, E> =
            Box::new(move |_, error| warn_limited!(log, %error, "job failed"));
        let callbacks = Callbacks {
            on_done: self.on_done,
            on_failed: self.on_failed.unwrap_or(log),
        };
        let capacity = Semaphore::new(self.in_flight.clamp(1, Semaphore::MAX_PERMITS));
        Dispatcher {
            events: driver::start(&tasks, core, settings, callbacks),
            capacity: PollSemaphore::new(Arc::new(capacity)),
            permit: None,
            encoder: MessageEncoder::new(&**tasks.runtime()),
            tasks,
            idle: None,
            types: std::marker::PhantomData,
        }
    }
}
