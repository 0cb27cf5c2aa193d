//! `Map::update` on members and on clients.

#![expect(clippy::disallowed_types, reason = "applications use hash collections")]

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};

use futures_util::future::{join, join_all};
use smalti_core::ErrorKind;
use smalti_core::collections::Map;
use smalti_core::groups::{CommandError, ConsensusConfig};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::super::cluster::{MEMBERS, OUTSIDER, run, run_with};
use super::super::{SECOND, in_memory, until};
use super::{MAP, Prices, open_prices, prices_client};

fn increment(count: Option<u64>) -> Option<u64> {
    count.unwrap_or(0).checked_add(1)
}

#[test]
fn concurrent_updates_share_commands_and_lose_no_increment() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let before = members[0].status().applied;
        let of_members = members.iter().cycle().take(720);
        let (mut results, of_client) = join(
            join_all(of_members.map(|map| map.update("hits".into(), increment))),
            join_all((0..240).map(|_| client.update("hits".into(), increment))),
        )
        .await;
        results.extend(of_client);
        let counts: BTreeSet<_> = results.into_iter().map(|it| it.unwrap().output).collect();
        assert_eq!(counts, (1..=960).map(Some).collect());
        assert_eq!(client.get("hits").await?, Some(960));
        let entries = members[0].status().applied.0 - before.0;
        assert!(entries <= 20, "{entries} entries for 960 increments");
        Ok(())
    });
}

#[test]
fn an_update_keeps_the_ttl_and_can_remove_the_key() {
    run(3, async |cluster| {
        let [map, ..] = &open_prices(cluster).await;
        map.insert_with_ttl("hits".into(), 1, 10 * SECOND).await?;
        let began = cluster.now();
        sleep(6 * SECOND).await;
        assert_eq!(map.update("hits".into(), increment).await?.output, Some(2));
        until(|| map.get("hits").is_none()).await;
        assert!(cluster.now() - began < 12 * SECOND);

        assert_eq!(map.update("hits".into(), increment).await?.output, Some(1));
        assert_eq!(map.update("hits".into(), |_| None).await?.output, None);
        assert!(map.is_empty());
        Ok(())
    });
}

pub(in super::super) fn assert_cancelled_update_is_not_reordered(config: ConsensusConfig) {
    run_with(4, config, async |cluster| {
        let _members = open_prices(cluster).await;
        let client = Prices::builder(&cluster.node("d"), MAP).client().await?;
        client.insert("start".into(), 0).await?;
        cluster
            .control()
            .path("d", MEMBERS, LinkFaults::constant(SECOND / 50));
        for delay in (0..20).map(|step| SECOND / 100 * step) {
            timeout(delay, client.update("hits".into(), increment)).await;
            client.remove("hits".into()).await?;
            sleep(SECOND / 2).await;
            assert_eq!(
                client.get("hits").await?,
                None,
                "a removed key stays absent"
            );
        }
        Ok(())
    });
}

#[test]
fn a_cancelled_update_is_not_applied_after_a_later_write() {
    assert_cancelled_update_is_not_reordered(ConsensusConfig::default());
}

#[test]
fn an_update_compares_bytes_and_gives_only_a_new_key_its_ttl() {
    /// Each decoded copy has another order, and does not equal itself.
    type Readings = HashMap<u32, f64>;
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let map = Map::<u8, Readings>::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Map::<u8, Readings>::builder(&node, MAP).client().await?;
        let began = cluster.now();
        for sensor in 0..9 {
            let record = move |all: Option<Readings>| {
                Some(
                    all.into_iter()
                        .flatten()
                        .chain([(sensor, f64::NAN)])
                        .collect(),
                )
            };
            client.update_with_ttl(0, 10 * SECOND, record).await?;
            sleep(SECOND).await;
        }
        assert_eq!(map.get(&0).map(|all| all.len()), Some(9));
        until(|| map.is_empty()).await;
        assert!(cluster.now() - began < 12 * SECOND);
        Ok(())
    });
}

#[test]
fn a_key_that_a_combined_update_creates_again_has_no_ttl() {
    run(3, async |cluster| {
        let [map, ..] = &open_prices(cluster).await;
        map.insert_with_ttl("hits".into(), 7, SECOND).await?;
        let (removed, created) = join(
            map.update("hits".into(), |_| None),
            map.update("hits".into(), increment),
        )
        .await;
        assert_eq!((removed?.output, created?.output), (None, Some(1)));
        sleep(5 * SECOND).await;
        assert_eq!(map.get("hits"), Some(1));
        Ok(())
    });
}

#[test]
fn a_queued_update_fails_after_one_command_timeout() {
    run(3, async |cluster| {
        let [map, ..] = &open_prices(cluster).await;
        cluster.control().partition("a", ["b", "c"]);
        let began = cluster.now();
        let update = async |delay| {
            sleep(delay).await;
            map.update("hits".into(), increment).await
        };
        let (first, second) = join(update(SECOND / 10), update(SECOND)).await;
        assert!(first.is_err() && second.is_err());
        assert!(cluster.now() - began < 32 * SECOND);
        Ok(())
    });
}

#[test]
fn a_distant_client_learns_that_it_has_lost_to_other_writers() {
    run(3, async |cluster| {
        let [near, ..] = &open_prices(cluster).await;
        let distant = prices_client(cluster).await;
        let path = LinkFaults::constant(SECOND / 2);
        cluster.control().path(OUTSIDER, MEMBERS, path);
        let has_ended = Cell::new(false);
        let compete = async {
            let mut count = 0;
            while !has_ended.get() {
                count += 1;
                near.insert("hits".into(), count).await.unwrap();
                sleep(SECOND / 4).await;
            }
            count
        };
        let began = cluster.now();
        let update = async {
            let result = distant.update("hits".into(), |_| Some(u64::MAX)).await;
            has_ended.set(true);
            result.unwrap_err()
        };
        let (count, error) = join(compete, update).await;
        assert!(
            matches!(error, CommandError::Contended { attempts: 10.., .. }),
            "{error}"
        );
        assert!(error.kind() == ErrorKind::TimedOut && error.is_retryable());
        assert!((29 * SECOND..34 * SECOND).contains(&(cluster.now() - began)));
        sleep(5 * SECOND).await;
        let retried = distant.update("hits".into(), increment).await?;
        assert_eq!(retried.output, Some(count + 1));
        Ok(())
    });
}
