//! The hash function of traces.

use std::hash::Hasher;

/// A hasher for the payloads of a [`Trace`](crate::trace::Trace), with the same result on every
/// 64-bit platform and in every process.
///
/// The type implements [`Hasher`], so any value that implements `Hash` can be digested.
///
/// # Examples
/// ```
/// use smalti_sim::internal::digest;
/// assert_eq!(digest(&("ping", 7u32)), digest(&("ping", 7u32)));
/// assert_ne!(digest(&("ping", 7u32)), digest(&("ping", 8u32)));
/// ```
#[derive(Clone, Debug, Default)]
pub struct TraceHasher(u64);

impl TraceHasher {
    /// Creates a hasher in its initial state.
    #[must_use]
    pub const fn new() -> Self {
        Self(0)
    }
}

impl Hasher for TraceHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.0 = mix(self.0, u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        // Mix in the length of the remainder, so that trailing zero bytes change the hash.
        self.0 = mix(
            self.0,
            u64::from_le_bytes(last) ^ ((bytes.len() as u64) << 56),
        );
    }

    // Override the provided methods, because they use the native byte order.
    fn write_u8(&mut self, value: u8) {
        self.write_u64(u64::from(value));
    }

    fn write_u16(&mut self, value: u16) {
        self.write_u64(u64::from(value));
    }

    #[inline]
    fn write_u32(&mut self, value: u32) {
        self.write_u64(u64::from(value));
    }

    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.0 = mix(self.0, value);
    }

    fn write_u128(&mut self, value: u128) {
        self.write_u64(value as u64);
        self.write_u64((value >> 64) as u64);
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }

    fn write_isize(&mut self, value: isize) {
        self.write_u64(value as u64);
    }
}

/// Returns the digest of `value` for a [`Trace`](crate::trace::Trace).
pub fn digest<T: std::hash::Hash + ?Sized>(value: &T) -> u64 {
    let mut hasher = TraceHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Performs one step of the hash, which is a folded 128-bit multiplication as in wyhash.
#[inline]
pub(crate) fn mix(state: u64, word: u64) -> u64 {
    // The constants are the fractional parts of pi and the golden ratio. Both are odd and have
    // about as many ones as zeros.
    let product = u128::from(state ^ word ^ 0x243f_6a88_85a3_08d3)
        * u128::from(word.rotate_left(32) ^ 0x9e37_79b9_7f4a_7c15);
    (product as u64) ^ ((product >> 64) as u64) ^ state.rotate_left(23)
}
