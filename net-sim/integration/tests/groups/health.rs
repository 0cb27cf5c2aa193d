//! The health reports of a node while a group cannot serve.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Storage;
use smalti_core::leases::Leases;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::log::warnings;

const HOSTS: [&str; 3] = ["a", "b", "c"];
const TICK: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default)]
struct ObservedHealth {
    is_leader: bool,
    writes: u32,
    holds_lease: bool,
    /// The code of the reason for which the map is unavailable.
    reason: Option<&'static str>,
    remedy: &'static str,
    readyz: Option<String>,
}

type ClusterHealth = Rc<RefCell<[ObservedHealth; 3]>>;

/// Holds a lease and writes to a map ten times per second. Both are durable.
async fn node(network: Network, me: usize, nodes: ClusterHealth) -> AppResult {
    let durable = || CollectionConfig::default().with_storage(Storage::Durable);
    let map = Map::<usize, u32>::builder(&network, "map")
        .with_config(durable())
        .online_writer()
        .await?;
    let leases: Leases<usize> = Leases::builder(&network, "leases")
        .with_config(durable())
        .online_writer()
        .await?;
    let lease = leases.lock(me).await?;
    let write = async {
        loop {
            let is_written = map.insert(me, 1).await.is_ok();
            nodes.borrow_mut()[me].writes += u32::from(is_written);
            sleep(TICK).await;
        }
    };
    let observe = async {
        loop {
            sleep(TICK).await;
            let reading = network.metrics().read();
            let group = reading.groups.iter().find(|group| &*group.name == "map");
            let observed = &mut nodes.borrow_mut()[me];
            observed.is_leader = map.status().is_leader();
            observed.holds_lease = lease.is_held();
            observed.reason = group.and_then(|it| Some(it.unavailable.as_ref()?.code()));
            let unavailable = group.and_then(|it| it.unavailable.as_ref());
            observed.remedy = unavailable.map_or("", |it| it.remedy());
            observed.readyz = reading.not_ready();
        }
    };
    futures_util::future::join(write, observe).await;
    Ok(())
}

/// Starts three nodes, and runs `script` once all are ready. Returns the logged warnings.
fn run(script: impl AsyncFn(&Control, &ClusterHealth) + 'static) -> String {
    let nodes = ClusterHealth::default();
    let script = Rc::new(script);
    let mut simulation = Simulation::new(1).without_tokio_timers();
    for (me, host) in HOSTS.into_iter().enumerate() {
        let nodes = nodes.clone();
        simulation = simulation.service_with(
            host,
            |builder| builder.with_data_dir("data"),
            move |network| node(network, me, nodes.clone()),
        );
    }
    let simulation = simulation.script(move |control| {
        let nodes = nodes.clone();
        let script = script.clone();
        async move {
            let is_ready = |it: &ObservedHealth| it.holds_lease && it.readyz.is_none();
            let all_ready = || nodes.borrow().iter().all(is_ready);
            control.wait_until(all_ready).await;
            control.sleep(Duration::from_secs(10)).await;
            script(&control, &nodes).await;
        }
    });
    warnings(|| drop(simulation.run().expect("the script ends")))
}

#[test]
fn a_node_with_a_hung_disk_is_not_ready_and_the_others_continue() {
    for is_leader in [true, false] {
        let log = run(async move |control, nodes| {
            let has_role = |it: &ObservedHealth| it.is_leader == is_leader;
            let stalled_host = nodes.borrow().iter().position(has_role);
            let stalled_host = stalled_host.expect("there are a leader and followers");
            control.slow_disk(HOSTS[stalled_host], 100_000_000);
            control.sleep(Duration::from_secs(7)).await;
            let before = nodes.borrow().clone();
            assert_eq!(before[stalled_host].reason, Some("disk_stalled"));
            let readyz = before[stalled_host].readyz.as_deref().unwrap_or_default();
            assert!(readyz.contains("check the disk"), "{readyz}");

            control.sleep(Duration::from_secs(30)).await;
            for (index, now) in nodes.borrow().iter().enumerate() {
                assert_eq!(now.readyz.is_some(), index == stalled_host, "{now:?}");
                if index != stalled_host {
                    assert!(now.holds_lease, "{now:?}");
                    assert!(now.writes > before[index].writes + 150, "{now:?}");
                }
            }
        });
        assert_eq!(log.matches("disk stalled").count(), 1, "{log}");
    }
}

#[test]
fn a_process_that_is_paused_during_a_write_reports_no_stalled_disk() {
    let log = run(async |control, _| {
        control.slow_disk("a", 1_000);
        for _ in 0..5 {
            control.sleep(Duration::from_millis(3_300)).await;
            control.pause("a");
            control.sleep(Duration::from_secs(8)).await;
            control.resume("a");
        }
    });
    assert!(!log.contains("disk stalled"), "{log}");
}

#[test]
fn a_lost_quorum_is_reported_with_its_remedy_until_a_voter_returns() {
    run(async |control, nodes| {
        control.crash(["b", "c"]);
        let reason = || nodes.borrow()[0].reason;
        control.wait_until(|| reason() == Some("quorum_lost")).await;
        let observed = nodes.borrow()[0].clone();
        assert!(
            observed.remedy.contains("smalti group recover"),
            "{observed:?}"
        );
        assert_eq!(observed.readyz, None, "the node itself has no fault");
        control.restart("b");
        control.wait_until(|| reason().is_none()).await;
    });
}
