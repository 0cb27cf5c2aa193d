//! Labelled random streams that are derived from one seed.
//!
//! Shrinking requires that removing one fault does not change the random values of another. Each
//! purpose therefore has its own labelled stream, and each node has its own branch of streams. All
//! sampling uses integer arithmetic, so the results are identical on every platform.
//!
//! # Examples
//! ```
//! use smalti_sim::rng::{Streams, below};
//!
//! let roll = |seed: u64| {
//!     let mut rng = Streams::new(seed).branch("alice").stream("dice");
//!     1 + below(&mut rng, 6)
//! };
//! // The same seed and labels always produce the same value.
//! assert_eq!(roll(7), roll(7));
//! assert!((1..=6).contains(&roll(7)));
//! ```
//!
//! # Guarantees
//!
//! - A stream depends only on the seed and on its labels, including those of its branches.
//! - Taking values from one stream does not affect any other stream.
//! - Anyone who knows the seed can predict all values, so never use them as real secrets.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::time::nanos;

/// The denominator of probabilities, which are expressed in parts per million (ppm).
pub const MILLION: u32 = 1_000_000;

/// A source of independent random streams, each identified by a label.
///
/// # Examples
/// ```
/// use rand::Rng;
/// use smalti_sim::rng::Streams;
///
/// let streams = Streams::new(7);
/// let draw = streams.stream("net/latency").next_u64();
/// assert_eq!(Streams::new(7).stream("net/latency").next_u64(), draw);
/// assert_ne!(streams.stream("net/loss").next_u64(), draw);
/// ```
#[derive(Clone, Debug)]
pub struct Streams([u8; 32]);

impl Streams {
    /// Creates the streams for `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(derive("smalti simulation seed", &seed.to_le_bytes(), &[]))
    }

    /// Returns a generator at the start of the stream `label`.
    #[must_use]
    pub fn stream(&self, label: &str) -> ChaCha8Rng {
        ChaCha8Rng::from_seed(self.seed(label))
    }

    /// Returns the seed of the stream `label`, for use as a key or with another generator.
    #[must_use]
    pub fn seed(&self, label: &str) -> [u8; 32] {
        derive("smalti simulation stream", &self.0, label.as_bytes())
    }

    /// Returns an independent set of streams for `label`, for example for one node.
    #[must_use]
    pub fn branch(&self, label: &str) -> Self {
        Self(derive(
            "smalti simulation branch",
            &self.0,
            label.as_bytes(),
        ))
    }
}

fn derive(domain: &str, key: &[u8], label: &[u8]) -> [u8; 32] {
    *smalti_base::id::Digest::of(domain, &[key, label]).as_bytes()
}

/// Returns a random number below `bound`, or zero if `bound` is zero.
///
/// This uses multiplication without rejection sampling. The bias is below `bound / 2^64`, and the
/// result does not depend on the version of a library.
pub fn below(rng: &mut impl Rng, bound: u64) -> u64 {
    let product = u128::from(rng.next_u64()) * u128::from(bound);
    // The upper half of the 128-bit product fits in 64 bits.
    (product >> 64) as u64
}

/// Returns `true` with a probability of `ppm` parts per million.
///
/// The generator is not advanced if the result is certain.
pub fn chance(rng: &mut impl Rng, ppm: u32) -> bool {
    match ppm {
        0 => false,
        MILLION.. => true,
        _ => below(rng, u64::from(MILLION)) < u64::from(ppm),
    }
}

/// Returns a random duration from `low` to `high` inclusive, with nanosecond resolution.
pub fn between(rng: &mut impl Rng, low: Duration, high: Duration) -> Duration {
    let low = nanos(low);
    let high = nanos(high);
    let span = high.saturating_sub(low).saturating_add(1);
    Duration::from_nanos(low + below(rng, span))
}

/// Returns a number in `range`, with each power of two about equally likely.
pub(crate) fn log_uniform(rng: &mut impl Rng, range: RangeInclusive<u64>) -> u64 {
    let (low, high) = range.into_inner();
    let bits = |number: u64| u64::from(u64::BITS - number.leading_zeros());
    let len = bits(low) + below(rng, bits(high).saturating_sub(bits(low)) + 1);
    // The numbers of `len` bits that are in the range.
    let least = len.checked_sub(1).map_or(0, |shift| 1_u64 << shift);
    let low = low.max(least);
    let high = high.min(least + least.saturating_sub(1));
    low + below(rng, high.saturating_sub(low) + 1)
}

/// Returns a random number of nanoseconds from an approximately exponential distribution.
///
/// The probability halves with each half-life and is uniform within a half-life. The mean is 1.5
/// half-lives.
pub fn exponential(rng: &mut impl Rng, half_life_nanos: u64) -> u64 {
    let sample = rng.next_u64();
    // The low 32 bits select the number of whole half-lives, and the high 32 bits select the
    // fraction of the last one.
    let whole = u64::from((sample as u32).trailing_zeros());
    let part = (u128::from(sample >> 32) * u128::from(half_life_nanos)) >> 32;
    whole
        .saturating_mul(half_life_nanos)
        .saturating_add(part as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_differ_by_seed_label_and_branch() {
        let streams = Streams::new(1);
        let samples = [
            streams.stream("a").next_u64(),
            streams.stream("b").next_u64(),
            streams.branch("a").stream("a").next_u64(),
            Streams::new(2).stream("a").next_u64(),
        ];
        for (index, sample) in samples.iter().enumerate() {
            assert!(!samples[..index].contains(sample));
        }
    }

    #[test]
    fn chance_matches_the_requested_probability() {
        let mut rng = Streams::new(3).stream("chance");
        let hits = (0..100_000).filter(|_| chance(&mut rng, 250_000)).count();
        assert!((24_000..26_000).contains(&hits), "{hits}");
        assert!(!chance(&mut rng, 0));
        assert!(chance(&mut rng, MILLION));
    }

    #[test]
    fn exponential_has_the_documented_mean_and_tail() {
        let mut rng = Streams::new(4).stream("exponential");
        let samples: Vec<u64> = (0..100_000).map(|_| exponential(&mut rng, 1_000)).collect();
        let mean = samples.iter().sum::<u64>() / 100_000;
        assert!((1_470..1_530).contains(&mean), "{mean}");
        let beyond_three = samples.iter().filter(|sample| **sample >= 3_000).count();
        assert!((11_900..13_100).contains(&beyond_three), "{beyond_three}");
    }

    #[test]
    fn durations_stay_within_their_bounds() {
        let mut rng = Streams::new(5).stream("between");
        let low = Duration::from_nanos(3);
        let high = Duration::from_nanos(5);
        let mut seen = [false; 3];
        for _ in 0..200 {
            let sample = between(&mut rng, low, high);
            seen[usize::try_from(sample.as_nanos() - 3).unwrap()] = true;
        }
        assert_eq!(seen, [true; 3]);
    }
}
