//! Tests leaving a group.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::ErrorKind;
use smalti_core::groups::{CommandError, Stopped};
use smalti_core::{Consistency::Strong, Consistency::Weak};
use smalti_sim::{Control, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Line, Observations, join, write};

fn line(number: u32) -> Line {
    Line {
        host: "x".to_owned(),
        number,
    }
}

#[test]
fn requests_fail_after_leave_and_node_can_rejoin() {
    let simulation = Simulation::new(21).host("a", |network| async move {
        let group = join(&network).await?;
        assert_eq!(
            join(&network).await.unwrap_err().kind(),
            ErrorKind::AlreadyExists
        );
        group.when().online().await?;
        group.leave().await?;
        assert_eq!(group.status().stopped, Some(Stopped::Left));
        let error = group.execute(line(1)).await.unwrap_err();
        assert!(matches!(error, CommandError::Stopped { .. }), "{error}");
        assert_eq!(error.into_command(), Some(line(1)));
        assert!(group.query((), Weak).await.is_err());
        assert!(group.query((), Strong).await.is_err());
        let again = join(&network).await?;
        again.when().online().await?;
        assert_eq!(again.query((), Weak).await?.len(), 0);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn leaving_leader_transfers_leadership_and_keeps_writes() {
    let hosts = ["a", "b", "c"];
    let mut simulation = Simulation::new(22);
    for name in hosts {
        simulation = simulation.host(name, move |network| async move {
            let group = join(&network).await?;
            group.when().online().await?;
            let notes = Observations::default();
            write(&group, name, 0..5, &notes).await?;
            while group.query((), Strong).await?.len() < 15 {
                group.when().committed().await?;
            }
            if group.is_leader() {
                network.shutdown().await;
                return Ok(());
            }
            group.when().leader_changed().await?;
            write(&group, name, 5..10, &notes).await?;
            let applied = group.query((), Strong).await?.result;
            assert!(
                notes
                    .acknowledged()
                    .iter()
                    .all(|line| applied.contains(line))
            );
            Ok(())
        });
    }
    simulation.run().unwrap();
}

#[test]
fn dropping_the_last_handle_leaves() {
    let simulation = Simulation::new(23)
        .host("a", |network| async move {
            let group = join(&network).await?;
            group.when().online().await?;
            // Wait until "b" has dropped its handle and this node is the only member again.
            loop {
                let left = group.bonds().is_empty() && group.status().voters.len() == 1;
                let seen = network.discovery().catalog().peers_count() > 0;
                if left && seen && group.status().commands >= 1 {
                    return Ok(());
                }
                sleep(Duration::from_millis(50)).await;
            }
        })
        .host("b", |network| async move {
            let group = join(&network).await?;
            group.when().online().await?;
            group.execute(line(1)).await?;
            drop(group);
            Ok(())
        });
    simulation.run().unwrap();
}

#[cfg(feature = "long")]
#[test]
fn member_partitioned_while_all_others_left_continues_alone() {
    for (seed, later) in [(24, 0), (25, 10)] {
        assert_last_member_continues(seed, Duration::from_secs(later));
    }
}

/// Hosts "a" and "b" leave while "c" is partitioned. Then "c" reconnects to "a" and, after the
/// delay `later`, to "b".
fn assert_last_member_continues(seed: u64, later: Duration) {
    let notes = Observations::default();
    let mut simulation = Simulation::new(seed).duration(Duration::from_secs(120));
    let has_left = Rc::new(Cell::new(0));
    for name in ["a", "b", "c"] {
        let notes = notes.clone();
        let has_left = has_left.clone();
        simulation = simulation.service(name, move |network| {
            let notes = notes.clone();
            let has_left = has_left.clone();
            async move {
                let group = join(&network).await?;
                group.when().online().await?;
                write(&group, name, 0..3, &notes).await?;
                notes.record_leader(name, Some("somebody".to_owned()));
                if name == "c" {
                    while has_left.get() < 2 {
                        sleep(Duration::from_millis(100)).await;
                    }
                    while let Err(error) = group.execute(line(3)).await {
                        assert!(matches!(error, CommandError::TimedOut(_)), "{error}");
                    }
                    notes.acknowledge(line(3));
                    notes.record_applied(name, group.query((), Strong).await?.result);
                } else {
                    // Wait until the script has partitioned "c".
                    while notes.leader_of("cut").is_none() {
                        sleep(Duration::from_millis(100)).await;
                    }
                    group.leave().await?;
                    has_left.set(has_left.get() + 1);
                }
                // The nodes keep running after they have left the group.
                std::future::pending().await
            }
        });
    }
    let observations = notes.clone();
    let simulation = simulation.script(move |control| {
        let observations = observations.clone();
        let has_left = has_left.clone();
        partition_last_member(control, observations, has_left, later)
    });
    simulation.run().expect("the last member should continue");
}

/// Partitions "c" while the others leave, and expects "c" to accept writes soon after the partition
/// heals.
async fn partition_last_member(
    control: Control,
    observations: Observations,
    has_left: Rc<Cell<u32>>,
    later: Duration,
) {
    let is_ready = || {
        ["a", "b", "c"]
            .iter()
            .all(|it| observations.leader_of(it).is_some())
    };
    control.wait_until(is_ready).await;
    control.partition(["c"], ["a", "b"]);
    control.sleep(Duration::from_secs(3)).await;
    observations.record_leader("cut", Some(String::new()));
    control.wait_until(|| has_left.get() == 2).await;
    control.sleep(Duration::from_secs(10)).await;
    control.repair(["c"], ["a"]);
    control.sleep(later).await;
    control.repair_all();
    let healed_at = control.elapsed();
    control
        .wait_until(|| !observations.applied_by("c").is_empty())
        .await;
    let took = control.elapsed() - healed_at;
    assert!(took < Duration::from_secs(15), "{took:?}");
    let applied = observations.applied_by("c");
    let acknowledged = observations.acknowledged();
    assert!(acknowledged.iter().all(|line| applied.contains(line)));
}
