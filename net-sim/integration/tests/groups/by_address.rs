//! Nodes that know their bootstrap peer only by a DNS name.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use smalti_core::Backend;
use smalti_core::NetworkBuilder;
use smalti_core::discovery::BootstrapPeer;
use smalti_core::groups::Waiting;
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Line, Observations, join, write};

/// The progress of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Begun,
    Replaced,
    Over,
}

/// Starts in phase `begins`, writes one line, and records the group's state until the run ends.
async fn run_node(
    runtime: Arc<dyn Backend>,
    name: &'static str,
    begins: Phase,
    phase: Rc<Cell<Phase>>,
    notes: Observations,
) -> AppResult {
    while phase.get() < begins {
        sleep(Duration::from_millis(100)).await;
    }
    let bootstrap_peer: BootstrapPeer = "door:4400".parse()?;
    let builder = NetworkBuilder::new("simulation").with_network_secret("secret");
    let network = builder.with_bootstrap(bootstrap_peer);
    let network = network.build_on(runtime).await?;
    let group = join(&network).await?;
    let line = Line {
        host: name.to_owned(),
        number: 0,
    };
    while phase.get() < Phase::Over {
        if group.status().waiting == Some(Waiting::Unreachable(["door:4400".into()].into())) {
            notes.record_query(name);
        }
        let is_new = !notes.acknowledged().contains(&line);
        if is_new && group.status().is_online && group.execute(line.clone()).await.is_ok() {
            notes.acknowledge(line.clone());
        }
        notes.record_applied(
            name,
            group
                .query((), smalti_core::Consistency::Weak)
                .await?
                .result,
        );
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// The node at the bootstrap address coordinates the creation of a group. While the group is still
/// running, that node is replaced by a node with a new key.
#[test]
fn no_second_group_is_created_if_the_bootstrap_peer_is_replaced() {
    let notes = Observations::default();
    let phase = Rc::new(Cell::new(Phase::Begun));
    let boots = Cell::new(0);
    let mut simulation = Simulation::new(41).service_with(
        "seed",
        move |builder| {
            boots.set(boots.get() + 1);
            let key = format!("machine {}", boots.get());
            let builder = smalti_core::internal::with_unused_key(builder, key.as_str());
            builder.with_network_secret("secret")
        },
        |_| std::future::pending(),
    );
    for (name, begins) in [
        ("a", Phase::Begun),
        ("b", Phase::Begun),
        ("late", Phase::Replaced),
    ] {
        let notes = notes.clone();
        let phase = phase.clone();
        simulation = simulation.host_on_runtime(name, move |runtime| {
            run_node(runtime, name, begins, phase.clone(), notes.clone())
        });
    }
    let simulation = simulation.script(move |control| {
        let notes = notes.clone();
        let phase = phase.clone();
        async move {
            // The name does not resolve yet, so no node may create the group.
            control.sleep(Duration::from_secs(20)).await;
            assert_eq!(notes.acknowledged(), []);
            assert!(["a", "b"].iter().all(|host| notes.query_count(host) > 0));
            control.point_dns("door", "seed");
            control.wait_until(|| notes.acknowledged().len() == 2).await;

            control.crash("seed");
            control.partition(["a", "b"], ["seed", "late"]);
            control.restart("seed");
            phase.set(Phase::Replaced);
            control.sleep(Duration::from_secs(10)).await;
            control.repair(["a", "b"], "seed");
            control.sleep(Duration::from_secs(30)).await;
            assert_eq!(notes.acknowledged().len(), 2, "a second group was created");
            control.repair_all();
            control
                .wait_until(|| {
                    let of = |host| notes.applied_by(host);
                    of("late").len() == 3 && of("a") == of("late") && of("b") == of("late")
                })
                .await;
            phase.set(Phase::Over);
        }
    });
    simulation.run().unwrap();
}

/// All nodes use the same bootstrap address, including the node at that address, which must
/// recognize itself.
#[test]
fn bootstrap_peer_accepts_its_own_address() {
    let notes = Observations::default();
    let phase = Rc::new(Cell::new(Phase::Begun));
    let own = notes.clone();
    let mut simulation = Simulation::new(42).service_with(
        "door",
        |builder| {
            let own: BootstrapPeer = "door:4400".parse().expect("the address is valid");
            builder.with_network_secret("secret").with_bootstrap(own)
        },
        move |network| {
            let notes = own.clone();
            async move {
                let group = join(&network).await?;
                group.when().online().await?;
                write(&group, "door", 0..1, &notes).await?;
                std::future::pending().await
            }
        },
    );
    for name in ["a", "b"] {
        let notes = notes.clone();
        let phase = phase.clone();
        simulation = simulation.host_on_runtime(name, move |runtime| {
            run_node(runtime, name, Phase::Begun, phase.clone(), notes.clone())
        });
    }
    let simulation = simulation.script(move |control| {
        let notes = notes.clone();
        let phase = phase.clone();
        async move {
            let all = || {
                ["a", "b"]
                    .iter()
                    .all(|host| notes.applied_by(host).len() == 3)
            };
            control.wait_until(all).await;
            phase.set(Phase::Over);
        }
    });
    simulation.run().unwrap();
}
