//! Checks the tables in `methods.rs` against the API listing and the source code.

use std::collections::BTreeSet;
use std::fs;

use super::methods::{EXEMPT, Exemption, IN_WORLDS, MethodCalls};
use super::path;

/// The folders in which the step `long_tests` of `.ci/run` runs every test, even an ignored one.
const TESTED_FOLDERS: [&str; 3] = [
    "net-sim/integration/tests/",
    "net-real/tests/",
    "examples/tests/",
];

/// The futures whose `impl Future` is not in the listing, because it is hidden or is part of `std`.
const UNLISTED_FUTURES: [&str; 2] = ["Build", "Ready"];

/// This shorthand for `NetworkBuilder::build` cannot run in the simulator.
const SHORTHAND: &str = "Network::new";

/// Returns the text of a file, whose path is relative to the repository.
fn read(file: &str) -> String {
    let text = fs::read_to_string(path("..").join(file));
    text.unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns the type of an `impl` header, without the generic parameters, which have one letter.
fn owner_of(header: &str) -> String {
    let header = header.split_once(" where ").map_or(header, |it| it.0);
    let words = header.split(|it| !is_in_name(it)).skip(1);
    let mut names = words.filter(|word| word.len() > 1);
    let name = names.next().unwrap_or_default();
    let arguments = Vec::from_iter(names).join(", ");
    if arguments.is_empty() {
        name.to_owned()
    } else {
        format!("{name}<{arguments}>")
    }
}

/// Returns the name at the start of `text`.
fn first_name(text: &str) -> &str {
    text.split(|it| !is_in_name(it)).next().unwrap_or_default()
}

/// Returns the names of the types that implement `Future` or `IntoFuture`.
fn future_types(listing: &str) -> BTreeSet<&str> {
    let lines = listing.lines().map(str::trim);
    let headers = lines.filter(|line| line.starts_with("impl"));
    let types = headers.filter_map(|header| {
        let future = header.split_once(" Future for ");
        future.or_else(|| header.split_once(" IntoFuture for "))
    });
    let names = types.map(|(_, rest)| first_name(rest));
    names.chain(UNLISTED_FUTURES).collect()
}

/// Returns `OWNER::METHOD` for each method that is `async`, or returns an `impl Future` or a named
/// future. The boxed futures of the traits in `backend` do not count, because only the library
/// calls those methods.
fn async_methods(listing: &str) -> Vec<String> {
    let futures = future_types(listing);
    let is_future =
        |output: &str| output.starts_with("impl Future") || futures.contains(first_name(output));
    let mut owner = String::new();
    let mut methods = Vec::new();
    for line in listing.lines().map(str::trim) {
        if line.starts_with("impl") {
            owner = owner_of(line);
        } else if let Some((item, _)) = line.split_once(": pub trait ") {
            // The methods of a trait are on the same line.
            owner = item.rsplit("::").take(1).collect();
        } else if !line.starts_with("pub ") {
            continue;
        }
        for signature in line.split("fn ").skip(1) {
            let returns_future = signature.split(") -> ").skip(1).any(is_future);
            if line.starts_with("pub async ") || returns_future {
                let name = signature.split(['(', '<']).next().unwrap();
                methods.push(format!("{owner}::{name}"));
            }
        }
    }
    methods
}

/// Returns the code without its comment lines, and with each chain of calls on one line.
fn compact(code: &str) -> String {
    let lines = code.lines().map(str::trim);
    let lines = lines.filter(|line| !line.starts_with("//"));
    Vec::from_iter(lines).join("\n").replace("\n.", ".")
}

/// Returns whether `code` calls `callee`, which must not be the end of a longer name.
fn has_call(code: &str, callee: &str) -> bool {
    let call = format!("{callee}(");
    let mut matches = code.match_indices(&call);
    matches.any(|(start, _)| !code[..start].ends_with(is_in_name))
}

/// A function at the top level of a file.
struct SourceFunction<'a> {
    name: &'a str,
    /// The attributes and comments before the function.
    attributes: &'a str,
    code: String,
}

fn functions(source: &str) -> impl Iterator<Item = SourceFunction<'_>> {
    // Only the closing brace of a top-level item is at the start of a line.
    source.split("\n}\n").filter_map(|item| {
        let is_signature = |line: &&str| !line.starts_with([' ', '/']) && line.contains("fn ");
        let signature = item.lines().find(is_signature)?;
        let (before, body) = item.split_once(signature)?;
        Some(SourceFunction {
            name: signature.split_once("fn ")?.1.split(['(', '<']).next()?,
            attributes: before.rsplit("\n\n").next()?,
            code: compact(body),
        })
    })
}

/// Checks that CI runs the test, and returns its code with that of the helpers that it calls.
fn code_of_test(exemption: &Exemption) -> String {
    let Exemption { file, test, .. } = *exemption;
    let source = read(file).replace('\r', "");
    let function = functions(&source).find(|it| it.name == test);
    let function = function.unwrap_or_else(|| panic!("{file} has no function {test}"));
    let attributes = function.attributes;
    let has = |prefix: &str| attributes.lines().any(|it| it.starts_with(prefix));
    let is_enabled = !has("#[cfg(") || has("#[cfg(feature = \"long\")]");
    let is_tested = TESTED_FOLDERS.iter().any(|it| file.starts_with(it));
    assert!(
        (has("#[test]") || has("#[tokio::test")) && is_enabled && is_tested,
        "the default steps of .ci/run do not run {test}"
    );
    let mut code = function.code;
    let mut helpers = Vec::from_iter(functions(&source).filter(|it| it.name != test));
    while let Some(called) = helpers.iter().position(|it| has_call(&code, it.name)) {
        code = format!("{code}\n{}", helpers.swap_remove(called).code);
    }
    code
}

/// Checks that `code` contains the calls, and returns `OWNER::METHOD` for each.
fn verified(calls: &[MethodCalls], code: &str, location: &str) -> Vec<String> {
    let mut methods = Vec::new();
    for it in calls {
        for method in it.methods.split(' ') {
            let callee = format!("{}{method}", it.receiver);
            assert!(has_call(code, &callee), "{location} does not call {callee}");
            methods.push(format!("{}::{method}", it.owner));
        }
    }
    methods
}

#[test]
fn each_async_method_is_in_a_world_or_exempt() {
    let mut missing = BTreeSet::new();
    for method in async_methods(&read("docs/api/smalti.txt")) {
        assert!(missing.insert(method.clone()), "{method} is ambiguous");
    }
    let in_worlds = IN_WORLDS.iter().flat_map(|world| {
        let code = compact(&read(&format!("sim-tests/src/api/{}", world.file)));
        verified(world.calls, &code, world.file)
    });
    let exempt = EXEMPT
        .iter()
        .flat_map(|it| verified(it.calls, &code_of_test(it), it.test));
    for method in in_worlds.chain(exempt).chain([SHORTHAND.to_owned()]) {
        assert!(
            missing.remove(&method),
            "{method} is listed twice, or is not an async method of the API"
        );
    }
    assert!(
        missing.is_empty(),
        "neither a world nor an exemption covers {missing:#?}"
    );
}
