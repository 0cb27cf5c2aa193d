//! Reads and writes length-prefixed frames on a stream.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use smalti_base::wire::{Chunks, CloseCode, FrameBuffer, FrameError};

use crate::runtime::{RecvStream, SendStream, StreamError};

/// The maximum size of one read from a stream, in bytes.
const READ_LEN: usize = 64 * 1_024;

/// The size of a read before a request has been accepted, in bytes.
const FIRST_READ_LEN: usize = 2 * 1_024;

/// A reader of frames from a stream. It buffers at most one incomplete frame, plus the bytes of one
/// further read.
pub(crate) struct FrameReader {
    stream: Box<dyn RecvStream>,
    chunks: Vec<Bytes>,
    frames: FrameBuffer,
    ended: bool,
}

/// An error that ends the reading of frames from a stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameReadError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the stream ends within a frame")]
    Truncated,
}

impl FrameReader {
    pub(crate) fn new(stream: Box<dyn RecvStream>, frame_len_max: usize) -> Self {
        Self {
            stream,
            chunks: Vec::new(),
            frames: FrameBuffer::new(frame_len_max),
            ended: false,
        }
    }

    /// Sets the maximum length of frames that have not started yet.
    pub(crate) const fn set_len_max(&mut self, frame_len_max: usize) {
        self.frames.set_len_max(frame_len_max);
    }

    /// Polls for the next frame. Returns `None` at the end of the stream.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, FrameReadError>> {
        self.poll_with(cx, READ_LEN, FrameBuffer::next_frame)
    }

    /// Polls for the next frame like [`poll_next`](Self::poll_next), but reads little beyond the
    /// end of the frame.
    pub(crate) fn poll_first(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, FrameReadError>> {
        self.poll_with(cx, FIRST_READ_LEN, FrameBuffer::next_frame)
    }

    /// Returns the number of bytes that were read from the stream but not returned yet.
    pub(crate) fn buffered(&self) -> usize {
        self.frames.len()
    }

    /// Polls for the next frame, and returns it in the chunks in which it arrived.
    pub(crate) fn poll_next_in_chunks(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Chunks>, FrameReadError>> {
        self.poll_with(cx, READ_LEN, FrameBuffer::next_frame_in_chunks)
    }

    fn poll_with<T>(
        &mut self,
        cx: &mut Context<'_>,
        read_len: usize,
        next: impl Fn(&mut FrameBuffer) -> Result<Option<T>, FrameError>,
    ) -> Poll<Result<Option<T>, FrameReadError>> {
        loop {
            if let Some(frame) = next(&mut self.frames)? {
                return Poll::Ready(Ok(Some(frame)));
            }
            if self.ended {
                return Poll::Ready(if self.frames.is_empty() {
                    Ok(None)
                } else {
                    Err(FrameReadError::Truncated)
                });
            }
            match self.stream.poll_read(cx, &mut self.chunks, read_len) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(Some(_))) => {
                    self.chunks
                        .drain(..)
                        .for_each(|chunk| self.frames.push(chunk));
                }
                Poll::Ready(Ok(None)) => self.ended = true,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
            }
        }
    }

    /// Returns the next frame, or `None` at the end of the stream. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, FrameReadError> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub(crate) fn stop(&mut self, code: CloseCode) {
        self.stream.stop(code);
    }
}

/// Writes all of `bytes`. Written bytes are removed from `bytes`, so a cancelled write can be
/// resumed without loss or duplication.
pub(crate) async fn write_all(
    stream: &mut Box<dyn SendStream>,
    bytes: &mut Bytes,
) -> Result<(), StreamError> {
    write_chunks(stream, std::slice::from_mut(bytes)).await
}

/// Writes all of `chunks` without copying them, like [`write_all`].
pub(crate) async fn write_chunks(
    stream: &mut Box<dyn SendStream>,
    mut chunks: &mut [Bytes],
) -> Result<(), StreamError> {
    loop {
        let written = chunks.iter().take_while(|chunk| chunk.is_empty()).count();
        chunks = &mut chunks[written..];
        if chunks.is_empty() {
            return Ok(());
        }
        poll_fn(|cx| stream.poll_write(cx, chunks)).await?;
    }
}
