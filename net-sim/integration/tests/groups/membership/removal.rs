//! An operator can remove a group in any state, after which its name opens empty.

use std::time::Duration;

use futures_util::future::join_all;
use smalti_core::ErrorKind;
use smalti_core::admin::{Backup, Operation};
use smalti_core::internal::OperationRefused;
use smalti_sim::disk::{DiskFaults, FileDamage};

use super::deletion::{FIVE, MEMBERS, join, open_tenant, operate};
use super::{Shop, ShopSetup, durable, in_memory, run};

/// Checks that the name opens empty in memory, and leaves that group again.
async fn assert_opens_in_memory(shop: &Shop) {
    shop.sleep(2).await;
    let map = shop.open("shop-0", "tenant", in_memory()).await;
    assert!(map.is_empty());
    shop.on("shop-0", async move { map.leave().await })
        .await
        .unwrap();
}

async fn delete(shop: &Shop) {
    operate(shop, "shop-0", Operation::Delete).await.unwrap();
    assert_opens_in_memory(shop).await;
    assert!(shop.open("shop-1", "tenant", durable()).await.is_empty());
}

/// Replaces the registration of a group that has no member left.
async fn create(shop: &Shop) {
    let map = join(shop, "shop-0", in_memory()).await;
    // The bootstrap peers remember a member for 60 s.
    shop.sleep(70).await;
    assert_eq!(map.status().generation, None);
    operate(shop, "shop-0", Operation::Create).await.unwrap();
    map.online().await.unwrap();
    // The first call leaves the forced generation, and the second one needs no operator.
    assert_opens_in_memory(shop).await;
    assert_opens_in_memory(shop).await;

    let map = join(shop, "shop-1", durable()).await;
    shop.sleep(5).await;
    operate(shop, "shop-1", Operation::Create).await.unwrap();
    map.online().await.unwrap();
    assert!(map.is_empty());
}

#[test]
fn passive_members_with_a_quorum() {
    run(FIVE, async |shop| {
        open_tenant(shop).await;
        shop.pods.kill(MEMBERS);
        shop.pods.start(MEMBERS);
        shop.sleep(20).await;
        assert!(
            shop.group("shop-0", "tenant")
                .unwrap()
                .status
                .flags
                .is_passive
        );
        delete(shop).await;
    });
}

#[test]
fn a_passive_member_without_a_quorum() {
    run(FIVE, async |shop| {
        open_tenant(shop).await;
        shop.pods.kill(MEMBERS);
        shop.pods.start(["shop-0"]);
        shop.sleep(20).await;
        let refused = operate(shop, "shop-0", Operation::Delete).await;
        assert_eq!(refused, Err(OperationRefused::NoQuorum.into()));
        operate(shop, "shop-0", Operation::Forget).await.unwrap();
        create(shop).await;
    });
}

#[test]
fn suspended_members() {
    run(FIVE, async |shop| {
        open_tenant(shop).await;
        shop.pods.kill(MEMBERS);
        for host in MEMBERS {
            shop.control
                .disk(host)
                .damage("data/wal-0000000001", FileDamage::Removal);
        }
        shop.pods.start(MEMBERS);
        shop.sleep(20).await;
        for host in MEMBERS {
            assert!(
                shop.group(host, "tenant")
                    .unwrap()
                    .status
                    .flags
                    .is_suspended
            );
            operate(shop, host, Operation::Forget).await.unwrap();
        }
        create(shop).await;
    });
}

#[test]
fn a_sealed_generation() {
    run(FIVE, async |shop| {
        let maps = open_tenant(shop).await;
        shop.control.partition("shop-0", ["shop-3", "shop-4"]);
        shop.sleep(20).await;
        operate(shop, "shop-0", Operation::Recover).await.unwrap();
        for map in &maps {
            map.online().await.unwrap();
            map.insert(2, 2).await.unwrap();
        }
        shop.control.repair_all();
        shop.sleep(30).await;
        let conflict = maps[0].status().conflict.unwrap();
        let refused = operate(shop, "shop-0", Operation::Delete).await;
        assert_eq!(refused, Err(OperationRefused::InConflict.into()));
        operate(shop, "shop-0", Operation::Resolve(conflict.active))
            .await
            .unwrap();
        shop.sleep(20).await;
        delete(shop).await;
    });
}

#[test]
fn an_interrupted_restore() {
    run(FIVE, async |shop| {
        let map = shop.open("shop-0", "tenant", durable()).await;
        map.extend((0..50_000).map(|key| (key, key))).await.unwrap();
        let node = shop.node("shop-0");
        let group = map.group_id();
        let back_up = async move {
            let mut file = Vec::new();
            node.admin().backup(group, &mut file).await.unwrap();
            file
        };
        let file = shop.on("shop-0", back_up).await;
        shop.delete("shop-0", &map).await.unwrap();

        let map = join(shop, "shop-0", durable().join_only()).await;
        shop.sleep(5).await;
        let node = shop.node("shop-0");
        let waiting = map.clone();
        let restore = async move {
            let backup = Backup::open(&file[..]).await.unwrap();
            let created = async {
                while waiting.status().generation.is_none() {
                    smalti_sim::sleep(super::seconds(1) / 1_000).await;
                }
            };
            smalti_core::select! {
                () = created => {},
                result = node.admin().restore(group, backup) => panic!("too late: {result:?}"),
            }
        };
        shop.on("shop-0", restore).await;
        shop.sleep(10).await;
        assert!(map.status().generation.is_some() && !map.status().is_online);
        delete(shop).await;
    });
}

#[test]
fn full_disks() {
    const CAPACITY: u64 = 8 << 20;
    run(FIVE, async |shop| {
        let maps = open_tenant(shop).await;
        for host in MEMBERS {
            let disk = shop.control.disk(host);
            let used: u64 = disk.files().values().sum();
            disk.put("other", vec![0; (CAPACITY - used - CAPACITY / 16) as usize]);
            disk.set_faults(DiskFaults::default().with_capacity_bytes(CAPACITY));
        }
        shop.sleep(20).await;
        let error = maps[0].insert(2, 2).await.unwrap_err();
        assert_eq!(
            smalti_core::Error::from(error).kind(),
            ErrorKind::LimitExceeded
        );
        delete(shop).await;
    });
}

#[test]
fn fewer_voters_than_the_minimum() {
    run(FIVE, async |shop| {
        let open = |host| join(shop, host, durable().with_min_voters(3));
        let maps = join_all(["shop-0", "shop-3"].map(open)).await;
        shop.sleep(5).await;
        maps[0].insert(1, 1).await.unwrap_err();
        delete(shop).await;
    });
}

#[test]
fn no_member_is_left() {
    run(FIVE, async |shop| {
        let map = shop.open("shop-4", "tenant", durable()).await;
        map.insert(1, 1).await.unwrap();
        shop.pods.kill(["shop-4"]);
        create(shop).await;
    });
}

#[test]
fn a_passive_member_that_fails_to_start_is_reported_and_retried() {
    let setup = ShopSetup {
        snapshot_interval: Some(10),
        ..FIVE
    };
    run(setup, async |shop| {
        let map = open_tenant(shop).await.swap_remove(0);
        // The node reads a snapshot only when it starts the member.
        for key in 0..50 {
            map.insert(key, key).await.unwrap();
        }
        shop.sleep(10).await;
        shop.pods.kill(["shop-3"]);
        shop.processes.borrow_mut().remove("shop-3");
        shop.pods.start(["shop-3"]);
        while !shop.processes.borrow().contains_key("shop-3") {
            shop.control.sleep(Duration::from_millis(10)).await;
        }
        let disk = shop.control.disk("shop-3");
        disk.set_faults(DiskFaults::default().with_read_error_ppm(1_000_000));
        shop.sleep(60).await;
        let groups = shop.node("shop-3").groups().clone();
        let left = shop.on("shop-3", async move { groups.leave(map.group_id()).await });
        assert_eq!(
            left.await.unwrap_err().kind(),
            ErrorKind::FailedPrecondition
        );

        disk.set_faults(DiskFaults::default());
        shop.sleep(20).await;
        let status = shop.group("shop-3", "tenant").unwrap().status;
        assert!(status.flags.is_passive && status.generation.is_some());
    });
}
