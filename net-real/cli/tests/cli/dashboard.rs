//! Sends HTTP requests to `smalti dashboard`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::command::{LISTEN, Node, smalti};

fn request(address: &str, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the dashboard is listening");
    let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream
        .write_all(request.as_bytes())
        .expect("the request is sent");
    let mut answer = String::new();
    stream
        .read_to_string(&mut answer)
        .expect("the dashboard responds");
    answer
}

pub(crate) fn get(address: &str, path: &str) -> String {
    let answer = request(address, address, path);
    let (head, text) = answer
        .split_once("\r\n\r\n")
        .expect("the response has headers");
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    text.to_owned()
}

#[test]
fn page_is_self_contained_and_state_lists_all_nodes() {
    let node = Node::start(&["-n", "drawn", "--tag", "corn", LISTEN[0], LISTEN[1]]);
    let mut command = smalti(&["dashboard", "-n", "drawn", "-b", &node.line]);
    command.args(LISTEN).args(["--http", "127.0.0.1:0"]);
    let dashboard = Node::spawn(command);
    let address = dashboard.line.strip_prefix("http://").expect("it is a URL");
    let page = get(address, "/");
    let external_urls =
        page.matches("://").count() - page.matches("http://www.w3.org/2000/svg").count();
    assert_eq!(external_urls, 0, "the page references an external URL");
    let state: serde_json::Value = serde_json::from_str(&get(address, "/state")).expect("JSON");
    assert_eq!(state["name"], "drawn");
    assert_eq!(state["peers"][0]["tags"][0], "corn");
    assert_eq!(state["problems"].as_array().map(Vec::len), Some(0));
}

#[test]
fn only_allowed_hosts_are_served() {
    let node = Node::start(&["-n", "rebinding", LISTEN[0], LISTEN[1]]);
    let mut command = smalti(&["dashboard", "-n", "rebinding", "-b", &node.line]);
    command.args(LISTEN).args(["--http", "127.0.0.1:0"]);
    command.args(["--allowed-host", "ops.example"]);
    let dashboard = Node::spawn(command);
    let address = dashboard.line.strip_prefix("http://").expect("it is a URL");
    for (host, status) in [
        ("localhost:8090", 200),
        ("[::1]:8090", 200),
        ("192.0.2.7", 200),
        ("OPS.example:443", 200),
        ("rebound.example", 403),
        ("localhost.rebound.example", 403),
        ("127.0.0.1.rebound.example:8090", 403),
        ("", 403),
    ] {
        let answer = request(address, host, "/state");
        let expected = format!("HTTP/1.1 {status} ");
        assert!(answer.starts_with(&expected), "{host}: {answer}");
        assert_eq!(answer.contains("peers"), status == 200, "{host}: {answer}");
    }
}

#[test]
fn a_network_whose_nodes_have_stopped_is_a_problem() {
    let node = Node::start(&["-n", "stopped", "--name", "last", LISTEN[0], LISTEN[1]]);
    let mut command = smalti(&["dashboard", "-n", "stopped", "-b", &node.line]);
    command.args(LISTEN).args(["--http", "127.0.0.1:0"]);
    let dashboard = Node::spawn(command);
    let address = dashboard.line.strip_prefix("http://").expect("it is a URL");
    // A graceful exit removes the node from the catalog immediately.
    node.signal("-TERM");
    let deadline = Instant::now() + Duration::from_secs(60);
    let state = loop {
        let state: serde_json::Value = serde_json::from_str(&get(address, "/state")).expect("JSON");
        if state["peers"][0]["rtt_us"].is_null() && state["peers"][0]["answers"] != true {
            break state;
        }
        assert!(Instant::now() < deadline, "{state}");
    };
    let problem = state["problems"][0].as_str().expect("there is a problem");
    assert!(problem.starts_with("no node is reachable"), "{state}");
    assert_eq!(state["peers"][0]["name"], "last");
}
