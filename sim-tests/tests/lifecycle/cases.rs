//! Regression tests for deployments that lost writes or stopped permanently in earlier versions.
//! They use the default `bootstrap_wait`.

use std::time::Duration;

use smalti_sim_tests::deployments::Operation::{
    Crash, CrashLoop, FirstStart, FullRestart, Idle, LeaveWhileOneIsDown, PartitionedStart,
    SurgeUpdate,
};
use smalti_sim_tests::deployments::{DeploymentChecker, DeploymentSetup, Layout, Limit, Remedy};

use crate::lifecycle::{durable, hosts, memory, millis, run, seconds, with_default_wait};

fn defaults(layout: Layout, setup: DeploymentSetup) -> DeploymentSetup {
    DeploymentSetup {
        write_interval: millis(500),
        ..with_default_wait(layout, setup)
    }
}

/// Returns the reason why `host` is not ready.
async fn not_ready(cluster: &DeploymentChecker, host: &str) -> Result<String, String> {
    let reason = cluster.on(host, 0, async |network, _| {
        network.metrics().read().not_ready()
    });
    reason.await?.ok_or(format!("{host} is ready"))
}

#[test]
fn three_nodes_behind_one_dns_name_form_one_group() {
    for seed in 0..4 {
        run(
            seed,
            &defaults(Layout::DnsName, memory()),
            async |cluster| {
                cluster.perform(&FirstStart).await?;
                cluster.perform(&Idle(seconds(2))).await?;
                let statuses = cluster.statuses(0);
                assert!(statuses.iter().all(|(_, status)| status.voters.len() == 3));
                Ok(())
            },
        );
    }
}

#[test]
fn durable_nodes_without_a_list_start_together() {
    for seed in 0..10 {
        run(seed, &defaults(Layout::Mdns, durable()), async |cluster| {
            cluster.perform(&FirstStart).await?;
            cluster.perform(&Idle(seconds(2))).await
        });
    }
}

#[test]
fn durable_nodes_without_a_list_do_not_wait_for_their_old_addresses() {
    for seed in 0..2 {
        let measured = run(seed, &defaults(Layout::Mdns, durable()), async |cluster| {
            cluster.perform(&FirstStart).await?;
            cluster.perform(&Idle(seconds(15))).await?;
            cluster.perform(&FullRestart(seconds(1))).await
        });
        assert!(measured[0].outage < seconds(4), "{measured:?}");
    }
}

#[test]
fn the_only_bootstrap_peer_restarts_empty_and_is_unreachable_for_30_s() {
    for setup in [memory(), durable()] {
        run(0, &defaults(Layout::FirstReplica, setup), async |cluster| {
            cluster.perform(&FirstStart).await?;
            let limit = cluster.limit(seconds(2));
            cluster.control.partition("shop-0", hosts(1..3));
            cluster.shop.lose_disks("shop-0", Duration::ZERO).await;
            cluster.sleep(seconds(30)).await;
            not_ready(cluster, "shop-0").await?;
            cluster.control.repair_all();
            cluster.check(limit).await?;
            cluster.perform(&Idle(seconds(5))).await
        });
    }
}

#[test]
fn durable_nodes_are_replaced_as_soon_as_their_replacements_are_ready() {
    for seed in 0..3 {
        run(
            seed,
            &defaults(Layout::Single, durable()),
            async |cluster| {
                cluster.perform(&FirstStart).await?;
                cluster.perform(&SurgeUpdate).await
            },
        );
    }
}

#[test]
fn one_node_crashes_twice() {
    for halves in 1..=20 {
        let downtime = millis([100, 2_000, 10_000][halves as usize % 3]);
        let setup = DeploymentSetup {
            has_names: halves % 2 == 0,
            ..defaults(Layout::List, memory())
        };
        run(halves, &setup, async move |cluster| {
            cluster.perform(&FirstStart).await?;
            let replica = "shop-2".to_owned();
            let uptime = millis(500 * halves);
            cluster
                .perform(&CrashLoop {
                    replica,
                    crashes: 2,
                    downtime,
                    uptime,
                })
                .await
        });
    }
}

#[test]
fn a_node_crashes_as_soon_as_a_restarted_one_is_ready() {
    for seed in 0..4 {
        let setup = DeploymentSetup {
            has_names: false,
            probe_period: millis(10),
            ..memory()
        };
        run(seed, &defaults(Layout::List, setup), async move |cluster| {
            cluster.perform(&FirstStart).await?;
            cluster.shop.evict("shop-2", seconds(6)).await;
            cluster
                .shop
                .ready()
                .await
                .map_err(|error| error.to_string())?;
            cluster
                .perform(&Crash(hosts([seed as usize % 2]), seconds(5)))
                .await
        });
    }
}

#[test]
fn killed_nodes_of_an_in_memory_group_return_with_new_keys() {
    for killed in [2, 3] {
        let measured = run(
            0,
            &defaults(Layout::Single, memory()),
            async move |cluster| {
                cluster.perform(&FirstStart).await?;
                cluster.perform(&Crash(hosts(0..killed), seconds(5))).await
            },
        );
        assert_eq!(measured[0].remedy, None);
        assert!(measured[0].outage < seconds(11), "{measured:?}");
    }
}

#[test]
fn durable_group_without_disks_reports_the_command_that_creates_it() {
    let measured = run(0, &defaults(Layout::Single, durable()), async |cluster| {
        cluster.perform(&FirstStart).await?;
        cluster.shop.lose_disks(hosts(0..3), seconds(5)).await;
        cluster.permit_loss(0, &hosts(0..3));
        cluster.sleep(seconds(30)).await;
        let reason = not_ready(cluster, "shop-0").await?;
        assert!(reason.contains("smalti group create"), "{reason}");
        let limit = Limit {
            remedy: Some(Remedy::Create),
            ..cluster.limit(seconds(2))
        };
        cluster.check(limit).await
    });
    assert_eq!(measured[0].remedy, Some(Remedy::Create));
}

#[test]
fn old_durable_data_survives_a_newer_generation_with_more_voters() {
    let setup = DeploymentSetup {
        replicas: 1,
        intervention_delay: seconds(30),
        ..defaults(Layout::Mdns, durable())
    };
    run(0, &setup, async |cluster| {
        const OLD: std::ops::Range<u64> = 1_000_000..1_001_000;
        cluster.perform(&FirstStart).await?;
        let fill = cluster.on("shop-0", 0, async |_, map| {
            map.extend(OLD.map(|key| (key, ()))).await.is_ok()
        });
        assert!(fill.await?);
        let measured = cluster.perform(&PartitionedStart).await?;
        assert_eq!(measured[0].remedy, Some(Remedy::Resolve));
        let count = cluster.on("shop-3", 0, async |_, map| {
            OLD.filter(|key| map.contains_key(key)).count()
        });
        assert_eq!(count.await?, 1_000);
        Ok(())
    });
}

#[test]
fn two_nodes_call_leave_while_the_third_is_down() {
    for seed in 0..3 {
        run(
            seed,
            &defaults(Layout::Single, durable()),
            async |cluster| {
                cluster.perform(&FirstStart).await?;
                cluster.perform(&LeaveWhileOneIsDown).await
            },
        );
    }
}

#[test]
fn leave_fails_while_the_third_node_is_partitioned_and_succeeds_with_a_replacement() {
    run(0, &defaults(Layout::Single, durable()), async |cluster| {
        cluster.perform(&FirstStart).await?;
        let limit = cluster.limit(seconds(2));
        cluster
            .control
            .partition("shop-2", ["seed-0", "shop-0", "shop-1", "shop-3"]);
        cluster.sleep(seconds(10)).await;
        let leave = || cluster.on("shop-1", 0, async |_, map| map.leave().await);
        assert!(leave().await?.is_err());
        cluster.shop.scale_to(4).await;
        cluster.sleep(seconds(10)).await;
        leave().await?.map_err(|error| error.to_string())?;
        cluster.control.repair_all();
        cluster.shop.evict("shop-1", Duration::ZERO).await;
        cluster.check(limit).await
    });
}
