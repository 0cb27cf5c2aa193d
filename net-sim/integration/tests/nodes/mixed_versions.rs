//! Group creation and its inspection while some nodes speak the previous wire version.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::collections::{Map, MapWriter};
use smalti_core::groups::{Unavailable, Waiting};
use smalti_core::internal::{WireVersion, with_wire_version};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Deployment, Replica, Simulation, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maps of a deployment. Each start of a replica adds one.
#[derive(Default)]
struct MapPerStart {
    count: Cell<u32>,
    /// The number of maps in which each replica sees the write of their creator.
    seen: RefCell<BTreeMap<String, u32>>,
}

async fn open_numbered(
    network: &Network,
    number: u32,
) -> Result<MapWriter<u32, ()>, smalti_core::Error> {
    let builder = Map::builder(network, format!("map {number}").as_str());
    builder.online_writer().await
}

/// Creates a map, and opens those of all other starts.
async fn create_and_follow(network: &Network, replica: &Replica, maps: &MapPerStart) -> AppResult {
    let own = maps.count.replace(maps.count.get() + 1);
    let mut opened = Vec::new();
    loop {
        for number in u32::try_from(opened.len())?..maps.count.get() {
            let map = open_numbered(network, number).await?;
            if number == own {
                map.insert(own, ()).await?;
            }
            opened.push(map);
        }
        let written = (0..)
            .zip(&opened)
            .filter(|(key, map)| map.contains_key(key));
        let written = u32::try_from(written.count())?;
        let name = replica.name().to_owned();
        maps.seen.borrow_mut().insert(name, written);
        replica.set_ready(written > own);
        sleep(POLL_INTERVAL).await;
    }
}

#[test]
fn nodes_create_groups_during_a_rolling_upgrade_and_a_rollback() {
    let maps = Rc::new(MapPerStart::default());
    let shared = maps.clone();
    let app = move |network: Network, replica: Replica| {
        let maps = shared.clone();
        async move {
            replica.set_ready(false);
            smalti_core::select! {
                result = create_and_follow(&network, &replica, &maps) => result?,
                () = replica.terminated() => (),
            }
            network.shutdown().await;
            Ok(())
        }
    };
    let release = |builder, replica: &Replica| match replica.revision() {
        1 => builder,
        _ => with_wire_version(builder, WireVersion::V17),
    };
    let deployment = Deployment::new("app", app).replicas(3).configure(release);
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .duration(Duration::from_secs(600));
    let simulation = simulation.deployment(deployment).script(move |control| {
        let maps = maps.clone();
        async move {
            let app = control.deployment("app");
            app.ready().await.unwrap();
            app.rolling_update().await.unwrap();
            app.rolling_update().await.unwrap();
            let has_all = || maps.seen.borrow().values().all(|count| *count == 9);
            control.wait_until(has_all).await;
        }
    });
    simulation.run().unwrap();
}

/// Returns the wait that an inspector of `version` sees after the only voter of a map was killed.
/// The voter never restarts, so it has no successor.
fn inspected_wait(version: WireVersion) -> Waiting {
    let seen = Rc::new(RefCell::new(None));
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .duration(Duration::from_secs(300));
    let waiter = simulation.peer_id("waiter");
    let open_after = |delay| {
        move |network: Network| async move {
            sleep(Duration::from_secs(delay)).await;
            let _map = open_numbered(&network, 0).await?;
            std::future::pending().await
        }
    };
    let result = seen.clone();
    let inspect = move |network: Network| {
        let seen = seen.clone();
        async move {
            sleep(Duration::from_secs(150)).await;
            let mut inspection = network.admin().inspect(waiter).await?;
            *seen.borrow_mut() = inspection.groups.remove(0).unavailable;
            Ok(())
        }
    };
    let release = move |builder: NetworkBuilder| with_wire_version(builder, version);
    let simulation = simulation
        .service("bootstrap", |_| std::future::pending())
        .service("voter", open_after(0))
        .service("waiter", open_after(40))
        .host_with("inspector", release, inspect)
        .script(|control| async move {
            control.sleep(Duration::from_secs(30)).await;
            control.crash("voter");
        });
    simulation.run().expect("the inspection is decoded");
    match result.take() {
        Some(Unavailable::Forming(Some(waiting))) => waiting,
        other => panic!("the node does not wait: {other:?}"),
    }
}

#[test]
fn an_old_inspector_receives_a_wait_that_it_can_decode() {
    let new = inspected_wait(WireVersion::V18);
    assert!(
        matches!(&new, Waiting::MissingVoters(voters) if voters.len() == 1),
        "{new}"
    );
    let old = Waiting::Members {
        is_durable: false,
        members: [].into(),
    };
    assert_eq!(inspected_wait(WireVersion::V17), old);
}
