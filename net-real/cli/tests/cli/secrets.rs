//! The options that take a secret, and the warnings about secrets.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use smalti::SecretKey;

use crate::command::{LISTEN, Node, Scratch, smalti};

const LONG: &str = "0123456789abcdef";
pub(crate) const GENERATED_ID: &str =
    "5d1c0e7a9b3f4862c7d05e91a4b8f3267e0c9d5a1b4f8e3276c0d9a5e1b7f483";
const NODE: &[&str] = &["node", "-n", "x", LISTEN[0], LISTEN[1]];
const GROUP: &[&str] = &["group", "transfer", "g", "-n", "x", "-b", "127.0.0.1:9"];

/// Each option that takes a secret, with a command that has the option.
const OPTIONS: [(&[&str], &str); 5] = [
    (NODE, "--network-secret"),
    (NODE, "--accepted-secret"),
    (NODE, "--node-key"),
    (&["id"], "--node-key"),
    (GROUP, "--operator-key"),
];

fn variable(option: &str) -> String {
    format!("SMALTI{}", option[1..].to_uppercase().replace('-', "_"))
}

fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Asserts that the command fails with a usage error, and does not print the secret [`LONG`].
fn assert_rejected(command: &mut Command, expected: &str) {
    let output = command.output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{command:?}: {error}");
    assert!(error.contains(expected), "{command:?}: {error}");
    assert!(!error.contains(LONG), "{command:?}: {error}");
}

#[test]
fn empty_secrets_are_rejected() {
    for (command, option) in OPTIONS {
        assert_rejected(smalti(command).args([option, ""]), "is empty");
        assert_rejected(smalti(command).env(variable(option), ""), "is empty");
    }
}

#[test]
fn contradictory_options_are_rejected() {
    let accepted = ["--accepted-secret", LONG];
    assert_rejected(smalti(NODE).args(accepted), "without a network secret");
    let open = ["--network-secret", LONG, "--open-network"];
    assert_rejected(smalti(NODE).args(open), "declared open");
}

#[test]
fn renamed_options_are_explained() {
    for command in [NODE, GROUP, &["id"]] {
        for choice in ["--network-secret", "--node-key"] {
            assert_rejected(smalti(command).args(["--secret", LONG]), choice);
            assert_rejected(smalti(command).args(["-s", LONG]), choice);
            assert_rejected(smalti(command).env("SMALTI_SECRET", LONG), choice);
        }
    }
    let old = "--operator-secret";
    let new = "--operator-key";
    assert_rejected(smalti(GROUP).args([old, LONG]), new);
    assert_rejected(smalti(GROUP).env(variable(old), LONG), new);
}

#[test]
fn unusable_secret_files_are_rejected() {
    let scratch = Scratch::new("unusable-secrets");
    std::fs::create_dir(&scratch.0).unwrap();
    let file = scratch.0.join("secret");
    let two_lines = format!("key: {LONG}\nid: 1\n");
    for (command, option) in OPTIONS {
        let file_option = format!("{option}-file");
        let with_file = || {
            let mut command = smalti(command);
            command.env(variable(&file_option), &file);
            command
        };
        assert_rejected(&mut with_file(), "failed to read the file");
        for (content, expected) in [
            (&b"\n"[..], "is empty"),
            (b"\xff", "not UTF-8"),
            ("\u{feff}secret".as_bytes(), "byte order mark"),
            (two_lines.as_bytes(), "more than one line"),
            (&[b'x'; 4_097], "exceeds the maximum"),
        ] {
            std::fs::write(&file, content).unwrap();
            assert_rejected(&mut with_file(), expected);
        }
        std::fs::write(&file, LONG).unwrap();
        assert_rejected(with_file().args([option, LONG]), "cannot be used with");
        std::fs::remove_file(&file).unwrap();
    }
}

#[test]
fn generated_secrets_work_from_files_and_as_text() {
    let scratch = Scratch::new("secret-files");
    std::fs::create_dir(&scratch.0).unwrap();
    let mut command = smalti(NODE);
    let [network, accepted, key] = ["network-secret", "accepted-secret", "node-key"].map(|name| {
        let line = stdout(&mut smalti(&["secret"]));
        std::fs::write(scratch.0.join(name), &line).unwrap();
        command.arg(format!("--{name}-file"));
        command.arg(scratch.0.join(name));
        line.strip_suffix('\n').unwrap().to_owned()
    });
    assert_eq!(network.len(), 64);
    assert_ne!(network, accepted);
    let node = Node::spawn(command);
    let id = SecretKey::from(key.as_str()).peer_id();
    assert!(node.line.starts_with(&id.to_string()), "{}", node.line);
    for secret in [network, accepted] {
        let mut inspect = smalti(&["inspect", "-n", "x", "-b", &node.line]);
        stdout(inspect.args(LISTEN).args(["--network-secret", &secret]));
    }
}

/// Starts a node and returns the warnings that it logs before it prints its address.
fn warnings(listen: &str, options: &[&str]) -> Vec<String> {
    let mut command = smalti(&["node", "-n", "warned", "--listen", listen]);
    command.args(options);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut node = command.spawn().unwrap();
    let address = BufReader::new(node.stdout.take().unwrap()).lines().next();
    node.kill().unwrap();
    let log = String::from_utf8(node.wait_with_output().unwrap().stderr).unwrap();
    assert!(address.is_some(), "{log}");
    let warnings = log.lines().filter(|line| line.contains("WARN"));
    warnings.map(str::to_owned).collect()
}

#[test]
fn a_node_warns_once_about_a_short_secret() {
    let all = "0.0.0.0:0";
    let loopback = LISTEN[1];
    let short = &LONG[1..];
    let rotation = ["--network-secret", LONG, "--accepted-secret", short];
    let cases: [(&str, &[&str], Option<&str>); 6] = [
        (all, &["--open-network"], None),
        (all, &["--network-secret", LONG], None),
        (all, &["--network-secret", short], Some("secret is short")),
        (all, &rotation, Some("secret is short")),
        (loopback, &[], None),
        (loopback, &["--node-key", short], Some("key is short")),
    ];
    for (listen, options, expected) in cases {
        let logged = warnings(listen, options);
        let is_expected = match expected {
            Some(text) => logged.len() == 1 && logged[0].contains(text),
            None => logged.is_empty(),
        };
        assert!(is_expected, "{listen} {options:?}: {logged:?}");
    }
}

#[test]
fn a_node_of_a_named_network_stays_on_its_machine() {
    let node = Node::start(&["-n", "protected"]);
    assert!(node.line.contains("@127.0.0.1:"), "{}", node.line);
    for options in [&["--listen", "0.0.0.0:0"][..], &["--relay"]] {
        let mut command = smalti(&["node", "-n", "protected"]);
        assert_rejected(command.args(options), "--open-network");
    }
}

#[test]
fn no_command_prints_a_generated_network_id() {
    let scratch = Scratch::new("generated-id");
    let directory = ["--data-dir", scratch.0.to_str().unwrap()];
    let node = Node::start(&[&["-n", GENERATED_ID][..], &LISTEN, &directory].concat());
    let run = |network: &str, arguments: &[&str]| {
        let mut command = smalti(arguments);
        command.args(LISTEN).env("SMALTI_NETWORK", network);
        let output = format!("{:?}", command.output().unwrap());
        assert!(!output.contains(&GENERATED_ID[10..]), "{output}");
        output
    };
    let inspect = ["inspect", "-b", &node.line, "--json", "-vvv"];
    assert!(run(GENERATED_ID, &inspect).contains(&GENERATED_ID[..10]));
    run(GENERATED_ID, &["node", "--help"]);
    let other = GENERATED_ID.replacen('5', "6", 1);
    assert!(run(&other, &inspect).contains("cannot join the network"));
    drop(node);
    let error = run(&other, &["node", directory[0], directory[1]]);
    assert!(error.contains("it belongs to network"), "{error}");
}
