//! The two halves of a stream.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use quinn::{StoppedError, VarInt};
use smalti_base::wire::CloseCode;
use smalti_core::runtime::{BoxFuture, RecvStream, SendStream, StreamError};

use super::connection::HalfCounter;
use super::error::{LocalClose, close_code, var_int};

/// The state of a sending half.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendState {
    Open,
    Finished,
    Reset,
}

/// The sending half of a QUIC stream.
pub(super) struct QuicSendStream {
    inner: quinn::SendStream,
    state: SendState,
    close: Arc<LocalClose>,
    /// Retained between polls, so that it stays registered as a waiter.
    stopped: Option<BoxFuture<'static, Result<Option<VarInt>, StoppedError>>>,
    _accepted: Option<Arc<HalfCounter>>,
}

impl QuicSendStream {
    pub(super) fn new(
        inner: quinn::SendStream,
        close: Arc<LocalClose>,
        accepted: Option<Arc<HalfCounter>>,
    ) -> Self {
        Self {
            inner,
            state: SendState::Open,
            close,
            stopped: None,
            _accepted: accepted,
        }
    }

    fn abandon(&mut self, code: CloseCode) {
        if self.state != SendState::Reset {
            self.state = SendState::Reset;
            // An error means that the stream has already ended.
            let _ = self.inner.reset(var_int(code));
        }
    }
}

impl SendStream for QuicSendStream {
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        if self.state != SendState::Open {
            return Poll::Ready(Err(StreamError::Closed));
        }
        // The connection stores the waker under the stream's id, so the future can be dropped.
        let written = ready!(pin!(self.inner.write_chunks(chunks)).poll(cx));
        Poll::Ready(match written {
            Ok(written) => Ok(written.bytes),
            Err(error) => Err(self.close.write_error(error)),
        })
    }

    fn finish(&mut self) {
        if self.state == SendState::Open {
            self.state = SendState::Finished;
            // An error means that the peer has stopped the stream, which `poll_stopped` reports.
            let _ = self.inner.finish();
        }
    }

    fn reset(&mut self, code: CloseCode) {
        self.abandon(code);
    }

    fn poll_stopped(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<CloseCode>, StreamError>> {
        if self.state == SendState::Reset {
            return Poll::Ready(Err(StreamError::Closed));
        }
        let stopped = self
            .stopped
            .get_or_insert_with(|| Box::pin(self.inner.stopped()));
        let result = ready!(stopped.as_mut().poll(cx));
        self.stopped = None;
        Poll::Ready(match result {
            Ok(code) => Ok(code.map(close_code)),
            Err(error) => Err(self.close.stopped_error(error)),
        })
    }
}

impl Drop for QuicSendStream {
    fn drop(&mut self) {
        // By default, quinn finishes a stream that is dropped. Reset it instead, so that the peer
        // does not mistake the truncated data for a complete stream.
        if self.state == SendState::Open {
            self.abandon(CloseCode::NONE);
        }
    }
}

/// The maximum number of chunks in one read.
const CHUNKS_MAX: usize = 32;

/// The receiving half of a QUIC stream.
pub(super) struct QuicRecvStream {
    inner: quinn::RecvStream,
    close: Arc<LocalClose>,
    /// The size of the largest chunk so far, in bytes, starting at the minimum MTU. A read divides
    /// its byte limit by this size to determine how many chunks to request.
    chunk_len_max: usize,
    /// The error that ended the stream. Quinn reports an error only once, and reports a normal end
    /// afterwards.
    failed: Option<StreamError>,
    _counted: Arc<HalfCounter>,
}

impl QuicRecvStream {
    pub(super) fn new(
        inner: quinn::RecvStream,
        close: Arc<LocalClose>,
        counted: Arc<HalfCounter>,
    ) -> Self {
        Self {
            inner,
            close,
            chunk_len_max: 1_200,
            failed: None,
            _counted: counted,
        }
    }

    fn poll_one(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, quinn::ReadError>> {
        let chunk = ready!(pin!(self.inner.read_chunk(limit.max(1), true)).poll(cx))?;
        Poll::Ready(Ok(chunk.map(|chunk| {
            let len = chunk.bytes.len();
            chunks.push(chunk.bytes);
            len
        })))
    }

    fn poll_several(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        count: usize,
    ) -> Poll<Result<Option<usize>, quinn::ReadError>> {
        let mut slots = [const { Bytes::new() }; CHUNKS_MAX];
        let read = ready!(pin!(self.inner.read_chunks(&mut slots[..count])).poll(cx))?;
        let Some(read) = read else {
            return Poll::Ready(Ok(None));
        };
        let mut len = 0;
        for chunk in slots.into_iter().take(read) {
            len += chunk.len();
            self.chunk_len_max = self.chunk_len_max.max(chunk.len());
            chunks.push(chunk);
        }
        Poll::Ready(Ok(Some(len)))
    }
}

impl RecvStream for QuicRecvStream {
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, StreamError>> {
        if let Some(error) = &self.failed {
            return Poll::Ready(Err(error.clone()));
        }
        // As with writes, the connection stores the waker.
        let count = (limit / self.chunk_len_max).min(CHUNKS_MAX);
        let read = if count < 2 {
            self.poll_one(cx, chunks, limit)
        } else {
            self.poll_several(cx, chunks, count)
        };
        Poll::Ready(ready!(read).map_err(|error| {
            let error = self.close.read_error(error);
            self.failed = Some(error.clone());
            error
        }))
    }

    fn stop(&mut self, code: CloseCode) {
        // An error means that the stream has already ended.
        let _ = self.inner.stop(var_int(code));
        self.failed.get_or_insert(StreamError::Closed);
    }
}
