//! The values that commands read and print, and the pipes that carry them.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::process::Stdio;

use serde::{Deserialize, Serialize};
use smalti::Network;
use smalti::collections::Map;
use smalti::logs::{AnyMessage, Log};
use smalti::primitives::Bytes;
use smalti::streams::{Retention, Start};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::authorization::node;
use crate::command::{bounded, smalti};
use crate::data::{command, fails, output};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Probe {
    key: Bytes,
    serial: u128,
    floats: (f32, f64, f64),
    ports: BTreeMap<u16, BTreeMap<String, u8>>,
}

const PRINTED: &str = concat!(
    r#"{"key":{"$bytes":"AJ8="},"serial":{"$bytes":"/////////////////////w=="},"#,
    r#""floats":[0.10000000149011612,51.248178375505404,{"$float":"inf"}],"#,
    r#""ports":{"$map":[[80,{"$map":[["$bytes",1]]}]]}}"#,
);

fn probe() -> Probe {
    Probe {
        key: Bytes::from_static(&[0, 159]),
        serial: u128::MAX,
        floats: (0.1, 51.248178375505404, f64::INFINITY),
        ports: [(80, [("$bytes".to_owned(), 1)].into())].into(),
    }
}

/// Runs a command that must succeed with `input` on its standard input.
async fn pipe_into(node: &Network, arguments: &str, input: &str) {
    let mut process = command(node, arguments);
    let process = process.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut process = process.spawn().unwrap();
    let mut stdin = process.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).await.unwrap();
    drop(stdin);
    assert!(process.wait().await.unwrap().success(), "{arguments}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_and_remove_accept_what_get_prints() {
    let node = node().build().await.unwrap();
    let map = Map::<Bytes, Probe>::builder(&node, "probes").online_writer();
    let map = map.await.unwrap();
    let key = Bytes::from_static(&[255]);
    pipe_into(&node, r#"put map:probes {"$bytes":"/w=="} -"#, PRINTED).await;
    assert_eq!(map.get(&key), Some(probe()));
    let exchanged = map.compare_exchange(key, Some(probe()), Some(probe()));
    assert!(exchanged.await.unwrap().is_ok());
    let line = format!(r#"{{"key":{{"$bytes":"/w=="}},"value":{PRINTED}}}"#);
    assert_eq!(output(&node, "get probes").await.trim_end(), line);
    pipe_into(&node, "remove map:probes -", r#"{"$bytes":"/w=="}"#).await;
    assert!(map.is_empty());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_accepts_a_printed_message_and_refuses_damaged_json() {
    let node = node().build().await.unwrap();
    let log = Log::<Probe>::builder(&node, "probes").online_writer();
    let log = log.await.unwrap();
    // With this handle, the member accepts every message.
    let unchecked = Log::<AnyMessage>::builder(&node, "probes").writer();
    let _unchecked = unchecked.await.unwrap();
    fails(&node, r#"append log:probes {"id":1,}"#, "trailing comma").await;
    pipe_into(
        &node,
        "append log:probes -",
        &format!("\u{feff}{PRINTED}\r\n"),
    )
    .await;
    let mut consumer = log.consumer().start(Start::Oldest).build().unwrap();
    bounded(async { assert_eq!(consumer.recv().await, Some(probe())) }).await;
    let line = format!(r#"{{"offset":0,"value":{PRINTED}}}"#);
    assert_eq!(output(&node, "log read probes").await.trim_end(), line);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_command_ends_when_its_output_pipe_closes() {
    let node = node().build().await.unwrap();
    let map = Map::<u8, Probe>::builder(&node, "map").online_writer();
    let map = map.await.unwrap();
    map.insert(1, probe()).await.unwrap();
    let log = Log::<Probe>::builder(&node, "log").online_writer();
    let log = log.await.unwrap();
    log.append(probe()).await.unwrap();
    let producer = node.streams().producer::<Probe>();
    let producer = producer.with_history(Retention::default().max_messages(1));
    let producer = producer.build().unwrap();
    producer.try_send(probe()).unwrap();

    let ends = async |arguments, last_line| {
        let mut process = command(&node, arguments);
        let mut process = process.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        while !lines
            .next_line()
            .await
            .unwrap()
            .unwrap()
            .contains::<&str>(last_line)
        {}
        drop(lines);
        assert!(process.wait().await.unwrap().success(), "{arguments}");
    };
    bounded(async {
        tokio::join!(
            ends("watch map", "synced"),
            ends("log read log --follow", PRINTED),
            ends("tap Probe --last 1", PRINTED),
        );
    })
    .await;
    node.shutdown().await;
}

#[test]
fn a_closed_error_pipe_does_not_change_the_exit_code() {
    // The first command prints an error, and the second logs a warning about its short key.
    for (arguments, code) in [(["ticket", "show", "x"], 1), (["id", "--node-key", "x"], 0)] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = smalti(&arguments).stderr(writer).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}");
    }
}
