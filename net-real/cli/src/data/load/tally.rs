//! Tracks which lines a load has stored.

use std::fmt;

use crate::data::Line;

/// The state of a load. Line numbers start at 1, and count blank lines, as editors and `tail` do.
#[derive(Default)]
pub(super) struct Tally {
    /// The number of stored lines.
    stored: u64,
    /// The number of the last stored line, or 0.
    last_stored: u64,
    /// The numbers of the lines of the current batch that are not known to be stored.
    remaining: Vec<u64>,
    /// How many of the first `remaining` lines may be stored.
    uncertain: usize,
}

impl Tally {
    /// Records that the lines with these `numbers` are being written.
    pub(super) fn submit(&mut self, numbers: Vec<u64>) {
        self.uncertain = numbers.len();
        self.remaining = numbers;
    }

    /// Records that the first `stored` submitted lines are stored, and the next `uncertain` may be.
    pub(super) fn settle(&mut self, stored: usize, uncertain: usize) {
        let last = self.remaining.drain(..stored).next_back();
        self.last_stored = last.unwrap_or(self.last_stored);
        self.stored += stored as u64;
        self.uncertain = uncertain;
    }

    pub(super) fn settle_all(&mut self) {
        self.settle(self.remaining.len(), 0);
    }

    pub(super) const fn stored(&self) -> u64 {
        self.stored
    }

    /// Returns the number of the first line that is not known to be stored.
    pub(super) fn next_line(&self) -> u64 {
        let submitted = self.remaining.first().copied();
        submitted.unwrap_or(self.last_stored + 1)
    }

    /// Returns the start of the output of a complete load.
    pub(super) fn line(&self) -> Line {
        Line::default().with("stored", Some(self.stored))
    }
}

/// Describes a load that has ended early.
impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let next = self.next_line();
        let last_uncertain = self.remaining[..self.uncertain].last();
        if self.stored > 0 {
            write!(f, "the input is stored up to line {}", self.last_stored)?;
        }
        match (self.stored, last_uncertain) {
            (0, None) => f.write_str("nothing is stored"),
            (_, None) => write!(f, "; to continue, pass it through `tail -n +{next}`"),
            (stored, Some(last)) => write!(
                f,
                "{}the outcome of lines {next} to {last} is unknown, and no later line is stored; \
                 check which of them are stored before you continue",
                if stored > 0 { "; " } else { "" }
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_separates_stored_and_uncertain_lines() {
        let mut tally = Tally::default();
        assert_eq!(tally.to_string(), "nothing is stored");
        tally.submit(vec![2, 3]);
        let report = tally.to_string();
        assert!(report.starts_with("the outcome of lines 2 to 3 is unknown"));
        tally.settle_all();
        assert!(tally.to_string().ends_with("`tail -n +4`"));
        tally.submit(vec![5, 7, 8, 9]);
        tally.settle(1, 2);
        let expected = "the input is stored up to line 5; the outcome of lines 7 to 8 is unknown";
        assert!(tally.to_string().starts_with(expected));
        assert_eq!(tally.stored(), 3);
    }
}
