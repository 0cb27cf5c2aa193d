//! The reads, writes and watches of collections.

use std::time::Duration;

use futures_util::future::{join, join_all};
use smalti_core::ErrorKind;
use smalti_core::collections::{
    self, Cell, Lagged, Map, MapChange, Once, Prefix, PriorityQueue, Set,
};
use smalti_core::groups::{ConsensusConfig, QueryError};
use smalti_core::leases::Leases;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::super::cluster::{MEMBERS, OUTSIDER, run, run_with};
use super::super::{SECOND, durable, in_memory, soon, until};
use super::{MAP, Prices, open_prices, prices_client};
use crate::nodes::threat_model::{Staff, add_ticket};

pub(super) fn inserted(key: &str, value: u64) -> MapChange<String, u64> {
    MapChange::Inserted(key.to_owned(), value)
}

#[cfg(feature = "long")]
#[test]
fn a_client_reads_and_writes_one_key_of_a_large_durable_map() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        members[0]
            .extend((0..20_000).map(|n| (format!("{n:0100}"), n)))
            .await?;
        sleep(5 * SECOND).await;
        let sent = || {
            MEMBERS
                .map(|host| cluster.control().bytes_sent(host))
                .iter()
                .sum::<u64>()
        };
        let before = sent();

        let client = prices_client(cluster).await;
        assert_eq!(client.insert("bread".into(), 310).await?.output, None);
        assert_eq!(client.get("bread").await?, Some(310));
        assert_eq!(client.get("tea").await?, None);
        assert_eq!(client.len().await?, 20_001);
        let page = client.range(format!("{:0100}", 7).., 2).await?.result;
        assert_eq!(Vec::from_iter(page.iter().map(|it| it.1)), [7, 8]);
        assert!(
            sent() - before < 100_000,
            "the members have sent {}",
            sent() - before
        );

        assert_eq!(client.contents().await?.len(), 20_001);
        assert_eq!(cluster.node(OUTSIDER).groups().joined(), []);
        assert_eq!(members[0].status().voters.len(), 3);
        Ok(())
    });
}

#[test]
fn a_client_uses_each_kind_of_collection() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let _set = Set::<u8>::builder(&member, "set")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let set = Set::<u8>::builder(&node, "set").client().await?;
        set.extend([3, 1, 2]).await?;
        assert!(set.contains(&3).await? && !set.contains(&4).await?);
        assert_eq!(set.range(2.., 10).await?.result, [2, 3]);

        let _list = collections::Vec::<u8>::builder(&member, "list")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let list = collections::Vec::<u8>::builder(&node, "list")
            .client()
            .await?;
        list.extend([5, 6, 7]).await?;
        assert_eq!((list.get(1).await?, list.get(3).await?), (Some(6), None));
        let mut batch = list.batch();
        batch.remove(0);
        let error = list.commit(batch).await.unwrap_err();
        assert!(error.to_string().contains("consumer group"), "{error}");
        assert_eq!(list.range(1..9).await?.result, [6, 7]);

        let _cell = Cell::<u8>::builder(&member, "cell")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let cell = Cell::<u8>::builder(&node, "cell").client().await?;
        assert_eq!(cell.get().await?, None);
        cell.write(8).await?;
        assert_eq!(cell.get().await?, Some(8));

        let _once = Once::<u8>::builder(&member, "once")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let once = Once::<u8>::builder(&node, "once").client().await?;
        assert_eq!(once.get().await?, None);
        assert!(once.write(9).await?.is_ok());
        assert_eq!(once.get().await?, Some(9));

        type Queue = PriorityQueue<u8, u8, String>;
        let _queue = Queue::builder(&member, "queue")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let queue = Queue::builder(&node, "queue").client().await?;
        queue.insert(1, 2, "job".into()).await?;
        assert_eq!(queue.get(&2).await?.as_deref(), Some("job"));
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn writes_and_a_watch_continue_exactly_once_after_the_gateway_has_crashed() {
    run(3, async |cluster| {
        let _members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let mut watch = client.watch(client.insert("start".into(), 0).await?.version);
        let write = async {
            let mut longest = Duration::ZERO;
            let mut previous = None;
            for value in 0..200 {
                let began = cluster.now();
                let written = client.insert("bread".into(), value).await;
                assert_eq!(
                    written.expect("a quorum remains").output,
                    previous.replace(value)
                );
                longest = longest.max(cluster.now() - began);
            }
            longest
        };
        let observe = async {
            for value in 0..200 {
                let Some(Ok(next)) = watch.next().await else {
                    panic!("the watch has lagged or failed");
                };
                assert_eq!(next.changes, [inserted("bread", value)]);
                if value == 100 {
                    assert_eq!(client.peer(), client.leader());
                    cluster
                        .control()
                        .crash(MEMBERS[cluster.index_of(client.peer())]);
                }
            }
        };
        let (longest, ()) = soon(join(write, observe)).await;
        assert!(longest < 4 * SECOND, "the failover took {longest:?}");
        Ok(())
    });
}

#[test]
fn a_client_leaves_a_gateway_that_has_lost_its_quorum() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let gateway = cluster.index_of(client.peer());
        let others = [1, 2].map(|step| MEMBERS[(gateway + step) % 3]);
        cluster.control().partition(MEMBERS[gateway], others);
        members[(gateway + 1) % 3].insert("bread".into(), 1).await?;
        assert_eq!(client.get("bread").await?, Some(1));
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn operations_fail_after_the_timeout_if_no_member_is_reachable() {
    run(3, async |cluster| {
        let node = cluster.node(OUTSIDER);
        let config = durable().with_command_timeout(5 * SECOND);
        let connect = || {
            Prices::builder(&node, MAP)
                .with_config(config.clone())
                .client()
        };
        let error = timeout(6 * SECOND, connect())
            .await
            .expect("a timeout")
            .unwrap_err();
        assert!(error.to_string().contains(MAP), "{error}");
        assert_eq!(error.kind(), ErrorKind::Unavailable);

        let _members = open_prices(cluster).await;
        let client = connect().await?;
        let mut watch = client.watch(client.insert("start".into(), 0).await?.version);
        cluster.control().partition(OUTSIDER, MEMBERS);
        until(|| client.peer().is_none()).await;
        let began = cluster.now();
        let error = client.insert("tea".into(), 1).await.unwrap_err();
        assert!(!error.may_have_applied(), "{error}");
        assert!(matches!(
            client.get("tea").await,
            Err(QueryError::Unreachable(_))
        ));
        assert!(cluster.now() - began < 11 * SECOND);
        assert_eq!(timeout(60 * SECOND, watch.next()).await, None);

        cluster.control().repair_all();
        until(|| client.peer().is_some()).await;
        client.insert("bread".into(), 2).await?;
        assert!(
            matches!(watch.next().await.unwrap(), Ok(it) if it.changes == [inserted("bread", 2)])
        );
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_watch_yields_only_its_range_also_after_it_has_lagged() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let start = client.insert("apple".into(), 0).await?.version;
        let mut watch = client.watch_range("b".."c", start);
        members[0].insert("cake".into(), 1).await?;
        members[0]
            .extend([("apple".into(), 2), ("bread".into(), 3)])
            .await?;
        assert!(
            matches!(watch.next().await.unwrap(), Ok(it) if it.changes == [inserted("bread", 3)])
        );

        // The change history is shorter than this batch.
        client
            .extend((0..20_000).map(|value| ("bun".into(), value)))
            .await?;
        let contents = [inserted("bread", 3), inserted("bun", 19_999)];
        assert!(
            matches!(watch.next().await.unwrap(), Err(Lagged { contents: it, .. }) if it == contents)
        );
        Ok(())
    });
}

#[test]
fn a_watch_pauses_while_the_ticket_has_expired() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        add_ticket(&member, 1_000 * SECOND)?;
        let config = in_memory().require_ticket(Staff);
        let map = Prices::builder(&member, MAP)
            .with_config(config)
            .online_writer()
            .await?;
        add_ticket(&node, 20 * SECOND)?;
        let client = Prices::builder(&node, MAP).client().await?;
        let mut watch = client.watch(client.insert("bread".into(), 0).await?.version);
        let write = async {
            sleep(21 * SECOND).await;
            map.insert("bread".into(), 1).await
        };
        let (next, written) = join(timeout(60 * SECOND, watch.next()), write).await;
        assert_eq!(next, None);
        add_ticket(&node, 1_000 * SECOND)?;
        assert_eq!(watch.next().await.unwrap()?.version, written?.version);
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn concurrent_reads_and_writes_are_answered_in_order() {
    run(3, async |cluster| {
        let _members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let writes = join_all((0..2_000).map(|value| client.insert("bread".into(), value)));
        for (value, written) in (0_u64..).zip(writes.await) {
            assert_eq!(written?.output, value.checked_sub(1));
        }
        for read in join_all((0..2_000).map(|_| client.get("bread"))).await {
            assert_eq!(read?, Some(1_999));
        }
        Ok(())
    });
}

pub(in super::super) fn assert_wrong_keys_are_rejected(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let members = open_prices(cluster).await;
        let node = cluster.node(OUTSIDER);
        let wrong = Map::<(u8, bool), u64>::builder(&node, MAP).client().await?;
        let error = wrong
            .insert((1, true), 1)
            .await
            .expect_err("the key is invalid");
        assert!(
            !error.may_have_applied(),
            "the gateway rejects the command: {error}"
        );
        assert!(matches!(
            wrong.get(&(1, true)).await,
            Err(QueryError::Invalid(_))
        ));
        members[0].insert("bread".into(), 1).await?;
        assert!(members.iter().all(|it| it.status().stopped.is_none()));
        Ok(())
    });
}

#[test]
fn a_client_with_another_key_type_cannot_stop_the_members() {
    assert_wrong_keys_are_rejected(ConsensusConfig::default());
}

#[test]
fn the_watches_of_members_and_clients_are_read_up_to_a_version() {
    run(1, async |cluster| {
        let nodes = [cluster.node("a"), cluster.node(OUTSIDER)];
        let map = Prices::builder(&nodes[0], MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Prices::builder(&nodes[1], MAP).client().await?;
        let mut watches = [
            map.watch_range(Prefix("a"), None),
            client.watch_range(Prefix("a"), None),
        ];
        map.insert("a".into(), 1).await?;
        let unchanged = map.remove("absent".into()).await?.version;
        map.insert("a".into(), 2).await?;
        let unrelated = map.insert("b".into(), 3).await?.version;
        let other = Prices::builder(&nodes[0], "other")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let foreign = other.insert("a".into(), 4).await?.version;
        for watch in &mut watches {
            for (value, version) in [(1, unchanged), (2, unrelated)] {
                let next = watch.next_until(version).await?.expect("a change is left");
                assert_eq!(next?.changes, [inserted("a", value)]);
                assert_eq!(soon(watch.next_until(version)).await?, None);
            }
            let next = soon(watch.next_until(foreign))
                .await?
                .expect("the watch lags");
            assert_eq!(next.unwrap_err().contents, [inserted("a", 2)]);
            assert_eq!(watch.next_until(foreign).await?, None);
        }
        map.insert("a".into(), 5).await?;
        for watch in &mut watches {
            assert_eq!(watch.next().await.unwrap()?.changes, [inserted("a", 5)]);
        }
        Ok(())
    });
}

#[test]
fn watches_that_were_read_up_to_a_version_are_not_lagged_by_other_keys() {
    run(1, async |cluster| {
        let nodes = [cluster.node("a"), cluster.node(OUTSIDER)];
        let map = Prices::builder(&nodes[0], MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Prices::builder(&nodes[1], MAP).client().await?;
        let mut watches = [
            map.watch_range(Prefix("a"), None),
            client.watch_range(Prefix("a"), None),
        ];
        let written = map.insert("a".into(), 1).await?.version;
        let unrelated = map.insert("b".into(), 1).await?.version;
        for (watch, version) in watches.iter_mut().zip([written, unrelated]) {
            while let Some(next) = watch.next_until(version).await? {
                next?;
            }
        }
        for round in 0..3 {
            let version = map.insert("b".into(), round).await?.version;
            assert_eq!(watches[1].next_until(version).await?, None);
            let entries = (0..9_000).map(|key| (format!("b{key}"), round));
            map.extend(entries).await?;
        }
        map.insert("a".into(), 2).await?;
        for watch in &mut watches {
            assert_eq!(watch.next().await.unwrap()?.changes, [inserted("a", 2)]);
        }
        Ok(())
    });
}

#[test]
fn members_and_clients_have_the_same_operations_on_ranges() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let map = Prices::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Prices::builder(&node, MAP).client().await?;
        let keys = ["a", "a/", "a/x", "a/y", "a0", "b"];
        let since = map.extend(keys.map(|key| (key.into(), 1))).await?.version;
        let prefix = Prefix("a/");
        assert_eq!((map.count(prefix), client.count(prefix).await?), (3, 3));
        assert!(map.range_keys("a/x"..="a0").eq(["a/x", "a/y", "a0"]));
        assert_eq!(client.range_keys("a/x".., 2).await?.result, keys[2..4]);
        let watches = [
            map.watch_range(prefix, since),
            client.watch_range(prefix, since),
        ];
        assert_eq!(client.remove_range("b".."a").await?.output, 0);
        assert_eq!(client.remove_range("a/x".."b").await?.output, 3);
        assert!(map.strong().await?.keys().eq(["a", "a/", "b"]));
        for mut watch in watches {
            let removed = ["a/x", "a/y"].map(|key| MapChange::Removed(key.to_owned()));
            assert_eq!(watch.next().await.unwrap()?.changes, removed);
        }

        let _services = Leases::<String, u64>::builder(&member, "services")
            .with_config(durable())
            .online_writer()
            .await?;
        let services = Leases::<String, u64>::builder(&node, "services")
            .client()
            .await?;
        let _leases = join_all(keys.map(|key| services.acquire(key.into(), 7))).await;
        let held = services.range(prefix, 1).await?;
        assert_eq!(held.result, [("a/".to_owned(), 7)]);
        let mut watch = services.watch_range(prefix, held.version);
        services.acquire("a/z".into(), 8).await?.release().await;
        for change in [inserted("a/z", 8), MapChange::Removed("a/z".into())] {
            assert_eq!(watch.next().await.unwrap()?.changes, [change]);
        }
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_large_read_on_a_slow_path_neither_times_out_nor_delays_writes() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let map = Map::<u8, String>::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        map.insert(0, "x".repeat(5 << 20)).await?;
        let client = Map::<u8, String>::builder(&node, MAP).client().await?;
        client.insert(1, "x".into()).await?;
        let slow = LinkFaults::constant(SECOND / 100).with_bandwidth(125_000);
        cluster.control().path("a", OUTSIDER, slow);
        let others = async {
            sleep(5 * SECOND).await;
            assert!(matches!(
                timeout(4 * SECOND, client.insert(1, "y".into())).await,
                Some(Ok(_))
            ));
            client.get(&1).await
        };
        let (large, small) = join(client.get(&0), others).await;
        assert_eq!(
            (large?.map(|it| it.len()), small?.as_deref()),
            (Some(5 << 20), Some("y"))
        );
        Ok(())
    });
}
