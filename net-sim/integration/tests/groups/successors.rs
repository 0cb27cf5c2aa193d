//! Recovery of an in-memory group whose voters restart with new keys.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::SecretKey;
use smalti_core::collections::{Map, MapWriter};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation, sleep};

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// For each online node, the number of voters and the number of map entries that it sees.
type ObservedCounts = Rc<RefCell<BTreeMap<&'static str, (usize, usize)>>>;

/// Inserts one map entry that is unique to this boot of the node.
async fn node(network: Network, host: &'static str, observed: ObservedCounts) -> AppResult {
    let map: MapWriter<String, ()> = Map::builder(&network, "map").online_writer().await?;
    let key = network.local().id().to_string();
    while map.insert(key.clone(), ()).await.is_err() {}
    loop {
        let state = (map.status().voters.len(), map.len());
        observed.borrow_mut().insert(host, state);
        sleep(Duration::from_millis(100)).await;
    }
}

/// Kills and restarts two of three nodes. Each boot inserts one map entry, so the map should end up
/// with five. Returns the time until all nodes have all five entries, or `None` if that takes more
/// than a minute.
fn outage(seed: u64, name: fn(NetworkBuilder, &str) -> NetworkBuilder) -> Option<Duration> {
    let observed = ObservedCounts::default();
    let outage = Rc::new(Cell::new(None));
    let simulation = Simulation::new(seed).without_tokio_timers();
    let simulation = simulation.duration(Duration::from_secs(200));
    let mut simulation = simulation.service("bootstrap", |_| std::future::pending());
    for host in HOSTS {
        let observed = observed.clone();
        let boots = Cell::new(0);
        let configure = move |builder: NetworkBuilder| {
            let key = format!("{host} {}", boots.replace(boots.get() + 1));
            name(builder.with_secret_key(SecretKey::from(&*key)), host)
        };
        let app = move |network| node(network, host, observed.clone());
        simulation = simulation.service_with(host, configure, app);
    }
    let result = outage.clone();
    let simulation = simulation.script(move |control| {
        let observed = observed.clone();
        let outage = outage.clone();
        async move {
            let all_have = |keys| {
                let has = |host| observed.borrow().get(host) == Some(&(3, keys));
                HOSTS.into_iter().all(has)
            };
            control.wait_until(|| all_have(3)).await;
            // The group quiesces, so its members exchange no messages.
            control.sleep(Duration::from_secs(5 + seed)).await;
            control.crash(["a", "b"]);
            let start = control.elapsed();
            control.sleep(Duration::from_millis(200)).await;
            control.restart(["a", "b"]);
            let elapsed = || control.elapsed().saturating_sub(start);
            let is_late = || elapsed() > Duration::from_secs(60);
            control.wait_until(|| all_have(5) || is_late()).await;
            outage.set(all_have(5).then(elapsed));
        }
    });
    simulation.run().expect("the script ends");
    result.get()
}

#[test]
fn a_majority_that_restarts_under_the_same_names_recovers_automatically() {
    for seed in 0..3 {
        let outage = outage(seed, |builder, host| builder.with_name(host));
        println!("seed {seed}: {outage:?}");
        assert!(outage.is_some_and(|it| it < Duration::from_secs(15)));
    }
}

#[test]
fn a_majority_that_restarts_at_its_default_ports_recovers_automatically() {
    let outage = outage(0, |builder, _| builder.with_addresses([]));
    assert!(outage.is_some_and(|it| it < Duration::from_secs(15)));
}

#[test]
fn a_majority_without_names_or_with_one_shared_name_waits_for_an_operator() {
    assert_eq!(outage(0, |builder, _| builder.without_name()), None);
    assert_eq!(outage(0, |builder, _| builder.with_name("app")), None);
}
