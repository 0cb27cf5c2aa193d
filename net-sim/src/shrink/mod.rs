//! Utilities for shrinking a failing run to a minimal one.
//!
//! [`minimize`] removes the items that a failure does not depend on. [`kind_of`] normalizes failure
//! messages, so that a caller can check that a smaller run still fails for the same reason.
//!
//! # Examples
//!
//! ```
//! use smalti_sim::internal::{kind_of, minimize};
//!
//! let run = |keys: &[u32]| keys.contains(&7).then(|| format!("lost 1 of {} keys", keys.len()));
//! let keys: Vec<u32> = (0..100).collect();
//! let kind = kind_of(&run(&keys).unwrap());
//!
//! let minimal = minimize(keys, |keys| run(keys).is_some_and(|cause| kind_of(&cause) == kind));
//! assert_eq!(minimal, [7]);
//! ```
//!
//! # Guarantees
//!
//! - [`minimize`] preserves the order of the items. If the input fails and the test is
//!   deterministic, the result also fails.
//! - The result is 1-minimal, which means that the failure disappears if any single item is
//!   removed. A smaller failing subsequence may still exist.
//! - [`kind_of`] is a heuristic, so two different failures can have the same kind.

#[cfg_attr(
    not(feature = "campaign"),
    expect(
        dead_code,
        unreachable_pub,
        reason = "only the campaign module exports the result"
    )
)]
pub(crate) mod search;

/// Returns a minimal subsequence of `all` for which `fails` returns `true`.
///
/// `all` itself must fail. The function uses delta debugging, which removes progressively smaller
/// chunks (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002,
/// section 3). No single item can be removed from the result, but a smaller failing subsequence may
/// exist.
///
/// # Examples
///
/// ```
/// let fails = |items: &[u32]| items.contains(&7) && items.contains(&40);
/// let left = smalti_sim::internal::minimize((0..100).collect(), fails);
/// assert_eq!(left, [7, 40]);
/// ```
pub fn minimize<T: Clone>(mut all: Vec<T>, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    if !all.is_empty() && fails(&[]) {
        return Vec::new();
    }
    let mut len = all.len().div_ceil(2);
    while !all.is_empty() {
        let before = all.len();
        // Start from the end. A run is unchanged up to the first removed item, so removing late
        // items is more likely to preserve the failure.
        for start in (0..before).step_by(len).rev() {
            let mut rest = all.clone();
            rest.drain(start..(start + len).min(all.len()));
            if !rest.is_empty() && fails(&rest) {
                all = rest;
            }
        }
        len = if all.len() < before {
            // The run has changed, so retry larger chunks. A chunk that was needed before may now
            // be removable.
            (2 * len).min(all.len().div_ceil(2))
        } else if len > 1 {
            len.div_ceil(2)
        } else {
            break;
        };
    }
    all
}

/// Normalizes a failure message by removing the details that vary between runs.
///
/// Keeps the first 12 words and replaces each word that contains a digit with `#`, except for
/// source locations. If two messages normalize to the same string, their runs most likely failed
/// for the same reason.
///
/// # Examples
///
/// ```
/// use smalti_sim::internal::kind_of;
///
/// assert_eq!(kind_of("n4 lost 17 writes"), "# lost # writes");
/// ```
#[must_use]
pub fn kind_of(cause: &str) -> String {
    const WORDS_MAX: usize = 12;
    let words = cause.split_whitespace().take(WORDS_MAX);
    let plain = words.map(|word| {
        let has_digit = word.contains(|letter: char| letter.is_ascii_digit());
        // Keep source locations, because they distinguish panics.
        if has_digit && !word.contains(".rs:") {
            "#"
        } else {
            word
        }
    });
    plain.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimize_keeps_required_items() {
        assert_eq!(minimize(vec![1, 2, 3], |_| true), [0; 0]);
        assert_eq!(minimize(vec![1, 2, 3], |left| left.len() == 3), [1, 2, 3]);
        assert_eq!(minimize((0..50).collect(), |left| left.contains(&49)), [49]);
    }

    #[test]
    fn kind_of_ignores_numbers() {
        let kind = kind_of("panic at src/a.rs:7: n4 has 17 of 5.2s");
        assert_eq!(kind, kind_of("panic at src/a.rs:7: n2 has 9 of 11ms"));
        assert_ne!(kind, kind_of("panic at src/a.rs:8: n4 has 17 of 5.2s"));
        assert_ne!(kind_of("n1 is late"), kind_of("n1 is lost"));
    }
}
