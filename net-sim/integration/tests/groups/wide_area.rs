//! Tests catch-up, large writes and competing streams on slow or long paths.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all, try_join_all};
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map, MapWriter};
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_core::internal::InternalSettings;
use smalti_core::leases::Leases;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::groups::many::{HOSTS, SECOND};

/// Runs `test` on three nodes. The paths of `a` have `rtt_ms` and `kbit`, and the other is a LAN.
fn run(rtt_ms: u64, kbit: u64, test: impl AsyncFn(&Control, [Network; 3]) -> AppResult + 'static) {
    let nodes = Rc::new(RefCell::new(BTreeMap::new()));
    let test = Rc::new(test);
    let mut simulation = Simulation::new(1)
        .with_production_settings()
        .without_tokio_timers();
    for host in HOSTS {
        let nodes = nodes.clone();
        simulation = simulation.service_with(
            host,
            |it| it.with_data_dir("data"),
            move |node| {
                nodes.borrow_mut().insert(host, node);
                std::future::pending()
            },
        );
    }
    // The test runs on a host, because a script cannot use the timers of a node.
    let shared = Rc::new(OnceCell::new());
    let control = shared.clone();
    let simulation = simulation.script(move |control| {
        shared.get_or_init(|| control);
        std::future::ready(())
    });
    let simulation = simulation.client("test", move || {
        let nodes = nodes.clone();
        let test = test.clone();
        let control = control.clone();
        async move {
            let control = control.get().expect("the script starts first");
            let path = LinkFaults::constant(Duration::from_millis(rtt_ms / 2));
            let path = path.with_buffer(60 * SECOND);
            control.links(LinkFaults::constant(Duration::from_millis(1)));
            control.path("a", ["b", "c"], path.with_bandwidth(kbit * 125));
            control.path(["b", "c"], "a", path.with_bandwidth(kbit * 125));
            sleep(3 * SECOND).await;
            let nodes = HOSTS.map(|host| nodes.borrow()[host].clone());
            test(control, nodes).await
        }
    });
    simulation
        .duration(300 * SECOND)
        .run()
        .expect("all operations succeed");
}

async fn open(node: &Network, config: ConsensusConfig) -> MapWriter<u64, String> {
    open_named(node, "map", config).await
}

async fn open_named(node: &Network, name: &str, config: ConsensusConfig) -> MapWriter<u64, String> {
    let config = CollectionConfig::default().with_consensus_config(config);
    let config = config.with_storage(Storage::InMemory);
    let map = Map::builder(node, name).with_config(config);
    map.online_writer().await.expect("the settings are valid")
}

/// Opens the map on all nodes, so that `a` leads.
async fn open_all(nodes: &[Network], name: &str) -> Vec<MapWriter<u64, String>> {
    let mut maps = Vec::new();
    for node in nodes {
        maps.push(open_named(node, name, ConsensusConfig::default()).await);
    }
    assert!(maps[0].status().is_leader());
    maps
}

#[test]
fn catch_up_fills_a_long_path_with_entries_and_with_chunks() {
    let compacting = ConsensusConfig::default()
        .with_snapshot_interval(1_100)
        .with_log_window(2);
    for config in [ConsensusConfig::default(), compacting] {
        run(300, 1_000_000, async move |control, [a, b, _]| {
            let source = open(&b, config.clone()).await;
            for key in 0..1_100 {
                source.insert(key, "x".repeat(30_000)).await?;
            }
            let started = control.elapsed();
            assert_eq!(open(&a, config.clone()).await.len(), 1_100);
            // A fixed window of 512 KiB requires 19 s.
            let took = control.elapsed() - started;
            assert!(took < 12 * SECOND, "{took:?}");
            Ok(())
        });
    }
}

#[test]
fn catch_up_fetches_a_large_entry_only_once() {
    run(40, 1_000, async |control, [a, b, _]| {
        let source = open(&b, ConsensusConfig::default()).await;
        source.insert(0, "x".repeat(2_000_000)).await?;
        for _ in 0..1_100 {
            source.insert(1, String::new()).await?;
        }
        let _member = open(&a, ConsensusConfig::default()).await;
        sleep(10 * SECOND).await;
        let sent = control.bytes_sent("b");
        assert!(sent < 2_600_000, "{sent}");
        Ok(())
    });
}

#[test]
fn a_large_write_at_512_kbit_causes_no_election() {
    run(40, 512, async |_, nodes| {
        let maps = open_all(&nodes, "map").await;
        maps[0].insert(0, "x".repeat(1_000_000)).await?;
        assert_eq!(maps[0].status().term.0, 1);
        Ok(())
    });
}

#[test]
fn a_stream_that_fills_the_path_delays_writes_only_briefly() {
    run(40, 2_000, async |control, nodes| {
        let maps = open_all(&nodes[..2], "map").await;
        let producer = nodes[0].streams().produce::<String>();
        let mut consumer = nodes[1].streams().consume::<String>();
        producer.when().subscribed().await?;
        let produce = async { while producer.send("x".repeat(60_000)).await.is_ok() {} };
        let consume = async { while consumer.recv().await.is_some() {} };
        let write = async {
            while control.bytes_sent("a") < 6_000_000 {
                let started = control.elapsed();
                maps[1].insert(0, String::new()).await?;
                let took = control.elapsed() - started;
                assert!(took < 2 * SECOND, "{took:?}");
            }
            Ok(())
        };
        smalti_core::select! {
            result = write => result,
            () = produce => Err("the producer has stopped".into()),
            () = consume => Err("the consumer has stopped".into()),
        }
    });
}

/// Returns the median time of 15 calls of `operation`, while `files` has 8 MiB of writes in flight.
async fn median_during_import(
    control: &Control,
    files: &MapWriter<u64, String>,
    operation: impl AsyncFn() -> bool,
) -> Duration {
    let import = join_all((0..32).map(async |key| {
        loop {
            // The last writes in the queue of a slow path time out.
            let _ = files.insert(key, "x".repeat(256 << 10)).await;
        }
    }));
    let measure = async {
        sleep(SECOND).await;
        let mut times = Vec::new();
        for _ in 0..15 {
            let started = control.elapsed();
            assert!(operation().await, "an operation has failed");
            times.push(control.elapsed() - started);
        }
        times.sort();
        times[times.len() / 2]
    };
    smalti_core::select! {
        median = measure => median,
        _ = import => unreachable!("the import never ends"),
    }
}

#[test]
fn an_import_does_not_hold_back_the_commit_index() {
    run(80, 8_000, async |control, nodes| {
        let files = open_all(&nodes, "files").await;
        let read = async || files[1].strong().await.is_ok();
        let median = median_during_import(control, &files[0], read).await;
        assert!(median < SECOND * 3 / 4, "{median:?}");
        Ok(())
    });
}

#[test]
fn an_import_on_a_lossy_path_does_not_delay_another_group() {
    run(30, 100_000, async |control, nodes| {
        let files = open_all(&nodes, "files").await;
        let settings = open_all(&nodes, "settings").await;
        let lossy = LinkFaults::constant(Duration::from_millis(15)).with_loss_ppm(5_000);
        control.path("a", ["b", "c"], lossy);
        // Without the import, these take 120 ms.
        let both = async || {
            settings[1].insert(0, String::new()).await.is_ok() && settings[1].strong().await.is_ok()
        };
        let median = median_during_import(control, &files[0], both).await;
        assert!(median < Duration::from_millis(240), "{median:?}");
        Ok(())
    });
}

#[test]
fn a_confirmed_read_waits_for_a_lagging_replica() {
    run(40, 100_000, async |control, nodes| {
        let maps = open_all(&nodes, "map").await;
        control.path("a", "c", LinkFaults::default().with_bandwidth(125_000));
        maps[0].insert(0, "x".repeat(1_000_000)).await?;
        let started = control.elapsed();
        assert_eq!(maps[2].strong().await?.len(), 1);
        assert!(control.elapsed() - started > 5 * SECOND);
        Ok(())
    });
}

#[test]
fn a_distant_client_reads_about_as_fast_as_a_replica() {
    run(200, 1_000_000, async |control, [a, b, _]| {
        let source = open(&b, ConsensusConfig::default()).await;
        for key in 0..200 {
            source.insert(key, "x".repeat(100_000)).await?;
        }
        let client = Map::<u64, String>::builder(&a, "map").client().await?;
        let started = control.elapsed();
        assert_eq!(client.contents().await?.result.len(), 200);
        // A fixed window of 256 KiB requires 15 s.
        let took = control.elapsed() - started;
        assert!(took < 5 * SECOND, "{took:?}");
        Ok(())
    });
}

#[test]
fn a_client_retains_its_lease_if_the_path_slows_down_during_a_large_read() {
    run(100, 200_000, async |control, [a, b, _]| {
        let durable = || CollectionConfig::default().with_storage(Storage::Durable);
        let builder = |node| Leases::<u32, String>::builder(node, "leases").with_config(durable());
        let source = builder(&b).online_writer().await?;
        let mut held = Vec::new();
        for key in 1..=300 {
            held.push(source.acquire(key, "x".repeat(50_000)).await?);
        }
        let client = builder(&a).client().await?;
        let lease = client.acquire(0, String::new()).await?;
        let slow_down = async {
            while control.bytes_sent("b") < 8_000_000 {
                sleep(SECOND / 100).await;
            }
            control.path(
                "b",
                "a",
                LinkFaults::constant(SECOND / 20).with_bandwidth(125_000),
            );
        };
        join(client.range(.., 1_000), slow_down).await.0?;
        assert!(lease.is_held());
        Ok(())
    });
}

#[test]
fn the_large_reads_of_many_clients_starve_no_other_client_of_their_node() {
    run(100, 4_000, async |control, [a, b, _]| {
        let source = open(&b, ConsensusConfig::default()).await;
        source
            .extend((0..50).map(|key| (key, "x".repeat(10_000))))
            .await?;
        let connect = async || Map::<u64, String>::builder(&a, "map").client().await;
        let clients = try_join_all((0..16).map(|_| connect())).await?;
        let reader = connect().await?;
        let short_reads = async {
            loop {
                let started = control.elapsed();
                reader.get(&u64::MAX).await?;
                let took = control.elapsed() - started;
                assert!(took < 2 * SECOND, "{took:?}");
            }
        };
        smalti_core::select! {
            read = try_join_all(clients.iter().map(async |it| it.contents().await)) => Ok(read.map(drop)?),
            failure = short_reads => failure,
        }
    });
}

#[test]
fn a_read_continues_while_its_large_window_drains() {
    run(100, 1_000_000, async |control, [a, b, _]| {
        let source = open(&b, ConsensusConfig::default()).await;
        for key in 0..200 {
            source.insert(key, "x".repeat(100_000)).await?;
        }
        let client = Map::<u64, String>::builder(&a, "map").client().await?;
        let slow_down = async {
            while control.bytes_sent("b") < 10_000_000 {
                sleep(SECOND / 100).await;
            }
            let slow = LinkFaults::constant(SECOND / 20).with_bandwidth(60_000);
            control.path("b", "a", slow);
        };
        let started = control.elapsed();
        join(client.contents(), slow_down).await.0?;
        // The whole map would take 333 s.
        let took = control.elapsed() - started;
        assert!(took < 240 * SECOND, "the read has restarted: {took:?}");
        Ok(())
    });
}

#[test]
fn an_import_fills_a_path_that_has_become_longer() {
    run(2, 100_000, async |control, nodes| {
        let files = open_all(&nodes[..2], "files").await;
        control.path("a", "b", LinkFaults::constant(SECOND / 10));
        control.path("b", "a", LinkFaults::constant(SECOND / 10));
        sleep(15 * SECOND).await;
        let started = control.elapsed();
        try_join_all((0..32).map(|key| files[0].insert(key, "x".repeat(256 << 10)))).await?;
        // The minimum window requires 25 s.
        let took = control.elapsed() - started;
        assert!(took < 5 * SECOND, "{took:?}");
        Ok(())
    });
}

#[test]
fn an_import_builds_only_a_short_queue_in_a_large_buffer() {
    run(30, 20_000, async |control, nodes| {
        let files = open_all(&nodes, "files").await;
        let settings = open_all(&nodes, "settings").await;
        let read = async || settings[1].strong().await.is_ok();
        let median = median_during_import(control, &files[0], read).await;
        assert!(median < SECOND / 4, "{median:?}");
        Ok(())
    });
}

#[test]
fn concurrent_reads_do_not_saturate_a_slow_path() {
    run(30, 512, async |_, nodes| {
        let maps = open_all(&nodes, "map").await;
        let reads = join_all((0..4_000).map(|_| maps[1].strong())).await;
        assert!(reads.iter().all(Result::is_ok));
        Ok(())
    });
}
