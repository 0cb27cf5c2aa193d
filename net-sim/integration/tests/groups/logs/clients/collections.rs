//! The reads, writes and watches of collections.

use std::time::Duration;

use futures_util::future::{join, join_all};
use smalti_core::ErrorKind;
use smalti_core::collections::{self, Cell, Lagged, Map, MapChange, PriorityQueue, Set};
use smalti_core::groups::{ConsensusConfig, QueryError};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::super::cluster::{MEMBERS, OUTSIDER, run, run_with};
use super::super::{SECOND, durable, in_memory, soon, until};
use super::{MAP, Prices, open_prices, prices_client};
use crate::nodes::threat_model::{Staff, add_ticket};

fn inserted(key: &str, value: u64) -> MapChange<String, u64> {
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
        let (member, node) = (cluster.node("a"), cluster.node(OUTSIDER));
        let _set = Set::<u8>::builder(&member, "set").online_writer().await?;
        let set = Set::<u8>::builder(&node, "set").client().await?;
        set.extend([3, 1, 2]).await?;
        assert!(set.contains(&3).await? && !set.contains(&4).await?);
        assert_eq!(set.range(2.., 10).await?.result, [2, 3]);

        let _list = collections::Vec::<u8>::builder(&member, "list")
            .online_writer()
            .await?;
        let list = collections::Vec::<u8>::builder(&node, "list")
            .client()
            .await?;
        list.extend([5, 6, 7]).await?;
        assert_eq!((list.get(1).await?, list.get(3).await?), (Some(6), None));
        assert_eq!(list.range(1..9).await?.result, [6, 7]);

        let _cell = Cell::<u8>::builder(&member, "cell").online_writer().await?;
        let cell = Cell::<u8>::builder(&node, "cell").client().await?;
        assert_eq!(cell.get().await?, None);
        cell.write(8).await?;
        assert_eq!(cell.get().await?, Some(8));

        type Queue = PriorityQueue<u8, u8, String>;
        let _queue = Queue::builder(&member, "queue").online_writer().await?;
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
            let (mut longest, mut previous) = (Duration::ZERO, None);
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
                let Ok(Ok(next)) = watch.next().await else {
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
        assert!(matches!(
            watch.next().await,
            Err(QueryError::Unreachable(_))
        ));
        assert!(cluster.now() - began < 16 * SECOND);

        cluster.control().repair_all();
        until(|| client.peer().is_some()).await;
        client.insert("bread".into(), 2).await?;
        assert!(matches!(watch.next().await?, Ok(it) if it.changes == [inserted("bread", 2)]));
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
        let mut watch = client.watch_range("b".to_owned().."c".to_owned(), start);
        members[0].insert("cake".into(), 1).await?;
        members[0]
            .extend([("apple".into(), 2), ("bread".into(), 3)])
            .await?;
        assert!(matches!(watch.next().await?, Ok(it) if it.changes == [inserted("bread", 3)]));

        // The change history is shorter than this batch.
        client
            .extend((0..20_000).map(|value| ("bun".into(), value)))
            .await?;
        let contents = [inserted("bread", 3), inserted("bun", 19_999)];
        assert!(matches!(watch.next().await?, Err(Lagged { view: it }) if it.changes == contents));
        Ok(())
    });
}

#[test]
fn a_watch_ends_when_the_ticket_expires() {
    run(1, async |cluster| {
        let (member, node) = (cluster.node("a"), cluster.node(OUTSIDER));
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
        let (next, written) = join(watch.next(), write).await;
        written?;
        assert!(next.unwrap_err().to_string().contains("ticket"));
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

#[cfg(feature = "long")]
#[test]
fn a_quiet_watch_does_not_lag_after_a_failover() {
    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let mut watch = client.watch_range(.."b".to_owned(), client.contents().await?.version);
        let gateway = cluster.index_of(client.peer());
        let write = async {
            let other = &members[(gateway + 1) % 3];
            // Together, these batches are longer than the change history.
            for _ in 0..20 {
                other
                    .extend((0..1_000).map(|value| ("tea".into(), value)))
                    .await?;
                sleep(SECOND).await;
            }
            cluster.control().crash(MEMBERS[gateway]);
            other.insert("apple".into(), 1).await
        };
        let (next, written) = join(watch.next(), write).await;
        written?;
        assert!(matches!(next?, Ok(it) if it.changes == [inserted("apple", 1)]));
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_large_read_on_a_slow_path_neither_times_out_nor_delays_writes() {
    run(1, async |cluster| {
        let (member, node) = (cluster.node("a"), cluster.node(OUTSIDER));
        let map = Map::<u8, String>::builder(&member, MAP)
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
