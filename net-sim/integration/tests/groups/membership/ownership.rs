//! The handles and the hosts of a node share its members.

use smalti_core::ErrorKind;
use smalti_core::collections::Map;
use smalti_core::groups::{ConsensusConfig, QueryError, Retention, Stopped};
use smalti_core::logs::Log;
use smalti_core::tickets::{Holder, TicketPredicate, TicketValidator};

use super::{AnyTicket, HOSTS, Numbers, ORDERS, SHOP, ShopSetup, durable, in_memory, run, seconds};

const ACME: &str = "tenant/acme";

const HOSTING: ShopSetup = ShopSetup {
    on_start: |network, _| {
        network.host::<Numbers>("tenant/", durable()).unwrap();
        None
    },
    ..SHOP
};

#[test]
fn equal_validators_share_a_hosted_in_memory_map() {
    run(SHOP, async |shop| {
        let config = || in_memory().require_ticket(AnyTicket);
        for host in HOSTS {
            shop.add_ticket(host);
            shop.node(host).host::<Numbers>("cache/", config()).unwrap();
        }
        for key in 0..9 {
            let map = shop.open(HOSTS[key % 3], "cache/a", config()).await;
            assert_eq!(map.len(), key);
            map.insert(key as u32, 0).await.unwrap();
        }
    });
}

#[test]
fn a_conflict_names_both_values_and_has_no_effect() {
    run(HOSTING, async |shop| {
        let node = shop.node("shop-0");
        let overlap = node.host::<Map<String, u32>>("tenant/a", durable());
        let strings = Map::<String, u32>::builder(&node, ACME).with_config(durable());
        let three = durable().with_consensus_config(ConsensusConfig::default().with_max_voters(3));
        let three = Numbers::builder(&node, ORDERS).with_config(three);
        for (error, expected) in [
            (overlap.err(), "overlapping prefix 'tenant/'"),
            (strings.writer().await.err(), "<u32, u32>`, but `"),
            (
                three.writer().await.err(),
                "`max_voters: 5`, but `max_voters: 3`",
            ),
            (
                node.host::<Map<u8, u8>>("o", durable()).err(),
                "'orders' with the type",
            ),
        ] {
            let error = error.unwrap();
            assert_eq!(error.kind(), ErrorKind::AlreadyExists);
            assert!(error.to_string().contains(expected), "{error}");
        }
        assert!(shop.group("shop-0", ACME).is_none());
        shop.order_within("shop-0", 1).await;
    });
}

#[test]
fn each_handle_has_its_own_command_timeout() {
    run(SHOP, async |shop| {
        let hasty = durable().with_command_timeout(seconds(1));
        let hasty = shop.open("shop-0", ORDERS, hasty).await;
        let patient = shop.map("shop-0", ORDERS);
        shop.control.partition("shop-0", ["shop-1", "shop-2"]);
        let fails_first = async {
            let began = shop.control.elapsed();
            assert!(hasty.insert(2, 2).await.is_err());
            assert!(shop.control.elapsed() - began < seconds(3));
            shop.sleep(5).await;
            shop.control.repair_all();
        };
        let (written, ()) = futures_util::future::join(patient.insert(1, 1), fails_first).await;
        written.unwrap();
    });
}

#[test]
fn a_reader_votes_once_its_node_opens_a_writer() {
    run(SHOP, async |shop| {
        let _writers = [
            shop.open("shop-0", ACME, durable()).await,
            shop.open("shop-1", ACME, durable()).await,
        ];
        let node = shop.node("shop-2");
        let reader = Numbers::builder(&node, ACME).with_config(durable());
        let reader = reader.online_reader().await.unwrap();
        let writer = shop.open("shop-2", ACME, durable()).await;
        writer.insert(1, 1).await.unwrap();
        assert_eq!(reader.get(&1), Some(1));
        shop.sleep(5).await;
        assert_eq!(reader.status().voters.len(), 3);
        // The passive member votes too.
        shop.pods.evict("shop-2", seconds(1)).await;
        shop.sleep(20).await;
        let status = shop.group("shop-2", ACME).unwrap().status;
        assert!(status.flags.is_passive && status.voters.len() == 3);
    });
}

#[test]
fn a_host_that_cannot_decode_a_key_is_not_ready() {
    let on_start = |network: &smalti_core::Network, replica: &smalti_sim::Replica| {
        if replica.name() == "shop-2" {
            network
                .host::<Map<String, u32>>("tenant/", durable())
                .unwrap();
        }
        None
    };
    run(ShopSetup { on_start, ..SHOP }, async |shop| {
        let map = shop.open("shop-0", ACME, durable()).await;
        let _other = shop.open("shop-1", ACME, durable()).await;
        shop.sleep(5).await;
        map.insert(1, 1).await.unwrap();
        for _ in 0..2 {
            shop.sleep(15).await;
            let metrics = shop.node("shop-2").metrics().read();
            // The decoder's error quotes the key, so only the node itself has it.
            let public = metrics.not_ready().unwrap();
            assert!(public.contains(ACME) && !public.contains("`1`"), "{public}");
            let group = metrics.groups.iter().find(|it| it.name == ACME).unwrap();
            let cause = group.status.stopped.as_ref().unwrap().to_string();
            assert!(cause.contains("key") && cause.contains("`1`"), "{cause}");
            shop.pods.evict("shop-2", seconds(1)).await;
        }
    });
}

#[test]
fn the_handles_and_watches_of_a_deleted_map_report_the_deletion() {
    run(SHOP, async |shop| {
        let maps = [
            shop.open("shop-0", ACME, durable()).await,
            shop.open("shop-1", ACME, durable()).await,
        ];
        maps[0].insert(1, 1).await.unwrap();
        let node = shop.node("shop-2");
        let connect = async move { Numbers::builder(&node, ACME).client().await };
        let client = shop.on("shop-2", connect).await.unwrap();
        let mut watch = client.watch(None);
        let mut changes = maps[1].watch(None);
        assert!(watch.next().await.is_some() && changes.next().await.is_some());

        shop.delete("shop-0", &maps[0]).await.unwrap();
        let deleted = QueryError::Stopped(Stopped::Deleted);
        for watch in [&mut watch, &mut changes] {
            assert!(watch.next().await.is_none());
            assert_eq!(watch.stop_reason().as_ref(), Some(&deleted));
        }
        assert_eq!(client.get(&1).await.unwrap_err(), deleted);
        for map in &maps {
            assert_eq!((map.get(&1), map.version()), (None, None));
            assert_eq!(map.strong().await.err().as_ref(), Some(&deleted));
        }
    });
}

#[test]
fn a_map_is_created_right_after_a_rolling_update() {
    run(SHOP, async |shop| {
        shop.sleep(5).await;
        shop.pods.rolling_update().await.unwrap();
        let began = shop.control.elapsed();
        shop.open("shop-0", ACME, durable()).await;
        assert!(shop.control.elapsed() - began < seconds(5));
    });
}

#[test]
fn a_hosted_log_has_the_declared_retention_and_is_empty_once_deleted() {
    run(SHOP, async |shop| {
        let node = shop.node("shop-0");
        let retention = Retention::default().max_messages(10);
        node.host_logs("audit/", durable(), retention).unwrap();
        let opened = async move {
            let log = Log::<u32>::builder(&node, "audit/a").with_config(durable());
            let log = log.online_writer().await.unwrap();
            log.append(1).await.unwrap();
            assert_eq!(log.retention(), retention);
            log.delete().await.unwrap();
            assert!(log.stats().offsets.is_empty());
        };
        shop.on("shop-0", opened).await;
    });
}

#[test]
fn a_validator_may_own_the_last_handle_of_another_map() {
    run(SHOP, async |shop| {
        shop.add_ticket("shop-0");
        let mut maps = Vec::new();
        for name in ["revoked/1", "revoked/2"] {
            let revoked = shop.open("shop-0", name, durable()).await;
            let accepts = move |_: &[u8], _: &Holder<'_>| revoked.is_empty();
            let config =
                in_memory().require_ticket(TicketPredicate::new(AnyTicket.class(), accepts));
            maps.push(shop.open("shop-0", ACME, config).await);
        }
        let group = maps[0].group_id();
        drop(maps);
        shop.node("shop-0").groups().leave(group).await.unwrap();
        shop.sleep(5).await;
        assert!(shop.group("shop-0", ACME).is_none());
    });
}
