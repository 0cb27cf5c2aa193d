//! Zero-copy reading of bytes that arrived in several packets.

use std::collections::{VecDeque, vec_deque};

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A buffer of non-contiguous chunks. [Reading](Buf::copy_to_bytes) a range within one chunk does
/// not copy.
#[derive(Clone, Debug, Default)]
pub struct Chunks {
    /// The first chunk, which is empty only if the whole buffer is empty.
    first: Bytes,
    /// The remaining chunks, which are never empty.
    later: VecDeque<Bytes>,
    later_len: usize,
}

impl Chunks {
    /// Appends a chunk.
    pub(super) fn push(&mut self, chunk: Bytes) {
        if self.first.is_empty() {
            self.first = chunk;
        } else if !chunk.is_empty() {
            self.later_len += chunk.len();
            self.later.push_back(chunk);
        }
    }

    /// Splits off the first `len` bytes without copying. Panics if there are fewer bytes.
    pub(super) fn split_to(&mut self, mut len: usize) -> Self {
        assert!(
            len <= self.remaining(),
            "the length exceeds the remaining bytes"
        );
        let mut front = Self::default();
        while len > 0 {
            let part = self.copy_to_bytes(len.min(self.first.len()));
            len -= part.len();
            front.push(part);
        }
        front
    }

    /// Returns a reader that does not consume the bytes.
    pub fn peek(&self) -> impl Buf {
        Peek {
            first: &self.first,
            later: self.later.iter(),
            later_len: self.later_len,
        }
    }

    /// Returns the bytes as one contiguous buffer. Copies them if there are several chunks.
    pub fn into_bytes(mut self) -> Bytes {
        self.copy_to_bytes(self.remaining())
    }

    /// Discards the first chunk and `len` further bytes.
    fn advance_beyond_first(&mut self, mut len: usize) {
        assert!(
            len <= self.later_len,
            "the length exceeds the remaining bytes"
        );
        self.first = Bytes::new();
        while let Some(mut next) = self.later.pop_front() {
            self.later_len -= next.len();
            if len < next.len() {
                next.advance(len);
                self.first = next;
                return;
            }
            len -= next.len();
        }
    }

    /// Removes and returns `len` bytes, which include the whole first chunk.
    fn take_beyond_first(&mut self, len: usize) -> Bytes {
        if len == self.first.len() {
            let first = std::mem::take(&mut self.first);
            self.advance_beyond_first(0);
            return first;
        }
        assert!(
            len <= self.remaining(),
            "the length exceeds the remaining bytes"
        );
        let mut gathered = BytesMut::with_capacity(len);
        gathered.put(self.take(len));
        gathered.freeze()
    }
}

impl From<Bytes> for Chunks {
    fn from(first: Bytes) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }
}

impl Buf for Chunks {
    #[inline]
    fn remaining(&self) -> usize {
        self.first.len() + self.later_len
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        &self.first
    }

    #[inline]
    fn advance(&mut self, len: usize) {
        match len.checked_sub(self.first.len()) {
            None => self.first.advance(len),
            Some(beyond) => self.advance_beyond_first(beyond),
        }
    }

    #[inline]
    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        if len < self.first.len() {
            self.first.split_to(len)
        } else {
            self.take_beyond_first(len)
        }
    }
}

/// A non-consuming cursor over [`Chunks`].
struct Peek<'a> {
    first: &'a [u8],
    later: vec_deque::Iter<'a, Bytes>,
    later_len: usize,
}

impl Buf for Peek<'_> {
    #[inline]
    fn remaining(&self) -> usize {
        self.first.len() + self.later_len
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        self.first
    }

    #[inline]
    fn advance(&mut self, mut len: usize) {
        while len >= self.first.len()
            && let Some(next) = self.later.next()
        {
            len -= self.first.len();
            self.later_len -= next.len();
            self.first = next;
        }
        self.first = &self.first[len..];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn chunks_of(bytes: &Bytes, lens: &[usize]) -> Chunks {
        let mut chunks = Chunks::default();
        let mut left = bytes.clone();
        for len in lens {
            chunks.push(left.split_to(left.len().min(*len)));
        }
        chunks.push(left);
        chunks
    }

    proptest! {
        #[test]
        fn chunks_read_like_contiguous_bytes(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
            lens in prop::collection::vec(0..30usize, 0..12),
            steps in prop::collection::vec((0..3u8, 0..50usize), 0..12),
        ) {
            let mut whole = Bytes::from(bytes);
            let mut chunks = chunks_of(&whole, &lens);
            for (how, len) in steps {
                let len = len.min(whole.len());
                let expected = whole.split_to(len);
                let mut peek = chunks.peek();
                peek.advance(len);
                prop_assert_eq!(&peek.copy_to_bytes(peek.remaining()), &whole);
                drop(peek);
                match how {
                    0 => chunks.advance(len),
                    1 => prop_assert_eq!(chunks.copy_to_bytes(len), expected),
                    _ => prop_assert_eq!(chunks.split_to(len).into_bytes(), expected),
                }
                prop_assert_eq!(chunks.chunk().is_empty(), whole.is_empty());
            }
            prop_assert_eq!(chunks.into_bytes(), whole);
        }
    }

    #[test]
    fn only_ranges_that_span_chunks_are_copied() {
        let bytes = Bytes::from(vec![7; 30]);
        let mut chunks = chunks_of(&bytes, &[10, 10]).split_to(30);
        let is_in_place = |len| {
            bytes
                .as_ptr_range()
                .contains(&chunks.copy_to_bytes(len).as_ptr())
        };
        assert_eq!(
            [4, 6, 5, 8, 7].map(is_in_place),
            [true, true, true, false, true]
        );
    }
}
