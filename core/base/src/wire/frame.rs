//! Length-prefixed framing of messages on a stream.

use bytes::{Buf, Bytes, BytesMut};
use serde::Serialize;

use super::chunks::Chunks;
use super::codec::{WireEncodeError, encode_into};

/// Chunks shorter than this are copied instead of retained. A retained chunk keeps its whole packet
/// in memory, so a peer that sent one byte per packet could otherwise waste memory.
const COPIED_LEN_MAX: usize = 256;

/// The size of the length prefix, which is a little-endian `u32`.
pub const FRAME_HEADER_LEN: usize = 4;

/// The error returned if a frame cannot be sent or received.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The frame exceeds the maximum length of the protocol.
    #[error("a frame of {len} bytes exceeds the maximum of {max} bytes")]
    TooLarge {
        /// The declared length of the frame in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The message cannot be encoded.
    #[error(transparent)]
    Encode(#[from] WireEncodeError),
}

/// Appends `value` to `out` as one frame of at most `max` bytes.
///
/// # Errors
/// Returns a [`FrameError`] if the value is too large or cannot be encoded. `out` is then
/// unchanged.
pub fn encode_frame<T: Serialize + ?Sized>(
    value: &T,
    max: usize,
    out: &mut BytesMut,
) -> Result<(), FrameError> {
    let start = out.len();
    out.reserve(super::INITIAL_CAPACITY);
    out.extend_from_slice(&[0; FRAME_HEADER_LEN]);
    let encoded = encode_into(value, out);
    let len = out.len() - start - FRAME_HEADER_LEN;
    let header = match (encoded, u32::try_from(len)) {
        (Ok(()), Ok(header)) if len <= max => header,
        (result, _) => {
            out.truncate(start);
            result?;
            return Err(FrameError::TooLarge { len, max });
        }
    };
    out[start..start + FRAME_HEADER_LEN].copy_from_slice(&header.to_le_bytes());
    Ok(())
}

/// Appends the encoded `message` to `out` as one frame of at most `max` bytes.
///
/// # Errors
/// Returns [`FrameError::TooLarge`] if the message is too large. `out` is then unchanged.
pub fn append_frame(message: &[u8], max: usize, out: &mut BytesMut) -> Result<(), FrameError> {
    append_header(message.len(), max, out)?;
    out.extend_from_slice(message);
    Ok(())
}

/// Appends the header of a frame of `len` bytes to `out`. The caller must append the payload.
///
/// # Errors
/// Returns [`FrameError::TooLarge`] if `len` exceeds `max`. `out` is then unchanged.
pub fn append_header(len: usize, max: usize, out: &mut BytesMut) -> Result<(), FrameError> {
    match u32::try_from(len) {
        Ok(header) if len <= max => {
            out.extend_from_slice(&header.to_le_bytes());
            Ok(())
        }
        _ => Err(FrameError::TooLarge { len, max }),
    }
}

/// A buffer that splits a stream of chunks into frames.
///
/// A frame that lies within one chunk is returned without copying. The buffer grows only with the
/// received bytes, never with the length that a header declares.
#[derive(Debug)]
pub struct FrameBuffer {
    /// The received bytes that have not been returned yet, in order.
    chunks: Chunks,
    /// Small chunks that follow `chunks`, copied into one buffer.
    tail: BytesMut,
    frame_len_max: usize,
}

impl FrameBuffer {
    /// Creates an empty buffer for frames of at most `frame_len_max` bytes.
    #[must_use]
    pub fn new(frame_len_max: usize) -> Self {
        Self {
            chunks: Chunks::default(),
            tail: BytesMut::new(),
            frame_len_max,
        }
    }

    /// Sets the maximum length of all frames that have not been returned yet.
    pub const fn set_len_max(&mut self, frame_len_max: usize) {
        self.frame_len_max = frame_len_max;
    }

    /// Appends a received chunk.
    pub fn push(&mut self, chunk: Bytes) {
        if chunk.len() < COPIED_LEN_MAX {
            self.tail.extend_from_slice(&chunk);
        } else {
            self.end_tail();
            self.chunks.push(chunk);
        }
    }

    fn end_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push(self.tail.split().freeze());
        }
    }

    /// Returns the number of buffered bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.chunks.remaining() + self.tail.len()
    }

    /// Returns whether no bytes are buffered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.chunks.has_remaining() && self.tail.is_empty()
    }

    /// Returns the payload of the next frame, or `None` if the frame is incomplete.
    ///
    /// # Errors
    /// Returns [`FrameError::TooLarge`] if the header exceeds the limit. The header is not
    /// consumed, so later calls fail too.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        let len = self.begin_frame()?;
        Ok(len.map(|len| self.chunks.copy_to_bytes(len)))
    }

    /// Returns the next frame like [`next_frame`](Self::next_frame), but as its original chunks,
    /// without copying.
    ///
    /// # Errors
    /// Returns [`FrameError::TooLarge`] if the header exceeds the limit.
    pub fn next_frame_in_chunks(&mut self) -> Result<Option<Chunks>, FrameError> {
        let len = self.begin_frame()?;
        Ok(len.map(|len| self.chunks.split_to(len)))
    }

    /// Consumes the header of the next frame and returns its length, if the whole frame has
    /// arrived.
    fn begin_frame(&mut self) -> Result<Option<usize>, FrameError> {
        let (len, arrived) = {
            let mut arrived = self.chunks.peek().chain(&self.tail[..]);
            let Ok(len) = arrived.try_get_u32_le() else {
                return Ok(None);
            };
            (len as usize, arrived.remaining())
        };
        if len > self.frame_len_max {
            return Err(FrameError::TooLarge {
                len,
                max: self.frame_len_max,
            });
        }
        if arrived < len {
            return Ok(None);
        }
        self.end_tail();
        self.chunks.advance(FRAME_HEADER_LEN);
        Ok(Some(len))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_survive_any_chunking(
            messages in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..900), 0..12),
            cuts in prop::collection::vec(prop_oneof![1..17usize, 200..700usize], 1..8),
        ) {
            let mut wire = BytesMut::new();
            for message in &messages {
                encode_frame(message, 1_024, &mut wire).unwrap();
            }
            let mut wire = wire.freeze();
            let mut buffer = FrameBuffer::new(1_024);
            let mut received = Vec::new();
            for cut in cuts.iter().cycle() {
                if wire.is_empty() {
                    break;
                }
                buffer.push(wire.split_to((*cut).min(wire.len())));
                while let Some(frame) = buffer.next_frame().unwrap() {
                    received.push(super::super::decode::<Vec<u8>>(&frame).unwrap());
                }
            }
            prop_assert!(buffer.is_empty());
            prop_assert_eq!(received, messages);
        }

        #[test]
        fn arbitrary_chunks_never_panic(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..20),
        ) {
            let mut buffer = FrameBuffer::new(16);
            for chunk in chunks {
                buffer.push(chunk.into());
                while let Ok(Some(frame)) = buffer.next_frame() {
                    prop_assert!(frame.len() <= 16);
                }
            }
        }
    }

    #[test]
    fn oversized_header_is_rejected_before_buffering() {
        let mut buffer = FrameBuffer::new(1_024);
        buffer.push(Bytes::from_static(&[0xff; 4]));
        let refused = Err(FrameError::TooLarge {
            len: 0xffff_ffff,
            max: 1_024,
        });
        assert_eq!(buffer.next_frame(), refused);
        assert_eq!(buffer.next_frame(), refused);
    }

    #[test]
    fn oversized_frame_leaves_the_output_unchanged() {
        let mut out = BytesMut::from(&b"before"[..]);
        let error = encode_frame(&[0u8; 32], 16, &mut out).unwrap_err();
        assert_eq!(error, FrameError::TooLarge { len: 32, max: 16 });
        assert_eq!(&out[..], b"before");
    }
}
