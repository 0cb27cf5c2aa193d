//! A set of integers stored as ranges.

use std::collections::VecDeque;
use std::ops::Range;

/// A set of packet numbers or stream offsets, stored as disjoint, non-adjacent ranges.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(VecDeque<Range<u64>>);

impl Ranges {
    pub(super) fn insert(&mut self, mut range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        // Fast path, because most numbers arrive in order.
        match self.0.back_mut() {
            Some(last) if last.end == range.start => return last.end = range.end,
            Some(last) if last.end > range.start => {}
            _ => return self.0.push_back(range),
        }
        // Merge all ranges that overlap or are adjacent to the new one.
        let first = self.0.partition_point(|it| it.end < range.start);
        let end = self.0.partition_point(|it| it.start <= range.end);
        for touched in self.0.drain(first..end) {
            range = range.start.min(touched.start)..range.end.max(touched.end);
        }
        self.0.insert(first, range);
    }

    pub(super) fn remove(&mut self, range: Range<u64>) {
        let first = self.0.partition_point(|it| it.end <= range.start);
        let end = self.0.partition_point(|it| it.start < range.end);
        if range.is_empty() || first == end {
            return;
        }
        let left = [
            self.0[first].start..range.start,
            range.end..self.0[end - 1].end,
        ];
        self.0.drain(first..end);
        left.into_iter().for_each(|part| self.insert(part));
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        let before = self.0.iter().rfind(|it| it.start <= number);
        before.is_some_and(|it| number < it.end)
    }

    pub(super) fn first(&self) -> Option<Range<u64>> {
        self.0.front().cloned()
    }

    /// Returns the ranges in descending order.
    pub(super) fn descending(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().rev().cloned()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn pop_first(&mut self) -> Option<Range<u64>> {
        self.0.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_match_reference_set(
            steps in prop::collection::vec((any::<bool>(), 0u64..60, 0u64..10), 0..40)
        ) {
            let (mut ranges, mut set) = (Ranges::default(), BTreeSet::new());
            for (insert, start, len) in steps {
                if insert {
                    ranges.insert(start..start + len);
                    set.extend(start..start + len);
                } else {
                    ranges.remove(start..start + len);
                    set.retain(|number| !(start..start + len).contains(number));
                }
                for number in 0..72 {
                    prop_assert_eq!(ranges.contains(number), set.contains(&number));
                }
                let all: Vec<_> = ranges.descending().collect();
                prop_assert!(all.windows(2).all(|pair| pair[1].end < pair[0].start));
            }
        }
    }
}
