//! The least with which a run still fails.

mod episodes;
mod search;

pub(crate) use self::search::{Failed, Runner, search};

/// Leaves out all that can be left out, in ever smaller parts, until no single one can (Zeller and Hildebrandt, Simplifying and Isolating
/// Failure-Inducing Input, 2002, section 3). `fails` says whether a run still fails with what is left.
///
/// ```
/// let fails = |items: &[u32]| items.contains(&7) && items.contains(&40);
/// let left = smalti_sim::shrink::minimize((0..100).collect(), fails);
/// assert_eq!(left, [7, 40]);
/// ```
pub fn minimize<T: Clone>(mut all: Vec<T>, mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    if !all.is_empty() && fails(&[]) {
        return Vec::new();
    }
    let mut len = all.len().div_ceil(2);
    while !all.is_empty() {
        let before = all.len();
        // From the end: the run stays the same up to what is left out.
        for start in (0..before).step_by(len).rev() {
            let mut rest = all.clone();
            rest.drain(start..(start + len).min(all.len()));
            if !rest.is_empty() && fails(&rest) {
                all = rest;
            }
        }
        len = if all.len() < before {
            // It is another run now, which may do without a large part that the former one needed.
            (2 * len).min(all.len().div_ceil(2))
        } else if len > 1 {
            len.div_ceil(2)
        } else {
            break;
        };
    }
    all
}

/// The words of a failure without what differs from run to run: numbers, and names with digits. Two runs with equal ones have most
/// likely failed for the same reason.
#[must_use]
pub fn kind_of(cause: &str) -> String {
    const WORDS_MAX: usize = 12;
    let words = cause.split_whitespace().take(WORDS_MAX);
    let plain = words.map(|word| {
        let has_digit = word.contains(|letter: char| letter.is_ascii_digit());
        // A place in a source file tells panics apart.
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
    fn what_is_needed_stays() {
        assert_eq!(minimize(vec![1, 2, 3], |_| true), [0; 0]);
        assert_eq!(minimize(vec![1, 2, 3], |left| left.len() == 3), [1, 2, 3]);
        assert_eq!(minimize((0..50).collect(), |left| left.contains(&49)), [49]);
    }

    #[test]
    fn failures_that_differ_in_numbers_alone_are_the_same() {
        let kind = kind_of("panic at src/a.rs:7: n4 has 17 of 5.2s");
        assert_eq!(kind, kind_of("panic at src/a.rs:7: n2 has 9 of 11ms"));
        assert_ne!(kind, kind_of("panic at src/a.rs:8: n4 has 17 of 5.2s"));
        assert_ne!(kind_of("n1 is late"), kind_of("n1 is lost"));
    }
}
