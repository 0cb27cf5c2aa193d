//! The metrics and health endpoints of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use smalti::collections::{CollectionConfig, Map};
use smalti::discovery::{Config, PeerAddr};
use smalti::groups::Storage;
use smalti::{Network, NetworkBuilder, PeerId, unique_id};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::nodes::{Trade, soon, trade};

const LOOPBACK: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);
const DOCUMENTED: &str = include_str!("../../../docs/src/metrics.md");
const ALERTS: &str = include_str!("../../../docs/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../docs/monitoring/dashboard.json");

fn node(bootstrap: Option<&Network>) -> NetworkBuilder {
    crate::nodes::trace();
    let mut config = Config::builder();
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap.local().addr());
    }
    Network::builder("monitored")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from(LOOPBACK)])
        .with_prometheus_addr(LOOPBACK.into())
        .with_discovery(config)
}

/// Requests `path` from the node, and returns the status code and the body.
async fn get(network: &Network, path: &str) -> (u16, String) {
    let address = network.metrics().served_at().expect("metrics are served");
    let requested = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = soon("a response", requested)
        .await
        .expect("the node responds");
    let (head, text) = answer
        .split_once("\r\n\r\n")
        .expect("the response has headers");
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    (
        status.expect("the response has a status code"),
        text.to_owned(),
    )
}

/// Requests `path` until `is_expected` accepts the body, because a response can be up to 1 s old.
async fn get_until(
    network: &Network,
    path: &str,
    is_expected: impl Fn(&str) -> bool,
) -> (u16, String) {
    let polled = async {
        loop {
            let (status, text) = get(network, path).await;
            if is_expected(&text) {
                return (status, text);
            }
            network.clock().sleep(Duration::from_millis(50)).await;
        }
    };
    soon("the expected response", polled).await
}

/// Returns the documented metrics and their types.
fn documented() -> BTreeMap<&'static str, &'static str> {
    let rows = DOCUMENTED
        .lines()
        .filter(|line| line.starts_with("| `smalti_"));
    let row = |row: &'static str| {
        let mut cells = row.split('|').map(str::trim).skip(1);
        let name = cells.next()?.trim_matches('`');
        Some((name, cells.next()?))
    };
    rows.filter_map(row).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrape_contains_exactly_the_documented_metrics() {
    let directory = std::env::temp_dir().join(format!("smalti-metrics-{}", std::process::id()));
    let first = node(None).with_data_dir(&directory).build().await.unwrap();
    let second = node(Some(&first)).build().await.unwrap();
    let prices = Map::<String, u64>::builder(&first, unique_id!("prices"))
        .with_config(CollectionConfig::default().with_storage(Storage::Durable))
        .online_writer();
    let prices = soon("the map", prices).await.unwrap();
    for number in 0..20 {
        let written = prices.insert("bread".to_owned(), number);
        soon("a write", written).await.unwrap();
    }
    soon("a strong read", prices.strong()).await.unwrap();
    let orders = soon(
        "the log",
        smalti::logs::Log::<u8>::builder(&first, "orders")
            .with_config(CollectionConfig::default().with_storage(Storage::InMemory))
            .online_writer(),
    )
    .await
    .unwrap();
    let _worker = soon("a worker", orders.consumer_group("\"mail\"").join())
        .await
        .unwrap();
    soon("an append", orders.append(7)).await.unwrap();
    let trades = first.streams().produce::<Trade>();
    let mut consumer = second.streams().consume::<Trade>();
    soon("a consumer", trades.when().online())
        .await
        .expect("still running");
    for number in 0..10 {
        soon("sending", trades.send(trade(number))).await.unwrap();
        soon("a trade", consumer.next()).await.unwrap();
    }

    let (status, scraped) = get(&first, "/metrics").await;
    assert_eq!(status, 200);
    let types = scraped
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    let types: BTreeMap<&str, &str> = types.filter_map(|it| it.split_once(' ')).collect();
    assert_eq!(types, documented());
    // Prometheus rejects a page in its text format 0.0.4 that has any other type.
    let is_portable = |kind: &&str| ["counter", "gauge", "histogram"].contains(kind);
    assert!(types.values().all(is_portable), "{types:?}");
    assert!(scraped.ends_with("# EOF\n"));

    let value = |text: &str, sample: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(sample));
        let value = line.and_then(|value| value.trim().parse::<f64>().ok());
        value.unwrap_or_else(|| panic!("there is no {sample} in:\n{text}"))
    };
    let prices = |name: &str| value(&scraped, &format!("{name}{{group=\"prices\"}}"));
    assert_eq!(prices("smalti_group_leads"), 1.0);
    // The second node has not opened the map.
    assert_eq!(prices("smalti_group_under_replicated"), 1.0);
    assert_eq!(prices("smalti_group_passive"), 0.0);
    // The count can exceed the 20 writes, because one additional command registers the map's types.
    assert!(prices("smalti_group_command_seconds_count") >= 20.0);
    let all = "smalti_group_command_seconds_bucket{le=\"+Inf\",group=\"prices\"}";
    assert_eq!(
        value(&scraped, all),
        prices("smalti_group_command_seconds_count")
    );
    assert!(prices("smalti_group_command_seconds_sum") > 0.0);
    assert!(prices("smalti_group_strong_read_seconds_count") >= 1.0);
    assert!(value(&scraped, "smalti_disk_write_seconds_count") > 0.0);
    let lag = r#"smalti_consumer_group_lag{group="orders",consumer_group="\"mail\""}"#;
    assert_eq!(value(&scraped, lag), 1.0);
    assert_eq!(value(&scraped, "smalti_peers"), 1.0);
    // Wait for the metrics of the last message, which are updated just after the consumer receives
    // it. The delay is the last metric to be updated.
    let delays = "smalti_stream_delay_seconds_count{stream=\"Trade\"}";
    let (_, there) = get_until(&second, "/metrics", |it| value(it, delays) >= 10.0).await;
    let consumed = "smalti_stream_messages_total{stream=\"Trade\",direction=\"consumed\"}";
    assert_eq!(value(&there, consumed), 10.0);
    assert_eq!(value(&there, delays), 10.0);

    if let Some(file) = std::env::var_os("SCRAPE_TO") {
        std::fs::write(file, &scraped).unwrap();
    }
    soon("the end", second.shutdown()).await;
    soon("the end", first.shutdown()).await;
    std::fs::remove_dir_all(directory).unwrap();
}

#[tokio::test]
async fn node_is_ready_once_its_groups_are_online() {
    let first = node(None).build().await.unwrap();
    assert_eq!(get(&first, "/livez").await, (200, "ok\n".to_owned()));
    assert_eq!(get(&first, "/readyz").await, (200, "ok\n".to_owned()));
    assert_eq!(get(&first, "/else").await.0, 404);
    // The first node waits until the second node creates the map.
    let config = CollectionConfig::default().join_only();
    let prices = Map::<u8, u8>::builder(&first, unique_id!("prices"))
        .with_config(config)
        .writer();
    let prices = soon("the first", prices).await.unwrap();
    let (status, reason) = get_until(&first, "/readyz", |it| it != "ok\n").await;
    assert_eq!(status, 503);
    assert!(reason.starts_with("group prices: forming"), "{reason}");
    let (_, scraped) = get(&first, "/metrics").await;
    for sample in [
        "smalti_group_has_quorum{group=\"prices\"} 0",
        "smalti_group_ready{group=\"prices\"} 0",
        "smalti_group_unavailable{group=\"prices\",reason=\"forming\"} 1",
    ] {
        assert!(scraped.lines().any(|line| line == sample), "{scraped}");
    }
    let second = node(Some(&first)).build().await.unwrap();
    let there = Map::<u8, u8>::writer(&second, unique_id!("prices"));
    let there = soon("the second", there).await.unwrap();
    soon("the map", prices.online()).await.unwrap();
    assert_eq!(get_until(&first, "/readyz", |it| it == "ok\n").await.0, 200);
    drop(there);
    soon("the end", second.shutdown()).await;
    soon("the end", first.shutdown()).await;
}

#[tokio::test]
async fn an_unreachable_bootstrap_peer_has_a_gauge() {
    let unresponsive = tokio::net::UdpSocket::bind(LOOPBACK).await.unwrap();
    let id = PeerId::from_bytes([7; 32]);
    let absent = PeerAddr::new(id, [unresponsive.local_addr().unwrap()]);
    let network = node(None).with_bootstrap(absent).build().await.unwrap();
    let prices = Map::<u8, u8>::writer(&network, unique_id!("prices"));
    let _prices = soon("the map", prices).await.unwrap();
    let sample = "smalti_bootstrap_unreachable_seconds{peer=\"0707070707\"} ";
    get_until(&network, "/metrics", |it| it.contains(sample)).await;
    soon("the end", network.shutdown()).await;
}

#[tokio::test]
async fn all_requests_share_a_snapshot_for_one_second() {
    let network = node(None).build().await.unwrap();
    // A paused clock does not advance automatically while a blocking task runs.
    let (running, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv_timeout(crate::nodes::TIMEOUT));
    tokio::time::pause();
    assert_eq!(get(&network, "/readyz").await.0, 200);
    let _trades = network.streams().produce::<Trade>();
    let has_stream = async || get(&network, "/metrics").await.1.contains("\"Trade\"");
    tokio::time::advance(Duration::from_millis(999)).await;
    assert_eq!(tokio::join!(has_stream(), has_stream()), (false, false));
    tokio::time::advance(Duration::from_millis(1)).await;
    assert!(has_stream().await);
    tokio::time::resume();
    drop(running);
    soon("the end", network.shutdown()).await;
}

#[tokio::test]
async fn error_names_the_metrics_address_in_use() {
    let taken = tokio::net::TcpListener::bind(LOOPBACK).await.unwrap();
    let address = taken.local_addr().unwrap();
    let built = node(None).with_prometheus_addr(address).build().await;
    let error = built.unwrap_err().to_string();
    let expected = format!("failed to serve metrics at {address}: ");
    assert!(error.starts_with(&expected), "{error}");
}

#[test]
fn alerts_and_dashboard_reference_only_existing_metrics() {
    let documented = documented();
    for (file, text) in [("alerts.yml", ALERTS), ("dashboard.json", DASHBOARD)] {
        let is_part = |c: char| c.is_ascii_lowercase() || c == '_';
        let words = text.split(|c| !is_part(c));
        let requested: BTreeSet<&str> = words.filter(|word| word.starts_with("smalti_")).collect();
        assert!(requested.len() > 5, "{file} references only {requested:?}");
        for name in requested {
            let endings = ["_total", "_bucket", "_count", "_sum", ""];
            let base = endings.iter().find_map(|ending| name.strip_suffix(ending));
            let is_documented = base.is_some_and(|base| documented.contains_key(base));
            assert!(is_documented, "{file} references the unknown metric {name}");
        }
    }
}

/// A rate needs two samples, and Prometheus scrapes once per minute by default.
#[test]
fn dashboard_ranges_span_several_scrapes() {
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let mut ranges = 0;
    for query in panels.flat_map(|panel| panel["targets"].as_array().unwrap()) {
        for range in query["expr"].as_str().unwrap().split('[').skip(1) {
            // Without a minimum interval, Grafana assumes a scrape every 15 s.
            let is_adaptive = range.starts_with("$__rate_interval]") && query["interval"] == "1m";
            assert!(is_adaptive || range.starts_with("5m]"), "{query}");
            ranges += 1;
        }
    }
    assert!(ranges > 5, "the queries should be found");
}

#[tokio::test]
async fn idle_clients_do_not_block_other_requests() {
    let network = node(None).build().await.unwrap();
    let address = network.metrics().served_at().unwrap();
    let mut unresponsive = Vec::new();
    for _ in 0..40 {
        unresponsive.push(TcpStream::connect(address).await.unwrap());
    }
    assert_eq!(soon("the probe", get(&network, "/livez")).await.0, 200);
    soon("the end", network.shutdown()).await;
}
