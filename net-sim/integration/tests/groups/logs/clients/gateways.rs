//! The sessions of clients, their choice of a gateway, and the checks of that gateway.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_core::collections::Map;
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, GroupKey, Serialized, StateMachine, Storage,
};
use smalti_core::leases::Leases;
use smalti_core::primitives::UniqueId;
use smalti_sim::{sleep, timeout};

use super::super::cluster::{MEMBERS, OUTSIDER, run, run_with};
use super::super::{SECOND, in_memory, until};
use super::{MAP, open_prices, prices_client};

#[cfg(feature = "long")]
#[test]
fn a_client_on_a_slow_path_receives_more_results_than_its_budget() {
    use futures_util::future::{join, join_all};
    use smalti_core::primitives::Bytes;
    use smalti_sim::faults::LinkFaults;

    run(3, async |cluster| {
        let open = async |node| {
            Map::<u32, Bytes>::builder(&node, MAP)
                .with_config(in_memory())
                .online_writer()
                .await
                .unwrap()
        };
        let [map, ..] = &cluster.on_each(MEMBERS, open).await;
        for key in 0..56 {
            map.insert(key, Bytes::from(vec![0; 1 << 20])).await?;
        }
        let node = cluster.node(OUTSIDER);
        let client = Map::<u32, Bytes>::builder(&node, MAP).client().await?;
        client.remove(99).await?;
        until(|| client.peer() == client.leader()).await;
        let slow = LinkFaults::constant(SECOND / 200).with_bandwidth(2_800_000);
        cluster.control().path(MEMBERS, OUTSIDER, slow);
        let remove = async |key| {
            // The later commands arrive while the gateway accepts none.
            sleep(SECOND * (key / 44)).await;
            client.remove(key).await
        };
        let (read, removed) = join(client.range(50.., 6), join_all((0..50).map(remove))).await;
        assert_eq!(read?.len(), 6);
        assert!(removed.into_iter().all(|it| it.unwrap().output.is_some()));
        Ok(())
    });
}

#[test]
fn a_client_leaves_a_gateway_that_does_not_hear_it_and_returns_later() {
    run(3, async |cluster| {
        let _members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        sleep(100 * SECOND).await;
        let first = client.peer();
        cluster
            .control()
            .partition_oneway(OUTSIDER, MEMBERS[cluster.index_of(first)]);
        assert_eq!(
            timeout(6 * SECOND, client.get("bread")).await,
            Some(Ok(None))
        );
        cluster.control().repair_all();
        sleep(100 * SECOND).await;
        assert_eq!(client.peer(), first);
        Ok(())
    });
}

#[test]
fn a_client_watches_and_removes_a_value_that_the_members_cannot_decode() {
    run(1, async |cluster| {
        let member = cluster.node("a");
        let node = cluster.node(OUTSIDER);
        let map = Map::<u8, u8>::builder(&member, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        let canary = Map::<u8, u64>::builder(&node, MAP)
            .with_config(in_memory())
            .online_writer()
            .await?;
        canary.insert(1, 1_000).await?;
        until(|| map.status().undecodable_values == 1).await;
        assert_eq!(member.metrics().read().not_ready(), None);
        canary.leave().await?;
        drop(canary);

        let client = Map::<u8, u64>::builder(&node, MAP).client().await?;
        let mut watch = client.watch(client.contents().await?.version);
        client.insert(2, 2).await?;
        assert_eq!(watch.next().await.unwrap().unwrap_err().contents.len(), 2);
        assert_eq!(client.remove(1).await?.output, Some(1_000));
        assert!(map.strong().await?.keys().eq(&[2]));
        Ok(())
    });
}

#[test]
fn a_lock_waits_through_a_lost_quorum() {
    run(3, async |cluster| {
        let open = async |node| {
            let locks = Leases::<u8>::builder(&node, "locks")
                .with_config(in_memory())
                .online_writer()
                .await
                .unwrap();
            until(|| locks.status().voters.len() == 3).await;
            locks
        };
        let [locks, ..] = &cluster.on_each(MEMBERS, open).await;
        cluster.control().partition("a", ["b", "c"]);
        let mut lock = std::pin::pin!(locks.lock(1));
        assert!(timeout(200 * SECOND, lock.as_mut()).await.is_none());
        cluster.control().repair_all();
        assert!(lock.await?.is_held());
        Ok(())
    });
}

#[derive(Serialize, Deserialize)]
struct Deposit {
    cents: u64,
}

#[derive(Serialize, Deserialize)]
struct NotedDeposit {
    cents: u64,
    note: u8,
}

struct Account<C, const VERSION: u32>(PhantomData<C>);

impl<C: Serialize + DeserializeOwned + Send + 'static, const V: u32> StateMachine
    for Account<C, V>
{
    const VERSION: u32 = V;
    type Command = C;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn required_version(_: &C) -> u32 {
        1
    }

    fn signature(&self) -> UniqueId {
        "account".into()
    }

    fn apply(&mut self, _: C, _: ApplyContext) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Self::Snapshot {
        Serialized(())
    }

    fn restore(&mut self, _: Self::Snapshot) {}
}

pub(in super::super) fn assert_older_members_are_protected(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let builder = |host| {
            cluster
                .node(host)
                .groups()
                .with_key(GroupKey::named("account"))
                .with_storage(Storage::InMemory)
        };
        let new = builder("a").with_state_machine(Account::<Deposit, 2>(PhantomData));
        let new = new.join().await?;
        new.when().online().await?;
        let client = builder(OUTSIDER).with_state_machine(Account::<NotedDeposit, 1>(PhantomData));
        let client = client.client().await?;
        let old = builder("b").with_state_machine(Account::<Deposit, 1>(PhantomData));
        let old = old.join().await?;
        old.when().online().await?;
        sleep(5 * SECOND).await;
        let executed = client.execute(NotedDeposit { cents: 1, note: 2 }).await;
        sleep(SECOND).await;
        assert_eq!(old.status().stopped, None, "no member stops");
        assert!(executed.is_err_and(|error| !error.may_have_applied()));
        Ok(())
    });
}

#[test]
fn an_upgraded_gateway_refuses_a_command_that_would_stop_an_older_member() {
    assert_older_members_are_protected(ConsensusConfig::default());
}

#[test]
#[cfg(feature = "long")]
fn a_client_leaves_a_lagging_gateway_after_the_query_timeout() {
    use smalti_sim::faults::LinkFaults;

    run(3, async |cluster| {
        let members = open_prices(cluster).await;
        let client = prices_client(cluster).await;
        let gateway = cluster.index_of(client.peer());
        let leader = (gateway + 1) % MEMBERS.len();
        if !members[leader].status().is_leader() {
            let id = cluster.node(MEMBERS[leader]).local().id();
            let current = members.iter().find(|it| it.status().is_leader()).unwrap();
            current.transfer_leadership(Some(id)).await?;
        }
        sleep(SECOND).await;
        let slow = LinkFaults::default().with_bandwidth(125_000);
        cluster
            .control()
            .path(MEMBERS[leader], MEMBERS[gateway], slow);
        members[leader].insert("x".repeat(2_000_000), 1).await?;
        assert_eq!(cluster.index_of(client.peer()), gateway);
        assert_eq!(
            timeout(3 * SECOND, client.get("bread")).await,
            Some(Ok(None))
        );
        Ok(())
    });
}
