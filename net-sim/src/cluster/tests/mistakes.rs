//! Tests destructors at a crash, and the errors for mistakes in a test.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::collections::Map;

use crate::faults::{Churn, FaultPlan};
use crate::{AppResult, Deployment, Replica, Simulation, Workload, check, is_crashing, sleep};

const SECOND: Duration = Duration::from_secs(1);

fn deployment(is_ready: bool) -> Deployment {
    let deployment = Deployment::new("app", move |_, replica| async move {
        replica.set_ready(is_ready);
        std::future::pending().await
    });
    deployment.replicas(1)
}

#[track_caller]
fn assert_fails(simulation: &Simulation, text: &str) {
    let error = simulation.run().unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "applications spawn tasks with tokio"
)]
fn destructors_at_a_crash_have_a_runtime_but_no_effect() {
    struct Writer(Rc<Cell<u32>>);

    impl Drop for Writer {
        fn drop(&mut self) {
            tokio::spawn(async { std::process::abort() });
            self.0.set(self.0.get() + u32::from(is_crashing()));
            panic!("the rows were not flushed");
        }
    }

    for simulation in [
        Simulation::new(1),
        Simulation::new(1).without_tokio_timers(),
    ] {
        let drops = Rc::new(Cell::new(0));
        let counted = drops.clone();
        let simulation = simulation.service("a", move |_| {
            let writer = Writer(counted.clone());
            async move {
                let _writer = writer;
                assert!(!is_crashing());
                std::future::pending().await
            }
        });
        let simulation = simulation.script(|control| async move {
            control.sleep(SECOND).await;
            control.crash("a");
            control.restart("a");
            control.sleep(SECOND).await;
        });
        simulation.run().unwrap();
        assert_eq!(drops.get(), 2, "the end of the run is a crash too");
    }
}

#[test]
fn a_destructor_at_a_crash_can_create_a_producer() {
    struct Session(Network);

    impl Drop for Session {
        fn drop(&mut self) {
            drop(self.0.streams().produce::<u64>());
        }
    }

    let simulation = Simulation::new(1).service("a", |network| async move {
        let _session = Session(network);
        std::future::pending().await
    });
    simulation.duration(SECOND).run().unwrap();
}

#[test]
fn a_host_is_a_client_of_a_deployment() {
    let servers = Deployment::new("app", |network, _| async move {
        let _map = Map::<u8, u8>::builder(&network, "map")
            .online_writer()
            .await?;
        std::future::pending().await
    });
    let simulation = Simulation::new(1).host("user", |network| async move {
        let map = Map::<u8, u8>::builder(&network, "map").client().await?;
        Ok(map.insert(1, 1).await.map(drop)?)
    });
    simulation.deployment(servers.replicas(1)).run().unwrap();
}

/// Returns the time at which a deployment creates a map that it opens only during the faults.
fn time_of_creation(configure: fn(Deployment) -> Deployment) -> Duration {
    let servers = Deployment::new("app", |network, _| async move {
        crate::wait_for_phase(crate::Phase::Faults).await;
        Map::<u8, u8>::builder(&network, "map")
            .online_writer()
            .await?;
        Err("created".into())
    });
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .faults_until(5 * SECOND);
    let error = simulation
        .deployment(configure(servers.replicas(1)))
        .run()
        .unwrap_err();
    assert!(error.to_string().ends_with("created"), "{error}");
    error.report.time.since(crate::time::SimTime::ZERO)
}

#[test]
fn the_first_start_skips_the_bootstrap_wait_unless_the_test_requests_it() {
    assert!(time_of_creation(|it| it) < 10 * SECOND);
    assert!(time_of_creation(Deployment::with_initial_bootstrap_wait) >= 45 * SECOND);
    let configured =
        time_of_creation(|it| it.configure(|node, _| node.with_bootstrap_wait(15 * SECOND)));
    assert!(configured >= 15 * SECOND);
}

#[test]
fn a_plan_never_crashes_or_pauses_a_spared_host() {
    let churn = Churn {
        every: SECOND,
        lasts: SECOND / 4,
    };
    let plan = FaultPlan::default().with_crashes(churn).with_pauses(churn);
    let simulation = Simulation::new(1)
        .faults(plan)
        .duration(30 * SECOND)
        .without_tokio_timers();
    // Each write is an event at which a crash can be aimed.
    let simulation = simulation.service("driver", |network| async move {
        let map = Map::<u8, u8>::builder(&network, "map")
            .online_writer()
            .await?;
        loop {
            map.insert(1, 1).await?;
            sleep(SECOND / 10).await;
        }
    });
    let simulation = simulation
        .service("server", |_| std::future::pending())
        .spare("driver");
    let faults = simulation.run().unwrap().faults;
    let mut victims = Vec::from_iter(faults.iter().filter_map(|event| event.fault.node()));
    victims.dedup();
    assert_eq!(victims, [crate::NodeIndex(1)]);
    let simulation = simulation.faults(FaultPlan::default().with_crashes(churn).with_spared(1));
    assert!(
        simulation.run().unwrap().faults.len() > 1,
        "the driver counts twice"
    );
    assert_fails(&simulation.spare("diver"), "no host has this name");
}

#[test]
fn faults_that_end_before_they_begin_are_an_error() {
    let churn = Churn {
        every: SECOND,
        lasts: SECOND,
    };
    let simulation = Simulation::new(1).deployment(deployment(true));
    let simulation = simulation.faults(FaultPlan::default().with_crashes(churn));
    assert_fails(
        &simulation.faults_until(SECOND / 2),
        "the faults end at 0.500 s",
    );
}

#[test]
fn a_deployment_that_never_becomes_ready_is_an_error() {
    let simulation = || {
        Simulation::new(1)
            .duration(5 * SECOND)
            .deployment(deployment(false))
    };
    assert_fails(&simulation(), "app-0 to become ready");
    let with_client = simulation().client("user", || async { Ok(()) });
    assert_fails(&with_client, "app-0 to become ready");
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "applications spawn tasks with tokio"
)]
fn destructors_at_a_crash_can_spawn_local_tasks() {
    struct Writer;

    impl Drop for Writer {
        fn drop(&mut self) {
            tokio::task::spawn_local(async { std::process::abort() });
        }
    }

    let simulation = Simulation::new(1).service("a", |_| async {
        tokio::spawn(async {
            let _writers = [Writer, Writer];
            std::future::pending::<()>().await;
        });
        std::future::pending().await
    });
    simulation.duration(SECOND).run().unwrap();
}

#[test]
fn a_process_that_never_runs_is_an_error() {
    struct Load;

    impl Workload for Load {
        async fn process(&self, _: Network, _: Replica) -> AppResult {
            sleep(SECOND).await;
            Ok(())
        }
    }

    let simulation = || Simulation::new(1).faults_for(SECOND).workload(Load);
    assert_fails(&simulation(), "workload Load never runs");
    let empty = simulation().deployment(deployment(true).replicas(0));
    assert_fails(&empty, "workload Load never runs");
}

#[test]
#[should_panic(expected = "called with seed 1, but its simulation has seed 0")]
fn a_closure_that_ignores_its_seed_is_an_error() {
    check(2, |_| Simulation::new(0).client("a", || async { Ok(()) }));
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "applications spawn tasks with tokio"
)]
fn the_exit_of_a_replica_is_not_a_crash() {
    struct Writer;

    impl Drop for Writer {
        fn drop(&mut self) {
            crate::reached(if is_crashing() { "lost" } else { "flushed" });
        }
    }

    let app = Deployment::new("app", |_, replica| async move {
        let writer = Writer;
        tokio::spawn(async move {
            let _writer = writer;
            std::future::pending::<()>().await;
        });
        replica.terminated().await;
        Ok(())
    });
    let simulation = Simulation::new(1).deployment(app.replicas(1));
    let report = simulation.script(|control| async move {
        control.deployment("app").ready().await.unwrap();
        control.deployment("app").evict("app-0", SECOND).await;
    });
    let coverage = report.run().unwrap().coverage;
    assert_eq!(Vec::from_iter(coverage.iter()), [("flushed", 1)]);
}
