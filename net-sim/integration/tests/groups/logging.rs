//! Tests that the `info` log reports each state change and nothing else.

use std::time::Duration;

use smalti_base::id::{GroupId, PeerId};
use smalti_core::Network;
use smalti_core::admin::Operation;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{GroupCredentials, LeadershipPreference, Storage};
use smalti_core::leases::Leases;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::log::{capture, warnings};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const SECOND: Duration = Duration::from_secs(1);
/// The time by which the cluster has formed.
const FORMED: Duration = Duration::from_secs(20);

/// Ensures that `a` is the first leader and `b` the second, regardless of election timing.
async fn node(network: Network, name: &str, first: PeerId, writes: bool) -> AppResult {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    let prices = Map::<u64, u64>::builder(&network, "prices")
        .with_config(config)
        .writer()
        .await?;
    if name == "c" {
        prices.set_leadership_preference(LeadershipPreference::Reluctant { factor: 3 })?;
    }
    sleep(FORMED / 2).await;
    if name != "a" && prices.status().is_leader() {
        prices.transfer_leadership(Some(first)).await?;
    }
    loop {
        if writes {
            // Writes fail while the quorum is lost.
            let _ = prices.insert(1, 1).await;
        }
        sleep(SECOND).await;
    }
}

/// Runs `script` once the cluster has formed. Returns the log from before the script and the log
/// from during the script. Node ids are replaced by host names, as in the logs of a real network.
fn logs<F: Future<Output = ()> + 'static>(
    writes: bool,
    script: fn(Control) -> F,
) -> (String, String) {
    let mut simulation = Simulation::new(1)
        .with_stable_keys()
        .without_tokio_timers()
        .duration(4_000 * SECOND);
    let ids = HOSTS.map(|name| simulation.peer_id(name));
    for name in HOSTS {
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data"),
            move |network| node(network, name, ids[0], writes),
        );
    }
    let simulation = simulation.script(move |control| async move {
        control.sleep(FORMED).await;
        tracing::info!("SCRIPT");
        script(control).await;
        tracing::info!("SCRIPT");
    });
    let mut log = capture(tracing::Level::INFO, || {
        simulation.run().expect("the script ends");
    });
    for (id, name) in ids.iter().zip(HOSTS) {
        log = log.replace(&id.short(), name);
    }
    let lines: Vec<&str> = log.lines().collect();
    let parts = lines.split(|line| line.ends_with("SCRIPT"));
    let mut parts = parts.map(|part| part.join("\n"));
    parts.next().zip(parts.next()).expect("the script has run")
}

/// Returns the lines without the values that depend on timing, sorted.
fn stable(log: &str) -> Vec<String> {
    let line = |line: &str| {
        let words = line
            .split_whitespace()
            .skip(2)
            .map(|word| match word.split_once('=') {
                Some((field @ ("term" | "applied" | "generation" | "voters"), _)) => field,
                _ => word,
            });
        words.collect::<Vec<_>>().join(" ")
    };
    let mut lines: Vec<String> = log.lines().map(line).collect();
    lines.sort();
    lines
}

#[test]
fn the_book_shows_the_log_of_a_failover() {
    let (_, log) = logs(true, |control| async move {
        control.crash("a");
        control.sleep(10 * SECOND).await;
        control.restart("a");
        control.sleep(5 * SECOND).await;
    });
    let page = include_str!("../../../../docs/src/monitoring.md");
    let (_, section) = page
        .split_once("log of a failover")
        .expect("the section exists");
    let block = section.split("```").nth(1).expect("the section has a log");
    let block = block.trim_start_matches("text").trim();
    assert!(
        stable(&log) == stable(block),
        "the book differs from:\n{log}"
    );
}

#[test]
fn a_healthy_cluster_logs_its_creation_and_then_nothing() {
    for writes in [false, true] {
        let (formation, log) = logs(writes, |control| control.sleep(300 * SECOND));
        assert_eq!(log, "");
        let count = |message| formation.matches(message).count();
        assert_eq!(count("peer joined"), 6, "{formation}");
        assert_eq!(count("group created group=prices"), 1, "{formation}");
        assert_eq!(count("joined group group=prices"), 2, "{formation}");
        assert!(count("voters changed group=prices") >= 3, "{formation}");
    }
}

#[test]
fn the_loss_and_the_return_of_the_quorum_are_logged_once() {
    let (_, log) = logs(true, |control| async move {
        control.crash(["a", "c"]);
        control.sleep(600 * SECOND).await;
        control.restart("a");
        control.sleep(30 * SECOND).await;
    });
    for line in [
        "b  WARN quorum lost group=prices unreachable=[",
        "b  INFO peer left peer=c",
        "b  INFO quorum restored group=prices",
    ] {
        assert_eq!(log.matches(line).count(), 1, "{line} in:\n{log}");
    }
}

#[test]
fn a_member_that_is_far_behind_logs_its_catch_up() {
    let mut simulation = Simulation::new(1).duration(200 * SECOND);
    for name in HOSTS {
        simulation = simulation.host(name, move |network| async move {
            if name == "c" {
                sleep(FORMED * 3).await;
            }
            let prices = Map::<u64, u64>::builder(&network, "prices");
            let prices = prices.online_writer().await?;
            for key in (0..1_100).filter(|_| name == "a") {
                prices.insert(key, key).await?;
            }
            sleep(FORMED * 4).await;
            Ok(())
        });
    }
    let log = capture(tracing::Level::INFO, || {
        simulation.run().expect("the hosts finish");
    });
    for line in ["catch-up started", "catch-up finished"] {
        let line = format!("c  INFO {line} group=prices applied=");
        assert_eq!(log.matches(&line).count(), 1, "{line} in:\n{log}");
    }
}

#[test]
fn a_lost_lease_is_logged() {
    let mut simulation = Simulation::new(1).duration(200 * SECOND);
    for name in HOSTS {
        simulation = simulation.service(name, move |network| async move {
            let locks = Leases::<String, ()>::builder(&network, "locks")
                .online_writer()
                .await?;
            let _lease = locks.acquire(name.to_owned(), ()).await?;
            std::future::pending().await
        });
    }
    let simulation = simulation.script(|control| async move {
        control.sleep(FORMED).await;
        control.partition("a", ["b", "c"]);
        control.sleep(60 * SECOND).await;
    });
    let log = capture(tracing::Level::INFO, || {
        simulation.run().expect("the script ends");
    });
    assert!(log.contains("a  WARN lease lost leases=locks"), "{log}");
}

#[test]
fn refused_admin_commands_cannot_flood_the_log() {
    let simulation = Simulation::new(1).service("a", |_| std::future::pending());
    let a = simulation.peer_id("a");
    let simulation = simulation.host("b", move |network| async move {
        let credentials = GroupCredentials::from(GroupId::from_bytes([1; 32]));
        for (pause, count) in [(5, 20), (60, 1)] {
            sleep(pause * SECOND).await;
            for _ in 0..count {
                let result = network
                    .admin()
                    .operate(a, &credentials, Operation::Delete)
                    .await;
                assert!(result.is_err());
            }
        }
        Ok(())
    });
    let simulation = simulation.duration(100 * SECOND);
    let log = warnings(|| drop(simulation.run().expect("the host finishes")));
    assert_eq!(log.matches("admin command refused").count(), 6, "{log}");
    assert!(log.contains("suppressed=15"), "{log}");
}
