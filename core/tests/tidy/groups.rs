//! Checks that each piece of a group's async state has one owner.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    File, code_of, defined_type, files, identifiers, leading_paths, lines_with, reexports,
};

const GROUPS: &str = "core/src/groups/";

/// The modules of `groups`. Each one imports only from those that follow it.
const FOLDERS: [&str; 14] = [
    "clients",
    "gateway",
    "handles",
    "operations",
    "node",
    "worker",
    "member",
    "supervisor",
    "status",
    "state",
    "admin",
    "bonds",
    "creation",
    "error",
];

/// The folders of the components that own the state of a node's groups.
const COMPONENTS: [&str; 3] = ["operations", "node", "member"];

/// The structs that describe one member.
const MEMBER_STRUCTS: [&str; 6] = [
    "LocalMember",
    "MemberEntry",
    "MemberData",
    "MemberInbox",
    "CommandQueue",
    "GroupWorkerParts",
];

/// Returns the files under `folder`, without tests and comments.
fn product_code(folder: &str) -> Vec<File> {
    let mut sources = files(folder, &[".rs"]);
    sources.retain(|file| !file.path.contains("tests"));
    for file in &mut sources {
        let end = file.text.find("#[cfg(test)]\nmod tests {");
        file.text = code_of(&file.text[..end.unwrap_or(file.text.len())]);
    }
    sources
}

/// Returns the product code of `folders` in `groups`.
fn code_in(folders: &[&str]) -> Vec<File> {
    let code = |folder| product_code(&format!("{GROUPS}{folder}"));
    folders.iter().flat_map(code).collect()
}

/// Returns the path of a file's module within `groups`, which is empty for the root.
fn module_of(path: &str) -> Vec<&str> {
    let segments = path[GROUPS.len()..].trim_end_matches(".rs").split('/');
    segments.filter(|it| *it != "mod").collect()
}

/// Returns the modules of `groups` that each of its modules uses, also through a re-export of the
/// root.
fn imports(sources: &[File]) -> BTreeMap<Vec<&str>, BTreeSet<Vec<&str>>> {
    let modules = BTreeSet::from_iter(sources.iter().map(|file| module_of(&file.path)));
    let root = sources.iter().find(|file| module_of(&file.path).is_empty());
    let exports = reexports(&root.expect("groups should have a root").text);
    let exports = Vec::from_iter(exports.flat_map(leading_paths));
    let resolve = |path: &str| {
        let name = identifiers(path).next()?;
        let is_export =
            |it: &&String| !FOLDERS.contains(&name) && it.ends_with(&format!("::{name}"));
        let path = exports.iter().find(is_export).map_or(path, String::as_str);
        let segments = Vec::from_iter(identifiers(path));
        let mut lens = (1..=segments.len()).rev();
        lens.find_map(|len| modules.iter().find(|it| **it == segments[..len]).cloned())
    };
    let mut imports = BTreeMap::new();
    for File { path, text } in sources {
        let module = module_of(path);
        let mut used = BTreeSet::new();
        for (at, _) in text
            .match_indices("crate::groups::")
            .chain(text.match_indices("super::"))
        {
            for path in leading_paths(&text[at..]) {
                let kept = match path.matches("super::").count() {
                    0 => 0,
                    supers => module.len().saturating_sub(supers),
                };
                let rest = path
                    .trim_start_matches("crate::groups::")
                    .trim_start_matches("super::");
                used.extend(resolve(&[&module[..kept], &[rest]].concat().join("::")));
            }
        }
        used.remove(&module);
        imports.insert(module, used);
    }
    imports
}

#[test]
fn folders_import_only_from_lower_folders() {
    let sources = product_code(GROUPS);
    let imports = imports(&sources);
    // The first file uses a re-export, and the second one a relative path.
    assert!(imports[&vec!["gateway", "server"]].contains(&vec!["handles", "registry"]));
    assert!(imports[&vec!["worker"]].contains(&vec!["member", "local"]));
    let layer = |module: &[&str]| {
        let layer = FOLDERS.iter().position(|it| *it == module[0]);
        layer.unwrap_or_else(|| panic!("add {} to FOLDERS", module[0]))
    };
    for (module, used) in imports.iter().filter(|(module, _)| !module.is_empty()) {
        for other in used {
            assert!(
                layer(other) >= layer(module),
                "{module:?} imports {other:?} from a higher folder"
            );
        }
    }
}

#[test]
fn files_of_the_handles_and_the_components_have_no_import_cycle() {
    let sources = product_code(GROUPS);
    let mut imports = imports(&sources);
    imports.retain(|module, _| {
        module
            .first()
            .is_some_and(|it| *it == "handles" || COMPONENTS.contains(it))
    });
    // Remove the files that import no remaining one. What is left contains a cycle.
    while let Some((lowest, _)) = imports
        .iter()
        .find(|(_, used)| used.iter().all(|it| !imports.contains_key(it)))
    {
        imports.remove(&lowest.clone());
    }
    assert!(
        imports.is_empty(),
        "these files have a cycle: {:?}",
        imports.keys()
    );
}

/// The inherent methods of a type.
#[derive(Debug, Default)]
struct Methods<'a> {
    count: usize,
    files: BTreeSet<&'a str>,
}

/// Returns the type of the inherent `impl` block that starts with `header`.
fn implemented_type(header: &str) -> Option<&str> {
    let mut depth = 0;
    let (generics_end, _) = header.char_indices().find(|(at, c)| {
        depth += i32::from(*c == '<') - i32::from(*c == '>' && !header[..*at].ends_with('-'));
        depth == 0 && c.is_whitespace()
    })?;
    let target = header[generics_end..].split("where").next()?;
    let is_trait = identifiers(target).any(|word| word == "for");
    identifiers(target).next().filter(|_| !is_trait)
}

fn methods(sources: &[File]) -> BTreeMap<&str, Methods<'_>> {
    let mut methods = BTreeMap::<_, Methods<'_>>::new();
    for File { path, text } in sources {
        for block in text.split("\nimpl").skip(1) {
            let (header, body) = block
                .split_once('{')
                .expect("an impl block should have a body");
            let Some(name) = implemented_type(header) else {
                continue;
            };
            let lines = body.lines().take_while(|line| !line.starts_with('}'));
            let items = lines.filter(|line| !line.starts_with("     "));
            let of_type = methods.entry(name).or_default();
            of_type.count += items.filter(|line| line.contains(" fn ")).count();
            of_type.files.insert(path);
        }
    }
    methods
}

#[test]
fn groups_has_at_most_15_methods_in_two_files() {
    let sources = product_code("core/src");
    let groups = &methods(&sources)["Groups"];
    assert!(
        (5..=15).contains(&groups.count) && groups.files.len() <= 2,
        "move the methods to a component: {groups:?}"
    );
}

#[test]
fn components_have_at_most_25_methods() {
    let sources = product_code("core/src");
    let components = code_in(&COMPONENTS);
    let types = components
        .iter()
        .flat_map(|file| file.text.lines().filter_map(defined_type));
    let types = BTreeSet::from_iter(types);
    assert!(types.contains("MemberTable"), "the types should be found");
    let mut methods = methods(&sources);
    methods.retain(|name, it| types.contains(name) && it.count > 25);
    assert!(methods.is_empty(), "split these types: {methods:#?}");
}

#[test]
fn types_of_core_have_methods_in_at_most_four_files() {
    // Each file of these types implements one kind of collection, of stream, or of input.
    const EXEMPT: [&str; 3] = ["Reader", "Streams", "GroupWorker"];
    let sources = product_code("core/src");
    let mut methods = methods(&sources);
    methods.retain(|name, it| it.files.len() > 4 && !EXEMPT.contains(name));
    assert!(methods.is_empty(), "split these types: {methods:#?}");
}

/// Returns the declarations of the fields of the struct `name`.
fn fields<'a>(sources: &'a [File], name: &str) -> Vec<&'a str> {
    let header = format!("struct {name} {{");
    let definition = sources
        .iter()
        .find_map(|file| file.text.split_once(&header));
    let (_, body) = definition.unwrap_or_else(|| panic!("{name} should exist"));
    let lines = body.lines().take_while(|line| !line.starts_with('}'));
    lines.filter(|line| line.contains(": ")).collect()
}

#[test]
fn at_most_35_fields_describe_a_member() {
    let sources = product_code(GROUPS);
    let fields = MEMBER_STRUCTS.map(|name| fields(&sources, name)).concat();
    assert!(
        fields.len() <= 35,
        "{} fields describe a member: {fields:#?}",
        fields.len()
    );
}

#[test]
fn one_mutex_protects_the_members_and_the_stored_groups() {
    let mut sources = code_in(&["handles", "operations", "node"]);
    // The links of the node's clients are independent of its members.
    sources.retain(|file| !file.path.ends_with("client_links.rs"));
    let locks = lines_with(&sources, &["Mutex<", "RwLock<"]);
    assert!(
        matches!(&locks[..], [table] if table.contains("Mutex<TableState>")),
        "add the state to TableState: {locks:#?}"
    );
}

#[test]
fn higher_layers_attach_to_a_member_only_through_its_feature() {
    let sources = product_code(GROUPS);
    let structs = MEMBER_STRUCTS.iter().chain(&["LocalReplica", "OpenGroup"]);
    let mut fields = Vec::from_iter(structs.flat_map(|name| fields(&sources, name)));
    let hooks = ["dyn Any", "dyn FnOnce", "dyn ClientService"];
    fields.retain(|field| hooks.iter().any(|hook| field.contains(hook)));
    assert_eq!(fields, [""; 0], "add a method to Feature instead");
}

#[test]
fn one_function_constructs_submissions() {
    let mut lines = lines_with(&product_code("core/src"), &["Submission {"]);
    lines.retain(|line| {
        !["let Submission", "struct Submission", "impl Submission"]
            .iter()
            .any(|it| line.contains(it))
    });
    assert_eq!(lines.len(), 1, "use CommandQueue::submit: {lines:#?}");
}
