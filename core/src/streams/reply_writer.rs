//! Writes a producer's handshake replies to a consumer.

use bytes::{Bytes, BytesMut};
use smalti_base::wire::encode_frame;
use smalti_messaging::streams::{HANDSHAKE_LEN_MAX, Reply};

use crate::connections::framed::write_all;
use crate::runtime::{SendStream, StreamError};

/// The sending half of a subscription, which carries replies and then segments.
pub(super) struct ReplyWriter {
    pub(super) send: Box<dyn SendStream>,
    /// The bytes of earlier replies that have not been written yet.
    unsent: Bytes,
}

impl ReplyWriter {
    pub(super) const fn new(send: Box<dyn SendStream>) -> Self {
        let unsent = Bytes::new();
        Self { send, unsent }
    }

    /// Writes a reply.
    ///
    /// If the future is dropped, the rest of the reply is written before the next reply, so that no
    /// frame is truncated. This happens if the consumer is granted a slot while its `Waiting` reply
    /// is only partly written.
    pub(super) async fn reply(&mut self, reply: &Reply) -> Result<(), StreamError> {
        let mut frames = BytesMut::from(&self.unsent[..]);
        // No reply can exceed the size limit.
        encode_frame(reply, HANDSHAKE_LEN_MAX, &mut frames).map_err(|_| StreamError::Closed)?;
        self.unsent = frames.freeze();
        write_all(&mut self.send, &mut self.unsent).await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::{Arc, Mutex};
    use std::task::{Context, Poll, Waker};

    use smalti_base::wire::{CloseCode, FrameBuffer, decode};
    use smalti_messaging::streams::{ProducerInstance, ProducerPosition};

    use super::*;

    /// A stream with a flow control window, which records the bytes written to it.
    #[derive(Clone, Default)]
    struct Window(Arc<Mutex<(usize, Vec<u8>)>>);

    impl Window {
        fn open(&self, bytes: usize) {
            self.0.lock().unwrap().0 += bytes;
        }

        fn received(&self) -> Bytes {
            self.0.lock().unwrap().1.clone().into()
        }
    }

    impl SendStream for Window {
        fn poll_write(
            &mut self,
            _: &mut Context<'_>,
            chunks: &mut [Bytes],
        ) -> Poll<Result<usize, StreamError>> {
            let (room, received) = &mut *self.0.lock().unwrap();
            let len = chunks[0].len().min(*room);
            if len == 0 {
                return Poll::Pending;
            }
            *room -= len;
            received.extend(chunks[0].split_to(len));
            Poll::Ready(Ok(len))
        }

        fn finish(&mut self) {}

        fn reset(&mut self, _: CloseCode) {}

        fn poll_stopped(
            &mut self,
            _: &mut Context<'_>,
        ) -> Poll<Result<Option<CloseCode>, StreamError>> {
            Poll::Pending
        }
    }

    #[test]
    fn a_cancelled_reply_is_completed_before_the_next_one() {
        let waiting = Reply::Waiting { max: 300 };
        let accepted = Reply::Accepted(
            ProducerPosition {
                instance: ProducerInstance::from_bytes([7; 32]),
                next: 9,
            },
            smalti_messaging::datum::serde_schema(),
        );
        let mut cx = Context::from_waker(Waker::noop());
        for written in 0..8 {
            let window = Window::default();
            let mut reply_writer = ReplyWriter::new(Box::new(window.clone()));
            window.open(written);
            // The future is dropped after `written` bytes, unless it has completed.
            let is_done = pin!(reply_writer.reply(&waiting)).poll(&mut cx).is_ready();
            window.open(1_000);
            assert!(pin!(reply_writer.reply(&accepted)).poll(&mut cx).is_ready());
            let mut frames = FrameBuffer::new(HANDSHAKE_LEN_MAX);
            frames.push(window.received());
            for expected in [&waiting, &accepted] {
                let frame = frames.next_frame().unwrap().unwrap();
                assert_eq!(decode::<Reply>(&frame).as_ref(), Ok(expected), "{written}");
            }
            assert!(frames.is_empty());
            assert_eq!(is_done, written == 7);
        }
    }
}
