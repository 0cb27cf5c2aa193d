//! A fast 64-bit hash that detects accidental differences. It is not cryptographic.
//!
//! The results are stored and compared between nodes, so they must be equal on all platforms and
//! in all releases.

/// The fractional part of the golden ratio, an odd number with evenly distributed bits.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the hash of an ordered pair. If only one argument changes, the result always changes.
#[inline]
#[must_use]
pub const fn combine(first: u64, second: u64) -> u64 {
    let sum = first.wrapping_add(1).wrapping_mul(GOLDEN_RATIO) ^ second;
    // The finalizer of SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
    let mixed = (sum ^ (sum >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Returns the hash of `bytes`.
#[inline]
#[must_use]
pub fn of_bytes(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let mut state = GOLDEN_RATIO.wrapping_mul(bytes.len() as u64 + 1);
    for word in words {
        let product = u128::from(state ^ u64::from_le_bytes(*word)) * u128::from(GOLDEN_RATIO);
        state = product as u64 ^ (product >> 64) as u64;
    }
    let last = rest
        .iter()
        .fold(0, |word, byte| word << 8 | u64::from(*byte));
    combine(state, last)
}
