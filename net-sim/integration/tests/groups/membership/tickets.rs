//! Whether a group requires tickets is fixed at its creation.

use futures_util::future::join_all;
use smalti_core::ErrorKind;
use smalti_core::admin::Backup;
use smalti_core::collections::CollectionConfig;
use smalti_core::tickets::{Ticket, TicketValidator};

use super::{
    AnyTicket, HOSTS, Numbers, NumbersWriter, SHOP, Shop, ShopSetup, durable, in_memory, run,
};

const ACME: &str = "tenant/acme";

const STAFFED: ShopSetup = ShopSetup {
    on_start: |network, _| {
        let ticket = Ticket::new(AnyTicket.class(), vec![1]);
        network.discovery().add_ticket(ticket).unwrap();
        None
    },
    ..SHOP
};

fn guarded() -> CollectionConfig {
    durable().require_ticket(AnyTicket)
}

async fn open_everywhere(shop: &Shop, config: &CollectionConfig) -> Vec<NumbersWriter> {
    join_all(HOSTS.map(|host| shop.open(host, ACME, config.clone()))).await
}

async fn assert_incompatible(shop: &Shop, host: &str, config: CollectionConfig) {
    let node = shop.node(host);
    let open = async move {
        let builder = Numbers::builder(&node, ACME).with_config(config);
        builder.online_writer().await.unwrap_err()
    };
    let error = shop.on(host, open).await;
    assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
    assert!(error.to_string().contains("require_ticket"), "{error}");
}

/// Tries to use a map that was `created` with one configuration with a `changed` one.
async fn change_and_roll_back(shop: &Shop, created: CollectionConfig, changed: CollectionConfig) {
    let maps = open_everywhere(shop, &created).await;
    maps[0].insert(1, 1).await.unwrap();
    shop.sleep(2).await;
    let before = maps[0].status();
    assert_eq!(before.voters.len(), 3);

    // The member is running, first with a handle and then without one.
    assert_incompatible(shop, "shop-0", changed.clone()).await;
    let refused = shop
        .node("shop-0")
        .host::<Numbers>("tenant/", changed.clone());
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Incompatible);
    drop(maps);
    shop.sleep(1).await;
    assert_incompatible(shop, "shop-0", changed.clone()).await;
    assert!(shop.group("shop-0", ACME).unwrap().status.is_online);

    // After a restart, the member is passive, or is stopped if the map requires tickets.
    shop.pods.rolling_update().await.unwrap();
    shop.sleep(5).await;
    let term = || shop.group("shop-1", ACME).map(|it| it.status.term);
    let passive_term = term();
    for host in HOSTS {
        assert_incompatible(shop, host, changed.clone()).await;
        let hosted = shop.node(host).host::<Numbers>("tenant/", changed.clone());
        hosted.unwrap();
    }
    shop.sleep(30).await;
    assert_eq!(shop.ready_count(), 0);
    assert_eq!(term(), passive_term);

    shop.pods.full_restart(super::seconds(1)).await;
    shop.pods.ready().await.unwrap();
    for map in open_everywhere(shop, &created).await {
        assert_eq!(map.get(&1), Some(1));
        assert_eq!(map.status().generation, before.generation);
        assert_eq!(map.status().voters, before.voters);
    }
}

#[test]
fn a_version_that_adds_tickets_fails_and_is_rolled_back() {
    run(STAFFED, async |shop| {
        change_and_roll_back(shop, durable(), guarded()).await;
    });
}

#[test]
fn a_version_that_removes_tickets_fails_and_is_rolled_back() {
    run(STAFFED, async |shop| {
        change_and_roll_back(shop, guarded(), durable()).await;
    });
}

#[test]
fn a_new_node_that_disagrees_neither_joins_nor_is_bound_to_its_attempt() {
    run(STAFFED, async |shop| {
        let map = shop.open("shop-0", ACME, guarded()).await;
        map.insert(1, 1).await.unwrap();
        assert_incompatible(shop, "shop-1", durable()).await;
        assert_eq!(map.status().replicas, 1);
        assert_eq!(shop.open("shop-1", ACME, guarded()).await.get(&1), Some(1));
    });
}

#[test]
fn a_new_host_that_disagrees_is_not_ready() {
    let setup = ShopSetup {
        on_start: |network, replica| {
            (STAFFED.on_start)(network, replica);
            let config = match replica.name() {
                "shop-0" => guarded(),
                "shop-1" => durable(),
                _ => in_memory().require_ticket(AnyTicket),
            };
            network.host::<Numbers>("tenant/", config).unwrap();
            None
        },
        ..SHOP
    };
    run(setup, async |shop| {
        let _map = shop.open("shop-0", ACME, guarded()).await;
        shop.sleep(5).await;
        assert_eq!(shop.ready_count(), 3);
        for host in ["shop-1", "shop-2"] {
            shop.pods.lose_disks(host, super::seconds(1)).await;
            shop.sleep(40).await;
            assert!(!shop.pods.is_ready(host), "{host}");
        }
    });
}

#[test]
fn a_backup_moves_the_data_to_a_group_that_requires_tickets() {
    run(STAFFED, async |shop| {
        let old = shop.open("shop-0", "old", durable()).await;
        old.insert(1, 1).await.unwrap();
        let new = shop.open("shop-0", ACME, guarded()).await;
        let member = shop.node("shop-0").local().id();
        let source = durable().credentials("old", old.group_id());
        let target = guarded().credentials(ACME, new.group_id());
        let operator = shop.node("shop-1");
        let copy = async move {
            let admin = operator.admin();
            let mut bytes = Vec::new();
            let taken = admin.backup_from(member, source, &mut bytes, drop).await;
            taken.unwrap();
            let backup = Backup::open(&bytes[..]).await.unwrap();
            let restored = admin.restore_to(member, target, backup, drop).await;
            restored.unwrap();
            admin.inspect(member).await.unwrap().groups
        };
        for report in shop.on("shop-1", copy).await {
            assert_eq!(report.requires_tickets, report.group == new.group_id());
        }
        assert_eq!(shop.open("shop-2", ACME, guarded()).await.get(&1), Some(1));
    });
}
