//! An in-memory member survives its handles only if it may have acknowledged writes.

use smalti_core::collections::Map;
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_sim::{sleep, timeout};

use super::cluster::{LOG, run};
use super::{SECOND, in_memory, soon, until};

type ShopPrices = Map<String, u64>;

#[test]
fn dropping_a_writer_does_not_discard_its_writes() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let prices = || {
            ShopPrices::builder(&node, "prices")
                .with_config(in_memory())
                .online_writer()
        };
        let log = || Log::<u64>::builder(&node, LOG).with_config(in_memory());
        soon(prices()).await?.insert("bread".into(), 310).await?;
        log().writer().await?.append(7).await?;
        sleep(30 * SECOND).await;
        assert_eq!(soon(prices()).await?.get("bread"), Some(310));
        assert_eq!(soon(log().online_writer()).await?.read(0).await?, 7);

        for group in node.groups().joined() {
            soon(node.groups().leave(group)).await?;
        }
        assert_eq!(node.groups().joined(), []);
        Ok(())
    });
}

#[test]
fn all_other_members_end_with_their_handles() {
    run(2, async |cluster| {
        let server = cluster.node("a");
        soon(
            ShopPrices::builder(&server, "prices")
                .with_config(in_memory())
                .online_writer(),
        )
        .await?;
        let node = cluster.node("b");
        let prices = || ShopPrices::builder(&node, "prices").with_config(in_memory());
        let has_left = || until(|| node.groups().joined().is_empty());

        soon(prices().online_reader()).await?;
        has_left().await;
        let without_vote = prices().with_config(in_memory().without_vote());
        soon(without_vote.online_writer()).await?;
        has_left().await;
        soon(
            Leases::<u8>::builder(&node, "locks")
                .with_config(in_memory())
                .online_writer(),
        )
        .await?;
        has_left().await;
        let absent = || ShopPrices::builder(&node, "absent").with_config(in_memory().join_only());
        absent().writer().await?;
        has_left().await;
        assert!(timeout(SECOND, absent().online_writer()).await.is_none());
        has_left().await;
        Ok(())
    });
}
