//! Ranges of seeds.

use std::hash::BuildHasher;
use std::ops::Range;
use std::str::FromStr;

/// A non-empty range of seeds, which is parsed from `FIRST..END`, `FIRST..=LAST` or a single
/// number.
///
/// # Examples
/// ```
/// use smalti_sim::Seeds;
///
/// let seeds: Seeds = "10..=19".parse().unwrap();
/// assert_eq!((seeds.first(), seeds.count()), (10, 10));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seeds(Range<u64>);

impl Seeds {
    /// Returns the seeds `0..count`, or only seed 0 if `count` is zero.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Seeds;
    /// assert_eq!(Seeds::up_to(100).range(), 0..100);
    /// ```
    #[must_use]
    pub fn up_to(count: u64) -> Self {
        Self(0..count.max(1))
    }

    /// Returns the number of seeds.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.0.end - self.0.start
    }

    /// Returns the seeds as a range.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        self.0.clone()
    }

    /// Returns the lowest seed.
    #[must_use]
    pub const fn first(&self) -> u64 {
        self.0.start
    }
}

impl FromStr for Seeds {
    type Err = ParseSeedsError;

    fn from_str(text: &str) -> Result<Self, ParseSeedsError> {
        if !text.contains("..") {
            let seed = number(text)?;
            let end = seed.checked_add(1).ok_or(ParseSeedsError::TooLarge(seed))?;
            return Ok(Self(seed..end));
        }
        parse_range(text).map(Self)
    }
}

/// Returns an effectively endless range of seeds whose start is different on every call.
#[expect(
    clippy::disallowed_types,
    reason = "a timed run must not repeat the seeds of earlier runs"
)]
pub(crate) fn new_seeds() -> Range<u64> {
    // 40 bits make overlaps unlikely, and the seeds are still short enough to read.
    (std::hash::RandomState::new().hash_one(()) >> 24)..u64::MAX
}

/// Parses `FIRST..END` or `FIRST..=LAST`.
pub(crate) fn parse_range(text: &str) -> Result<Range<u64>, ParseSeedsError> {
    let Some((first, end)) = text.split_once("..") else {
        return Err(ParseSeedsError::NoRange(text.to_owned()));
    };
    let first = number(first)?;
    let end = match end.strip_prefix('=') {
        Some(last) => {
            let last = number(last)?;
            last.checked_add(1).ok_or(ParseSeedsError::TooLarge(last))?
        }
        None => number(end)?,
    };
    if first >= end {
        return Err(ParseSeedsError::Empty(text.to_owned()));
    }
    Ok(first..end)
}

fn number(text: &str) -> Result<u64, ParseSeedsError> {
    text.parse()
        .map_err(|_| ParseSeedsError::Number(text.to_owned()))
}

/// The error for a string that is not a valid range of seeds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseSeedsError {
    /// The string does not contain `..`.
    #[error("'{0}' is not a range; use a form like 0..1000")]
    NoRange(String),
    /// A bound is not a valid `u64`.
    #[error("'{0}' is not a number from 0 to 18446744073709551615; use a range like 0..1000")]
    Number(String),
    /// The range contains no seeds.
    #[error("the range {0} is empty: its end must be greater than its start")]
    Empty(String),
    /// The range includes `u64::MAX`, which is not a valid seed.
    #[error("{0} is too large to be a seed")]
    TooLarge(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_parsed_in_rust_syntax() {
        for (text, range) in [
            ("0..1000", 0..1000),
            ("7", 7..8),
            ("3..=5", 3..6),
            ("18446744073709551614", u64::MAX - 1..u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(Seeds(range)), "{text}");
        }
    }

    #[test]
    fn invalid_ranges_are_rejected_with_a_reason() {
        for (text, reason) in [
            ("", "'' is not a number"),
            ("x..3", "'x' is not a number"),
            ("3..", "'' is not a number"),
            ("-1..3", "'-1' is not a number"),
            ("5..5", "5..5 is empty"),
            ("9..3", "9..3 is empty"),
            ("18446744073709551615", "too large"),
            ("0..=18446744073709551615", "too large"),
        ] {
            let error = text.parse::<Seeds>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error} lacks {reason}");
        }
        assert!(parse_range("7").is_err());
    }
}
