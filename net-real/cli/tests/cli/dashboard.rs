//! `smalti dashboard`, as a browser asks it.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::command::{LISTEN, Node, smalti};

fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("it listens");
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("it answers");
    let (head, text) = answer.split_once("\r\n\r\n").expect("there is a head");
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    text.to_owned()
}

#[test]
fn the_page_needs_nothing_from_elsewhere_and_the_state_has_all_nodes() {
    let node = Node::start(&["-n", "drawn", "--tag", "corn", LISTEN[0], LISTEN[1]]);
    let mut command = smalti(&["dashboard", "-n", "drawn", "-b", &node.line]);
    command.args(LISTEN).args(["--http", "127.0.0.1:0"]);
    let dashboard = Node::spawn(command);
    let address = dashboard.line.strip_prefix("http://").expect("it is a URL");
    let page = get(address, "/");
    let elsewhere =
        page.matches("://").count() - page.matches("http://www.w3.org/2000/svg").count();
    assert_eq!(elsewhere, 0, "the page names another address");
    let state: serde_json::Value = serde_json::from_str(&get(address, "/state")).expect("JSON");
    assert_eq!(state["name"], "drawn");
    assert_eq!(state["peers"][0]["tags"][0], "corn");
    assert_eq!(state["problems"].as_array().map(Vec::len), Some(0));
}
