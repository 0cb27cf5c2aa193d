//! Nodes host the collections and logs whose names have a prefix.

use smalti_core::collections::{CollectionConfig, Set};
use smalti_core::groups::{GroupKey, Retention, Stopped};
use smalti_core::logs::Log;
use smalti_core::tickets::{Ticket, TicketValidator};

use super::{AnyTicket, HOSTS, Numbers, ORDERS, SHOP, ShopSetup, durable, in_memory, run};

const ACME: &str = "tenant/acme";

const HOSTING: ShopSetup = ShopSetup {
    bootstrap: &["shop"],
    on_start: |network, _| {
        network.host::<Numbers>("tenant/", durable()).unwrap();
        network.host::<Numbers>("cache/", in_memory()).unwrap();
        network
            .host_logs("audit/", durable(), Retention::default())
            .unwrap();
        None
    },
    ..SHOP
};

#[cfg(feature = "long")]
#[test]
fn unopened_collections_and_logs_survive_the_replacement_of_all_machines() {
    run(HOSTING, async |shop| {
        let audit = async |host| {
            let node = shop.node(host);
            let builder = Log::<u32>::builder(&node, "audit/acme");
            builder
                .with_config(durable())
                .online_writer()
                .await
                .unwrap()
        };
        let maps = [(ACME, durable()), ("cache/acme", in_memory())];
        for (name, config) in maps.clone() {
            shop.open("shop-0", name, config)
                .await
                .insert(1, 1)
                .await
                .unwrap();
        }
        audit("shop-1").await.append(7).await.unwrap();
        shop.pods.rolling_update().await.unwrap();
        shop.pods.surge_update().await.unwrap();

        for (name, config) in maps {
            assert_eq!(shop.open("shop-4", name, config).await.get(&1), Some(1));
        }
        assert_eq!(audit("shop-5").await.read(0).await.unwrap(), 7);
    });
}

#[cfg(feature = "long")]
#[test]
fn a_collection_that_requires_tickets_survives_a_full_restart_and_new_machines() {
    fn guarded() -> CollectionConfig {
        durable().require_ticket(AnyTicket)
    }
    let setup = ShopSetup {
        on_start: |network, _| {
            let ticket = Ticket::new(AnyTicket.class(), vec![1]);
            network.discovery().add_ticket(ticket).unwrap();
            network.host::<Numbers>("tenant/", guarded()).unwrap();
            None
        },
        ..HOSTING
    };
    run(setup, async |shop| {
        let map = shop.open("shop-0", ACME, guarded()).await;
        map.insert(1, 1).await.unwrap();
        shop.sleep(5).await;
        shop.pods.full_restart(super::seconds(1)).await;
        shop.pods.ready().await.unwrap();
        shop.pods.surge_update().await.unwrap();
        assert_eq!(shop.open("shop-4", ACME, guarded()).await.get(&1), Some(1));
    });
}

#[cfg(feature = "long")]
#[test]
fn a_host_ignores_other_names_kinds_and_secrets_but_lists_them() {
    run(HOSTING, async |shop| {
        let secret = durable().with_secret(GroupKey::from_bytes([1; 32]));
        let _secret = shop.open("shop-0", "tenant/secret", secret).await;
        let _other = shop.open("shop-0", "other", durable()).await;
        let node = shop.node("shop-0");
        let set = Set::<u32>::builder(&node, "tenant/set").with_config(durable());
        let _set = set.online_writer().await.unwrap();
        let _acme = shop.open("shop-0", ACME, durable()).await;
        shop.sleep(5).await;

        let node = shop.node("shop-1");
        let listed = shop
            .on("shop-1", async move { node.list_groups().await })
            .await;
        let mut listed: Vec<_> = listed
            .iter()
            .map(|it| (it.name.as_deref().unwrap(), it.members.len()))
            .collect();
        listed.sort_unstable();
        let expected = [
            (ORDERS, 3),
            ("other", 1),
            (ACME, 3),
            ("tenant/secret", 1),
            ("tenant/set", 1),
        ];
        assert_eq!(listed, expected);
    });
}

#[cfg(feature = "long")]
#[test]
fn hosts_do_not_create_a_deleted_collection_again() {
    run(HOSTING, async |shop| {
        let map = shop.open("shop-0", ACME, durable()).await;
        map.insert(1, 1).await.unwrap();
        shop.sleep(5).await;
        shop.pods.kill("shop-2");
        shop.delete("shop-0", &map).await.unwrap();
        assert_eq!(map.status().stopped, Some(Stopped::Deleted));
        shop.pods.start("shop-2");
        shop.sleep(90).await;
        assert!(HOSTS.iter().all(|host| shop.group(host, ACME).is_none()));

        // Leaving the deleted generation must not keep the node out of the next one.
        map.leave().await.unwrap();
        drop(map);
        assert!(shop.open("shop-2", ACME, durable()).await.is_empty());
        shop.sleep(5).await;
        assert_eq!(shop.group("shop-0", ACME).unwrap().status.replicas, 3);
    });
}

#[cfg(feature = "long")]
#[test]
fn the_application_opens_a_hosted_collection_with_other_settings() {
    run(HOSTING, async |shop| {
        shop.open("shop-0", ACME, durable())
            .await
            .insert(1, 1)
            .await
            .unwrap();
        shop.sleep(5).await;
        let node = shop.node("shop-1");
        let open = async move {
            let volatile = Numbers::builder(&node, ACME)
                .with_config(in_memory())
                .writer()
                .await;
            assert!(volatile.is_err());
            let config = durable().with_command_timeout(super::seconds(5));
            let map = Numbers::builder(&node, ACME)
                .with_config(config)
                .online_writer();
            smalti_sim::timeout(super::seconds(5), map)
                .await
                .unwrap()
                .unwrap()
                .len()
        };
        assert_eq!(shop.on("shop-1", open).await, 1);
    });
}

#[cfg(feature = "long")]
#[test]
fn a_hosted_collection_without_a_leader_delays_a_start_only_briefly() {
    run(
        ShopSetup {
            bootstrap: &HOSTS,
            ..HOSTING
        },
        async |shop| {
            shop.open("shop-0", ACME, durable())
                .await
                .insert(1, 1)
                .await
                .unwrap();
            shop.sleep(5).await;
            shop.pods
                .lose_disks(["shop-1", "shop-2"], super::seconds(1))
                .await;
            shop.sleep(40).await;
            // The process waits for the orders, because it has opened them.
            let blocks = |name| {
                shop.group("shop-1", name)
                    .map(|it| (it.unavailable.is_some(), it.blocks_readiness))
            };
            assert_eq!(blocks(ORDERS), Some((true, true)));
            assert_eq!(blocks(ACME), Some((true, false)));
        },
    );
}

#[test]
fn concurrent_requests_for_a_tenant_share_its_map() {
    run(HOSTING, async |shop| {
        let open = || shop.open("shop-0", ACME, durable());
        for key in 0..2 {
            let (first, second) = futures_util::future::join(open(), open()).await;
            first.insert(key, 1).await.unwrap();
            drop(first);
            assert_eq!(second.get(&key), Some(1));
            second.insert(key, 2).await.unwrap();
        }
    });
}

/// Returns the number of groups that a host joins while a guest without a ticket lists `count`.
#[cfg(feature = "long")]
fn groups_joined_for_a_guest(count: u32, mutant: Option<smalti_base::Mutant>) -> usize {
    use smalti_core::Network;
    use smalti_sim::{Simulation, sleep};

    let joined = std::rc::Rc::new(std::cell::Cell::new(0));
    let result = joined.clone();
    let host = move |network: Network| {
        let joined = joined.clone();
        async move {
            let ticket = Ticket::new(AnyTicket.class(), vec![1]);
            network.discovery().add_ticket(ticket)?;
            let config = CollectionConfig::default().require_ticket(AnyTicket);
            network.host::<Numbers>("tenant/", config)?;
            sleep(super::seconds(45)).await;
            let listed = network.list_groups().await;
            assert_eq!(listed.len(), count as usize);
            joined.set(network.groups().joined().len());
            Ok(())
        }
    };
    let guest = move |network: Network| async move {
        let mut maps = Vec::new();
        for number in 0..count {
            maps.push(Numbers::writer(&network, format!("tenant/{number}")).await?);
            sleep(std::time::Duration::from_millis(1)).await;
        }
        std::future::pending().await
    };
    let mut config = smalti_core::network::Config::default();
    config.consensus = config.consensus.with_mutant(mutant);
    Simulation::new(1)
        .with_production_settings()
        .duration(super::seconds(600))
        .host_with("host", move |it| it.with_config(config.clone()), host)
        .service("guest", guest)
        .run()
        .unwrap();
    result.get()
}

#[cfg(feature = "long")]
#[test]
fn a_host_joins_no_group_of_a_node_without_a_ticket() {
    assert_eq!(groups_joined_for_a_guest(512, None), 0);
    let mutant = smalti_base::Mutant::HostSkipsProof;
    assert_eq!(groups_joined_for_a_guest(3, Some(mutant)), 3);
}

#[cfg(feature = "long")]
#[test]
fn a_new_host_is_ready_only_after_it_has_joined_many_groups() {
    // A host requests at most 32 proofs from one peer at a time.
    const COUNT: usize = 36;
    run(HOSTING, async |shop| {
        let names = Vec::from_iter((0..COUNT).map(|it| format!("tenant/{it}")));
        let maps = names
            .iter()
            .map(|name| shop.open("shop-0", name, durable()));
        futures_util::future::join_all(maps).await;
        shop.sleep(2).await;
        shop.pods.lose_disks("shop-2", super::seconds(1)).await;
        shop.pods.ready().await.unwrap();
        assert_eq!(shop.node("shop-2").groups().joined().len(), COUNT + 1);
    });
}

#[cfg(feature = "long")]
#[test]
fn every_name_is_either_hosted_or_refused() {
    run(HOSTING, async |shop| {
        let longest = format!("{ACME:x<100}");
        let node = shop.node("shop-0");
        let too_long = Numbers::builder(&node, format!("{longest}x")).with_config(durable());
        let refused = too_long.writer().await.unwrap_err();
        assert_eq!(refused.kind(), smalti_core::ErrorKind::InvalidInput);
        for name in [&longest, "tenant/\u{1b}\n"] {
            let map = shop.open("shop-0", name, durable()).await;
            shop.sleep(5).await;
            assert_eq!(map.status().voters.len(), 3, "{name:?}");
        }
    });
}
