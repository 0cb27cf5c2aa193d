//! Collects the results as Markdown tables, and prints the progress to standard error.

use std::fmt;
use std::time::Instant;

/// The header of a column and a value.
pub(crate) type Cell = (&'static str, String);

struct Table {
    title: String,
    /// The first row contains the headers.
    rows: Vec<Vec<String>>,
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

    /// Appends a row of `labels` and `values` to a table, which is created if necessary.
    pub(crate) fn add(&mut self, title: &str, labels: &[Cell], values: &[Cell]) {
        let summary = values.iter().map(|(name, value)| format!("{name} {value}"));
        let summary = Vec::from_iter(summary).join(", ");
        self.progress(format_args!("  {title}: {summary}"));
        let cells = labels.iter().chain(values);
        let cells = cells.map(|(header, value)| ((*header).to_owned(), value.clone()));
        let (headers, row) = cells.unzip();
        match self.tables.iter_mut().find(|table| table.title == title) {
            Some(table) => table.rows.push(row),
            None => self.tables.push(Table {
                title: title.to_owned(),
                rows: vec![headers, row],
            }),
        }
    }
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
        let width = |column: usize| {
            self.rows
                .iter()
                .fold(0, |it, row| row[column].len().max(it))
        };
        let widths = Vec::from_iter((0..self.rows[0].len()).map(width));
        // The first column is aligned left, and the numbers are aligned right.
        let mut rule = Vec::from_iter(widths.iter().map(|width| "-".repeat(width - 1) + ":"));
        rule[0] = "-".repeat(widths[0]);
        writeln!(f, "{}\n", self.title)?;
        for row in [&self.rows[0], &rule].into_iter().chain(&self.rows[1..]) {
            write!(f, "| {:1$} |", row[0], widths[0])?;
            for (value, &width) in row.iter().zip(&widths).skip(1) {
                write!(f, " {value:>width$} |")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
