//! `smalti put` and `smalti append` with JSON lines on standard input.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Stdio;

use serde::{Deserialize, Serialize};
use smalti::Network;
use smalti::collections::{Cell, Map, Set};
use smalti::logs::Log;
use tokio::io::AsyncWriteExt;
use tokio::process::Child;

use crate::authorization::node;
use crate::command::{bounded, send_signal, text};
use crate::data::{command, output};

/// Starts a command, and writes `input` to it without ending the input.
async fn start(node: &Network, arguments: &str, input: &str) -> Child {
    let mut process = command(node, arguments);
    process.stdin(Stdio::piped());
    process.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = process.spawn().unwrap();
    let stdin = process.stdin.as_mut().unwrap();
    stdin.write_all(input.as_bytes()).await.unwrap();
    process
}

/// Returns the output of a command if it succeeds, or its errors.
async fn result(process: Child) -> Result<String, String> {
    let output = process.wait_with_output().await.unwrap();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    Err(text(&output.stderr))
}

async fn load(node: &Network, arguments: &str, input: &str) -> Result<String, String> {
    result(start(node, arguments, input).await).await
}

fn assert_failed_at(result: Result<String, String>, line: u64, cause: &str) {
    let error = result.unwrap_err();
    let parts: [&str; 4] = [
        &format!("error: line {line}: "),
        cause,
        &format!("stored up to line {};", line - 1),
        &format!("`tail -n +{line}`"),
    ];
    assert!(parts.iter().all(|it| error.contains(it)), "{error}");
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Point {
    x: u8,
    y: u8,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_loads_what_get_prints() {
    let node = node().build().await.unwrap();
    let map = Map::<u32, Option<u8>>::builder(&node, "map").online_writer();
    let map = map.await.unwrap();
    let set = Set::<Point>::builder(&node, "set").online_writer();
    let set = set.await.unwrap();
    let cell = Cell::<u8>::builder(&node, "cell").online_writer();
    let cell = cell.await.unwrap();
    // This exceeds one batch.
    let entries = (0..5_000).map(|key| format!("{{\"key\":{key},\"value\":null}}\n"));
    let entries = String::from_iter(entries);
    let items = "\u{feff}{\"key\":{\"x\":1,\"y\":2}}\r\n\r\n{\"key\":{\"y\":4,\"x\":3}}";
    let mut unread = start(&node, "put cell:cell", "{\"value\":7}").await;
    drop(unread.stdout.take());
    let (of_map, of_set, of_cell, of_nothing) = tokio::join!(
        load(&node, "put map:map", &entries),
        load(&node, "put set:set", items),
        result(unread),
        load(&node, "put cell:cell", "\n"),
    );
    assert!(of_map.unwrap().starts_with(r#"{"stored":5000,"version":"#));
    assert_eq!(map.strong().await.unwrap().len(), 5_000);
    assert_eq!(output(&node, "get map").await, entries);
    assert!(of_set.unwrap().starts_with(r#"{"stored":2,"#));
    assert!(set.strong().await.unwrap().contains(&Point { x: 3, y: 4 }));
    of_cell.unwrap();
    cell.strong().await.unwrap();
    assert_eq!(cell.read(), Some(7));
    assert!(of_nothing.unwrap_err().contains("input is empty"));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_stores_exactly_the_lines_before_the_one_that_fails() {
    let node = node().build().await.unwrap();
    let check = async |name: &str, bad: &str, cause: &str| {
        let map = Map::<String, u8>::builder(&node, name).online_writer();
        let map = map.await.unwrap();
        let log = Log::<u8>::builder(&node, name).online_writer();
        let log = log.await.unwrap();
        let line = |number| match number {
            38 => format!("{bad}\n"),
            _ => format!("{{\"key\":\"{number}\",\"value\":{number}}}\n"),
        };
        let input = String::from_iter((1..=100).map(line));
        let (put, append) = (format!("put map:{name}"), format!("append log:{name}"));
        let (put, appended) = tokio::join!(load(&node, &put, &input), load(&node, &append, &input));
        assert_failed_at(put, 38, cause);
        assert_failed_at(appended, 38, cause);
        assert_eq!(map.strong().await.unwrap().len(), 37);
        assert_eq!(log.offsets().await.unwrap(), 0..37);
        assert!(log.producers().await.unwrap().is_empty());
    };
    tokio::join!(
        check("mistyped", r#"{"key":"a","value":256}"#, "has another"),
        check("incomplete", r#"{"key":"a"}"#, "needs the field"),
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_loads_what_log_read_prints_until_it_is_interrupted() {
    let node = node().build().await.unwrap();
    let log = Log::<u8>::builder(&node, "log").online_writer();
    let log = log.await.unwrap();
    let lines = concat!(
        "{\"offset\":0,\"key\":\"ann\",\"value\":1}\n",
        "{\"offset\":1,\"value\":2}\n",
        "{\"offset\":2,\"key\":{\"$bytes\":\"/w==\"},\"value\":3}\n",
        "{\"offset\":3,\"key\":\"\",\"value\":4}\n",
    );
    let loaded = load(&node, "append log:log", lines).await;
    assert_eq!(loaded.unwrap(), "{\"stored\":4,\"offset\":3}\n");
    assert_eq!(output(&node, "log read log").await, lines);

    // The lines are stored although the input stays open.
    let mut process = start(&node, "append log:log --message-key bob", lines).await;
    let _open = process.stdin.take();
    bounded(async { while log.offsets().await.unwrap() != (0..8) {} }).await;
    send_signal(process.id().unwrap(), "-INT");
    let error = result(process).await.unwrap_err();
    let expected = "interrupted\nthe input is stored up to line 4; to continue";
    assert!(error.contains(expected), "{error}");
    assert!(log.producers().await.unwrap().is_empty());
    let of_bob = output(&node, "log read log --prefix b").await;
    assert_eq!(of_bob, "{\"offset\":5,\"key\":\"bob\",\"value\":2}\n");
    node.shutdown().await;
}
