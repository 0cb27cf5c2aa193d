//! What a run has done, as a page to look at: a column for each host, time from top to bottom.

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;

use crate::cluster::Fields;
use crate::names::Names;
use crate::{Simulation, SimulationError};

/// So many lines a page has at most: the last ones of a run.
const LINES_MAX: usize = 20_000;

/// A line of a log.
#[derive(Debug, PartialEq, Eq)]
struct Line {
    time: String,
    /// Empty where it is of no host.
    host: String,
    level: String,
    /// Where in the source it was written.
    target: String,
    text: String,
}

/// What the nodes log of the host's part in a group, which says much to whoever reads the page.
const LEADS: &str = "this node leads";

impl Line {
    /// Whether it is of the node's own work, which the page shows on demand.
    fn is_detail(&self) -> bool {
        let is_runtime = self.target.starts_with("smalti_core");
        is_runtime && ["debug", "trace"].contains(&&*self.level) && !self.text.starts_with(LEADS)
    }
}

/// Runs a simulation once more, and writes what it logs to the page `name` in `folder`. Gives how the run failed, and where the page is.
pub(crate) fn write(
    simulation: &Simulation,
    filter: &str,
    folder: &Path,
    name: &str,
) -> (Option<SimulationError>, io::Result<PathBuf>) {
    let lines = Lines::default();
    let written = lines.clone();
    let log = tracing_subscriber::fmt()
        .with_timer(Fields)
        .with_env_filter(crate::cluster::log_filter(filter))
        .with_ansi(false)
        .with_writer(move || written.clone())
        .finish();
    let result = tracing::subscriber::with_default(log, || simulation.run());
    let names = simulation.names();
    let lines = lines.take(&names);
    let path = folder.join(format!("{name}.html"));
    let page = page(name, &simulation.host_names(), &lines);
    let written = std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&path, page));
    (result.err(), written.map(|()| path))
}

/// Keeps a log.
#[derive(Clone, Debug, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Lines {
    fn take(&self, names: &Names) -> Vec<Line> {
        let mut lines = self.0.lock().ignore_poison();
        let first = lines.len().saturating_sub(LINES_MAX);
        let last = lines.drain(..).skip(first);
        last.filter_map(|line| parse(&names.put_into(&line)))
            .collect()
    }
}

impl io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut lines = self.0.lock().ignore_poison();
        lines.push(String::from_utf8_lossy(line).into_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads what [`Fields`] has written.
fn parse(line: &str) -> Option<Line> {
    let mut fields = line.splitn(3, '\t');
    let (time, host, rest) = (fields.next()?, fields.next()?, fields.next()?);
    let (level, rest) = rest.trim().split_once(' ')?;
    let (target, text) = rest.trim().split_once(": ")?;
    Some(Line {
        time: time.to_owned(),
        host: host.to_owned(),
        level: level.to_lowercase(),
        target: target.to_owned(),
        text: text.trim().to_owned(),
    })
}

const STYLE: &str = "body{font:13px system-ui,sans-serif;margin:1rem;color:#222;background:#fff}\
table{border-collapse:collapse}th{position:sticky;top:0;background:#fff;text-align:left}\
td,th{padding:.2rem .6rem;border-bottom:1px solid #eee;vertical-align:top;max-width:28rem}\
td:first-child{font-variant-numeric:tabular-nums;color:#777;text-align:right;white-space:nowrap}\
body:not(:has(#details:checked)) .detail{display:none}\
.all{background:#fff3d6;font-weight:600}.warn{color:#a15c00}.error{color:#b00020}.trace,.debug{color:#555}";

/// The page.
fn page(title: &str, hosts: &[String], lines: &[Line]) -> String {
    let title = escaped(title);
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title><style>{STYLE}</style>\
         <h1>{title}</h1><p><label><input type=\"checkbox\" id=\"details\"> with what the nodes log of their own work</label></p>\
         <table><tr><th>seconds</th>"
    );
    for host in hosts {
        page += &format!("<th>{}</th>", escaped(host));
    }
    page += "</tr>\n";
    for line in lines {
        let (time, text) = (escaped(&line.time), escaped(&line.text));
        // Writing to a string does not fail.
        let _ = match hosts.iter().position(|host| *host == line.host) {
            Some(column) => {
                let (before, after) = ("<td></td>".repeat(column), hosts.len() - column - 1);
                let after = "<td></td>".repeat(after);
                let level = escaped(&line.level);
                let detail = if line.is_detail() {
                    " class=\"detail\""
                } else {
                    ""
                };
                writeln!(
                    page,
                    "<tr{detail}><td>{time}</td>{before}<td class=\"{level}\">{text}</td>{after}</tr>"
                )
            }
            None => writeln!(
                page,
                "<tr class=\"all\"><td>{time}</td><td colspan=\"{}\">{text}</td></tr>",
                hosts.len().max(1)
            ),
        };
    }
    page + "</table></html>\n"
}

fn escaped(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_in_the_column_of_its_host() {
        let lines: Vec<Line> = [
            "1.500\tbob\t DEBUG smalti_core::groups::worker: this node leads the group term=1\n",
            "1.600\tbob\t DEBUG smalti_core::groups::switchboard: bonded\n",
            "2.000\t\t INFO smalti_sim::cluster::running: fault: partition ann | bob\n",
            "2.100\tann\t WARN bank: <b> \"is gone\"\n",
        ]
        .into_iter()
        .filter_map(parse)
        .collect();
        let page = page("a & b", &["ann".to_owned(), "bob".to_owned()], &lines);
        for part in [
            "<title>a &amp; b</title>",
            "<tr><td>1.500</td><td></td><td class=\"debug\">this node leads the group term=1</td></tr>",
            "<tr class=\"detail\"><td>1.600</td><td></td><td class=\"debug\">bonded</td></tr>",
            "<tr class=\"all\"><td>2.000</td><td colspan=\"2\">fault: partition ann | bob</td></tr>",
            "<td class=\"warn\">&lt;b&gt; &quot;is gone&quot;</td><td></td></tr>",
        ] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
    }
}
