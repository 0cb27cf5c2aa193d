//! Combines the rounds into Markdown tables, and prints the progress to standard error.

use std::fmt;
use std::time::{Duration, Instant};

/// The header of a column that identifies a row, and its text.
pub(crate) type Label = (&'static str, String);
/// The header of a column and the result of one round.
pub(crate) type Cell = (&'static str, Value);

#[derive(Clone, Copy)]
pub(crate) enum Value {
    /// A measurement, of which a table shows the median. Infinity stands for a timeout.
    Median(f64),
    /// A number of incidents, of which a table shows the sum, because a median could hide them.
    Total(u64),
}

impl Value {
    /// Returns `amount` per second.
    pub(crate) fn rate(amount: f64, elapsed: Duration) -> Self {
        Self::Median(amount / elapsed.as_secs_f64())
    }

    pub(crate) fn megabytes(bytes: u64) -> Self {
        Self::Median(bytes as f64 / 1e6)
    }

    /// Returns a time in seconds, or a timeout for `None`.
    pub(crate) fn seconds(time: Option<Duration>) -> Self {
        Self::Median(time.map_or(f64::INFINITY, |time| time.as_secs_f64()))
    }

    /// Returns a time in milliseconds, or a timeout for `None`.
    pub(crate) fn millis(time: impl Into<Option<Duration>>) -> Self {
        Self::seconds(time.into().map(|time| time * 1_000))
    }

    /// Combines the values of one cell from all rounds.
    fn combine(values: impl Iterator<Item = Self>) -> Self {
        let mut samples = Vec::new();
        let mut total = 0;
        for value in values {
            match value {
                Self::Median(sample) => samples.push(sample),
                Self::Total(count) => total += count,
            }
        }
        samples.sort_by(f64::total_cmp);
        match samples.len() {
            0 => Self::Total(total),
            len => Self::Median(samples[(len - 1) / 2].midpoint(samples[len / 2])),
        }
    }
}

impl fmt::Display for Value {
    /// Formats a measurement with fewer decimals the larger it is.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Total(count) => write!(f, "{count}"),
            Self::Median(f64::INFINITY) => f.write_str("timeout"),
            Self::Median(value @ 0.001..1.0) => write!(f, "{value:.3}"),
            Self::Median(value @ 0.000_001..0.001) => write!(f, "{value:.5}"),
            Self::Median(value @ ..10.0) => write!(f, "{value:.2}"),
            Self::Median(value @ ..100.0) => write!(f, "{value:.1}"),
            Self::Median(value) => write!(f, "{value:.0}"),
        }
    }
}

struct Row {
    labels: Vec<String>,
    /// The values of each round.
    rounds: Vec<Vec<Value>>,
}

impl Row {
    fn texts(&self) -> Vec<String> {
        let combine = |column| Value::combine(self.rounds.iter().map(|values| values[column]));
        let values = (0..self.rounds[0].len()).map(|column| combine(column).to_string());
        let labels = self.labels.iter().cloned();
        labels
            .chain(values)
            .chain([self.rounds.len().to_string()])
            .collect()
    }
}

struct Table {
    title: String,
    headers: Vec<String>,
    rows: Vec<Row>,
}

pub(crate) struct Tables {
    start: Instant,
    tables: Vec<Table>,
    notes: Vec<String>,
}

impl Tables {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            tables: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub(crate) fn progress(&self, text: impl fmt::Display) {
        eprintln!("[{:4} s] {text}", self.start.elapsed().as_secs());
    }

    /// Records a timeout or a failure, which is printed below the tables.
    pub(crate) fn note(&mut self, note: String) {
        self.progress(format_args!("  {note}"));
        self.notes.push(note);
    }

    /// Adds the results of one round to the row with these `labels`. All calls with one title must
    /// pass the same columns.
    pub(crate) fn add(&mut self, title: &str, labels: &[Label], cells: &[Cell]) {
        let summary = cells.iter().map(|(name, value)| format!("{name} {value}"));
        let summary = Vec::from_iter(summary).join(", ");
        self.progress(format_args!("  {title}: {summary}"));
        let (mut headers, labels): (Vec<_>, Vec<_>) = labels.iter().cloned().unzip();
        headers.extend(cells.iter().map(|(header, _)| *header).chain(["Rounds"]));
        let table = Table {
            title: title.to_owned(),
            headers: headers.into_iter().map(str::to_owned).collect(),
            rows: Vec::new(),
        };
        let table = find_or_push(&mut self.tables, table, |a, b| a.title == b.title);
        let rounds = Vec::new();
        let row = find_or_push(&mut table.rows, Row { labels, rounds }, |a, b| {
            a.labels == b.labels
        });
        row.rounds.push(cells.iter().map(|cell| cell.1).collect());
    }
}

/// Returns the item that matches `new`, which is appended if there is none.
fn find_or_push<T>(items: &mut Vec<T>, new: T, matches: fn(&T, &T) -> bool) -> &mut T {
    let index = items.iter().position(|item| matches(item, &new));
    let index = index.unwrap_or_else(|| {
        items.push(new);
        items.len() - 1
    });
    &mut items[index]
}

impl fmt::Display for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for table in &self.tables {
            write!(f, "\n{table}")?;
        }
        for note in &self.notes {
            writeln!(f, "\nNote: {note}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = Vec::from_iter(self.rows.iter().map(Row::texts));
        let width = |(column, header): (usize, &String)| {
            let widths = rows.iter().map(|row| row[column].len());
            widths.fold(header.len(), usize::max)
        };
        let widths = Vec::from_iter(self.headers.iter().enumerate().map(width));
        // The first column is aligned left, and the numbers are aligned right.
        let mut rule = Vec::from_iter(widths.iter().map(|width| "-".repeat(width - 1) + ":"));
        rule[0] = "-".repeat(widths[0]);
        writeln!(f, "{}\n", self.title)?;
        for row in [&self.headers, &rule].into_iter().chain(&rows) {
            write!(f, "| {:1$} |", row[0], widths[0])?;
            for (value, &width) in row.iter().zip(&widths).skip(1) {
                write!(f, " {value:>width$} |")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
