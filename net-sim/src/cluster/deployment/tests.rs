use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::PeerId;

use super::{Deployment, Orchestrator, resolve};
use crate::cluster::state::BootId;
use crate::{AppResult, Control, Simulation, sleep};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A process that has started.
#[derive(Clone, Debug)]
struct Start {
    name: String,
    revision: u32,
    id: PeerId,
    address: SocketAddr,
}

#[derive(Clone, Default)]
struct ProcessLog {
    starts: Rc<RefCell<Vec<Start>>>,
    events: Rc<RefCell<Vec<String>>>,
}

impl ProcessLog {
    fn of(&self, name: &str) -> Vec<Start> {
        let starts = self.starts.borrow();
        starts
            .iter()
            .filter(|it| it.name == name)
            .cloned()
            .collect()
    }
}

/// Runs `script` once the deployment is ready. Each process requires 2 s to become ready.
fn run<F: Future<Output = ()> + 'static>(
    adjust: impl Fn(Deployment) -> Deployment,
    script: impl Fn(Orchestrator, Control, ProcessLog) -> F + Copy + 'static,
) -> ProcessLog {
    let log = ProcessLog::default();
    let written = log.clone();
    let deployment = Deployment::new("shop", move |network, replica| {
        let log = written.clone();
        async move {
            let name = replica.name();
            log.starts.borrow_mut().push(Start {
                name: name.to_owned(),
                revision: replica.revision(),
                id: network.local().id(),
                address: network.local().addresses()[0],
            });
            replica.set_ready(false);
            sleep(seconds(2)).await;
            replica.set_ready(true);
            log.events.borrow_mut().push(format!("+{name}"));
            replica.terminated().await;
            log.events.borrow_mut().push(format!("-{name}"));
            Ok(())
        }
    });
    let read = log.clone();
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.deployment(adjust(deployment.replicas(2)));
    let simulation = simulation.script(move |control| {
        let log = read.clone();
        async move {
            let shop = control.deployment("shop");
            shop.ready().await.unwrap();
            log.events.borrow_mut().clear();
            script(shop, control, log).await;
        }
    });
    simulation.run().unwrap();
    log
}

/// Returns the number of addresses that `shop-0` gets for `name`.
fn addresses(control: &Control, name: &str) -> usize {
    let node = control.nodes("shop-0")[0];
    let mut state = control.0.lock();
    let boot = state.host(node).boot;
    resolve(&mut state, BootId { node, boot }, name).len()
}

#[test]
fn a_rolling_update_waits_for_each_replica_and_changes_keys_and_addresses() {
    let log = run(
        |it| it,
        |shop, _, _| async move { shop.rolling_update().await.unwrap() },
    );
    let events = ["-shop-1", "+shop-1", "-shop-0", "+shop-0"];
    assert_eq!(*log.events.borrow(), events);
    let [old, new] = &log.of("shop-0")[..] else {
        panic!("shop-0 must start twice");
    };
    assert_eq!((old.revision, new.revision), (0, 1));
    assert_ne!(old.id, new.id);
    assert_ne!(old.address, new.address);
}

#[test]
fn a_surge_update_stops_a_replica_after_its_replacement_is_ready() {
    let log = run(
        |it| it,
        |shop, _, _| async move {
            shop.surge_update().await.unwrap();
            assert_eq!(shop.replicas(), ["shop-2", "shop-3"]);
        },
    );
    let events = ["+shop-2", "-shop-0", "+shop-3", "-shop-1"];
    assert_eq!(*log.events.borrow(), events);
}

#[test]
fn a_blue_green_update_uses_new_hosts_and_scaling_reuses_freed_ones() {
    let log = run(
        |it| it,
        |shop, _, _| async move {
            shop.scale_to(1).await;
            shop.blue_green_update().await.unwrap();
            shop.scale_to(3).await;
            assert_eq!(shop.replicas(), ["shop-2", "shop-1", "shop-3"]);
        },
    );
    assert_eq!(*log.events.borrow(), ["-shop-1", "+shop-2", "-shop-0"]);
}

#[test]
fn a_disk_retains_the_key_until_it_is_lost() {
    let log = run(
        |it| it.with_disks().with_fixed_addresses(),
        |shop, _, _| async move {
            shop.full_restart(seconds(1)).await;
            shop.ready().await.unwrap();
            shop.lose_disks("shop-0", seconds(1)).await;
            shop.ready().await.unwrap();
        },
    );
    let [first, restarted, wiped] = &log.of("shop-0")[..] else {
        panic!("shop-0 must start three times");
    };
    assert_eq!(first.id, restarted.id);
    assert_ne!(first.id, wiped.id);
    assert_eq!(first.address, wiped.address);
}

#[test]
fn a_snapshot_of_a_disk_clones_the_key() {
    let log = run(Deployment::with_disks, |shop, _, _| async move {
        let snapshot = shop.snapshot_disk("shop-0").await;
        shop.restore_disk("shop-1", &snapshot).await;
        shop.start(["shop-0", "shop-1"]);
        shop.ready().await.unwrap();
    });
    assert_eq!(log.of("shop-1").last().unwrap().id, log.of("shop-0")[0].id);
}

#[test]
fn a_crash_loop_sends_no_sigterm_and_retains_the_address() {
    let log = run(
        |it| it,
        |shop, _, _| async move {
            shop.crash_loop("shop-1", 3, seconds(1), seconds(1)).await;
            assert!(!shop.is_ready("shop-1"));
            shop.ready().await.unwrap();
        },
    );
    assert_eq!(*log.events.borrow(), ["+shop-1"]);
    let starts = log.of("shop-1");
    let ids: BTreeSet<_> = starts.iter().map(|it| it.id).collect();
    let addresses: BTreeSet<_> = starts.iter().map(|it| it.address).collect();
    assert_eq!((ids.len(), addresses.len()), (4, 1));
}

#[test]
fn a_process_that_ignores_sigterm_is_killed_after_the_grace_period() {
    let stubborn = Deployment::new("shop", |_, _| std::future::pending());
    let simulation = Simulation::new(1).deployment(stubborn.replicas(1).grace_period(seconds(7)));
    let simulation = simulation.script(|control| async move {
        control.deployment("shop").stop("shop-0").await;
        assert_eq!(control.elapsed().as_secs(), 7);
        control.sleep(seconds(1)).await;
        assert!(!control.is_up("shop-0"));
    });
    simulation.run_twice().unwrap();
}

#[test]
fn dns_answers_are_cached() {
    run(
        |it| it.bootstrap("shop-0"),
        |shop, control, _| async move {
            assert_eq!(addresses(&control, "shop"), 2);
            assert_eq!(addresses(&control, "shop-2"), 0);
            shop.scale_to(3).await;
            assert_eq!(addresses(&control, "shop-2"), 0);
            control.sleep(seconds(29)).await;
            assert_eq!(addresses(&control, "shop-2"), 1);
            assert_eq!(addresses(&control, "shop"), 2);
            control.sleep(seconds(1)).await;
            assert_eq!(addresses(&control, "shop"), 3);
        },
    );
}

#[test]
fn dns_can_hide_replicas_that_are_not_ready() {
    run(
        |it| it.publish_only_ready().dns_cache(Duration::ZERO),
        |shop, control, _| async move {
            shop.scale_to(3).await;
            control.sleep(seconds(1)).await;
            assert_eq!(addresses(&control, "shop"), 2);
            shop.ready().await.unwrap();
            assert_eq!(addresses(&control, "shop"), 3);
        },
    );
}

#[test]
fn the_error_names_the_replica_that_is_not_ready() {
    run(
        |it| it.progress_deadline(seconds(5)),
        |shop, _, _| async move {
            shop.kill("shop-1");
            let error = shop.ready().await.unwrap_err().to_string();
            let expected = "replicas did not become ready\n  shop-1: the process is not running";
            assert_eq!(error, expected);
        },
    );
}

/// The number of processes that have started.
type Starts = Rc<Cell<usize>>;

/// Returns one replica whose processes call `exit` after the next of `uptimes`, or on SIGTERM.
fn exiting(starts: &Starts, uptimes: &'static [u64], exit: fn() -> AppResult) -> Deployment {
    let starts = starts.clone();
    let deployment = Deployment::new("shop", move |_, replica| {
        let uptime = uptimes.get(starts.replace(starts.get() + 1));
        async move {
            match uptime {
                Some(uptime) => sleep(seconds(*uptime)).await,
                None => replica.terminated().await,
            }
            exit()
        }
    });
    let deployment = deployment.replicas(1).max_hosts(1);
    deployment.start_delay(Duration::ZERO)
}

/// Asserts the seconds between the starts of processes that exit after `uptimes`.
fn assert_start_intervals(uptimes: &'static [u64], expected: &'static [u64]) {
    let starts = Starts::default();
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.deployment(exiting(&starts, uptimes, || Ok(())));
    let simulation = simulation.duration(seconds(900)).script(move |control| {
        let starts = starts.clone();
        async move {
            control.wait_until(|| starts.get() == 1).await;
            for (count, interval) in (2..).zip(expected) {
                let previous = control.elapsed();
                control.wait_until(|| starts.get() == count).await;
                let elapsed = control.elapsed().saturating_sub(previous);
                assert!(
                    elapsed.abs_diff(seconds(*interval)) < seconds(1) / 2,
                    "start {count} came after {elapsed:?}"
                );
            }
            control.deployment("shop").ready().await.unwrap();
        }
    });
    simulation.run().unwrap();
}

#[test]
fn a_process_that_exits_is_restarted_with_an_exponential_backoff() {
    assert_start_intervals(&[0; 8], &[1, 2, 4, 8, 16, 32, 60, 60]);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_process_that_runs_for_ten_minutes_resets_the_backoff() {
    assert_start_intervals(&[0, 0, 601], &[1, 2, 602]);
}

#[test]
fn an_error_fails_the_run_unless_it_is_permitted_and_a_panic_always_does() {
    let run = |exit: fn() -> AppResult, adjust: fn(Deployment) -> Deployment| {
        let deployment = adjust(exiting(&Starts::default(), &[0], exit));
        let simulation = Simulation::new(1).deployment(deployment);
        let simulation = simulation.script(|control| async move {
            control.deployment("shop").ready().await.unwrap();
        });
        let result = simulation.run();
        result.map(drop).map_err(|error| error.to_string())
    };
    let fail: fn() -> AppResult = || Err("lease lost".into());
    assert_eq!(run(fail, Deployment::restart_on_error), Ok(()));
    let error = run(fail, |it| it).unwrap_err();
    assert!(error.contains("lease lost"), "{error}");
    let error = run(|| panic!("a bug"), Deployment::restart_on_error).unwrap_err();
    assert!(error.contains("a bug"), "{error}");
}

/// Calls `stop` half a second after the first start, and asserts that no other process starts.
fn assert_stays_down(uptimes: &'static [u64], stop: impl AsyncFn(&Control) + Copy + 'static) {
    let starts = Starts::default();
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.deployment(exiting(&starts, uptimes, || Ok(())));
    let simulation = simulation.script(move |control| {
        let starts = starts.clone();
        async move {
            control.wait_until(|| starts.get() == 1).await;
            control.sleep(seconds(1) / 2).await;
            stop(&control).await;
            control.sleep(seconds(5)).await;
            assert_eq!(starts.get(), 1);
        }
    });
    simulation.run().unwrap();
}

#[test]
fn stopping_or_killing_a_replica_cancels_its_restart() {
    assert_stays_down(&[0], async |control: &Control| {
        control.deployment("shop").stop("shop-0").await;
    });
    assert_stays_down(&[0], async |control: &Control| {
        let shop = control.deployment("shop");
        let node = control.nodes("shop-0")[0];
        let reason = control.0.lock().not_ready(node).map(str::to_owned);
        assert!(reason.unwrap().contains("waiting for its restart"));
        shop.kill("shop-0");
    });
}

#[test]
fn a_crash_or_a_pause_postpones_a_restart_until_its_repair() {
    type Action = fn(&Control, &'static str);
    let outages: [[Action; 2]; 2] = [
        [Control::crash, Control::restart],
        [Control::pause, Control::resume],
    ];
    for [begin, end] in outages {
        let starts = Starts::default();
        let deployment = exiting(&starts, &[0], || Err("bad config".into()));
        let simulation = Simulation::new(1).deployment(deployment.restart_on_error());
        let simulation = simulation.script(move |control| {
            let starts = starts.clone();
            async move {
                control.sleep(seconds(1) / 2).await;
                begin(&control, "shop-0");
                control.sleep(seconds(5)).await;
                assert_eq!(starts.get(), 1);
                let node = control.nodes("shop-0")[0];
                let reason = control.0.lock().not_ready(node).map(str::to_owned);
                assert!(reason.unwrap().ends_with("bad config"));
                end(&control, "shop-0");
                control.deployment("shop").ready().await.unwrap();
            }
        });
        simulation.run().unwrap();
    }
}

#[test]
fn a_process_that_exits_after_sigterm_is_not_restarted() {
    assert_stays_down(&[], async |control: &Control| {
        let node = control.nodes("shop-0")[0];
        control.0.terminate_replica(node);
    });
}
