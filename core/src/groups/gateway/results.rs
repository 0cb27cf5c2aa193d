//! Sends the result of a read on the stream that fits its size.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::clients::{
    FRAGMENT_LEN, GatewayMessage, GatewayRefusal, RESULT_STREAMS, ResultParts,
};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};

use crate::connections::LinkError;
use crate::connections::link::LinkSender;
use crate::groups::member::service::RemoteOutput;
use crate::groups::node::client_links::{ClientProtocol, queue};
use crate::groups::{ServiceError, ServiceResult};
use crate::runtime::BoxFuture;
use crate::runtime::coop::cooperate;

/// The number of short results that the reads of one client can queue.
const QUEUED_RESULTS_MAX: usize = 64;

/// A complete result for the stream of reads.
pub(super) struct ShortResult {
    pub(super) id: u64,
    pub(super) parts: ResultParts,
    pub(super) result: ServiceResult,
}

/// The receiving ends of [`ResultPaths`], which the task of the link owns.
pub(super) struct ResultInbox {
    pub(super) short: mpsc::Receiver<ShortResult>,
    /// The reads whose long results are ending. The link takes them before the client's next
    /// message, because the client may replace a read as soon as it has the result.
    pub(super) ended: mpsc::UnboundedReceiver<u64>,
}

/// The paths from the reads of one client to that client.
pub(super) struct ResultPaths {
    short: mpsc::Sender<ShortResult>,
    ended: mpsc::UnboundedSender<u64>,
    /// See [`ReadContext::turn`](crate::groups::ReadContext::turn).
    turns: Arc<Semaphore>,
    trial: TrialLock,
    /// The unused streams for long results, least recently used first, with one permit for each.
    idle: Mutex<VecDeque<LinkSender<ClientProtocol>>>,
    permits: Arc<Semaphore>,
    long_messages: AtomicU64,
}

impl ResultPaths {
    pub(super) fn new(streams: VecDeque<LinkSender<ClientProtocol>>) -> (Arc<Self>, ResultInbox) {
        let (short_sender, short) = mpsc::channel(QUEUED_RESULTS_MAX);
        let (ended_sender, ended) = mpsc::unbounded_channel();
        let paths = Self {
            short: short_sender,
            ended: ended_sender,
            turns: Arc::new(Semaphore::new(RESULT_STREAMS)),
            trial: TrialLock::new(),
            permits: Arc::new(Semaphore::new(streams.len())),
            idle: Mutex::new(streams),
            long_messages: AtomicU64::new(0),
        };
        (Arc::new(paths), ResultInbox { short, ended })
    }

    pub(super) fn is_sending_long(&self) -> bool {
        self.permits.available_permits() < RESULT_STREAMS
    }

    pub(super) fn long_messages(&self) -> u64 {
        self.long_messages.load(Ordering::Relaxed)
    }
}

/// Admits one read at a time to run without a turn, to find out whether its result is short.
///
/// Liveness: a trial can read the disk, so the lock passes to the newest and the oldest read
/// alternately. A read therefore waits neither for a backlog of earlier reads, nor for a steady
/// flow of later ones.
struct TrialLock {
    /// Stores a notification while the lock is free.
    released: Notify,
    prefers_newest: AtomicBool,
}

impl TrialLock {
    fn new() -> Self {
        let released = Notify::new();
        released.notify_one();
        Self {
            released,
            prefers_newest: AtomicBool::new(true),
        }
    }

    /// Cancel safe, because a dropped waiter passes its notification on.
    async fn acquire(&self) {
        self.released.notified().await;
    }

    fn release(&self) {
        if self.prefers_newest.fetch_not(Ordering::Relaxed) {
            self.released.notify_last();
        } else {
            self.released.notify_one();
        }
    }
}

/// A stream for long results, while one result uses it.
struct UsedStream {
    sender: LinkSender<ClientProtocol>,
    _permit: OwnedSemaphorePermit,
}

/// Records whether a read requires a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TurnState {
    Unknown,
    /// All turns are taken, so the read holds the [`TrialLock`], and may only produce a short
    /// result.
    Trial,
    /// The result of the trial was long.
    Required,
}

/// Sends one result. If it is dropped early, the client ignores the parts that it has sent.
pub(super) struct ResultWriter {
    id: u64,
    paths: Arc<ResultPaths>,
    parts: ResultParts,
    turn: Option<OwnedSemaphorePermit>,
    turn_state: TurnState,
    stream: Option<UsedStream>,
}

impl ResultWriter {
    /// Creates the writer for the read `id`, whose result starts with `parts`.
    pub(super) const fn new(id: u64, paths: Arc<ResultPaths>, parts: ResultParts) -> Self {
        Self {
            id,
            paths,
            parts,
            turn: None,
            turn_state: TurnState::Unknown,
            stream: None,
        }
    }

    /// Discards the result if it is long and was produced without a turn. Returns whether the read
    /// must be repeated for that reason.
    pub(super) fn discard_trial(&mut self) -> bool {
        let must_repeat = self.turn_state == TurnState::Trial && self.parts.is_long();
        if must_repeat {
            self.parts = ResultParts::default();
            self.paths.trial.release();
            self.turn_state = TurnState::Required;
        }
        must_repeat
    }

    /// Writes the pending parts of a long result, and returns its stream.
    async fn write_parts(&mut self) -> Result<&mut LinkSender<ClientProtocol>, LinkError> {
        let paths = &self.paths;
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => {
                let permit = paths.permits.clone().acquire_owned().await;
                let sender = paths.idle.lock().ignore_poison().pop_front();
                none.insert(UsedStream {
                    sender: sender.expect("each permit has a stream"),
                    _permit: permit.expect("the semaphore is never closed"),
                })
            }
        };
        while let Some(message) = self.parts.pop(self.id) {
            if stream.sender.unsent() >= FRAGMENT_LEN {
                stream.sender.flush().await?;
                // Writing to a stream does not yield to the other tasks.
                cooperate().await;
            }
            queue(&mut stream.sender, &message)?;
            paths.long_messages.fetch_add(1, Ordering::Relaxed);
        }
        Ok(&mut stream.sender)
    }

    async fn finish_long(&mut self, end: &GatewayMessage) -> Result<(), LinkError> {
        let id = self.id;
        let paths = self.paths.clone();
        let sender = self.write_parts().await?;
        // The link may have ended.
        let _ = paths.ended.send(id);
        queue(sender, end)?;
        sender.flush().await
    }

    /// Sends the rest of the result, and its end.
    pub(super) async fn finish(mut self, mut result: ServiceResult) {
        let id = self.id;
        if self.parts.is_long() {
            let end = end_of(id, result);
            if matches!(end, GatewayMessage::Answered(..)) && self.finish_long(&end).await.is_ok() {
                return;
            }
            self.parts = ResultParts::default();
            result = Err(ServiceError::Unavailable);
        }
        let parts = std::mem::take(&mut self.parts);
        // The link may have ended.
        let _ = self
            .paths
            .short
            .send(ShortResult { id, parts, result })
            .await;
    }
}

impl RemoteOutput for ResultWriter {
    fn turn(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // Liveness: a short result must not wait until the long ones have been sent.
            let is_taken = self.paths.turns.available_permits() == 0;
            if is_taken && self.turn_state == TurnState::Unknown && !mutant!(ShortReadAwaitsTurn) {
                self.paths.trial.acquire().await;
                self.turn_state = TurnState::Trial;
            } else {
                self.turn = self.paths.turns.clone().acquire_owned().await.ok();
            }
        })
    }

    fn send(&mut self, part: Bytes) -> BoxFuture<'_, Result<(), ServiceError>> {
        self.parts.push(part);
        Box::pin(async {
            if self.parts.is_long() {
                if self.turn_state == TurnState::Trial {
                    return Err(ServiceError::Unavailable);
                }
                let written = self.write_parts().await;
                written.map_err(|_| ServiceError::Unavailable)?;
            }
            Ok(())
        })
    }
}

impl Drop for ResultWriter {
    fn drop(&mut self) {
        if self.turn_state == TurnState::Trial {
            self.paths.trial.release();
        }
        // The permit is released only after its stream has returned.
        if let Some(UsedStream { sender, _permit }) = self.stream.take() {
            self.paths.idle.lock().ignore_poison().push_back(sender);
        }
    }
}

/// Returns the message that ends the read `id`.
pub(super) fn end_of(id: u64, result: ServiceResult) -> GatewayMessage {
    match result {
        Ok(version) => GatewayMessage::Answered(id, Ok(version)),
        Err(ServiceError::Invalid(reason)) => GatewayMessage::Answered(id, Err(reason.into())),
        // The client repeats its reads at another member.
        Err(ServiceError::Unavailable) => GatewayMessage::Refused(GatewayRefusal::Unavailable),
    }
}
