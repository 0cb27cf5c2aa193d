//! The names and the data that inspections, metrics and the dashboard reveal.

use serde_json::Value;
use smalti::collections::Map;
use smalti::groups::{ApplyContext, GroupKey, Serialized, StateMachine};
use smalti::leases::Leases;
use smalti::logs::Log;
use smalti::{UniqueId, unique_id};

use crate::authorization::{NETWORK, node};
use crate::command::{LISTEN, Node, bounded, smalti};
use crate::dashboard::get;
use crate::data::{command, fails, output};

/// A part of every key and value.
const SECRET: &str = "confidential";

/// A state machine that quotes its command in a panic.
struct Indiscreet;

impl StateMachine for Indiscreet {
    type Command = String;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        unique_id!("indiscreet")
    }
    fn apply(&mut self, command: String, _: ApplyContext) {
        panic!("cannot apply {command}");
    }
    fn query(&self, (): ()) {}
    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }
    fn restore(&mut self, _: Serialized<()>) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_client_can_read_keys_and_values() {
    let node = node().build().await.unwrap();
    let secret = || SECRET.to_owned();
    let map = Map::builder(&node, "map").online_writer().await.unwrap();
    map.insert(secret(), secret()).await.unwrap();
    let leases = Leases::<String, String>::builder(&node, "locks");
    let leases = leases.online_writer().await.unwrap();
    let _lease = leases.acquire(secret(), secret()).await.unwrap();

    // The first message becomes a dead letter, and the third one waits for the second one.
    let log = Log::builder(&node, "orders").online_writer().await.unwrap();
    let mut worker = log.consumer_group("billing").join().await.unwrap();
    assert_eq!(log.blocking_key("billing").await.unwrap(), None);
    for _ in 0..3 {
        log.with_key(SECRET).append(secret()).await.unwrap();
    }
    worker.recv().await.unwrap().reject(SECRET).await.unwrap();
    let _delivery = worker.recv().await.unwrap();
    // A message counts as waiting once the consumer group has passed it.
    log.with_key("other").append(secret()).await.unwrap();
    let _other = worker.recv().await.unwrap();

    let group = node.groups().with_key(GroupKey::named("panics"));
    let group = group.with_state_machine(Indiscreet).join().await.unwrap();
    group.execute(secret()).await.unwrap_err();
    bounded(async {
        while group.status().stopped.is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(group.status().stopped.unwrap().to_string().contains(SECRET));

    let member = crate::authorization::node().build().await.unwrap();
    let address = node.local().addr();
    member.discovery().sync_with(address.clone()).await.unwrap();
    let inspection = member.admin().inspect(node.local().id()).await.unwrap();
    let inspection = smalti_base::wire::encode(&inspection).unwrap();
    let mut arguments = smalti(&["dashboard", "-n", NETWORK, "-b", &address.to_string()]);
    arguments.args(LISTEN).args(["--http", "127.0.0.1:0"]);
    let dashboard = Node::spawn(arguments);
    let state = get(dashboard.line.strip_prefix("http://").unwrap(), "/state");
    for (public, expected) in [
        (String::from_utf8_lossy(&inspection).into(), "panicked"),
        (state, "panicked"),
        (node.metrics().read().not_ready().unwrap(), "panicked"),
        (node.metrics().encode(), "billing"),
    ] {
        assert!(public.contains(expected), "{public}");
        assert!(!public.contains(SECRET), "{public}");
    }

    let key = output(&node, "log blocking-key orders billing").await;
    assert_eq!(key, format!("{SECRET}\n"));
    fails(&node, "log blocking-key orders mail", "consumer group").await;
    member.shutdown().await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unprintable_name_selects_its_group_and_is_printed_escaped() {
    const NAME: &str = "a\u{1b}\n\u{9b}";
    const ESCAPED: &str = r"a\u{1b}\n\u{9b}";
    let node = node().build().await.unwrap();
    let log = Log::builder(&node, NAME).online_writer().await.unwrap();
    log.append(NAME.to_owned()).await.unwrap();
    let mut worker = log.consumer_group(NAME).join().await.unwrap();
    worker.recv().await.unwrap().reject(NAME).await.unwrap();
    let _lookalike = log.consumer_group(ESCAPED).join().await.unwrap();

    let letter = output(&node, &format!("log dead-letters {NAME} {NAME}")).await;
    let parsed: Value = serde_json::from_str(&letter).unwrap();
    assert_eq!(parsed["consumer_group"], NAME);
    assert_eq!(parsed["value"], NAME);
    assert_eq!(parsed["reason"], ESCAPED);
    let plan = output(&node, &format!("log drop log:{NAME} {NAME} all --dry-run")).await;
    let subject = format!("consumer group {ESCAPED} of log {ESCAPED} has dead letters (1)");
    assert!(plan.starts_with(&subject), "{plan}");
    let table = command(&node, "inspect").output().await.unwrap().stdout;
    let metrics = node.metrics().encode();
    let lags = metrics
        .lines()
        .filter(|it| it.starts_with("smalti_consumer_group_lag"));
    let series = std::collections::BTreeSet::from_iter(lags.map(|it| it.split(' ').next()));
    assert_eq!(series.len(), 2, "{metrics}");
    for text in [letter, plan, String::from_utf8(table).unwrap(), metrics] {
        assert!(!text.contains(['\u{1b}', '\u{9b}']), "{text:?}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_names_of_consumer_groups_are_reported_exactly() {
    let node = node().build().await.unwrap();
    let log = Log::<u8>::builder(&node, "orders").online_writer();
    let log = log.await.unwrap();
    let names = Vec::from_iter((0..256).map(|index| format!("{index:0255}")));
    for name in &names {
        log.consumer_group(name).join().await.unwrap();
    }
    let report: Value = serde_json::from_str(&output(&node, "inspect --json").await).unwrap();
    let reported = report["groups"][0]["log"]["consumer_groups"].as_array();
    let reported = reported.unwrap().iter().map(|it| it[0].as_str().unwrap());
    assert_eq!(Vec::from_iter(reported), names);
    node.shutdown().await;
}
