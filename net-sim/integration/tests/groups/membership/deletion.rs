//! Only the voters or an operator can delete a group.

use futures_util::future::join_all;
use smalti_core::ErrorKind;
use smalti_core::admin::Operation;
use smalti_core::groups::Stopped;
use smalti_core::tickets::{Ticket, TicketValidator};

use super::{AnyTicket, HOSTS, Numbers, SHOP, Shop, ShopSetup, durable, run};

/// Sends the operator's command to `member`, from a node that has not opened the collection.
async fn force_delete(shop: &Shop, member: &str, name: &str) {
    let credentials = durable().credentials(name, shop.group(member, name).unwrap().group);
    let operator = shop.node("shop-2");
    let member = shop.node(member).local().id();
    let delete = async move {
        operator
            .admin()
            .operate(member, &credentials, Operation::Delete)
            .await
    };
    shop.on("shop-2", delete).await.unwrap();
}

#[test]
fn only_an_operator_can_delete_a_collection_without_a_quorum() {
    run(
        ShopSetup {
            replicas: 5,
            ..SHOP
        },
        async |shop| {
            let members = ["shop-0", "shop-3", "shop-4"];
            let maps = join_all(members.map(|host| shop.open(host, "tenant", durable()))).await;
            maps[0].insert(1, 1).await.unwrap();
            shop.sleep(5).await;
            shop.pods.kill(["shop-3", "shop-4"]);
            shop.sleep(10).await;
            let error = shop.delete("shop-0", &maps[0]).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TimedOut);
            assert!(error.may_have_applied());
            assert_eq!(maps[0].len(), 1);

            force_delete(shop, "shop-0", "tenant").await;
            shop.sleep(1).await;
            assert_eq!(maps[0].status().stopped, Some(Stopped::Deleted));

            // The other two members form a quorum, but must not revive the data.
            shop.pods.start(["shop-3", "shop-4"]);
            shop.sleep(10).await;
            assert!(shop.open("shop-3", "tenant", durable()).await.is_empty());
        },
    );
}

#[test]
fn a_deletion_that_fails_for_lack_of_bootstrap_peers_has_no_later_effect() {
    run(
        ShopSetup {
            replicas: 4,
            ..SHOP
        },
        async |shop| {
            let maps = join_all(HOSTS.map(|host| shop.open(host, "tenant", durable()))).await;
            maps[0].insert(1, 1).await.unwrap();
            shop.sleep(5).await;
            shop.pods.kill(["shop-1", "shop-2"]);

            let group = shop.group("shop-0", "tenant").unwrap().group;
            let credentials = durable().credentials("tenant", group);
            let operator = shop.node("shop-3");
            let member = shop.node("shop-0").local().id();
            let delete = async move {
                let admin = operator.admin();
                admin.operate(member, &credentials, Operation::Delete).await
            };
            let error = shop.on("shop-3", delete).await.unwrap_err();
            assert!(error.to_string().contains("nothing was deleted"), "{error}");

            shop.pods.start(["shop-1", "shop-2"]);
            shop.sleep(10).await;
            let returned = shop.open("shop-1", "tenant", durable()).await;
            maps[0].insert(2, 2).await.unwrap();
            shop.sleep(10).await;
            assert_eq!((maps[0].len(), returned.len()), (2, 2));
        },
    );
}

#[test]
fn a_writer_without_a_ticket_cannot_make_a_later_node_replace_the_collection() {
    run(
        ShopSetup {
            replicas: 7,
            ..SHOP
        },
        async |shop| {
            let config = || durable().require_ticket(AnyTicket);
            let members = ["shop-3", "shop-4", "shop-5"];
            members
                .iter()
                .chain(&HOSTS[1..])
                .for_each(|host| shop.add_ticket(host));
            let maps = join_all(members.map(|host| shop.open(host, "accounts", config()))).await;
            maps[0].insert(1, 1).await.unwrap();

            // This node has the keys but no ticket, and opens the map without `require_ticket`.
            let intruder = shop.node("shop-6");
            let builder = Numbers::builder(&intruder, "accounts").with_config(durable());
            let _waiting = builder.writer().await.unwrap();
            shop.sleep(5).await;
            force_delete(shop, "shop-6", "accounts").await;
            shop.pods.stop("shop-6").await;

            shop.control.partition("shop-1", members);
            let late = shop.node("shop-1");
            let late = Numbers::builder(&late, "accounts")
                .with_config(config())
                .writer()
                .await
                .unwrap();
            shop.sleep(20).await;
            assert_eq!(late.status().generation, None);
            shop.control.repair_all();
            late.online().await.unwrap();
            assert!(maps.iter().chain([&late]).all(|map| map.len() == 1));
        },
    );
}

#[test]
fn damaged_files_do_not_revive_a_deleted_collection_that_requires_tickets() {
    const WAL: &str = "data/wal-0000000001";
    let setup = ShopSetup {
        replicas: 4,
        on_start: |network, _| {
            let ticket = Ticket::new(AnyTicket.class(), vec![1]);
            network.discovery().add_ticket(ticket).unwrap();
            None
        },
        ..SHOP
    };
    run(setup, async |shop| {
        let config = || durable().require_ticket(AnyTicket);
        let members = ["shop-0", "shop-1", "shop-3"];
        let maps = join_all(members.map(|host| shop.open(host, "tenant", config()))).await;
        maps[0].insert(1, 1).await.unwrap();
        shop.sleep(5).await;
        let wal = |host| shop.control.disk(host).contents(WAL).unwrap();
        // The unused end of the file contains only zeros.
        let lengths = members.map(|host| wal(host).iter().rposition(|it| *it != 0).unwrap() + 1);
        shop.delete("shop-0", &maps[0]).await.unwrap();
        shop.sleep(5).await;

        // Every member loses the end of its log, which contains the deletion.
        shop.pods.kill(members);
        for (host, len) in members.into_iter().zip(lengths) {
            shop.control.disk(host).put(WAL, wal(host)[..len].to_vec());
        }
        shop.pods.start(members);
        shop.sleep(10).await;
        let reopen = async |host| {
            let node = shop.node(host);
            let builder = Numbers::builder(&node, "tenant").with_config(config());
            builder.writer().await.unwrap()
        };
        let maps = join_all(members.map(reopen)).await;
        shop.sleep(60).await;
        for map in &maps {
            assert_eq!((map.status().generation, map.len()), (None, 0));
        }

        // The lost writes may have belonged to a later generation, so an operator must decide.
        let group = shop.group("shop-0", "tenant").unwrap().group;
        shop.node("shop-0").admin().create(group).unwrap();
        for map in &maps {
            map.online().await.unwrap();
            assert!(map.is_empty());
        }
    });
}
