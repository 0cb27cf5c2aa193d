//! One test for each common operation: the writes that it loses, its outage, and whether it
//! requires an operator.

use std::time::Duration;

use smalti_core::groups::Storage;
use smalti_sim_tests::deployments::Operation::{
    BlueGreenUpdate, Crash, CrashLoop, Evict, FirstStart, FullRestart, Idle, LoseDisks,
    PartitionedStart, ReplaceSeed, RollingUpdate, Scale, ScaleToOne, SurgeUpdate,
};
use smalti_sim_tests::deployments::{
    DeploymentChecker, DeploymentSetup, Layout, Limit, Measurement, Operation, Remedy,
};

use crate::lifecycle::{durable, hosts, memory, millis, page, run, seconds, with_default_wait};

/// The outage of a planned operation.
const PLANNED: Duration = millis(500);
/// The outage after the leader has crashed.
const FAILOVER: Duration = seconds(1);
/// The maximum delay before a failed election is repeated for the first time.
const ELECTION_RETRY: Duration = millis(500);
/// The maximum delay of a process start, which the outage of a start includes.
const START: Duration = millis(500);

type Measured = Result<Vec<Measurement>, String>;

/// The acknowledged writes that an operation loses. The checker verifies which ones they are.
#[derive(Clone, Copy, PartialEq)]
enum Loss {
    None,
    IfOnlyOnThem,
    LosingSide,
    SinceBackup,
    All,
}

#[derive(Clone, Copy)]
struct Expected {
    loss: Loss,
    /// The maximum outage. If an operator command is needed, the outage is measured from that
    /// command.
    outage: Duration,
    remedy: Option<Remedy>,
}

const fn within(outage: Duration) -> Expected {
    Expected {
        loss: Loss::None,
        outage,
        remedy: None,
    }
}

impl Expected {
    const fn losing(self, loss: Loss) -> Self {
        Self { loss, ..self }
    }

    const fn after(self, remedy: Remedy) -> Self {
        Self {
            remedy: Some(remedy),
            ..self
        }
    }
}

/// Measures one row of the table.
#[track_caller]
fn row(
    title: &str,
    setup: &DeploymentSetup,
    expected: Expected,
    script: impl AsyncFn(&DeploymentChecker) -> Measured + Copy + 'static,
) {
    let measured: Vec<_> = page::seeds()
        .map(|seed| run(seed, setup, script)[0])
        .collect();
    let mut outages: Vec<_> = measured.iter().map(|it| it.outage.as_secs_f64()).collect();
    outages.sort_by(f64::total_cmp);
    let median = outages[outages.len() / 2];
    let max = outages[outages.len() - 1];
    let storage = match setup.groups[0] {
        Storage::Durable => "durable",
        _ => "memory",
    };
    let loss = match expected.loss {
        Loss::None => "none",
        Loss::IfOnlyOnThem => "if only on those nodes",
        Loss::LosingSide => "the losing side",
        Loss::SinceBackup => "since the backup",
        Loss::All => "all",
    };
    let remedy = |remedy| format!("`{remedy:?}`").to_lowercase();
    let operator = expected.remedy.map_or("no".to_owned(), remedy);
    page::record(
        &format!("{title} | {storage}"),
        &format!("{loss} | {median:.1} | {max:.1} | {operator}"),
    );
    for (seed, it) in measured.iter().enumerate() {
        let context = format!("{title}, {storage}, seed {seed}: {it:?}");
        assert_eq!(it.remedy, expected.remedy, "{context}");
        assert!(
            it.outage <= expected.outage + setup.write_interval,
            "{context}"
        );
        if expected.loss != Loss::IfOnlyOnThem {
            assert_eq!(it.lost == 0, expected.loss == Loss::None, "{context}");
        }
    }
}

/// Starts the replicas and lets them write for a moment.
async fn start(cluster: &DeploymentChecker) -> Measured {
    cluster.perform(&FirstStart).await?;
    cluster.perform(&Idle(seconds(2))).await
}

/// Measures `operation` on a cluster that has started.
async fn measure(cluster: &DeploymentChecker, operation: Operation) -> Measured {
    start(cluster).await?;
    cluster.perform(&operation).await
}

/// Returns `count` replicas, starting with the leader, because a failure of the leader is the worst
/// case.
fn leader_first(cluster: &DeploymentChecker, count: usize) -> Vec<String> {
    let mut statuses = cluster.statuses(0);
    statuses.sort_by_key(|(_, status)| status.role != smalti_core::groups::Role::Leader);
    statuses
        .into_iter()
        .map(|(host, _)| host)
        .take(count)
        .collect()
}

fn both() -> [DeploymentSetup; 2] {
    [memory(), durable()]
}

fn unnamed(setup: DeploymentSetup) -> DeploymentSetup {
    DeploymentSetup {
        has_names: false,
        ..setup
    }
}

/// Returns a limit that permits `remedy`. The row asserts a tighter bound for the outage.
fn operator(cluster: &DeploymentChecker, remedy: Remedy) -> Limit {
    Limit {
        remedy: Some(remedy),
        ..cluster.limit(seconds(90))
    }
}

async fn first_start(cluster: &DeploymentChecker) -> Measured {
    cluster.perform(&FirstStart).await
}

#[test]
fn first_start_with_a_list_a_dns_name_or_mdns() {
    for setup in both() {
        let with = |layout| DeploymentSetup {
            layout,
            ..setup.clone()
        };
        let quick = within(START + seconds(1));
        row("First start, one DNS name", &setup, quick, first_start);
        row(
            "First start, list of three",
            &with(Layout::List),
            quick,
            first_start,
        );
        row(
            "First start, mDNS",
            &with(Layout::Mdns),
            within(START + seconds(3)),
            first_start,
        );
    }
}

#[test]
fn first_start_with_a_single_bootstrap_peer() {
    for setup in both().map(|it| with_default_wait(Layout::Single, it)) {
        let expected = within(START + seconds(46));
        row(
            "First start, single bootstrap peer",
            &setup,
            expected,
            first_start,
        );
    }
}

#[test]
fn first_start_while_a_listed_peer_is_missing() {
    let expected = within(seconds(1)).after(Remedy::Create);
    for setup in both() {
        let setup = DeploymentSetup {
            layout: Layout::List,
            ..setup
        };
        row(
            "First start, a listed peer is missing",
            &setup,
            expected,
            async |cluster| {
                cluster.shop.scale_to(2).await;
                cluster.check(operator(cluster, Remedy::Create)).await
            },
        );
    }
}

#[test]
fn first_start_while_dns_hides_unready_replicas() {
    for setup in both() {
        let setup = DeploymentSetup {
            publishes_only_ready: true,
            ..setup
        };
        let expected = within(seconds(1)).after(Remedy::Create);
        row(
            "First start, DNS hides unready replicas",
            &setup,
            expected,
            async |cluster| {
                cluster.shop.scale_to(3).await;
                cluster.check(operator(cluster, Remedy::Create)).await
            },
        );
    }
}

#[test]
fn rolling_restart() {
    for setup in both() {
        row("Rolling restart", &setup, within(PLANNED), async |it| {
            measure(it, RollingUpdate).await
        });
    }
}

#[test]
fn one_empty_disk() {
    row(
        "The leader loses its disk",
        &durable(),
        within(FAILOVER + ELECTION_RETRY),
        async |cluster| {
            start(cluster).await?;
            cluster
                .perform(&LoseDisks(leader_first(cluster, 1), seconds(2)))
                .await
        },
    );
}

#[test]
fn scaling() {
    for setup in both() {
        let from = |replicas| DeploymentSetup {
            replicas,
            ..setup.clone()
        };
        let planned = within(PLANNED);
        row("Scale from 1 to 7", &from(1), planned, async |it| {
            measure(it, Scale(7)).await
        });
        row("Scale from 5 to 3", &from(5), planned, async |it| {
            measure(it, Scale(3)).await
        });
        row("Scale from 7 to 3", &from(7), planned, async |it| {
            measure(it, Scale(3)).await
        });
    }
}

#[test]
fn scaling_to_one_with_leave() {
    for setup in both() {
        row(
            "Scale from 3 to 1 with `leave()`",
            &setup,
            within(PLANNED),
            async |cluster| {
                start(cluster).await?;
                let limit = cluster.limit(PLANNED);
                for ordinal in [2, 1] {
                    let host = &hosts([ordinal])[0];
                    let left = cluster
                        .on(host, 0, async |_, map| map.leave().await)
                        .await?;
                    left.map_err(|error| error.to_string())?;
                    cluster.shop.scale_to(ordinal).await;
                }
                cluster.check(limit).await
            },
        );
    }
}

#[test]
fn a_single_bootstrap_peer_is_replaced_while_a_new_node_starts() {
    for setup in both().map(|it| with_default_wait(Layout::Single, it)) {
        let setup = DeploymentSetup {
            write_interval: millis(300),
            ..setup
        };
        row(
            "The single bootstrap peer is replaced",
            &setup,
            within(millis(100)),
            async |cluster| {
                measure(cluster, ReplaceSeed(0, seconds(1))).await?;
                cluster.perform(&Scale(4)).await
            },
        );
    }
}

#[test]
fn nodes_without_a_list_start_while_the_first_is_partitioned() {
    let expected = within(PLANNED)
        .losing(Loss::LosingSide)
        .after(Remedy::Resolve);
    for setup in both() {
        let setup = DeploymentSetup {
            layout: Layout::Mdns,
            intervention_delay: seconds(30),
            ..setup
        };
        row(
            "No list, 1 to 4 during a partition",
            &setup,
            expected,
            async |cluster| cluster.perform(&PartitionedStart).await,
        );
    }
}

#[test]
fn crash_loop() {
    row("Crash loop", &memory(), within(FAILOVER), async |cluster| {
        start(cluster).await?;
        let replica = leader_first(cluster, 1).remove(0);
        let downtime = seconds(1);
        let uptime = seconds(4);
        cluster
            .perform(&CrashLoop {
                replica,
                crashes: 4,
                downtime,
                uptime,
            })
            .await
    });
}

#[test]
fn crash_right_after_a_restart() {
    row(
        "Crash right after a restart",
        &memory(),
        within(FAILOVER),
        async |cluster| {
            start(cluster).await?;
            cluster
                .shop
                .evict(leader_first(cluster, 1), seconds(1))
                .await;
            cluster
                .shop
                .ready()
                .await
                .map_err(|error| error.to_string())?;
            cluster
                .perform(&Crash(leader_first(cluster, 1), seconds(5)))
                .await
        },
    );
}

#[test]
fn two_of_three_are_killed() {
    let script = async |cluster: &DeploymentChecker| {
        start(cluster).await?;
        cluster
            .perform(&Crash(leader_first(cluster, 2), seconds(1)))
            .await
    };
    let expected = within(seconds(10)).losing(Loss::IfOnlyOnThem);
    row("Two of three are killed", &memory(), expected, script);
    let expected = expected.after(Remedy::Recover);
    row(
        "Two of three are killed, no names",
        &unnamed(memory()),
        expected,
        script,
    );
}

#[test]
fn two_of_three_are_evicted() {
    for (setup, outage) in both().into_iter().zip([PLANNED, START + seconds(3)]) {
        row(
            "Two of three are evicted",
            &setup,
            within(outage),
            async |cluster| {
                start(cluster).await?;
                cluster
                    .perform(&Evict(leader_first(cluster, 2), seconds(8)))
                    .await
            },
        );
    }
}

#[test]
fn all_nodes_of_an_in_memory_group_restart() {
    let kill_all = async |it: &DeploymentChecker| measure(it, Crash(hosts(0..3), seconds(5))).await;
    let empty = |outage| within(START + outage).losing(Loss::All);
    row("All are killed", &memory(), empty(seconds(10)), kill_all);
    row(
        "Scale from 3 to 0 to 3",
        &memory(),
        empty(seconds(10)),
        async |cluster| measure(cluster, FullRestart(seconds(5))).await,
    );
    let single = with_default_wait(Layout::Single, memory());
    row(
        "All are killed, the bootstrap peer survives",
        &single,
        empty(seconds(10)),
        kill_all,
    );
    let title = "All are killed, the bootstrap peer survives, no names";
    let created = empty(seconds(1)).after(Remedy::Create);
    row(title, &unnamed(single), created, kill_all);
}

#[test]
fn one_node_stays_away_after_a_full_restart() {
    let expected = [
        within(seconds(1)).losing(Loss::All).after(Remedy::Create),
        // The two voters first look for a newer generation, for 3 s.
        within(START + seconds(6)),
    ];
    for (setup, expected) in both().into_iter().zip(expected) {
        let setup = DeploymentSetup {
            layout: Layout::List,
            ..setup
        };
        row(
            "Full restart, one node stays away",
            &setup,
            expected,
            async |cluster| {
                start(cluster).await?;
                cluster.shop.scale_to(0).await;
                if cluster.setup().groups[0] != Storage::Durable {
                    cluster.permit_loss(0, &hosts(0..3));
                }
                cluster.sleep(seconds(5)).await;
                cluster.shop.scale_to(2).await;
                cluster.check(operator(cluster, Remedy::Create)).await
            },
        );
    }
}

#[test]
fn all_nodes_of_a_durable_group_restart() {
    row(
        "Scale from 3 to 0 to 3",
        &durable(),
        within(seconds(3)),
        async |cluster| measure(cluster, FullRestart(seconds(5))).await,
    );
}

#[test]
fn all_nodes_are_replaced() {
    for setup in both() {
        let planned = within(PLANNED);
        row("Surge update", &setup, planned, async |it| {
            measure(it, SurgeUpdate).await
        });
        row("Blue/green update", &setup, planned, async |it| {
            measure(it, BlueGreenUpdate).await
        });
    }
}

#[test]
fn scaling_to_one_with_sigterm() {
    let expected = [within(PLANNED), within(seconds(10)).after(Remedy::Recover)];
    for (setup, expected) in both().into_iter().zip(expected) {
        row(
            "Scale from 3 to 1 with SIGTERM",
            &setup,
            expected,
            async |cluster| measure(cluster, ScaleToOne).await,
        );
    }
}

#[test]
fn two_disks_of_three_are_lost() {
    let expected = within(seconds(10))
        .losing(Loss::IfOnlyOnThem)
        .after(Remedy::Recover);
    row(
        "Two disks of three are lost",
        &durable(),
        expected,
        async |cluster| {
            start(cluster).await?;
            cluster
                .perform(&LoseDisks(leader_first(cluster, 2), seconds(5)))
                .await
        },
    );
}

#[test]
fn the_old_disks_return_after_a_recovery() {
    let setup = DeploymentSetup {
        intervention_delay: seconds(20),
        ..durable()
    };
    let expected = within(PLANNED)
        .losing(Loss::LosingSide)
        .after(Remedy::Resolve);
    row(
        "Two old disks return after `recover` and write",
        &setup,
        expected,
        async |cluster| {
            measure(cluster, ScaleToOne).await?;
            cluster.control.partition("shop-0", hosts(1..3));
            let limit = Limit {
                remedy: Some(Remedy::Resolve),
                ..cluster.limit(PLANNED)
            };
            cluster.expect_first_replica_to_win();
            cluster.shop.scale_to(3).await;
            cluster.sleep(seconds(10)).await;
            cluster.control.repair_all();
            cluster.check(limit).await
        },
    );
}

/// Takes a backup, continues to write, and then loses all disks.
async fn lose_all_disks(cluster: &DeploymentChecker) -> Measured {
    cluster.shop.scale_to(3).await;
    cluster.check(operator(cluster, Remedy::Create)).await?;
    cluster.back_up(0).await?;
    cluster.sleep(seconds(2)).await;
    cluster.shop.lose_disks(hosts(0..3), seconds(5)).await;
    cluster.permit_loss_since_backup(0);
    cluster.check(operator(cluster, Remedy::Restore)).await
}

#[test]
fn all_disks_are_lost() {
    let expected = within(seconds(1))
        .losing(Loss::SinceBackup)
        .after(Remedy::Restore);
    let single = with_default_wait(Layout::Single, durable());
    row(
        "All disks are lost, the bootstrap peer survives",
        &single,
        expected,
        lose_all_disks,
    );
    let join_only = DeploymentSetup {
        is_join_only: true,
        ..durable()
    };
    row(
        "All disks are lost, with `join_only`",
        &join_only,
        expected,
        lose_all_disks,
    );
    let empty = within(START + seconds(1)).losing(Loss::All);
    row(
        "All disks are lost, without `join_only`",
        &durable(),
        empty,
        async |cluster| measure(cluster, LoseDisks(hosts(0..3), seconds(5))).await,
    );
}

#[test]
fn one_disk_is_rolled_back() {
    row(
        "One disk is rolled back to a snapshot",
        &durable(),
        within(PLANNED),
        async |cluster| {
            start(cluster).await?;
            let snapshot = cluster.shop.snapshot_disk("shop-1").await;
            cluster.shop.start("shop-1");
            cluster.perform(&Idle(seconds(3))).await?;
            let limit = cluster.limit(PLANNED);
            cluster.shop.restore_disk("shop-1", &snapshot).await;
            cluster.shop.start("shop-1");
            cluster.check(limit).await
        },
    );
}

#[test]
fn one_machine_is_cloned() {
    row(
        "A clone of one machine runs for 10 s",
        &durable(),
        within(FAILOVER),
        async |cluster| {
            start(cluster).await?;
            let limit = cluster.limit(FAILOVER);
            let snapshot = cluster.shop.snapshot_disk("shop-1").await;
            cluster.shop.start("shop-1");
            cluster.shop.restore_disk("shop-3", &snapshot).await;
            cluster.shop.scale_to(4).await;
            cluster.sleep(seconds(10)).await;
            cluster.shop.scale_to(3).await;
            // Restart `shop-1`, which may have stopped when `shop-3` started with a copy of its
            // disk.
            cluster.shop.evict("shop-1", Duration::ZERO).await;
            cluster.check(limit).await
        },
    );
}

#[test]
fn one_disk_is_full() {
    row(
        "The disk of the leader is full",
        &durable(),
        within(FAILOVER),
        async |cluster| {
            start(cluster).await?;
            let leader = leader_first(cluster, 1);
            let limit = cluster.limit(FAILOVER);
            cluster.control.fill_disk(&leader[..]);
            cluster.sleep(seconds(10)).await;
            assert!(!cluster.shop.is_ready(&leader[0]));
            cluster.control.free_disk(&leader[..]);
            cluster.check(limit).await
        },
    );
}
