//! Only a committed log entry deletes a group.

use futures_util::future::join_all;
use smalti_base::Mutant;
use smalti_core::admin::Operation;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::Stopped;
use smalti_core::internal::OperationRefused;
use smalti_core::tickets::{Ticket, TicketValidator};
use smalti_core::{Error, ErrorKind};

use super::{AnyTicket, Numbers, NumbersWriter, SHOP, Shop, ShopSetup, durable, run};

/// The node that sends the admin commands. It never opens the map.
const OPERATOR: &str = "shop-2";
pub(super) const MEMBERS: [&str; 3] = ["shop-0", "shop-3", "shop-4"];
pub(super) const FIVE: ShopSetup = ShopSetup {
    replicas: 5,
    ..SHOP
};

/// Sends an admin command for the map `tenant` to `member`.
pub(super) async fn operate(shop: &Shop, member: &str, operation: Operation) -> Result<(), Error> {
    let credentials = durable().credentials("tenant", shop.group(member, "tenant").unwrap().group);
    let operator = shop.node(OPERATOR);
    let member = shop.node(member).local().id();
    let command = async move {
        operator
            .admin()
            .operate(member, &credentials, operation)
            .await
    };
    shop.on(OPERATOR, command).await
}

/// Opens the map without waiting until it is online.
pub(super) async fn join(shop: &Shop, host: &str, config: CollectionConfig) -> NumbersWriter {
    let node = shop.node(host);
    let builder = Numbers::builder(&node, "tenant").with_config(config);
    builder.writer().await.unwrap()
}

/// Opens the map on its three members, and writes one key.
pub(super) async fn open_tenant(shop: &Shop) -> Vec<NumbersWriter> {
    let maps = join_all(MEMBERS.map(|host| shop.open(host, "tenant", durable()))).await;
    maps[0].insert(1, 1).await.unwrap();
    shop.sleep(5).await;
    maps
}

#[test]
fn a_deletion_without_a_quorum_requires_a_recovery() {
    run(FIVE, async |shop| {
        let maps = open_tenant(shop).await;
        shop.pods.kill(["shop-3", "shop-4"]);
        shop.sleep(10).await;
        let error = shop.delete("shop-0", &maps[0]).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert!(error.may_have_applied());
        let refused = operate(shop, "shop-0", Operation::Delete).await;
        assert_eq!(refused, Err(OperationRefused::NoQuorum.into()));
        assert_eq!(maps[0].len(), 1);

        operate(shop, "shop-0", Operation::Recover).await.unwrap();
        maps[0].online().await.unwrap();
        operate(shop, "shop-0", Operation::Delete).await.unwrap();
        assert_eq!(maps[0].status().stopped, Some(Stopped::Deleted));

        // The other two members have missed the recovery, but have a copy of the same origin.
        shop.pods.start(["shop-3", "shop-4"]);
        shop.sleep(10).await;
        assert!(shop.open("shop-3", "tenant", durable()).await.is_empty());
    });
}

#[test]
fn a_member_that_has_missed_nine_deletions_and_recoveries_rejoins() {
    run(FIVE, async |shop| {
        let mut map = open_tenant(shop).await.remove(0);
        shop.pods.kill(["shop-4"]);
        for _ in 0..9 {
            shop.delete("shop-0", &map).await.unwrap();
            map = shop.open("shop-0", "tenant", durable()).await;
            let others = ["shop-1", "shop-3"];
            join_all(others.map(|host| shop.open(host, "tenant", durable()))).await;
            shop.control.partition("shop-0", others);
            shop.control
                .wait_until(|| map.status().quorum_lost.is_some())
                .await;
            operate(shop, "shop-0", Operation::Recover).await.unwrap();
            map.online().await.unwrap();
            shop.control.repair_all();
            shop.sleep(20).await;
        }
        map.insert(2, 2).await.unwrap();
        shop.pods.start(["shop-4"]);
        shop.sleep(10).await;
        let returned = shop.open("shop-4", "tenant", durable()).await;
        assert_eq!((returned.get(&1), returned.get(&2)), (None, Some(2)));
    });
}

#[test]
fn a_member_that_has_missed_forty_deletions_changes_nothing_and_rejoins_after_forget() {
    run(FIVE, async |shop| {
        let mut map = open_tenant(shop).await.remove(0);
        shop.pods.kill(["shop-4"]);
        for _ in 0..40 {
            shop.delete("shop-0", &map).await.unwrap();
            map = shop.open("shop-0", "tenant", durable()).await;
        }
        let current = map.status().generation;
        shop.pods.start(["shop-4"]);
        shop.sleep(10).await;
        let stale = join(shop, "shop-4", durable()).await;
        shop.sleep(60).await;
        assert!(stale.status().quorum_lost.is_some());
        assert!(map.status().is_online && map.is_empty());
        assert_eq!(map.status().generation, current);

        operate(shop, "shop-4", Operation::Forget).await.unwrap();
        let returned = shop.open("shop-4", "tenant", durable()).await;
        assert_eq!((returned.status().generation, returned.len()), (current, 0));
    });
}

#[test]
fn the_commands_of_a_node_without_a_ticket_have_no_effect_once_it_receives_one() {
    const GUEST: &str = "shop-1";
    let setup = ShopSetup {
        on_start: |network, replica| {
            if replica.name() != GUEST {
                let ticket = Ticket::new(AnyTicket.class(), vec![1]);
                network.discovery().add_ticket(ticket).unwrap();
            }
            None
        },
        ..FIVE
    };
    run(setup, async |shop| {
        let reopen = async |host| join(shop, host, durable().require_ticket(AnyTicket)).await;
        let maps = join_all(MEMBERS.map(reopen)).await;
        shop.sleep(10).await;
        maps[0].insert(1, 1).await.unwrap();
        let member = shop.node("shop-0").local().id();
        let run_all_commands = async || {
            let mut accepted = Vec::new();
            for operation in [
                Operation::Delete,
                Operation::Forget,
                Operation::Create,
                Operation::Recover,
                Operation::TransferLeadership,
                Operation::Remove(member),
                Operation::Resolve(maps[0].status().generation.unwrap()),
                Operation::Delete,
                Operation::Create,
            ] {
                let _own = join(shop, GUEST, durable()).await;
                shop.sleep(3).await;
                if operate(shop, GUEST, operation).await.is_ok() {
                    accepted.push(operation);
                }
            }
            accepted
        };
        assert_eq!(run_all_commands().await, [Operation::Forget]);
        // While the members are down, the guest can create and delete generations.
        shop.pods.kill(MEMBERS);
        shop.pods.start(["shop-0"]);
        shop.sleep(100).await;
        assert!(run_all_commands().await.contains(&Operation::Delete));

        shop.pods.start(["shop-3", "shop-4"]);
        shop.add_ticket(GUEST);
        shop.sleep(5).await;
        join_all(MEMBERS.map(reopen)).await;
        for host in MEMBERS {
            shop.sleep(20).await;
            shop.pods.kill([host]);
            shop.pods.start([host]);
            shop.sleep(5).await;
            let map = reopen(host).await;
            map.online().await.unwrap();
            assert_eq!(map.get(&1), Some(1));
        }
    });
}

#[test]
fn a_client_without_a_gateway_learns_of_the_deletion_from_its_next_one() {
    async fn reopens(shop: &Shop) -> Result<Option<u32>, Error> {
        let map = shop.open("shop-0", "tenant", durable()).await;
        let node = shop.node("shop-4");
        let connect = async move { Numbers::builder(&node, "tenant").client().await };
        let client = shop.on("shop-4", connect).await.unwrap();
        shop.control
            .partition("shop-4", ["shop-0", "shop-1", "shop-2", "shop-3"]);
        shop.sleep(15).await;
        shop.delete("shop-0", &map).await.unwrap();
        let _next = shop.open("shop-0", "tenant", durable()).await;
        shop.control.repair_all();
        shop.on("shop-4", async move { Ok(client.get(&1).await?) })
            .await
    }
    run(FIVE, async |shop| {
        let error = reopens(shop).await.unwrap_err();
        assert!(error.to_string().contains("deleted"), "{error}");
        Mutant::enable_on_thread(Some(Mutant::ClientMissesDeletion));
        assert_eq!(reopens(shop).await, Ok(None));
        Mutant::enable_on_thread(None);
    });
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
