//! A node stays a member of the durable groups that its application has not opened.

use futures_util::future::join_all;
use smalti_core::groups::{Unavailable, WriteKey};
use smalti_core::logs::Log;

use super::{AnyTicket, HOSTS, SHOP, Shop, ShopSetup, durable, run};

const SEGMENTS: &str = "segments";

/// Opens the map on all hosts, writes to it, and restarts the hosts without opening it again.
async fn restart_without(shop: &Shop, config: smalti_core::collections::CollectionConfig) {
    let maps = join_all(HOSTS.map(|host| shop.open(host, SEGMENTS, config.clone()))).await;
    maps[0].insert(1, 1).await.unwrap();
    shop.sleep(2).await;
    shop.pods.rolling_update().await.unwrap();
}

#[test]
fn a_version_that_adds_a_map_is_rolled_out_after_its_rollback() {
    let on_start =
        |_: &_, replica: &smalti_sim::Replica| (replica.revision() % 2 == 1).then_some(SEGMENTS);
    run(ShopSetup { on_start, ..SHOP }, async |shop| {
        shop.pods.rolling_update().await.unwrap();
        shop.map("shop-0", SEGMENTS).insert(1, 1).await.unwrap();
        shop.pods.rolling_update().await.unwrap();
        for host in HOSTS {
            let group = shop.group(host, SEGMENTS).unwrap();
            assert!(group.status.flags.is_passive && group.status.voters.len() == 3);
        }
        shop.pods.rolling_update().await.unwrap();
        assert_eq!(shop.map("shop-2", SEGMENTS).get(&1), Some(1));
    });
}

#[test]
fn an_active_member_takes_the_leadership_and_writes_through_passive_voters() {
    run(SHOP, async |shop| {
        restart_without(shop, durable()).await;
        let map = shop.open("shop-1", SEGMENTS, durable()).await;
        assert_eq!(map.get(&1), Some(1));
        map.insert(2, 2).await.unwrap();
        shop.sleep(5).await;
        assert!(map.status().is_leader());
        // The passive members have stored the write, so it survives without the active one.
        shop.pods.lose_disks("shop-1", super::seconds(5)).await;
        let map = shop.open("shop-2", SEGMENTS, durable()).await;
        assert_eq!(map.strong().await.unwrap().len(), 2);
    });
}

#[test]
fn a_node_without_a_handle_stays_a_member_until_it_leaves() {
    run(SHOP, async |shop| {
        let maps = join_all(HOSTS.map(|host| shop.open(host, SEGMENTS, durable()))).await;
        let kept = maps.into_iter().next().unwrap();
        shop.sleep(60).await;
        assert_eq!(kept.status().replicas, 3);
        let group = shop.group("shop-2", SEGMENTS).unwrap().group;
        shop.node("shop-2").groups().leave(group).await.unwrap();
        shop.pods.evict("shop-2", super::seconds(1)).await;
        shop.pods.ready().await.unwrap();
        assert!(shop.group("shop-2", SEGMENTS).is_none());
        kept.insert(1, 1).await.unwrap();
    });
}

#[test]
fn a_passive_member_runs_only_with_a_persisted_write_key() {
    let config = || durable().with_write_secret(WriteKey::from_bytes([2; 32]));
    run(SHOP, async move |shop| {
        restart_without(shop, config().persist_write_secret()).await;
        let map = shop.open("shop-0", SEGMENTS, config()).await;
        map.insert(2, 2).await.unwrap();
    });
    run(SHOP, async move |shop| {
        restart_without(shop, config()).await;
        let node = shop.node("shop-0");
        let builder = super::Numbers::builder(&node, SEGMENTS);
        let map = builder.with_config(config()).writer().await.unwrap();
        shop.sleep(30).await;
        assert!(!map.status().is_online);
        assert!(shop.group("shop-2", SEGMENTS).is_none());
        let refused = shop.node("shop-2").groups().leave(map.group_id()).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("write key is not stored"), "{refused}");
        let other = shop.open("shop-1", SEGMENTS, config()).await;
        assert_eq!(other.strong().await.unwrap().len(), 1);
    });
}

#[test]
fn a_group_that_requires_tickets_never_runs_passively() {
    run(SHOP, async |shop| {
        for host in HOSTS {
            shop.add_ticket(host);
        }
        restart_without(shop, durable().require_ticket(AnyTicket)).await;
        assert!(
            HOSTS
                .iter()
                .all(|host| shop.group(host, SEGMENTS).is_none())
        );
    });
}

#[test]
fn a_passive_member_of_a_log_compacts_and_retains_all_messages() {
    run(
        ShopSetup {
            snapshot_interval: Some(20),
            ..SHOP
        },
        async |shop| {
            let config = durable();
            let open = async |host| {
                let node = shop.node(host);
                let builder = Log::<u32>::builder(&node, "audit");
                builder
                    .with_config(config.clone())
                    .online_writer()
                    .await
                    .unwrap()
            };
            let logs = join_all(HOSTS.map(&open)).await;
            logs[0].append(0).await.unwrap();
            shop.sleep(2).await;
            shop.pods
                .evict(["shop-1", "shop-2"], super::seconds(1))
                .await;
            shop.pods.ready().await.unwrap();
            for message in 1..300 {
                logs[0].append(message).await.unwrap();
            }
            // The active member offers its previous snapshot until that has expired.
            shop.sleep(15).await;
            logs[0].append(300).await.unwrap();
            shop.sleep(5).await;
            let passive = shop.group("shop-1", "audit").unwrap().status;
            assert!(passive.flags.is_passive && passive.applied.0 > 200);

            shop.pods.lose_disks("shop-0", super::seconds(5)).await;
            let log = open("shop-1").await;
            for offset in [0, 150, 299] {
                assert_eq!(log.read(offset).await.unwrap(), offset as u32);
            }
        },
    );
}

#[test]
fn a_recovery_waits_for_an_active_member() {
    run(SHOP, async |shop| {
        restart_without(shop, durable()).await;
        shop.pods.kill(["shop-1", "shop-2"]);
        shop.sleep(30).await;
        let group = shop.group("shop-0", SEGMENTS).unwrap();
        assert!(matches!(
            group.unavailable,
            Some(Unavailable::QuorumLost(_))
        ));
        let node = shop.node("shop-0");
        let builder = super::Numbers::builder(&node, SEGMENTS);
        let map = builder.with_config(durable()).writer().await.unwrap();
        shop.sleep(30).await;
        map.recover().unwrap();
        assert_eq!(map.strong().await.unwrap().len(), 1);
    });
}
