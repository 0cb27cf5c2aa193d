//! An in-memory group that two sides of a partition have created, because they had never met.

use smalti_core::Error;
use smalti_core::groups::{Conflict, GenerationChangeCause, Waiting};
use smalti_core::leases::Leases;
use smalti_sim::sleep;

use super::cluster::{ABC, HostMap, ManualCluster, NodeOptions, SECOND, soon, until, write};

const MAP: &str = "orders";

/// The maps of the active generation and of the sealed one.
struct Sides {
    active: HostMap,
    sealed: Vec<HostMap>,
    conflict: Conflict,
}

fn keys(map: &HostMap) -> Vec<String> {
    map.iter().map(|(key, ())| key).collect()
}

/// Lets "d" create the map alone, and then "a", "b" and "c". Returns once those three are sealed.
async fn split_brain(cluster: &ManualCluster) -> Result<Sides, Error> {
    cluster.control().partition("d", ABC);
    cluster.start(&["d"], &NodeOptions::default()).await;
    let active = cluster.open("d", MAP).await?;
    write(&active, "d").await?;
    cluster.start(&ABC, &NodeOptions::default()).await;
    let sealed = cluster.share(&ABC, MAP).await?;
    cluster.control().repair_all();
    let are_sealed = || sealed.iter().all(|map| map.status().is_sealed());
    until(|| are_sealed() && active.status().conflict.is_some()).await;
    let conflict = active.status().conflict.expect("the conflict is known");
    Ok(Sides {
        active,
        sealed,
        conflict,
    })
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn resolve_keeps_either_side_of_an_in_memory_conflict() {
    for keeps_sealed in [false, true] {
        ManualCluster::run(1, async move |cluster| {
            let sides = split_brain(cluster).await?;
            sleep(30 * SECOND).await;
            let rejected = sides.sealed[1].insert("late".to_owned(), ()).await;
            assert!(rejected.is_err_and(|it| it.to_string().contains("smalti group resolve")));
            assert!(sides.sealed.iter().all(|map| keys(map) == ABC));
            write(&sides.active, "e").await?;

            let (keep, expected) = if keeps_sealed {
                (sides.conflict.sealed, &ABC[..])
            } else {
                (sides.conflict.active, &["d", "e"][..])
            };
            sides.sealed[0].resolve(keep)?;
            for map in sides.sealed.iter().chain([&sides.active]) {
                until(|| map.status().conflict.is_none() && keys(map) == expected).await;
            }
            write(&sides.sealed[1], "late").await?;
            Ok(())
        });
    }
}

#[test]
fn a_rolling_restart_ends_the_seal() {
    ManualCluster::run(2, async |cluster| {
        let sides = split_brain(cluster).await?;
        let mut restarted = Vec::new();
        for (host, map) in ABC.into_iter().zip(&sides.sealed) {
            assert!(map.status().is_sealed() && keys(map) == ABC);
            cluster.stop(&[host]).await;
            cluster.start(&[host], &NodeOptions::default()).await;
            let map = cluster.open(host, MAP).await?;
            write(&map, &format!("new {host}")).await?;
            assert_eq!(map.status().generation, Some(sides.conflict.active));
            restarted.push(map);
        }
        until(|| sides.active.status().conflict.is_none()).await;
        until(|| keys(&sides.active) == ["d", "new a", "new b", "new c"]).await;
        Ok(())
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_restarted_winner_names_the_command_that_keeps_the_sealed_generation() {
    ManualCluster::run(4, async |cluster| {
        let sides = split_brain(cluster).await?;
        cluster.stop(&["d"]).await;
        cluster.start(&["d"], &NodeOptions::default()).await;
        let restarted = cluster.open("d", MAP).await?;
        let keep = sides.conflict.sealed;
        let waiting = Waiting::Sealed(keep);
        until(|| restarted.status().waiting.as_ref() == Some(&waiting)).await;
        let command = format!("smalti group resolve GROUP --keep {keep}");
        assert!(waiting.to_string().contains(&command), "{waiting}");
        sides.sealed[0].resolve(keep)?;
        write(&restarted, "d").await?;
        until(|| keys(&restarted) == ["a", "b", "c", "d"]).await;
        Ok(())
    });
}

#[test]
fn in_memory_leases_switch_without_an_operator() {
    ManualCluster::run(3, async |cluster| {
        cluster.control().partition("a", "b");
        cluster.start(&["a", "b"], &NodeOptions::default()).await;
        let (a, b) = (cluster.node("a"), cluster.node("b"));
        let older = soon(Leases::<String>::builder(&a, "locks").online_writer()).await?;
        let _held = older.acquire("a".to_owned(), ()).await?;
        let younger = soon(Leases::<String>::builder(&b, "locks").online_writer()).await?;
        let discarded = younger.acquire("b".to_owned(), ()).await?;
        cluster.control().repair_all();
        soon(discarded.lost()).await;
        let causes = Vec::from_iter(younger.take_generation_changes().iter().map(|it| it.cause));
        assert!(matches!(
            causes[..],
            [GenerationChangeCause::SplitBrain { .. }]
        ));
        let _again = soon(younger.acquire("b".to_owned(), ())).await?;
        Ok(())
    });
}
