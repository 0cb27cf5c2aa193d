//! Ranges and prefixes of keys.

use std::ops::{
    Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use smalti_collections::{AnyKey, Key, KeyRange};

/// A range of keys of type `K`.
///
/// The trait is implemented for all range expressions and for pairs of [`Bound`]s. If the keys are
/// strings, the bounds can also be `&str`, and a [`Prefix`] is a range too. A range that ends
/// before it starts contains no keys.
///
/// # Examples
/// ```no_run
/// use smalti::collections::{MapReader, Prefix};
///
/// fn example(prices: &MapReader<String, u64>) {
///     println!("{} fruits", prices.count(Prefix("fruit/")));
///     println!("{} products from a to b", prices.count("a".."c"));
/// }
/// ```
pub trait KeyBounds<K> {
    /// Returns the start and the end of the range.
    fn into_key_bounds(self) -> (Bound<K>, Bound<K>);
}

/// The [range](KeyBounds) of all strings that start with this string.
///
/// # Examples
/// See [`KeyBounds`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix<'a>(pub &'a str);

impl KeyBounds<String> for Prefix<'_> {
    fn into_key_bounds(self) -> (Bound<String>, Bound<String>) {
        // Strings are ordered like their characters, so the last one that has a successor decides.
        let end = self.0.char_indices().rev().find_map(|(at, last)| {
            let next = (last..=char::MAX).nth(1)?;
            Some(Bound::Excluded(format!("{}{next}", &self.0[..at])))
        });
        (
            Bound::Included(self.0.to_owned()),
            end.unwrap_or(Bound::Unbounded),
        )
    }
}

impl<K> KeyBounds<K> for RangeFull {
    fn into_key_bounds(self) -> (Bound<K>, Bound<K>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

type BoundPair<T> = (Bound<T>, Bound<T>);

macro_rules! ranges {
    ($($range:ident),*) => {$(
        impl<K: Clone> KeyBounds<K> for $range<K> {
            fn into_key_bounds(self) -> (Bound<K>, Bound<K>) {
                (self.start_bound().cloned(), self.end_bound().cloned())
            }
        }

        impl KeyBounds<String> for $range<&str> {
            fn into_key_bounds(self) -> (Bound<String>, Bound<String>) {
                let (start, end): BoundPair<&str> = self.into_key_bounds();
                (start.map(str::to_owned), end.map(str::to_owned))
            }
        }
    )*};
}

ranges!(
    Range,
    RangeFrom,
    RangeInclusive,
    RangeTo,
    RangeToInclusive,
    BoundPair
);

/// Erases the type of a range.
pub(crate) fn erased<K: Key>(range: impl KeyBounds<K>) -> KeyRange {
    let (start, end) = range.into_key_bounds();
    (start.map(AnyKey::new), end.map(AnyKey::new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_contains_exactly_the_strings_that_start_with_it() {
        let parts = [
            "",
            "a",
            "b",
            "\u{7f}",
            "\u{80}",
            "\u{d7ff}",
            "\u{e000}",
            "\u{10ffff}",
        ];
        let all = Vec::from_iter(parts.iter().flat_map(|a| parts.map(|b| format!("{a}{b}"))));
        for (prefix, key) in all
            .iter()
            .flat_map(|prefix| all.iter().map(move |it| (prefix, it)))
        {
            let range = Prefix(prefix).into_key_bounds();
            assert_eq!(
                range.contains(key),
                key.starts_with(prefix),
                "{prefix:?}, {key:?}"
            );
        }
    }
}
