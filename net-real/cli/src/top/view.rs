//! The display of `smalti top` and its key bindings.

use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Row, Table, TableState};

use crate::inspect::table::{
    FUNCTION_COLUMNS, LOG_COLUMNS, MEMBER_COLUMNS, PEER_COLUMNS, STREAM_COLUMNS, function_row,
    log_rows, member_row, peer_row, stream_row,
};
use crate::observer::Report;

/// The maximum number of lines for problems. Further problems are only counted.
const PROBLEMS_MAX: usize = 4;

/// The action to take after a key press.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyOutcome {
    Continue,
    Quit,
}

/// The kind of item that the table lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tab {
    Groups,
    Logs,
    Streams,
    Functions,
    Peers,
}

/// The state of the display.
pub(super) struct View {
    network: String,
    report: Option<Report>,
    tab: Tab,
    /// The index of the sort column, and whether the order is descending.
    sort: (usize, bool),
    /// The text that a row must contain to be shown.
    filter: String,
    is_typing: bool,
    /// If set, only rows whose first cell equals this value are shown.
    followed: Option<String>,
    selected: TableState,
}

impl View {
    pub(super) fn new(network: String) -> Self {
        Self {
            network,
            report: None,
            tab: Tab::Groups,
            sort: (0, false),
            filter: String::new(),
            is_typing: false,
            followed: None,
            selected: TableState::default(),
        }
    }

    pub(super) fn show(&mut self, report: Report) {
        self.report = Some(report);
    }

    /// Returns whether the latest report, if any, has no problems.
    pub(super) fn is_healthy(&self) -> bool {
        let report = self.report.as_ref();
        report.is_none_or(|report| report.problems.is_empty())
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> KeyOutcome {
        if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) {
            return KeyOutcome::Quit;
        }
        if self.is_typing {
            match key.code {
                KeyCode::Char(char) => self.filter.push(char),
                KeyCode::Backspace => drop(self.filter.pop()),
                KeyCode::Esc => {
                    self.filter.clear();
                    self.is_typing = false;
                }
                KeyCode::Enter => self.is_typing = false,
                _ => {}
            }
            return KeyOutcome::Continue;
        }
        match key.code {
            KeyCode::Char('q') => return KeyOutcome::Quit,
            KeyCode::Char('g') => self.switch_to(Tab::Groups),
            KeyCode::Char('l') => self.switch_to(Tab::Logs),
            KeyCode::Char('s') => self.switch_to(Tab::Streams),
            KeyCode::Char('f') => self.switch_to(Tab::Functions),
            KeyCode::Char('p') => self.switch_to(Tab::Peers),
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Char('o') => {
                let next = (self.sort.0 + 1) % self.columns().len();
                self.sort = (next, false);
            }
            KeyCode::Char('r') => self.sort.1 = !self.sort.1,
            KeyCode::Down => self.selected.select_next(),
            KeyCode::Up => self.selected.select_previous(),
            KeyCode::Enter => {
                let rows = self.rows();
                let row = self.selected.selected().and_then(|at| rows.get(at));
                self.followed = row.map(|row| row[0].clone());
                self.selected.select(None);
            }
            KeyCode::Esc => {
                self.followed = None;
                self.filter.clear();
            }
            _ => {}
        }
        KeyOutcome::Continue
    }

    fn switch_to(&mut self, tab: Tab) {
        self.tab = tab;
        self.sort = (0, false);
        self.followed = None;
        self.selected.select(None);
    }

    const fn columns(&self) -> &'static [&'static str] {
        match self.tab {
            Tab::Groups => &MEMBER_COLUMNS,
            Tab::Logs => &LOG_COLUMNS,
            Tab::Streams => &STREAM_COLUMNS,
            Tab::Functions => &FUNCTION_COLUMNS,
            Tab::Peers => &PEER_COLUMNS,
        }
    }

    /// Returns the visible rows in display order.
    fn rows(&self) -> Vec<Vec<String>> {
        let Some(report) = &self.report else {
            return Vec::new();
        };
        let mut rows: Vec<Vec<String>> = match self.tab {
            Tab::Groups => {
                let groups = report.groups.iter();
                let members = groups.flat_map(|group| {
                    let members = group.members.iter();
                    members.map(|member| member_row(group, member).to_vec())
                });
                members.collect()
            }
            Tab::Logs => report
                .groups
                .iter()
                .flat_map(log_rows)
                .map(Vec::from)
                .collect(),
            Tab::Streams => report
                .streams
                .iter()
                .map(|it| stream_row(it).into())
                .collect(),
            Tab::Functions => report
                .functions
                .iter()
                .map(|it| function_row(it).into())
                .collect(),
            Tab::Peers => report.peers.iter().map(|it| peer_row(it).into()).collect(),
        };
        let is_followed = |row: &[String]| self.followed.as_ref().is_none_or(|it| *it == row[0]);
        let has_text = |row: &[String]| row.iter().any(|cell| cell.contains(&self.filter));
        rows.retain(|row| is_followed(row) && has_text(row));
        let (column, is_reversed) = self.sort;
        // The first column is never sorted numerically, because an id may consist only of decimal
        // digits.
        let is_numeric = column > 0 && rows.iter().all(|row| number(&row[column]).is_some());
        rows.sort_by(|one, other| {
            let (one, other) = (&one[column], &other[column]);
            let order = match is_numeric {
                true => number(one).cmp(&number(other)),
                false => one.cmp(other),
            };
            if is_reversed { order.reverse() } else { order }
        });
        rows
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let problems = self.problems();
        let heights = [
            Constraint::Length(1),
            Constraint::Length(problems.len() as u16),
            Constraint::Length(1),
            Constraint::Min(1),
            Constraint::Length(1),
        ];
        let [title, problems_area, _, table, help] = Layout::vertical(heights).areas(frame.area());
        frame.render_widget(self.title(), title);
        frame.render_widget(Paragraph::new(problems).fg(Color::Red), problems_area);
        self.draw_table(frame, table);
        let keys = match self.is_typing {
            true => format!("/{}_   Enter keeps the filter, Esc clears it", self.filter),
            false => "g groups  l logs  s streams  f functions  p peers  / filter  o sort  q quit"
                .to_owned(),
        };
        frame.render_widget(Line::from(keys).dim(), help);
    }

    fn title(&self) -> Line<'_> {
        let Some(report) = &self.report else {
            return Line::from(format!("smalti top  {}  loading...", self.network));
        };
        let peers = match report.peers.len() {
            1 => "1 peer".to_owned(),
            count => format!("{count} peers"),
        };
        let mut title = format!("smalti top  {}  {peers}", self.network);
        if let Some(followed) = &self.followed {
            title.push_str(&format!("  only {followed}"));
        }
        if !self.filter.is_empty() {
            title.push_str(&format!("  with '{}'", self.filter));
        }
        match report.problems.len() {
            0 => Line::from(vec![title.bold(), "  no problems".fg(Color::Green)]),
            1 => Line::from(vec![title.bold(), "  1 problem".fg(Color::Red)]),
            count => Line::from(vec![
                title.bold(),
                format!("  {count} problems").fg(Color::Red),
            ]),
        }
    }

    fn problems(&self) -> Vec<Line<'static>> {
        let problems = self.report.iter().flat_map(|report| &report.problems);
        let mut lines: Vec<_> = problems
            .map(|problem| Line::from(problem.clone()))
            .collect();
        if lines.len() > PROBLEMS_MAX {
            let more = lines.split_off(PROBLEMS_MAX - 1).len();
            lines.push(Line::from(format!(
                "and {more} more: smalti inspect lists all"
            )));
        }
        lines
    }

    fn draw_table(&mut self, frame: &mut Frame<'_>, area: Rect) {
        let (columns, rows) = (self.columns(), self.rows());
        let width = |column: usize| {
            let cells = rows.iter().map(|row| row[column].chars().count());
            cells.chain([columns[column].len()]).max().unwrap_or(0) as u16
        };
        // The last column takes the remaining width.
        let last = columns.len() - 1;
        let widths: Vec<Constraint> = (0..last)
            .map(|column| Constraint::Length(width(column)))
            .chain([Constraint::Min(10)])
            .collect();
        let (sorted, is_reversed) = self.sort;
        let header = columns
            .iter()
            .enumerate()
            .map(|(at, name)| match at == sorted {
                true if is_reversed => format!("{name}^"),
                _ => (*name).to_owned(),
            });
        let header = Row::new(header).style(Style::new().bold());
        let table = Table::new(rows.into_iter().map(Row::new), widths)
            .header(header)
            .column_spacing(2)
            .row_highlight_style(Style::new().reversed());
        frame.render_stateful_widget(table, area, &mut self.selected);
    }
}

/// Parses a cell as a number or duration, multiplied by 1,000. An unknown value (`-`) is zero.
/// Returns `None` if the cell is not numeric.
fn number(cell: &str) -> Option<u64> {
    if cell == "-" {
        return Some(0);
    }
    let seconds = |part: &str| {
        let (number, unit) = part.split_at(part.len().checked_sub(1)?);
        let unit = match unit {
            "d" => 86_400,
            "h" => 3_600,
            "m" => 60,
            "s" => 1,
            _ => return None,
        };
        Some(number.parse::<u64>().ok()? * unit * 1_000)
    };
    if let Some(duration) = cell.split(' ').map(seconds).sum::<Option<u64>>() {
        return Some(duration);
    }
    let number: f64 = cell.split(' ').next()?.parse().ok()?;
    Some((number * 1_000.0) as u64)
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use smalti::{GroupId, PeerId};

    use super::*;
    use crate::observer::{Group, Member};

    fn report(behind: &[(&str, u64)]) -> Report {
        let group = |(name, behind): &(&str, u64)| Group {
            id: GroupId::from(*name),
            name: (*name).to_owned(),
            leader: None,
            term: 1,
            committed: 9,
            voters: Vec::new(),
            missing: None,
            collection: None,
            log: None,
            retention: smalti::logs::Retention::default(),
            tolerates: 0,
            generation: None,
            discarded: 0,
            replicas: 3,
            under_replicated: false,
            leases: None,
            members: vec![Member {
                stranded: false,
                passive: false,
                conflict: None,
                peer: PeerId::from_bytes([1; 32]),
                role: "leader",
                online: true,
                behind: *behind,
                unavailable: None,
            }],
        };
        Report {
            network: String::new(),
            name: "market".to_owned(),
            settled: true,
            problems: (0..6).map(|nth| format!("problem {nth}")).collect(),
            peers: Vec::new(),
            streams: Vec::new(),
            functions: Vec::new(),
            groups: behind.iter().map(group).collect(),
        }
    }

    fn view(behind: &[(&str, u64)]) -> View {
        let mut view = View::new("market".to_owned());
        view.show(report(behind));
        view
    }

    fn press(view: &mut View, keys: &str) {
        for key in keys.chars() {
            let code = match key {
                '\n' => KeyCode::Enter,
                '\u{1b}' => KeyCode::Esc,
                'v' => KeyCode::Down,
                key => KeyCode::Char(key),
            };
            assert_eq!(view.press(code.into()), KeyOutcome::Continue);
        }
    }

    fn names(view: &View) -> Vec<String> {
        view.rows().iter().map(|row| row[0].clone()).collect()
    }

    #[test]
    fn rows_are_sorted_filtered_and_followed() {
        let mut view = view(&[("b", 10), ("a", 9), ("ab", 100)]);
        assert_eq!(names(&view), ["a", "ab", "b"]);
        // Sort numerically by `BEHIND`, and then reverse the order.
        press(&mut view, "ooooo");
        assert_eq!(names(&view), ["a", "b", "ab"]);
        press(&mut view, "r");
        assert_eq!(names(&view), ["ab", "b", "a"]);
        press(&mut view, "/b\n");
        assert_eq!(names(&view), ["ab", "b"]);
        press(&mut view, "vv\n");
        assert_eq!(names(&view), ["b"]);
        press(&mut view, "\u{1b}");
        assert_eq!(names(&view).len(), 3);
        assert_eq!(view.press(KeyCode::Char('q').into()), KeyOutcome::Quit);
    }

    #[test]
    fn cells_are_compared_numerically() {
        let rising = ["-", "45s", "10m 5s", "2d 1h"];
        assert!(rising.map(number).is_sorted(), "{:?}", rising.map(number));
        assert!(number("9.500 ms") < number("10.000 ms"));
        assert_eq!(number("red"), None);
    }

    #[test]
    fn display_fits_in_eighty_columns() {
        let mut view = view(&[("prices", 3)]);
        let mut terminal = Terminal::new(TestBackend::new(80, 10)).unwrap();
        terminal.draw(|frame| view.draw(frame)).unwrap();
        let expected = "\
smalti top  market  0 peers  6 problems
problem 0
problem 1
problem 2
and 3 more: smalti inspect lists all

GROUP   PEER        ROLE    TERM  COMMITTED  BEHIND  STATE
prices  0101010101  leader  1     9          3       online

g groups  l logs  s streams  f functions  p peers  / filter  o sort  q quit
";
        let cells = terminal.backend().buffer().content();
        let lines = cells.chunks(80).map(|line| {
            let line: String = line.iter().map(ratatui::buffer::Cell::symbol).collect();
            format!("{}\n", line.trim_end())
        });
        assert_eq!(lines.collect::<String>(), expected);
    }
}
