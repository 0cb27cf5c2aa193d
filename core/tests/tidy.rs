//! Repository-wide checks that neither the compiler nor Clippy performs.

#[path = "tidy/groups.rs"]
mod groups;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};
use std::process::Command;

/// The maximum number of lines of a source file, without comments and unit tests.
const LINES_MAX: usize = 800;

/// The ends of the paths of directories with generated contents.
const GENERATED: [&str; 6] = [
    ".git",
    "target",
    "corpus",
    "fuzz/artifacts",
    "coverage",
    "book",
];

/// The suffixes of source file names.
const SOURCES: [&str; 5] = [".rs", ".toml", ".md", ".sh", ".ci/run"];

/// The folders in `core` that hold the sans-IO crates.
const PROTOCOL_CRATES: [&str; 5] = ["base", "discovery", "messaging", "consensus", "collections"];

#[derive(Clone)]
struct File {
    /// The path relative to the workspace root.
    path: String,
    text: String,
}

fn root() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = package
        .parent()
        .expect("the package should be inside the workspace");
    root.to_owned()
}

/// Returns the paths of all files under `folder`, relative to the root and with forward slashes.
fn paths(folder: &str) -> Vec<String> {
    let root = root();
    let mut folders = vec![root.join(folder)];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the directory should be readable") {
            let file = entry
                .expect("the directory entry should be readable")
                .path();
            let name = file.file_name().expect("the entry should have a name");
            let name = name.to_string_lossy();
            let is_generated = GENERATED.iter().any(|end| file.ends_with(end));
            if file.is_dir() && !is_generated && !name.starts_with("target-") {
                folders.push(file);
                continue;
            }
            let path = file
                .strip_prefix(&root)
                .expect("the path should be under the root");
            if file.is_file() {
                found.push(path.to_string_lossy().replace(MAIN_SEPARATOR, "/"));
            }
        }
    }
    found
}

/// Returns all files under `folder` whose paths end with one of `endings`.
fn files(folder: &str, endings: &[&str]) -> Vec<File> {
    let mut found = Vec::new();
    for path in paths(folder) {
        if endings.iter().any(|ending| path.ends_with(ending)) {
            let text = fs::read_to_string(root().join(&path));
            let text = text.expect("a source file should be UTF-8");
            found.push(File { path, text });
        }
    }
    assert!(
        !found.is_empty(),
        "no file in {folder} ends with {endings:?}"
    );
    found
}

/// Returns the lines that contain one of `words`, excluding comments.
fn lines_with(files: &[File], words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for File { path, text } in files {
        for (i, line) in text.lines().enumerate() {
            let is_comment = line.trim_start().starts_with("//");
            if !is_comment && words.iter().any(|word| line.contains(word)) {
                found.push(format!("{path}:{}: {}", i + 1, line.trim()));
            }
        }
    }
    found
}

#[test]
fn protocol_crates_depend_on_no_async_runtime() {
    let mut tree = Command::new(env!("CARGO"));
    tree.args([
        "tree",
        "--locked",
        "--edges=normal",
        "--prefix=none",
        "--all-features",
    ]);
    tree.args(PROTOCOL_CRATES.map(|name| format!("--package=smalti-{name}")));
    let output = tree
        .current_dir(root())
        .output()
        .expect("cargo should start");
    let crates = String::from_utf8_lossy(&output.stdout);
    assert!(crates.contains("postcard"), "cargo tree failed: {output:?}");
    let is_async = |name: &&str| name.starts_with("tokio") || name.starts_with("futures");
    assert_eq!(crates.lines().filter(is_async).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn protocol_crates_contain_no_async_code() {
    for name in PROTOCOL_CRATES {
        let sources = files(&format!("core/{name}/src"), &[".rs"]);
        let mut lines = lines_with(&sources, &["async ", "std::thread"]);
        // A test needs a thread to limit the size of its stack.
        lines.retain(|line| !(line.contains("/tests/") && line.contains(".stack_size(")));
        assert_eq!(lines, [""; 0]);
    }
}

#[test]
fn modules_of_core_import_only_from_lower_layers() {
    const LAYERS: [&[&str]; 14] = [
        &["error", "internal"],
        &["network"],
        &["admin", "monitoring"],
        &["leases", "logs"],
        &["collections"],
        &["groups"],
        &["streams", "functions"],
        &["tickets", "relays"],
        &["discovery"],
        &["files"],
        &["connections", "store"],
        &["meters"],
        &["task", "watch", "select"],
        &["runtime"],
    ];
    let mut upward = Vec::new();
    for (layer, modules) in LAYERS.iter().enumerate() {
        let folders = modules
            .iter()
            .map(|module| (module, format!("core/src/{module}")));
        for (module, folder) in folders.filter(|(_, folder)| root().join(folder).is_dir()) {
            let forbidden = LAYERS[..=layer].concat().into_iter();
            let forbidden =
                forbidden.filter(|other| other != module && root_module(other) != *module);
            let paths: Vec<String> = forbidden.map(|other| format!("crate::{other}::")).collect();
            let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
            let mut sources = files(&folder, &[".rs"]);
            sources.retain(|file| !file.path.contains("tests"));
            for file in &mut sources {
                let code = file.text.find("#[cfg(test)]\nmod tests {");
                file.text.truncate(code.unwrap_or(file.text.len()));
            }
            // A public module may re-export the types that belong in its documentation.
            let lines = lines_with(&sources, &paths).into_iter();
            upward.extend(lines.filter(|line| !line.contains(": pub use ")));
        }
    }
    assert_eq!(upward, [""; 0]);
}

/// Returns the module that defines `name`, which the crate root may re-export.
fn root_module(name: &str) -> &str {
    match name {
        "watch" | "select" => "task",
        other => other,
    }
}

const CONSENSUS: &str = "core/consensus/src";

/// Returns `text` without its comment lines.
fn code_of(text: &str) -> String {
    let lines = text.lines();
    let code = lines.filter(|line| !line.trim_start().starts_with("//"));
    code.collect::<Vec<_>>().join("\n")
}

/// Splits `text` into identifiers.
fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|it: char| !it.is_alphanumeric() && it != '_');
    words.filter(|word| !word.is_empty())
}

/// Returns the paths that `code` re-exports, each with its list of names.
fn reexports(code: &str) -> impl Iterator<Item = &str> {
    code.match_indices(" use ").filter_map(|(at, keyword)| {
        let visibility = code[..at].rsplit('\n').next()?.trim_start();
        let is_export = visibility == "pub" || visibility.starts_with("pub(");
        let path = code[at + keyword.len()..].split(';').next();
        path.filter(|_| is_export)
    })
}

/// Returns the module of the consensus crate that contains `path`, which is `lib` for the root.
fn consensus_module(path: &str) -> &str {
    let mut segments = identifiers(&path[CONSENSUS.len()..]);
    segments.next().expect("the file should have a name")
}

#[test]
fn folders_of_consensus_have_no_import_cycle() {
    let sources = files(CONSENSUS, &[".rs"]);
    let modules = BTreeSet::from_iter(sources.iter().map(|file| consensus_module(&file.path)));
    let mut imports = BTreeMap::<&str, BTreeSet<&str>>::new();
    for File { path, text } in &sources {
        let code = code_of(text);
        let module = consensus_module(path);
        // These re-exports would hide the module from which a name is imported.
        if module == "lib" {
            let has_import = identifiers(&code).any(|word| word == "use");
            assert!(!has_import, "{path} must not import or re-export anything");
        }
        for export in reexports(&code) {
            assert!(!export.contains('*'), "{path} re-exports the glob {export}");
            let is_foreign = export.starts_with("crate::") || export.starts_with("super::");
            assert!(
                !is_foreign,
                "{path} re-exports {export} from another module"
            );
        }
        // This many `super::` lead from the top level of the file to the crate's root.
        let depth =
            path[CONSENSUS.len()..].matches('/').count() - usize::from(path.ends_with("/mod.rs"));
        let to_root = format!("\nuse {}", "super::".repeat(depth));
        let code = code.replace(&to_root, "\nuse crate::");
        for rest in code.split("crate::").skip(1) {
            let tree = if rest.starts_with('{') {
                rest.split(';').next()
            } else {
                identifiers(rest).next()
            };
            let imported = identifiers(tree.unwrap_or_default()).filter_map(|it| modules.get(it));
            let others = imports.entry(module).or_default();
            others.extend(imported.filter(|it| **it != module));
        }
    }
    assert!(imports["group"].contains("raft"), "{imports:#?}");
    assert!(imports["backup"].contains("stored"), "{imports:#?}");
    // Remove the modules that import no remaining one. What is left contains a cycle.
    while let Some((&lowest, _)) = imports
        .iter()
        .find(|(_, others)| others.iter().all(|it| !imports.contains_key(it)))
    {
        imports.remove(lowest);
    }
    assert!(
        imports.is_empty(),
        "these modules have a cycle: {imports:#?}"
    );
}

#[test]
fn types_of_consensus_have_methods_in_at_most_four_files() {
    let sources = files(CONSENSUS, &[".rs"]);
    let mut files_of = BTreeMap::<&str, BTreeSet<&str>>::new();
    for File { path, text } in &sources {
        let lines = text.lines().map(str::trim_start);
        for line in lines.filter(|line| line.starts_with("impl ") || line.starts_with("impl<")) {
            let target = match line.split_once(" for ") {
                Some((_, target)) => Some(target),
                None => line
                    .strip_prefix("impl ")
                    .or_else(|| Some(line.split_once("> ")?.1)),
            };
            if let Some(name) = identifiers(target.unwrap_or_default()).next() {
                files_of.entry(name).or_default().insert(path);
            }
        }
    }
    files_of.retain(|_, files| files.len() > 4);
    // Each file of `raft` implements one section of the paper, on the same state.
    assert_eq!(Vec::from_iter(files_of.keys()), [&"Raft"], "{files_of:#?}");
}

/// The table at the top of the `raft` module maps each section of the paper to functions and test
/// scripts.
#[test]
fn raft_module_table_names_existing_functions_and_scripts() {
    let sources = files("core/consensus/src/raft", &[".rs"]);
    let map = sources
        .iter()
        .find(|file| file.path.ends_with("raft/mod.rs"));
    let map = map.expect("raft/mod.rs should exist");
    let rows = map.text.lines().filter(|line| line.starts_with("//! | "));
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split('|').collect()).collect();
    assert!(rows.len() > 10, "the table is missing");
    for row in &rows[2..] {
        for function in names(row[3]) {
            let definition = format!("fn {function}(");
            let exists = sources.iter().any(|file| file.text.contains(&definition));
            assert!(exists, "the table names {function}, which does not exist");
        }
        for script in names(row[4]) {
            let path = format!("core/consensus/tests/raft/scripts/{script}.txt");
            assert!(
                root().join(&path).is_file(),
                "the table names {path}, which does not exist"
            );
        }
    }
}

/// Returns the spans between backticks.
fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn core_touches_neither_files_nor_sockets_nor_the_process() {
    let mut core = files("core", &[".rs"]);
    // Only tests compile `tiers.rs`, which reads their tier from the environment.
    core.retain(|file| file.path.contains("/src/") && file.path != "core/base/src/tiers.rs");
    let std = ["std::fs", "std::process", "std::env"];
    let sockets = ["TcpStream", "TcpListener", "UdpSocket"];
    let tokio = ["tokio::net", "tokio::fs", "tokio::time", "tokio::runtime"];
    assert_eq!(
        lines_with(&core, &[&std[..], &sockets, &tokio].concat()),
        [""; 0]
    );
}

#[test]
fn no_unfinished_work_markers() {
    // The words are split, so that this file does not match them.
    let words = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("unimpl", "emented!("),
        concat!("to", "do!("),
        concat!("db", "g!("),
    ];
    for File { path, text } in files(".", &SOURCES) {
        for word in words {
            assert!(!text.contains(word), "{path} contains {word}");
        }
    }
}

/// Git on Windows limits a path to 260 characters, including the directory of the checkout.
#[test]
fn paths_are_short_enough_for_windows() {
    let mut paths = paths(".");
    paths.retain(|path| path.len() > 150);
    assert_eq!(paths, [""; 0]);
}

/// `.ci/run long` runs all ignored tests, so the attribute cannot disable a test that fails.
#[test]
fn tests_are_ignored_only_because_they_are_slow() {
    let attribute = concat!("#[", "ignore");
    let expected = format!(r#"{attribute} = "slow; runs in the long tier"]"#);
    let mut lines = lines_with(&files(".", &[".rs"]), &[attribute]);
    assert!(!lines.is_empty(), "the attributes should be found");
    lines.retain(|line| !line.ends_with(&expected));
    // The README's simulation must fail, which the step `readme_simulation` checks.
    lines.retain(|line| !(line.starts_with("examples/shop/") && line.contains("deliberately")));
    assert_eq!(lines, [""; 0]);
}

#[test]
fn no_registry_is_named() {
    let hosts = [concat!("crates", ".io"), concat!("docs", ".rs/")];
    for File { path, text } in files(".", &SOURCES) {
        for host in hosts {
            assert!(!text.contains(host), "{path} names {host}");
        }
    }
}

#[test]
fn source_files_are_within_the_line_limit() {
    let code = |text: &str| {
        let is_code = |line: &&str| *line != "#[cfg(test)]";
        let is_comment = |line: &str| line.trim_start().starts_with("//");
        let lines = text.lines().take_while(is_code);
        lines.filter(|line| !is_comment(line)).count()
    };
    let files = files(".", &[".rs"]);
    let long = files.iter().filter(|file| code(&file.text) > LINES_MAX);
    let long: Vec<_> = long.map(|file| &file.path).collect();
    assert_eq!(
        long, [""; 0],
        "split files that have more than {LINES_MAX} lines"
    );
}

#[test]
fn type_names_are_unique_within_a_crate() {
    const CONVENTIONAL: [&str; 5] = ["Config", "Error", "Event", "Input", "Output"];
    // Each entry is a file, and the names that it may share with another file.
    const EXEMPT: [(&str, &[&str]); 1] = [
        // Two versions of one application must use the same names.
        (
            "sim-tests/src/versions/old.rs",
            &["Count", "Ledger", "Note", "Op", "Tick"],
        ),
    ];
    let sources = files(".", &[".rs"]);
    let mut definitions = BTreeMap::<_, Vec<&str>>::new();
    for File { path, text } in &sources {
        for name in text.lines().filter_map(defined_type) {
            let is_exempt = EXEMPT
                .iter()
                .any(|(file, names)| path.ends_with(file) && names.contains(&name));
            if !is_exempt && !CONVENTIONAL.contains(&name) {
                let paths = definitions.entry((crate_of(path), name)).or_default();
                paths.push(path);
            }
        }
    }
    assert!(definitions.len() > 100, "the types should be found");
    definitions.retain(|_, paths| paths.len() > 1);
    assert!(
        definitions.is_empty(),
        "give these types distinct, descriptive names: {definitions:#?}"
    );
}

/// Returns the name of the module-level type or trait whose definition starts on `line`.
fn defined_type(line: &str) -> Option<&str> {
    let item = match line.strip_prefix("pub") {
        Some(rest) => rest.split_once(' ')?.1,
        None => line,
    };
    let (keyword, rest) = item.split_once(' ')?;
    let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
    let is_type = ["struct", "enum", "trait", "type"].contains(&keyword);
    is_type.then_some(name)
}

/// Returns a path that identifies the library, binary, test or benchmark that contains `path`.
fn crate_of(path: &str) -> PathBuf {
    let file = Path::new(path);
    let package = file
        .ancestors()
        .find(|folder| root().join(folder).join("Cargo.toml").is_file())
        .expect("a source file should be inside a package");
    let inside = file
        .strip_prefix(package)
        .expect("the file should be under its package");
    let depth = if inside.starts_with("src/bin") {
        3
    } else if inside.starts_with("src") {
        1
    } else {
        2
    };
    let target: PathBuf = inside.components().take(depth).collect();
    package.join(target).with_extension("")
}

#[test]
fn rust_blocks_of_the_book_are_compiled() {
    let doctests = &files("examples/src", &["/lib.rs"])[0].text;
    for File { path, text } in files("docs/src", &[".md"]) {
        for block in text.split("\n```rust").skip(1) {
            // `.ci/run long` compiles these crates, which are outside the workspace.
            let included = block.strip_prefix(",ignore\n{{#include ../../examples/");
            let package = included.and_then(|path| path.split('/').next());
            if matches!(package, Some("simulated-service" | "third-party-crates")) {
                continue;
            }
            assert!(!block.starts_with(",ignore"), "{path} has an ignored block");
            assert!(
                doctests.contains(&path),
                "add {path} to examples/src/lib.rs"
            );
        }
    }
}

/// Returns the code blocks in the doc comments of `text`, including their hidden lines.
fn doc_examples(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim_start);
    let docs = lines.filter_map(|line| {
        line.strip_prefix("///")
            .or_else(|| line.strip_prefix("//!"))
    });
    let docs = Vec::from_iter(docs.map(str::trim_start)).join("\n");
    docs.split("```")
        .skip(1)
        .step_by(2)
        .map(From::from)
        .collect()
}

/// Returns the path at the start of `code`, or all paths of the `use` tree that starts there.
fn leading_paths(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut prefixes = Vec::new();
    let mut path = String::new();
    for c in code.chars() {
        match c {
            '{' if path.ends_with("::") => prefixes.push(path.clone()),
            _ if c.is_alphanumeric() || "_:*".contains(c) => path.push(c),
            _ if prefixes.is_empty() => break,
            ',' | '}' => {
                found.extend((prefixes.last() != Some(&path)).then_some(path));
                prefixes.pop_if(|_| c == '}');
                path = prefixes.last().cloned().unwrap_or_default();
            }
            _ => {}
        }
    }
    found.extend((!path.is_empty()).then_some(path));
    found
}

/// The protocol crates do not depend on `smalti`, so their examples define a hidden module of that
/// name. Such a doctest passes even if the real crate lacks its paths.
#[test]
fn examples_use_only_paths_that_applications_can_import() {
    // These files document items that are not in the API reference.
    const INTERNAL: [&str; 4] = [
        "core/base/src/machine.rs",
        "core/base/src/text.rs",
        "core/src/runtime/",
        "core/src/task/watch.rs",
    ];
    let listing = &files("docs/api", &["/smalti.txt"])[0].text;
    let items = BTreeSet::from_iter(listing.lines().flat_map(leading_paths));
    let items = BTreeSet::from_iter(items.iter().map(|it| it.trim_end_matches(':')));
    let exists = |path: &str| {
        let mut ends = path
            .match_indices("::")
            .map(|(at, _)| at)
            .chain([path.len()]);
        ends.any(|end| items.contains(&path[..end]))
    };
    let inner = PROTOCOL_CRATES.iter().chain(&["core"]);
    let inner = Vec::from_iter(inner.map(|name| format!("smalti_{name}::")));
    let sources = ["core", "net-real/src", "net-sim/src"].map(|folder| files(folder, &[".rs"]));
    let mut used = Vec::new();
    for File { path, text } in &sources.concat() {
        for example in doc_examples(text) {
            let is_internal = INTERNAL.iter().any(|it| path.starts_with(it));
            for line in example.lines().filter(|line| !line.starts_with("# ")) {
                let is_public = !inner.iter().any(|name| line.contains(name));
                assert!(
                    is_public || is_internal,
                    "{path} shows an inner crate: {line}"
                );
            }
            if example.contains("mod smalti ") {
                let starts = example.match_indices("smalti::");
                let paths = starts.flat_map(|(at, _)| leading_paths(&example[at..]));
                used.extend(paths.map(|item| (path.clone(), item)));
            }
        }
    }
    assert!(used.len() > 100, "the examples should be found");
    used.retain(|(_, item)| !exists(item));
    assert!(used.is_empty(), "docs/api/smalti.txt lacks {used:#?}");
}

#[test]
fn only_the_interception_of_system_calls_is_unsafe() {
    let is_exempt = |file: &File| file.text.contains(concat!("unsafe", "_code"));
    let exempt = files(".", &[".rs"]).into_iter().filter(is_exempt);
    let paths: Vec<_> = exempt.map(|file| file.path).collect();
    assert_eq!(paths, ["net-sim/src/intercept/symbols.rs"]);
}

#[test]
fn every_package_inherits_the_workspace_lints() {
    for File { path, text } in files(".", &["/Cargo.toml"]) {
        assert!(
            text.contains("\n[workspace]\n") || text.contains("[lints]\nworkspace = true"),
            "{path} does not inherit the workspace lints"
        );
    }
}

/// Each package has one integration test binary, so Cargo does not discover new test files.
#[test]
fn every_integration_test_is_compiled() {
    for File { path, text } in files(".", &["/tests/main.rs"]) {
        let folder = root().join(&path).with_file_name("");
        for entry in fs::read_dir(folder).expect("the directory should be readable") {
            let file = entry.expect("the entry should be readable").path();
            let name = file.file_stem().unwrap_or_default().to_string_lossy();
            let is_module = file.with_extension("rs").is_file() || file.join("mod.rs").is_file();
            let is_declared = name == "main" || text.contains(&format!("mod {name};"));
            assert!(!is_module || is_declared, "add `mod {name};` to {path}");
        }
    }
}

#[test]
fn book_pages_are_listed_and_their_links_resolve() {
    let pages = files("docs/src", &[".md"]);
    let mut listed = BTreeSet::new();
    for File { path, text } in &pages {
        let folder = Path::new(path)
            .parent()
            .expect("a page should have a parent directory");
        for link in links(text) {
            let target = root().join(folder).join(link);
            assert!(
                target.is_file(),
                "{path} links to {link}, which does not exist"
            );
            if path.ends_with("SUMMARY.md") {
                listed.insert(fs::canonicalize(target).expect("the link target should exist"));
            }
        }
    }
    for File { path, .. } in &pages {
        let page = fs::canonicalize(root().join(path)).expect("the page should exist");
        let is_listed = listed.contains(&page) || path.ends_with("SUMMARY.md");
        assert!(is_listed, "{path} is not in docs/src/SUMMARY.md");
    }
}

#[test]
fn links_in_top_level_pages_resolve() {
    for page in [
        "README.md",
        "CONTRIBUTING.md",
        "CHANGELOG.md",
        "SECURITY.md",
    ] {
        let text = fs::read_to_string(root().join(page)).expect("the page should exist");
        for link in links(&text) {
            assert!(root().join(link).exists(), "{page} links to {link}");
        }
    }
}

/// Every message on the troubleshooting page must appear in the source code.
#[test]
fn messages_that_the_book_explains_exist() {
    let page = "docs/src/troubleshooting.md";
    let page = fs::read_to_string(root().join(page)).expect("the page should exist");
    let sources = ["core", "net-real", "net-sim"].map(|directory| files(directory, &[".rs"]));
    let sources = sources.concat();
    let headings = page.lines().filter_map(|line| line.strip_prefix("### "));
    let messages: Vec<&str> = headings.flat_map(names).collect();
    assert!(messages.len() > 5, "the headings should quote messages");
    for message in messages {
        let exists = sources.iter().any(|file| file.text.contains(message));
        assert!(exists, "no source file contains '{message}'");
    }
}

/// Each list item that does not begin in bold is a guarantee, and names its tests in a comment.
#[test]
fn every_guarantee_names_a_test_that_the_default_steps_run() {
    let read = |path| fs::read_to_string(root().join(path)).expect("the file should exist");
    let page = read("docs/src/guarantees.md");
    let default_steps = shell_array(&read(".ci/run"), "DEFAULT_STEPS");
    let is_default = |step: &str| default_steps.iter().any(|it| it == step);
    let steps = read(".ci/steps/tests.sh");
    let excluded = shell_array(&steps, "WITHOUT_LONG_TESTS");
    let listed = shell_array(&steps, "GUARANTEE_TESTS");
    let sources = files(".", &[".rs"]);

    // Returns whether the default steps run a function, or `None` if it does not exist.
    let is_run = |test: &str| {
        let definition = format!("fn {test}(");
        let (file, (before, _)) = sources
            .iter()
            .find_map(|file| Some((file, file.text.split_once(&definition)?)))?;
        let attributes = before.lines().rev().map(str::trim);
        let attributes = attributes.skip_while(|line| !line.ends_with(']') && !line.ends_with('}'));
        let attributes: Vec<&str> = attributes
            .take_while(|line| line.starts_with("#["))
            .collect();
        let has = |name| {
            attributes
                .iter()
                .any(|attribute| attribute.starts_with(name))
        };
        let is_ignored = has(concat!("#[", "ignore"));
        let step = if !excluded.contains(&package_of(&file.path)) {
            "long_tests"
        } else if is_ignored && listed.iter().any(|it| it == test) {
            "guarantee_tests"
        } else if is_ignored || has("#[cfg(feature") {
            "slow_tests"
        } else {
            "quick_tests"
        };
        Some((has("#[test]") || has("#[tokio::test")) && is_default(step))
    };
    let items = page.split("\n- ").skip(1);
    let items = items.filter_map(|rest| rest.split("\n\n").next());
    let guarantees = Vec::from_iter(items.filter(|item| !item.starts_with("**")));
    assert!(guarantees.len() > 10, "the guarantees are missing");
    for guarantee in guarantees {
        let (_, comment) = guarantee.split_once("<!--").unwrap_or_default();
        let tests = names(comment).map(|test| {
            is_run(test).unwrap_or_else(|| panic!("a guarantee names {test}, which does not exist"))
        });
        let is_tested = Vec::from_iter(tests).contains(&true);
        assert!(
            is_tested,
            "the default steps of .ci/run run no test of {guarantee}"
        );
    }
}

/// Returns the words of the array `name` in a shell script. A word of the form
/// `--exclude=prefix{a,b}` becomes `prefixa` and `prefixb`.
fn shell_array(script: &str, name: &str) -> Vec<String> {
    let (_, rest) = script
        .split_once(&format!("{name}=("))
        .expect("the array should exist");
    let (words, _) = rest.split_once(')').expect("the array should end");
    let expand = |word: &str| match word.trim_start_matches("--exclude=").split_once('{') {
        Some((prefix, list)) => list
            .trim_end_matches('}')
            .split(',')
            .map(|it| format!("{prefix}{it}"))
            .collect(),
        None => vec![word.trim_start_matches("--exclude=").to_owned()],
    };
    words.split_whitespace().flat_map(expand).collect()
}

/// Returns the name of the package that contains the file `path`.
fn package_of(path: &str) -> String {
    let mut folders = Path::new(path).ancestors();
    let manifest =
        folders.find_map(|it| fs::read_to_string(root().join(it).join("Cargo.toml")).ok());
    let manifest = manifest.expect("a source file should be inside a package");
    let name = manifest
        .lines()
        .find_map(|line| line.strip_prefix("name = "));
    name.expect("a package should have a name")
        .trim_matches('"')
        .to_owned()
}

/// Rejects project-specific jargon that has a standard equivalent.
#[test]
fn sources_use_standard_terminology() {
    let words = [
        (
            concat!("group stands", " still"),
            "the group has lost its quorum",
        ),
        (
            concat!("groups stand", " still"),
            "groups have lost their quorum",
        ),
        (concat!("signs", " of life"), "heartbeats"),
        (concat!("sign", " of life"), "heartbeat"),
        (concat!(" found", "ing"), "creation"),
        (concat!("the found", "er"), "the creator"),
        (concat!("pled", "ge"), "promise"),
        (concat!(" he", "ir"), "candidate"),
        (concat!("super", "sede"), "discard"),
        (concat!("given up for", " another"), "discarded for another"),
        (concat!("a la", "ne"), "a send queue"),
        (concat!("the de", "sk "), "the write queue"),
        (concat!("life of the", " group"), "generation of the group"),
    ];
    for File { path, text } in files(".", &SOURCES) {
        for (word, better) in words {
            assert!(
                !text.contains(word),
                "{path} has '{word}': write '{better}'"
            );
        }
    }
}

/// Returns the local files that a page links to.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = text.split("](").skip(1);
    let targets = targets.filter_map(|rest| rest.split_once(')'));
    let files = targets.map(|(target, _)| target.split('#').next().unwrap_or_default());
    files.filter(|target| !target.is_empty() && !target.contains("://"))
}
