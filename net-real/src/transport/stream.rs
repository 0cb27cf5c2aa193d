//! The two halves of a stream.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use quinn::{StoppedError, VarInt};
use smalti_base::wire::CloseCode;
use smalti_core::runtime::flow_control::{CREDIT_INTERVAL, Credit, ReceiveWindow};
use smalti_core::runtime::{BoxFuture, ConnectionError, RecvStream, SendStream, StreamError};
use tokio::sync::Notify;

use super::connection::CountedStream;
use super::credits::{Credits, SendCredit};
use super::error::{LocalClose, close_code, var_int};
use super::reassembly::Reassembly;

/// The maximum size of one write, in bytes. Quinn counts a whole write against the connection's
/// send window until its last byte is acknowledged. With longer writes, a stream could therefore
/// occupy much more of the send window than its own window allows.
const WRITE_LEN_MAX: u64 = 256 << 10;

/// The number of bytes that a stream may write beyond a full send window before it waits.
///
/// Liveness: quinn wakes all blocked writers, and the first one takes all the room. A few bulk
/// transfers could therefore starve the other streams of their connection. With this overdraft,
/// each writer makes progress whenever it is woken, and occasional short messages do not wait.
const OVERDRAFT_LEN: usize = 4 << 10;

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
    written: u64,
    /// The unused part of [`OVERDRAFT_LEN`].
    overdraft: usize,
    credits: Arc<Credits>,
    /// `None` while the stream is too short to receive a credit, and after it has ended.
    credit: Option<SendCredit>,
    /// Releases the window of a finished stream that is reset before it has been acknowledged.
    on_reset: Option<Arc<Notify>>,
    close: Arc<LocalClose>,
    /// Retained between polls, so that it stays registered as a waiter.
    stopped: Option<BoxFuture<'static, Result<Option<VarInt>, StoppedError>>>,
    _accepted: Option<CountedStream>,
}

impl QuicSendStream {
    pub(super) fn new(
        inner: quinn::SendStream,
        credits: Arc<Credits>,
        close: Arc<LocalClose>,
        accepted: Option<CountedStream>,
    ) -> Self {
        Self {
            inner,
            state: SendState::Open,
            written: 0,
            overdraft: OVERDRAFT_LEN,
            credits,
            credit: None,
            on_reset: None,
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
            self.credit = None;
            self.on_reset.take().inspect(|it| it.notify_one());
        }
    }

    /// Polls for the number of bytes that may be written now, up to `len`.
    fn poll_available(&mut self, cx: &Context<'_>, len: u64) -> Poll<usize> {
        if len == 0 || self.written + len < CREDIT_INTERVAL {
            return Poll::Ready(len as usize);
        }
        let credit = self
            .credit
            .get_or_insert_with(|| SendCredit::new(&self.credits, self.inner.id()));
        let available = ready!(credit.poll_available(cx, self.written));
        Poll::Ready(len.min(available).min(WRITE_LEN_MAX) as usize)
    }

    /// Writes as much of `chunks` as the credit and the windows of the connection allow.
    fn poll_write_within_windows(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        let len = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let available = ready!(self.poll_available(cx, len));
        if let written @ Poll::Ready(_) = self.poll_write_prefix(cx, chunks, available) {
            return written;
        }
        if self.overdraft == 0 {
            self.overdraft = OVERDRAFT_LEN;
            return Poll::Pending;
        }
        let len = available.min(self.overdraft);
        let credits = self.credits.clone();
        let written = ready!(credits.overdraw(|| self.poll_write_prefix(cx, chunks, len)))?;
        self.overdraft -= written;
        Poll::Ready(Ok(written))
    }

    /// Writes at most `len` bytes of `chunks`.
    fn poll_write_prefix(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
        len: usize,
    ) -> Poll<Result<usize, StreamError>> {
        let mut end = 0;
        for (index, chunk) in chunks.iter_mut().enumerate() {
            if end == 0 && chunk.len() > len {
                let written = ready!(self.poll_write_chunks(cx, &mut [chunk.slice(..len)]))?;
                chunk.advance(written);
                return Poll::Ready(Ok(written));
            }
            end += chunk.len();
            if end > len {
                return self.poll_write_chunks(cx, &mut chunks[..index]);
            }
        }
        self.poll_write_chunks(cx, chunks)
    }

    fn poll_write_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        // The connection stores the waker under the stream's id, so the future can be dropped.
        let written = ready!(pin!(self.inner.write_chunks(chunks)).poll(cx));
        let written = written.map_err(|error| self.close.write_error(error))?;
        self.written += written.bytes as u64;
        Poll::Ready(Ok(written.bytes))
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
        if let written @ Poll::Ready(_) = self.poll_write_within_windows(cx, chunks) {
            return written;
        }
        // No more credit arrives if the peer stops the stream or the connection is lost. Quinn does
        // not report a stop either, as long as a window of the connection is full.
        let code = ready!(self.poll_stopped(cx))?;
        Poll::Ready(Err(code.map_or(StreamError::Closed, StreamError::Stopped)))
    }

    fn finish(&mut self) {
        if self.state == SendState::Open {
            self.state = SendState::Finished;
            // An error means that the peer has stopped the stream, which `poll_stopped` reports.
            let _ = self.inner.finish();
            if let Some(credit) = self.credit.take() {
                self.on_reset = credit.release_when_acknowledged(&self.inner);
            }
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
    credits: Arc<Credits>,
    window: ReceiveWindow,
    /// `Some` once the stream is read without ordering.
    reassembly: Option<Reassembly>,
    close: Arc<LocalClose>,
    /// The size of the largest chunk so far, in bytes, starting at the minimum MTU. A read divides
    /// its byte limit by this size to determine how many chunks to request.
    chunk_len_max: usize,
    /// The error that ended the stream. Quinn reports an error only once, and reports a normal end
    /// afterwards.
    failed: Option<StreamError>,
    _counted: CountedStream,
}

impl QuicRecvStream {
    pub(super) fn new(
        inner: quinn::RecvStream,
        credits: Arc<Credits>,
        close: Arc<LocalClose>,
        counted: CountedStream,
    ) -> Self {
        Self {
            inner,
            window: credits.receive_window(),
            credits,
            reassembly: None,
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

    fn poll_ordered(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, StreamError>> {
        // As with writes, the connection stores the waker.
        let count = (limit / self.chunk_len_max).min(CHUNKS_MAX);
        let read = if count < 2 {
            self.poll_one(cx, chunks, limit)
        } else {
            self.poll_several(cx, chunks, count)
        };
        // Switch to unordered reads only after a read has blocked. Until then, quinn may still hold
        // duplicates of data that has been read, and an unordered read would return them.
        if read.is_pending() && self.window.granted().window > Credit::INITIAL.window {
            self.reassembly = Some(Reassembly::default());
        }
        read.map_err(|error| self.close.read_error(error))
    }

    fn poll_unordered(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, StreamError>> {
        let reassembly = self.reassembly.get_or_insert_default();
        let start = self.window.read();
        let credit = self.window.granted();
        let mut len = 0;
        let mut has_ended = false;
        let mut lost = None;
        // While there is a gap, take all that has arrived, so that no gaps accumulate in quinn.
        while len < limit || !reassembly.is_empty() {
            let is_in_order = reassembly.is_empty();
            let wanted = if is_in_order { limit - len } else { usize::MAX };
            let Poll::Ready(read) = pin!(self.inner.read_chunk(wanted, false)).poll(cx) else {
                break;
            };
            if let Err(error @ quinn::ReadError::ConnectionLost(_)) = read {
                // Return the data that has arrived first. quinn repeats the error on the next read.
                lost = Some(error);
                break;
            }
            let Some(chunk) = read.map_err(|error| self.close.read_error(error))? else {
                has_ended = true;
                break;
            };
            if is_in_order && chunk.offset == start + len as u64 {
                len += chunk.bytes.len();
                chunks.push(chunk.bytes);
            } else if let Err(reason) = reassembly.insert(chunk.offset, &chunk.bytes, credit) {
                let code = CloseCode::PROTOCOL_VIOLATION;
                self.close.close(code, reason);
                return Poll::Ready(Err(ConnectionError::ClosedLocally { code }.into()));
            }
        }
        len += reassembly.take(start + len as u64, limit - len, chunks);
        match len {
            0 if has_ended => Poll::Ready(Ok(None)),
            0 => match lost {
                Some(error) => Poll::Ready(Err(self.close.read_error(error))),
                None => Poll::Pending,
            },
            len => Poll::Ready(Ok(Some(len))),
        }
    }

    /// Lets quinn discard the stream if the peer has reset it. Quinn would return the credit for
    /// the unread bytes a second time if such a stream were stopped, so each of them would enlarge
    /// the connection's receive window.
    fn discard_if_reset(&mut self) {
        let _ = self.inner.received_reset().now_or_never();
    }

    /// Releases the window and the buffered data of a stream that will return no more data.
    fn release(&mut self) {
        if self.window.granted() != Credit::INITIAL {
            self.credits.cancel(self.inner.id());
            self.window = self.credits.receive_window();
        }
        if let Some(reassembly) = &mut self.reassembly {
            *reassembly = Reassembly::default();
        }
    }
}

impl Drop for QuicRecvStream {
    fn drop(&mut self) {
        self.discard_if_reset();
        self.release();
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
        let read = ready!(match self.reassembly {
            None => self.poll_ordered(cx, chunks, limit),
            Some(_) => self.poll_unordered(cx, chunks, limit.max(1)),
        });
        if let Ok(Some(len)) = read {
            if self.window.consume(len as u64) {
                self.credits.grant(self.inner.id(), &mut self.window);
            }
        } else {
            self.failed = read.clone().err();
            self.release();
        }
        Poll::Ready(read)
    }

    fn stop(&mut self, code: CloseCode) {
        self.discard_if_reset();
        // An error means that the stream has already ended.
        let _ = self.inner.stop(var_int(code));
        self.failed.get_or_insert(StreamError::Closed);
        self.release();
    }
}
