//! Computes the digest and the length of an encoded message without storing the encoding.

use std::hash::Hasher;

use postcard::ser_flavors::Flavor;
use serde::Serialize;
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_sim::internal::TraceHasher;

/// Returns the digest of the encoding of `message`, for the trace.
pub(super) fn digest(message: &impl Serialize) -> u64 {
    encode(message).0
}

/// Returns the encoded length of `message` in bytes, including the frame header.
pub(super) fn wire_len(message: &impl Serialize) -> usize {
    encode(message).1 + FRAME_HEADER_LEN
}

/// Returns the encoded length in bytes of `part` of a message.
pub(super) fn len(part: &impl Serialize) -> usize {
    encode(part).1
}

fn encode(message: &impl Serialize) -> (u64, usize) {
    // Every part of a message is serializable, and the sink never fails.
    postcard::serialize_with_flavor(message, HashingSink::default())
        .expect("messages have no unserializable part")
}

/// A sink that hashes and counts bytes without storing them. Most of a message arrives in slices.
/// Bytes that arrive individually are packed into words before they are hashed.
#[derive(Default)]
struct HashingSink {
    hasher: TraceHasher,
    word: u64,
    filled: u32,
    len: usize,
}

impl HashingSink {
    fn flush(&mut self) {
        // Hash the byte count too, so that trailing zero bytes are distinguished from unused bytes.
        self.hasher.write_u64(self.word);
        self.hasher.write_u32(self.filled);
        self.word = 0;
        self.filled = 0;
    }
}

impl Flavor for HashingSink {
    type Output = (u64, usize);

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.word |= u64::from(byte) << (8 * self.filled);
        self.filled += 1;
        self.len += 1;
        if self.filled == 8 {
            self.flush();
        }
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        if bytes.len() < 8 {
            return bytes.iter().try_for_each(|byte| self.try_push(*byte));
        }
        self.flush();
        self.hasher.write(bytes);
        self.len += bytes.len();
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<(u64, usize)> {
        self.flush();
        Ok((self.hasher.finish(), self.len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_match_encoding_and_digests_are_distinct() {
        let messages: [(u8, Vec<u64>, &str); 5] = [
            (0, vec![], ""),
            (0, vec![0], ""),
            (0, vec![0, 0], ""),
            (0, vec![1, u64::MAX], "seven b"),
            (0, vec![1, u64::MAX], "a longer string"),
        ];
        for (index, message) in messages.iter().enumerate() {
            let encoded = postcard::to_stdvec(message).unwrap();
            assert_eq!(len(message), encoded.len());
            assert_eq!(wire_len(message), encoded.len() + 4);
            let same = messages
                .iter()
                .position(|other| digest(other) == digest(message));
            assert_eq!(same, Some(index));
        }
    }
}
