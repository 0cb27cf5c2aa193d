//! `smalti get`, `watch` and `tap`, and the leases in `smalti inspect`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Stdio;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smalti::collections::{self, Cell, CollectionConfig, Map, Once, PriorityQueue, Set};
use smalti::groups::{GroupKey, WriteKey};
use smalti::leases::{LeaseConfig, Leases};
use smalti::streams::{History, Raw};
use smalti::{Network, SecretKey};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::authorization::{NETWORK, OPERATOR, node, staff, ticket};
use crate::command::{LISTEN, bounded, smalti};

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Price {
    cents: u64,
    note: Option<String>,
}

const fn price(cents: u64) -> Price {
    Price { cents, note: None }
}

pub(crate) fn command(node: &Network, arguments: &str) -> Command {
    let mut command = Command::from(smalti(&Vec::from_iter(arguments.split(' '))));
    let bootstrap = node.local().addr().to_string();
    command.args(["-n", NETWORK, "-b", &bootstrap]).args(LISTEN);
    command.kill_on_drop(true);
    command
}

/// Returns the standard output of a command that must succeed.
pub(crate) async fn output(node: &Network, arguments: &str) -> String {
    let output = command(node, arguments).output().await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments}: {output:?} {errors}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) async fn fails(node: &Network, arguments: &str, expected: &str) {
    let output = command(node, arguments).output().await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{arguments}: {errors}");
    assert!(
        output.stdout.is_empty() && errors.contains(expected),
        "{errors}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_prints_every_kind_of_collection() {
    let node = node().build().await.unwrap();
    let map = Map::<String, Price>::builder(&node, "prices")
        .online_writer()
        .await
        .unwrap();
    map.insert("bread".to_owned(), price(310)).await.unwrap();
    map.insert("milk".to_owned(), price(120)).await.unwrap();
    let set = Set::<(u8, bool)>::builder(&node, "set")
        .online_writer()
        .await
        .unwrap();
    set.insert((1, true)).await.unwrap();
    let vec = collections::Vec::<char>::builder(&node, "vec")
        .online_writer()
        .await
        .unwrap();
    vec.push_back('a').await.unwrap();
    let queue = PriorityQueue::<i8, String, bool>::builder(&node, "queue").online_writer();
    let queue = queue.await.unwrap();
    queue.insert(-1, "job".to_owned(), true).await.unwrap();
    let cell = Cell::<u8>::builder(&node, "cell")
        .online_writer()
        .await
        .unwrap();
    cell.write(7).await.unwrap();
    let once = Once::<u8>::builder(&node, "once")
        .online_writer()
        .await
        .unwrap();
    once.write(8).await.unwrap().unwrap();

    let bread = r#"{"key":"bread","value":{"cents":310,"note":null}}"#;
    let milk = r#"{"key":"milk","value":{"cents":120,"note":null}}"#;
    for (arguments, expected) in [
        ("get prices", &*format!("{bread}\n{milk}")),
        ("get prices milk", milk),
        ("get set [1,true]", r#"{"key":[1,true]}"#),
        ("get vec", r#"{"index":0,"value":"a"}"#),
        ("get queue", r#"{"key":"job","priority":-1,"value":true}"#),
        ("get cell", r#"{"value":7}"#),
        ("get once", r#"{"value":8}"#),
    ] {
        assert_eq!(output(&node, arguments).await, format!("{expected}\n"));
    }
    fails(&node, "get prices tea", "has no key tea").await;
    fails(&node, "get cell 1", "has no keys").await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_prints_changes_and_fails_when_the_member_leaves() {
    let node = node().build().await.unwrap();
    let map = Map::<u8, u8>::builder(&node, "stock")
        .online_writer()
        .await
        .unwrap();
    map.insert(1, 10).await.unwrap();
    let mut watch = command(&node, "watch stock 1");
    let watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut watch = watch.spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = async || -> Value {
        serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap()
    };
    bounded(async {
        assert_eq!(next().await["event"], "snapshot");
        assert_eq!(next().await, json!({"event": "put", "key": 1, "value": 10}));
        assert_eq!(next().await, json!({"event": "synced"}));
        map.insert(2, 20).await.unwrap();
        let version = map.remove(1).await.unwrap().version.index.0;
        assert_eq!(
            next().await,
            json!({"event": "remove", "version": version, "key": 1})
        );
        node.shutdown().await;
        let output = watch.wait_with_output().await.unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&output.stderr).contains("was interrupted"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tap_prints_typed_and_raw_messages_and_needs_a_ticket() {
    let node = node().build().await.unwrap();
    let (streams, history) = (node.streams(), || History::last(10));
    let typed = streams.producer::<Price>().with_history(history());
    let typed = typed.require_ticket(staff()).build().unwrap();
    let raw = streams.producer::<Raw>().with_stream_id("raw");
    let raw = raw.with_history(history()).build().unwrap();
    typed.try_send(price(5)).ok().unwrap();
    raw.try_send(Raw::from("abc")).unwrap();

    let line = |value: &str| {
        let id = node.local().id();
        format!(r#"{{"event":"message","producer":"{id}","sequence":0,"value":{value}}}"#) + "\n"
    };
    bounded(async {
        let printed = output(&node, "tap raw --last 5 --count 1").await;
        assert_eq!(printed, line(r#"{"base64":"YWJj"}"#));
        fails(&node, "tap Price", "--ticket-file").await;
        let token = ticket(SecretKey::from(OPERATOR).peer_id()).data;
        let mut tap = command(&node, "tap Price --last 5 --count 1");
        tap.env("SMALTI_OPERATOR_KEY", OPERATOR);
        tap.env("SMALTI_TICKET", str::from_utf8(&token).unwrap());
        let printed = tap.output().await.unwrap().stdout;
        assert_eq!(printed, line(r#"{"cents":5,"note":null}"#).as_bytes());
    })
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_shows_lease_holders_only_to_readers() {
    let node = node().build().await.unwrap();
    let secret = "07".repeat(32);
    let config = CollectionConfig::default()
        .with_secret(GroupKey::from_bytes([7; 32]))
        .with_write_secret(WriteKey::from_bytes([8; 32]));
    let config = LeaseConfig::default().with_collection_config(config);
    let closed = Leases::<String>::open_with_config(&node, "closed", config);
    let closed = closed.await.unwrap();
    let open = Leases::<String>::open(&node, "open").await.unwrap();
    let _hidden = closed.lock("payroll".to_owned()).await.unwrap();
    let shown = open.lock("reports".to_owned()).await.unwrap();
    open.lock("free".to_owned()).await.unwrap().release().await;

    let table = output(&node, "inspect").await;
    let row = format!(
        "\"reports\"  {}  {}",
        node.local().id().short(),
        shown.token()
    );
    assert!(
        table.contains(&row) && table.contains("not all leases of closed"),
        "{table}"
    );
    assert!(
        !table.contains("payroll") && !table.contains("free"),
        "{table}"
    );
    fails(&node, "get closed", "--group-secret-file").await;
    let report = output(&node, &format!("inspect --json --group-secret {secret}")).await;
    let group = &serde_json::from_str::<Value>(&report).unwrap()["groups"][0];
    assert_eq!(group["leases"]["held"][0]["key"], "\"payroll\"");
    let entry = output(&node, "get open reports").await;
    let entry: Value = serde_json::from_str(&entry).unwrap();
    assert_eq!(entry["lease"]["holder"], node.local().id().to_string());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_shows_how_many_failures_a_group_tolerates() {
    let first = node().build().await.unwrap();
    let mut members = vec![(
        Map::<u8, u8>::builder(&first, "map").online_writer().await,
        first.clone(),
    )];
    for (voters, tolerates) in [(2, 0), (3, 1)] {
        let next = node().with_bootstrap(first.local().addr());
        let next = next.build().await.unwrap();
        members.push((Map::builder(&next, "map").online_writer().await, next));
        bounded(async {
            loop {
                let report = command(&first, "inspect --json").output().await.unwrap();
                let report: Value = serde_json::from_slice(&report.stdout).unwrap();
                let group = &report["groups"][0];
                let has_voters = group["voters"].as_array().unwrap().len() == voters;
                if report["problems"] == json!([]) && (has_voters || voters == 2) {
                    break assert_eq!(group["tolerates"], tolerates, "{report}");
                }
            }
        })
        .await;
    }
}

#[test]
fn completions_cover_the_subcommands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = smalti(&["completions", shell]).output().unwrap();
        assert!(
            String::from_utf8(output.stdout)
                .unwrap()
                .contains("allow-stale")
        );
    }
}

#[test]
fn inspect_finds_a_node_using_the_dht() {
    let dht = mainline::Testnet::builder(10).build().unwrap();
    let nodes = dht.bootstrap.join(",");
    let options = [
        "-n",
        "dht",
        "--dht",
        "--dht-node",
        &nodes,
        LISTEN[0],
        LISTEN[1],
    ];
    let node = crate::command::Node::start(&options);
    let mut inspect = smalti(&["inspect", "--timeout", "90"]);
    let output = inspect.args(options).output().unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(table.contains(&node.line[..10]), "{output:?}");
}
