//! `smalti get`, `watch`, `put`, `remove`, `append` and `tap`, and the leases in `smalti inspect`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Stdio;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smalti::collections::{self, Cell, CollectionConfig, Map, Once, PriorityQueue, Set};
use smalti::groups::{GroupKey, WriteKey};
use smalti::leases::Leases;
use smalti::logs::Log;
use smalti::streams::{Raw, Retention};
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
        ("get priority_queue:queue --count", r#"{"count":1}"#),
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
async fn get_and_remove_select_ranges() {
    let node = node().build().await.unwrap();
    let map = Map::<String, u8>::builder(&node, "stock").online_writer();
    let map = map.await.unwrap();
    let entries = ["a", "b/1", "b/2", "c"].map(|key| (key.to_owned(), 1));
    map.extend(entries).await.unwrap();
    let count = printed(&node, "get stock --from b --to c --count").await;
    assert_eq!(count, json!({"count": 2}));
    let first = printed(&node, "get stock --prefix b/ --limit 1 --keys-only").await;
    assert_eq!(first, json!({"key": "b/1"}));
    assert_eq!(
        printed(&node, "remove map:stock --prefix b/").await["removed"],
        2
    );
    assert!(map.keys().eq(["a", "c"]));
}

/// Runs a command that must succeed and print one line of JSON.
async fn printed(node: &Network, arguments: &str) -> Value {
    serde_json::from_str(&output(node, arguments).await).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_and_remove_change_maps_sets_and_cells() {
    let node = node().build().await.unwrap();
    let map = Map::<String, Price>::builder(&node, "prices").online_writer();
    let map = map.await.unwrap();
    let put = printed(&node, r#"put map:prices bread {"note":null,"cents":310}"#).await;
    assert!(map.get("bread") == Some(price(310)) && put["version"].is_u64());
    let removed = printed(&node, "remove map:prices bread").await;
    assert!(removed["removed"] == true && removed["version"].as_u64() > put["version"].as_u64());
    assert!(map.is_empty());
    assert_eq!(
        printed(&node, "remove map:prices bread").await["removed"],
        false
    );

    let set = Set::<(i8, bool)>::builder(&node, "set").online_writer();
    let set = set.await.unwrap();
    output(&node, "put set:set [-1,true]").await;
    assert!(set.contains(&(-1, true)));
    assert_eq!(
        printed(&node, "remove set:set [-1,true]").await["removed"],
        true
    );
    assert!(set.is_empty());

    let cell = Cell::<i64>::builder(&node, "cell").online_writer();
    let cell = cell.await.unwrap();
    output(&node, "put cell:cell -7").await;
    assert_eq!(cell.read(), Some(-7));
    assert_eq!(printed(&node, "remove cell:cell").await["removed"], true);
    assert_eq!(cell.read(), None);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_types_of_the_members_decide_what_an_argument_means() {
    let node = node().build().await.unwrap();
    let strings = Map::<String, String>::builder(&node, "strings").online_writer();
    let strings = strings.await.unwrap();
    for (arguments, key, value) in [("5 true", "5", "true"), (r#""a" "b""#, "a", "b")] {
        output(&node, &format!("put map:strings {arguments}")).await;
        assert_eq!(strings.get(key).as_deref(), Some(value));
    }
    let numbers = Map::<i32, f64>::builder(&node, "numbers").online_writer();
    let numbers = numbers.await.unwrap();
    output(&node, "put map:numbers -5 2").await;
    assert_eq!(numbers.get(&-5), Some(2.0));
    assert_eq!(printed(&node, "get numbers -5").await["key"], -5);
    // An `f64` would change the stored integer, so only a float can satisfy a condition.
    let exchanged = numbers.compare_exchange(-5, Some(2.0), Some(2.5)).await;
    assert!(matches!(
        exchanged,
        Err(collections::WriteError::UnknownFields(_))
    ));
    output(&node, "put map:numbers -5 2.0").await;
    let exchanged = numbers.compare_exchange(-5, Some(2.0), Some(2.5)).await;
    assert!(exchanged.unwrap().is_ok());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_write_changes_nothing_and_stops_no_member() {
    let node = node().build().await.unwrap();
    let map = Map::<u8, Price>::builder(&node, "prices").online_writer();
    let map = map.await.unwrap();
    let set = Set::<u8>::builder(&node, "set").online_writer();
    let set = set.await.unwrap();
    let cell = Cell::<u8>::builder(&node, "cell").online_writer();
    let cell = cell.await.unwrap();
    let vec = collections::Vec::<u8>::builder(&node, "vec").online_writer();
    let vec = vec.await.unwrap();
    let once = Once::<u8>::builder(&node, "once").online_writer();
    let once = once.await.unwrap();
    let queue = PriorityQueue::<u8, u8, u8>::builder(&node, "queue").online_writer();
    let _queue = queue.await.unwrap();
    let _locks = Leases::<u8>::builder(&node, "locks")
        .online_writer()
        .await
        .unwrap();
    let log = Log::<u8>::builder(&node, "log")
        .online_writer()
        .await
        .unwrap();

    for (arguments, expected) in [
        (r#"put map:prices bread {"cents":1}"#, "another key type"),
        (r#"put map:prices 256 {"cents":1}"#, "another key type"),
        ("remove map:prices bread", "another key type"),
        ("put set:set bread", "another key type"),
        ("put map:prices 1 310", "another value type"),
        (r#"put map:prices 1 {"cents":-1}"#, "another value type"),
        (r#"put map:prices 1 {"cents":"#, "not valid JSON"),
        ("put cell:cell 256", "another value type"),
        ("put map:prices 1", "is a map; pass a key and a value"),
        ("remove map:prices", "is a map; pass a key"),
        ("put set:set 1 2", "is a set; pass one item"),
        ("put cell:cell 1 2", "is a cell; pass one value"),
        ("remove cell:cell 1", "is a cell; pass no key"),
        (
            "put priority_queue:queue 0 1",
            "is not a map, a set or a cell",
        ),
        ("put vec:vec 0 1", "is not a map, a set or a cell"),
        ("put once:once 1", "is not a map, a set or a cell"),
        ("remove leases:locks 1", "use `smalti revoke`"),
        ("revoke leases:locks 1 1", "no lease holds this key"),
        ("revoke map:prices 1 1", "is not a set of leases"),
        ("put log:log 1 2", "is a log"),
        ("append map:prices 1", "is a collection"),
        ("put map:missing 1 2", "has opened a group 'missing'"),
        ("put prices 1 2", "pass KIND:NAME"),
    ] {
        fails(&node, arguments, expected).await;
    }
    assert!(map.is_empty() && set.is_empty() && vec.is_empty());
    assert_eq!((cell.read(), once.read()), (None, None));
    assert_eq!(log.offsets().await.unwrap(), 0..0);
    for status in [map.status(), set.status(), cell.status(), vec.status()] {
        assert!(status.is_online && status.stopped.is_none(), "{status:?}");
    }
    output(&node, r#"put map:prices 1 {"cents":1}"#).await;
    assert!(map.get(&1) == Some(price(1)));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_prints_the_offset() {
    let node = node().build().await.unwrap();
    let log = Log::<Price>::builder(&node, "sales")
        .online_writer()
        .await
        .unwrap();
    let first = printed(&node, r#"append log:sales {"cents":5}"#).await;
    assert_eq!(first, json!({"offset": 0}));
    assert!(log.read(0).await.unwrap() == price(5));
    for message in ["refund", "7 --message-id 7", "refund --message-key alice"] {
        fails(
            &node,
            &format!("append log:sales {message}"),
            "Log<AnyMessage>",
        )
        .await;
    }
    // A member accepts the messages of each type with which its node has opened the log.
    let texts = Log::<String>::builder(&node, "sales")
        .writer()
        .await
        .unwrap();
    let second = printed(&node, "append log:sales refund --message-key alice").await;
    assert_eq!(second, json!({"offset": 1}));
    let read = printed(&node, "log read sales --from 1").await;
    assert_eq!(read["value"], "refund");
    assert_eq!(log.append(price(6)).await.unwrap(), 2);
    for is_duplicate in [false, true] {
        let line = printed(
            &node,
            "append log:sales tip --message-key bob --message-id 7",
        )
        .await;
        assert_eq!(line, json!({"offset": 3, "duplicate": is_duplicate}));
    }
    // The command ends although its filter skips the last message.
    for filter in ["--message-key alice", "--prefix al"] {
        let read = printed(&node, &format!("log read sales {filter}")).await;
        assert_eq!(
            read,
            json!({"offset": 1, "key": "alice", "value": "refund"})
        );
    }
    assert_eq!(
        printed(&node, "append log:sales 7").await,
        json!({"offset": 4})
    );
    assert_eq!(texts.read(4).await.unwrap(), "7");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_require_the_secret_the_write_key_and_a_ticket() {
    let node = node().build().await.unwrap();
    let config = CollectionConfig::default()
        .with_secret(GroupKey::from_bytes([7; 32]))
        .with_write_secret(WriteKey::from_bytes([8; 32]));
    let map = Map::<u8, u8>::builder(&node, "map").with_config(config.clone());
    let map = map.online_writer().await.unwrap();
    let log = Log::<u8>::builder(&node, "log").with_config(config);
    let log = log.online_writer().await.unwrap();
    map.insert(1, 1).await.unwrap();
    let secret = format!("--group-secret {}", "07".repeat(32));
    let key = |byte: &str| format!("{secret} --write-key {}", byte.repeat(32));
    let writes = ["put map:map 2 2", "remove map:map 1", "append log:log 3"];
    for write in writes {
        fails(&node, write, "--group-secret-file").await;
        fails(&node, &format!("{write} {secret}"), "--write-key-file").await;
        fails(&node, &format!("{write} {}", key("09")), "--write-key-file").await;
    }
    assert_eq!((map.get(&1), map.get(&2)), (Some(1), None));
    assert_eq!(log.offsets().await.unwrap(), 0..0);
    for write in writes {
        output(&node, &format!("{write} {}", key("08"))).await;
    }
    assert_eq!((map.get(&1), map.get(&2)), (None, Some(2)));
    assert_eq!(log.read(0).await.unwrap(), 3);

    node.discovery()
        .add_ticket(ticket(node.local().id()))
        .unwrap();
    let config = CollectionConfig::default().require_ticket(staff());
    let gated = Cell::<u8>::builder(&node, "gated").with_config(config);
    let gated = gated.online_writer().await.unwrap();
    let report = command(&node, "inspect").output().await.unwrap().stdout;
    let report = String::from_utf8(report).unwrap();
    assert!(report.contains("REQUIRES TICKETS\ngated\n\n"), "{report}");
    fails(&node, "put cell:gated 1", "--ticket-file").await;
    let token = ticket(SecretKey::from(OPERATOR).peer_id()).data;
    for (arguments, expected) in [
        ("put cell:gated 1", None),
        ("put cell:gated 1 --no-ticket-check", Some(1)),
    ] {
        let mut put = command(&node, arguments);
        put.env("SMALTI_OPERATOR_KEY", OPERATOR);
        put.env("SMALTI_TICKET", str::from_utf8(&token).unwrap());
        let output = put.output().await.unwrap();
        assert_eq!(output.status.success(), expected.is_some(), "{output:?}");
        assert_eq!(gated.read(), expected);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_continues_when_its_gateway_leaves() {
    let first = node().build().await.unwrap();
    let old = Map::<u8, u8>::builder(&first, "stock").online_writer();
    let old = old.await.unwrap();
    let mut watch = command(&first, "watch stock");
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = async || -> Value {
        serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap()
    };
    bounded(async {
        assert_eq!(next().await["event"], "snapshot");
        assert_eq!(next().await["event"], "synced");
        let second = node().with_bootstrap(first.local().addr());
        let second = second.build().await.unwrap();
        let map = Map::<u8, u8>::builder(&second, "stock").online_writer();
        let map = map.await.unwrap();
        map.insert(1, 10).await.unwrap();
        assert_eq!(next().await["key"], 1);
        old.leave().await.unwrap();
        first.shutdown().await;
        map.insert(2, 20).await.unwrap();
        assert_eq!(next().await["key"], 2);
        second.shutdown().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_prints_changes_and_fails_when_the_last_member_leaves() {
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
    let streams = node.streams();
    let history = || Retention::default().max_messages(10);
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
        assert_eq!(printed, line(r#"{"$bytes":"YWJj"}"#));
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
async fn revoke_frees_one_key_of_a_running_node() {
    let node = node().build().await.unwrap();
    let locks = Leases::<String>::builder(&node, "locks").online_writer();
    let locks = locks.await.unwrap();
    let hung = locks.lock("nightly".to_owned()).await.unwrap();
    let other = locks.lock("other".to_owned()).await.unwrap();

    let token = hung.token();
    let printed = output(&node, &format!("revoke leases:locks nightly {token}")).await;
    assert_eq!(printed.trim(), format!("{{\"revoked\":{token}}}"));
    let next = locks.lock("nightly".to_owned()).await.unwrap();
    assert!(!hung.is_held() && other.is_held() && next.token() > token);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_shows_lease_holders_only_to_readers() {
    let node = node().build().await.unwrap();
    let secret = "07".repeat(32);
    let config = CollectionConfig::default()
        .with_secret(GroupKey::from_bytes([7; 32]))
        .with_write_secret(WriteKey::from_bytes([8; 32]));
    let closed = Leases::<String>::builder(&node, "closed")
        .with_config(config)
        .online_writer();
    let closed = closed.await.unwrap();
    let open = Leases::<String>::builder(&node, "open")
        .online_writer()
        .await
        .unwrap();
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
        crate::secrets::GENERATED_ID,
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
    assert!(table.contains(&node.name_suffix()), "{output:?}");
}
