//! Copies each Rust block of the book that has a loop to `OUT_DIR/PAGE-FUNCTION.rs`, without its
//! hidden lines, and lists these names in the variable `BOOK_LOOPS`.

use std::error::Error;
use std::fs;
use std::path::PathBuf;

const BOOK: &str = "../../docs/src";

/// The pages whose loops are the tests of a simulation, and not code for production.
const TESTS: [&str; 1] = ["tutorial"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={BOOK}");
    let directory = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut names = Vec::new();
    for entry in fs::read_dir(BOOK)? {
        let entry = entry?;
        let file = entry.file_name().to_string_lossy().into_owned();
        let Some(page) = file.strip_suffix(".md").filter(|it| !TESTS.contains(it)) else {
            continue;
        };
        for block in fs::read_to_string(entry.path())?.split("\n```rust").skip(1) {
            let lines = block.lines().skip(1).take_while(|line| *line != "```");
            let lines: Vec<&str> = lines
                .filter(|it| *it != "#" && !it.starts_with("# "))
                .collect();
            let code = lines.join("\n");
            if let Some(function) = looping_function(&lines)
                && !code.contains("smalti_sim")
            {
                fs::write(directory.join(format!("{page}-{function}.rs")), code)?;
                names.push(format!("{page}-{function}"));
            }
        }
    }
    println!("cargo::rustc-env=BOOK_LOOPS={}", names.join(" "));
    Ok(())
}

/// Returns the name of the function that contains the first loop.
fn looping_function<'a>(lines: &[&'a str]) -> Option<&'a str> {
    let is_loop = |line: &&str| {
        ["loop {", "while "]
            .iter()
            .any(|it| line.trim().starts_with(it))
    };
    let before = &lines[..lines.iter().position(is_loop)?];
    let (_, signature) = before
        .iter()
        .rev()
        .find_map(|line| line.split_once("fn "))?;
    signature.split(['(', '<']).next()
}
