//! One direction of a stream, with backpressure.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use smalti::backend::{CloseCode, RecvStream, SendStream, StreamError};
use smalti::primitives::Bytes;

/// The number of unread bytes at which the writer waits.
const WINDOW: usize = 1 << 20;

#[derive(Default)]
struct State {
    chunks: VecDeque<Bytes>,
    len: usize,
    is_finished: bool,
    is_lost: bool,
    reset: Option<CloseCode>,
    stopped: Option<CloseCode>,
    wakers: Vec<Waker>,
}

impl State {
    fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        if !self.wakers.iter().any(|it| it.will_wake(cx.waker())) {
            self.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }

    fn wake(&mut self) {
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

#[derive(Default)]
pub(crate) struct Pipe(Mutex<State>);

struct Writer(Arc<Pipe>);
struct Reader(Arc<Pipe>);

impl Pipe {
    /// Returns the two ends of a pipe, and a handle with which its connection can break it.
    pub(crate) fn open() -> (Box<dyn SendStream>, Box<dyn RecvStream>, Weak<Self>) {
        let pipe = Arc::<Self>::default();
        let handle = Arc::downgrade(&pipe);
        (
            Box::new(Writer(pipe.clone())),
            Box::new(Reader(pipe)),
            handle,
        )
    }

    pub(crate) fn lose(&self) {
        self.update(|state| state.is_lost = true);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        state.wake();
    }
}

impl SendStream for Writer {
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
    ) -> Poll<Result<usize, StreamError>> {
        let mut state = self.0.lock();
        if let Some(code) = state.stopped {
            return Poll::Ready(Err(StreamError::Stopped(code)));
        }
        if state.is_lost || state.is_finished || state.reset.is_some() {
            return Poll::Ready(Err(StreamError::Closed));
        }
        if state.len >= WINDOW {
            return state.wait(cx);
        }
        let len = chunks.iter().map(Bytes::len).sum();
        let chunks = chunks.iter_mut().map(std::mem::take);
        state.chunks.extend(chunks.filter(|it| !it.is_empty()));
        state.len += len;
        state.wake();
        Poll::Ready(Ok(len))
    }

    fn finish(&mut self) {
        self.0.update(|state| state.is_finished = true);
    }

    fn reset(&mut self, code: CloseCode) {
        self.0
            .update(|state| state.reset = state.reset.or(Some(code)));
    }

    fn poll_stopped(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<CloseCode>, StreamError>> {
        let mut state = self.0.lock();
        match state.stopped {
            None if state.is_lost => Poll::Ready(Err(StreamError::Closed)),
            None if !state.is_finished => state.wait(cx),
            stopped => Poll::Ready(Ok(stopped)),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.0.lock().is_finished {
            self.reset(CloseCode::NONE);
        }
    }
}

impl RecvStream for Reader {
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Poll<Result<Option<usize>, StreamError>> {
        let mut state = self.0.lock();
        if let Some(code) = state.reset {
            return Poll::Ready(Err(StreamError::Reset(code)));
        }
        let Some(mut chunk) = state.chunks.pop_front() else {
            return match (state.is_finished, state.is_lost) {
                (true, _) => Poll::Ready(Ok(None)),
                (false, true) => Poll::Ready(Err(StreamError::Closed)),
                (false, false) => state.wait(cx),
            };
        };
        if chunk.len() > limit {
            state.chunks.push_front(chunk.split_off(limit));
        }
        let len = chunk.len();
        chunks.push(chunk);
        state.len -= len;
        state.wake();
        Poll::Ready(Ok(Some(len)))
    }

    fn stop(&mut self, code: CloseCode) {
        self.0
            .update(|state| state.stopped = state.stopped.or(Some(code)));
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop(CloseCode::NONE);
    }
}
