//! The cost, the limit and the position of idle watches.

#![expect(
    clippy::disallowed_types,
    reason = "only the watches that were woken may be polled"
)]

use std::cell::Cell;
use std::cmp::Ordering;
use std::future::poll_fn;

use futures_util::future::{FutureExt, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use smalti_core::collections::{Map, Watch};
use smalti_core::groups::{ConsensusConfig, QueryError};
use smalti_sim::{sleep, timeout};

use super::super::cluster::{MEMBERS, OUTSIDER, run, run_with};
use super::super::{SECOND, in_memory};
use super::collections::inserted;
use super::{MAP, Prices, open_prices};

thread_local! {
    static COMPARISONS: Cell<u64> = const { Cell::new(0) };
}

/// A key that counts its comparisons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CountedKey(u32);

impl Ord for CountedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        COMPARISONS.set(COMPARISONS.get() + 1);
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for CountedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[test]
fn ten_thousand_idle_watches_at_most_double_the_cost_of_a_write() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let map = Map::<CountedKey, u8>::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Map::<CountedKey, u8>::builder(&node, MAP).client().await?;
        let since = map
            .extend((0..20_000).map(|key| (CountedKey(key), 0)))
            .await?
            .version;
        let cost = async || {
            sleep(5 * SECOND).await;
            let comparisons = COMPARISONS.get();
            let mut sent = [0; 10];
            for key in 0..100 {
                let before = cluster.control().bytes_sent("a");
                map.insert(CountedKey(key * 200), 1).await.unwrap();
                sleep(SECOND / 10).await;
                sent[key as usize / 10] += cluster.control().bytes_sent("a") - before;
            }
            // Discovery synchronizes the catalog at random times, which can span two seconds.
            sent.sort_unstable();
            let sent: u64 = sent[..8].iter().sum();
            (COMPARISONS.get() - comparisons, sent)
        };
        let without = cost().await;

        let polls = &Cell::new(0);
        let watches = (0..10_000).map(async |number| {
            let mut watch = match (CountedKey(number * 2 + 1), number % 2) {
                (key, 0) => map.watch_key(key, map.version()),
                (key, _) => client.watch_key(key, since),
            };
            poll_fn(|cx| {
                polls.set(polls.get() + 1);
                watch.poll_next_unpin(cx)
            })
            .await
        });
        let mut watches = FuturesUnordered::from_iter(watches);
        let with = smalti_core::select! {
            next = watches.next() => panic!("an idle watch has yielded {next:?}"),
            cost = cost() => cost,
        };
        assert_eq!(polls.get(), 10_000, "no watch is woken");
        assert!(with.1 <= 2 * without.1, "{with:?} instead of {without:?}");
        // A write without watches takes as long as about 2,000 comparisons.
        assert!(
            with.0 - without.0 <= 100 * 200,
            "{with:?} instead of {without:?}"
        );
        Ok(())
    });
}

#[test]
fn the_limit_of_watches_affects_neither_reads_nor_earlier_watches() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let _map = Map::<u32, u8>::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Map::<u32, u8>::builder(&node, MAP).client().await?;
        let mut watches = Vec::from_iter((0..=32_768).map(|key| client.watch_key(key, None)));
        assert_eq!(
            watches.pop().unwrap().stop_reason(),
            Some(QueryError::TooManyWatches)
        );
        client.update(32_767, |_| Some(1)).await?;
        assert!(matches!(watches.pop().unwrap().next().await, Some(Ok(_))));
        assert!(matches!(client.watch(None).next().await, Some(Ok(_))));

        // All watches lag at once, and reload their contents.
        watches.truncate(6_000);
        client.extend((0..20_000).map(|key| (key, 2))).await?;
        sleep(SECOND).await;
        // A watch that is no longer polled must not block the others.
        watches
            .iter_mut()
            .for_each(|watch| drop(watch.next().now_or_never()));
        assert!(matches!(watches.pop().unwrap().next().await, Some(Err(_))));
        let lagged = join_all(watches.iter_mut().map(Watch::next)).await;
        assert!(
            lagged
                .into_iter()
                .all(|it| it.unwrap().unwrap_err().contents.len() == 1)
        );
        Ok(())
    });
}

pub(in super::super) fn assert_idle_watch_survives_a_failover(config: ConsensusConfig) {
    run_with(4, config, async |cluster| {
        let members = open_prices(cluster).await;
        let client = Prices::builder(&cluster.node("d"), MAP).client().await?;
        let mut watch = client.watch_range(.."b", client.contents().await?.version);
        let gateway = cluster.index_of(client.peer());
        let other = &members[(gateway + 1) % 3];
        // Together, these batches are longer than the change history.
        for _ in 0..20 {
            other
                .extend((0..1_000).map(|value| ("tea".into(), value)))
                .await?;
        }
        cluster.control().crash(MEMBERS[gateway]);
        other.insert("apple".into(), 1).await?;
        let next = timeout(30 * SECOND, watch.next()).await.flatten();
        let next = next.expect("the watch yields the change");
        assert_eq!(
            next.expect("an idle watch does not lag").changes,
            [inserted("apple", 1)]
        );
        Ok(())
    });
}

#[test]
fn an_idle_watch_does_not_lag_after_a_failover() {
    assert_idle_watch_survives_a_failover(ConsensusConfig::default());
}
