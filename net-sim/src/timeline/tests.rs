use std::time::Duration;

use smalti_core::collections::Map;
use smalti_core::logs::Log;
use smalti_core::{Network, StoreId, unique_id};

use super::log::Source;
use super::recording::Status;
use super::*;
use crate::{AppResult, Deployment, Simulation, operation_enabled, sleep};

const STOCK: StoreId = unique_id!("stock");
const SECOND: Duration = Duration::from_secs(1);

/// Writes to a map at 3 s and at 6 s, and fails at 8 s.
async fn write_twice(network: Network) -> AppResult {
    let map = Map::<u32, u32>::builder(&network, STOCK);
    let (map, ()) = futures_util::future::join(map.online_writer(), sleep(3 * SECOND)).await;
    let map = map?;
    let write = async {
        assert!(operation_enabled("restock"));
        map.insert(1, 1).await?;
        tracing::info!(target: "shop", "restocked");
        sleep(3 * SECOND).await;
        map.insert(1, 2).await
    };
    assert!(crate::timeout(5 * SECOND, write).await.is_none());
    Err("</script> is out of stock".into())
}

async fn replicate(network: Network) -> AppResult {
    let _map = Map::<u32, u32>::builder(&network, STOCK)
        .online_writer()
        .await?;
    std::future::pending().await
}

fn timeline() -> Timeline {
    let simulation = || {
        Simulation::new(1)
            .host("ann", write_twice)
            .service("bob", replicate)
            .service("eve", replicate)
            .script(|control| async move {
                control.sleep(5 * SECOND).await;
                control.partition("ann", ["bob", "eve"]);
                control.pause("bob");
                control.sleep(SECOND).await;
                control.crash("bob");
                control.crash("eve");
                control.restart("eve");
            })
    };
    record(&simulation())
}

fn record(simulation: &Simulation) -> Timeline {
    let (result, log) = capture_log("debug", || simulation.run_for_timeline());
    let mut error = result.unwrap_err();
    Timeline::new("stock", &mut error.report, Some(&error.cause), log)
}

#[test]
fn a_host_appears_only_once_it_has_run() {
    let shop = Deployment::new("shop", |_, _| std::future::pending());
    let simulation = Simulation::new(1).deployment(shop.replicas(1));
    let timeline = record(
        &simulation
            .duration(3 * SECOND)
            .script(|control| async move {
                control.partition("shop-0", "shop-15");
                control.sleep(SECOND).await;
                control.deployment("shop").scale_to(2).await;
                std::future::pending::<()>().await;
            }),
    );
    assert!(timeline.hosts.iter().flatten().eq(["shop-0", "shop-1"]));
    assert_eq!(items(&timeline, TimelineItemKind::Down), []);
    assert_eq!(items(&timeline, TimelineItemKind::Partitioned), []);
}

/// Returns the host, the start and end in whole seconds, and the label of each item of `kind`.
fn items(timeline: &Timeline, kind: TimelineItemKind) -> Vec<(u32, u64, u64, &str)> {
    let seconds = |time: SimTime| time.since(SimTime::ZERO).as_secs();
    let items = timeline.items.iter().filter(|item| item.kind == kind);
    let items = items.map(|it| (it.host.0, seconds(it.start), seconds(it.end), &*it.label));
    let mut items: Vec<_> = items.collect();
    items.sort_unstable();
    items
}

#[test]
fn faults_are_intervals_of_the_hosts_that_they_affect() {
    let timeline = timeline();
    assert_eq!(
        items(&timeline, TimelineItemKind::Paused),
        [(1, 5, 6, "paused")]
    );
    assert_eq!(
        items(&timeline, TimelineItemKind::Down),
        [(1, 6, 8, "down"), (2, 6, 6, "down")]
    );
    let partitioned = [
        (0, 5, 8, "partitioned from bob, eve"),
        (1, 5, 8, "partitioned from ann"),
        (2, 5, 8, "partitioned from ann"),
    ];
    assert_eq!(items(&timeline, TimelineItemKind::Partitioned), partitioned);
    assert_eq!(items(&timeline, TimelineItemKind::Fault), []);
}

#[test]
fn requests_last_from_invocation_to_result() {
    let timeline = timeline();
    assert_eq!(
        items(&timeline, TimelineItemKind::Operation),
        [(0, 3, 3, "restock")]
    );
    let writes = timeline
        .items
        .iter()
        .filter(|item| item.label == "insert stock");
    let writes: Vec<_> = writes
        .filter(|item| item.start >= SimTime::from(3 * SECOND))
        .collect();
    let [committed, cancelled] = writes[..] else {
        panic!("{:?}", timeline.items);
    };
    assert_eq!(
        (committed.host, committed.status),
        (NodeIndex(0), Status::Ok)
    );
    assert!(committed.end > committed.start && committed.result.starts_with('#'));
    assert_eq!(
        (cancelled.status, &*cancelled.result),
        (Status::Unfinished, "cancelled")
    );
    let leaders = items(&timeline, TimelineItemKind::Leader);
    assert!(
        leaders[0].3.starts_with("leads stock, term "),
        "{leaders:?}"
    );
}

#[test]
fn the_operations_of_a_log_are_labelled() {
    let simulation = Simulation::new(1).host("ann", |network| async move {
        let log = Log::<()>::builder(&network, "orders");
        let log = log.online_writer().await?;
        let mut worker = log.consumer_group("billing").join().await?;
        log.append_with_id("request", ()).await?;
        worker.recv().await?.ack().await?;
        Err("only a failure has a timeline".into())
    });
    let timeline = record(&simulation);
    let requests = items(&timeline, TimelineItemKind::Request);
    for label in ["join orders", "append_with_id orders", "ack orders"] {
        assert!(requests.iter().any(|it| it.3 == label), "{requests:?}");
    }
}

#[test]
fn the_page_has_the_failure_and_the_log_and_escapes_both() {
    let timeline = timeline();
    let failure = timeline.failure.as_ref().unwrap();
    assert_eq!(failure.host.as_deref(), Some("ann"));
    let own = timeline
        .log
        .iter()
        .filter(|line| line.source == Source::Application);
    let own: Vec<_> = own.map(|line| (&*line.host, &*line.text)).collect();
    assert_eq!(own, [("ann", "restocked")]);
    let page = timeline.page().unwrap();
    assert!(page.contains("\\u003c/script> is out of stock"));
    assert_eq!(page.matches("</script>").count(), 1);
}

#[test]
fn the_labels_of_the_application_precede_those_of_buggify_events() {
    let simulation = |seed| {
        Simulation::new(seed).client("ann", || async {
            operation_enabled("restock");
            assert!(!(0..40).any(|_| smalti::buggify("retry")));
            Ok(())
        })
    };
    let failing = (0..100).map(simulation).find(|it| it.run().is_err());
    let timeline = record(&failing.unwrap());
    assert_eq!(
        items(&timeline, TimelineItemKind::Operation),
        [(0, 0, 0, "restock")]
    );
    assert_eq!(items(&timeline, TimelineItemKind::Buggify).len(), 1);
    // The page places labels in the order of this table.
    let (_, marks) = include_str!("page.js").split_once("const MARKS").unwrap();
    let kinds = ["operation:", "log:", "event:", "buggify:"];
    assert!(kinds.map(|kind| marks.find(kind).unwrap()).is_sorted());
}
