//! A ready deployment tolerates the documented failures, and one group cannot make it unready.

use futures_util::future::join_all;
use smalti_core::ErrorKind;
use smalti_core::groups::Unavailable;

use super::{HOSTS, Numbers, ORDERS, SHOP, ShopSetup, durable, run, seconds};

#[test]
fn a_majority_of_the_listed_pods_creates_a_map() {
    run(SHOP, async |shop| {
        shop.pods.kill("shop-2");
        shop.sleep(5).await;
        let began = shop.control.elapsed();
        shop.open("shop-0", "tenant", durable())
            .await
            .insert(1, 1)
            .await
            .unwrap();
        assert!(shop.control.elapsed() - began < seconds(15));
    });
}

#[test]
fn a_map_that_cannot_be_created_leaves_the_service_ready() {
    run(
        ShopSetup {
            bootstrap: &["shop"],
            ..SHOP
        },
        async |shop| {
            shop.pods.kill("shop-2");
            let node = shop.node("shop-0");
            let builder = Numbers::builder(&node, "tenant").with_config(durable());
            let _map = builder.writer().await.unwrap();
            shop.sleep(20).await;
            let tenant = shop.group("shop-0", "tenant").unwrap();
            assert!(matches!(tenant.unavailable, Some(Unavailable::Forming(_))));
            assert_eq!(shop.ready_count(), 2);
        },
    );
}

#[test]
fn a_single_copy_and_a_lost_copy_are_reported() {
    run(SHOP, async |shop| {
        let is_reported = |name| shop.group("shop-0", name).unwrap().is_under_replicated;
        let _single = shop.open("shop-0", "single", durable()).await;
        assert!(is_reported("single") && !is_reported(ORDERS));
        shop.pods.kill("shop-2");
        shop.sleep(10).await;
        assert!(is_reported(ORDERS));
        shop.pods.start("shop-2");
        shop.pods.ready().await.unwrap();
        assert!(!is_reported(ORDERS));
    });
}

#[test]
fn a_single_copy_is_logged_once() {
    let log = crate::log::capture(tracing::Level::WARN, || {
        let simulation = smalti_sim::Simulation::new(0).duration(seconds(200));
        let simulation = simulation.service("other", |_| std::future::pending());
        let simulation = simulation.host_with(
            "only",
            |node| node.with_data_dir("data"),
            |node| async move {
                let builder = Numbers::builder(&node, "single").with_config(durable());
                let _map = builder.online_writer().await?;
                smalti_sim::sleep(seconds(120)).await;
                Ok(())
            },
        );
        simulation.run().unwrap();
    });
    let warning = "group is under-replicated group=single replicas=1 voters=1";
    assert_eq!(log.matches(warning).count(), 1, "{log}");
}

#[test]
fn too_few_voters_refuse_writes_but_stay_ready() {
    run(SHOP, async |shop| {
        let config = durable().with_min_voters(3);
        let map = shop.open("shop-0", "segments", config.clone()).await;
        let error = smalti_core::Error::from(map.insert(1, 1).await.unwrap_err());
        assert_eq!(
            (error.kind(), error.may_have_applied()),
            (ErrorKind::Unavailable, false)
        );
        assert!(error.to_string().contains("min_voters"), "{error}");
        assert!(map.strong().await.unwrap().is_empty());
        assert_eq!(shop.ready_count(), 3);
        let others = HOSTS[1..]
            .iter()
            .map(|host| shop.open(host, "segments", config.clone()));
        let _others = join_all(others).await;
        shop.sleep(1).await;
        map.insert(2, 2).await.unwrap();
        assert_eq!(map.len(), 1);
    });
}

#[test]
fn five_ready_replicas_tolerate_two_failures_after_earlier_ones() {
    run(
        ShopSetup {
            replicas: 5,
            ..SHOP
        },
        async |shop| {
            for _ in 0..3 {
                shop.pods.kill(["shop-3", "shop-4"]);
                shop.sleep(10).await;
                shop.pods.start(["shop-3", "shop-4"]);
                shop.pods.ready().await.unwrap();
            }
            shop.pods.kill(["shop-1", "shop-2"]);
            shop.order_within("shop-0", 10).await;
        },
    );
}

#[test]
fn three_replicas_tolerate_a_failure_right_after_a_scale_down() {
    run(
        ShopSetup {
            replicas: 5,
            ..SHOP
        },
        async |shop| {
            shop.pods.scale_to(3).await;
            shop.pods.kill("shop-2");
            shop.order_within("shop-0", 10).await;
        },
    );
}

#[test]
fn each_zone_can_fail_once_the_previous_one_has_returned() {
    run(
        ShopSetup {
            replicas: 9,
            ..SHOP
        },
        async |shop| {
            for zone in [0, 1, 2, 0] {
                let hosts: Vec<_> = shop
                    .pods
                    .replicas()
                    .into_iter()
                    .skip(zone)
                    .step_by(3)
                    .collect();
                shop.pods.kill(hosts.clone());
                shop.order_within(HOSTS[(zone + 1) % 3], 10).await;
                shop.sleep(20).await;
                shop.pods.start(hosts);
                shop.pods.ready().await.unwrap();
            }
        },
    );
}
