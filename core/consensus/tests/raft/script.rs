//! Parses, runs, checks and rewrites script files.

use std::fmt::Write as _;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

use smalti_consensus::config::Config;

use crate::raft::commands::Interpreter;

/// Commands and their expected trace.
struct Block {
    /// The comments, blank lines and commands, verbatim.
    head: Vec<String>,
    /// The expected trace, or `None` for trailing lines without commands.
    expected: Option<String>,
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/raft/scripts")
}

/// Returns the names of all scripts, in the form `subject/name`.
pub(crate) fn names() -> Vec<String> {
    let subjects = entries(&folder());
    let of_subject = |subject: PathBuf| {
        let scripts = entries(&subject).into_iter();
        scripts.map(move |script| format!("{}/{}", stem(&subject), stem(&script)))
    };
    subjects.into_iter().flat_map(of_subject).collect()
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder of scripts can be read");
    let paths = entries.map(|entry| entry.expect("its entries can be read").path());
    // The Finder of macOS adds a hidden file to each folder that it shows.
    paths.filter(|path| !stem(path).starts_with('.')).collect()
}

fn stem(path: &Path) -> String {
    let stem = path.file_stem().expect("an entry has a name");
    stem.to_string_lossy().into_owned()
}

fn parse(text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    let mut head = Vec::new();
    while let Some(line) = lines.next() {
        if line != "----" {
            head.push(line.to_owned());
            continue;
        }
        let mut expected = String::new();
        for line in lines.by_ref().take_while(|line| !line.is_empty()) {
            expected.push_str(line);
            expected.push('\n');
        }
        blocks.push(Block {
            head: std::mem::take(&mut head),
            expected: Some(expected),
        });
    }
    let is_command = |line: &String| !line.is_empty() && !line.starts_with('#');
    assert!(
        !head.iter().any(is_command),
        "commands are not followed by `----`: {head:?}"
    );
    blocks.push(Block {
        head,
        expected: None,
    });
    blocks
}

/// The result of running a script.
pub(crate) struct Run {
    /// A diff for each block whose trace differs from the expected one.
    pub(crate) differences: Vec<String>,
    rewritten: String,
}

/// Runs a script on members configured by `config`.
///
/// # Panics
///
/// Panics if a command is invalid or a safety invariant is violated.
pub(crate) fn run(name: &str, config: Config) -> Run {
    let path = folder().join(format!("{name}.txt"));
    let text = fs::read_to_string(&path).expect("the script can be read");
    let mut cluster = Interpreter::new(config);
    let mut run = Run {
        differences: Vec::new(),
        rewritten: String::new(),
    };
    let mut line_number = 0;
    for block in parse(&text) {
        for line in &block.head {
            line_number += 1;
            run.rewritten.push_str(line);
            run.rewritten.push('\n');
            if !line.is_empty() && !line.starts_with('#') {
                let done = catch_unwind(AssertUnwindSafe(|| cluster.command(line)));
                let location = format!("{name}.txt:{line_number}: {line}");
                match done {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        panic!("{location}: {error}, after\n{}", cluster.take_trace())
                    }
                    Err(broken) => {
                        println!(
                            "{location}: invariant violated after\n{}",
                            cluster.take_trace()
                        );
                        resume_unwind(broken);
                    }
                }
            }
        }
        let Some(expected) = block.expected else {
            continue;
        };
        let actual = cluster.take_trace();
        if actual != expected {
            let difference = difference(&expected, &actual);
            let head = block.head.join("\n");
            run.differences
                .push(format!("{name}.txt:{line_number}:\n{head}\n{difference}"));
        }
        line_number += 2 + expected.lines().count();
        run.rewritten.push_str("----\n");
        run.rewritten.push_str(&actual);
        run.rewritten.push('\n');
    }
    while run.rewritten.ends_with("\n\n") {
        run.rewritten.pop();
    }
    run
}

/// Returns a diff of the lines from the first to the last difference.
fn difference(expected: &str, actual: &str) -> String {
    let expected: Vec<_> = expected.lines().collect();
    let actual: Vec<_> = actual.lines().collect();
    let same = |(one, other): &(&&str, &&str)| one == other;
    let head = expected.iter().zip(&actual).take_while(same).count();
    let left = &expected[head..];
    let right = &actual[head..];
    let tail = left.iter().rev().zip(right.iter().rev());
    let tail = tail.take_while(same).count();
    let mut text = String::new();
    let sides = [
        (' ', &expected[head.saturating_sub(2)..head]),
        ('-', &left[..left.len() - tail]),
        ('+', &right[..right.len() - tail]),
    ];
    for (sign, lines) in sides {
        for line in lines {
            writeln!(text, "{sign} {line}").expect("writing to a string cannot fail");
        }
    }
    text
}

/// Fails if a script's trace differs from the expected one. Rewrites the file instead if
/// `SMALTI_REWRITE` is set.
pub(crate) fn check(name: &str) {
    let run = run(name, Config::default());
    if std::env::var_os("SMALTI_REWRITE").is_some() {
        let path = folder().join(format!("{name}.txt"));
        fs::write(path, &run.rewritten).expect("the script can be written");
    } else {
        assert!(
            run.differences.is_empty(),
            "the trace differs (`-` expected, `+` found):\n{}",
            run.differences.join("\n")
        );
    }
}
