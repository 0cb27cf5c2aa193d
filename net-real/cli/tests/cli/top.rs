//! `smalti top` in a terminal.

use crate::command::{LISTEN, Node};
use crate::terminal::InTerminal;

#[test]
fn top_shows_network_changes_live() {
    let first = Node::start(&["-n", "shown", "--tag", "red", LISTEN[0], LISTEN[1]]);
    let second = Node::start(&[
        "-n",
        "shown",
        "--tag",
        "blue",
        "-b",
        &first.line,
        LISTEN[0],
        LISTEN[1],
    ]);
    let command = pty_process::blocking::Command::new(env!("CARGO_BIN_EXE_smalti"));
    let command = command.args(["top", "-n", "shown", "-b", &first.line]);
    let mut top = InTerminal::start(command.args(LISTEN));
    top.sees(&["shown  2 peers  no problems", "GROUP"], &[]);
    top.type_in("p");
    top.sees(&["ADDRESS", "red", "blue", &second.line[..10]], &["GROUP"]);
    top.type_in("/red\r");
    top.sees(&["with 'red'", &first.line[..10]], &[&second.line[..10]]);
    let id = second.line[..10].to_owned();
    drop(second);
    top.sees(&["1 problem", &format!("peer {id} is not responding")], &[]);
    top.type_in("q");
    assert_eq!(top.ends().code(), Some(1));
}
