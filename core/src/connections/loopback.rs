//! An in-memory connection from a node to itself.
//!
//! Local calls and subscriptions run the same protocols as remote ones over this connection, so
//! they have the same authorization, backpressure and cancellation.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode, Side};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::runtime::limits::STREAM_WINDOW;
use crate::runtime::{
    BiStream, BoxFuture, Connection, ConnectionError, RecvStream, SendDatagramError, SendStream,
    StreamError,
};

/// A connection that acts as both of its ends. [`accept`](Connection::accept) returns the streams
/// that [`open`](Connection::open) creates. Closing the connection does not affect open streams.
pub(super) struct Loopback {
    local: PeerId,
    protocol: Alpn,
    incoming: Mutex<VecDeque<BiStream>>,
    opened: Notify,
    close_code: OnceLock<CloseCode>,
    closed: CancellationToken,
}

impl Loopback {
    pub(super) fn new(local: PeerId, protocol: Alpn) -> Self {
        Self {
            local,
            protocol,
            incoming: Mutex::default(),
            opened: Notify::new(),
            close_code: OnceLock::new(),
            closed: CancellationToken::new(),
        }
    }
}

impl Connection for Loopback {
    fn peer(&self) -> PeerId {
        self.local
    }

    fn protocol(&self) -> Alpn {
        self.protocol
    }

    fn side(&self) -> Side {
        Side::Dialer
    }

    fn remote_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, 0).into()
    }

    fn rtt(&self) -> Duration {
        Duration::ZERO
    }

    fn received(&self) -> u64 {
        0
    }

    fn open(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(async {
            self.close_reason().map_or(Ok(()), Err)?;
            let (send, their_recv) = pipe();
            let (their_send, recv) = pipe();
            self.incoming
                .lock()
                .ignore_poison()
                .push_back((their_send, their_recv));
            self.opened.notify_one();
            Ok((send, recv))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(async {
            loop {
                if let Some(stream) = self.incoming.lock().ignore_poison().pop_front() {
                    return Ok(stream);
                }
                crate::select! {
                    () = self.opened.notified() => (),
                    error = self.closed() => return Err(error),
                }
            }
        })
    }

    fn send_datagram(&self, _: Bytes) -> Result<(), SendDatagramError> {
        Err(SendDatagramError::Unsupported)
    }

    fn read_datagram(&self) -> BoxFuture<'_, Result<Bytes, ConnectionError>> {
        Box::pin(async { Err(self.closed().await) })
    }

    fn export_keying_material(&self, _: &[u8], _: &[u8]) -> Result<[u8; 32], ConnectionError> {
        Err(ConnectionError::Transport(
            "a loopback connection has no keys".into(),
        ))
    }

    fn close(&self, code: CloseCode, _: &str) {
        self.close_code.get_or_init(|| code);
        self.closed.cancel();
    }

    fn close_reason(&self) -> Option<ConnectionError> {
        let code = *self.close_code.get()?;
        Some(ConnectionError::ClosedLocally { code })
    }

    fn closed(&self) -> BoxFuture<'_, ConnectionError> {
        Box::pin(async {
            self.closed.cancelled().await;
            self.close_reason()
                .expect("the code is set before the token is cancelled")
        })
    }
}

/// One direction of a stream.
#[derive(Default)]
struct LoopbackPipe {
    chunks: VecDeque<Bytes>,
    /// The total length of `chunks`.
    len: usize,
    is_finished: bool,
    reset: Option<CloseCode>,
    stopped: Option<CloseCode>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct LoopbackSender(Arc<Mutex<LoopbackPipe>>);
struct LoopbackReceiver(Arc<Mutex<LoopbackPipe>>);

fn pipe() -> (Box<dyn SendStream>, Box<dyn RecvStream>) {
    let pipe = Arc::<Mutex<LoopbackPipe>>::default();
    (
        Box::new(LoopbackSender(pipe.clone())),
        Box::new(LoopbackReceiver(pipe)),
    )
}

fn wake(waker: &mut Option<Waker>) {
    waker.take().into_iter().for_each(Waker::wake);
}

impl SendStream for LoopbackSender {
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        let mut pipe = self.0.lock().ignore_poison();
        if pipe.is_finished || pipe.reset.is_some() {
            return Poll::Ready(Err(StreamError::Closed));
        }
        if let Some(code) = pipe.stopped {
            return Poll::Ready(Err(StreamError::Stopped(code)));
        }
        let before = pipe.len;
        if before == STREAM_WINDOW as usize {
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        for chunk in chunks {
            let len = chunk.len().min(STREAM_WINDOW as usize - pipe.len);
            if len > 0 {
                pipe.len += len;
                pipe.chunks.push_back(chunk.split_to(len));
            }
        }
        wake(&mut pipe.reader);
        Poll::Ready(Ok(pipe.len - before))
    }

    fn finish(&mut self) {
        let mut pipe = self.0.lock().ignore_poison();
        pipe.is_finished = true;
        wake(&mut pipe.reader);
    }

    fn reset(&mut self, code: CloseCode) {
        let mut pipe = self.0.lock().ignore_poison();
        pipe.reset.get_or_insert(code);
        wake(&mut pipe.reader);
    }

    fn poll_stopped(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<CloseCode>, StreamError>> {
        let mut pipe = self.0.lock().ignore_poison();
        if pipe.reset.is_some() {
            return Poll::Ready(Err(StreamError::Closed));
        }
        if pipe.stopped.is_some() || pipe.is_finished {
            return Poll::Ready(Ok(pipe.stopped));
        }
        pipe.writer = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for LoopbackSender {
    fn drop(&mut self) {
        if !self.0.lock().ignore_poison().is_finished {
            self.reset(CloseCode::NONE);
        }
    }
}

impl RecvStream for LoopbackReceiver {
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, StreamError>> {
        let mut pipe = self.0.lock().ignore_poison();
        if pipe.stopped.is_some() {
            return Poll::Ready(Err(StreamError::Closed));
        }
        if let Some(code) = pipe.reset {
            return Poll::Ready(Err(StreamError::Reset(code)));
        }
        let limit = limit.max(1);
        let mut taken = 0;
        while taken < limit
            && let Some(mut chunk) = pipe.chunks.pop_front()
        {
            if chunk.len() > limit - taken {
                pipe.chunks.push_front(chunk.split_off(limit - taken));
            }
            taken += chunk.len();
            chunks.push(chunk);
        }
        if taken > 0 {
            pipe.len -= taken;
            wake(&mut pipe.writer);
            return Poll::Ready(Ok(Some(taken)));
        }
        if pipe.is_finished {
            return Poll::Ready(Ok(None));
        }
        pipe.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn stop(&mut self, code: CloseCode) {
        let mut pipe = self.0.lock().ignore_poison();
        // As in QUIC, a stream that has been delivered completely cannot be stopped any more.
        if !pipe.is_finished {
            pipe.stopped.get_or_insert(code);
            wake(&mut pipe.writer);
        }
    }
}

impl Drop for LoopbackReceiver {
    fn drop(&mut self) {
        self.stop(CloseCode::NONE);
    }
}
