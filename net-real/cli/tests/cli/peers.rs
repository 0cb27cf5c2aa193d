//! How nodes and the processes of other commands appear as peers.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use crate::command::{LISTEN, Node, inspect, smalti, text};

#[test]
fn other_commands_are_neither_peers_nor_problems() {
    let mut command = smalti(&["node", "-n", "tools", LISTEN[0], LISTEN[1]]);
    let mut process = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = process.stderr.take().unwrap();
    let mut line = String::new();
    BufReader::new(process.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let mut node = Node {
        process,
        line: line.trim_end().to_owned(),
    };
    let arguments = ["-n", "tools", "-b", &node.line, LISTEN[0], LISTEN[1]];
    let peer = Node::start(&arguments);

    // A command that is killed remains in the catalog, and never responds.
    let mut dashboard = smalti(&["dashboard", "--http", "127.0.0.1:0"]);
    dashboard.args(arguments);
    drop(Node::spawn(dashboard));
    let table = text(&inspect(&arguments).stdout);
    assert!(table.ends_with("2 peers\n\nno problems\n"), "{table}");

    node.signal("-TERM");
    let mut logged = String::new();
    log.read_to_string(&mut logged).unwrap();
    node.process.wait().unwrap();
    let about_peers: Vec<_> = logged.lines().filter(|it| it.contains("peer=")).collect();
    assert!(
        matches!(about_peers[..], [it] if it.contains(&peer.name_suffix())),
        "{logged}"
    );
}

#[test]
fn inspect_shows_the_name_of_a_node_instead_of_its_id() {
    let mut command = smalti(&["node", "-n", "named", LISTEN[0], LISTEN[1]]);
    command.env("SMALTI_NAME", "shop-0");
    let node = Node::spawn(command);
    let arguments = ["-n", "named", "-b", &node.line, LISTEN[0], LISTEN[1]];
    let table = text(&inspect(&arguments).stdout);
    assert!(table.contains("\nshop-0  127.0.0.1:"), "{table}");
    let json = inspect(&[&arguments[..], &["--json"]].concat()).stdout;
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(json["peers"][0]["name"], "shop-0");

    let invalid = smalti(&["node", "-n", "named", "--name", "shop 0"]).output();
    assert_eq!(invalid.unwrap().status.code(), Some(2));
}
