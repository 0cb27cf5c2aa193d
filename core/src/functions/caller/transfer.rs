//! One attempt of a call: connects, sends the request and waits for the answers.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::liveness::Traffic;
use smalti_base::time::{Duration, Instant};
use smalti_messaging::functions::call::{Attempt, AttemptError, Failure};
use smalti_messaging::functions::caller_stream::QueuedCall;
use smalti_messaging::functions::pool::Health;
use smalti_messaging::functions::{Call, CallRefusal, Response, SHARED_LEN_MAX};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::CallerCore;
use crate::connections::LinkError;
use crate::functions::attempt::{CallStream, HandlerResponse, SentCall};
use crate::functions::call::FunctionProtocol;
use crate::observer::Outcome;
use crate::tickets::while_admitted;

/// The contents of a call, which all of its attempts send.
pub(super) struct CallContents {
    pub(super) request: Bytes,
    pub(super) metadata: BTreeMap<String, String>,
    /// Whether the application expects several replies.
    pub(super) is_streaming: bool,
}

/// The progress of an attempt, which determines the effect of a suspicion.
#[derive(Clone, Copy)]
enum AttemptPhase<'a> {
    /// The request has not been sent, so the attempt can move to another handler.
    Unsent,
    /// The handler may have the request. The notification starts a further attempt.
    Sent(&'a Notify),
    /// The handler has replied, so no other attempt can replace this one.
    Streaming,
}

/// An attempt that the router has started. Dropping it records the handler's
/// latency and health in the function's pool.
pub(super) struct RunningAttempt {
    core: Arc<CallerCore>,
    attempt: Attempt,
    /// The start time of the call, including earlier attempts.
    call_started_at: Instant,
    started_at: Instant,
    /// The time until the first answer.
    latency: Option<Duration>,
    pub(super) health: Health,
}

/// An attempt whose handler has started the function and has answered.
pub(super) struct AnsweredAttempt {
    /// The answer that the application has not received yet.
    pub(super) next: Option<HandlerResponse>,
    pub(super) sent: SentCall,
    pub(super) running: RunningAttempt,
    permit: Option<OwnedSemaphorePermit>,
}

impl AnsweredAttempt {
    /// Holds `permit` until the last reply has been read.
    pub(super) fn holding(mut self, permit: OwnedSemaphorePermit) -> Self {
        self.permit = Some(permit);
        self
    }

    pub(super) const fn outcome(&self) -> Outcome<'static> {
        match self.next {
            Some(HandlerResponse::Reply { .. } | HandlerResponse::End) => Outcome::Ok,
            Some(HandlerResponse::Failed(_)) => Outcome::Failed(&"the function returned an error"),
            _ => Outcome::Unknown(&"no reply"),
        }
    }
}

impl RunningAttempt {
    pub(super) fn new(
        core: &Arc<CallerCore>,
        attempt: Attempt,
        call_started_at: Instant,
        started_at: Instant,
    ) -> Self {
        Self {
            core: core.clone(),
            attempt,
            call_started_at,
            started_at,
            latency: None,
            health: Health::Unknown,
        }
    }

    /// Sends the request, and waits for the first answer. Notifies `stalled` whenever another
    /// attempt should start alongside this one.
    pub(super) async fn send(
        self,
        contents: &CallContents,
        stalled: &Notify,
    ) -> (Attempt, Result<AnsweredAttempt, AttemptError>) {
        let result = self.exchange(contents, stalled).await;
        (self.attempt, self.record(result))
    }

    fn record(
        mut self,
        result: Result<(HandlerResponse, SentCall), AttemptError>,
    ) -> Result<AnsweredAttempt, AttemptError> {
        self.health = match &result {
            Ok((HandlerResponse::Reply { .. } | HandlerResponse::End, _)) => Health::Succeeded,
            Ok(_)
            | Err(
                AttemptError::TimedOut
                | AttemptError::Refused(
                    CallRefusal::IncompatibleSchema | CallRefusal::Undecodable(_),
                ),
            ) => Health::Failed,
            Err(AttemptError::Unreachable | AttemptError::Lost(..)) => Health::Unreachable,
            Err(AttemptError::Refused(_) | AttemptError::Unauthorized) => Health::Unknown,
        };
        let (answer, sent) = result?;
        if let HandlerResponse::Reply {
            payload: reply,
            is_last,
        } = &answer
        {
            let response = if *is_last {
                Response::Last
            } else {
                Response::Item
            };
            self.core.pool().record_reply(&response, reply.len());
        }
        let now = self.core.now();
        self.latency = Some(now.since(self.started_at));
        self.core.meter.record(now.since(self.call_started_at));
        Ok(AnsweredAttempt {
            next: Some(answer),
            sent,
            running: self,
            permit: None,
        })
    }

    async fn exchange(
        &self,
        contents: &CallContents,
        stalled: &Notify,
    ) -> Result<(HandlerResponse, SentCall), AttemptError> {
        let core = &*self.core;
        let attempt = &self.attempt;
        let mut sent = None;
        // Safety: send the request only while the handler has a valid ticket, because the request
        // may be confidential. The ticket can expire while this node connects.
        let sending = while_admitted(
            core.gate.as_ref(),
            &attempt.peer,
            self.write(contents, &mut sent),
        );
        let result = sending.await.unwrap_or(Err(AttemptError::Unauthorized));
        // Safety: a call that was written at the last moment must not be sent again.
        let mut sent = match (result, sent) {
            (Ok(()), Some(sent)) => sent,
            (Err(error), Some(SentCall::Shared(call))) => {
                if call.take_back() {
                    return Err(error);
                } else {
                    SentCall::Shared(call)
                }
            }
            (result, _) => return Err(result.err().unwrap_or(AttemptError::Unreachable)),
        };
        let answer = core.answer(attempt.peer, &mut sent);
        let answer = self
            .supervise(attempt.deadline, AttemptPhase::Sent(stalled), pin!(answer))
            .await;
        match answer {
            Ok(Ok(HandlerResponse::Refused(refusal))) => Err(AttemptError::Refused(refusal)),
            Ok(Ok(answer)) => Ok((answer, sent)),
            Ok(Err(error)) => Err(error),
            Err(error) => Err(sent.withdraw(error)),
        }
    }

    /// Passes the call to a stream, and waits until it is written or is about to be.
    async fn write(
        &self,
        contents: &CallContents,
        sent: &mut Option<SentCall>,
    ) -> Result<(), AttemptError> {
        let shared = &self.core.functions.0;
        let attempt = &self.attempt;
        let payload = contents.request.clone();
        let is_large = payload.len() > SHARED_LEN_MAX || attempt.expects_large_reply;
        if !is_large && !contents.is_streaming {
            let call = QueuedCall {
                call: Box::new(self.header(self.started_at, contents)),
                request: payload,
                deadline: attempt.deadline,
            };
            let call = shared
                .outbound
                .start(attempt.peer, self.core.gate.as_ref(), call);
            let SentCall::Shared(call) = sent.insert(SentCall::Shared(call)) else {
                unreachable!("the call is shared");
            };
            if call.is_delayed {
                let written = pin!(call.written());
                return self
                    .supervise(attempt.connect_by, AttemptPhase::Unsent, written)
                    .await;
            }
            // If the call ends during this wait, the later ones start no timer.
            if self.watch_from(self.started_at) <= attempt.connect_by {
                call.ended_or_late().await;
            }
            return Ok(());
        }
        let own_stream = async {
            let opening = shared.connections.open::<FunctionProtocol>(attempt.peer);
            let link = self
                .supervise(attempt.connect_by, AttemptPhase::Unsent, pin!(opening))
                .await?;
            let sending = CallStream::send(
                link.map_err(unreachable)?,
                self.header(self.core.now(), contents),
                payload,
            );
            let result = self
                .supervise(attempt.deadline, AttemptPhase::Unsent, pin!(sending))
                .await?;
            result.map_err(unreachable)
        };
        *sent = Some(Box::pin(own_stream).await?);
        Ok(())
    }

    fn header(&self, now: Instant, contents: &CallContents) -> Call {
        let Self { core, attempt, .. } = self;
        Call {
            function: core.function,
            schema: core.schema,
            len: u32::try_from(contents.request.len()).unwrap_or(u32::MAX),
            left: attempt.end().since(now),
            attempt: attempt.number,
            tickets: core.functions.0.discovery.ticket_version(),
            may_wait: attempt.may_wait,
            metadata: contents.metadata.clone(),
        }
    }

    /// Waits for an answer after the first one. An error cancels the call.
    pub(super) async fn later_answer(
        &self,
        sent: &mut SentCall,
    ) -> Result<HandlerResponse, AttemptError> {
        let Self { core, attempt, .. } = self;
        let deadline = attempt.reply_deadline(core.now());
        let answer = {
            let answer = pin!(core.answer(attempt.peer, sent));
            if attempt.idle.is_some() {
                self.supervise(deadline, AttemptPhase::Streaming, answer)
                    .await
            } else {
                let tasks = &core.functions.0.tasks;
                let answer = tasks.timeout_at(deadline, "reply", answer).await;
                answer.ok_or(AttemptError::TimedOut)
            }
        };
        // The handler does not know the idle timeout, and the application may retain the stream.
        answer.unwrap_or_else(|error| Err(sent.withdraw(error)))
    }

    /// Returns the end of the failure detector's first sampling period in a wait from `start`. Most
    /// waits end sooner, and never involve the detector.
    fn watch_from(&self, start: Instant) -> Instant {
        start + self.core.functions.0.connections.liveness().period()
    }

    /// Runs `future` until `deadline`, or until a suspicion ends the attempt.
    async fn supervise<F: Future>(
        &self,
        deadline: Instant,
        phase: AttemptPhase<'_>,
        mut future: Pin<&mut F>,
    ) -> Result<F::Output, AttemptError> {
        let tasks = &self.core.functions.0.tasks;
        let (start, timed_out) = match phase {
            AttemptPhase::Unsent => (self.started_at, AttemptError::Unreachable),
            AttemptPhase::Sent(_) => (self.started_at, AttemptError::TimedOut),
            AttemptPhase::Streaming => (self.core.now(), AttemptError::TimedOut),
        };
        let watch_from = deadline.min(self.watch_from(start));
        if let Some(output) = tasks.timeout_at(watch_from, "call", future.as_mut()).await {
            return Ok(output);
        }
        let watched = Box::pin(async {
            crate::select! {
                output = tasks.timeout_at(deadline, "call", future) => output.ok_or(timed_out),
                error = self.suspected(phase) => Err(error),
            }
        });
        watched.await
    }

    /// Watches the handler, and returns an error if a suspicion ends the attempt.
    async fn suspected(&self, phase: AttemptPhase<'_>) -> AttemptError {
        let liveness = self.core.functions.0.connections.liveness();
        let mut watch = None;
        loop {
            let changed = self.core.next_change();
            let (should_leave, has_others) = self.core.decide(|_, _, candidates| {
                let should_leave = match phase {
                    AttemptPhase::Unsent => self.attempt.should_move(false, candidates),
                    AttemptPhase::Sent(_) => self.attempt.should_move(true, candidates),
                    AttemptPhase::Streaming => self.attempt.should_abandon(candidates),
                };
                (should_leave, candidates.handlers.len() > 1)
            });
            if should_leave {
                match phase {
                    AttemptPhase::Unsent => return AttemptError::Unreachable,
                    AttemptPhase::Sent(stalled) => stalled.notify_one(),
                    AttemptPhase::Streaming => return AttemptError::Lost(Failure::Unknown),
                }
            }
            // Watch the handler even if this call cannot move, so that later calls avoid the
            // handler once it is suspected.
            if has_others && watch.is_none() {
                watch = liveness.watch(self.attempt.peer, Traffic::Probes);
            }
            if changed.await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

impl Drop for RunningAttempt {
    fn drop(&mut self) {
        let now = self.core.now();
        let latency = self.latency.unwrap_or_else(|| now.since(self.started_at));
        let health = match self.health {
            Health::Failed if self.attempt.is_routed => Health::Unknown,
            health => health,
        };
        self.core
            .pool()
            .end(now, self.attempt.peer, latency, health);
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "this function is passed to `map_err`"
)]
fn unreachable(error: LinkError) -> AttemptError {
    tracing::debug!(%error, "handler is unreachable");
    AttemptError::Unreachable
}

impl CallerCore {
    /// Waits for the next answer of `handler`, while both sides have valid tickets. Cancel safe.
    async fn answer(
        &self,
        handler: PeerId,
        sent: &mut SentCall,
    ) -> Result<HandlerResponse, AttemptError> {
        let answer = while_admitted(self.gate.as_ref(), &handler, sent.answer()).await;
        let expired = AttemptError::Lost(Failure::HandlerTicketExpired);
        answer.unwrap_or_else(|| Err(sent.withdraw(expired)))
    }
}
